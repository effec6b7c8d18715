//! Invalidating a tag or a whole group takes effect on every node, including nodes that join later (T1, T2).

use futures_util::FutureExt;
use larder_core::{
    Found,
    claim::{ControlMessage, ControlReply},
    group::MARKS_AT_ONCE_MAX,
    internal::MarksPage,
    store::{Mark, Tag},
    version::HybridTime,
};

use super::corrected_clocks::{timestamp_ahead, with_own_clock};
use crate::*;

const LEASE: Duration = Duration::from_secs(1);
const LOAD_TIME: Duration = Duration::from_millis(200);

pub(super) fn tagged(value: &str, tags: &[&str]) -> Value {
    Value::from(value.to_owned()).with_tag_list(TagList::from_names(tags).unwrap())
}

pub(super) async fn put(cluster: &Cluster, key: &str, tags: &[&str]) {
    cluster.groups[0].put(key, tagged("v", tags), None, Condition::Always, TIMEOUT).await.unwrap();
}

pub(super) async fn has_value(cluster: &Cluster, index: usize, key: &str) -> bool {
    cluster.get(index, key).await.unwrap().value.is_some()
}

/// Hands a control call to a node, in the name of another one.
pub(crate) async fn deliver(cluster: &Cluster, from: usize, to: usize, call: ControlCall) -> ControlReply {
    let sender = &cluster.nodes[from];
    let request = ControlMessage::new(sender.name().clone(), sender.identity().incarnation(), call);
    cluster.nodes[to].service(Protocol::Grpc).control(request).await.unwrap()
}

fn fetch_marks(page: u16) -> ControlCall {
    ControlCall::Marks { group: "g".into(), marks: Vec::new(), page, since: HybridTime::default() }
}

/// Asserts that no node has a value for `key`.
async fn assert_gone(cluster: &Cluster, key: &str) {
    for index in 0..cluster.nodes.len() {
        assert!(!has_value(cluster, index, key).await, "{key} at {index}");
    }
}

