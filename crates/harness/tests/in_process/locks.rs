//! Tests of cluster locks under contention, ownership changes, crashes and partitions.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::future::join_all;
use larder_core::{
    LockService,
    lock::{Acquired, Grant, LOCK_TTL_MAX, LOCK_WAIT_MAX, LockName, LockRequest},
    testing::lock::LockBackend,
    version::HybridTime,
};
use larder_harness::network::number_of;

use crate::*;

/// How long a new owner grants no locks if the previous owner did not hand its locks over.
const QUIET_PERIOD: Duration = LOCK_TTL_MAX;

fn lock_name(name: &str) -> LockName {
    LockName::new(name.to_owned()).unwrap()
}

fn service(cluster: &Cluster, index: usize) -> Arc<dyn LockService> {
    cluster.library_node(index).locks().service().clone()
}

/// Returns the node that manages a lock in the view of node 0.
pub(crate) fn lock_owner(cluster: &Cluster, name: &str) -> usize {
    cluster.index_of(&cluster.nodes[0].lock_owner(&lock_name(name)).unwrap())
}

/// Returns the name of a lock that this node manages.
pub(crate) fn lock_owned_by(cluster: &Cluster, index: usize) -> String {
    key_where(|name| lock_owner(cluster, name) == index)
}

/// Returns the name of a lock that the last node will manage once it has joined.
pub(crate) fn lock_of_joiner(cluster: &Cluster) -> String {
    lock_owned_by(&placement_among(cluster.nodes.len()), cluster.nodes.len() - 1)
}

/// Requests a lock through a node. The future does not borrow the cluster, so that it can run as a task.
pub(crate) fn acquire(
    cluster: &Cluster,
    index: usize,
    name: &str,
    ttl_secs: u32,
    wait_secs: u32,
) -> impl Future<Output = Result<Option<Grant>, Error>> + use<> {
    let service = service(cluster, index);
    let request = LockRequest::new(lock_name(name), ttl_secs * SECOND, wait_secs * SECOND).unwrap();
    async move {
        match service.acquire(request).await? {
            Acquired::Granted(grant) => Ok(Some(grant)),
            Acquired::Held => Ok(None),
        }
    }
}

/// Like [`acquire`], and asserts that the lock is granted.
pub(crate) async fn take(cluster: &Cluster, index: usize, name: &str, ttl_secs: u32, wait_secs: u32) -> Grant {
    acquire(cluster, index, name, ttl_secs, wait_secs).await.unwrap().expect("the lock is free")
}

pub(crate) async fn renew(cluster: &Cluster, index: usize, name: &str, grant: &Grant) -> Result<bool, Error> {
    Ok(service(cluster, index).renew(&lock_name(name), &grant.token).await?.is_some())
}

async fn release(cluster: &Cluster, index: usize, name: &str, grant: &Grant) -> Result<bool, Error> {
    service(cluster, index).release(&lock_name(name), &grant.token).await
}

/// A lock whose holder neither renews nor releases it.
pub(crate) struct Taken {
    pub(crate) name: String,
    pub(crate) grant: Grant,
    pub(crate) at: Instant,
}

impl Taken {
    pub(crate) async fn at(cluster: &Cluster, index: usize, name: String, ttl_secs: u32) -> Self {
        let at = Instant::now();
        Self { grant: take(cluster, index, &name, ttl_secs, 0).await, name, at }
    }

    pub(crate) async fn from_owner(cluster: &Cluster, owner: usize, ttl_secs: u32) -> Self {
        Self::at(cluster, owner, lock_owned_by(cluster, owner), ttl_secs).await
    }

