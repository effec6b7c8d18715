//! Installs the Helm chart on a real API server, and runs real nodes and a real Prometheus from the stored objects.

use std::{fs, process::Command};

use larder_testkit::{
    certificates::YEAR,
    child::KillOnDrop,
    daemon::output_of,
    http::{
        client::{get, send_request},
        origin::Origin,
    },
    loopback::ReservedPort,
    poll::poll_every,
};
use serde_json::{Value, json};

use super::{
    CHECK_INTERVAL, NAME, PATIENCE,
    api_server::{ApiServer, assert_selects, list, named, text},
    pods::Pod,
};
use crate::monitoring::{between, read_from_repository, repository_path, run};

/// The number of values that must survive a rollout. Their group has no origin.
const KEYS: usize = 100;

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn pods_without_tls_are_probed_scraped_and_rolled() {
    let (server, values) = (ApiServer::start().await, values("insecure", json!(true)));
    server.install(&values);
    operate(&server, values, "http://cache-larder.shop.svc:5273").await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn pods_with_tls_are_probed_scraped_and_rolled() {
    let server = ApiServer::start().await;
    let mut values = values("tls", json!({ "certManager": { "issuerRef": { "name": "internal-ca" } } }));
    server.install(&values);
    let wanted = &server.get("certificate", NAME)["spec"];
    create_tls_secret(
        &server,
        text(&wanted["secretName"]),
        &Vec::from_iter(list(&wanted["dnsNames"]).iter().map(text)),
    );

    // The rollout changes to a certificate with only the names that the manual asks for.
    create_tls_secret(&server, "own", &["cache-larder.shop.svc", "*.cache-larder-headless.shop.svc.cluster.local"]);
    server.run("kubectl create configmap bundle --from-file=ca.crt=ca.pem");
    values["tls"] = json!({ "existingSecret": "own", "caConfigMap": "bundle" });
    let token = server.read("secret", &json!(NAME), &json!("client-token"));
    operate(&server, values, &format!("--cacert ca.pem --oauth2-bearer {token} https://cache-larder.shop.svc:5273"))
        .await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn optional_values_reach_the_api_server() {
    let (server, mut values) = (ApiServer::start().await, values("insecure", json!(true)));
    let options = json!({
        "existingSecret": "set-0",
        "extraEnv": [{ "name": "A", "value": "set-1" }],
        "extraVolumes": [{ "name": "extra", "secret": { "secretName": "set-2" } }],
        "extraVolumeMounts": [{ "name": "extra", "mountPath": "/set-3" }],
        "podLabels": { "a": "set-4" },
        "podAnnotations": { "a": "set-5" },
        "nodeSelector": { "a": "set-6" },
        "tolerations": [{ "key": "set-7" }],
        "serviceAccountName": "set-8",
        "affinity": { "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [
            { "topologyKey": "set-9", "labelSelector": {} },
        ] } },
        "persistence": { "enabled": false },
        "dashboard": { "enabled": true },
        "redis": { "enabled": true, "cluster": true },
        "config": "groups.db1.sharded = false",
        "copies": 2,
        "resources": { "limits": { "memory": "1536Mi" } },
    });
    values.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    server.install(&values);
    let template = &server.get("statefulset", NAME)["spec"]["template"];
    assert!((0..10).all(|number| template.to_string().contains(&format!("set-{number}"))), "{template:#}");
    assert_eq!(template["spec"]["containers"][0]["image"], concat!("larder:", env!("CARGO_PKG_VERSION")));
    assert!(template.to_string().contains("0.0.0.0:6379"), "{template:#}");
    assert_eq!(server.get("service", NAME)["spec"]["ports"][2]["targetPort"], "redis");
    assert_eq!(server.get("service", NAME)["spec"]["ports"][3]["targetPort"], "redis-cluster");
    assert_selects(&server.get("poddisruptionbudget", NAME)["spec"]["selector"]["matchLabels"], template);
    let dashboard = server.read("configMap", &json!("cache-larder-dashboard"), &json!("larder.json"));
    assert!(dashboard.trim() == read_from_repository("dashboards/larder.json").trim());
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn proxy_caches_behind_a_service_that_has_no_other_port() {
    let (server, upstream) = (ApiServer::start().await, Origin::start().await);
    let mut values = values("insecure", json!(true));
    values["replicaCount"] = json!(1);
    values["resources"] = json!({ "limits": { "memory": "1Gi" } });
    values["proxy"] = json!({
        "enabled": true,
        "upstream": upstream.url(),
        "defaultTtl": "1h",
        "trustedProxies": ["127.0.0.0/8", "::1"],
        "tlsSecret": "site",
        "service": { "type": "LoadBalancer", "externalTrafficPolicy": "Local", "annotations": { "a": "b" } },
    });
    create_tls_secret(&server, "site", &["shop.example"]);
    server.install(&values);
    let service = server.get("service", "cache-larder-proxy");
    assert_eq!(Vec::from_iter(list(&service["spec"]["ports"]).iter().map(|port| &port["port"])), [443]);
    assert_eq!([&service, &server.get("service", NAME)].map(|it| &it["spec"]["type"]), ["LoadBalancer", "ClusterIP"]);

    let pod = Pod::start(&server, &server.get("statefulset", NAME), 0, &[]).await;
    pod.wait_until_ready().await;
    let curl = format!("curl -sS --fail --cacert ca.pem --connect-to ::{}", pod.endpoint(&service, "https"));
    // Only a trusted client's forwarded host is a part of the key.
    for (host, loads) in [("a", 1), ("a", 1), ("b", 2)] {
        let output =
            output_of(server.command(&format!("{curl} -H X-Forwarded-Host:{host} https://shop.example/p"))).await;
        assert!(output.status.success(), "{output:?}");
        assert_eq!(upstream.loads("p"), loads, "{host}");
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn proxy_pod_needs_a_quorum_to_become_ready_but_not_to_stay_ready() {
    let (server, upstream) = (ApiServer::start().await, Origin::start().await);
    let mut values = values("insecure", json!(true));
    values["resources"] = json!({ "limits": { "memory": "1Gi" } });
    values["proxy"] = json!({ "enabled": true, "upstream": upstream.url() });
    server.install(&values);
    let set = server.get("statefulset", NAME);
    let survivor = Pod::start(&server, &set, 0, &[]).await;
    assert!(!survivor.is_ready().await);
    let other = Pod::start(&server, &set, 1, std::slice::from_ref(&survivor)).await;
    survivor.wait_until_ready().await;

    other.delete().await;
    survivor.wait_until_quorum_is_lost().await;
    assert!(survivor.is_ready().await);
    let endpoint = survivor.endpoint(&server.get("service", "cache-larder-proxy"), "http");
    let output = output_of(server.command(&format!("curl -sS --fail --connect-to ::{endpoint} http://shop/p"))).await;
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn new_release_has_a_quorum_and_an_existing_one_keeps_its_policy() {
    let server = ApiServer::start().await;
    let upgrade = |release: &str, values: &str| {
        let line = format!("helm upgrade --install {release} --set image.repository=larder,insecure=true,{values}");
        let output = server.command(&line).arg(repository_path("deploy/helm/larder")).output().unwrap();
        if !output.status.success() {
            return String::from_utf8(output.stderr).unwrap();
        }
        let set = &server.get("statefulset", &format!("{release}-larder"))["spec"];
        let count = named(&set["template"]["spec"]["containers"][0]["env"], "LARDER_CLUSTER_MIN_MEMBERS");
        let (policy, count) = (text(&set["podManagementPolicy"]), count.map_or("none", |count| text(&count["value"])));
        format!("{policy} with {count}\n{}", String::from_utf8(output.stdout).unwrap())
    };
    for (release, values, expected) in [
        ("new", "replicaCount=2", "replicaCount: 3\n  minMembers: 2"),
        ("new", "replicaCount=1", "Parallel with 1"),
        ("new", "replicaCount=2", "minMembers: 1"),
        ("new", "replicaCount=2,minMembers=1", "Parallel with 1"),
        ("new", "replicaCount=4", "Parallel with 3"),
        ("new", "replicaCount=3", "First roll out minMembers=2"),
        ("new", "replicaCount=3,allowQuorumLoss=true", "interrupts the service"),
        ("new", "replicaCount=3", "Parallel with 2"),
        ("new", "replicaCount=2", "First roll out minMembers=1"),
        ("new", "replicaCount=5", "Until all pods have restarted"),
        ("new", "minMembers=3", "below replicaCount"),
        ("new", "replicaCount=0", "Parallel with 1"),
        ("new", "replicaCount=4,minMembers=2", "Parallel with 2"),
        ("old", "podManagementPolicy=OrderedReady", "minMembers: 1"),
        ("old", "podManagementPolicy=OrderedReady,minMembers=1", "OrderedReady with 1"),
        ("old", "replicaCount=5", "delete statefulset old-larder --cascade=orphan"),
        ("old", "copies=2", "minMembers: 1"),
        ("old", "replicaCount=5,minMembers=1", "OrderedReady with 1"),
        ("old", "minMembers=2", "--cascade=orphan"),
    ] {
        let outcome = upgrade(release, values);
        assert!(outcome.contains(expected), "{release}, {values}: {outcome}");
    }
    server.run("kubectl create serviceaccount default");
    server.run("kubectl run new-larder-1 --image=larder --env=LARDER_CLUSTER_MIN_MEMBERS=3");
    let outcome = upgrade("new", "replicaCount=3");
    assert!(outcome.contains("need 3 members"), "while the lower number is rolled out: {outcome}");
    server.run("kubectl delete pod new-larder-1");
    assert!(upgrade("new", "replicaCount=3").contains("Parallel with 2"));

    server.run("kubectl delete statefulset old-larder new-larder");
    server.run("kubectl run new-larder-0 --image=larder --env=LARDER_CLUSTER_MIN_MEMBERS=2");
    for (release, expected) in [("old", "minMembers: 1"), ("new", "Parallel with 2")] {
        let outcome = upgrade(release, "replicaCount=3");
        assert!(outcome.contains(expected), "{release} without its StatefulSet: {outcome}");
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn release_without_the_setting_must_choose_and_keeps_its_policy() {
    let server = ApiServer::start().await;
    for (release, policy) in [("a", "OrderedReady"), ("b", "Parallel")] {
        let helm = |line: String| server.command(&line).arg(repository_path("deploy/helm/larder")).output().unwrap();
        let values = format!("image.repository=larder,insecure=true,minMembers=1,podManagementPolicy={policy}");
        assert!(helm(format!("helm install {release} --set {values}")).status.success());
        server.run(&format!("kubectl set env statefulset/{release}-larder LARDER_CLUSTER_MIN_MEMBERS-"));

        let upgrade = |count: &str| {
            helm(format!("helm upgrade {release} --reuse-values --set podManagementPolicy=,minMembers={count}"))
        };
        let refusal = String::from_utf8(upgrade("auto").stderr).unwrap();
        assert!(refusal.contains("minMembers: 1") && refusal.contains("minMembers: 2"), "{refusal}");
        assert_eq!(refusal.contains("--cascade=orphan"), policy == "OrderedReady", "{refusal}");

        let output = upgrade("1");
        assert!(output.status.success(), "{output:?}");
        assert!(!String::from_utf8_lossy(&output.stdout).contains("partition"), "{output:?}");
        let set = &server.get("statefulset", &format!("{release}-larder"))["spec"];
        assert_eq!(set["podManagementPolicy"], policy);
        let count = named(&set["template"]["spec"]["containers"][0]["env"], "LARDER_CLUSTER_MIN_MEMBERS");
        assert_eq!(count.unwrap()["value"], "1");
    }
}

/// Chart 0.2.0 kept its own variable beside that of `extraEnv` if it found both, and a patch can't remove only one.
#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn stateful_set_that_has_the_quorum_twice_must_be_replaced() {
    let (server, name) = (ApiServer::start().await, "LARDER_CLUSTER_MIN_MEMBERS");
    let mut values = values("insecure", json!(true));
    values["replicaCount"] = json!(5);
    server.install(&values);
    let own = json!({ "name": name, "value": "4" });
    let patch = json!([{ "op": "add", "path": "/spec/template/spec/containers/0/env/-", "value": own }]);
    server.run(&format!("kubectl patch statefulset {NAME} --type=json --patch={patch}"));

    values["extraEnv"] = json!([own]);
    server.write("values.json", &values.to_string());
    let mut helm = server.command("helm upgrade cache --dry-run=server --values=values.json");
    helm.arg(repository_path("deploy/helm/larder"));
    let refusal = String::from_utf8(helm.output().unwrap().stderr).unwrap();
    assert!(refusal.contains("twice") && refusal.contains("--cascade=orphan"), "{refusal}");

    server.run(&format!("kubectl delete statefulset {NAME}"));
    let output = run(&mut helm);
    assert_eq!(output.matches(name).count(), 1, "{output}");
}

#[test]
#[ignore = "run by `cargo xtask deploy`"]
fn rendering_without_a_server_needs_a_stated_quorum() {
    for (replicas, majority) in [(1, 2), (2, 2), (3, 2), (5, 3)] {
        let refusal = render(json!({ "replicaCount": replicas })).unwrap_err();
        for part in ["minMembers: 1", &format!("minMembers: {majority}"), "Policy: Parallel", "--cascade=orphan"] {
            assert!(refusal.contains(part), "no {part} in {refusal}");
        }
    }
    let name = "LARDER_CLUSTER_MIN_MEMBERS";
    let reference = json!({ "configMapKeyRef": { "name": "a", "key": "b" } });
    for (values, policy, setting) in [
        (json!({ "minMembers": 1 }), "OrderedReady", r#"MIN_MEMBERS, value: "1""#),
        (json!({ "minMembers": 2 }), "Parallel", r#"MIN_MEMBERS, value: "2""#),
        (json!({ "copies": 2, "podManagementPolicy": "Parallel" }), "Parallel", r#"MIN_MEMBERS, value: "2""#),
        (json!({ "extraEnv": [{ "name": name, "value": "2" }] }), "OrderedReady", r#"value: "2""#),
        (json!({ "extraEnv": [{ "name": name, "valueFrom": reference }] }), "OrderedReady", "configMapKeyRef"),
    ] {
        let objects = render(values).unwrap();
        assert!(objects.contains(&format!("Policy: {policy}")) && objects.contains(setting), "{objects}");
        assert_eq!(objects.matches(name).count(), 1, "{objects}");
    }
    let refusal = render(json!({ "minMembers": 2, "extraEnv": [{ "name": name, "value": "" }] })).unwrap_err();
    assert!(refusal.contains("is empty in extraEnv"), "{refusal}");
}

/// Before Kubernetes 1.34, `minReadySeconds` does not slow a rollout with `Parallel`.
#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn rollout_without_a_quorum_waits_for_dns_under_either_policy() {
    let server = ApiServer::start().await;
    for (release, values, min_ready, probe_delay) in [
        ("a", "minMembers=1,podManagementPolicy=OrderedReady", Some(35), None),
        ("b", "minMembers=2", None, None),
        ("c", "minMembers=1,discovery=etcd", None, None),
        ("d", "minMembers=1,replicaCount=1", None, None),
        ("d", "minMembers=1,replicaCount=2", None, Some(35)),
        // A change of the probe would restart the last pod.
        ("d", "minMembers=1,replicaCount=1", None, Some(35)),
    ] {
        let line = format!("helm upgrade --install {release} --set image.repository=larder,insecure=true,{values}");
        run(server.command(&line).arg(repository_path("deploy/helm/larder")));
        let set = &server.get("statefulset", &format!("{release}-larder"))["spec"];
        let probe = &set["template"]["spec"]["containers"][0]["readinessProbe"];
        assert_eq!(set["minReadySeconds"].as_u64(), min_ready, "{release}, {values}");
        assert_eq!(probe["initialDelaySeconds"].as_u64(), probe_delay, "{release}, {values}");
    }
    let objects = render(json!({ "minMembers": 1, "replicaCount": 1, "podManagementPolicy": "Parallel" })).unwrap();
    assert!(objects.contains("initialDelaySeconds: 35"), "{objects}");
}

#[test]
#[ignore = "run by `cargo xtask deploy`"]
fn redis_database_without_an_origin_must_state_sharded() {
    let config = |text: &str| json!({ "config": text });
    let variable = |name: &str, value: &str| json!({ "extraEnv": [{ "name": name, "value": value }] });
    for (mut values, unstated) in [
        (json!({}), Some("default, db1")),
        (json!({ "copies": 2 }), Some("default, db1")),
        (json!({ "redis": { "enabled": false } }), None),
        (json!({ "redis": { "enabled": true, "cluster": true } }), Some("db1")),
        (json!({ "redis": { "enabled": false }, "config": "redis.listen = '0.0.0.0:1'" }), Some("default, db1")),
        (config("[groups.default]\nsharded = true\n[groups.db1]\n# sharded = true"), Some("db1")),
        (config("[groups]\ndefault = { ttl = '1h', sharded = true }\n'db1'.sharded = false"), None),
        (config("groups = { default = { sharded = true }, db1 = { sharded = true } }"), None),
        (config("[groups.default.origin]\nkind = 'http'"), Some("db0, db1")),
        (config("[groups.default]\norigin = { kind = 'none' }"), Some("default, db1")),
        (config("[groups.default]\norigin_budget = 1\n[groups.db10]\nsharded = true"), Some("default, db1")),
        (config("[redis]\ngroups = [\n  'a-b', # first\n  'c'\n]\n[groups.c]\norigin.kind = 'http'"), Some("a-b")),
        (config("redis = { groups = ['a', 'b'], databases = 2 }\ngroups.a.sharded = true"), Some("b")),
        (config("redis.groups = 'env:DATABASES'"), None),
        (config("[[security.tokens]]\ngroups = ['a']"), Some("default, db1")),
        (variable("LARDER_GROUPS_DB1_SHARDED", "true"), Some("default")),
        (variable("LARDER_GROUPS_DB1_SHARDED", ""), Some("default, db1")),
        (variable("LARDER_GROUPS_DEFAULT_ORIGIN_KIND", "http"), Some("db0, db1")),
        (variable("LARDER_REDIS_GROUPS", "a,b"), Some("a, b")),
    ] {
        values["minMembers"] = json!(2);
        values.as_object_mut().unwrap().entry("redis").or_insert(json!({ "enabled": true }));
        let refusal = render(values.clone()).err().unwrap_or_default();
        assert_eq!(between(&refusal, "these Redis databases: ", ".\n").next(), unstated, "{values}: {refusal}");
        for part in ["sharded = false\n  copies  = 2", "sharded = true", "not atomic"] {
            assert_eq!(refusal.contains(part), unstated.is_some(), "{values}: {refusal}");
        }
        assert_eq!(refusal.is_empty(), unstated.is_none(), "{values}: {refusal}");
    }
}

#[test]
#[ignore = "run by `cargo xtask deploy`"]
fn missing_and_misspelt_values_are_named() {
    for (values, advice) in [
        ("insecure=true", "Set image.repository"),
        ("image.repository=larder", "or insecure=true"),
        ("image.repository=larder,tls.existingSecret=a,tls.certManager.issuerRef.name=b", "only one of"),
        ("image.repository=larder,insecure=true,replicas=5", "replicas"),
        ("image.repository=larder,insecure=true,redis.enabled=true", "Raise resources.limits.memory"),
        ("image.repository=larder,insecure=true,redis.cluster=true", "Set redis.enabled too"),
        ("image.repository=larder,insecure=true,proxy.enabled=true", "Set proxy.upstream"),
        ("image.repository=larder,insecure=true,proxy.enabled=true,proxy.upstream=http://web", "size [groups.pages]"),
        ("image.repository=larder,insecure=true,copies=3", "copies"),
        ("image.repository=larder,insecure=true,copies=2,config=[groups.own]", "on your own groups"),
        ("image.repository=larder,insecure=true,copies=2,config=[groups.default-ttl]", "on your own groups"),
        ("image.repository=larder,insecure=true,copies=2,config=[groups.own] # groups.default", "on your own groups"),
    ] {
        let chart = repository_path("deploy/helm/larder");
        let output = Command::new("helm")
            .args(["template", "--set", "minMembers=1", "--set", values])
            .arg(chart)
            .output()
            .unwrap();
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(advice), "{values}");
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn notes_warn_of_capacities_beyond_the_memory_limit() {
    let server = ApiServer::start().await;
    let large = "[groups.a]\ncapacity = \"4GiB\"";
    let databases = "groups.default.sharded = false\ngroups.db1.sharded = false";
    let limited = |memory: Value| json!({ "config": large, "resources": { "limits": { "memory": memory } } });
    let variable = json!({ "name": "LARDER_GROUPS_DEFAULT_CAPACITY", "value": "1GiB" });
    for (mut values, expected) in [
        (json!({}), None),
        (json!({ "config": large }), Some("4096Mi")),
        (limited(json!("4G")), Some("4096Mi")),
        (limited(json!(1 << 30)), Some("4096Mi")),
        (limited(json!("5.5Gi")), None),
        (limited(Value::Null), None),
        (
            json!({ "config": "groups.a.capacity = '1.5 GiB'\n[groups]\na-b = { capacity = 1_048_576 }" }),
            Some("1537Mi"),
        ),
        (json!({ "config": "[groups.a] # capacity = '4GiB'\n[groups.b]\ncapacity = 'env:SIZE'" }), None),
        (json!({ "config": "groups.a.when_full = 'reject'" }), Some("512Mi")),
        (json!({ "config": "groups.a.when_full = 'reject'", "replicaCount": 1 }), None),
        (json!({ "config": databases, "redis": { "enabled": true } }), Some("512Mi")),
        (json!({ "config": "groups.a.copies = 2" }), Some("512Mi")),
        (
            json!({
                "copies": 2,
                "config": databases,
                "redis": { "enabled": true },
                "resources": { "limits": { "memory": "1Gi" } },
            }),
            Some("1024Mi"),
        ),
        (json!({ "extraEnv": [variable] }), Some("1024Mi")),
    ] {
        values["image"] = json!({ "repository": "larder" });
        values["insecure"] = json!(true);
        let output = dry_run(&server, &values.to_string());
        assert_eq!(between(&output, "WARNING: The groups may take ", ",").next(), expected, "{values}");
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn each_example_works_with_the_values_of_the_manual() {
    let (server, page) = (ApiServer::start().await, read_from_repository("docs/operating/kubernetes.md"));
    let own_values = String::from_iter(between(&page, "```yaml\n", "```"));
    for (example, parts) in [
        ("read-through.yaml", ["[groups.list]", "[groups.list.origin]"]),
        ("redis.yaml", ["[groups.db1]", "LARDER_REDIS_LISTEN"]),
        ("proxy.yaml", ["[groups.pages]", "LARDER_PROXY_UPSTREAM"]),
    ] {
        let path = format!("deploy/helm/larder/examples/{example}");
        assert!(page.contains(&path), "the page does not link to {path}");
        let output = dry_run(&server, &format!("{}{own_values}", read_from_repository(&path)));
        for part in parts {
            assert!(output.contains(part), "no {part} in {output}");
        }
        assert!(!output.contains("WARNING"), "{output}");
    }
}

/// Returns the objects that `helm template` prints, or its error.
fn render(mut values: Value) -> Result<String, String> {
    values["image"] = json!({ "repository": "larder" });
    values["insecure"] = json!(true);
    values["resources"] = json!({ "limits": { "memory": "2Gi" } });
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("values.json");
    fs::write(&file, values.to_string()).unwrap();
    let chart = repository_path("deploy/helm/larder");
    let output = Command::new("helm").args(["template", "--values"]).arg(file).arg(chart).output().unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

/// Returns the objects and the notes of a new release.
fn dry_run(server: &ApiServer, values: &str) -> String {
    server.write("trial.yaml", values);
    let mut helm = server.command("helm install cache --dry-run=server --values=trial.yaml");
    run(helm.arg(repository_path("deploy/helm/larder")))
}

/// Returns the values that all tests use, and one more.
fn values(key: &str, value: Value) -> Value {
    let mut values = json!({
        "image": { "repository": "larder" },
        "shutdownDelaySeconds": 3,
        "serviceMonitor": { "enabled": true, "interval": "2s" },
        "prometheusRule": { "enabled": true },
    });
    values[key] = value;
    values
}

pub(super) fn create_tls_secret(server: &ApiServer, name: &str, hosts: &[&str]) {
    server.authority.issue(name, hosts, YEAR);
    let files = format!("tls.crt={name}.pem,tls.key={name}-key.pem,ca.crt=ca.pem");
    server.run(&format!("kubectl create secret generic {name} --from-file={files}"));
}

/// Starts the installed release, and upgrades it to `values` and a new group while a client reads. `client` is the end
/// of a curl command, up to the URL's path.
async fn operate(server: &ApiServer, mut values: Value, client: &str) {
    let (set, service, mut pods) = (server.get("statefulset", NAME), server.get("service", NAME), Vec::new());
    let request_all = async |pod: &Pod, options: &str| {
        let (endpoint, keys) = (pod.endpoint(&service, "client"), format!("/v1/groups/default/keys/[1-{KEYS}]"));
        let output =
            output_of(server.command(&format!("curl {options} --connect-to ::{endpoint} {client}{keys}"))).await;
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let read_all = async |pod: &Pod| assert_eq!(request_all(pod, "-sS").await, "v".repeat(KEYS));
    for ordinal in 0..set["spec"]["replicas"].as_u64().unwrap() as usize {
        pods.push(Pod::start(server, &set, ordinal, &pods).await);
    }
    wait_for_three_members(&pods).await;
    assert_eq!(request_all(&pods[0], "-sS -X PUT -d v").await, "");
    scrape(server, &pods).await;

    values["config"] = json!("[groups.default]\n[groups.added]");
    server.install(&values);
    let upgraded = server.get("statefulset", NAME);
    assert_ne!(upgraded["spec"]["template"], set["spec"]["template"], "only a changed template starts a rollout");
    for ordinal in (0..pods.len()).rev() {
        let old = pods.remove(ordinal);
        let replace = async {
            old.delete().await;
            let new = Pod::start(server, &upgraded, ordinal, &pods).await;
            new.wait_until_ready().await;
            new
        };
        let new = tokio::select! {
            new = replace => new,
            never = async { loop { read_all(&pods[0]).await } } => never,
        };
        pods.insert(ordinal, new);
        wait_for_three_members(&pods).await;
    }
    for pod in &pods {
        read_all(pod).await;
        assert!(pod.exec("larder status").contains("added"));
        pod.exec("larder reload");
    }
    scrape(server, &pods).await;
}

async fn wait_for_three_members(pods: &[Pod]) {
    for pod in pods {
        pod.wait_until_ready().await;
    }
    let sees_all = |pod: &Pod| {
        let cluster = &serde_json::from_str::<Value>(&pod.exec("larder status --json")).unwrap()["cluster"];
        let states = list(&cluster["members"]).iter().map(|member| text(&member["state"]));
        states.eq(["serving"; 3]) && cluster["view"]["settled"] == true
    };
    poll_every(CHECK_INTERVAL, PATIENCE, "one cluster of three", async || pods.iter().all(sees_all)).await;
}

/// Waits until a Prometheus with the release's rules has scraped each pod, under the labels that the rules expect.
async fn scrape(server: &ApiServer, pods: &[Pod]) {
    let rules = server.get("prometheusrule", NAME)["spec"].to_string();
    assert_eq!(
        rules.matches("\"alert\":").count(),
        read_from_repository("dashboards/alerts.yaml").matches("- alert:").count()
    );
    server.write("rules.json", &rules);
    let config = json!({ "rule_files": ["rules.json"], "scrape_configs": [scrape_config(server, pods)] });
    server.write("prometheus.json", &config.to_string());
    let (port, data) = (ReservedPort::reserve(), tempfile::tempdir().unwrap());
    let mut prometheus =
        server.command("prometheus --config.file=prometheus.json --log.level=warn --storage.tsdb.path");
    prometheus.arg(data.path()).arg(format!("--web.listen-address={}", port.address()));
    let _prometheus = KillOnDrop(prometheus.spawn().unwrap());
    for pod in pods {
        let labels = format!(r#""instance":"{}","job":"larder/shop/cache""#, pod.name);
        poll_every(CHECK_INTERVAL, PATIENCE, &labels, async || {
            let response = send_request(port.address(), get("/api/v1/query?query=larder_ready")).await;
            response.is_ok_and(|response| response.text().contains(&labels))
        })
        .await;
    }
}

/// Translates the ServiceMonitor, in place of the Prometheus operator.
fn scrape_config(server: &ApiServer, pods: &[Pod]) -> Value {
    let (monitor, service) = (server.get("servicemonitor", NAME), server.get("service", "cache-larder-headless"));
    assert_selects(&monitor["spec"]["selector"]["matchLabels"], &service);
    let endpoint = &monitor["spec"]["endpoints"][0];
    let target = |pod: &Pod| {
        let address = pod.endpoint(&service, text(&endpoint["port"]));
        json!({ "targets": [address], "labels": { "__meta_kubernetes_pod_name": pod.name } })
    };
    let relabelings = endpoint["relabelings"].to_string().replace("Label", "_label");
    let mut config = json!({
        "job_name": "monitor",
        "scheme": endpoint["scheme"].as_str().unwrap_or("http"),
        "metrics_path": endpoint["path"],
        "scrape_interval": endpoint["interval"],
        "relabel_configs": serde_json::from_str::<Value>(&relabelings).unwrap(),
        "static_configs": Vec::from_iter(pods.iter().map(target)),
    });
    if let Some(tls) = endpoint.get("tlsConfig") {
        let (kind, ca) = tls["ca"].as_object().unwrap().iter().next().unwrap();
        server.write("scrape-ca.pem", &server.read(kind, &ca["name"], &ca["key"]));
        config["tls_config"] = json!({ "ca_file": "scrape-ca.pem", "server_name": tls["serverName"] });
        let token = &endpoint["authorization"]["credentials"];
        config["authorization"] = json!({ "credentials": server.read("secret", &token["name"], &token["key"]) });
    }
    config
}
