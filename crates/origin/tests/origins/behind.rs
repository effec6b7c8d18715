//! Tests write-behind with a real journal and flusher: flushing, dead letters and retries.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use larder_core::{
    Change, Error, ErrorKind, Group, GroupConfig, Node, Value, Version,
    behind::{Record, RecordKey, Records},
    peer::Condition,
    testing::{
        clock::TokioClock,
        fake_store::{FakeStore, PutFault},
    },
    version::HybridTime,
};
use larder_harness::{
    cluster::{Cluster, ClusterBuilder, Discovery, listed, wait_until},
    network::number_of,
};
use larder_origin::{
    behind::{Behind, Retried, retry_dead_letter},
    journal::{Journal, JournalConfig},
    storage::fake::FakeDisk,
};
use larder_testkit::poll::poll_every;
use parking_lot::Mutex;

use crate::loads::key;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// The write delay. Short, because these tests run in real time.
const DELAY: Duration = Duration::from_millis(5);

/// The journal with which each node starts.
type Journals = Arc<Mutex<Vec<Behind>>>;

pub(crate) struct TestNode {
    pub(crate) behind: Behind,
    pub(crate) group: Group,
    /// Keeps the node running.
    _cluster: Arc<Cluster>,
}

async fn open_journal(disk: &FakeDisk, config: JournalConfig) -> Behind {
    Behind::from_journal(Journal::open(disk.clone(), config, TokioClock::new()).await.unwrap())
}

fn with_journals(journals: &Journals) -> ClusterBuilder {
    let journals = journals.clone();
    let count = journals.lock().len();
    Cluster::of(count).configure(move |index, builder| builder.journal(journals.lock()[index].clone()))
}

fn writing_behind(journals: &Journals, origin: &FakeStore) -> ClusterBuilder {
    let origin = Arc::new(origin.clone());
    with_journals(journals)
        .groups(move |node| node.open_group_behind("g", GroupConfig::default(), origin.clone(), origin.clone(), DELAY))
}

fn nodes_of(cluster: Cluster, journals: &Journals) -> Vec<TestNode> {
    let cluster = Arc::new(cluster);
    let node = |(behind, group)| TestNode { behind, group, _cluster: cluster.clone() };
    journals.lock().clone().into_iter().zip(cluster.groups.clone()).map(node).collect()
}

async fn start(disk: &FakeDisk, origin: &FakeStore) -> TestNode {
    let journals = open_journals(std::slice::from_ref(disk), JournalConfig::default).await;
    let cluster = writing_behind(&journals, origin).discovery(Discovery::Static).start().await;
    nodes_of(cluster, &journals).remove(0)
}

/// Starts three members, each with an origin of its own and the group that `open` gives it.
pub(crate) async fn start_cluster<O: Send + Sync + 'static>(
    origin: impl Fn() -> O,
    open: impl Fn(&Node, Arc<O>) -> Result<Group, Error> + Send + Sync + 'static,
) -> Vec<TestNode> {
    let journals = open_journals(&[1; 3].map(FakeDisk::new), JournalConfig::default).await;
    let origins = [(); 3].map(|()| Arc::new(origin()));
    // These tests run in real time. A quorum would take seconds to form, and would lapse during their blocking calls.
    let nodes = with_journals(&journals).without_quorum();
    let nodes = nodes.groups(move |node| open(node, origins[number_of(node.name())].clone()));
    nodes_of(nodes.start().await, &journals)
}

async fn open_journals(disks: &[FakeDisk], config: fn() -> JournalConfig) -> Journals {
    Arc::new(Mutex::new(join_all(disks.iter().map(|disk| open_journal(disk, config()))).await))
}

impl TestNode {
    pub(crate) async fn put(&self, key: &str, value: &'static str) {
        self.group.put(key, Value::from(value), None, Condition::Always, TIMEOUT).await.unwrap();
    }

    pub(crate) async fn get(&self, key: &str) -> Option<String> {
        let value = self.group.get(key, TIMEOUT).await.unwrap().value;
        value.map(|value| String::from_utf8(value.to_vec()).unwrap())
    }

    async fn retry(&self, id: u64) -> Retried {
        retry_dead_letter(self.behind.journal(), id, self.group.node(), TIMEOUT).await.unwrap()
    }
}

fn pending(group: &Group) -> u64 {
    group.record_stats().unwrap().pending
}

