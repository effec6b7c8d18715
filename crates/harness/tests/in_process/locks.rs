//! Tests of cluster locks under contention, ownership changes, crashes and partitions.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use larder_core::{
    Clock, ErrorKind, LockService, Locks, MemberState,
    claim::ControlCall,
    lock::{Acquired, ClusterLocks, Grant, LOCK_TTL_MAX, LOCK_WAIT_MAX, LockName, LockRequest},
    peer::Condition,
    testing::lock::LockBackend,
    version::HybridTime,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::*;

/// How long a new owner grants no locks if the previous owner did not hand its locks over.
const QUIET_PERIOD: Duration = LOCK_TTL_MAX;

pub(crate) struct LockCluster {
    pub(crate) cluster: Cluster,
    services: Vec<ClusterLocks>,
    pub(crate) clock: TokioClock,
    /// Round-robin counter that picks the node for the contract suite's next client.
    next: AtomicUsize,
}

impl LockCluster {
    /// Starts a brand-new cluster, which grants locks immediately, with `count` serving and `joiners` joining nodes.
    pub(crate) async fn fresh(count: usize, joiners: usize) -> Self {
        Self::start(count, joiners, true).await
    }

    pub(crate) async fn start(count: usize, joiners: usize, is_first: bool) -> Self {
        Self::start_with(count, joiners, |_, node| {
            if is_first {
                node.vouch_for_locks();
            }
        })
        .await
    }

    /// Starts a cluster, calling `configure` on each node before it claims its slots.
    async fn start_with(count: usize, joiners: usize, configure: impl Fn(usize, &Node)) -> Self {
        let clock = TokioClock::new();
        let mut cluster = Cluster::of(count + joiners).start().await;
        let joining: Vec<_> = (count..count + joiners).map(|index| (index, MemberState::Joining)).collect();
        cluster.set_states(&joining);
        cluster.nodes.iter().enumerate().for_each(|(index, node)| configure(index, node));
        cluster.settle().await;
        Self::new(cluster, clock)
    }

    /// `clock` must have been created together with the nodes' clocks.
    pub(crate) fn new(cluster: Cluster, clock: TokioClock) -> Self {
        let services = cluster.nodes.iter().enumerate().map(|(index, node)| {
            let tokens = AtomicU64::new(0);
            let generate_token = move || Ok((index as u128) << 64 | u128::from(tokens.fetch_add(1, Ordering::Relaxed)));
            ClusterLocks::new(node.clone(), generate_token)
        });
        Self { services: services.collect(), cluster, clock, next: AtomicUsize::new(0) }
    }

    /// Returns the index of the node that manages a lock.
    pub(crate) fn owner(&self, name: &str) -> usize {
        self.cluster.index_of(&self.cluster.nodes[0].lock_owner(&lock_name(name)).unwrap())
    }

    /// Returns the name of a lock managed by the given node.
    pub(crate) fn lock_owned_by(&self, index: usize) -> String {
        (0..).map(|number| format!("lock {number}")).find(|name| self.owner(name) == index).unwrap()
    }

    pub(crate) async fn acquire(
        &self,
        index: usize,
        name: &str,
        ttl_secs: u64,
        wait_secs: u64,
    ) -> Result<Option<Grant>, Error> {
        let (ttl, wait) = (Duration::from_secs(ttl_secs), Duration::from_secs(wait_secs));
        match self.services[index].acquire(LockRequest::new(lock_name(name), ttl, wait)?).await? {
            Acquired::Granted(grant) => Ok(Some(grant)),
            Acquired::Held => Ok(None),
        }
    }

    pub(crate) async fn renew(&self, index: usize, name: &str, grant: &Grant) -> Result<bool, Error> {
        Ok(self.services[index].renew(&lock_name(name), &grant.token).await?.is_some())
    }

    async fn release(&self, index: usize, name: &str, grant: &Grant) -> Result<bool, Error> {
        self.services[index].release(&lock_name(name), &grant.token).await
    }
}

fn lock_name(name: &str) -> LockName {
    LockName::new(name.to_owned()).unwrap()
}

impl LockBackend for LockCluster {
    fn service(&self) -> Arc<dyn LockService> {
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        Arc::new(self.services[next % self.services.len()].clone())
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(self.clock)
    }

    fn ttl(&self) -> Duration {
        Duration::from_millis(500)
    }

