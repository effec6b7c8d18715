//! Tests that need a drain's own settings and hooks. Those of whole shutdowns are in the harness's `draining/`.

use std::time::Duration;

use larder_core::{GroupConfig, MemberState};
use larder_harness::cluster::Cluster;
use larder_testkit::log::LogCapture;
use tokio::time::{Instant, sleep};

use super::Drain;

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(4);

fn drain(cluster: &Cluster, index: usize) -> Drain<'_> {
    Drain {
        node: &cluster.nodes[index],
        membership: cluster.membership(index),
        records: None,
        timeout: TIMEOUT,
        copy_overtime: Duration::ZERO,
        may_keep_slots: false,
        keeps_groups_usable: false,
        saved_groups: Vec::new(),
        closes_journal: false,
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_copies_ends_at_its_limit() {
    for copy_overtime in [Duration::ZERO, 3 * SECOND] {
        let config = GroupConfig { keeps_copies: true, is_unsharded: true, ..GroupConfig::default() };
        let cluster = Cluster::of(3).config(&config).start().await;
        sleep(10 * SECOND).await;
        // Five values fill a page, so a copy of all takes 15 s.
        for key in 0..50 {
            cluster.put(0, &key.to_string(), &"v".repeat(60_000)).await.unwrap();
        }
        (0..3).for_each(|index| cluster.filter(index).delay_pages(SECOND * 3 / 2));
        let log = LogCapture::start();
        let start = Instant::now();
        let close_ports = async |until| assert!(Instant::now() < until, "the requests in flight get no time");
        let budget = Drain { copy_overtime, ..drain(&cluster, cluster.owner("any")) }.run(close_ports, || ()).await;
        let took = start.elapsed();
        assert!(budget.end <= start + TIMEOUT + copy_overtime);
        assert!((copy_overtime + 3 * SECOND..copy_overtime + TIMEOUT).contains(&took), "{took:?}");
        assert_eq!(log.count("some slots still lack a copy"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_stopped_takes_no_values_with_it_if_it_is_then_listed_as_serving() {
    let cluster = Cluster::of(3).joining(2).start().await;
    for key in 0..20 {
        cluster.put(0, &key.to_string(), "v").await.unwrap();
    }
    cluster.membership(2).delay_announcements(2 * TIMEOUT);
    let close_ports = async |_| {
        cluster.block(2);
        cluster.change_views(&[2], &cluster.members_with(&[(2, MemberState::Serving)]));
        sleep(SECOND).await;
    };
    drain(&cluster, 2).run(close_ports, || ()).await;
    cluster.crash(2);
    for key in 0..20 {
        assert!(cluster.read(0, &key.to_string()).await.is_some(), "{key}");
    }
}
