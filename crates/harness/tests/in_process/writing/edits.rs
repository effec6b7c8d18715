//! Tests of edits: each takes effect at most once, on the value that a get would return (P9).

use bytes::Bytes;
use futures_util::FutureExt;
use larder_core::{
    Key,
    claim::ControlReply,
    internal::{Draft, EditOrder, Editor},
};

use crate::{
    edit_batches::{Replace, edit_at_owner, replace_here},
    *,
};

const LATENCY: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Appends its steps to the value, and returns the new value.
struct Append;

impl Editor for Append {
    fn name(&self) -> &'static str {
        "append"
    }

    fn apply(&self, steps: &[u8], drafts: &mut [Draft]) -> Result<Bytes, Error> {
        let draft = &mut drafts[0];
        let value = Bytes::from([draft.value().map_or(&[][..], |value| value), steps].concat());
        draft.update(value.clone().into());
        match steps {
            b"fail" => Err(Error::new(ErrorKind::VersionMismatch, "as requested")),
            b"panic" => panic!("as requested"),
            _ => Ok(value),
        }
    }
}

/// Starts the nodes, and returns a key of node 0 too.
async fn start(nodes: ClusterBuilder) -> (Cluster, String) {
    let cluster = nodes.latency(LATENCY).start().await;
    sleep(2 * SECOND).await;
    let key = cluster.key_owned_by(0);
    (cluster, key)
}

async fn single_node(editor: Arc<dyn Editor>) -> Cluster {
    let config = GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() };
    let cluster = Cluster::of(1).config(&config).start().await;
    cluster.nodes[0].add_editor(editor);
    cluster
}

fn to_key(key: &str) -> Key {
    Key::new(key.to_owned()).unwrap()
}

async fn increment(cluster: &Cluster, index: usize, key: &str) -> Result<i64, Error> {
    cluster.groups[index].increment(&to_key(key), 1, Some(MINUTE), TIMEOUT).await
}

async fn append(cluster: &Cluster, index: usize, key: &str, steps: &str) -> Result<Bytes, Error> {
    cluster.groups[index].edits().edit(&to_key(key), "append", steps.to_owned().into(), TIMEOUT).await
}

/// Sends `edits` from node 1 to the first key's owner.
async fn batch(
    cluster: &Cluster,
    editor: &'static str,
    edits: &[(&str, &[u8])],
) -> Vec<Option<Result<Bytes, ErrorKind>>> {
    edit_at_owner(&cluster.groups[1], editor, edits, EditOrder::Any, TIMEOUT).await
}

async fn ttl_at(cluster: &Cluster, index: usize, key: &str) -> Option<Duration> {
    let answer = cluster.get(index, key).await.unwrap();
    assert!(answer.value.is_some());
    answer.ttl_left
}

#[tokio::test(start_paused = true)]
async fn increments_count_exactly_even_beyond_a_full_write_queue() {
    let (cluster, key) = start(Cluster::of(4).joining(3)).await;
    cluster.put(0, &key, "0").await.unwrap();
    // The first increment waits for this copy's lease, so all others queue behind it.
    make_hot(&cluster, &key, &[3]).await;
    cluster.block(3);
    let sums = join_all((0..1_200).map(|number| increment(&cluster, number % 3, &key))).await;
    let mut sums: Vec<i64> = sums.into_iter().map(Result::unwrap).collect();
    sums.sort_unstable();
    assert!(sums.into_iter().eq(1..=1_200));
}

#[tokio::test(start_paused = true)]
async fn increments_count_exactly_across_a_join_and_a_drain() {
    let (cluster, _) = start(Cluster::of(4).joining(3)).await;
    let count = async |client: usize| {
        let key = format!("k{client}");
        for expected in 1..=60 {
            assert_eq!(increment(&cluster, (client + expected) % 4, &key).await.unwrap(), expected as i64);
            sleep(LATENCY).await;
        }
    };
    let move_slots = async {
        for states in [&[][..], &[(0, MemberState::Draining)]] {
            for index in 0..4 {
                sleep(5 * LATENCY).await;
                cluster.change_views(&[index], &cluster.members_with(states));
            }
            sleep(20 * LATENCY).await;
        }
    };
    tokio::join!(join_all((0..40).map(count)), move_slots);
}

#[tokio::test(start_paused = true)]
async fn new_owner_edits_a_value_that_has_not_arrived_yet() {
    let (cluster, _) = start(Cluster::of(4).joining(3)).await;
    let keys = numbered_keys(20);
    for key in &keys {
        cluster.put(0, key, "7").await.unwrap();
    }
    for key in &keys[10..] {
        make_hot(&cluster, key, &[3]).await;
    }
    (0..3).for_each(|index| cluster.filter(index).hold_pages());
    cluster.set_states(&[]);
    let moved: Vec<_> = keys.iter().filter(|key| cluster.owner(key) == 3).collect();
    assert!(keys[10..].contains(moved.last().unwrap()), "the new owner had a hot copy of a key");
    for sum in join_all(moved.iter().map(|key| increment(&cluster, 0, key))).await {
        assert_eq!(sum.unwrap(), 8);
    }
}

