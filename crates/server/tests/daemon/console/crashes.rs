//! What the console, `larder status` and the log say about crashes and missing copies.

use super::{
    problems::{assert_says, named},
    *,
};
use crate::copies::wait_for_copies;

const GROUPS: &str = "[groups.g]\ncopies = 2\ncapacity = '1MiB'\n[groups.plain]\ncapacity = '1MiB'";

/// A proxy that gets no requests. A crash must not report its pages as lost.
const PROXY: &str =
    "[proxy]\nlisten = '127.0.0.1:0'\nupstream = 'http://127.0.0.1:1'\n[groups.pages]\ncapacity = '1MiB'";

fn departure_of<'a>(overview: &'a Value, name: &str) -> &'a Value {
    let member = overview["members"].as_array().unwrap().iter().find(|member| member["name"] == name).unwrap();
    assert_eq!(member["state"] == "left", member["departure"].is_string());
    &member["departure"]
}

#[tokio::test]
async fn killed_member_is_shown_as_crashed_with_what_was_restored_and_lost() {
    let data = tempfile::tempdir().unwrap();
    let config = format!("{GROUPS}\n{PROXY}\n[groups.empty]\ncapacity = '1MiB'");
    let mut cluster = Cluster::with_gossip(3, &config, data.path()).await;
    for number in 0..20 {
        let put = request(Method::PUT, &format!("/v1/groups/plain/keys/k{number}"), &[], "v");
        assert_eq!(cluster[0].send(put).await.status, 204);
    }
    for key in cluster.keys_owned_by(2, "k", 20).await {
        assert_eq!(cluster[0].send(put_key(&key, "v".repeat(5_000))).await.status, 204);
    }
    wait_for_copies(&cluster).await;
    assert_eq!(cluster.metric("larder_copies_held").await, 20);
    let bytes = cluster.metric("larder_cache_bytes").await;
    assert!(bytes > 2 * 20 * 5_000, "{bytes}");
    let counts_copies = |it: &Value| it["totals"]["bytes"] == bytes && it["totals"]["capacity_bytes"] == 12 << 20;
    wait_for_json(&cluster[0], "/v1/overview", counts_copies).await;

    cluster[2].kill();
    let outcome = "lost, without copies: its values of plain; restored from copies: 20 values of g";
    let tells_all = |overview: &Value| overview["problems"].to_string().contains(outcome);
    let overview = wait_for_json(&cluster[0], "/v1/overview", tells_all).await;
    assert_eq!(departure_of(&overview, "c"), "crashed");
    assert_says(&named(&cluster[0], "crash").await, "detail", outcome);
    let status = run_larder(&["status", "--node", &cluster[1].client_address.to_string()]).await;
    assert!(String::from_utf8_lossy(&status.stdout).contains("! The member c has crashed\n"), "{status:?}");
    let lines = ["a member has crashed member=c", "no origin and no copies member=c group=plain", "restored values"];
    wait_until("the log", async || lines.iter().all(|line| cluster[0].stderr().contains(line))).await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn drained_member_has_left_and_a_paused_one_is_silent_and_leaves_no_holder() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_gossip(3, GROUPS, data.path()).await;
    // The console looks at the members once a second, and would miss one that joins and leaves in between.
    wait_for_json(&cluster[0], "/v1/overview", |overview| overview["members"].as_array().unwrap().len() == 3).await;
    cluster[2].stop_within(PATIENCE).await;
    let overview = wait_for_json(&cluster[0], "/v1/overview", |overview| departure_of(overview, "c") == "left").await;
    assert_eq!(overview["problems"], json!([]));

    cluster[1].signal(Signal::STOP);
    assert_says(&named(&cluster[0], "silence").await, "summary", "The member b fell silent");
    let copies = named(&cluster[0], "copies").await;
    assert_says(&copies, "summary", "The group g has 16384 slots without a copy");
    assert_says(&copies, "detail", "there is no other member");
    assert_eq!(departure_of(&cluster[0].get_admin("/v1/overview").await.json(), "b"), "silent");
    // The slots count once this node has taken them over and has looked for a holder.
    wait_until("the gauge", async || cluster[0].metric("larder_slots_without_holder").await == 16_384).await;
}
