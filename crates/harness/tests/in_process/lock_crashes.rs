//! After a crash, locks are granted again as soon as no earlier one can be held, and no sooner (X1, X2).

use larder_core::{
    internal::{Refusal, WatchCall},
    version::HybridTime,
};

use crate::{
    copies::crash_and_unlist,
    locks::{Taken, acquire, lock_of_joiner, lock_owned_by, lock_owner, renew, take},
    *,
};

/// Long enough for each node's watchers to hold a promise.
const WATCH_TIME: Duration = SECOND;

async fn watched(nodes: ClusterBuilder) -> Cluster {
    let cluster = nodes.start().await;
    sleep(WATCH_TIME).await;
    cluster
}

/// Returns a cluster whose ledgers are complete because it has had its quorum for long enough.
async fn long_running(nodes: ClusterBuilder) -> Cluster {
    let cluster = nodes.start().await;
    sleep(70 * SECOND).await;
    cluster
}

/// Returns clusters with the seconds of their full wait after a crash. With a quorum, it begins at the takeover (Q2).
fn with_full_waits(count: usize) -> [(ClusterBuilder, Range<u64>); 2] {
    [(Cluster::of(count), 62..64), (Cluster::of(count).without_quorum(), 60..62)]
}

fn other_lock_owned_by(cluster: &Cluster, index: usize) -> String {
    key_where(|name| lock_owner(cluster, name) == index && name != lock_owned_by(cluster, index))
}

fn is_promise(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Watch(WatchCall::Promise))
}

async fn crashed_owner(nodes: ClusterBuilder) {
    let cluster = watched(nodes).await;
    Taken::from_owner(&cluster, 1, 60).await;
    let taken = Taken::from_owner(&cluster, 2, 5).await;
    crash_and_unlist(&cluster, 2);
    sleep(3 * SECOND).await;
    let refused: Vec<_> = cluster.nodes[..2].iter().filter_map(Node::refused_locks).collect();
    assert!(
        refused.len() == 2 && refused.iter().all(|(slots, left)| *slots > 2_000 && left.as_secs() < 4),
        "{refused:?}"
    );
    taken.assert_followed(&cluster, 0, 5..7).await;
    sleep(WATCH_TIME).await;
    assert!(cluster.nodes[..2].iter().all(|node| node.refused_locks().is_none()));
}

async fn silent_owner(nodes: ClusterBuilder) {
    let cluster = watched(nodes).await;
    let taken = Taken::from_owner(&cluster, 2, 2).await;
    cluster.hold(2);
    cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&cluster, 0, 60..62).await;
}

async fn owner_that_dies_after_its_promises_have_ended(nodes: ClusterBuilder) {
    let cluster = watched(nodes).await;
    cluster.block(2);
    sleep(4 * SECOND).await;
    let taken = Taken::from_owner(&cluster, 2, 60).await;
    cluster.crash(2);
    cluster.reconnect(2);
    sleep(WATCH_TIME).await;
    cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&cluster, 0, 60..63).await;
}

async fn owner_that_dies_in_the_clusters_first_minute(nodes: ClusterBuilder) {
    let started = Instant::now();
    let cluster = nodes.after_earlier_runs().start().await;
    let name = lock_owned_by(&cluster, 2);
    sleep(WATCH_TIME).await;
    crash_and_unlist(&cluster, 2);
    sleep(50 * SECOND).await;
    assert_eq!(cluster.nodes[0].refused_locks(), None, "no lock was requested");
    assert!(acquire(&cluster, 0, &name, 1, 0).await.is_err(), "a lock from before the start may be held");
    assert!(cluster.nodes[lock_owner(&cluster, &name)].refused_locks().is_some());
    take(&cluster, 0, &name, 1, 60).await;
    assert!(started.elapsed() >= Duration::from_secs(60));
}

