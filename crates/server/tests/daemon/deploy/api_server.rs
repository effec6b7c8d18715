//! A real Kubernetes API server on loopback. It validates and stores objects, but starts no controller or kubelet.

use std::{
    env,
    fs::{self, File},
    process::Command,
};

use data_encoding::BASE64;
use larder_testkit::{
    certificates::Authority,
    child::KillOnDrop,
    loopback::ReservedPort,
    poll::poll_every,
    servers::{EtcdServer, Server},
};
use serde_json::{Value, json};

use super::{CHECK_INTERVAL, PATIENCE};
use crate::monitoring::{repository_path, run};

/// The kinds of other projects that the chart uses. The server gets no schemas for them.
const CUSTOM_KINDS: [(&str, &str); 3] = [
    ("cert-manager.io", "Certificate"),
    ("monitoring.coreos.com", "PrometheusRule"),
    ("monitoring.coreos.com", "ServiceMonitor"),
];

pub(super) struct ApiServer {
    process: KillOnDrop,
    _etcd: EtcdServer,
    /// Its directory holds all files of the server and of its clients.
    pub(super) authority: Authority,
    /// The domain under which the pods resolve each other.
    pub(super) cluster_domain: &'static str,
}

impl ApiServer {
    /// Starts a server with the namespace `shop`, which warns of pods that break the restricted security standard.
    pub(super) async fn start() -> Self {
        let (etcd, authority, port) = (EtcdServer::start(), Authority::new(), ReservedPort::reserve());
        let dir = authority.dir();
        authority.issue_for("127.0.0.1");
        let config = json!({
            "clusters": [{ "name": "test", "cluster": {
                "server": format!("https://{}", port.address()), "certificate-authority": "ca.pem",
            } }],
            "users": [{ "name": "test", "user": { "token": "secret" } }],
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test", "namespace": "shop" } }],
            "current-context": "test",
        });
        fs::write(dir.join("kubeconfig"), config.to_string()).unwrap();
        fs::write(dir.join("tokens.csv"), "secret,test,1,system:masters").unwrap();
        let options = "--bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none \
            --tls-cert-file=127.0.0.1.pem --tls-private-key-file=127.0.0.1-key.pem --token-auth-file=tokens.csv \
            --service-account-key-file=127.0.0.1.pem --service-account-signing-key-file=127.0.0.1-key.pem \
            --service-account-issuer=test --service-cluster-ip-range=10.0.0.0/24 --permit-address-sharing";
        let process = Command::new("kube-apiserver")
            .args(options.split(' '))
            .args([format!("--etcd-servers={}", etcd.url()), format!("--secure-port={}", port.address().port())])
            .current_dir(dir)
            .stderr(File::create(dir.join("log")).unwrap())
            .spawn();
        let mut server =
            Self { process: KillOnDrop(process.unwrap()), _etcd: etcd, authority, cluster_domain: "cluster.local" };
        poll_every(CHECK_INTERVAL, PATIENCE, "the start of the API server", async || {
            let log = fs::read_to_string(server.authority.dir().join("log")).unwrap();
            assert_eq!(server.process.0.try_wait().unwrap(), None, "{log}");
            server.command("kubectl get --raw /readyz").output().unwrap().status.success()
        })
        .await;
        server.run("kubectl create namespace shop");
        server.run("kubectl label namespace shop pod-security.kubernetes.io/warn=restricted");
        CUSTOM_KINDS.iter().for_each(|(group, kind)| server.define(group, kind));
        server.run("kubectl wait --for=condition=Established --all customresourcedefinitions");
        server
    }

    /// Runs a client, whose words are separated by spaces, and returns its output.
    pub(super) fn run(&self, line: &str) -> String {
        run(&mut self.command(line))
    }

    /// Installs or upgrades the release `cache`. An unknown field or a warning of the server is a failure.
    pub(super) fn install(&self, values: &Value) {
        self.write("values.json", &values.to_string());
        let helm =
            |line| run(self.command(line).arg(repository_path("deploy/helm/larder")).arg("--values=values.json"));
        helm("helm lint --strict");
        helm("helm upgrade --install cache");
        // The chart chooses a quorum only if it can ask the server whether the release is new.
        self.write("dry.yaml", &helm("helm template dry --dry-run=server"));
        self.run("kubectl create --dry-run=server --validate=strict --warnings-as-errors --filename dry.yaml");
    }

    pub(super) fn get(&self, kind: &str, name: &str) -> Value {
        serde_json::from_str(&self.run(&format!("kubectl get {kind} {name} --output json"))).unwrap()
    }

    /// Returns the content of one key in a `secret` or a `configMap`.
    pub(super) fn read(&self, kind: &str, name: &Value, key: &Value) -> String {
        let content = text(&self.get(kind, text(name))["data"][text(key)]).to_owned();
        if kind == "secret" { String::from_utf8(BASE64.decode(content.as_bytes()).unwrap()).unwrap() } else { content }
    }

    pub(super) fn write(&self, name: &str, content: &str) {
        fs::write(self.authority.dir().join(name), content).unwrap();
    }

    /// The client inherits only `PATH`, so that it can't reach a cluster of the developer's.
    pub(super) fn command(&self, line: &str) -> Command {
        let ((program, arguments), dir) = (line.split_once(' ').unwrap(), self.authority.dir());
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).current_dir(dir).env_clear().env("PATH", env::var_os("PATH").unwrap());
        command.env("HOME", dir).env("KUBECONFIG", dir.join("kubeconfig"));
        command
    }

    fn define(&self, group: &str, kind: &str) {
        let plural = kind.to_lowercase() + "s";
        let schema = json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": { "name": format!("{plural}.{group}") },
            "spec": {
                "group": group,
                "scope": "Namespaced",
                "names": { "kind": kind, "plural": plural },
                "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
            },
        });
        self.write("definition.json", &definition.to_string());
        self.run("kubectl create --filename definition.json");
    }
}

#[track_caller]
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

#[track_caller]
pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

/// Returns the element of a list that has `name`.
pub(super) fn named<'a>(elements: &'a Value, name: &str) -> Option<&'a Value> {
    list(elements).iter().find(|element| element["name"] == name)
}

#[track_caller]
pub(super) fn assert_selects(selector: &Value, object: &Value) {
    for (label, value) in selector.as_object().unwrap() {
        assert_eq!(object["metadata"]["labels"][label], *value, "{label}");
    }
}
