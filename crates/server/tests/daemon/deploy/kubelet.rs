//! Runs a real StatefulSet controller, and acts as the kubelet: it starts, probes and stops the controller's pods.

use std::{collections::BTreeMap, fs::File, time::Duration};

use larder_testkit::{child::KillOnDrop, poll::poll_every};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    CHECK_INTERVAL, NAME, PATIENCE,
    api_server::{ApiServer, list, text},
    pods::Pod,
};

/// Allows each of four pods its shutdown delay, a drain of 30 s, and a start.
const ROLLOUT_TIME_MAX: Duration = PATIENCE.saturating_mul(3);

pub(super) struct Kubelet {
    pub(super) pods: Vec<Pod>,
    /// The ordinal of a pod that stays pending, as if no machine had room for it.
    pub(super) pending: Option<usize>,
    /// When each stopping pod's grace period ends, by name.
    stopping: BTreeMap<String, Instant>,
    _controller: KillOnDrop,
    pub(super) server: ApiServer,
}

impl Kubelet {
    pub(super) async fn start() -> Self {
        let server = ApiServer::start().await;
        server.run("kubectl create serviceaccount default");
        let mut controller = server.command(
            "kube-controller-manager --kubeconfig=kubeconfig --controllers=statefulset,disruption \
             --leader-elect=false --secure-port=0",
        );
        controller.stderr(File::create(server.authority.dir().join("controller-log")).unwrap());
        let _controller = KillOnDrop(controller.spawn().unwrap());
        Self { pods: Vec::new(), pending: None, stopping: BTreeMap::new(), _controller, server }
    }

    pub(super) fn is_running(&self, ordinal: usize) -> bool {
        self.pods.iter().any(|pod| pod.name == format!("{NAME}-{ordinal}"))
    }

    /// Serves the controller until `is_done`, which is given the StatefulSet.
    pub(super) async fn run_until(&mut self, what: &str, is_done: impl Fn(&Self, &Value) -> bool) {
        poll_every(2 * CHECK_INTERVAL, ROLLOUT_TIME_MAX, what, async || {
            let objects = self.server.run("kubectl get statefulsets,pods --output json");
            let objects: Value = serde_json::from_str(&objects).unwrap();
            let (set, pods) = list(&objects["items"]).split_first().unwrap();
            for pod in pods {
                self.sync(set, pod).await;
            }
            is_done(self, set)
        })
        .await;
    }

    /// Serves the controller until all pods that the StatefulSet wants are up to date and ready.
    pub(super) async fn settle(&mut self) {
        self.pending = None;
        self.run_until("the end of the rollout", |kubelet, set| {
            let counts = ["replicas", "updatedReplicas", "readyReplicas"].map(|count| &set["status"][count]);
            set["status"]["observedGeneration"] == set["metadata"]["generation"]
                && counts.iter().all(|count| **count == set["spec"]["replicas"])
                && kubelet.stopping.is_empty()
        })
        .await;
    }

    /// Creates a pod's `binding` or `eviction`. Returns whether the server has accepted it.
    pub(super) fn post(&self, resource: &str, object: &Value) -> bool {
        self.server.write("object.json", &object.to_string());
        let path = format!("/api/v1/namespaces/shop/pods/{}/{resource}", text(&object["metadata"]["name"]));
        let mut create = self.server.command(&format!("kubectl create --raw {path} --filename object.json"));
        create.output().unwrap().status.success()
    }

    async fn sync(&mut self, set: &Value, object: &Value) {
        let (metadata, name) = (&object["metadata"], text(&object["metadata"]["name"]));
        let Some(index) = self.pods.iter().position(|pod| pod.name == name) else {
            let ordinal = name.rsplit('-').next().unwrap().parse().unwrap();
            let binding =
                json!({ "metadata": { "name": name, "uid": metadata["uid"] }, "target": { "name": "machine" } });
            // The controller may just have deleted the pod. Once it is bound, it stays until the kubelet removes it.
            if self.pending != Some(ordinal) && self.post("binding", &binding) {
                let mut set = set.clone();
                set["spec"]["template"] = object.clone();
                self.pods.push(Pod::start(&self.server, &set, ordinal, &self.pods).await);
            }
            return;
        };
        let pod = &self.pods[index];
        let Some(grace) = metadata["deletionGracePeriodSeconds"].as_u64() else {
            // Like the chart's probe, this overlooks the moments in which a running pod is unready.
            if object["status"]["phase"] != "Running" && pod.is_ready().await {
                report_readiness(&self.server, name, "True");
            }
            return;
        };
        let deadline = *self.stopping.entry(name.to_owned()).or_insert_with(|| {
            report_readiness(&self.server, name, "False");
            pod.terminate();
            Instant::now() + Duration::from_secs(grace)
        });
        if pod.has_exited() {
            self.stopping.remove(name);
            self.pods.remove(index).assert_exited_cleanly().await;
            self.server.run(&format!("kubectl delete pod {name} --force --grace-period=0 --wait=false"));
        } else {
            assert!(Instant::now() < deadline, "{name} has outlasted its grace period");
        }
    }
}

fn report_readiness(server: &ApiServer, name: &str, status: &str) {
    let patch = json!({ "status": { "phase": "Running", "conditions": [{ "type": "Ready", "status": status }] } });
    server.run(&format!("kubectl patch pod {name} --subresource=status --type=merge --patch={patch}"));
}
