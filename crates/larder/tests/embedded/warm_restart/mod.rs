//! Tests that a single node keeps its entries through a clean stop, and never gets back one that was removed.

mod members;

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder::{
    ByteSize, CacheLayer, ErrorKind, LoadError, Node, NodeBuilder,
    core::{
        Moment, Reuse,
        changes::{ChangeFeed, Changes},
    },
    origin::{behind::Behind, journal::JournalConfig},
    setup::{Clock, Policy, SystemClock},
    untyped::{Change, Group, GroupBuilder, Key, TagList, Value, loader_fn, store_fn},
};
use tempfile::TempDir;
use tokio::sync::Notify;

use crate::{TEST_TIMEOUT, gossiping, in_time, wait_until};

const START_MS: u64 = 1_750_000_000_000;
const MINUTE: Duration = Duration::from_secs(60);

/// A clock that moves only when a test moves it.
struct SetClock(AtomicU64);

impl Clock for SetClock {
    fn now(&self) -> Moment {
        Moment::default() + Duration::from_millis(self.wall_ms())
    }

    fn wall_ms(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// What outlasts a node.
struct Machine {
    dir: TempDir,
    clock: Arc<SetClock>,
}

impl Machine {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), clock: Arc::new(SetClock(START_MS.into())) }
    }

    fn builder(&self) -> NodeBuilder {
        Node::builder().data_dir(self.dir.path()).clock(self.clock.clone())
    }

    async fn start(&self) -> (Node, Group) {
        let node = self.builder().start().await.unwrap();
        let group = open(node.plain_group("plain"));
        (node, group)
    }

    /// Runs a node that puts `count` values of 1,000 bytes and shuts down.
    async fn save(&self, count: usize) {
        let (node, group) = self.start().await;
        fill(&group, count).await;
        node.shutdown().await;
    }

    async fn restored_count(&self) -> u64 {
        self.start().await.1.core().store_stats().items()
    }

    fn pass(&self, time: Duration) {
        self.clock.0.fetch_add(time.as_millis() as u64, Relaxed);
    }

    fn snapshot(&self) -> PathBuf {
        self.dir.path().join("snapshot")
    }

    fn write_snapshot(&self, hex: &str) {
        let digits = Vec::from_iter(hex.chars().filter_map(|digit| digit.to_digit(16)));
        let bytes = Vec::from_iter(digits.chunks(2).map(|pair| (pair[0] << 4 | pair[1]) as u8));
        fs::write(self.snapshot(), bytes).unwrap();
    }
}

fn open(group: GroupBuilder<'_>) -> Group {
    group.warm_restart(true).open().unwrap()
}

/// Returns a group whose origin has `value` under every key.
fn loaded<'a>(node: &'a Node, value: impl Into<Value>) -> GroupBuilder<'a> {
    let value = value.into();
    node.group("loaded", loader_fn(move |_| std::future::ready(Ok::<_, !>(Some(value.clone())))))
}

async fn fill(group: &Group, count: usize) {
    for number in 0..count {
        group.put(number.to_string(), format!("{number:1000}")).await.unwrap();
    }
}

async fn text(group: &Group, key: &str) -> Option<String> {
    group.get(key).await.unwrap().map(|value| String::from_utf8(value.to_vec()).unwrap())
}

/// Returns a value with every kind of metadata.
fn rich_value() -> Value {
    let reuse = Reuse {
        no_store: true,
        clients_keep: Some(Duration::new(1, 500)),
        stale_while_revalidate: Some(Duration::from_secs(2)),
        stale_if_error: Some(Duration::from_secs(3)),
    };
    let value = Value::from("<p>").with_content_type("text/html").with_validator("\"v1\"").with_reuse(reuse);
    let value = value.with_header_lines(b"x-a: b\n").with_tag_list(TagList::from_names(["red", "blue"]).unwrap());
    value.with_expiry(Some(Duration::from_secs(4))).with_max_age_seconds(Some(5))
}

async fn assert_has_rich_value(group: &Group) {
    let whole = |value: Value| (value.reuse(), value.expiry(), value.max_age_seconds(), value);
    assert_eq!(group.get("rich").await.unwrap().map(whole), Some(whole(rich_value())));
}