async fn owner_that_dies_with_an_inherited_lock(nodes: ClusterBuilder) {
    // Starting another cluster would switch a disabled rule on again.
    let name = lock_owned_by(&placement_among(3), 2);
    let cluster = watched(nodes.joining(2)).await;
    let taken = Taken::at(&cluster, 0, name, 30).await;
    cluster.settle_with_states(&[]).await;
    crash_and_unlist(&cluster, 2);
    taken.assert_followed(&cluster, 0, 30..32).await;
}

async fn owner_whose_clock_jumps_ahead(nodes: ClusterBuilder) {
    let cluster = watched(nodes).await;
    let owner = &cluster.nodes[2];
    let jump = |ms: u64| owner.identity().observe(HybridTime::from_bits((owner.clock().wall_ms() + ms) << 16)).unwrap();
    jump(8_000);
    Taken::from_owner(&cluster, 2, 1).await;
    // Each message carries its sender's clock. This jump is within the owner's promises, so no peer hears of it.
    jump(8_900);
    let taken = Taken::at(&cluster, 2, other_lock_owned_by(&cluster, 2), 1).await;
    crash_and_unlist(&cluster, 2);
    taken.assert_followed(&cluster, 0, 1..4).await;
}

/// Runs each scenario as a test, and again without the rule that it needs.
macro_rules! scenarios {
    ($($test:ident: $scenario:ident($nodes:expr) needs $rule:literal,)*) => {
        $(#[tokio::test(start_paused = true)]
        async fn $test() {
            $scenario($nodes).await;
        })*

        #[tokio::test(start_paused = true)]
        async fn each_rule_is_needed() {
            $(assert!(tokio::spawn($scenario($nodes.without_rule($rule))).await.is_err(), $rule);)*
        }
    };
}

scenarios! {
    crashed_owners_locks_return_after_its_longest_ttl: crashed_owner(Cluster::of(3)) needs "X1",
    retracted_promise_shortens_no_wait: owner_that_is_cut_off_after_a_retraction(Cluster::of(3)) needs "X1Retract",
    silent_owners_locks_wait_for_the_full_quiet_period: silent_owner(Cluster::of(3).without_quorum()) needs "X2Silent",
    promise_that_ended_before_the_crash_shortens_no_wait:
        owner_that_dies_after_its_promises_have_ended(Cluster::of(3).without_quorum()) needs "X2Late",
    crash_does_not_end_the_wait_after_the_clusters_start:
        owner_that_dies_in_the_clusters_first_minute(Cluster::of(3)) needs "X2Start",
    lock_that_a_crashed_owner_inherited_is_waited_out:
        owner_that_dies_with_an_inherited_lock(Cluster::of(3)) needs "X2Moved",
    fences_rise_after_the_crash_of_an_owner_with_a_fast_clock:
        owner_whose_clock_jumps_ahead(Cluster::of(3).without_quorum()) needs "X2Fence",
}

#[tokio::test(start_paused = true)]
async fn crash_costs_the_same_wait_with_and_without_a_quorum() {
    crashed_owner(Cluster::of(3).without_quorum()).await;
    owner_that_dies_in_the_clusters_first_minute(Cluster::of(3).without_quorum()).await;
    owner_that_dies_with_an_inherited_lock(Cluster::of(3).without_quorum()).await;
    owner_whose_clock_jumps_ahead(Cluster::of(3)).await;
}

#[tokio::test(start_paused = true)]
async fn node_that_restarts_at_once_waits_only_for_its_own_locks() {
    for (count, discovery) in [(2, Discovery::Static), (3, Discovery::Static), (3, Discovery::Gossip)] {
        for nodes in [Cluster::of(count), Cluster::of(count).without_quorum()] {
            let mut cluster = nodes.discovery(discovery).start().await;
            // In the end, no node remembers the first crash itself.
            for index in (0..count).chain([0]) {
                sleep(WATCH_TIME).await;
                let taken = Taken::from_owner(&cluster, index, 4).await;
                cluster.restart(index, &cluster.members_with(&[]));
                taken.assert_followed(&cluster, index, 4..7).await;
            }
        }
    }
}