#[tokio::test]
async fn writes_are_flushed_and_pending_ones_resume_after_restart() {
    let (disk, origin) = (FakeDisk::new(1), FakeStore::new(100));
    let running = start(&disk, &origin).await;
    for number in 0..300 {
        running.put(&format!("k{number}"), "v").await;
    }
    wait_until(TIMEOUT, || pending(&running.group) == 0).await;
    assert_eq!(origin.value(&key("k299")).as_deref(), Some(&b"v"[..]));
    origin.set_fault(&key("stuck"), Some(PutFault::Hang));
    running.put("stuck", "v").await;
    disk.kill();
    drop(running);
    origin.set_fault(&key("stuck"), None);
    let running = start(&disk, &origin).await;
    wait_until(TIMEOUT, || pending(&running.group) == 0).await;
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
    wait_until(TIMEOUT, || pending(&running.group) == 0).await;
    // Dead-lettering updates the counter and drops the cached value.
    wait_until(TIMEOUT, || running.group.stats().dead_letters.sum() == 1).await;
    assert!(origin.value(&key("k99")).is_some());
    poll_every(Duration::from_millis(1), TIMEOUT, "dropping the value", async || {
        running.group.get("poison", TIMEOUT).await.unwrap().value.is_none()
    })
    .await;
    let letters = running.behind.journal().dead_letters(0, 10).await.unwrap();
    let id = letters[0].id;
    origin.set_fault(&key("poison"), None);
    assert!(matches!(running.retry(id).await, Retried::Written(Some(_))));
    wait_until(TIMEOUT, || pending(&running.group) == 0).await;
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
    wait_until(TIMEOUT, || pending(&running.group) == 0).await;
    origin.set_fault(&key("k"), None);
    running.put("k", "later").await;
    let id = running.behind.journal().dead_letters(0, 10).await.unwrap()[0].id;
    assert!(matches!(running.retry(id).await, Retried::Overtaken(_)), "before the later one is flushed");
    wait_until(TIMEOUT, || pending(&running.group) == 0).await;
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

/// Returns a configuration that fits about sixty writes.
fn small_journal() -> JournalConfig {
    JournalConfig { bytes_max: 20_000, ..JournalConfig::default() }
}

/// Fails a disk and stops its flusher, which would otherwise outlive its node's crash.
async fn kill(disk: &FakeDisk, behind: &Behind) {
    disk.kill();
    behind.close().await;
}

/// Writes `keys` until the journals are full. Returns the number accepted.
async fn fill(group: &Group, keys: &[String]) -> usize {
    let put = |key| group.put(key, Value::from("v"), None, Condition::Always, TIMEOUT);
    // The first put waits until the nodes have recovered each other's records.
    put(&keys[0]).await.unwrap();
    for (number, key) in keys.iter().enumerate().skip(1) {
        if put(key).await.is_err() {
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
    let start_both = async || {
        let journals = open_journals(&disks, small_journal).await;
        nodes_of(writing_behind(&journals, &origin).start().await, &journals)
    };
    let nodes = start_both().await;
    let written = fill(&nodes[0].group, &keys).await;
    join_all(disks.iter().zip(&nodes).map(|(disk, node)| kill(disk, &node.behind))).await;
    drop(nodes);
    keys.iter().for_each(|name| origin.set_fault(&key(name), None));
    for node in start_both().await {
        wait_until(TIMEOUT, || pending(&node.group) == 0 && node.group.record_stats().unwrap().copies == 0).await;
    }
    for name in &keys[..written] {
        assert_eq!(origin.value(&key(name)).as_deref(), Some(&b"v"[..]), "{name}");
    }
}

/// The returning node's journal is full of records that its peer has since flushed, and the peer has new records to
/// hand over.
#[tokio::test]
async fn rejoining_node_with_a_full_journal_accepts_new_records() {
    let disks = [1, 2].map(FakeDisk::new);
    let origin = FakeStore::new(100);
    let journals = open_journals(&disks, small_journal).await;
    // The peer serves alone, so that it has all the new records.
    let mut cluster = writing_behind(&journals, &origin).without_quorum().start().await;
    let is_owned_by_1 = |name: &String| cluster.owner(name) == 1;
    let keys: Vec<String> = (0..).map(|number| format!("k{number}")).filter(is_owned_by_1).take(120).collect();
    keys.iter().for_each(|name| origin.set_fault(&key(name), Some(PutFault::Full)));
    let written = fill(&cluster.groups[1], &keys).await;
    cluster.crash(1);
    let journal = journals.lock()[1].clone();
    kill(&disks[1], &journal).await;
    cluster.unlist(1);
    keys[..written].iter().for_each(|name| origin.set_fault(&key(name), None));
    // Check the origin too: `pending` is also zero before node 0 takes over the records.
    let is_flushed = |name: &String| origin.value(&key(name)).is_some();
    wait_until(TIMEOUT, || keys[..written].iter().all(is_flushed) && pending(&cluster.groups[0]) == 0).await;
    let (new, last) = (&keys[written..written + 9], &keys[written + 9]);
    for key in new {
        cluster.put(0, key, "new").await.unwrap();
    }

    let reopened = open_journal(&disks[1], small_journal()).await;
    journals.lock()[1] = reopened;
    cluster.restart(1, &listed(&[0, 1]));
    cluster.set_states(&[]);
    cluster.groups[1].put(last, "last".into(), None, Condition::Always, TIMEOUT).await.unwrap();
    keys.iter().for_each(|name| origin.set_fault(&key(name), None));
    wait_until(TIMEOUT, || pending(&cluster.groups[1]) == 0).await;
    for name in new {
        assert_eq!(origin.value(&key(name)).as_deref(), Some(&b"new"[..]), "{name}");
    }
}

/// The stand-in's journal is full of replicas, so the last one has gone to the third node.
#[tokio::test]
async fn new_owner_with_a_full_journal_recovers_the_records_of_a_third_node() {
    let disks = [1, 2, 3].map(FakeDisk::new);
    let origin = FakeStore::new(100);
    let journals = open_journals(&disks, small_journal).await;
    let cluster = writing_behind(&journals, &origin).start().await;
    let moves_to_0 = |name: &String| cluster.owner(name) == 1 && cluster.stand_in(name) == 0;
    let keys: Vec<String> = (0..).map(|number| format!("k{number}")).filter(moves_to_0).take(120).collect();
    keys.iter().for_each(|name| origin.set_fault(&key(name), Some(PutFault::Full)));
    let written = fill(&cluster.groups[1], &keys).await;
    assert_ne!(cluster.groups[2].record_stats().unwrap().copies, 0);
    cluster.crash(1);
    let journal = journals.lock()[1].clone();
    kill(&disks[1], &journal).await;
    cluster.unlist(1);
    keys.iter().for_each(|name| origin.set_fault(&key(name), None));
    wait_until(TIMEOUT, || keys[..written].iter().all(|name| origin.value(&key(name)).is_some())).await;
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
