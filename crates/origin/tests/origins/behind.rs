//! Tests write-behind with a real journal and flusher: flushing, dead letters and retries.

use std::{sync::Arc, time::Duration};

use larder_core::{
    Change, Error, ErrorKind, Group, GroupConfig, Node, NodeConfig, Value, Version,
    behind::{Record, RecordKey, Records},
    peer::Condition,
    stats::Protocol,
    testing::{
        clock::TokioClock,
        fake_peer::FakeNetwork,
        fake_store::{FakeStore, PutFault},
        node::{members, node_config},
    },
    version::HybridTime,
};
use larder_origin::{
    behind::{Behind, Retried, retry_dead_letter},
    journal::{Journal, JournalConfig},
    storage::fake::FakeDisk,
};
use larder_testkit::poll::poll_every;
use tokio::task::JoinSet;

use crate::loads::key;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// The write delay. Short, because these tests run in real time.
const DELAY: Duration = Duration::from_millis(5);

pub(crate) struct TestNode {
    pub(crate) behind: Behind,
    node: Node,
    pub(crate) group: Group,
    _tasks: JoinSet<()>,
}

async fn start(disk: &FakeDisk, origin: &FakeStore) -> TestNode {
    start_member(&["a"], 0, 1, disk, JournalConfig::default(), &FakeNetwork::default(), origin).await
}