#[tokio::test(start_paused = true)]
async fn edit_revokes_hot_copies_and_keeps_the_expiry() {
    let (cluster, key) = start(Cluster::of(4).joining(3)).await;
    increment(&cluster, 0, &key).await.unwrap();
    let expiry = Instant::now() + MINUTE;
    make_hot(&cluster, &key, &[1, 2]).await;
    assert_eq!(ttl_at(&cluster, 1, &key).await, Some(expiry - Instant::now()), "of a hot copy");
    increment(&cluster, 1, &key).await.unwrap();
    cluster.assert_read(0..3, &key, "2").await;
    assert_eq!(ttl_at(&cluster, 3, &key).await, Some(expiry - Instant::now()));
}

#[tokio::test(start_paused = true)]
async fn explicit_ttl_is_exact_and_overrides_the_groups() {
    let config = GroupConfig { ttl: Some(MINUTE), ttl_jitter: 0.5, stale_if_error: MINUTE, ..GroupConfig::default() };
    let (cluster, key) = start(Cluster::of(3).config(&config)).await;
    let set_ttl = async |ttl| cluster.groups[1].set_ttl(&to_key(&key), ttl, TIMEOUT).await.unwrap();
    assert!(!set_ttl(Some(MINUTE)).await);
    assert_eq!(cluster.groups[1].increment(&to_key(&key), -5, None, TIMEOUT).await.unwrap(), -5);
    assert!((MINUTE / 2..MINUTE).contains(&ttl_at(&cluster, 0, &key).await.unwrap()));
    for ttl in [None, Some(2 * MINUTE)] {
        assert!(set_ttl(ttl).await);
        assert_eq!(ttl_at(&cluster, 0, &key).await, ttl);
    }
    sleep(2 * MINUTE).await;
    assert_eq!(increment(&cluster, 1, &key).await.unwrap(), 1, "an expired counter starts again");
    assert!(set_ttl(Some(Duration::ZERO)).await && !set_ttl(None).await);
    cluster.groups[1].put(&key, "v".into(), Some(MINUTE), Condition::Always, TIMEOUT).await.unwrap();
    assert_eq!(ttl_at(&cluster, 0, &key).await, Some(MINUTE));
}