    fn expiry_time_max(&self) -> Duration {
        self.ttl() + Duration::from_secs(5)
    }
}

larder_core::lock_contract!(single_node, LockCluster::fresh(1, 0).await);
larder_core::lock_contract!(three_nodes, LockCluster::fresh(3, 0).await);

#[tokio::test(start_paused = true)]
async fn no_contender_starves_under_heavy_contention() {
    const TURNS: usize = 500;
    const CONTENDERS: usize = 9;
    let locks = LockCluster::fresh(3, 0).await;
    let held = Arc::new(AtomicBool::new(false));
    let turns: Arc<parking_lot::Mutex<Vec<(usize, u64)>>> = Arc::default();
    let mut contenders = JoinSet::new();
    for contender in 0..CONTENDERS {
        let (service, held, turns) = (locks.services[contender % 3].clone(), held.clone(), turns.clone());
        contenders.spawn(async move {
            while turns.lock().len() < TURNS {
                let request = LockRequest::new(lock_name("contended"), Duration::from_secs(10), LOCK_WAIT_MAX).unwrap();
                let Acquired::Granted(grant) = service.acquire(request).await.unwrap() else {
                    panic!("the wait timed out")
                };
                assert!(!held.swap(true, Ordering::SeqCst), "the lock has two holders");
                turns.lock().push((contender, grant.fence));
                sleep(Duration::from_millis(1)).await;
                held.store(false, Ordering::SeqCst);
                assert!(service.release(&lock_name("contended"), &grant.token).await.unwrap());
            }
        });
    }
    while let Some(result) = contenders.join_next().await {
        result.unwrap();
    }
    let turns = turns.lock();
    assert!(turns.len() >= TURNS && turns.is_sorted_by(|a, b| a.1 < b.1));
    for contender in 0..CONTENDERS {
        let at: Vec<usize> = (0..turns.len()).filter(|turn| turns[*turn].0 == contender).collect();
        let longest = at.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        assert!(longest <= 2 * CONTENDERS, "{contender} waited for {longest} turns of others");
    }
}

