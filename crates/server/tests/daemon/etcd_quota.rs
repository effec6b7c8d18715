//! A cluster whose etcd has reached its quota.

use std::time::Duration;

use larder_testkit::{
    daemon::Daemon,
    http::client::{GROUP, get_key, put_key},
    poll::poll_until,
    servers::EtcdServer,
};

use crate::{
    console::problems::{all_gone, assert_says, named},
    gossip::{wait_for_members, wait_until_settled},
    locks::services::{acquire_request, wait_until_granting},
    registries::{Registry, start},
};

const QUOTA: u32 = 1 << 20;

/// Longer than the time between two of a node's questions to etcd.
const NOTICE_TIME_MAX: Duration = Duration::from_secs(30);

const ADVICE: &str = "--auto-compaction-retention";

async fn lists_quota(node: &Daemon) -> bool {
    node.get_admin("/metrics").await.sample("larder_problems{kind=\"etcd_quota\"}") == 1
}

#[tokio::test]
#[ignore = "needs etcd, minutes"]
async fn full_etcd_is_named_and_a_stop_is_neither_a_loss_nor_reported_as_one() {
    let etcd = EtcdServer::start_with_quota(QUOTA);
    let settings = format!("{}\nlocks = 'etcd'", etcd.discovery_settings());
    let groups = format!("[groups.{GROUP}]\n[groups.copied]\ncopies = 2");
    let start = async |name| start(name, &settings, &groups).await;
    let (a, b, c) = (start("a").await, start("b").await, start("c").await);
    wait_for_members(&[&a, &b, &c], &["a", "b", "c"]).await;
    wait_until_settled(&[&a, &b, &c]).await;
    let keys = Vec::from_iter((0..30).map(|number| format!("k{number}")));
    for key in &keys {
        assert_eq!(a.send(put_key(key, "v")).await.status, 204);
    }

    etcd.fill_with_history();
    let refusal = a.send(acquire_request("job", Duration::from_secs(5), Duration::ZERO)).await;
    assert!(refusal.status == 503 && refusal.text().contains(ADVICE), "{refusal:?}");
    poll_until(NOTICE_TIME_MAX, "the problem", async || lists_quota(&b).await).await;
    assert_says(&named(&b, "etcd_quota").await, "action", ADVICE);

    c.stop_within(Duration::from_secs(60)).await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    for key in &keys {
        assert_eq!(a.send(get_key(key)).await.text(), "v");
    }
    assert!(c.stderr().contains(ADVICE), "{}", c.stderr());

    // The manual's steps.
    let status = serde_json::from_str::<serde_json::Value>(&etcd.ctl(&["endpoint", "status", "-w", "json"])).unwrap();
    let revision = status[0]["Status"]["header"]["revision"].to_string();
    for step in [&["compaction", "--physical", &revision][..], &["defrag"], &["alarm", "disarm"]] {
        let _output = etcd.ctl(step);
    }
    wait_until_granting(&a).await;
    poll_until(NOTICE_TIME_MAX, "the end of the problem", async || !lists_quota(&b).await).await;
    all_gone(&a, "the end of all problems").await;
    for log in [&a, &b, &c].map(Daemon::stderr) {
        assert!(
            !["are lost", "are dropped", "without draining", "lack a copy"].iter().any(|alarm| log.contains(alarm)),
            "{log}"
        );
    }
}
