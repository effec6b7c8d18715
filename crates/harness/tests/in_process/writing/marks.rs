//! Invalidating a tag or a whole group takes effect on every node, including nodes that join later (T1, T2).

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::{BoxFuture, join_all};
use larder_core::{
    ErrorKind, Found, LoadError, LoadRequest, Loaded, MemberState, Moment, Outcome, Value,
    claim::{ControlCall, ControlMessage, ControlReply},
    group::MARKS_AT_ONCE_MAX,
    internal::MarksPage,
    peer::Condition,
    store::{Mark, Tag, TagList, Tier},
    version::HybridTime,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::*;

const LEASE: Duration = Duration::from_secs(1);

fn tagged(value: &str, tags: &[&str]) -> Value {
    Value::from(value.to_owned()).with_tag_list(TagList::from_names(tags).unwrap())
}

pub(super) async fn put(cluster: &Cluster, key: &str, tags: &[&str]) {
    cluster.groups[0].put(key, tagged("v", tags), None, Condition::Always, TIMEOUT).await.unwrap();
}

pub(super) async fn has_value(cluster: &Cluster, index: usize, key: &str) -> bool {
    cluster.get(index, key).await.unwrap().value.is_some()
}

#[tokio::test(start_paused = true)]
async fn tag_invalidation_drops_only_tagged_entries_on_every_node() {
    let cluster = Cluster::of(4).joining(3).start().await;
    for number in 0..30 {
        put(&cluster, &format!("shoe{number}"), &["shoes", "de"]).await;
        put(&cluster, &format!("hat{number}"), &["hats"]).await;
    }
    cluster.groups[1].invalidate_tags(&["shoes", "none"], TIMEOUT).await.unwrap();
    for number in 0..30 {
        for index in 0..3 {
            assert!(!has_value(&cluster, index, &format!("shoe{number}")).await);
            assert!(has_value(&cluster, index, &format!("hat{number}")).await);
        }
    }
    put(&cluster, "shoe0", &["shoes"]).await;
    assert!(has_value(&cluster, 2, "shoe0").await, "a put after the invalidation must survive");
    cluster.groups[2].invalidate_all(TIMEOUT).await.unwrap();
    for index in 0..3 {
        assert!(!has_value(&cluster, index, "shoe0").await && !has_value(&cluster, index, "hat0").await);
    }
}

#[tokio::test(start_paused = true)]
async fn last_of_many_tags_invalidates_an_entry_and_its_hot_copy() {
    let cluster = Cluster::of(4).joining(3).start().await;
    sleep(LEASE).await;
    let (value, requester) = (Value::from("v").with_tag_list(many_tags_ending_in("t")), cluster.third_node("k"));
    cluster.groups[requester].put("k", value, None, Condition::Always, TIMEOUT).await.unwrap();
    make_hot(&cluster, "k", &[requester]).await;
    cluster.groups[0].invalidate_tags(&["other"], TIMEOUT).await.unwrap();
    assert_eq!(cluster.get(requester, "k").await.unwrap().outcome, Outcome::Hit(Tier::Hot));
    assert!(has_value(&cluster, cluster.owner("k"), "k").await);
    cluster.groups[0].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    assert!(!has_value(&cluster, requester, "k").await);
}

/// The owner of a key takes a shortcut unless it has to wait.
#[tokio::test(start_paused = true)]
async fn invalidation_of_many_keys_on_their_owner_covers_entries_hot_copies_and_running_loads() {
    let cluster = Cluster::of(4).joining(3).loading().start().await;
    sleep(LEASE).await;
    let (owner, requester) = (cluster.owner("k"), cluster.third_node("k"));
    cluster.origin.close_gate();
    let early = cluster.spawn_get(owner, "k");
    cluster.origin.wait_for_requests(1).await;
    cluster.origin.change("k");
    cluster.groups[owner].invalidate_many(&["k"], TIMEOUT).await.unwrap();
    cluster.origin.let_through(4);
    assert_eq!(text(&early.await.unwrap().unwrap()), "k=0");
    assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "k=1");

    cluster.origin.change("k");
    cluster.groups[owner].invalidate_many(&["k"], TIMEOUT).await.unwrap();
    assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "k=2");

    make_hot(&cluster, "k", &[requester]).await;
    cluster.origin.change("k");
    cluster.groups[owner].invalidate_many(&["k"], TIMEOUT).await.unwrap();
    assert_eq!(text(&cluster.get(requester, "k").await.unwrap()), "k=3");
}