#[tokio::test(start_paused = true)]
async fn dead_owners_locks_are_granted_only_after_the_quiet_period() {
    let locks = LockCluster::fresh(3, 0).await;
    let name = locks.lock_owned_by(0);
    let first = locks.acquire(1, &name, 60, 0).await.unwrap().unwrap();
    let sent = Instant::now();
    locks.cluster.block(0);
    sleep(Duration::from_secs(3)).await;
    locks.cluster.set_views(&[1, 2], &[1, 2]);
    let error = locks.acquire(2, &name, 10, 5).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoAuthority, "{error}");
    assert!(error.retry_after().is_some_and(|after| after > Duration::from_secs(40)), "{error:?}");
    // The new owner can neither confirm nor deny that the token holds the lock.
    assert_eq!(locks.renew(1, &name, &first).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    assert_eq!(locks.release(1, &name, &first).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    sleep(Duration::from_secs(20)).await;
    let second = locks.acquire(2, &name, 10, 60).await.unwrap().unwrap();
    assert!(second.fence > first.fence);
    assert!(sent.elapsed() >= Duration::from_secs(60), "the first was within its ttl: {:?}", sent.elapsed());
    assert!(sent.elapsed() < QUIET_PERIOD + Duration::from_secs(5), "{:?}", sent.elapsed());
    assert!(!locks.renew(1, &name, &first).await.unwrap());
    assert!(locks.release(2, &name, &second).await.unwrap());
    assert!(locks.acquire(1, &name, 10, 0).await.unwrap().is_some());
}

/// Returns the name of a lock that the last node will manage once it has joined.
pub(crate) fn lock_of_joiner(locks: &LockCluster) -> String {
    let target = placement_among(locks.cluster.nodes.len());
    let joiner = target.nodes.last().unwrap();
    let is_on_joiner = |name: &String| joiner.lock_owner(&lock_name(name)).as_ref() == Some(joiner.name());
    (0..).map(|number| format!("lock {number}")).find(is_on_joiner).unwrap()
}

#[tokio::test(start_paused = true)]
async fn lock_moves_with_its_slot_on_join_and_drain() {
    let locks = LockCluster::fresh(3, 1).await;
    let name = lock_of_joiner(&locks);
    let first = locks.acquire(0, &name, 10, 0).await.unwrap().unwrap();
    let draining = [(3, MemberState::Draining)];
    for changes in [&[][..], &draining[..]] {
        locks.cluster.set_states(changes);
        assert!(locks.renew(0, &name, &first).await.unwrap(), "{changes:?}");
        assert_eq!(locks.acquire(1, &name, 10, 0).await.unwrap(), None, "{changes:?}");
        locks.cluster.wait_until_settled().await;
        let has_locks = |index: &usize| !locks.cluster.nodes[*index].kept_locks().is_empty();
        let owner = locks.owner(&name);
        assert!(has_locks(&owner) && (owner == 3) == changes.is_empty());
        let managed = locks.cluster.nodes[owner].kept_locks();
        assert_eq!((&managed[0].name, managed[0].fence, &*managed[0].holder), (&lock_name(&name), first.fence, "n0"));
    }
    timeout(TIMEOUT, locks.cluster.nodes[3].handed_over()).await.unwrap();
    locks.cluster.block(3);
    locks.cluster.set_views(&[0, 1, 2], &[0, 1, 2]);
    assert!(locks.renew(2, &name, &first).await.unwrap());
    assert!(locks.release(1, &name, &first).await.unwrap());
    let second = locks.acquire(2, &name, 10, 0).await.unwrap().unwrap();
    assert!(second.fence > first.fence);
}

#[tokio::test(start_paused = true)]
async fn waiter_follows_the_lock_to_its_new_owner() {
    let locks = Arc::new(LockCluster::fresh(3, 1).await);
    let name = lock_of_joiner(&locks);
    let first = locks.acquire(0, &name, 10, 0).await.unwrap().unwrap();
    let waiter = {
        let (locks, name) = (locks.clone(), name.clone());
        tokio::spawn(async move { locks.acquire(1, &name, 10, 30).await })
    };
    sleep(Duration::from_secs(1)).await;
    locks.cluster.set_states(&[]);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(locks.cluster.nodes[3].kept_locks()[0].waiters, 1);
    assert!(locks.release(2, &name, &first).await.unwrap());
    let second = timeout(Duration::from_secs(1), waiter).await.unwrap().unwrap().unwrap().unwrap();
    assert!(second.fence > first.fence);
}

#[tokio::test(start_paused = true)]
async fn no_locks_are_granted_during_the_startup_quiet_period() {
    for count in [1, 3] {
        let start = Instant::now();
        let locks = LockCluster::start(count, 0, false).await;
        for wait_secs in [0, 10] {
            let error = locks.acquire(0, "a", 10, wait_secs).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NoAuthority);
            let after = error.retry_after().unwrap();
            assert!(
                after <= QUIET_PERIOD && start.elapsed() + after + Duration::from_secs(1) >= QUIET_PERIOD,
                "{after:?}"
            );
        }
        sleep(Duration::from_secs(1)).await;
        assert!(locks.acquire(0, "a", 10, 60).await.unwrap().is_some());
        assert!(
            (QUIET_PERIOD..QUIET_PERIOD + Duration::from_secs(3)).contains(&start.elapsed()),
            "{:?}",
            start.elapsed()
        );
    }
}