    /// Asserts that the next grant through node `index` comes so many `seconds` after this one, with a greater fence.
    pub(crate) async fn assert_followed(&self, cluster: &Cluster, index: usize, seconds: Range<u64>) {
        let next = loop {
            if let Ok(Some(next)) = acquire(cluster, index, &self.name, 1, 0).await {
                break next;
            }
            assert!(self.at.elapsed().as_secs() < seconds.end, "still refused after {:?}", self.at.elapsed());
            sleep(Duration::from_millis(100)).await;
        };
        assert!(seconds.contains(&self.at.elapsed().as_secs()), "granted again after {:?}", self.at.elapsed());
        assert!(next.fence > self.grant.fence, "the fence went back");
    }
}

/// Gives each client of the contract suite the service of the next node.
struct ServicesInTurn {
    cluster: Cluster,
    clock: Arc<dyn Clock>,
    next: AtomicUsize,
}

async fn contract_backend(nodes: ClusterBuilder) -> ServicesInTurn {
    let clock = Arc::new(TokioClock::new());
    let cluster = nodes.clock(clock.clone()).start().await;
    ServicesInTurn { cluster, clock, next: AtomicUsize::new(0) }
}

impl LockBackend for ServicesInTurn {
    fn service(&self) -> Arc<dyn LockService> {
        service(&self.cluster, self.next.fetch_add(1, Ordering::Relaxed) % self.cluster.nodes.len())
    }

    fn clock(&self) -> Arc<dyn Clock> {
        self.clock.clone()
    }

    fn ttl(&self) -> Duration {
        Duration::from_millis(500)
    }

    fn expiry_time_max(&self) -> Duration {
        self.ttl() + 5 * SECOND
    }
}

// The contract expects a request to take time, which on a single node it does only in real time.
larder_core::lock_contract!(single_node, contract_backend(Cluster::of(1)).await);
larder_core::lock_contract!(three_nodes, {
    tokio::time::pause();
    contract_backend(Cluster::of(3).latency(Duration::from_millis(1))).await
});