/// The load may have read its value before the invalidation.
#[tokio::test(start_paused = true)]
async fn in_flight_load_is_neither_cached_nor_joined_after_invalidation() {
    let cluster = Cluster::of(4).joining(3).loading().start().await;
    cluster.origin.close_gate();
    let (owner, third) = (cluster.owner("k"), cluster.third_node("k"));
    let early = cluster.spawn_get(third, "k");
    cluster.origin.wait_for_requests(1).await;
    cluster.origin.change("k");
    cluster.groups[cluster.stand_in("k")].invalidate_all(TIMEOUT).await.unwrap();
    let late = [owner, third].map(|index| cluster.spawn_get(index, "k"));
    cluster.origin.wait_for_requests(2).await;
    cluster.origin.let_through(2);
    assert_eq!(text(&early.await.unwrap().unwrap()), "k=0");
    assert_all_return(late, "k=1").await;
    assert_eq!(text(&cluster.get(owner, "k").await.unwrap()), "k=1");
}

#[tokio::test(start_paused = true)]
async fn in_flight_load_is_cached_if_none_of_its_tags_was_invalidated() {
    let cluster = Cluster::of(4).joining(3).loading().start().await;
    cluster.origin.close_gate();
    let owner = cluster.owner("k");
    let get = cluster.spawn_get(owner, "k");
    cluster.origin.wait_for_requests(1).await;
    cluster.groups[cluster.third_node("k")].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    cluster.origin.let_through(1);
    get.await.unwrap().unwrap();
    assert_eq!(cluster.get(owner, "k").await.unwrap().outcome, Outcome::Hit(Tier::Main));
}

/// The key may have been created, with that tag, after the origin looked it up.
#[tokio::test(start_paused = true)]
async fn not_found_is_not_cached_if_any_tag_was_invalidated_during_the_load() {
    let cluster = Cluster::of(4).joining(3).loading().start().await;
    cluster.origin.close_gate();
    let owner = cluster.owner("missing");
    let get = cluster.spawn_get(owner, "missing");
    cluster.origin.wait_for_requests(1).await;
    cluster.groups[owner].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    cluster.origin.let_through(2);
    assert!(get.await.unwrap().unwrap().value.is_none());
    assert!(!has_value(&cluster, owner, "missing").await);
    assert_eq!(cluster.origin.requests(), 2);
}

/// A loader that completes the second request before the first.
#[derive(Default)]
struct ReorderingLoader {
    requests: AtomicUsize,
    resume_first: Notify,
}

impl Loader for ReorderingLoader {
    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let is_first = self.requests.fetch_add(1, Ordering::Relaxed) == 0;
            if is_first {
                self.resume_first.notified().await;
            }
            Ok(Loaded::value(if is_first { "old" } else { "new" }))
        })
    }
}

#[tokio::test(start_paused = true)]
async fn slow_load_does_not_overwrite_the_result_of_a_later_load() {
    let origin = Arc::new(ReorderingLoader::default());
    let cluster = Cluster::of(1).loader(origin.clone()).start().await;
    let early = cluster.spawn_get(0, "k");
    while origin.requests.load(Ordering::Relaxed) == 0 {
        tokio::task::yield_now().await;
    }
    cluster.groups[0].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "new", "must not join the earlier load");
    origin.resume_first.notify_one();
    assert_eq!(text(&early.await.unwrap().unwrap()), "old");
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "new");
    assert_eq!(origin.requests.load(Ordering::Relaxed), 2);
}