#[tokio::test]
async fn entries_keep_their_metadata_versions_and_expiry() {
    let machine = Machine::new();
    let (node, group) = machine.start().await;
    for key in ["lasting", "session", "short", "deleted"] {
        group.put(key, key).await.unwrap();
    }
    group.put("rich", rich_value()).await.unwrap();
    group.put("tagged", Value::from("x").with_tag_list(TagList::from_names(["old"]).unwrap())).await.unwrap();
    group.set_ttl("session", Some(100 * MINUTE)).await.unwrap();
    group.set_ttl("short", Some(MINUTE)).await.unwrap();
    group.delete("deleted").await.unwrap();
    group.invalidate_tags(["old"]).await.unwrap();
    let version = group.lookup("lasting", TEST_TIMEOUT).await.unwrap().version;
    let cold = node.plain_group("cold").warm_restart(false).open().unwrap();
    cold.put("k", "v").await.unwrap();
    node.shutdown().await;
    assert_eq!(fs::metadata(machine.snapshot()).unwrap().permissions().mode() & 0o777, 0o600);

    machine.pass(60 * MINUTE);
    let (node, group) = machine.start().await;
    assert_eq!(group.lookup("lasting", TEST_TIMEOUT).await.unwrap().version, version);
    assert_eq!(group.lookup("session", TEST_TIMEOUT).await.unwrap().ttl_left, Some(40 * MINUTE));
    assert_has_rich_value(&group).await;
    assert_eq!(group.core().store_stats().items(), 3);
    group.invalidate_tags(["blue"]).await.unwrap();
    assert_eq!((text(&group, "rich").await, text(&open(node.plain_group("cold")), "k").await), (None, None));
}

#[tokio::test]
async fn only_values_that_exist_nowhere_else_are_saved_by_default() {
    let machine = Machine::new();
    let open_all = |node: &Node| {
        let groups = [node.plain_group("plain"), node.plain_group("copied").copies(2), node.plain_group("pages")];
        let groups = groups.map(|group| group.open().unwrap());
        let _layer = CacheLayer::new(&groups[2]).unwrap();
        groups
    };
    let node = machine.builder().start().await.unwrap();
    for group in open_all(&node) {
        group.put("k", "v").await.unwrap();
    }
    text(&loaded(&node, "old").open().unwrap(), "k").await;
    node.shutdown().await;

    let node = machine.builder().start().await.unwrap();
    assert_eq!(open_all(&node).map(|group| group.core().store_stats().items()), [1, 1, 0]);
    assert_eq!(text(&loaded(&node, "new").open().unwrap(), "k").await.unwrap(), "new");
}

/// Never change that file: every release must read it.
#[tokio::test]
async fn snapshot_of_version_1_is_read() {
    let machine = Machine::new();
    machine.write_snapshot(include_str!("snapshot_v1.hex"));
    fs::write(machine.dir.path().join("consents"), "warm restart 0123456789abcdef0011223344556677\n").unwrap();
    machine.pass(MINUTE / 3);
    let (node, plain) = machine.start().await;
    let expiring = plain.lookup("b", TEST_TIMEOUT).await.unwrap();
    assert_eq!((expiring.value, expiring.ttl_left), (Some("2".into()), Some(MINUTE * 2 / 3)));
    assert_eq!(expiring.version.unwrap().to_string(), format!("{:012x}000200000007", START_MS - 1_000));
    assert_eq!((text(&plain, "a").await, text(&plain, "c").await), (Some("1".into()), Some(String::new())));
    let group = open(loaded(&node, "new"));
    assert_has_rich_value(&group).await;
    assert_eq!(group.lookup("rich", TEST_TIMEOUT).await.unwrap().age(&machine.clock), Duration::from_secs(22));
    assert_eq!(text(&group, "absent").await, None);
}

