//! After a crash, locks are granted again as soon as no earlier one can be held, and no sooner (X1, X2).

use larder_core::{
    ErrorKind,
    claim::ControlCall,
    internal::{Refusal, WatchCall},
    lock::Grant,
    version::HybridTime,
};
use tokio::time::{Instant, sleep};

use super::{
    locks::{LockCluster, lock_of_joiner},
    *,
};

/// Long enough for each node's watchers to hold a promise.
const WATCH_TIME: Duration = Duration::from_secs(1);

/// A lock whose holder neither renews nor releases it.
struct Taken {
    name: String,
    grant: Grant,
    at: Instant,
}

impl Taken {
    async fn at(locks: &LockCluster, index: usize, name: String, ttl_secs: u64) -> Self {
        let at = Instant::now();
        Self { grant: locks.acquire(index, &name, ttl_secs, 0).await.unwrap().unwrap(), name, at }
    }

    async fn from_owner(locks: &LockCluster, owner: usize, ttl_secs: u64) -> Self {
        Self::at(locks, owner, locks.lock_owned_by(owner), ttl_secs).await
    }

    /// Asserts that the next grant through node `index` comes so many `seconds` after this one, with a greater fence.
    async fn assert_followed(&self, locks: &LockCluster, index: usize, seconds: Range<u64>) {
        let next = loop {
            if let Ok(Some(next)) = locks.acquire(index, &self.name, 1, 0).await {
                break next;
            }
            assert!(self.at.elapsed().as_secs() < seconds.end, "still refused after {:?}", self.at.elapsed());
            sleep(Duration::from_millis(100)).await;
        };
        assert!(seconds.contains(&self.at.elapsed().as_secs()), "granted again after {:?}", self.at.elapsed());
        assert!(next.fence > self.grant.fence, "the fence went back");
    }
}

async fn watched(count: usize, joiners: usize) -> LockCluster {
    let locks = LockCluster::fresh(count, joiners).await;
    sleep(WATCH_TIME).await;
    locks
}

fn crash(locks: &LockCluster, index: usize) {
    locks.cluster.pause_tasks(index);
    locks.cluster.network.kill(locks.cluster.nodes[index].name());
}

/// Kills a node and starts it again at once, with `view`.
fn restart(locks: LockCluster, index: usize, view: Members) -> LockCluster {
    crash(&locks, index);
    let mut cluster = locks.cluster;
    let (name, old) = (cluster.nodes[index].name().clone(), cluster.nodes[index].identity());
    let config = node_config(name.clone(), cluster.network.for_new_node());
    let (incarnation, clock) = (old.incarnation() + 100, Arc::new(locks.clock));
    cluster.nodes[index] = Node::new(NodeConfig { incarnation, clock, ..config }, view).unwrap();
    cluster.network.add(name, cluster.nodes[index].service(Protocol::Grpc));
    cluster.resume_tasks(index);
    LockCluster::new(cluster, locks.clock)
}

async fn crashed_owner() {
    let locks = watched(3, 0).await;
    let (_survivors_lock, taken) = (Taken::from_owner(&locks, 1, 60).await, Taken::from_owner(&locks, 2, 5).await);
    crash(&locks, 2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    sleep(Duration::from_secs(3)).await;
    let refused: Vec<_> = locks.cluster.nodes[..2].iter().filter_map(Node::refused_locks).collect();
    assert!(
        refused.len() == 2 && refused.iter().all(|(slots, left)| *slots > 2_000 && left.as_secs() < 4),
        "{refused:?}"
    );
    taken.assert_followed(&locks, 0, 5..7).await;
    sleep(WATCH_TIME).await;
    assert!(locks.cluster.nodes[..2].iter().all(|node| node.refused_locks().is_none()));
}

async fn silent_owner() {
    let locks = watched(3, 0).await;
    let taken = Taken::from_owner(&locks, 2, 2).await;
    locks.cluster.hold(2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&locks, 0, 60..62).await;
}

async fn owner_that_dies_after_its_promises_have_ended() {
    let locks = watched(3, 0).await;
    locks.cluster.block(2);
    sleep(Duration::from_secs(4)).await;
    let taken = Taken::from_owner(&locks, 2, 60).await;
    crash(&locks, 2);
    sleep(WATCH_TIME).await;
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&locks, 0, 60..63).await;
}