/// Returns the time from startup until every node has granted a lock. `declared_secs` gives the seconds that each node
/// declares for its earlier locks.
async fn time_to_first_grants(declared_secs: [Option<u64>; 3], then: impl AsyncFnOnce(&LockCluster)) -> Duration {
    let start = Instant::now();
    let configure = |index: usize, node: &Node| {
        declared_secs[index].into_iter().for_each(|secs| node.limit_earlier_locks(Duration::from_secs(secs)));
    };
    let locks = LockCluster::start_with(3, 0, configure).await;
    then(&locks).await;
    for index in 0..3 {
        assert!(locks.acquire(0, &locks.lock_owned_by(index), 10, 60).await.unwrap().is_some());
    }
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn startup_quiet_period_is_the_longest_that_any_node_declares() {
    let no_op = async |_: &LockCluster| ();
    assert!(time_to_first_grants([Some(0); 3], no_op).await < Duration::from_secs(3), "a new cluster does not wait");
    let after = time_to_first_grants([Some(0), Some(20), Some(0)], no_op).await;
    assert!((20..23).contains(&after.as_secs()), "{after:?}");
    assert!(time_to_first_grants([Some(0), None, Some(0)], no_op).await >= QUIET_PERIOD, "one node declared nothing");
}

/// Asserts that the lock is not granted again while the `fresh` grant may still be valid.
async fn assert_no_second_holder(locks: &LockCluster, name: &str, first: &Grant, granted: Instant) {
    let next = loop {
        match locks.acquire(0, name, 10, 60).await {
            Ok(Some(next)) => break next,
            Ok(None) | Err(_) => sleep(Duration::from_secs(1)).await,
        }
    };
    assert!(granted.elapsed() >= QUIET_PERIOD && next.fence > first.fence, "{:?}", granted.elapsed());
}

/// Peers do not know which locks a departed node granted, so the shortened startup wait does not apply.
#[tokio::test(start_paused = true)]
async fn new_cluster_waits_out_a_departed_members_locks() {
    let locks = LockCluster::start_with(3, 0, |_, node| node.limit_earlier_locks(Duration::ZERO)).await;
    let name = locks.lock_owned_by(2);
    let first = locks.acquire(2, &name, 60, 0).await.unwrap().unwrap();
    let granted = Instant::now();
    locks.cluster.block(2);
    locks.cluster.pause_tasks(2);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    assert_no_second_holder(&locks, &name, &first, granted).await;
}

/// Each of the first two nodes takes the other for an earlier owner of its slots, and the third is not declared new.
#[tokio::test(start_paused = true)]
async fn new_cluster_grants_locks_although_a_node_has_joined_before_the_first_request() {
    let founders = Cluster::of(2).start().await;
    let first_view = |index| founders.members_with(&[(index, MemberState::Joining)]);
    let open = |node: &Node| node.open_group("g", GroupConfig::default(), None);
    let mut cluster = Cluster::with_views(&FakeNetwork::with_claims(), &names(3), FakeOrigin::new(1), first_view, open);
    cluster.nodes[..2].iter().for_each(Node::vouch_for_locks);
    cluster.settle().await;
    cluster.set_views(&[0, 1], &[0, 1]);
    let locks = LockCluster::new(cluster, TokioClock::new());
    sleep(Duration::from_secs(5)).await;
    locks.cluster.settle_with_states(&[]).await;
    for owner in 0..3 {
        let grant = locks.acquire(0, &locks.lock_owned_by(owner), 1, 0).await;
        assert!(matches!(grant, Ok(Some(_))), "at {owner}: {grant:?}");
    }
}

/// The members' reports cover only their earlier runs.
#[tokio::test(start_paused = true)]
async fn node_added_to_a_static_list_waits_out_the_locks_of_a_silent_member() {
    let (names, origin) = (names(2), FakeOrigin::new(1));
    let open = |node: &Node| {
        node.limit_earlier_locks(Duration::ZERO);
        node.open_group("g", GroupConfig::default(), None)
    };
    let first_view = |index| members(&names[index..]);
    let cluster = Cluster::with_views(&FakeNetwork::with_claims(), &names, origin, first_view, open);
    let locks = LockCluster::new(cluster, TokioClock::new());
    let (cluster, name) = (&locks.cluster, locks.lock_owned_by(0));
    cluster.block(0);
    cluster.resume_tasks(1);
    let first = locks.acquire(1, &name, 60, 5).await.unwrap().unwrap();
    let granted = Instant::now();
    locks.cluster.set_views(&[1], &[0, 1]);
    cluster.withhold(1, |call| matches!(call, ControlCall::Claim(_)));
    cluster.reconnect(0);
    cluster.resume_tasks(0);
    assert_no_second_holder(&locks, &name, &first, granted).await;
}

/// A static member list does not show the restart, and the node may have come back with an empty disk.
#[tokio::test(start_paused = true)]
async fn restarted_member_waits_out_its_locks_even_if_it_declares_none() {
    let locks = LockCluster::start_with(3, 0, |_, node| node.limit_earlier_locks(Duration::ZERO)).await;
    let name = locks.lock_owned_by(2);
    let first = locks.acquire(0, &name, 60, 0).await.unwrap().unwrap();
    let granted = Instant::now();
    locks.cluster.restart(2, locks.cluster.members_with(&[])).limit_earlier_locks(Duration::ZERO);
    assert_no_second_holder(&locks, &name, &first, granted).await;
}

/// The successor's quiet period began long before the removed owner granted the lock.
#[tokio::test(start_paused = true)]
async fn removed_owner_waits_out_its_own_lock_when_it_is_listed_again() {
    let locks = LockCluster::fresh(2, 0).await;
    let name = locks.lock_owned_by(0);
    let claims = locks.cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    locks.cluster.set_views(&[1], &[1]);
    sleep(QUIET_PERIOD / 2).await;
    let first = locks.acquire(0, &name, 60, 0).await.unwrap().unwrap();
    let granted = Instant::now();
    locks.cluster.set_views(&[0], &[1]);
    claims.disable();
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    assert_no_second_holder(&locks, &name, &first, granted).await;
}

#[tokio::test(start_paused = true)]
async fn successor_waits_out_a_lock_that_was_released_to_its_delayed_claim() {
    let locks = LockCluster::fresh(2, 0).await;
    let name = locks.lock_owned_by(0);
    let claims = locks.cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    locks.cluster.set_views(&[1], &[1]);
    sleep(QUIET_PERIOD).await;
    let first = locks.acquire(0, &name, 60, 0).await.unwrap().unwrap();
    claims.deliver().await;
    claims.disable();
    serve_only(&locks, &[0, 1], 2, 1);
    assert_waits_out_the_grant(&locks, 1, &name, &first).await;
}

/// The only node is paused, and reads an empty list before it registers again.
#[tokio::test(start_paused = true)]
async fn first_start_does_not_excuse_the_wait_after_a_view_without_an_owner() {
    let locks = LockCluster::fresh(1, 0).await;
    let first = locks.acquire(0, "lock", 60, 0).await.unwrap().unwrap();
    let granted = Instant::now();
    locks.cluster.set_views(&[0], &[]);
    locks.cluster.set_views(&[0], &[0]);
    assert_no_second_holder(&locks, "lock", &first, granted).await;
}

#[tokio::test(start_paused = true)]
async fn first_start_does_not_excuse_the_wait_when_the_claimer_of_a_slot_is_removed() {
    let locks = LockCluster::fresh(2, 0).await;
    let name = locks.lock_owned_by(0);
    let first = locks.acquire(0, &name, 60, 0).await.unwrap().unwrap();
    let granted = Instant::now();
    locks.cluster.set_views(&[1], &[1]);
    sleep(Duration::from_millis(50)).await;
    locks.cluster.block(1);
    locks.cluster.set_views(&[0], &[0]);
    assert_no_second_holder(&locks, &name, &first, granted).await;
}

fn is_confirmation(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Confirm { .. })
}