#[tokio::test(start_paused = true)]
async fn no_contender_starves_under_heavy_contention() {
    const TURNS: usize = 500;
    const CONTENDERS: usize = 9;
    let cluster = Cluster::of(3).start().await;
    let held = AtomicBool::new(false);
    let turns = parking_lot::Mutex::new(Vec::new());
    let contend = async |contender: usize| {
        while turns.lock().len() < TURNS {
            let grant = take(&cluster, contender % 3, "contended", 10, LOCK_WAIT_MAX.as_secs() as u32).await;
            assert!(!held.swap(true, Ordering::SeqCst), "the lock has two holders");
            turns.lock().push((contender, grant.fence));
            sleep(Duration::from_millis(1)).await;
            held.store(false, Ordering::SeqCst);
            assert!(release(&cluster, contender % 3, "contended", &grant).await.unwrap());
        }
    };
    join_all((0..CONTENDERS).map(contend)).await;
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
    let cluster = Cluster::of(3).start().await;
    let Taken { name, grant: first, at: sent } = Taken::at(&cluster, 1, lock_owned_by(&cluster, 0), 60).await;
    cluster.power_off(0);
    sleep(3 * SECOND).await;
    cluster.set_views(&[1, 2], &[1, 2]);
    let error = acquire(&cluster, 2, &name, 10, 5).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoAuthority, "{error}");
    assert!(error.retry_after().is_some_and(|after| after > 40 * SECOND), "{error:?}");
    // The new owner can neither confirm nor deny that the token holds the lock.
    assert_eq!(renew(&cluster, 1, &name, &first).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    assert_eq!(release(&cluster, 1, &name, &first).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    sleep(20 * SECOND).await;
    let second = take(&cluster, 2, &name, 10, 60).await;
    assert!(second.fence > first.fence);
    assert!(sent.elapsed() >= 60 * SECOND, "the first was within its ttl: {:?}", sent.elapsed());
    assert!(sent.elapsed() < QUIET_PERIOD + 5 * SECOND, "{:?}", sent.elapsed());
    assert!(!renew(&cluster, 1, &name, &first).await.unwrap());
    assert!(release(&cluster, 2, &name, &second).await.unwrap());
    take(&cluster, 1, &name, 10, 0).await;
}

#[tokio::test(start_paused = true)]
async fn lock_moves_with_its_slot_on_join_and_drain() {
    let cluster = Cluster::of(3).joining(2).start().await;
    let name = lock_of_joiner(&cluster);
    let first = take(&cluster, 0, &name, 10, 0).await;
    for changes in [&[][..], &[(2, MemberState::Draining)]] {
        cluster.set_states(changes);
        assert!(renew(&cluster, 0, &name, &first).await.unwrap(), "{changes:?}");
        assert_eq!(acquire(&cluster, 1, &name, 10, 0).await.unwrap(), None, "{changes:?}");
        cluster.wait_until_settled().await;
        let owner = lock_owner(&cluster, &name);
        assert_eq!(owner == 2, changes.is_empty());
        let managed = cluster.nodes[owner].kept_locks();
        assert_eq!((&managed[0].name, managed[0].fence, &*managed[0].holder), (&lock_name(&name), first.fence, "n0"));
    }
    timeout(TIMEOUT, cluster.nodes[2].handed_over()).await.unwrap();
    cluster.power_off(2);
    cluster.unlist(2);
    assert!(renew(&cluster, 0, &name, &first).await.unwrap());
    assert!(release(&cluster, 1, &name, &first).await.unwrap());
    let second = take(&cluster, 0, &name, 10, 0).await;
    assert!(second.fence > first.fence);
}

#[tokio::test(start_paused = true)]
async fn waiter_follows_the_lock_to_its_new_owner() {
    let cluster = Cluster::of(3).joining(2).start().await;
    let name = lock_of_joiner(&cluster);
    let first = take(&cluster, 0, &name, 10, 0).await;
    let waiter = tokio::spawn(acquire(&cluster, 1, &name, 10, 30));
    sleep(SECOND).await;
    cluster.set_states(&[]);
    sleep(2 * SECOND).await;
    assert_eq!(cluster.nodes[2].kept_locks()[0].waiters, 1);
    assert!(release(&cluster, 2, &name, &first).await.unwrap());
    let second = timeout(SECOND, waiter).await.unwrap().unwrap().unwrap().unwrap();
    assert!(second.fence > first.fence);
}

#[tokio::test(start_paused = true)]
async fn no_locks_are_granted_during_the_startup_quiet_period() {
    for count in [1, 3] {
        let start = Instant::now();
        let cluster = Cluster::of(count).after_earlier_runs().start().await;
        for wait_secs in [0, 10] {
            let error = acquire(&cluster, 0, "a", 10, wait_secs).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NoAuthority);
            let after = error.retry_after().unwrap();
            assert!(after <= QUIET_PERIOD && start.elapsed() + after + SECOND >= QUIET_PERIOD, "{after:?}");
        }
        sleep(SECOND).await;
        take(&cluster, 0, "a", 10, 60).await;
        assert!((QUIET_PERIOD..QUIET_PERIOD + 3 * SECOND).contains(&start.elapsed()), "{:?}", start.elapsed());
    }
}

/// Returns a static list whose members declare, at each start, how many seconds their earlier locks may still be held.
fn declaring<const N: usize>(secs: [Option<u32>; N]) -> ClusterBuilder {
    Cluster::of(N).discovery(Discovery::Static).after_earlier_runs().groups(move |node| {
        if let Some(secs) = secs[number_of(node.name())] {
            node.limit_earlier_locks(secs * SECOND);
        }
        node.open_group("g", GroupConfig::default(), None)
    })
}

