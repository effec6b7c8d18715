//! Upgrades, rollbacks and scaling in which a StatefulSet controller stops so many pods that the quorum is lost. With
//! the chart's defaults, no value may be lost.

use larder_testkit::http::client::{get, request, send_request};
use serde_json::json;

use super::{NAME, kubelet::Kubelet};

/// The number of values that must survive. Their group has no origin.
const KEYS: usize = 300;

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn upgrade_while_a_pod_is_evicted_loses_no_value() {
    let mut kubelet = install_and_fill(3).await;
    let eviction =
        json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": format!("{NAME}-0") } });
    kubelet.pending = Some(0);
    kubelet.run_until("the eviction", |kubelet, _| kubelet.post("eviction", &eviction)).await;
    kubelet.run_until("the evicted pod's end", |kubelet, _| !kubelet.is_running(0)).await;

    upgrade(&kubelet, 3, "next");
    kubelet.run_until("the second old pod's end", |kubelet, _| !kubelet.is_running(1)).await;
    // Pod 2 now has all values, and regains its quorum through a pod that it has never met.
    kubelet.pending = Some(1);
    kubelet.run_until("the evicted pod's return", |_, set| set["status"]["readyReplicas"] == 2).await;
    assert_keeps_all_values(kubelet).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn rollback_during_a_rollout_loses_no_value() {
    let mut kubelet = install_and_fill(3).await;
    upgrade(&kubelet, 3, "next");
    kubelet.pending = Some(1);
    kubelet.run_until("the second old pod's end", |kubelet, _| !kubelet.is_running(1)).await;
    kubelet.server.run("helm rollback cache");
    kubelet.run_until("the new pod's end", |kubelet, _| !kubelet.is_running(2)).await;
    assert_keeps_all_values(kubelet).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn forced_scaling_from_four_pods_to_three_loses_no_value() {
    let kubelet = install_and_fill(4).await;
    kubelet.server.install(&json!({
        "image": { "repository": "larder", "tag": "first" },
        "insecure": true,
        "replicaCount": 3,
        "allowQuorumLoss": true,
    }));
    assert_keeps_all_values(kubelet).await;
}

fn upgrade(kubelet: &Kubelet, replicas: usize, tag: &str) {
    let image = json!({ "repository": "larder", "tag": tag });
    kubelet.server.install(&json!({ "image": image, "insecure": true, "replicaCount": replicas }));
}

async fn install_and_fill(replicas: usize) -> Kubelet {
    let mut kubelet = Kubelet::start().await;
    upgrade(&kubelet, replicas, "first");
    kubelet.settle().await;
    for key in 0..KEYS {
        let put = request(http::Method::PUT, &path(key), &[], key.to_string());
        let response = send_request(kubelet.pods[0].client_address(), put).await.unwrap();
        assert_eq!(response.status, 204, "{}", response.text());
    }
    kubelet
}

async fn assert_keeps_all_values(mut kubelet: Kubelet) {
    kubelet.settle().await;
    let mut lost = 0;
    for key in 0..KEYS {
        let response = send_request(kubelet.pods[0].client_address(), get(&path(key))).await.unwrap();
        lost += usize::from(response.text() != key.to_string());
    }
    assert_eq!(lost, 0, "of {KEYS} values");
}

fn path(key: usize) -> String {
    format!("/v1/groups/default/keys/{key}")
}