/// Raises marks that share their number with the tag `name`, as one in 4,096 does, and lets the nodes make a pass.
async fn raise_neighbours(cluster: &Cluster, nodes: &[usize], name: &str, fingerprints: std::ops::Range<u32>) {
    let marks = fingerprints.map(|bits| Mark::Tag(Tag::of(name.as_bytes()).with_fingerprint(!bits))).collect();
    let call =
        ControlCall::Raise { group: "g".into(), marks, to: cluster.nodes[0].identity().next_version().reading() };
    for index in nodes {
        deliver(cluster, 1 - index, *index, call.clone()).await;
        cluster.groups[*index].parts().sweep(0);
    }
    sleep(2 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn other_tags_remove_no_entry_unless_they_come_faster_than_the_passes() {
    let cluster = Cluster::of(2).start().await;
    let [kept, invalidated] = cluster.keys_owned_by(0, 2).try_into().unwrap();
    put(&cluster, &kept, &["kept"]).await;
    put(&cluster, &invalidated, &["invalidated"]).await;
    cluster.groups[0].invalidate_tags(&["invalidated"], TIMEOUT).await.unwrap();
    for round in 1..=25 {
        for name in ["kept", "invalidated"] {
            raise_neighbours(&cluster, &[0], name, 40 * round..40 * (round + 1)).await;
        }
    }
    assert_gone(&cluster, &invalidated).await;
    assert_eq!((has_value(&cluster, 0, &kept).await, cluster.groups[0].cache().mark_overflows()), (true, 0));

    raise_neighbours(&cluster, &[0], "kept", 2_000..2_200).await;
    assert_gone(&cluster, &kept).await;
    assert!(cluster.groups[0].cache().mark_overflows() > 0);
}

#[tokio::test(start_paused = true)]
async fn exchange_removes_older_entries_only_from_a_node_that_has_missed_forgotten_marks() {
    for (missed_rounds, is_kept) in [(0, true), (3, false), (5, false)] {
        let cluster = Cluster::of(2).start().await;
        let key = cluster.key_owned_by(0);
        put(&cluster, &key, &["tag"]).await;
        for round in 1..=10 + missed_rounds {
            let nodes = if round <= 10 { &[0, 1][..] } else { &[1] };
            raise_neighbours(&cluster, nodes, "tag", 40 * round..40 * (round + 1)).await;
        }
        let mut marks = Vec::new();
        for node in [0, 1, 0] {
            let call = ControlCall::Marks { group: "g".into(), marks, page: 0, since: HybridTime::default() };
            let ControlReply::Marks(page) = deliver(&cluster, 1 - node, node, call).await else { panic!() };
            marks = page.marks;
        }
        assert_eq!(has_value(&cluster, 0, &key).await, is_kept, "{missed_rounds}");
    }
}

#[tokio::test(start_paused = true)]
async fn tag_invalidation_drops_only_tagged_entries_on_every_node() {
    let cluster = Cluster::of(3).start().await;
    for number in 0..30 {
        put(&cluster, &format!("shoe{number}"), &["shoes", "de"]).await;
        put(&cluster, &format!("hat{number}"), &["hats"]).await;
    }
    cluster.groups[1].invalidate_tags(&["shoes", "none"], TIMEOUT).await.unwrap();
    for number in 0..30 {
        assert_gone(&cluster, &format!("shoe{number}")).await;
        cluster.assert_read(0..3, &format!("hat{number}"), "v").await;
    }
    put(&cluster, "shoe0", &["shoes"]).await;
    assert!(has_value(&cluster, 2, "shoe0").await, "a put after the invalidation must survive");
    cluster.groups[2].invalidate_all(TIMEOUT).await.unwrap();
    assert_gone(&cluster, "shoe0").await;
    assert_gone(&cluster, "hat0").await;
}

#[tokio::test(start_paused = true)]
async fn last_of_many_tags_invalidates_an_entry_and_its_hot_copy() {
    let cluster = Cluster::of(3).start().await;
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
    let cluster = Cluster::of(3).loading().start().await;
    sleep(LEASE).await;
    let (owner, requester) = (cluster.owner("k"), cluster.third_node("k"));
    let early = get_at_gate(&cluster, owner, "k").await;
    cluster.origin.change("k");
    cluster.groups[owner].invalidate_many(&["k"], TIMEOUT).await.unwrap();
    cluster.origin.let_through(4);
    assert_eq!(text(&early.await.unwrap().unwrap()), "k=0");
    assert_eq!(cluster.read(owner, "k").await, some("k=1"));

    cluster.origin.change("k");
    cluster.groups[owner].invalidate_many(&["k"], TIMEOUT).await.unwrap();
    assert_eq!(cluster.read(owner, "k").await, some("k=2"));

    make_hot(&cluster, "k", &[requester]).await;
    cluster.origin.change("k");
    cluster.groups[owner].invalidate_many(&["k"], TIMEOUT).await.unwrap();
    assert_eq!(cluster.read(requester, "k").await, some("k=3"));
}

/// The load may have read its value before the invalidation.
#[tokio::test(start_paused = true)]
async fn in_flight_load_is_neither_cached_nor_joined_after_invalidation() {
    let cluster = Cluster::of(3).loading().start().await;
    let (owner, third) = (cluster.owner("k"), cluster.third_node("k"));
    let early = get_at_gate(&cluster, third, "k").await;
    cluster.origin.change("k");
    cluster.groups[cluster.stand_in("k")].invalidate_all(TIMEOUT).await.unwrap();
    let late = [owner, third].map(|index| cluster.spawn_get(index, "k"));
    cluster.origin.wait_for_requests(2).await;
    cluster.origin.let_through(2);
    assert_eq!(text(&early.await.unwrap().unwrap()), "k=0");
    assert_all_return(late, "k=1").await;
    assert_eq!(cluster.read(owner, "k").await, some("k=1"));
}

#[tokio::test(start_paused = true)]
async fn in_flight_load_is_cached_if_none_of_its_tags_was_invalidated() {
    let cluster = Cluster::of(3).loading().start().await;
    let owner = cluster.owner("k");
    let get = get_at_gate(&cluster, owner, "k").await;
    cluster.groups[cluster.third_node("k")].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    cluster.origin.let_through(1);
    get.await.unwrap().unwrap();
    assert_eq!(cluster.get(owner, "k").await.unwrap().outcome, Outcome::Hit(Tier::Main));
}

/// The key may have been created, with that tag, after the origin looked it up.
#[tokio::test(start_paused = true)]
async fn not_found_is_not_cached_if_any_tag_was_invalidated_during_the_load() {
    let cluster = Cluster::of(3).loading().start().await;
    let owner = cluster.owner("missing");
    let get = get_at_gate(&cluster, owner, "missing").await;
    cluster.groups[owner].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    cluster.origin.let_through(2);
    assert!(get.await.unwrap().unwrap().value.is_none());
    assert!(!has_value(&cluster, owner, "missing").await);
    assert_eq!(cluster.origin.requests(), 2);
}

/// Counts its requests. `script` gets each one with its number, and returns the time that it takes and its result.
struct ScriptedLoader<Script> {
    requests: Arc<AtomicUsize>,
    script: Script,
}

impl<Script: Fn(usize, LoadRequest) -> (Duration, Loaded) + Send + Sync + 'static> Loader for ScriptedLoader<Script> {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        let (time, loaded) = (self.script)(self.requests.fetch_add(1, Relaxed), request);
        Box::pin(sleep(time).map(|()| Ok(loaded)))
    }
}