async fn owner_that_dies_in_the_clusters_first_minute() {
    let (started, locks) = (Instant::now(), LockCluster::start(3, 0, false).await);
    let name = locks.lock_owned_by(2);
    sleep(WATCH_TIME).await;
    crash(&locks, 2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    sleep(Duration::from_secs(50)).await;
    assert_eq!(locks.cluster.nodes[0].refused_locks(), None, "no lock was requested");
    assert!(locks.acquire(0, &name, 1, 0).await.is_err(), "a lock from before the start may be held");
    assert!(locks.cluster.nodes[locks.owner(&name)].refused_locks().is_some());
    locks.acquire(0, &name, 1, 60).await.unwrap().unwrap();
    assert!(started.elapsed() >= Duration::from_secs(60));
}

async fn owner_that_dies_with_an_inherited_lock() {
    let locks = watched(3, 1).await;
    let taken = Taken::at(&locks, 0, lock_of_joiner(&locks), 30).await;
    locks.cluster.settle_with_states(&[]).await;
    crash(&locks, 3);
    locks.cluster.set_views(&[0, 1, 2], &[0, 1, 2]);
    taken.assert_followed(&locks, 0, 30..32).await;
}

async fn owner_whose_clock_jumps_ahead() {
    let locks = watched(3, 0).await;
    let owner = &locks.cluster.nodes[2];
    owner.identity().observe(HybridTime::from_bits((owner.clock().wall_ms() + 9_000) << 16)).unwrap();
    let taken = Taken::from_owner(&locks, 2, 1).await;
    crash(&locks, 2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&locks, 0, 1..4).await;
}

/// Runs each scenario as a test, and again without the rule that it needs.
macro_rules! scenarios {
    ($($test:ident: $scenario:ident needs $rule:literal,)*) => {
        $(#[tokio::test(start_paused = true)]
        async fn $test() {
            $scenario().await;
        })*

        #[cfg(feature = "simulation")]
        #[tokio::test(start_paused = true)]
        async fn each_rule_is_needed() {
            $(larder_core::simulation::enter(Some($rule));
            assert!(tokio::spawn($scenario()).await.is_err(), $rule);)*
        }
    };
}

scenarios! {
    crashed_owners_locks_return_after_its_longest_ttl: crashed_owner needs "X1",
    retracted_promise_shortens_no_wait: owner_that_is_cut_off_after_a_retraction needs "X1Retract",
    silent_owners_locks_wait_for_the_full_quiet_period: silent_owner needs "X2Silent",
    promise_that_ended_before_the_crash_shortens_no_wait: owner_that_dies_after_its_promises_have_ended needs "X2Late",
    crash_does_not_end_the_wait_after_the_clusters_start: owner_that_dies_in_the_clusters_first_minute needs "X2Start",
    lock_that_a_crashed_owner_inherited_is_waited_out: owner_that_dies_with_an_inherited_lock needs "X2Moved",
    fences_rise_after_the_crash_of_an_owner_with_a_fast_clock: owner_whose_clock_jumps_ahead needs "X2Fence",
}

#[tokio::test(start_paused = true)]
async fn node_that_restarts_at_once_waits_only_for_its_own_locks() {
    for (count, shows_restarts) in [(2, false), (3, false), (3, true)] {
        let mut locks = LockCluster::fresh(count, 0).await;
        let view = |locks: &LockCluster, restarted: Option<usize>| {
            let members = locks.cluster.nodes.iter().enumerate().map(|(index, node)| {
                let incarnation = node.identity().incarnation() + if restarted == Some(index) { 100 } else { 0 };
                let incarnation = if shows_restarts { incarnation } else { 0 };
                Member { incarnation, ..Member::new(node.name().clone(), node.name().clone()) }
            });
            Members::new(members).unwrap()
        };
        locks.cluster.change_all_views(&view(&locks, None));
        // In the end, no node remembers the first crash itself.
        for index in (0..count).chain([0]) {
            sleep(WATCH_TIME).await;
            let (taken, next_view) = (Taken::from_owner(&locks, index, 4).await, view(&locks, Some(index)));
            locks = restart(locks, index, next_view.clone());
            locks.cluster.change_all_views(&next_view);
            taken.assert_followed(&locks, index, 4..7).await;
        }
    }
}

/// The connections of its watchers stay open, so neither sees its port refuse one before the promises have ended.
#[tokio::test(start_paused = true)]
async fn locks_of_an_owner_that_stops_slowly_return_after_their_ttl() {
    let locks = watched(3, 0).await;
    let taken = Taken::from_owner(&locks, 2, 5).await;
    locks
        .cluster
        .withhold(2, |call| matches!(call, ControlCall::Watch(_)))
        .reject_with(Refusal::ShuttingDown.error(ErrorKind::Draining, "the node is shutting down"));
    sleep(Duration::from_secs(4)).await;
    crash(&locks, 2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&locks, 0, 5..9).await;
}

/// Its watchers would not learn of the grant, and the next owner would grant the lock again while it is held.
#[tokio::test(start_paused = true)]
async fn owner_that_has_closed_its_port_grants_no_lock_to_a_waiter() {
    let locks = watched(3, 0).await;
    let taken = Taken::from_owner(&locks, 2, 4).await;
    let stop = async {
        sleep(WATCH_TIME).await;
        locks.cluster.nodes[2].stop_issuing_tickets();
    };
    let (waited, ()) = tokio::join!(locks.acquire(1, &taken.name, 30, 10), stop);
    assert_eq!(waited.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// The gets that it is still finishing would otherwise fail, or hold up its shutdown.
#[tokio::test(start_paused = true)]
async fn owner_that_has_closed_its_port_still_grants_load_locks() {
    let locks = watched(3, 0).await;
    let mut names = (0..).map(|number| format!("\0load\0g\0k{number}"));
    let name = names.find(|name| locks.owner(name) == 2).unwrap();
    locks.cluster.nodes[2].stop_issuing_tickets();
    assert!(locks.acquire(2, &name, 1, 0).await.unwrap().is_some());
}

/// A static list shows no incarnations, so only the other members can tell the restarted node which run it lists.
#[tokio::test(start_paused = true)]
async fn node_that_restarts_behind_a_broken_link_grants_locks_once_that_is_back() {
    // Node 3 watches nodes 1 and 2, but not node 0.
    for reachable in [1, 0] {
        let (mut cluster, mut mesh) = (Cluster::of(0).start().await, Mesh::new(1));
        let open = |node: &Node| node.open_group("g", GroupConfig::default(), None);
        (0..4).for_each(|_| mesh.add_node(&mut cluster, listed(&[0, 1, 2, 3]), open).vouch_for_locks());
        cluster.connect(&[0, 1, 2, 3]);
        sleep(Duration::from_secs(70)).await;
        let mut locks = LockCluster::new(cluster, TokioClock::new());
        let taken = Taken::from_owner(&locks, 3, 2).await;
        mesh.restart(&mut locks.cluster, 3, listed(&[0, 1, 2, 3]));
        cluster.connect(&[reachable, 3]);
        sleep(Duration::from_secs(10)).await;
        cluster.connect(&[0, 1, 2, 3]);
        taken.assert_followed(&LockCluster::new(locks.cluster, locks.clock), 3, 10..15).await;
    }
}

#[tokio::test(start_paused = true)]
async fn short_wait_follows_a_slot_that_moves_on() {
    for moves_after_ms in [0, 1_100, 4_000] {
        let locks = watched(3, 1).await;
        let taken = Taken::at(&locks, 0, lock_of_joiner(&locks), 8).await;
        let owner = locks.owner(&taken.name);
        let (others, dead) = ((0..4).filter(|index| *index != owner).collect::<Vec<_>>(), format!("n{owner}"));
        crash(&locks, owner);
        let joining = locks.cluster.members_with(&[(3, MemberState::Joining)]);
        locks.cluster.change_views(&others, &without(&joining, &dead));
        sleep(Duration::from_millis(moves_after_ms)).await;
        locks.cluster.set_views(&others, &others);
        taken.assert_followed(&locks, 3, 8..10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn second_crash_keeps_the_wait_for_the_first_owner() {
    for (is_first_silent, seconds) in [(false, 20..22), (true, 60..67)] {
        let locks = watched(4, 0).await;
        let taken = Taken::from_owner(&locks, 3, 20).await;
        if is_first_silent {
            locks.cluster.block(3);
        } else {
            crash(&locks, 3);
        }
        locks.cluster.set_views(&[0, 1, 2], &[0, 1, 2]);
        sleep(Duration::from_secs(5)).await;
        let successor = locks.owner(&taken.name);
        let others: Vec<_> = (0..3).filter(|index| *index != successor).collect();
        crash(&locks, successor);
        locks.cluster.set_views(&others, &others);
        taken.assert_followed(&locks, others[0], seconds).await;
    }
}

#[tokio::test(start_paused = true)]
async fn owner_that_dies_with_its_only_watcher_gets_the_full_wait() {
    let locks = watched(2, 0).await;
    let (taken, view) = (Taken::from_owner(&locks, 1, 2).await, listed(&[0, 1]));
    let locks = restart(restart(locks, 0, view.clone()), 1, view);
    taken.assert_followed(&locks, 1, 60..62).await;
}

#[tokio::test(start_paused = true)]
async fn renewal_counts_however_old_the_lock_is() {
    let locks = watched(3, 0).await;
    let mut taken = Taken::from_owner(&locks, 2, 40).await;
    for _ in 0..3 {
        sleep(Duration::from_secs(35)).await;
        taken.at = Instant::now();
        assert!(locks.renew(0, &taken.name, &taken.grant).await.unwrap());
    }
    crash(&locks, 2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&locks, 0, 40..42).await;
}

#[tokio::test(start_paused = true)]
async fn member_that_does_not_answer_the_survey_keeps_the_full_wait() {
    let locks = watched(3, 0).await;
    let taken = Taken::from_owner(&locks, 2, 2).await;
    crash(&locks, 2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    locks.cluster.withhold(1 - locks.owner(&taken.name), |call| matches!(call, ControlCall::Watch(_)));
    taken.assert_followed(&locks, 0, 60..62).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_longer_ttl_costs_a_message_and_an_unused_one_is_dropped() {
    let locks = watched(3, 0).await;
    let watcher = locks.cluster.withhold(0, |_| false);
    Taken::from_owner(&locks, 2, 10).await;
    for _ in 0..20 {
        sleep(Duration::from_secs(10)).await;
        Taken::from_owner(&locks, 2, 10).await;
    }
    assert_eq!(watcher.take_call_count(), 1);
    sleep(Duration::from_secs(40)).await;
    let taken = Taken::from_owner(&locks, 2, 2).await;
    crash(&locks, 2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&locks, 0, 2..4).await;
}

#[tokio::test(start_paused = true)]
async fn dead_or_silent_watcher_fails_no_grant() {
    // A refusal counts only against promises that are older than the link's backoff.
    for (is_silent, delay_max) in [(false, Duration::from_millis(400)), (true, Duration::from_secs(3))] {
        let locks = watched(3, 0).await;
        locks.cluster.pause_tasks(0);
        if is_silent {
            locks.cluster.hold(0);
        } else {
            crash(&locks, 0);
        }
        let taken = Taken::at(&locks, 1, locks.lock_owned_by(2), 30).await;
        assert!(taken.at.elapsed() <= delay_max, "{:?}", taken.at.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn silent_watcher_fails_no_grant_at_the_end_of_a_wait() {
    let locks = watched(3, 0).await;
    let held = Taken::from_owner(&locks, 2, 2).await;
    sleep(Duration::from_millis(100)).await;
    let silence = async {
        sleep(Duration::from_millis(1_800)).await;
        locks.cluster.pause_tasks(0);
        locks.cluster.hold(0);
    };
    let (granted, ()) = tokio::join!(locks.acquire(1, &held.name, 30, 2), silence);
    assert!(granted.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn refusal_that_may_be_older_than_a_promise_does_not_end_it() {
    let locks = watched(3, 0).await;
    let owner = locks.cluster.withhold(2, |call| matches!(call, ControlCall::Watch(WatchCall::Promise)));
    sleep(WATCH_TIME).await;
    owner.deliver().await;
    crash(&locks, 0);
    let taken = Taken::from_owner(&locks, 2, 30).await;
    assert!(taken.at.elapsed() >= Duration::from_millis(250), "{:?}", taken.at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn drained_watcher_delays_no_grant() {
    let (locks, mesh) = with_quorum().await;
    locks.cluster.settle_with_states(&[(0, MemberState::Draining)]).await;
    cluster.cut_off(0);
    locks.cluster.set_views(&[1, 2], &[1, 2]);
    let taken = Taken::from_owner(&locks, 2, 30).await;
    assert!(taken.at.elapsed() < Duration::from_millis(100), "{:?}", taken.at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn rejected_retraction_does_not_count() {
    let (locks, mesh) = with_quorum().await;
    cluster.cut(0, 2);
    let filter = locks.cluster.withhold(1, |call| matches!(call, ControlCall::Watch(WatchCall::Retract(_))));
    filter.reject();
    mesh.networks[2].add("n1", filter);
    sleep(Duration::from_secs(3)).await;
    assert!(locks.acquire(2, &locks.lock_owned_by(2), 60, 0).await.is_err());
}

async fn with_quorum() -> (LockCluster, Mesh) {
    let (mut cluster, mut mesh) = (Cluster::of(0).start().await, Mesh::new(2));
    let open = |node: &Node| node.open_group("g", GroupConfig::default(), None);
    (0..3).for_each(|_| mesh.add_node(&mut cluster, listed(&[0, 1, 2]), open).vouch_for_locks());
    cluster.connect(&[0, 1, 2]);
    sleep(Duration::from_secs(70)).await;
    (LockCluster::new(cluster, TokioClock::new()), mesh)
}

#[tokio::test(start_paused = true)]
async fn locks_of_an_owner_without_a_quorum_return_early() {
    let (locks, mesh) = with_quorum().await;
    Taken::from_owner(&locks, 2, 5).await;
    cluster.cut_off(2);
    // The owner grants for as long as its confirmation lasts, but no longer ttl.
    sleep(Duration::from_secs(1)).await;
    let name = (0..).map(|number| format!("late {number}")).find(|name| locks.owner(name) == 2).unwrap();
    let taken = Taken::at(&locks, 2, name, 5).await;
    sleep(Duration::from_secs(2)).await;
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&locks, 0, 5..14).await;
}

/// It is back before its successors have surveyed the members, so no run is absent.
#[tokio::test(start_paused = true)]
async fn locks_of_an_owner_that_is_replaced_and_readmitted_return_after_their_ttl() {
    let (locks, mesh) = with_quorum().await;
    let taken = Taken::from_owner(&locks, 2, 20).await;
    cluster.cut_off(2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    let is_refusing = |node: &Node| node.refused_locks().is_some();
    wait_until(Duration::from_secs(5), || locks.cluster.nodes[..2].iter().all(is_refusing)).await;
    cluster.connect(&[0, 1, 2]);
    locks.cluster.set_views(&[0, 1], &[0, 1, 2]);
    taken.assert_followed(&locks, 0, 20..23).await;
}

#[tokio::test(start_paused = true)]
async fn node_that_was_cut_off_for_long_does_not_deny_the_locks_of_its_restarted_peers() {
    let (mut locks, mut mesh) = with_quorum().await;
    let name = locks.lock_owned_by(1);
    cluster.cut_off(0);
    sleep(Duration::from_secs(3)).await;
    locks.cluster.set_views(&[0], &[0]);
    sleep(Duration::from_secs(90)).await;
    let taken = Taken::at(&locks, 1, name, 60).await;
    (1..3).for_each(|index| mesh.restart(&mut locks.cluster, index, listed(&[0, 1, 2])));
    cluster.connect(&[0, 1, 2]);
    locks.cluster.set_views(&[0], &[0, 1, 2]);
    taken.assert_followed(&LockCluster::new(locks.cluster, locks.clock), 1, 60..70).await;
}

#[tokio::test(start_paused = true)]
async fn silent_watcher_fails_no_grant_of_an_owner_with_a_quorum() {
    let (locks, mesh) = with_quorum().await;
    cluster.cut_off(0);
    mesh.networks[2].add("n0", locks.cluster.nodes[0].service(Protocol::Grpc));
    mesh.networks[2].hold("n0");
    let taken = Taken::at(&locks, 1, locks.lock_owned_by(2), 30).await;
    assert!(taken.at.elapsed() <= Duration::from_secs(3), "{:?}", taken.at.elapsed());
}

async fn owner_that_is_cut_off_after_a_retraction() {
    let (locks, mesh) = with_quorum().await;
    cluster.cut(0, 2);
    // The other watcher holds no promise that could correct the first one's.
    let is_promise = |call: &ControlCall| matches!(call, ControlCall::Watch(WatchCall::Promise));
    mesh.networks[1].add("n2", locks.cluster.withhold(2, is_promise));
    sleep(Duration::from_secs(3)).await;
    let taken = Taken::from_owner(&locks, 2, 60).await;
    cluster.cut_off(2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    taken.assert_followed(&locks, 0, 60..66).await;
}