/// The previous owner must not replay its release to the new incarnation, because the old incarnation may have granted
/// more locks since.
#[tokio::test(start_paused = true)]
async fn a_claimer_that_restarts_after_a_lost_confirmation_waits_for_its_locks() {
    let locks = LockCluster::fresh(1, 1).await;
    locks.cluster.withhold(0, is_confirmation);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    let name = locks.lock_owned_by(1);
    let first = locks.acquire(1, &name, 60, 0).await.unwrap().unwrap();
    let granted = Instant::now();
    locks.cluster.restart(1, locks.cluster.members_with(&[]));
    assert_no_second_holder(&locks, &name, &first, granted).await;
}

#[tokio::test(start_paused = true)]
async fn a_late_confirmation_drops_no_lock_that_was_granted_since() {
    let locks = LockCluster::fresh(1, 1).await;
    let unconfirmed = locks.cluster.withhold(0, is_confirmation);
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    let name = locks.lock_owned_by(1);
    sleep(Duration::from_secs(1)).await;
    let first_alone = locks.cluster.members_with(&[(1, MemberState::Joining)]);
    locks.cluster.change_all_views(&first_alone);
    let first = locks.acquire(0, &name, 60, 0).await.unwrap().unwrap();
    let granted = Instant::now();
    locks.cluster.set_views(&[0], &[0, 1]);
    unconfirmed.deliver().await;
    locks.cluster.set_views(&[1], &[0, 1]);
    assert_no_second_holder(&locks, &name, &first, granted).await;
}

/// The restart is so quick that the owner never finds the other node unreachable.
#[tokio::test(start_paused = true)]
async fn a_slot_that_is_claimed_back_from_a_restarted_node_waits_for_its_locks() {
    let locks = LockCluster::fresh(1, 1).await;
    locks.cluster.set_views(&[1], &[1]);
    let first = locks.acquire(1, "lock", 60, 0).await.unwrap().unwrap();
    let granted = Instant::now();
    locks.cluster.restart(1, locks.cluster.members_with(&[(1, MemberState::Joining)]));
    assert_no_second_holder(&locks, "lock", &first, granted).await;
}