#[tokio::test(start_paused = true)]
async fn edit_starts_over_if_the_key_expires_before_the_commit() {
    let (cluster, key) = start(Cluster::of(3)).await;
    cluster.groups[0].increment(&to_key(&key), 7, Some(500 * LATENCY), TIMEOUT).await.unwrap();
    make_hot(&cluster, &key, &[1]).await;
    cluster.block(1);
    assert_eq!(increment(&cluster, 0, &key).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn updated_value_does_not_outlive_an_overlapping_invalidation() {
    let (cluster, key) = start(Cluster::of(3)).await;
    let value = Value::from("7").with_tag_list(many_tags_ending_in("t"));
    cluster.groups[0].put(&key, value, None, Condition::Always, TIMEOUT).await.unwrap();
    let filter = cluster.withhold(0, |call| matches!(call, ControlCall::Raise { .. }));
    let group = cluster.groups[1].clone();
    tokio::spawn(async move { group.invalidate_tags(&["t"], TIMEOUT).await });
    sleep(50 * LATENCY).await;
    assert_eq!(increment(&cluster, 0, &key).await.unwrap(), 8);
    filter.deliver().await;
    assert_eq!(cluster.get(0, &key).await.unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn edit_whose_reply_is_lost_is_not_repeated() {
    let (cluster, key) = start(Cluster::of(3)).await;
    let lose_reply = async || {
        let _held = cluster.filter(0).hold_next_reply(|reply| matches!(reply, ControlReply::Edit(_)));
        sleep(10 * LATENCY).await;
        cluster.break_connections(0);
    };
    let ((), sum) = tokio::join!(lose_reply(), increment(&cluster, 1, &key));
    assert_eq!(sum.unwrap_err().kind(), ErrorKind::Indeterminate);
    cluster.assert_read(0..2, &key, "1").await;
    let edits = [(&*key, &1_i64.to_be_bytes()[..])];
    let ((), results) = tokio::join!(lose_reply(), batch(&cluster, "larder.increment", &edits));
    assert_eq!(results, [Some(Err(ErrorKind::Indeterminate))]);
    cluster.assert_read(0..1, &key, "2").await;
}

#[tokio::test(start_paused = true)]
async fn owner_skips_the_edits_of_a_batch_that_would_wait_or_fail() {
    let (cluster, _) = start(Cluster::of(3)).await;
    cluster.nodes.iter().for_each(|node| node.add_editor(Arc::new(Append)));
    let keys = cluster.keys_owned_by(0, 6);
    let (own_key, large) = (cluster.key_owned_by(1), vec![b'x'; 40 << 10]);
    cluster.put(0, &keys[1], "hot").await.unwrap();
    make_hot(&cluster, &keys[1], &[2]).await;
    let steps = [&b"a"[..], b"b", b"fail", &large, &large, b"c", b"d"];
    let edits = Vec::from_iter(keys.iter().chain([&own_key]).map(String::as_str).zip(steps));
    let results = batch(&cluster, "append", &edits).await;
    // The second large result would not fit into the reply.
    let has_run = [true, false, false, true, false, true, false];
    for (((key, steps), result), has_run) in edits.into_iter().zip(results).zip(has_run) {
        let expected = has_run.then(|| Bytes::copy_from_slice(steps));
        assert_eq!(result, expected.clone().map(Ok), "{key}");
        let value = cluster.get(0, key).await.unwrap().value.map(|value| value.to_bytes());
        assert_eq!(value, if key == keys[1] { Some("hot".into()) } else { expected }, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn ordered_batch_ends_with_the_first_edit_that_is_skipped() {
    let (cluster, key) = start(Cluster::of(3)).await;
    cluster.nodes[0].add_editor(Arc::new(Append));
    let edits = [(&*key, &b"a"[..]), (&key, b"b"), (&key, b"fail"), (&key, b"c")];
    let outcomes = edit_at_owner(&cluster.groups[1], "append", &edits, EditOrder::AsGiven, TIMEOUT).await;
    assert_eq!(outcomes, [Some(Ok("a".into())), Some(Ok("ab".into())), None]);
    cluster.assert_read(0..1, &key, "ab").await;
}

/// Takes 15 ms of paused time.
struct Slow;

impl Editor for Slow {
    fn name(&self) -> &'static str {
        "slow"
    }

    fn apply(&self, _: &[u8], _: &mut [Draft]) -> Result<Bytes, Error> {
        tokio::time::advance(Duration::from_millis(15)).now_or_never();
        Ok(Bytes::new())
    }
}

#[tokio::test(start_paused = true)]
async fn owner_skips_the_rest_of_a_slow_batch() {
    let (cluster, key) = start(Cluster::of(3)).await;
    cluster.nodes[0].add_editor(Arc::new(Slow));
    let done = || Some(Ok(Bytes::new()));
    assert_eq!(batch(&cluster, "slow", &[(&*key, &[][..]); 4]).await, [done(), done(), None, None]);
}

#[tokio::test(start_paused = true)]
async fn batch_has_no_effect_at_an_older_or_unreachable_owner() {
    let (cluster, key) = start(Cluster::of(3)).await;
    let edits = [(&*key, &1_i64.to_be_bytes()[..])];
    cluster.withhold(0, |call| matches!(call, ControlCall::Edit(_))).reject();
    assert_eq!(batch(&cluster, "larder.increment", &edits).await, [None]);
    cluster.block(0);
    assert_eq!(batch(&cluster, "larder.increment", &edits).await, [None]);
}

#[tokio::test(start_paused = true)]
async fn caller_that_stops_polling_does_not_block_the_key() {
    let (cluster, key) = start(Cluster::of(3)).await;
    cluster.put(0, &key, "0").await.unwrap();
    make_hot(&cluster, &key, &[1]).await;
    let mut stalled = Box::pin(increment(&cluster, 0, &key));
    assert!(stalled.as_mut().now_or_never().is_none());
    assert_eq!(increment(&cluster, 2, &key).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn failed_edit_changes_nothing() {
    let (cluster, key) =
        start(Cluster::of(3).config(&GroupConfig { value_len_max: 32, ..GroupConfig::default() })).await;
    assert!(append(&cluster, 0, &key, "x").await.unwrap_err().message().contains("add_editor"));
    cluster.nodes.iter().for_each(|node| node.add_editor(Arc::new(Append)));
    for index in [0, 1] {
        for value in ["9223372036854775807", "", "007", "+1", "-0", "1.5", "v"] {
            cluster.put(0, &key, value).await.unwrap();
            assert!(increment(&cluster, index, &key).await.unwrap_err().is_invalid(), "{value}");
        }
        assert_eq!(append(&cluster, index, &key, "fail").await.unwrap_err().message(), "as requested");
        assert!(append(&cluster, index, &key, "panic").await.unwrap_err().is_invalid());
        assert!(append(&cluster, index, &key, &"x".repeat(32)).await.unwrap_err().is_too_large());
        cluster.assert_read(0..3, &key, "v").await;
    }
    let loading = Cluster::of(1).loading().start().await;
    assert!(increment(&loading, 0, "k").await.unwrap_err().message().contains("has an origin"));
}

#[tokio::test(start_paused = true)]
async fn requesters_edit_exactly_for_an_owner_without_the_editor() {
    let (cluster, key) =
        start(Cluster::of(3).config(&GroupConfig { ttl: Some(MINUTE), ..GroupConfig::default() })).await;
    cluster.nodes[1..].iter().for_each(|node| node.add_editor(Arc::new(Append)));
    let values = join_all((0..300).map(|number| append(&cluster, 1 + number % 2, &key, "x"))).await;
    let mut lens: Vec<usize> = values.into_iter().map(|value| value.unwrap().len()).collect();
    lens.sort_unstable();
    assert!(lens.into_iter().eq(1..=300));
    for ttl in [None, Some(2 * MINUTE)] {
        cluster.groups[0].set_ttl(&to_key(&key), ttl, TIMEOUT).await.unwrap();
        append(&cluster, 1, &key, "x").await.unwrap();
        assert_eq!(ttl_at(&cluster, 0, &key).await, ttl.map(|ttl| ttl - 2 * LATENCY));
    }
}

#[tokio::test(start_paused = true)]
async fn edit_with_results_too_large_for_a_reply_is_applied_once() {
    let (cluster, key) = start(Cluster::of(3)).await;
    cluster.nodes.iter().for_each(|node| node.add_editor(Arc::new(Append)));
    let steps = "x".repeat(1 << 20);
    assert!(append(&cluster, 1, &key, &steps).await.unwrap() == steps);
    assert!(text(&cluster.get(0, &key).await.unwrap()) == steps);
}

#[tokio::test(start_paused = true)]
async fn edits_beyond_their_share_of_a_link_wait() {
    let (cluster, key) = start(Cluster::of(3)).await;
    let filter = cluster.withhold(0, |call| matches!(call, ControlCall::Edit(_)));
    filter.take_call_count();
    let free_link = async {
        sleep(10 * LATENCY).await;
        filter.disable();
        cluster.break_connections(0);
        filter.take_call_count()
    };
    let (_, sent) = tokio::join!(join_all((0..2_100).map(|_| increment(&cluster, 1, &key))), free_link);
    assert_eq!(sent, 2_048);
}

/// Keeps its thread busy for a millisecond, and counts its runs.
#[derive(Default)]
struct Spin(AtomicUsize);

impl Editor for Spin {
    fn name(&self) -> &'static str {
        "spin"
    }

    fn apply(&self, _: &[u8], _: &mut [Draft]) -> Result<Bytes, Error> {
        let end = Instant::now() + Duration::from_millis(1);
        while Instant::now() < end {}
        self.0.fetch_add(1, Relaxed);
        Ok(Bytes::new())
    }
}

#[tokio::test]
async fn other_tasks_overtake_a_backlog_of_slow_edits() {
    let spin = Arc::new(Spin::default());
    let cluster = single_node(spin.clone()).await;
    let edits = cluster.groups[0].edits();
    let edit = async |key: String| edits.edit(&to_key(&key), "spin", Bytes::new(), MINUTE).await.unwrap();
    let other_task = async { tokio::spawn(async move { spin.0.load(Relaxed) }).await.unwrap() };
    let edits = tokio::task::unconstrained(join_all(numbered_keys(100).into_iter().map(edit)));
    let (_, runs_before) = tokio::join!(edits, other_task);
    assert!(runs_before < 100);
}

#[tokio::test(start_paused = true)]
async fn slow_edits_in_place_share_the_limit_of_editors_and_leave_the_rest_to_the_queue() {
    let cluster = single_node(Arc::new(Append)).await;
    let edit = async |key: String| {
        let slow = Replace { run_time: Duration::from_millis(1), ..Replace::new(&key, "v") };
        replace_here(&cluster.groups[0], &mut [slow]).await
    };
    let outcomes = tokio::task::unconstrained(join_all(numbered_keys(30).into_iter().map(edit))).await;
    assert_eq!(outcomes.iter().flatten().flatten().count(), 16);
}

#[tokio::test]
async fn edit_that_outlasts_its_deadline_has_no_effect() {
    let cluster = single_node(Arc::new(Append)).await;
    let error = cluster.groups[0].edits().edit(&to_key("k"), "append", "a".into(), Duration::ZERO).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert_eq!(append(&cluster, 0, "k", "b").await.unwrap(), "b");
}