/// Returns the time from startup until every node has granted a lock.
async fn time_to_first_grants(nodes: ClusterBuilder) -> Duration {
    let start = Instant::now();
    let cluster = nodes.start().await;
    for index in 0..3 {
        take(&cluster, 0, &lock_owned_by(&cluster, index), 10, 60).await;
    }
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn startup_quiet_period_is_the_longest_that_any_node_declares() {
    // A quorum takes its first slots only after three seconds (Q2).
    for (nodes, secs_max) in [(declaring([Some(0); 3]), 4), (declaring([Some(0); 3]).without_quorum(), 3)] {
        let after = time_to_first_grants(nodes).await;
        assert!(after < secs_max * SECOND, "a new cluster does not wait: {after:?}");
    }
    let after = time_to_first_grants(declaring([Some(0), Some(20), Some(0)])).await;
    assert!((20..23).contains(&after.as_secs()), "{after:?}");
    let after = time_to_first_grants(declaring([Some(0), None, Some(0)])).await;
    assert!(after >= QUIET_PERIOD, "one node declared nothing");
}

/// Asserts that the lock is not granted again while the `first` grant may still be valid.
async fn assert_no_second_holder(cluster: &Cluster, first: &Taken) {
    let next = loop {
        match acquire(cluster, 0, &first.name, 10, 60).await {
            Ok(Some(next)) => break next,
            Ok(None) | Err(_) => sleep(SECOND).await,
        }
    };
    assert!(first.at.elapsed() >= QUIET_PERIOD && next.fence > first.grant.fence, "{:?}", first.at.elapsed());
}

/// Peers do not know which locks a departed node granted, so the shortened startup wait does not apply.
#[tokio::test(start_paused = true)]
async fn new_cluster_waits_out_a_departed_members_locks() {
    let cluster = declaring([Some(0); 3]).start().await;
    let first = Taken::from_owner(&cluster, 2, 60).await;
    cluster.power_off(2);
    cluster.set_views(&[0, 1], &[0, 1]);
    assert_no_second_holder(&cluster, &first).await;
}

/// Each of the first two nodes takes the other for an earlier owner of its slots, and the third is not declared new.
#[tokio::test(start_paused = true)]
async fn new_cluster_grants_locks_although_a_node_has_joined_before_the_first_request() {
    let first_view = |index| with_state(&listed(&[0, 1]), index, MemberState::Joining);
    let mut cluster = Cluster::of(2).first_views(first_view).start().await;
    cluster.add_node(&listed(&[0, 1]));
    cluster.set_views(&[0, 1], &[0, 1]);
    sleep(5 * SECOND).await;
    cluster.settle_with_states(&[]).await;
    for owner in 0..3 {
        let grant = acquire(&cluster, 0, &lock_owned_by(&cluster, owner), 1, 0).await;
        assert!(matches!(grant, Ok(Some(_))), "at {owner}: {grant:?}");
    }
}

/// The members' reports cover only their earlier runs.
#[tokio::test(start_paused = true)]
async fn node_added_to_a_static_list_waits_out_the_locks_of_a_silent_member() {
    let cluster = declaring([Some(0); 2]).without_quorum().first_views(|index| listed(&[0, 1][index..])).start_paused();
    let name = lock_owned_by(&cluster, 0);
    cluster.block(0);
    cluster.resume_tasks(1);
    let first = Taken { grant: take(&cluster, 1, &name, 60, 5).await, name, at: Instant::now() };
    cluster.set_views(&[1], &[0, 1]);
    cluster.withhold(1, |call| matches!(call, ControlCall::Claim(_)));
    cluster.reconnect(0);
    cluster.resume_tasks(0);
    assert_no_second_holder(&cluster, &first).await;
}

/// A static member list does not show the restart, and the node may have come back with an empty disk.
#[tokio::test(start_paused = true)]
async fn restarted_member_waits_out_its_locks_even_if_it_declares_none() {
    let mut cluster = declaring([Some(0); 3]).start().await;
    let first = Taken::at(&cluster, 0, lock_owned_by(&cluster, 2), 60).await;
    cluster.restart(2, &listed(&[0, 1, 2]));
    assert_no_second_holder(&cluster, &first).await;
}

/// The successor's quiet period began long before the removed owner granted the lock.
#[tokio::test(start_paused = true)]
async fn removed_owner_waits_out_its_own_lock_when_it_is_listed_again() {
    let cluster = Cluster::of(2).without_quorum().start().await;
    let claims = cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    cluster.set_views(&[1], &[1]);
    sleep(QUIET_PERIOD / 2).await;
    let first = Taken::from_owner(&cluster, 0, 60).await;
    cluster.set_views(&[0], &[1]);
    claims.disable();
    cluster.set_views(&[0, 1], &[0, 1]);
    assert_no_second_holder(&cluster, &first).await;
}

#[tokio::test(start_paused = true)]
async fn successor_waits_out_a_lock_that_was_released_to_its_delayed_claim() {
    let cluster = Cluster::of(2).without_quorum().start().await;
    let name = lock_owned_by(&cluster, 0);
    let claims = cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    cluster.set_views(&[1], &[1]);
    sleep(QUIET_PERIOD).await;
    let first = take(&cluster, 0, &name, 60, 0).await;
    claims.deliver().await;
    claims.disable();
    serve_only(&cluster, &[0, 1], 2, 1);
    assert_waits_out_the_grant(&cluster, 1, &name, &first).await;
}

/// The only node is paused, and reads an empty list before it registers again.
#[tokio::test(start_paused = true)]
async fn first_start_does_not_excuse_the_wait_after_a_view_without_an_owner() {
    let cluster = Cluster::of(1).start().await;
    let first = Taken::at(&cluster, 0, "lock".into(), 60).await;
    cluster.set_views(&[0], &[]);
    cluster.set_views(&[0], &[0]);
    assert_no_second_holder(&cluster, &first).await;
}

#[tokio::test(start_paused = true)]
async fn first_start_does_not_excuse_the_wait_when_the_claimer_of_a_slot_is_removed() {
    let cluster = Cluster::of(2).without_quorum().start().await;
    let first = Taken::from_owner(&cluster, 0, 60).await;
    cluster.set_views(&[1], &[1]);
    sleep(Duration::from_millis(50)).await;
    cluster.block(1);
    cluster.set_views(&[0], &[0]);
    assert_no_second_holder(&cluster, &first).await;
}

fn is_confirmation(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Confirm { .. })
}