/// A loader that blocks each revalidation until notified, then reports the value as unchanged.
#[derive(Default)]
struct UnchangedLoader {
    requests: AtomicUsize,
    resume: Notify,
}

impl Loader for UnchangedLoader {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            self.requests.fetch_add(1, Ordering::Relaxed);
            if request.previous.is_none() {
                return Ok(Loaded::value(tagged("v", &["own"]).with_validator("1")).with_ttl(LEASE));
            }
            self.resume.notified().await;
            Ok(Loaded { found: Found::Unchanged, ttl: None })
        })
    }
}

#[tokio::test(start_paused = true)]
async fn revalidated_value_is_cached_unless_its_tag_was_invalidated_meanwhile() {
    for (tag, requests) in [("other", 2), ("own", 3)] {
        let origin = Arc::new(UnchangedLoader::default());
        let config = GroupConfig { stale_if_error: 60 * LEASE, ..GroupConfig::default() };
        let cluster = Cluster::of(1).loader(origin.clone()).config(&config).start().await;
        cluster.get(0, "k").await.unwrap();
        sleep(2 * LEASE).await;
        let get = cluster.spawn_get(0, "k");
        while origin.requests.load(Ordering::Relaxed) == 1 {
            tokio::task::yield_now().await;
        }
        cluster.groups[0].invalidate_tags(&[tag], TIMEOUT).await.unwrap();
        origin.resume.notify_one();
        assert_eq!(text(&get.await.unwrap().unwrap()), "v");
        assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "v");
        assert_eq!(origin.requests.load(Ordering::Relaxed), requests, "{tag}");
    }
}

/// An entry created before the invalidation must be dropped, even if a fast clock gave it a later timestamp.
#[tokio::test(start_paused = true)]
async fn entry_stamped_by_a_fast_clock_is_still_invalidated() {
    let cluster = Cluster::of(4).joining(3).start().await;
    let ahead = HybridTime::from_bits((cluster.nodes[0].clock().wall_ms() + 5_000) << 16);
    let owner = cluster.owner("k");
    cluster.nodes[owner].identity().observe(ahead).unwrap();
    cluster.groups[owner].put("k", tagged("v", &["t"]), None, Condition::Always, TIMEOUT).await.unwrap();
    let other = (owner + 1) % 3;
    assert!(cluster.nodes[other].identity().reading() < ahead);
    cluster.groups[other].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    for index in 0..3 {
        assert!(!has_value(&cluster, index, "k").await);
    }
}

/// A clock whose wall time is [`CLOCK_SKEW`] in the future.
struct SkewedClock(TokioClock);

const CLOCK_SKEW: Duration = Duration::from_secs(5);

impl Clock for SkewedClock {
    fn now(&self) -> Moment {
        self.0.now()
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms() + CLOCK_SKEW.as_millis() as u64
    }
}

/// Starts four serving nodes. The wall clock of node 1 runs ahead.
pub(super) async fn cluster_with_skewed_clock() -> Cluster {
    let (names, clock) = (names(5), TokioClock::new());
    let open = |node: &Node| node.open_group("g", GroupConfig::default(), None);
    let clock = |index| -> Arc<dyn Clock> { if index == 1 { Arc::new(SkewedClock(clock)) } else { Arc::new(clock) } };
    let (network, origin) = (FakeNetwork::with_claims(), FakeOrigin::new(1));
    let cluster = Cluster::with_clocks(&network, &names, origin, |_| members(&names), open, clock);
    let cluster = start_with_joiner(cluster).await;
    sleep(LEASE).await;
    cluster
}