/// Lets n1 replace the paused n2 and grant a lock, while n0 keeps trying to claim the slot back. Then n2 returns, and
/// n1's claim to it is withheld. Returns the lock's name, its grant and the filter.
async fn with_lock_unknown_to_the_holder(locks: &LockCluster) -> (String, Grant, Arc<MessageFilter>) {
    let name = locks.lock_owned_by(2);
    locks.cluster.block(2);
    locks.cluster.pause_tasks(2);
    serve_only(locks, &[0], 2, 0);
    serve_only(locks, &[1], 2, 0);
    sleep(TIMEOUT).await;
    serve_only(locks, &[1], 2, 1);
    sleep(QUIET_PERIOD).await;
    let grant = locks.acquire(1, &name, 60, 0).await.unwrap().unwrap();
    let is_direct = |call: &ControlCall| matches!(call, ControlCall::Claim(claim) if claim.redirected_by.is_none());
    let claims = locks.cluster.withhold(2, is_direct);
    serve_only(locks, &[0, 2], 3, 0);
    serve_only(locks, &[1], 3, 1);
    sleep(Duration::from_millis(300)).await;
    (name, grant, claims)
}

/// Gives each node in `indexes` a view of the first `count` nodes, in which all but `serving` are draining.
fn serve_only(locks: &LockCluster, indexes: &[usize], count: usize, serving: usize) {
    let draining = (0..count).filter(|index| *index != serving).map(|index| (index, MemberState::Draining));
    let all = locks.cluster.members_with(&draining.collect::<Vec<_>>());
    let view = Members::new(all.iter().take(count).cloned()).unwrap();
    locks.cluster.change_views(indexes, &view);
}

/// Asserts that a node grants the lock again, but only after the 60 s of a grant that was made just now.
async fn assert_waits_out_the_grant(locks: &LockCluster, index: usize, name: &str, first: &Grant) {
    sleep(TIMEOUT).await;
    let early = locks.acquire(index, name, 10, 0).await;
    assert_eq!(early.map_err(|error| error.kind()), Err(ErrorKind::NoAuthority));
    assert!(locks.acquire(index, name, 10, 60).await.unwrap().unwrap().fence > first.fence);
}

#[tokio::test(start_paused = true)]
async fn claim_back_that_is_redirected_to_a_replaced_owner_waits_for_its_successors_locks() {
    let locks = LockCluster::fresh(3, 0).await;
    let (name, first, _claims) = with_lock_unknown_to_the_holder(&locks).await;
    serve_only(&locks, &[1], 3, 0);
    assert_waits_out_the_grant(&locks, 0, &name, &first).await;
}

/// A node discards its locks of a slot that a view returns to it, and the replaced owner never knew them.
#[tokio::test(start_paused = true)]
async fn successor_whose_view_flaps_during_its_claim_waits_for_its_own_locks() {
    let locks = LockCluster::fresh(3, 0).await;
    let (name, first, claims) = with_lock_unknown_to_the_holder(&locks).await;
    serve_only(&locks, &[1], 3, 2);
    serve_only(&locks, &[0, 1, 2], 3, 1);
    claims.disable();
    assert_waits_out_the_grant(&locks, 1, &name, &first).await;
}

/// If the previous owner did not know a slot's lock holders, the new owner inherits the rest of its quiet period.
#[tokio::test(start_paused = true)]
async fn quiet_period_moves_with_its_slot() {
    let locks = LockCluster::start(3, 1, false).await;
    let name = lock_of_joiner(&locks);
    sleep(Duration::from_secs(20)).await;
    locks.cluster.settle_with_states(&[]).await;
    let error = locks.acquire(0, &name, 10, 5).await.unwrap_err();
    let after = error.retry_after().unwrap();
    assert!(error.kind() == ErrorKind::NoAuthority && after > Duration::from_secs(35), "{after:?}");
    assert!(after < Duration::from_secs(42), "the quiet period must not restart: {after:?}");
}