/// The previous owner must not replay its release to the new incarnation, because the old incarnation may have granted
/// more locks since.
#[tokio::test(start_paused = true)]
async fn a_claimer_that_restarts_after_a_lost_confirmation_waits_for_its_locks() {
    let mut cluster = Cluster::of(2).discovery(Discovery::Static).joining(1).start().await;
    cluster.withhold(0, is_confirmation);
    cluster.set_views(&[0, 1], &[0, 1]);
    let first = Taken::from_owner(&cluster, 1, 60).await;
    cluster.restart(1, &cluster.members_with(&[]));
    assert_no_second_holder(&cluster, &first).await;
}

#[tokio::test(start_paused = true)]
async fn a_late_confirmation_drops_no_lock_that_was_granted_since() {
    let cluster = Cluster::of(2).joining(1).start().await;
    let unconfirmed = cluster.withhold(0, is_confirmation);
    cluster.set_views(&[0, 1], &[0, 1]);
    let name = lock_owned_by(&cluster, 1);
    sleep(SECOND).await;
    cluster.set_states(&[(1, MemberState::Joining)]);
    let first = Taken::at(&cluster, 0, name, 60).await;
    cluster.set_views(&[0], &[0, 1]);
    unconfirmed.deliver().await;
    cluster.set_views(&[1], &[0, 1]);
    assert_no_second_holder(&cluster, &first).await;
}

/// The restart is so quick that the owner never finds the other node unreachable.
#[tokio::test(start_paused = true)]
async fn a_slot_that_is_claimed_back_from_a_restarted_node_waits_for_its_locks() {
    let mut cluster = Cluster::of(2).discovery(Discovery::Static).joining(1).start().await;
    serve_only(&cluster, &[1], 2, 1);
    let first = Taken::at(&cluster, 1, "lock".into(), 60).await;
    cluster.restart(1, &cluster.members_with(&[(1, MemberState::Joining)]));
    assert_no_second_holder(&cluster, &first).await;
}

