//! Runs a StatefulSet's pods in place of a kubelet and the cluster's DNS.
//!
//! A pod gets the arguments, variables and volumes that the API server holds, with one change: its own loopback address
//! replaces `0.0.0.0` and `[::]`, because all pods share this machine's network.

use std::{
    fs::{self, Permissions},
    net::{IpAddr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use larder_testkit::{
    daemon::{Daemon, output_of},
    http::client::within,
    loopback::own_address,
    poll::poll_every,
};
use rustix::process::{WaitId, WaitIdOptions, waitid};
use serde_json::Value;

use super::{
    CHECK_INTERVAL, PATIENCE,
    api_server::{ApiServer, assert_selects, list, named, text},
    sandbox::{Sandbox, terminate},
};
use crate::monitoring::run;

pub(super) struct Pod {
    pub(super) name: String,
    pub(super) ip: IpAddr,
    template: Value,
    sandbox: Sandbox,
    daemon: Daemon,
    /// Whether it has passed its startup probe, if it has one.
    has_started: AtomicBool,
}

impl Pod {
    /// Starts a pod of `set` at a new address, beside the running `others`.
    pub(super) async fn start(server: &ApiServer, set: &Value, ordinal: usize, others: &[Self]) -> Self {
        let (name, ip) = (format!("{}-{ordinal}", text(&set["metadata"]["name"])), own_address().ip());
        let (dir, template) = (server.authority.dir(), set["spec"]["template"].clone());
        let (container, mut sandbox) = (&template["spec"]["containers"][0], Sandbox::default());
        sandbox.mount(env!("CARGO_BIN_EXE_larder"), "/usr/bin/larder");

        let pods = others.iter().map(|pod| (&*pod.name, pod.ip)).chain([(&*name, ip)]);
        let hosts = hosts(server, set, pods);
        for (file, content) in [("hosts", &*hosts), ("host.conf", "multi on\n"), ("nsswitch.conf", "hosts: files\n")] {
            server.write(file, content);
            sandbox.mount(dir.join(file), &format!("/etc/{file}"));
        }
        for mount in list(&container["volumeMounts"]) {
            let (volume, at) = (text(&mount["name"]), text(&mount["mountPath"]));
            if let Some(files) = named(&template["spec"]["volumes"], volume).and_then(|it| it.get("projected")) {
                let source = dir.join(format!("{ip}-{volume}"));
                project(server, &template, files, &source);
                sandbox.mount(source, at);
            } else if named(&template["spec"]["volumes"], volume).is_some_and(|it| it["emptyDir"].is_object()) {
                sandbox.mount_writable(&dir.join(format!("{ip}-{volume}")), at);
            } else {
                assert_eq!(set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"], volume);
                sandbox.mount_writable(&dir.join(&name), at);
            }
        }
        for variable in list(&container["env"]) {
            let (field, secret) = (&variable["valueFrom"]["fieldRef"], &variable["valueFrom"]["secretKeyRef"]);
            let expand = |text: String, (name, value): (&String, &String)| text.replace(&format!("$({name})"), value);
            let value = match (variable["value"].as_str(), field["fieldPath"].as_str()) {
                (Some(value), _) => sandbox.env.iter().fold(value.to_owned(), expand),
                (_, Some("metadata.name")) => name.clone(),
                (_, Some("status.podIP")) => ip.to_string(),
                (_, Some(path)) if path.starts_with("metadata.labels") => {
                    let label = path.split('\'').nth(1).unwrap();
                    template["metadata"]["labels"][label].as_str().unwrap_or_default().to_owned()
                }
                _ => server.read("secret", &secret["name"], &secret["key"]),
            };
            sandbox.env.insert(text(&variable["name"]).into(), value);
        }

        // Stricter rules apply beyond loopback, so check the configuration before its addresses change.
        let check = sandbox.command("larder check --config /etc/larder/larder.toml --set node.advertise=192.0.2.1");
        let checked = output_of(check).await;
        let messages = String::from_utf8_lossy(&checked.stderr);
        // A node only warns of a variable that sets no key, so a mistake in the chart would go unnoticed.
        assert!(checked.status.success() && !messages.contains("is ignored"), "{messages}");
        for value in sandbox.env.values_mut() {
            *value = value.replace("0.0.0.0", &ip.to_string()).replace("[::]", &format!("[::ffff:{ip}]"));
        }
        let arguments = Vec::from_iter(list(&container["args"]).iter().map(text)).join(" ");
        let daemon = sandbox.start(&format!("larder {arguments}")).await;
        let has_started = container["startupProbe"].is_null().into();
        let pod = Self { name, ip, template, sandbox, daemon, has_started };
        assert_eq!(pod.probe("livenessProbe").await, "200");
        pod
    }

    pub(super) async fn wait_until_ready(&self) {
        poll_every(CHECK_INTERVAL, PATIENCE, "readiness", async || self.is_ready().await).await;
    }

    /// For a pod with the proxy, whose startup probe is the readiness probe of other pods.
    pub(super) async fn wait_until_quorum_is_lost(&self) {
        poll_every(CHECK_INTERVAL, PATIENCE, "the lapse", async || self.probe("startupProbe").await == "503").await;
    }

    pub(super) async fn is_ready(&self) -> bool {
        if !self.has_started.load(Relaxed) {
            self.has_started.store(self.probe("startupProbe").await == "200", Relaxed);
        }
        self.has_started.load(Relaxed) && self.probe("readinessProbe").await == "200"
    }

    pub(super) fn client_address(&self) -> SocketAddr {
        self.daemon.client_address
    }

    pub(super) fn terminate(&self) {
        terminate(&self.daemon);
    }

    pub(super) fn has_exited(&self) -> bool {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
        waitid(WaitId::Pid(self.daemon.pid()), options).unwrap().is_some()
    }

    pub(super) async fn assert_exited_cleanly(&self) {
        assert_eq!(self.daemon.exit_code().await, Some(0));
    }

    /// Stops the pod. It must become unready while it is alive, and exit within its grace period.
    pub(super) async fn delete(self) {
        self.terminate();
        let grace = Duration::from_secs(self.template["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap());
        within(grace, "the pod's end", async {
            while self.probe("readinessProbe").await != "503" {}
            assert_eq!(self.probe("livenessProbe").await, "200");
            self.assert_exited_cleanly().await;
        })
        .await;
    }

    /// Runs a command as `kubectl exec` does, and returns its output.
    pub(super) fn exec(&self, line: &str) -> String {
        run(&mut self.sandbox.command(line))
    }

    /// Returns the address in this pod to which `service` forwards its port `name`.
    pub(super) fn endpoint(&self, service: &Value, name: &str) -> String {
        assert_selects(&service["spec"]["selector"], &self.template);
        self.address(&named(&service["spec"]["ports"], name).unwrap()["targetPort"])
    }

    fn address(&self, port: &Value) -> String {
        let port = named(&self.template["spec"]["containers"][0]["ports"], text(port)).unwrap();
        format!("{}:{}", self.ip, port["containerPort"])
    }

    /// Returns a probe's HTTP status. A kubelet sends no token and verifies no certificate.
    async fn probe(&self, kind: &str) -> String {
        let get = &self.template["spec"]["containers"][0][kind]["httpGet"];
        let url = format!("{}://{}{}", text(&get["scheme"]), self.address(&get["port"]), text(&get["path"]));
        let mut curl = Command::new("curl");
        curl.args(["--insecure", "--noproxy", "*", "--output", "/dev/null", "--write-out", "%{http_code}", &url]);
        String::from_utf8(output_of(curl).await.stdout).unwrap()
    }
}

/// Returns the records of the set's headless service, as a hosts file.
fn hosts<'a>(server: &ApiServer, set: &Value, pods: impl Iterator<Item = (&'a str, IpAddr)>) -> String {
    let name = text(&set["spec"]["serviceName"]);
    let service = &server.get("service", name)["spec"];
    assert!(service["clusterIP"] == "None" && service["publishNotReadyAddresses"] == true, "{service}");
    assert_selects(&service["selector"], &set["spec"]["template"]);
    let domain = format!("{name}.{}.svc.{}", text(&set["metadata"]["namespace"]), server.cluster_domain);
    pods.map(|(pod, ip)| format!("{ip} {pod}.{domain} {domain}.\n")).collect()
}

/// Writes the files of a projected volume.
fn project(server: &ApiServer, pod: &Value, volume: &Value, dir: &Path) {
    for (kind, source) in list(&volume["sources"]).iter().flat_map(|source| source.as_object().unwrap()) {
        for item in list(&source["items"]) {
            let path = dir.join(text(&item["path"]));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let content = match item["fieldRef"]["fieldPath"].as_str() {
                Some(field) => text(&pod["metadata"]["annotations"][field.split('\'').nth(1).unwrap()]).to_owned(),
                None => server.read(kind, &source["name"], &item["key"]),
            };
            fs::write(&path, content).unwrap();
            fs::set_permissions(path, Permissions::from_mode(volume["defaultMode"].as_u64().unwrap() as u32)).unwrap();
        }
    }
}