#[tokio::test]
async fn saved_node_acknowledges_no_more_changes() {
    let machine = Machine::new();
    let (node, group) = machine.start().await;
    group.put("k", "1").await.unwrap();
    node.shutdown().await;
    let incremented = group.increment("k", 1, None).await.map(drop);
    for result in [group.put("k", "2").await, group.delete("k").await, group.invalidate_all().await, incremented] {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Draining);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_that_race_with_the_shutdown_are_saved_if_acknowledged() {
    let (machine, mut acknowledged) = (Machine::new(), 0);
    for _ in 0..20 {
        let (node, group) = machine.start().await;
        assert_eq!(group.increment("n", 1, None).await.unwrap(), acknowledged + 1);
        acknowledged += 1;
        let counting = tokio::spawn(async move {
            while let Ok(sum) = group.increment("n", 1, None).await {
                acknowledged = sum;
                tokio::task::yield_now().await;
            }
            acknowledged
        });
        node.shutdown().await;
        acknowledged = in_time(counting).await.unwrap();
    }
}

#[tokio::test]
async fn any_run_in_between_voids_the_snapshot() {
    for run in ["crash", "setting off", "cluster", "older build", "overlapping", "clean"] {
        let machine = Machine::new();
        machine.save(3).await;
        let old = fs::read(machine.snapshot()).unwrap();
        let builder = match run {
            "cluster" => gossiping("a", None).data_dir(machine.dir.path()),
            // This is all that such a build does with the directory.
            "older build" => Node::builder().consent_dir(machine.dir.path()),
            _ => machine.builder(),
        };
        let node = builder.start().await.unwrap();
        let group = node.plain_group("plain").warm_restart(!matches!(run, "setting off" | "older build"));
        let group = group.open().unwrap();
        if run == "cluster" {
            in_time(node.ready()).await.unwrap();
        }
        let is_warm = matches!(run, "crash" | "cluster" | "overlapping" | "clean");
        assert_eq!(group.core().store_stats().items(), if is_warm { 3 } else { 0 }, "{run}");
        if run == "overlapping" {
            drop(machine.builder().start().await.unwrap());
        }
        if run != "crash" {
            in_time(node.shutdown()).await;
        }
        assert_eq!(machine.snapshot().exists(), matches!(run, "cluster" | "older build" | "clean"), "{run}");
        fs::write(machine.snapshot(), old).unwrap();
        assert_eq!(machine.restored_count().await, 0, "{run}");
    }
}

#[tokio::test]
async fn values_of_a_group_that_is_not_opened_wait_for_the_next_start() {
    let machine = Machine::new();
    machine.save(3).await;
    for other_group in [None, Some("other")] {
        let node = machine.builder().start().await.unwrap();
        let _group = other_group.map(|name| node.plain_group(name).open().unwrap());
        in_time(node.shutdown()).await;
    }
    assert_eq!(machine.restored_count().await, 3);
}

#[tokio::test]
async fn start_that_fails_before_it_serves_keeps_the_snapshot() {
    let machine = Machine::new();
    machine.save(3).await;
    let (_taken, address) = crate::bind().await;
    let member = machine.builder().name("a").listen(address).members([format!("a={address}")]);
    member.consent_dir(machine.dir.path()).start().await.unwrap_err();
    assert_eq!(machine.restored_count().await, 3);
}

#[tokio::test]
async fn snapshot_of_a_process_that_ran_alongside_is_not_used() {
    let machine = Machine::new();
    let (node, _group) = machine.start().await;
    machine.save(3).await;
    in_time(node.shutdown()).await;
    assert_eq!(machine.restored_count().await, 0);
}

#[tokio::test]
async fn users_file_with_the_snapshots_name_is_left_alone() {
    let machine = Machine::new();
    fs::write(machine.snapshot(), "notes on the last backup").unwrap();
    in_time(machine.builder().start().await.unwrap().shutdown()).await;
    assert!(machine.snapshot().exists());
}

#[tokio::test]
async fn damaged_snapshot_loses_only_the_damaged_blocks() {
    /// Describes a damage, and how many of the 1,000 entries survive it.
    type Damage = (fn(&mut Vec<u8>), std::ops::Range<u64>);
    let damages: [Damage; 7] = [
        (|_| (), 1_000..1_001),
        (|file| file[400_000] ^= 1, 700..800),
        (|file| file.truncate(600_000), 500..600),
        (|file| file[48..52].fill(0x7f), 0..1),
        (|file| file[30] ^= 1, 0..1),
        (|file| file[8] = 2, 0..1),
        (Vec::clear, 0..1),
    ];
    for (damage, expected) in damages {
        let machine = Machine::new();
        machine.save(1_000).await;
        let mut file = fs::read(machine.snapshot()).unwrap();
        damage(&mut file);
        fs::write(machine.snapshot(), file).unwrap();
        let ((_node, group), mut count) = (machine.start().await, 0);
        for number in 0..1_000 {
            let value = text(&group, &number.to_string()).await;
            count += u64::from(value.inspect(|value| assert_eq!(*value, format!("{number:1000}"))).is_some());
        }
        assert!(expected.contains(&count), "{count} instead of {expected:?}");
    }
}

#[tokio::test]
async fn snapshot_that_runs_out_of_time_keeps_its_first_entries() {
    let machine = Machine::new();
    let node = machine.builder().drain_timeout(Duration::ZERO).start().await.unwrap();
    fill(&open(node.plain_group("plain")), 1_000).await;
    node.shutdown().await;
    // The shutdown does not wait for a slow disk.
    wait_until(|| fs::metadata(machine.snapshot()).is_ok_and(|file| file.len() > 48 + (256 << 10))).await;
    assert!((1..300).contains(&machine.restored_count().await));
}

#[tokio::test]
async fn values_with_an_origin_are_kept_only_through_a_short_stop() {
    for (minutes, expected) in [(10, "old"), (11, "new"), (-1, "new")] {
        let machine = Machine::new();
        let (node, _) = machine.start().await;
        text(&open(loaded(&node, "old").never_expire()), "k").await;
        node.shutdown().await;
        machine.clock.0.store(START_MS.saturating_add_signed(minutes * 60_000), Relaxed);
        let (node, _) = machine.start().await;
        assert_eq!(text(&open(loaded(&node, "new").never_expire()), "k").await.unwrap(), expected, "{minutes}");
    }
}

#[tokio::test]
async fn clock_that_went_back_drops_only_values_with_a_ttl() {
    let machine = Machine::new();
    let (node, group) = machine.start().await;
    fill(&group, 2).await;
    group.set_ttl("1", Some(MINUTE)).await.unwrap();
    node.shutdown().await;
    machine.clock.0.fetch_sub(1_000, Relaxed);
    let (_node, group) = machine.start().await;
    assert_eq!((text(&group, "0").await.is_some(), text(&group, "1").await), (true, None));
    group.invalidate_all().await.unwrap();
    assert_eq!(text(&group, "0").await, None);
}

#[tokio::test]
async fn smaller_group_keeps_the_entries_in_use() {
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let machine = Machine::new();
        let start = async |kib| {
            let node = machine.builder().start().await.unwrap();
            let group = open(node.plain_group("plain").policy(policy).capacity(ByteSize::kib(kib)));
            (node, group)
        };
        let (node, group) = start(1_500).await;
        fill(&group, 1_000).await;
        machine.pass(MINUTE);
        fill(&group, 100).await;
        node.shutdown().await;
        let (_node, group) = start(800).await;
        assert!(group.core().store_stats().items() < 800);
        for number in 0..100 {
            assert!(text(&group, &number.to_string()).await.is_some(), "{policy:?} lost {number}");
        }
    }
}