/// Lets n1 replace the paused n2 and grant a lock, while n0 keeps trying to claim the slot back. Then n2 returns, and
/// n1's claim to it is withheld. With a quorum, n2 would forfeit the slot instead (Q3).
async fn with_lock_unknown_to_the_holder() -> (Cluster, String, Grant) {
    let cluster = Cluster::of(3).without_quorum().start().await;
    let name = lock_owned_by(&cluster, 2);
    cluster.block(2);
    cluster.pause_tasks(2);
    serve_only(&cluster, &[0], 2, 0);
    serve_only(&cluster, &[1], 2, 0);
    sleep(TIMEOUT).await;
    serve_only(&cluster, &[1], 2, 1);
    sleep(QUIET_PERIOD).await;
    let grant = take(&cluster, 1, &name, 60, 0).await;
    let is_direct = |call: &ControlCall| matches!(call, ControlCall::Claim(claim) if claim.redirected_by.is_none());
    cluster.withhold(2, is_direct);
    cluster.reconnect(2);
    serve_only(&cluster, &[0, 2], 3, 0);
    serve_only(&cluster, &[1], 3, 1);
    sleep(Duration::from_millis(300)).await;
    (cluster, name, grant)
}

/// Gives each node in `indexes` a view of the first `count` nodes, in which all but `serving` are draining.
fn serve_only(cluster: &Cluster, indexes: &[usize], count: usize, serving: usize) {
    let draining = (0..count).filter(|index| *index != serving).map(|index| (index, MemberState::Draining));
    let all = cluster.members_with(&draining.collect::<Vec<_>>());
    let view = Members::new(all.iter().take(count).cloned()).unwrap();
    cluster.change_views(indexes, &view);
}

/// Asserts that a node grants the lock again, but only after the 60 s of a grant that was made just now.
async fn assert_waits_out_the_grant(cluster: &Cluster, index: usize, name: &str, first: &Grant) {
    sleep(TIMEOUT).await;
    let early = acquire(cluster, index, name, 10, 0).await;
    assert_eq!(early.map_err(|error| error.kind()), Err(ErrorKind::NoAuthority));
    assert!(take(cluster, index, name, 10, 60).await.fence > first.fence);
}

#[tokio::test(start_paused = true)]
async fn claim_back_that_is_redirected_to_a_replaced_owner_waits_for_its_successors_locks() {
    let (cluster, name, first) = with_lock_unknown_to_the_holder().await;
    serve_only(&cluster, &[1], 3, 0);
    assert_waits_out_the_grant(&cluster, 0, &name, &first).await;
}

/// A node discards its locks of a slot that a view returns to it, and the replaced owner never knew them.
#[tokio::test(start_paused = true)]
async fn successor_whose_view_flaps_during_its_claim_waits_for_its_own_locks() {
    let (cluster, name, first) = with_lock_unknown_to_the_holder().await;
    serve_only(&cluster, &[1], 3, 2);
    serve_only(&cluster, &[0, 1, 2], 3, 1);
    cluster.filter(2).disable();
    assert_waits_out_the_grant(&cluster, 1, &name, &first).await;
}

/// If the previous owner did not know a slot's lock holders, the new owner inherits the rest of its quiet period.
#[tokio::test(start_paused = true)]
async fn quiet_period_moves_with_its_slot() {
    let cluster = Cluster::of(3).joining(2).after_earlier_runs().start().await;
    let name = lock_of_joiner(&cluster);
    sleep(20 * SECOND).await;
    cluster.settle_with_states(&[]).await;
    let error = acquire(&cluster, 0, &name, 10, 5).await.unwrap_err();
    let after = error.retry_after().unwrap();
    assert!(error.kind() == ErrorKind::NoAuthority && after > 35 * SECOND, "{after:?}");
    assert!(after < 42 * SECOND, "the quiet period must not restart: {after:?}");
}