/// The connections of its watchers stay open, so neither sees its port refuse one before the promises have ended.
#[tokio::test(start_paused = true)]
async fn locks_of_an_owner_that_stops_slowly_return_after_their_ttl() {
    let cluster = watched(Cluster::of(3)).await;
    let taken = Taken::from_owner(&cluster, 2, 5).await;
    cluster
        .withhold(2, |call| matches!(call, ControlCall::Watch(_)))
        .reject_with(Refusal::ShuttingDown.error(ErrorKind::Draining, "the node is shutting down"));
    sleep(4 * SECOND).await;
    crash_and_unlist(&cluster, 2);
    taken.assert_followed(&cluster, 0, 5..9).await;
}

/// Its watchers would not learn of the grant, and the next owner would grant the lock again while it is held.
#[tokio::test(start_paused = true)]
async fn owner_that_has_closed_its_port_grants_no_lock_to_a_waiter() {
    let cluster = watched(Cluster::of(3)).await;
    let taken = Taken::from_owner(&cluster, 2, 4).await;
    let stop = async {
        sleep(WATCH_TIME).await;
        cluster.nodes[2].stop_issuing_tickets();
    };
    let (waited, ()) = tokio::join!(acquire(&cluster, 1, &taken.name, 30, 10), stop);
    assert_eq!(waited.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// The gets that it is still finishing would otherwise fail, or hold up its shutdown.
#[tokio::test(start_paused = true)]
async fn owner_that_has_closed_its_port_still_grants_load_locks() {
    let cluster = watched(Cluster::of(3)).await;
    let mut names = (0..).map(|number| format!("\0load\0g\0k{number}"));
    let name = names.find(|name| lock_owner(&cluster, name) == 2).unwrap();
    cluster.nodes[2].stop_issuing_tickets();
    take(&cluster, 2, &name, 1, 0).await;
}

/// A static list shows no incarnations, so only the other members can tell the restarted node which run it lists.
#[tokio::test(start_paused = true)]
async fn node_that_restarts_behind_a_broken_link_grants_locks_once_that_is_back() {
    // Node 3 watches nodes 1 and 2, but not node 0.
    for reachable in [1, 0] {
        let mut cluster = long_running(Cluster::of(4).discovery(Discovery::Static).without_quorum()).await;
        let taken = Taken::from_owner(&cluster, 3, 2).await;
        cluster.power_off(3);
        cluster.restart(3, &listed(&[0, 1, 2, 3]));
        cluster.connect(&[reachable, 3]);
        sleep(10 * SECOND).await;
        cluster.reconnect(3);
        taken.assert_followed(&cluster, 3, 10..15).await;
    }
}

#[tokio::test(start_paused = true)]
async fn short_wait_follows_a_slot_that_moves_on() {
    for moves_after_ms in [0, 1_100, 4_000] {
        let cluster = watched(Cluster::of(4).joining(3)).await;
        let taken = Taken::at(&cluster, 0, lock_of_joiner(&cluster), 8).await;
        let owner = lock_owner(&cluster, &taken.name);
        crash_and_unlist(&cluster, owner);
        sleep(Duration::from_millis(moves_after_ms)).await;
        cluster.change_all_views(&without(&cluster.members_with(&[]), owner));
        taken.assert_followed(&cluster, 3, 8..10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn second_crash_keeps_the_wait_for_the_first_owner() {
    // With a quorum, the wait for a silent owner would end early too.
    for (nodes, is_first_silent, seconds) in
        [(Cluster::of(5), false, 20..22), (Cluster::of(4).without_quorum(), true, 60..67)]
    {
        let cluster = watched(nodes).await;
        let taken = Taken::from_owner(&cluster, 3, 20).await;
        if is_first_silent {
            cluster.block(3);
        } else {
            cluster.crash(3);
        }
        cluster.unlist(3);
        sleep(5 * SECOND).await;
        let successor = lock_owner(&cluster, &taken.name);
        crash_and_unlist(&cluster, successor);
        taken.assert_followed(&cluster, usize::from(successor == 0), seconds).await;
    }
}

#[tokio::test(start_paused = true)]
async fn owner_that_dies_with_its_only_watcher_gets_the_full_wait() {
    for (nodes, seconds) in with_full_waits(2) {
        let mut cluster = watched(nodes.discovery(Discovery::Static)).await;
        let taken = Taken::from_owner(&cluster, 1, 2).await;
        (0..2).for_each(|index| cluster.restart(index, &listed(&[0, 1])));
        taken.assert_followed(&cluster, 1, seconds).await;
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_counts_however_old_the_lock_is() {
    let cluster = watched(Cluster::of(3)).await;
    let mut taken = Taken::from_owner(&cluster, 2, 40).await;
    for _ in 0..3 {
        sleep(35 * SECOND).await;
        taken.at = Instant::now();
        assert!(renew(&cluster, 0, &taken.name, &taken.grant).await.unwrap());
    }
    crash_and_unlist(&cluster, 2);
    taken.assert_followed(&cluster, 0, 40..42).await;
}

#[tokio::test(start_paused = true)]
async fn member_that_does_not_answer_the_survey_keeps_the_full_wait() {
    for (nodes, seconds) in with_full_waits(3) {
        let cluster = watched(nodes).await;
        let taken = Taken::from_owner(&cluster, 2, 2).await;
        crash_and_unlist(&cluster, 2);
        cluster.withhold(1 - lock_owner(&cluster, &taken.name), |call| matches!(call, ControlCall::Watch(_)));
        taken.assert_followed(&cluster, 0, seconds).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_longer_ttl_costs_a_message_and_an_unused_one_is_dropped() {
    let cluster = watched(Cluster::of(3)).await;
    let watcher = cluster.filter(0);
    watcher.take_call_count();
    Taken::from_owner(&cluster, 2, 10).await;
    for _ in 0..20 {
        sleep(10 * SECOND).await;
        Taken::from_owner(&cluster, 2, 10).await;
    }
    assert_eq!(watcher.take_call_count(), 1);
    sleep(40 * SECOND).await;
    let taken = Taken::from_owner(&cluster, 2, 2).await;
    crash_and_unlist(&cluster, 2);
    taken.assert_followed(&cluster, 0, 2..4).await;
}

#[tokio::test(start_paused = true)]
async fn dead_or_silent_watcher_fails_no_grant() {
    // A refusal counts only against promises that are older than the link's backoff.
    for (is_silent, delay_max) in [(false, Duration::from_millis(400)), (true, 3 * SECOND)] {
        let cluster = watched(Cluster::of(3)).await;
        if is_silent {
            cluster.pause(0);
        } else {
            cluster.crash(0);
        }
        let taken = Taken::at(&cluster, 1, lock_owned_by(&cluster, 2), 30).await;
        assert!(taken.at.elapsed() <= delay_max, "{:?}", taken.at.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn silent_watcher_fails_no_grant_at_the_end_of_a_wait() {
    let cluster = watched(Cluster::of(3)).await;
    let held = Taken::from_owner(&cluster, 2, 2).await;
    sleep(Duration::from_millis(100)).await;
    let silence = async {
        sleep(Duration::from_millis(1_800)).await;
        cluster.pause(0);
    };
    let (granted, ()) = tokio::join!(acquire(&cluster, 1, &held.name, 30, 2), silence);
    assert!(granted.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn refusal_that_may_be_older_than_a_promise_does_not_end_it() {
    let cluster = watched(Cluster::of(3)).await;
    let owner = cluster.withhold(2, is_promise);
    sleep(WATCH_TIME).await;
    owner.deliver().await;
    cluster.crash(0);
    let taken = Taken::from_owner(&cluster, 2, 30).await;
    assert!(taken.at.elapsed() >= Duration::from_millis(250), "{:?}", taken.at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn drained_watcher_delays_no_grant() {
    let cluster = long_running(Cluster::of(3)).await;
    cluster.settle_with_states(&[(0, MemberState::Draining)]).await;
    cluster.cut_off(0);
    cluster.set_views(&[1, 2], &[1, 2]);
    let taken = Taken::from_owner(&cluster, 2, 30).await;
    assert!(taken.at.elapsed() < Duration::from_millis(100), "{:?}", taken.at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn rejected_retraction_does_not_count() {
    let cluster = long_running(Cluster::of(3)).await;
    cluster.cut(0, 2);
    cluster.withhold(1, |call| matches!(call, ControlCall::Watch(WatchCall::Retract(_)))).reject();
    sleep(3 * SECOND).await;
    assert!(acquire(&cluster, 2, &lock_owned_by(&cluster, 2), 60, 0).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn locks_of_an_owner_without_a_quorum_return_early() {
    let cluster = long_running(Cluster::of(3)).await;
    Taken::from_owner(&cluster, 2, 5).await;
    cluster.cut_off(2);
    // The owner grants for as long as its confirmation lasts, but no longer ttl.
    sleep(SECOND).await;
    let taken = Taken::at(&cluster, 2, other_lock_owned_by(&cluster, 2), 5).await;
    sleep(2 * SECOND).await;
    cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&cluster, 0, 5..14).await;
}

/// It is back before its successors have surveyed the members, so no run is absent.
#[tokio::test(start_paused = true)]
async fn locks_of_an_owner_that_is_replaced_and_readmitted_return_after_their_ttl() {
    let cluster = long_running(Cluster::of(3)).await;
    let taken = Taken::from_owner(&cluster, 2, 20).await;
    cluster.cut_off(2);
    cluster.set_views(&[0, 1], &[0, 1]);
    let is_refusing = |node: &Node| node.refused_locks().is_some();
    wait_until(5 * SECOND, || cluster.nodes[..2].iter().all(is_refusing)).await;
    cluster.connect(&[0, 1, 2]);
    cluster.set_views(&[0, 1], &[0, 1, 2]);
    taken.assert_followed(&cluster, 0, 20..23).await;
}

#[tokio::test(start_paused = true)]
async fn node_that_was_cut_off_for_long_does_not_deny_the_locks_of_its_restarted_peers() {
    let mut cluster = long_running(Cluster::of(3)).await;
    let name = lock_owned_by(&cluster, 1);
    cluster.cut_off(0);
    sleep(3 * SECOND).await;
    cluster.set_views(&[0], &[0]);
    sleep(90 * SECOND).await;
    let taken = Taken::at(&cluster, 1, name, 60).await;
    (1..3).for_each(|index| cluster.restart(index, &listed(&[0, 1, 2])));
    cluster.connect(&[0, 1, 2]);
    cluster.set_views(&[0], &[0, 1, 2]);
    taken.assert_followed(&cluster, 1, 60..70).await;
}

#[tokio::test(start_paused = true)]
async fn silent_watcher_fails_no_grant_of_an_owner_with_a_quorum() {
    let cluster = long_running(Cluster::of(3)).await;
    cluster.cut(0, 1);
    cluster.network.begin(0, 2, LinkFault::NoRoute);
    cluster.network.begin(2, 0, LinkFault::Hold);
    let taken = Taken::at(&cluster, 1, lock_owned_by(&cluster, 2), 30).await;
    assert!(taken.at.elapsed() <= Duration::from_secs(3), "{:?}", taken.at.elapsed());
}

async fn owner_that_is_cut_off_after_a_retraction(nodes: ClusterBuilder) {
    let cluster = long_running(nodes).await;
    cluster.cut(0, 2);
    // The other watcher holds no promise that could correct the first one's.
    cluster.withhold_from(1, 2, is_promise);
    sleep(3 * SECOND).await;
    let taken = Taken::from_owner(&cluster, 2, 60).await;
    cluster.cut_off(2);
    cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&cluster, 0, 60..66).await;
}
