//! Checks that each value of the Helm chart that configures Larder takes effect in a running node.
//!
//! A rendered variable proves nothing, because the node may ignore it. The node itself reports its groups and its zone.
//! It has no endpoint for the other keys, so those come from `larder check --print` in its pod.

use larder_testkit::servers::{EtcdServer, Server};
use serde_json::{Map, Value, json};

use super::{
    NAME,
    api_server::{ApiServer, list, text},
    chart::create_tls_secret,
    pods::Pod,
};
use crate::monitoring::{read_from_repository, repository_path, run};

/// The values that change only Kubernetes' objects, with all the values below them.
const KUBERNETES_VALUES: &str = "affinity allowQuorumLoss dashboard enabled global image imagePullSecrets nodeSelector \
    persistence podAnnotations podDisruptionBudget podSecurityContext priorityClassName prometheusRule proxy.port \
    proxy.readyWithoutQuorum proxy.service resources serviceAccountName serviceMonitor tolerations \
    topologySpreadConstraints";

/// The values that `pods_with_tls_are_probed_scraped_and_rolled` checks, by connecting to running nodes.
const CERTIFICATE_VALUES: &str = "tls.certManager tls.caConfigMap";

const ORIGIN: &str = "origin = { kind = 'directory', path = '/var/lib/larder' }";

const DATABASES: &str = "[groups.default]\nsharded = true\n[groups.db1]\nsharded = true";