/// Each side of a partition eventually grants locks on its own, but the two never issue the same fence.
#[tokio::test(start_paused = true)]
async fn both_sides_of_a_partition_grant_locks_with_distinct_fences() {
    let cluster = Cluster::of(2).without_quorum().start().await;
    let name = lock_owned_by(&cluster, 0);
    let first = take(&cluster, 0, &name, 60, 0).await;
    cluster.form_side(&[0]);
    cluster.form_side(&[1]);
    let partitioned_at = Instant::now();
    // The owner's side continues without interruption.
    assert!(renew(&cluster, 0, &name, &first).await.unwrap());
    sleep(10 * SECOND).await;
    assert!(renew(&cluster, 0, &name, &first).await.unwrap());
    assert!(acquire(&cluster, 1, &name, 10, 30).await.is_err());
    let second = take(&cluster, 1, &name, 60, 60).await;
    assert!(partitioned_at.elapsed() >= QUIET_PERIOD && second.fence > first.fence);
    assert!(renew(&cluster, 0, &name, &first).await.unwrap(), "it holds on its side");
    // Fences differ even when issued in the same millisecond.
    for number in 0..20 {
        let name = format!("same {number}");
        let (one, other) = tokio::join!(acquire(&cluster, 0, &name, 10, 5), acquire(&cluster, 1, &name, 10, 5));
        let [one, other] = [one, other].map(|grant| grant.unwrap().unwrap().fence);
        assert!(one != other && one / 4_096 == other / 4_096, "{one} {other}");
    }
    // After the partition heals, the later grant wins and the earlier holder's renewal fails.
    cluster.form_side(&[0, 1]);
    sleep(2 * SECOND).await;
    cluster.wait_until_settled().await;
    assert!(!renew(&cluster, 0, &name, &first).await.unwrap());
    assert!(renew(&cluster, 1, &name, &second).await.unwrap());
    assert!(release(&cluster, 1, &name, &second).await.unwrap());
    // The displaced holder may still rely on the lock until its TTL expires.
    assert_eq!(acquire(&cluster, 0, &name, 10, 0).await.unwrap(), None);
    let third = take(&cluster, 0, &name, 10, 60).await;
    assert!(third.fence > second.fence);
}

#[tokio::test(start_paused = true)]
async fn cancelled_waiter_is_removed_from_the_queue() {
    let cluster = Cluster::of(3).start().await;
    let name = lock_owned_by(&cluster, 0);
    let first = take(&cluster, 0, &name, 60, 0).await;
    let waiter = tokio::spawn(acquire(&cluster, 1, &name, 60, 60));
    sleep(SECOND).await;
    assert_eq!(cluster.nodes[0].kept_locks()[0].waiters, 1);
    waiter.abort();
    sleep(SECOND).await;
    assert_eq!(cluster.nodes[0].kept_locks()[0].waiters, 0);
    assert!(release(&cluster, 2, &name, &first).await.unwrap());
    take(&cluster, 2, &name, 10, 0).await;
}

#[tokio::test(start_paused = true)]
async fn guard_survives_a_handoff_and_is_lost_in_time_if_the_owner_dies() {
    let cluster = Cluster::of(3).joining(2).start().await;
    let name = lock_of_joiner(&cluster);
    let guard = cluster.library_node(0).locks().lock(name).ttl(3 * SECOND).acquire().await.unwrap();
    cluster.set_states(&[]);
    sleep(10 * SECOND).await;
    assert!(guard.is_held());
    cluster.power_off(2);
    cluster.unlist(2);
    let gone = Instant::now();
    guard.lost().await;
    assert!(gone.elapsed() <= Duration::from_secs(3), "{:?}", gone.elapsed());
    drop(guard);
}