/// Starts one member of the cluster `names` with the given incarnation number.
async fn start_member(
    names: &[&'static str],
    index: usize,
    run: u32,
    disk: &FakeDisk,
    journal: JournalConfig,
    network: &FakeNetwork,
    origin: &FakeStore,
) -> TestNode {
    let origin = Arc::new(origin.clone());
    let open = |node: &Node| node.open_group_behind("g", GroupConfig::default(), origin.clone(), origin.clone(), DELAY);
    start_with_group(names, index, run, disk, journal, network, open).await
}

/// Starts three members, each with the group that `open` gives it.
pub(crate) async fn start_cluster(open: impl Fn(&Node) -> Result<Group, Error>) -> Vec<TestNode> {
    let (network, mut nodes) = (FakeNetwork::with_claims(), Vec::new());
    for index in 0..3 {
        let (disk, journal) = (FakeDisk::new(1), JournalConfig::default());
        nodes.push(start_with_group(&["a", "b", "c"], index, 1, &disk, journal, &network, &open).await);
    }
    nodes
}

async fn start_with_group(
    names: &[&'static str],
    index: usize,
    run: u32,
    disk: &FakeDisk,
    journal: JournalConfig,
    network: &FakeNetwork,
    open: impl Fn(&Node) -> Result<Group, Error>,
) -> TestNode {
    let journal = Journal::open(disk.clone(), journal, TokioClock::new()).await.unwrap();
    let behind = Behind::from_journal(journal);
    let (name, seed) = (names[index], 42 + index as u64);
    let config = NodeConfig { incarnation: run, seed, ..node_config(name, network.for_new_node()) };
    let node = Node::new(config, members(names)).unwrap();
    // Unless the node is alone, peers may have taken over its slots.
    node.set_records(Arc::new(behind.clone()), names.len() == 1).unwrap();
    network.add(name, node.service(Protocol::Grpc));
    let mut tasks = JoinSet::new();
    tasks.spawn(node.clone().claim_slots());
    tasks.spawn(node.clone().keep_records());
    let group = open(&node).unwrap();
    TestNode { behind, node, group, _tasks: tasks }
}

impl TestNode {
    pub(crate) async fn put(&self, key: &str, value: &'static str) {
        self.group.put(key, Value::from(value), None, Condition::Always, TIMEOUT).await.unwrap();
    }

    pub(crate) async fn get(&self, key: &str) -> Option<String> {
        let value = self.group.get(key, TIMEOUT).await.unwrap().value;
        value.map(|value| String::from_utf8(value.to_vec()).unwrap())
    }

    async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        poll_every(Duration::from_millis(1), TIMEOUT, "the condition", async || condition(self)).await;
    }

    async fn retry(&self, id: u64) -> Retried {
        retry_dead_letter(self.behind.journal(), id, &self.node, TIMEOUT).await.unwrap()
    }

    fn pending(&self) -> u64 {
        self.group.record_stats().unwrap().pending
    }
}

#[tokio::test]
async fn writes_are_flushed_and_pending_ones_resume_after_restart() {
    let (disk, origin) = (FakeDisk::new(1), FakeStore::new(100));
    let running = start(&disk, &origin).await;
    for number in 0..300 {
        running.put(&format!("k{number}"), "v").await;
    }
    running.wait_until(|running| running.pending() == 0).await;
    assert_eq!(origin.value(&key("k299")).as_deref(), Some(&b"v"[..]));
    origin.set_fault(&key("stuck"), Some(PutFault::Hang));
    running.put("stuck", "v").await;
    disk.kill();
    drop(running);
    origin.set_fault(&key("stuck"), None);
    let running = start(&disk, &origin).await;
    running.wait_until(|running| running.pending() == 0).await;
    assert_eq!(origin.value(&key("stuck")).as_deref(), Some(&b"v"[..]));
    running.behind.close().await;
}

#[tokio::test]
async fn refused_write_blocks_no_others_and_can_be_retried() {
    let (disk, origin) = (FakeDisk::new(1), FakeStore::new(100));
    let running = start(&disk, &origin).await;
    origin.set_fault(&key("poison"), Some(PutFault::Reject));
    for number in 0..100 {
        running.put(&format!("k{number}"), "v").await;
    }
    running.put("poison", "v").await;
    running.wait_until(|running| running.pending() == 0).await;
    // Dead-lettering updates the counter and drops the cached value.
    running.wait_until(|running| running.group.stats().dead_letters.sum() == 1).await;
    assert!(origin.value(&key("k99")).is_some());
    poll_every(Duration::from_millis(1), TIMEOUT, "dropping the value", async || {
        running.group.get("poison", TIMEOUT).await.unwrap().value.is_none()
    })
    .await;
    let letters = running.behind.journal().dead_letters(0, 10).await.unwrap();
    let id = letters[0].id;
    origin.set_fault(&key("poison"), None);
    assert!(matches!(running.retry(id).await, Retried::Written(Some(_))));
    running.wait_until(|running| running.pending() == 0).await;
    assert_eq!(origin.value(&key("poison")).as_deref(), Some(&b"v"[..]));
    assert_eq!((running.retry(id).await, running.group.record_stats().unwrap().dead_letters), (Retried::Unknown, 0));
    running.behind.close().await;
}

#[tokio::test]
async fn retried_dead_letter_does_not_overwrite_a_newer_write() {
    let (disk, origin) = (FakeDisk::new(1), FakeStore::new(1));
    let running = start(&disk, &origin).await;
    origin.set_fault(&key("k"), Some(PutFault::Reject));
    running.put("k", "refused").await;
    running.wait_until(|running| running.pending() == 0).await;
    origin.set_fault(&key("k"), None);
    running.put("k", "later").await;
    let id = running.behind.journal().dead_letters(0, 10).await.unwrap()[0].id;
    assert!(matches!(running.retry(id).await, Retried::Overtaken(_)), "before the later one is flushed");
    running.wait_until(|running| running.pending() == 0).await;
    assert!(matches!(running.retry(id).await, Retried::Overtaken(_)), "after the later one is flushed");
    assert_eq!(origin.value(&key("k")).as_deref(), Some(&b"later"[..]));
    running.behind.close().await;
}

#[tokio::test]
async fn failed_disk_rejects_writes_but_serves_acknowledged_ones() {
    let (disk, origin) = (FakeDisk::new(1), FakeStore::new(1));
    let running = start(&disk, &origin).await;
    origin.set_fault(&key("k"), Some(PutFault::Hang));
    running.put("k", "v").await;
    disk.fail_sync_after(0);
    running.group.put("other", Value::from("x"), None, Condition::Always, TIMEOUT).await.unwrap_err();
    let refused = running.group.put("other", Value::from("x"), None, Condition::Always, TIMEOUT).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Overloaded);
    assert_eq!(running.group.get("k", TIMEOUT).await.unwrap().value, Some("v".into()));
}

const PAIR: [&str; 2] = ["a", "b"];

/// Returns a configuration that fits about sixty writes.
fn small_journal() -> JournalConfig {
    JournalConfig { bytes_max: 20_000, ..JournalConfig::default() }
}

/// Writes `keys` until the journals are full. Returns the number accepted.
async fn fill(running: &TestNode, keys: &[String]) -> usize {
    // The first put waits until the nodes have recovered each other's records.
    running.put(&keys[0], "v").await;
    for (number, key) in keys.iter().enumerate().skip(1) {
        if running.group.put(key.as_str(), Value::from("v"), None, Condition::Always, TIMEOUT).await.is_err() {
            assert!(number > 20, "{number} writes");
            return number;
        }
    }
    panic!("the journals never filled up");
}