/// Each side of a partition eventually grants locks on its own, but the two never issue the same fence.
#[tokio::test(start_paused = true)]
async fn both_sides_of_a_partition_grant_locks_with_distinct_fences() {
    let locks = LockCluster::fresh(2, 0).await;
    let name = locks.lock_owned_by(0);
    let first = locks.acquire(0, &name, 60, 0).await.unwrap().unwrap();
    for index in [0, 1] {
        locks.cluster.block(index);
        locks.cluster.set_views(&[index], &[index]);
    }
    let partitioned_at = Instant::now();
    // The owner's side continues without interruption.
    assert!(locks.renew(0, &name, &first).await.unwrap());
    sleep(Duration::from_secs(10)).await;
    assert!(locks.renew(0, &name, &first).await.unwrap());
    assert!(locks.acquire(1, &name, 10, 30).await.is_err());
    let second = locks.acquire(1, &name, 60, 60).await.unwrap().unwrap();
    assert!(partitioned_at.elapsed() >= QUIET_PERIOD && second.fence > first.fence);
    assert!(locks.renew(0, &name, &first).await.unwrap(), "it holds on its side");
    // Fences differ even when issued in the same millisecond.
    for number in 0..20 {
        let name = format!("same {number}");
        let (one, other) = tokio::join!(locks.acquire(0, &name, 10, 5), locks.acquire(1, &name, 10, 5));
        let [one, other] = [one, other].map(|grant| grant.unwrap().unwrap().fence);
        assert!(one != other && one / 4_096 == other / 4_096, "{one} {other}");
    }
    // After the partition heals, the later grant wins and the earlier holder's renewal fails.
    for node in &locks.cluster.nodes {
        locks.cluster.network.add(node.name().clone(), node.service(Protocol::Grpc));
    }
    locks.cluster.set_views(&[0, 1], &[0, 1]);
    sleep(Duration::from_secs(2)).await;
    locks.cluster.wait_until_settled().await;
    assert!(!locks.renew(0, &name, &first).await.unwrap());
    assert!(locks.renew(1, &name, &second).await.unwrap());
    assert!(locks.release(1, &name, &second).await.unwrap());
    // The displaced holder may still rely on the lock until its TTL expires.
    assert_eq!(locks.acquire(0, &name, 10, 0).await.unwrap(), None);
    let third = locks.acquire(0, &name, 10, 60).await.unwrap().unwrap();
    assert!(third.fence > second.fence);
}