/// A restarted node resumes from the clock reservation on its disk, so a fence must be reserved before it is issued
/// (V2).
#[tokio::test(start_paused = true)]
async fn fence_is_not_issued_until_it_is_reserved_on_disk() {
    let cluster = Cluster::of(1).start().await;
    let standing = cluster.nodes[0].identity().clone();
    let reserve = standing.reserve();
    reserve.begin();
    for (wait_secs, name) in [(0, "at once"), (30, "waited for")] {
        reserve.extend(standing.reading());
        let held = if wait_secs > 0 {
            reserve.extend(HybridTime::from_bits((standing.wall_ms() + 1) << 16));
            acquire(&cluster, 0, name, 60, 0).await.unwrap()
        } else {
            None
        };
        sleep(SECOND).await;
        let spawn = || tokio::spawn(acquire(&cluster, 0, name, 10, wait_secs));
        let acquisition = spawn();
        run_ready_tasks().await;
        if let Some(held) = held {
            assert!(release(&cluster, 0, name, &held).await.unwrap());
        }
        // Reserving up to the fence's own millisecond is not enough, because a restart could begin in it.
        reserve.extend(HybridTime::from_bits(standing.wall_ms() << 16));
        run_ready_tasks().await;
        assert!(!acquisition.is_finished(), "{name}");
        reserve.extend(HybridTime::from_bits((standing.wall_ms() + 1) << 16));
        let grant = acquisition.await.unwrap().unwrap().unwrap();
        assert!(release(&cluster, 0, name, &grant).await.unwrap());

        // If the reservation fails, the request fails and the lock stays free.
        sleep(SECOND).await;
        reserve.delay(Error::new(ErrorKind::Overloaded, "the disk is full"));
        assert_eq!(spawn().await.unwrap().unwrap_err().kind(), ErrorKind::Overloaded);
        assert_eq!(cluster.nodes[0].kept_locks(), [], "{name}");
        reserve.extend(HybridTime::from_bits((standing.wall_ms() + 1) << 16));
        let next = take(&cluster, 0, name, 10, 0).await;
        assert!(next.fence > grant.fence);
        assert!(release(&cluster, 0, name, &next).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_locks_require_a_transport_with_claims() {
    let cluster = Cluster::of(2).without_claims().start().await;
    for name in ["a", "b", "c", "d"] {
        assert_eq!(acquire(&cluster, 0, name, 1, 0).await.unwrap_err().kind(), ErrorKind::NoAuthority);
    }
}

#[tokio::test(start_paused = true)]
async fn new_nodes_that_each_started_alone_wait_only_where_they_granted_locks() {
    let cluster = Cluster::of(3).without_quorum().first_views(|index| listed(&[index])).start().await;
    for number in 0..10 {
        take(&cluster, number % 3, &format!("held {number}"), 60, 1).await;
    }
    // Each node hears of the next one first, so that slots move on while they are being merged.
    (0..3).for_each(|index| cluster.set_views(&[index], &[index, (index + 1) % 3]));
    sleep(Duration::from_millis(100)).await;
    cluster.set_states(&[]);
    sleep(2 * SECOND).await;
    for number in 0..10 {
        take(&cluster, 0, &format!("free {number}"), 1, 0).await;
        assert!(!matches!(acquire(&cluster, 0, &format!("held {number}"), 1, 0).await, Ok(Some(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn slots_that_return_before_any_claim_keep_their_entries_and_locks() {
    let cluster = Cluster::of(2).joining(1).start().await;
    let names = || (0..20).map(|number| number.to_string());
    let mut grants = Vec::new();
    for name in names() {
        cluster.put(0, &name, "v").await.unwrap();
        grants.push(take(&cluster, 0, &name, 60, 5).await);
    }
    // The joiner skips the view in which it serves.
    for states in [&[][..], &[(1, MemberState::Draining)]] {
        cluster.change_views(&[0], &cluster.members_with(states));
        sleep(Duration::from_millis(500)).await;
    }
    for (name, grant) in names().zip(grants) {
        assert!(matches!(cluster.get(0, &name).await.unwrap().outcome, Outcome::Hit(_)));
        assert!(renew(&cluster, 0, &name, &grant).await.unwrap());
    }
}