#[tokio::test]
async fn key_whose_write_may_have_reached_the_origin_is_not_saved() {
    let (machine, sent) = (Machine::new(), Arc::new(Notify::new()));
    let node = machine.builder().start().await.unwrap();
    let notify = sent.clone();
    let store = store_fn(move |_| {
        notify.notify_one();
        std::future::pending()
    });
    let group = open(loaded(&node, "old").write_through(store));
    tokio::join!(text(&group, "written"), text(&group, "other"));
    let stop = async {
        sent.notified().await;
        node.shutdown().await;
    };
    tokio::select! {
        result = group.put("written", "new") => panic!("{result:?}"),
        () = stop => {}
    }
    let (node, _) = machine.start().await;
    let group = open(loaded(&node, "new"));
    assert_eq!([text(&group, "written").await.unwrap(), text(&group, "other").await.unwrap()], ["new", "old"]);
}

#[tokio::test]
async fn unflushed_write_comes_from_the_journal_and_the_rest_from_the_snapshot() {
    let (machine, flushed) = (Machine::new(), Arc::new(Mutex::new(Vec::new())));
    let start = async |value: &'static str, is_origin_up: bool| {
        let behind = Behind::open(machine.dir.path(), JournalConfig::default(), SystemClock).await.unwrap();
        let builder = Node::builder().data_dir(machine.dir.path()).drain_timeout(Duration::from_secs(4));
        let (node, flushed) = (builder.journal(behind.clone()).start().await.unwrap(), flushed.clone());
        let store = store_fn(move |update| {
            flushed.lock().unwrap().extend(is_origin_up.then_some((update.key, update.change)));
            async move { if is_origin_up { Ok(()) } else { std::future::pending().await } }
        });
        let group = loaded(&node, value).write_behind(store, 60 * MINUTE).hard_timeout(Duration::from_secs(1));
        let group = open(group);
        (node, group, behind)
    };
    let (node, group, behind) = start("old", false).await;
    text(&group, "read").await;
    group.put("written", "put").await.unwrap();
    node.shutdown().await;
    in_time(behind.close()).await;
    let (_node, group, behind) = start("new", true).await;
    assert_eq!(group.core().store_stats().items(), 1);
    assert_eq!([text(&group, "read").await.unwrap(), text(&group, "written").await.unwrap()], ["old", "put"]);
    assert_eq!(behind.flush_all(TEST_TIMEOUT).await, 0);
    assert_eq!(*flushed.lock().unwrap(), [(Key::new("written").unwrap(), Change::Put("put".into()))]);
    behind.close().await;
}