#[tokio::test]
async fn cluster_restarts_with_full_journals_and_flushes_everything() {
    let (disks, origin) = ([FakeDisk::new(1), FakeDisk::new(2)], FakeStore::new(100));
    let keys: Vec<String> = (0..100).map(|number| format!("k{number}")).collect();
    keys.iter().for_each(|name| origin.set_fault(&key(name), Some(PutFault::Full)));
    let start_both = async |incarnation| {
        let network = FakeNetwork::with_claims();
        let a = start_member(&PAIR, 0, incarnation, &disks[0], small_journal(), &network, &origin).await;
        [a, start_member(&PAIR, 1, incarnation, &disks[1], small_journal(), &network, &origin).await]
    };
    let nodes = start_both(1).await;
    let written = fill(&nodes[0], &keys).await;
    disks.iter().for_each(FakeDisk::kill);
    drop(nodes);
    keys.iter().for_each(|name| origin.set_fault(&key(name), None));
    for node in start_both(2).await {
        node.wait_until(|node| node.pending() == 0 && node.group.record_stats().unwrap().copies == 0).await;
    }
    for name in &keys[..written] {
        assert_eq!(origin.value(&key(name)).as_deref(), Some(&b"v"[..]), "{name}");
    }
}

/// The returning node's journal is full of records that its peer has since flushed, and the peer has new records to
/// hand over.
#[tokio::test]
async fn rejoining_node_with_a_full_journal_accepts_new_records() {
    let (disks, origin, network) =
        ([FakeDisk::new(1), FakeDisk::new(2)], FakeStore::new(100), FakeNetwork::with_claims());
    let a = start_member(&PAIR, 0, 1, &disks[0], small_journal(), &network, &origin).await;
    let b = start_member(&PAIR, 1, 1, &disks[1], small_journal(), &network, &origin).await;
    let is_owned_by_b = |name: &String| a.node.place("g", name.as_bytes()).owner.as_deref() == Some("b");
    let keys: Vec<String> = (0..).map(|number| format!("k{number}")).filter(is_owned_by_b).take(120).collect();
    keys.iter().for_each(|name| origin.set_fault(&key(name), Some(PutFault::Full)));
    let written = fill(&b, &keys).await;
    disks[1].kill();
    network.remove("b");
    drop(b);
    a.node.change_view(members(&["a"])).unwrap();
    keys[..written].iter().for_each(|name| origin.set_fault(&key(name), None));
    // Check the origin too: `pending` is also zero before node a takes over the records.
    let is_flushed = |name: &String| origin.value(&key(name)).is_some();
    a.wait_until(|a| keys[..written].iter().all(is_flushed) && a.pending() == 0).await;
    let (new, last) = (&keys[written..written + 9], &keys[written + 9]);
    for key in new {
        a.put(key, "new").await;
    }

    let b = start_member(&PAIR, 1, 2, &disks[1], small_journal(), &network, &origin).await;
    a.node.change_view(members(&PAIR)).unwrap();
    b.put(last, "last").await;
    keys.iter().for_each(|name| origin.set_fault(&key(name), None));
    b.wait_until(|b| b.pending() == 0).await;
    for name in new {
        assert_eq!(origin.value(&key(name)).as_deref(), Some(&b"new"[..]), "{name}");
    }
}

/// A node regains a slot and queues the record of a write that is still in flight. The writer then discards that
/// record.
#[tokio::test]
async fn acknowledged_write_is_flushed_when_a_newer_record_is_discarded() {
    let (disk, origin) = (FakeDisk::new(1), FakeStore::new(100));
    let running = start(&disk, &origin).await;
    running.put("the slots are taken up", "v").await;
    let id = |bits| RecordKey::new("g", key("k")).at(Version::new(HybridTime::from_bits(bits), 1));
    let record = |bits, value: &'static str| Record::new(id(bits), Change::Put(value.into()));
    running.behind.append(vec![record(1, "acknowledged"), record(2, "unfinished")]).await.unwrap();
    running.behind.discard(vec![id(2)]).await.unwrap();
    running.behind.recorded(&id(1));
    running.behind.recorded(&id(2));
    assert_eq!(running.behind.flush_all(TIMEOUT).await, 0);
    assert_eq!(origin.value(&key("k")).as_deref(), Some(&b"acknowledged"[..]));
    running.behind.close().await;
}