/// A hot copy is stamped by its holder's clock, which may have advanced since other nodes last saw a timestamp from it.
#[tokio::test(start_paused = true)]
async fn hot_copy_stamped_by_a_fast_clock_is_still_invalidated() {
    let cluster = cluster_with_skewed_clock().await;
    let key = cluster.key_owned_by(0);
    put(&cluster, &key, &["t"]).await;
    make_hot(&cluster, &key, &[1]).await;
    cluster.groups[2].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    for index in 0..4 {
        assert!(!has_value(&cluster, index, &key).await, "at {index}");
    }
}

/// The owner grants the lease before it receives the invalidation mark. Judged by its age and the holder's wall clock,
/// the hot copy would look newer than the mark.
#[tokio::test(start_paused = true)]
async fn hot_copy_leased_during_invalidation_is_dropped_despite_clock_skew() {
    let cluster = cluster_with_skewed_clock().await;
    let key = cluster.key_owned_by(0);
    // This moves the owner's hybrid clock ahead of its wall clock, so its entries appear to have age zero.
    cluster.groups[2].invalidate_tags(&["other"], TIMEOUT).await.unwrap();
    put(&cluster, &key, &["t"]).await;
    make_hot(&cluster, &key, &[3]).await;
    let owner = cluster.withhold(0, |call| matches!(call, ControlCall::Raise { .. }));
    let grant_lease = async {
        sleep(LEASE / 2).await;
        owner.disable();
        assert!(has_value(&cluster, 1, &key).await);
        owner.deliver().await;
    };
    tokio::select! {
        _ = cluster.groups[2].invalidate_tags(&["t"], TIMEOUT) => panic!("the owner has not answered"),
        () = grant_lease => assert!(!has_value(&cluster, 1, &key).await),
    }
}