const GOSSIP_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// Values for the chart, and what [`describe`] must then return, by dotted path. `IP` stands for the pod's address.
struct Case {
    values: Value,
    expected: Value,
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn copies_reach_the_default_group_and_both_redis_databases() {
    assert_cases(&ApiServer::start().await, copies_cases()).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn copies_bring_a_quorum_if_the_pods_start_together() {
    assert_cases(&ApiServer::start().await, quorum_cases()).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn listeners_timeouts_and_discovery_follow_the_values() {
    let (server, etcd) = (ApiServer::start().await, EtcdServer::start());
    create_tls_secret(&server, "site", &["shop.example"]);
    server.run("kubectl create secret generic extra --from-literal=zone=west");
    assert_cases(&server, node_cases(&etcd.url())).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn names_certificates_and_tokens_follow_the_values() {
    let mut server = ApiServer::start().await;
    server.cluster_domain = "example.test";
    create_tls_secret(&server, "pods", &["own.shop.svc", "*.own-headless.shop.svc.example.test"]);
    let tokens = ["admin", "client", "metrics"].map(|it| format!("--from-literal={it}-token=the-own-token-of-{it}"));
    server.run(&format!(
        "kubectl create secret generic keys --from-literal=gossip-key={GOSSIP_KEY} {}",
        tokens.join(" ")
    ));
    let pod = start_and_assert(&server, 0, &security_case()).await;

    let endpoint = pod.endpoint(&server.get("service", "own"), "client");
    let curl = format!("curl -sS --cacert ca.pem --connect-to ::{endpoint} -o /dev/null -w %{{http_code}}");
    for (token, status) in [("the-own-token-of-client", "200"), ("another-token", "401")] {
        assert_eq!(server.run(&format!("{curl} --oauth2-bearer {token} https://own.shop.svc:5273/v1/groups")), status);
    }
}

#[test]
fn every_value_that_configures_larder_has_a_case() {
    let schema = serde_json::from_str(&read_from_repository("deploy/helm/larder/values.schema.json")).unwrap();
    let cases =
        Vec::from_iter([copies_cases(), quorum_cases(), node_cases(""), vec![security_case()]].into_iter().flatten());
    let exempt = Vec::from_iter(KUBERNETES_VALUES.split(' ').chain(CERTIFICATE_VALUES.split(' ')));
    let mut unchecked = value_paths(&schema, "", &exempt);
    unchecked.retain(|path| cases.iter().all(|case| at(&case.values, path).is_null()));
    assert!(unchecked.is_empty(), "add a case for {unchecked:?}, or list them in KUBERNETES_VALUES");
}

fn copies_cases() -> Vec<Case> {
    let with_redis = |config: &str, copies: Value| {
        let first = if copies["db0"].is_null() { "DEFAULT" } else { "DB0" };
        let variables = [sharded(first), sharded("DB1")];
        Case {
            values: json!({ "copies": 2, "redis": { "enabled": true }, "config": config, "extraEnv": variables }),
            expected: json!({ "copies": copies }),
        }
    };
    let databases = || json!({ "default": 2, "db1": 2 });
    let token = "[[security.tokens]]\nname = 'web'\ntoken = 'a-long-enough-secret'\nmay = ['read']\ngroups = ['*']";
    vec![
        Case {
            values: json!({ "copies": 2, "redis": { "enabled": true }, "config": DATABASES }),
            expected: json!({ "copies": databases(), "zone": "", "config.cluster.min_members": 2 }),
        },
        Case {
            values: json!({ "copies": 2, "podLabels": { "topology.kubernetes.io/zone": "east" } }),
            expected: json!({ "copies": { "default": 2 }, "zone": "east" }),
        },
        Case {
            values: json!({ "redis": { "enabled": true }, "config": DATABASES }),
            expected: json!({ "copies": { "default": 1, "db1": 1 } }),
        },
        Case {
            values: json!({
                "copies": 2,
                "redis": { "enabled": true },
                "config": "[groups.db1]\nsharded = false\nwhen_full = 'reject'",
                "extraEnv": [
                    { "name": "LARDER_GROUPS_DEFAULT_SHARDED", "value": "false" },
                    { "name": "LARDER_GROUPS_DEFAULT_WHEN_FULL", "value": "reject" },
                ],
            }),
            expected: json!({
                "copies": databases(),
                "config.groups.default.sharded": false,
                "config.groups.default.when_full": "reject",
                "config.groups.db1.sharded": false,
                "config.groups.db1.when_full": "reject",
            }),
        },
        with_redis("", databases()),
        with_redis(&format!("[groups.users]\n{ORIGIN}"), json!({ "users": 1, "default": 2, "db1": 2 })),
        with_redis(&format!("[groups.default]\n{ORIGIN}"), json!({ "default": 1, "db0": 2, "db1": 2 })),
        with_redis("[groups.default]\norigin = { kind = 'none' }", databases()),
        with_redis("[groups.default.origin]\nkind = 'none'", databases()),
        Case {
            values: json!({
                "copies": 2,
                "redis": { "enabled": true },
                "config": format!("{DATABASES}\n{token}"),
                "extraEnv": [{ "name": "LARDER_TOKEN", "value": "a-long-enough-secret" }],
            }),
            expected: json!({ "copies": databases() }),
        },
    ]
}

/// Returns the variable that states `sharded` for a group, whose name is in capitals.
fn sharded(group: &str) -> Value {
    json!({ "name": format!("LARDER_GROUPS_{group}_SHARDED"), "value": "true" })
}

/// These cases upgrade one release, which has no quorum at first.
fn quorum_cases() -> Vec<Case> {
    let case = |values: Value, count: u32| Case { values, expected: json!({ "config.cluster.min_members": count }) };
    let own_count = json!([{ "name": "LARDER_CLUSTER_MIN_MEMBERS", "value": "4" }]);
    vec![
        case(json!({ "copies": 2, "podManagementPolicy": "OrderedReady", "minMembers": 1 }), 1),
        // Each other name replaces the StatefulSet, whose policy can't change.
        case(json!({ "fullnameOverride": "a", "podManagementPolicy": "Parallel", "minMembers": 1 }), 1),
        case(json!({ "fullnameOverride": "a", "copies": 2, "replicaCount": 5 }), 3),
        case(json!({ "fullnameOverride": "a", "copies": 2, "replicaCount": 5, "minMembers": 4 }), 4),
        case(json!({ "fullnameOverride": "b", "podManagementPolicy": "Parallel", "config": "groups.g.copies = 2" }), 2),
        case(
            json!({ "fullnameOverride": "c", "podManagementPolicy": "Parallel", "copies": 2, "extraEnv": own_count }),
            4,
        ),
    ]
}

fn node_cases(etcd_url: &str) -> Vec<Case> {
    let proxy = json!({
        "enabled": true,
        "upstream": "http://web.shop.svc:8000",
        "defaultTtl": "2m",
        "trustedProxies": ["10.244.0.0/16", "::1"],
        "tlsSecret": "site",
    });
    let listeners = |address: &str| {
        json!({
            "config.node.listen": format!("{address}:5273"),
            "config.node.peer": format!("{address}:5274"),
            "config.cluster.gossip": format!("{address}:5275"),
            "config.node.admin": format!("{address}:5276"),
            "config.redis.listen": format!("{address}:6379"),
            "config.proxy.listen": format!("{address}:8080"),
            "config.node.drain_timeout": null,
            "config.node.soft_drain_timeout": "30s",
        })
    };
    let zone_file = json!({ "name": "extra", "projected": { "defaultMode": 0o440, "sources": [
        { "secret": { "name": "extra", "items": [{ "key": "zone", "path": "zone" }] } },
    ] } });
    vec![
        Case {
            values: json!({ "redis": { "enabled": true }, "config": DATABASES, "proxy": proxy }),
            expected: listeners("IP"),
        },
        Case {
            values: json!({ "redis": { "enabled": true, "cluster": true }, "config": "groups.db1.sharded = true" }),
            expected: json!({ "config.redis.cluster_listen": "IP:6380", "config.redis.cluster_advertise": null }),
        },
        Case {
            values: json!({ "softDrainTimeoutSeconds": 42 }),
            expected: json!({ "config.node.soft_drain_timeout": "42s" }),
        },
        Case {
            values: json!({ "redis": { "enabled": true }, "config": DATABASES, "proxy": proxy, "bindAddress": "[::]" }),
            expected: listeners("[::ffff:IP]"),
        },
        Case {
            values: json!({
                "config": "node.zone = 'file:/extra/zone'\n[groups.users]\nttl = '5m'",
                "proxy": proxy,
                "insecure": true,
                "shutdownDelaySeconds": 7,
                "drainTimeoutSeconds": 41,
                "extraEnv": [{ "name": "LARDER_GROUPS_PAGES_CAPACITY", "value": "64MiB" }],
                "extraVolumes": [zone_file],
                "extraVolumeMounts": [{ "name": "extra", "mountPath": "/extra" }],
            }),
            expected: json!({
                "zone": "west",
                "groups.users.ttl_ms": 300_000,
                "groups.pages.capacity_bytes": 64 << 20,
                "config.node.shutdown_delay": "7s",
                "config.node.drain_timeout": "41s",
                "config.node.data_dir": "/var/lib/larder",
                "config.security.insecure": true,
                "config.cluster.discovery": "gossip",
                "config.redis.listen": null,
                "config.proxy.upstream": proxy["upstream"],
                "config.proxy.default_ttl": "2m",
                "config.proxy.trusted_proxies": proxy["trustedProxies"],
                "config.proxy.cert": "/etc/larder/proxy/tls.crt",
                "config.proxy.key": "/etc/larder/proxy/tls.key",
            }),
        },
        Case {
            values: json!({ "discovery": "etcd", "config": format!("cluster.etcd = ['{etcd_url}']") }),
            expected: json!({
                "config.cluster.discovery": "etcd",
                "config.cluster.name": "cache-larder.shop.svc",
                "config.proxy.listen": null,
            }),
        },
    ]
}

fn security_case() -> Case {
    Case {
        values: json!({
            "fullnameOverride": "own",
            "clusterDomain": "example.test",
            "insecure": false,
            "tls": { "existingSecret": "pods" },
            "existingSecret": "keys",
        }),
        expected: json!({
            "name": "own-0",
            "config.cluster.name": "own.shop.svc",
            "config.cluster.seeds": ["own-headless.shop.svc.example.test.:5275"],
            "config.cluster.gossip_key": "file:/etc/larder/secrets/gossip-key",
            "config.security.node_names": ["*.own-headless.shop.svc.example.test"],
            "config.security.insecure": false,
        }),
    }
}

async fn assert_cases(server: &ApiServer, cases: Vec<Case>) {
    // Each pod gets its own ordinal, and so its own data directory.
    for (ordinal, case) in cases.iter().enumerate() {
        start_and_assert(server, ordinal, case).await;
    }
}

/// Installs or upgrades the release with the case's values, and checks one of its pods.
async fn start_and_assert(server: &ApiServer, ordinal: usize, Case { values, expected }: &Case) -> Pod {
    let resources = json!({ "limits": { "memory": "2Gi" } });
    let base = json!({ "image": { "repository": "larder" }, "insecure": true, "resources": resources });
    server.write("base.json", &base.to_string());
    server.write("case.json", &values.to_string());
    let mut helm = server.command("helm upgrade --install cache --values=base.json --values=case.json");
    run(helm.arg(repository_path("deploy/helm/larder")));
    let set = server.get("statefulset", values["fullnameOverride"].as_str().unwrap_or(NAME));
    let pod = Pod::start(server, &set, ordinal, &[]).await;

    let node = describe(&pod);
    for (path, value) in expected.as_object().unwrap() {
        let value: Value = serde_json::from_str(&value.to_string().replace("IP", &pod.ip.to_string())).unwrap();
        assert_eq!(*at(&node, path), value, "{path} with {values}");
    }
    pod
}

/// Returns the effective configuration of the pod's node.
fn describe(pod: &Pod) -> Value {
    let status: Value = serde_json::from_str(&pod.exec("larder status --json")).unwrap();
    let config: toml::Table = pod.exec("larder check --print --config /etc/larder/larder.toml").parse().unwrap();
    let (mut groups, mut copies) = (Map::new(), Map::new());
    for group in list(&status["groups"]["groups"]) {
        let (name, settings) = (text(&group["name"]), &group["settings"]);
        groups.insert(name.to_owned(), settings.clone());
        copies.insert(name.to_owned(), settings["copies"].clone());
    }
    let cluster = &status["cluster"];
    let (name, zone) = (&cluster["self"], &cluster["members"][0]["zone"]);
    json!({ "name": name, "zone": zone, "groups": groups, "copies": copies, "config": config })
}

/// Returns the value at a dotted path, or null.
fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(value, |value, name| &value[name])
}

/// Returns the dotted paths of all values that `schema` allows, except those in or below `exempt`.
fn value_paths(schema: &Value, path: &str, exempt: &[&str]) -> Vec<String> {
    if exempt.contains(&path) {
        return Vec::new();
    }
    let Some(properties) = schema["properties"].as_object() else { return vec![path.to_owned()] };
    let below = |(name, schema)| value_paths(schema, format!("{path}.{name}").trim_start_matches('.'), exempt);
    properties.iter().flat_map(below).collect()
}