/// Starts the nodes with a [`ScriptedLoader`], and returns its count of requests too.
async fn with_script(
    nodes: ClusterBuilder,
    script: impl Fn(usize, LoadRequest) -> (Duration, Loaded) + Send + Sync + 'static,
) -> (Cluster, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let loader = Arc::new(ScriptedLoader { requests: requests.clone(), script });
    (nodes.loader(loader).start().await, requests)
}

#[tokio::test(start_paused = true)]
async fn slow_load_does_not_overwrite_the_result_of_a_later_load() {
    let script = |number, _| match number {
        0 => (10 * LOAD_TIME, Loaded::value("old")),
        _ => (LOAD_TIME, Loaded::value("new")),
    };
    let (cluster, requests) = with_script(Cluster::of(1), script).await;
    let early = cluster.spawn_get(0, "k");
    sleep(LOAD_TIME).await;
    cluster.groups[0].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    assert_eq!(cluster.read(0, "k").await, some("new"), "must not join the earlier load");
    assert_all_return([early], "old").await;
    assert_eq!(cluster.read(0, "k").await, some("new"));
    assert_eq!(requests.load(Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn revalidated_value_is_cached_unless_its_tag_was_invalidated_meanwhile() {
    let script = |_, request: LoadRequest| match request.previous {
        None => (Duration::ZERO, Loaded::value(tagged("v", &["own"]).with_validator("1")).with_ttl(LEASE)),
        Some(_) => (LOAD_TIME, Loaded { found: Found::Unchanged, ttl: None }),
    };
    for (tag, expected) in [("other", 2), ("own", 3)] {
        let config = GroupConfig { stale_if_error: 60 * LEASE, ..GroupConfig::default() };
        let (cluster, requests) = with_script(Cluster::of(1).config(&config), script).await;
        cluster.get(0, "k").await.unwrap();
        sleep(2 * LEASE).await;
        let get = cluster.spawn_get(0, "k");
        wait_until(LOAD_TIME, || requests.load(Relaxed) == 2).await;
        cluster.groups[0].invalidate_tags(&[tag], TIMEOUT).await.unwrap();
        assert_all_return([get], "v").await;
        assert_eq!(cluster.read(0, "k").await, some("v"));
        assert_eq!(requests.load(Relaxed), expected, "{tag}");
    }
}

/// An entry created before the invalidation must be dropped, even if a fast clock gave it a later timestamp.
#[tokio::test(start_paused = true)]
async fn entry_stamped_by_a_fast_clock_is_still_invalidated() {
    let cluster = Cluster::of(3).start().await;
    sleep(LEASE).await;
    let ahead = timestamp_ahead(&cluster, 5_000);
    let owner = cluster.owner("k");
    cluster.nodes[owner].identity().observe(ahead).unwrap();
    cluster.groups[owner].put("k", tagged("v", &["t"]), None, Condition::Always, TIMEOUT).await.unwrap();
    let other = (owner + 1) % 3;
    assert!(cluster.nodes[other].identity().reading() < ahead);
    cluster.groups[other].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    assert_gone(&cluster, "k").await;
}

/// Starts four nodes. The wall clock of node 1 is five seconds ahead.
pub(super) async fn cluster_with_skewed_clock() -> Cluster {
    let (nodes, clock) = with_own_clock(Cluster::of(4), 1);
    clock.set_error(5);
    let cluster = nodes.start().await;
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
    assert_gone(&cluster, &key).await;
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
    let key = cluster.key_owned_by(0);
    put(&cluster, &key, &["t"]).await;
    // Make the key hot through node 3, so that the first response to node 1 carries a lease.
    make_hot(&cluster, &key, &[3]).await;
    cluster.filter(0).hold_responses();
    let get = cluster.spawn_get(1, &key);
    run_ready_tasks().await;
    // Delay node 3's reply to the clock request.
    cluster.hold(3);
    let group = cluster.groups[2].clone();
    let invalidation = tokio::spawn(async move { group.invalidate_tags(&["t"], TIMEOUT).await });
    sleep(LEASE / 10).await;
    cluster.filter(0).release_responses();
    assert!(get.await.unwrap().unwrap().value.is_some(), "the get started before the invalidation");
    assert_eq!(cluster.get(1, &key).await.unwrap().outcome, Outcome::Hit(Tier::Hot));
    cluster.release(3);
    invalidation.await.unwrap().unwrap();
    assert_gone(&cluster, &key).await;
}

#[tokio::test(start_paused = true)]
async fn two_nodes_can_invalidate_concurrently() {
    let cluster = Cluster::of(3).start().await;
    for round in 0..20 {
        put(&cluster, "k", &["t"]).await;
        let [a, b] = [0, 1].map(|index| cluster.groups[index].invalidate_tags(&["t"], TIMEOUT));
        let (a, b) = tokio::join!(a, b);
        assert!(a.is_ok() && b.is_ok(), "round {round}");
        assert_gone(&cluster, "k").await;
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
    let cluster = Cluster::of(3).start().await;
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
    for key in ["t0", "t500", "t999"] {
        assert_gone(&cluster, key).await;
    }
}

/// The origin's values have the tag `own`, and are its `state` from the start of their loads.
async fn with_slow_origin(state: Arc<AtomicUsize>) -> (Cluster, Arc<AtomicUsize>) {
    let value = move || tagged(&state.load(Relaxed).to_string(), &["own"]);
    with_script(Cluster::of(3), move |_, _| (LOAD_TIME, Loaded::value(value()))).await
}

#[tokio::test(start_paused = true)]
async fn frequent_invalidation_of_another_tag_does_not_prevent_caching() {
    let (cluster, requests) = with_slow_origin(Arc::default()).await;
    let groups = cluster.groups.clone();
    let invalidations = tokio::spawn(async move {
        for group in groups.iter().cycle() {
            group.invalidate_tags(&["other"], TIMEOUT).await.unwrap();
            sleep(LOAD_TIME / 2).await;
        }
    });
    for round in 0..100 {
        cluster.assert_read(0..3, "k", "0").await;
        assert_eq!(requests.load(Relaxed), 1, "in round {round}");
        sleep(LOAD_TIME / 7).await;
    }
    assert!(!invalidations.is_finished());
    invalidations.abort();
}

/// Gets arrive continuously, so invalidations race with loads, peer requests, responses and hot copies.
#[tokio::test(start_paused = true)]
async fn get_after_invalidation_never_returns_an_older_value() {
    let origin_state = Arc::new(AtomicUsize::new(0));
    let (cluster, _) = with_slow_origin(origin_state.clone()).await;
    // The origin's state as of the last acknowledged invalidation.
    let acknowledged = Arc::new(AtomicUsize::new(0));
    let (groups, last_acknowledged) = (cluster.groups.clone(), acknowledged.clone());
    let invalidations = tokio::spawn(async move {
        for pause in [1, 7, 2, 12, 3].into_iter().cycle() {
            let state = origin_state.fetch_add(1, Relaxed) + 1;
            groups[state % 3].invalidate_tags(&["own"], TIMEOUT).await.unwrap();
            last_acknowledged.store(state, Relaxed);
            sleep(pause * LOAD_TIME / 4).await;
        }
    });
    let mut gets = tokio::task::JoinSet::new();
    for number in 0..2_000 {
        let (group, state_min) = (cluster.groups[number % 3].clone(), acknowledged.load(Relaxed));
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
    let cluster = Cluster::of(3).start().await;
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
    let config = GroupConfig { hot_lease: Duration::from_secs(10), ..GroupConfig::default() };
    let cluster = Cluster::of(3).joining(2).config(&config).start().await;
    sleep(config.hot_lease).await;
    put(&cluster, "k", &["t"]).await;
    make_hot(&cluster, "k", &[2]).await;
    // Partition node 2 and remove it from the other nodes' view during the invalidation.
    cluster.hold(2);
    cluster.set_views(&[0, 1], &[0, 1]);
    cluster.groups[0].invalidate_tags(&["t"], TIMEOUT).await.unwrap();
    cluster.release(2);
    cluster.change_views(&[0, 1], &cluster.members_with(&[(2, MemberState::Joining)]));
    sleep(Duration::from_secs(1)).await;
    cluster.settle_with_states(&[]).await;
    assert_gone(&cluster, "k").await;
}

/// An invalidation must also reach a joining node that fetched the marks before they were raised (T1).
#[tokio::test(start_paused = true)]
async fn invalidation_waits_for_a_joining_node() {
    let cluster = Cluster::of(3).joining(2).start().await;
    // The joining node fetches node 0's marks before it appears in node 0's view.
    cluster.set_views(&[0], &[0, 1]);
    deliver(&cluster, 2, 0, fetch_marks(0)).await;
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
    deliver(&cluster, 2, 0, fetch_marks(0)).await;
    cluster.change_views(&[0], &cluster.members_with(&[(2, MemberState::Joining)]));
    cluster.set_views(&[0], &[0, 1]);
    cluster.groups[0].invalidate_all(LEASE).await.unwrap();
}

/// The new owner has raised its mark before it asks the previous owner, which has not.
#[tokio::test(start_paused = true)]
async fn entry_in_transit_from_the_previous_owner_is_not_served_after_its_invalidation() {
    let cluster = Cluster::of(3).joining(2).start().await;
    let key = placement_among(3).key_on(2, 0);
    put(&cluster, &key, &["t"]).await;
    cluster.filter(0).hold_pages();
    cluster.set_states(&[]);
    sleep(Duration::from_millis(100)).await;
    let to = cluster.nodes[2].identity().next_version().reading();
    let raise = || ControlCall::Raise { group: "g".into(), marks: vec![Mark::Tag(Tag::of(b"t"))], to };
    deliver(&cluster, 1, 2, raise()).await;
    cluster.filter(0).hold_responses();
    let _first = cluster.spawn_get(2, &key);
    run_ready_tasks().await;
    deliver(&cluster, 1, 0, raise()).await;
    let later = cluster.spawn_get(2, &key);
    run_ready_tasks().await;
    cluster.filter(0).release_responses();
    assert_eq!(later.await.unwrap().unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn invalidations_of_other_tags_remove_nothing_even_after_an_exchange_of_marks() {
    let mut cluster = Cluster::of(3).joining(2).start().await;
    let keys: Vec<String> = (0..1_000).map(|number| format!("user:{number}")).collect();
    for key in &keys {
        put(&cluster, key, &[key]).await;
    }
    let others: Vec<String> = (0..100_000).map(|number| format!("order:{number}")).collect();
    for tags in others.chunks(MARKS_AT_ONCE_MAX) {
        cluster.groups[0].invalidate_tags(tags, TIMEOUT).await.unwrap();
    }
    cluster.restart(2, &cluster.members_with(&[(2, MemberState::Joining)]));
    sleep(TIMEOUT).await;
    for key in &keys {
        assert!(has_value(&cluster, 0, key).await, "{key}");
    }

    let mut count = 0;
    let mut page = Some(0);
    while let Some(first) = page {
        let reply = deliver(&cluster, 0, 2, fetch_marks(first)).await;
        let ControlReply::Marks(MarksPage { marks, next_page }) = reply else { panic!("{reply:?}") };
        count += marks.len();
        page = next_page;
    }
    assert_eq!(count, others.len());
}