#[tokio::test(start_paused = true)]
async fn cancelled_waiter_is_removed_from_the_queue() {
    let locks = Arc::new(LockCluster::fresh(3, 0).await);
    let name = locks.lock_owned_by(0);
    let first = locks.acquire(0, &name, 60, 0).await.unwrap().unwrap();
    let waiter = {
        let (locks, name) = (locks.clone(), name.clone());
        tokio::spawn(async move { locks.acquire(1, &name, 60, 60).await })
    };
    sleep(Duration::from_secs(1)).await;
    assert_eq!(locks.cluster.nodes[0].kept_locks()[0].waiters, 1);
    waiter.abort();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(locks.cluster.nodes[0].kept_locks()[0].waiters, 0);
    assert!(locks.release(2, &name, &first).await.unwrap());
    assert!(locks.acquire(2, &name, 10, 0).await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn guard_survives_a_handoff_and_is_lost_in_time_if_the_owner_dies() {
    let locks = LockCluster::fresh(3, 1).await;
    let name = lock_of_joiner(&locks);
    let at = Locks::at("n0", locks.services[0].clone(), locks.clock);
    let guard = at.lock(name.clone()).ttl(Duration::from_secs(3)).acquire().await.unwrap();
    locks.cluster.set_states(&[]);
    sleep(Duration::from_secs(10)).await;
    assert!(guard.is_held());
    locks.cluster.block(3);
    locks.cluster.set_views(&[0, 1, 2], &[0, 1, 2]);
    let gone = Instant::now();
    guard.lost().await;
    assert!(gone.elapsed() <= Duration::from_secs(3), "{:?}", gone.elapsed());
    drop(guard);
}

/// A restarted node resumes from the clock reservation on its disk, so a fence must be reserved before it is issued
/// (V2).
#[tokio::test(start_paused = true)]
async fn fence_is_not_issued_until_it_is_reserved_on_disk() {
    let locks = Arc::new(LockCluster::fresh(1, 0).await);
    let standing = locks.cluster.nodes[0].identity().clone();
    let reserve = standing.reserve();
    reserve.begin();
    for (wait_secs, name) in [(0, "at once"), (30, "waited for")] {
        reserve.extend(standing.reading());
        let held = if wait_secs > 0 {
            reserve.extend(HybridTime::from_bits((standing.wall_ms() + 1) << 16));
            locks.acquire(0, name, 60, 0).await.unwrap()
        } else {
            None
        };
        sleep(Duration::from_secs(1)).await;
        let spawn = || {
            let locks = locks.clone();
            tokio::spawn(async move { locks.acquire(0, name, 10, wait_secs).await })
        };
        let acquisition = spawn();
        run_ready_tasks().await;
        if let Some(held) = held {
            assert!(locks.release(0, name, &held).await.unwrap());
        }
        // Reserving up to the fence's own millisecond is not enough, because a restart could begin in it.
        reserve.extend(HybridTime::from_bits(standing.wall_ms() << 16));
        run_ready_tasks().await;
        assert!(!acquisition.is_finished(), "{name}");
        reserve.extend(HybridTime::from_bits((standing.wall_ms() + 1) << 16));
        let grant = acquisition.await.unwrap().unwrap().unwrap();
        assert!(locks.release(0, name, &grant).await.unwrap());

        // If the reservation fails, the request fails and the lock stays free.
        sleep(Duration::from_secs(1)).await;
        reserve.delay(Error::new(ErrorKind::Overloaded, "the disk is full"));
        assert_eq!(spawn().await.unwrap().unwrap_err().kind(), ErrorKind::Overloaded);
        assert_eq!(locks.cluster.nodes[0].kept_locks(), [], "{name}");
        reserve.extend(HybridTime::from_bits((standing.wall_ms() + 1) << 16));
        let next = locks.acquire(0, name, 10, 0).await.unwrap().unwrap();
        assert!(next.fence > grant.fence);
        assert!(locks.release(0, name, &next).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_locks_require_a_transport_with_claims() {
    let cluster = Cluster::of(2).start().await;
    let service = ClusterLocks::new(cluster.nodes[0].clone(), || Ok(1));
    for name in ["a", "b", "c", "d"] {
        let request = LockRequest::new(lock_name(name), Duration::from_secs(1), Duration::ZERO).unwrap();
        assert_eq!(service.acquire(request).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    }
}

#[tokio::test(start_paused = true)]
async fn new_nodes_that_each_started_alone_wait_only_where_they_granted_locks() {
    let (names, clock) = (names(3), TokioClock::new());
    let open = |node: &Node| node.open_group("g", GroupConfig::default(), None);
    let alone = |index: usize| members(&names[index..=index]);
    let locks = LockCluster::new(
        Cluster::with_views(&FakeNetwork::with_claims(), &names, FakeOrigin::new(1), alone, open),
        clock,
    );
    for node in &locks.cluster.nodes {
        node.vouch_for_locks();
        tokio::spawn(node.clone().claim_slots());
    }
    for number in 0..10 {
        locks.acquire(number % 3, &format!("held {number}"), 60, 1).await.unwrap().unwrap();
    }
    // Each node hears of the next one first, so that slots move on while they are being merged.
    for (index, node) in locks.cluster.nodes.iter().enumerate() {
        node.change_view(members(&[names[index].clone(), names[(index + 1) % 3].clone()])).unwrap();
    }
    sleep(Duration::from_millis(100)).await;
    locks.cluster.change_all_views(&members(&names));
    sleep(Duration::from_secs(2)).await;
    for number in 0..10 {
        assert!(locks.acquire(0, &format!("free {number}"), 1, 0).await.unwrap().is_some());
        assert!(!matches!(locks.acquire(0, &format!("held {number}"), 1, 0).await, Ok(Some(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn slots_that_return_before_any_claim_keep_their_entries_and_locks() {
    let locks = LockCluster::fresh(1, 1).await;
    let (cluster, names) = (&locks.cluster, || (0..20).map(|number| number.to_string()));
    let mut grants = Vec::new();
    for name in names() {
        cluster.groups[0].put(&name, "v".into(), None, Condition::Always, TIMEOUT).await.unwrap();
        grants.push(locks.acquire(0, &name, 60, 5).await.unwrap().unwrap());
    }
    // The joiner skips the view in which it serves.
    for states in [&[][..], &[(1, MemberState::Draining)]] {
        cluster.change_views(&[0], &cluster.members_with(states));
        sleep(Duration::from_millis(500)).await;
    }
    for (name, grant) in names().zip(grants) {
        assert!(matches!(cluster.get(0, &name).await.unwrap().outcome, larder_core::Outcome::Hit(_)));
        assert!(locks.renew(0, &name, &grant).await.unwrap());
    }
}