/// The holder reports its clock before the hot copy arrives, and receives the invalidation mark afterwards.
#[tokio::test(start_paused = true)]
async fn hot_copy_in_flight_while_clocks_are_collected_is_invalidated() {
    let cluster = cluster_with_skewed_clock().await;
    let (key, names) = (cluster.key_owned_by(0), names(4));
    put(&cluster, &key, &["t"]).await;
    // Make the key hot through node 3, so that the first response to node 1 carries a lease.
    make_hot(&cluster, &key, &[3]).await;
    cluster.network.hold_responses(&names[0]);
    let get = cluster.spawn_get(1, &key);
    run_ready_tasks().await;
    // Delay node 3's reply to the clock request.
    cluster.network.hold(&names[3]);
    let group = cluster.groups[2].clone();
    let invalidation = tokio::spawn(async move { group.invalidate_tags(&["t"], TIMEOUT).await });
    sleep(LEASE / 10).await;
    cluster.network.release_responses(&names[0]);
    assert!(get.await.unwrap().unwrap().value.is_some(), "the get started before the invalidation");
    assert_eq!(cluster.get(1, &key).await.unwrap().outcome, Outcome::Hit(Tier::Hot));
    cluster.network.release(&names[3]);
    invalidation.await.unwrap().unwrap();
    for index in 0..4 {
        assert!(!has_value(&cluster, index, &key).await, "at {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_nodes_can_invalidate_concurrently() {
    let cluster = Cluster::of(4).joining(3).start().await;
    for round in 0..20 {
        put(&cluster, "k", &["t"]).await;
        let [a, b] = [0, 1].map(|index| cluster.groups[index].invalidate_tags(&["t"], TIMEOUT));
        let (a, b) = tokio::join!(a, b);
        assert!(a.is_ok() && b.is_ok(), "round {round}");
        for index in 0..3 {
            assert!(!has_value(&cluster, index, "k").await, "round {round}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn duplicate_tags_are_accepted() {
    let cluster = Cluster::of(1).start().await;
    put(&cluster, "k", &["b"]).await;
    let start = Instant::now();
    cluster.groups[0].invalidate_tags(&["a", "b", "a"], TIMEOUT).await.unwrap();
    assert!(start.elapsed().is_zero());
    assert!(!has_value(&cluster, 0, "k").await);
}

/// With this many tags, some hash to the same invalidation mark.
#[tokio::test(start_paused = true)]
async fn concurrent_invalidations_of_the_same_tags_do_not_block_each_other() {
    let cluster = Cluster::of(4).joining(3).start().await;
    let mut tags: Vec<String> = (0..MARKS_AT_ONCE_MAX).map(|number| format!("t{number}")).collect();
    for tag in ["t0", "t500", "t999"] {
        put(&cluster, tag, &[tag]).await;
    }
    let start = Instant::now();
    let invalidations = (0..30).map(|number| {
        tags.rotate_left(31);
        let (group, tags) = (cluster.groups[number % 3].clone(), tags.clone());
        tokio::spawn(async move { group.invalidate_tags(&tags, TIMEOUT).await })
    });
    for invalidated in join_all(invalidations).await {
        invalidated.unwrap().unwrap();
    }
    assert!(start.elapsed().is_zero(), "no invalidation should back off and retry");
    for index in 0..3 {
        for key in ["t0", "t500", "t999"] {
            assert!(!has_value(&cluster, index, key).await, "{key} at {index}");
        }
    }
}

/// A loader that reads `state`, sleeps for [`LOAD_TIME`] and returns the state it read, tagged "own".
#[derive(Default)]
struct SlowLoader {
    state: AtomicUsize,
    requests: AtomicUsize,
}

const LOAD_TIME: Duration = Duration::from_millis(200);

impl Loader for SlowLoader {
    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            self.requests.fetch_add(1, Ordering::Relaxed);
            let state = self.state.load(Ordering::Relaxed);
            sleep(LOAD_TIME).await;
            Ok(Loaded::value(tagged(&state.to_string(), &["own"])))
        })
    }
}

async fn with_slow_origin() -> (Cluster, Arc<SlowLoader>) {
    let slow = Arc::new(SlowLoader::default());
    let loader: Arc<dyn Loader> = slow.clone();
    let network = FakeNetwork::with_claims();
    let cluster = Cluster::on_network(&network, 4, &GroupConfig::default(), FakeOrigin::new(1), Some(&loader));
    (start_with_joiner(cluster).await, slow)
}

#[tokio::test(start_paused = true)]
async fn frequent_invalidation_of_another_tag_does_not_prevent_caching() {
    let (cluster, slow) = with_slow_origin().await;
    let groups = cluster.groups.clone();
    let invalidations = tokio::spawn(async move {
        for group in groups[..3].iter().cycle() {
            group.invalidate_tags(&["other"], TIMEOUT).await.unwrap();
            sleep(LOAD_TIME / 2).await;
        }
    });
    for round in 0..100 {
        cluster.assert_read(0..3, "k", "0").await;
        assert_eq!(slow.requests.load(Ordering::Relaxed), 1, "in round {round}");
        sleep(LOAD_TIME / 7).await;
    }
    assert!(!invalidations.is_finished());
    invalidations.abort();
}

/// Gets arrive continuously, so invalidations race with loads, peer requests, responses and hot copies.
#[tokio::test(start_paused = true)]
async fn get_after_invalidation_never_returns_an_older_value() {
    let (cluster, slow) = with_slow_origin().await;
    // The origin's state as of the last acknowledged invalidation.
    let acknowledged = Arc::new(AtomicUsize::new(0));
    let (groups, last_acknowledged) = (cluster.groups.clone(), acknowledged.clone());
    let invalidations = tokio::spawn(async move {
        for pause in [1, 7, 2, 12, 3].into_iter().cycle() {
            let state = slow.state.fetch_add(1, Ordering::Relaxed) + 1;
            groups[state % 3].invalidate_tags(&["own"], TIMEOUT).await.unwrap();
            last_acknowledged.store(state, Ordering::Relaxed);
            sleep(pause * LOAD_TIME / 4).await;
        }
    });
    let mut gets = tokio::task::JoinSet::new();
    for number in 0..2_000 {
        let (group, state_min) = (cluster.groups[number % 3].clone(), acknowledged.load(Ordering::Relaxed));
        gets.spawn(async move {
            let answer = group.get("k", TIMEOUT).await.unwrap();
            let state: usize = text(&answer).parse().unwrap();
            assert!(state >= state_min, "get {number} returned {state} after {state_min}");
            answer.outcome
        });
        sleep(LOAD_TIME / 50).await;
    }
    let outcomes = gets.join_all().await;
    for tier in [Tier::Main, Tier::Hot] {
        assert!(outcomes.contains(&Outcome::Hit(tier)), "{tier:?}: expected hits between invalidations");
    }
    assert!(!invalidations.is_finished());
    invalidations.abort();
}

#[tokio::test(start_paused = true)]
async fn invalidation_is_indeterminate_if_a_member_is_unreachable() {
    let cluster = Cluster::of(4).joining(3).start().await;
    put(&cluster, "k", &["t"]).await;
    cluster.hold(1);
    let start = Instant::now();
    let error = cluster.groups[0].invalidate_tags(&["t"], Duration::from_secs(3)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Indeterminate);
    assert!(start.elapsed() <= Duration::from_secs(4));
    cluster.release(1);
    cluster.groups[0].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
}

/// A rejoining node fetches the invalidation marks before it serves a slot or a cached entry (T2).
#[tokio::test(start_paused = true)]
async fn rejoining_node_applies_the_invalidations_it_missed() {
    let network = FakeNetwork::with_claims();
    let config = GroupConfig { hot_lease: Duration::from_secs(60), ..GroupConfig::default() };
    let cluster = start_with_joiner(Cluster::on_network(&network, 3, &config, FakeOrigin::new(1), None)).await;
    sleep(config.hot_lease).await;
    put(&cluster, "k", &["t"]).await;
    make_hot(&cluster, "k", &[2]).await;
    // Partition node 2 and remove it from the other nodes' view during the invalidation.
    network.hold("n2");
    cluster.set_views(&[0, 1], &[0, 1]);
    cluster.groups[0].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    network.release("n2");
    cluster.change_views(&[0, 1], &cluster.members_with(&[(2, MemberState::Joining)]));
    sleep(Duration::from_secs(1)).await;
    cluster.settle_with_states(&[]).await;
    for index in 0..3 {
        assert!(!has_value(&cluster, index, "k").await, "at {index}");
    }
}

/// An invalidation must also reach a joining node that fetched the marks before they were raised (T1).
#[tokio::test(start_paused = true)]
async fn invalidation_waits_for_a_joining_node() {
    let cluster = Cluster::of(3).joining(2).start().await;
    let rest = [0, 1].map(|index| cluster.nodes[index].name().to_string());
    // The joining node fetches node 0's marks before it appears in node 0's view.
    cluster.change_views(&[0], &members(&rest));
    let service = cluster.nodes[0].service(Protocol::Grpc);
    let call = ControlCall::Marks { group: "g".into(), marks: Vec::new(), page: 0, since: HybridTime::default() };
    service.control(ControlMessage::new("n2".into(), 3, call)).await.unwrap();
    let group = cluster.groups[0].clone();
    let invalidation = tokio::spawn(async move { group.invalidate_all(TIMEOUT).await });
    sleep(Duration::from_secs(1)).await;
    assert!(!invalidation.is_finished(), "the joiner has not been notified");
    cluster.change_views(&[0], &cluster.members_with(&[(2, MemberState::Joining)]));
    invalidation.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalidation_does_not_wait_for_a_leaving_node_that_greeted_a_joiner() {
    let cluster = Cluster::of(3).joining(2).loading().start().await;
    cluster.set_views(&[1, 2], &[1, 2]);
    cluster.change_views(&[0], &cluster.members_with(&[(0, MemberState::Draining)]));
    sleep(LEASE).await;
    cluster.groups[2].invalidate_all(LEASE).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalidation_does_not_wait_for_a_node_that_has_joined_and_left() {
    let cluster = Cluster::of(3).joining(2).loading().start().await;
    cluster.set_views(&[0], &[0, 1]);
    let call = ControlCall::Marks { group: "g".into(), marks: Vec::new(), page: 0, since: HybridTime::default() };
    let request = ControlMessage::new("n2".into(), 3, call);
    cluster.nodes[0].service(Protocol::Grpc).control(request).await.unwrap();
    cluster.change_views(&[0], &cluster.members_with(&[(2, MemberState::Joining)]));
    cluster.set_views(&[0], &[0, 1]);
    cluster.groups[0].invalidate_all(LEASE).await.unwrap();
}

/// The new owner has raised its mark before it asks the previous owner, which has not.
#[tokio::test(start_paused = true)]
async fn entry_in_transit_from_the_previous_owner_is_not_served_after_its_invalidation() {
    let cluster = Cluster::of(3).joining(2).start().await;
    let joined = Cluster::of(3).start().await;
    let moves = |key: &String| cluster.owner(key) == 0 && joined.owner(key) == 2;
    let key = (0..).map(|number| format!("k{number}")).find(moves).unwrap();
    put(&cluster, &key, &["t"]).await;
    let _pages = HeldPages::of(&cluster, 0);
    cluster.set_states(&[]);
    sleep(Duration::from_millis(100)).await;
    let to = cluster.nodes[2].identity().next_version().reading();
    let raise = async |index: usize| {
        let call = ControlCall::Raise { group: "g".into(), marks: vec![Mark::Tag(Tag::of(b"t"))], to };
        let request = ControlMessage::new(cluster.nodes[1].name().clone(), 2, call);
        cluster.nodes[index].service(Protocol::Grpc).control(request).await.unwrap();
    };
    raise(2).await;
    cluster.network.hold_responses("n0");
    let _first = cluster.spawn_get(2, &key);
    run_ready_tasks().await;
    raise(0).await;
    let later = cluster.spawn_get(2, &key);
    run_ready_tasks().await;
    cluster.network.release_responses("n0");
    assert_eq!(later.await.unwrap().unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn invalidations_of_other_tags_remove_nothing_even_after_an_exchange_of_marks() {
    let cluster = Cluster::of(3).joining(2).start().await;
    let keys: Vec<String> = (0..1_000).map(|number| format!("user:{number}")).collect();
    for key in &keys {
        put(&cluster, key, &[key]).await;
    }
    let others: Vec<String> = (0..100_000).map(|number| format!("order:{number}")).collect();
    for tags in others.chunks(MARKS_AT_ONCE_MAX) {
        cluster.groups[0].invalidate_tags(tags, TIMEOUT).await.unwrap();
    }
    let restarted = cluster.restart(2, cluster.nodes[0].view().members().clone());
    let _group = restarted.open_group("g", GroupConfig::default(), None).unwrap();
    sleep(TIMEOUT).await;
    for key in &keys {
        assert!(has_value(&cluster, 0, key).await, "{key}");
    }

    let marks_from = async |page| {
        let call = ControlCall::Marks { group: "g".into(), marks: Vec::new(), page, since: HybridTime::default() };
        let request = ControlMessage::new(cluster.nodes[0].name().clone(), 1, call);
        match restarted.service(larder_core::stats::Protocol::Grpc).control(request).await.unwrap() {
            ControlReply::Marks(MarksPage { marks, next_page }) => (marks.len(), next_page),
            other => panic!("{other:?}"),
        }
    };
    let (mut count, mut page) = (0, Some(0));
    while let Some(first) = page {
        let (len, next) = marks_from(first).await;
        (count, page) = (count + len, next);
    }
    assert_eq!(count, others.len());
}