#[tokio::test]
async fn group_with_a_change_feed_is_not_saved() {
    struct SilentFeed;
    impl ChangeFeed for SilentFeed {
        fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
            Box::pin(std::future::pending())
        }
    }
    let machine = Machine::new();
    let (node, _) = machine.start().await;
    let group = open(loaded(&node, "old"));
    text(&group, "k").await;
    tokio::select! {
        biased;
        never = group.core().clone().follow_feed(Arc::new(SilentFeed)) => match never {},
        () = node.shutdown() => {}
    }
    let (node, _) = machine.start().await;
    assert_eq!(text(&open(loaded(&node, "new")), "k").await.unwrap(), "new");
}

#[tokio::test]
async fn setting_needs_a_data_directory() {
    let node = Node::builder().start().await.unwrap();
    let error = node.typed_group::<u32, u32>("g").warm_restart(true).open().map(drop).unwrap_err();
    assert!(error.is_invalid() && error.message().contains(".data_dir("), "{error}");
}

/// Has the same value under every key.
struct QueryLoader {
    query: &'static str,
    stored: &'static str,
}

impl larder::untyped::Loader for QueryLoader {
    fn load(&self, _: larder::untyped::LoadRequest) -> BoxFuture<'_, Result<larder::untyped::Loaded, LoadError>> {
        Box::pin(async { Ok(larder::untyped::Loaded::value(self.stored)) })
    }

    fn definition(&self) -> Option<String> {
        Some(self.query.to_owned())
    }
}

#[tokio::test]
async fn entries_are_restored_only_for_a_loader_with_the_same_definition() {
    let machine = Machine::new();
    for (query, stored, expected) in [("a", "1", "1"), ("a", "2", "1"), ("b", "3", "3")] {
        let (node, _) = machine.start().await;
        assert_eq!(text(&open(node.group("g", QueryLoader { query, stored })), "k").await.unwrap(), expected);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn restored_entry_without_a_ttl_gets_one_only_in_a_group_with_an_origin() {
    let machine = Machine::new();
    let (node, plain) = machine.start().await;
    plain.put("k", "put").await.unwrap();
    text(&open(loaded(&node, "old").never_expire()), "k").await;
    node.shutdown().await;

    let (node, plain) = machine.start().await;
    let group = open(loaded(&node, "new"));
    assert_eq!(text(&group, "k").await.unwrap(), "old");
    machine.pass(5 * MINUTE);
    assert_eq!(text(&group, "k").await.unwrap(), "new");
    assert_eq!(text(&plain, "k").await.unwrap(), "put");
}

/// Its source may change while the node is down, and the invalidation would then fail.
#[tokio::test]
async fn filled_value_is_saved_only_on_request() {
    for (policy, is_requested) in [(Policy::S3Fifo, false), (Policy::Lru, false), (Policy::S3Fifo, true)] {
        let machine = Machine::new();
        // The last run finds what the one before it has restored and saved again.
        for run in 0..3 {
            let node = machine.builder().start().await.unwrap();
            let builder = node.plain_group("plain").policy(policy);
            let group = if is_requested { open(builder) } else { builder.open().unwrap() };
            if run == 0 {
                group.put("put", "session").await.unwrap();
                group.get_with("filled", || async { Ok::<_, !>(Some("row")) }).await.unwrap();
            }
            let is_cached = |key: &str| group.core().get_now(key.as_bytes()).is_some();
            if run != 1 {
                assert_eq!([is_cached("put"), is_cached("filled")], [true, run == 0 || is_requested], "{policy:?}");
            }
            node.shutdown().await;
        }
    }
}
