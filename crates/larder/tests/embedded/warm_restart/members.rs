//! Tests that the members of a static list keep the values that exist nowhere else through their restarts (N4).

use std::net::SocketAddr;

use futures_util::future::join_all;
use larder::{cluster::Static, setup::Member};
use larder_testkit::loopback::free_addresses;

use super::*;
use crate::keys;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Long enough for an invalidation to reach the members that run.
const SHORT_WAIT: Duration = Duration::from_millis(500);

/// A member without a quorum waits for it until half of this time is over.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);

struct Fleet {
    dirs: [TempDir; 3],
    addresses: [SocketAddr; 3],
    list: Static,
    min_members: usize,
}

struct Running {
    node: Node,
    group: Group,
}

impl Fleet {
    fn new(min_members: usize) -> Self {
        let addresses = free_addresses();
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        Self { dirs, addresses, list: Static::new(members(&addresses)).unwrap(), min_members }
    }

    /// Starts all members, and puts each key's name as its value, with the key as its tag.
    async fn filled(min_members: usize) -> (Self, [Running; 3]) {
        let fleet = Self::new(min_members);
        let nodes = fleet.start_all().await;
        for key in keys() {
            let value = Value::from(key.clone()).with_tag_list(TagList::from_names([&key]).unwrap());
            nodes[0].group.put(key, value).await.unwrap();
        }
        (fleet, nodes)
    }

    async fn start(&self, index: usize) -> Running {
        self.start_in(index, &self.dirs[index]).await
    }

    async fn start_in(&self, index: usize, dir: &TempDir) -> Running {
        Running::open(self.start_without_group(index, dir).await)
    }

    async fn start_without_group(&self, index: usize, dir: &TempDir) -> Node {
        let builder = Node::builder().name(NAMES[index]).listen(self.addresses[index]).membership(self.list.clone());
        builder.min_members(self.min_members).drain_timeout(DRAIN_TIMEOUT).data_dir(dir.path()).start().await.unwrap()
    }

    /// Stops all members, after `b` has accepted the invalidation of a key and of a tag that `c` has saved. Returns those
    /// two keys, and the other keys of `c`.
    async fn stopped_with_missed_invalidations() -> (Self, [String; 2], Vec<String>) {
        let (fleet, [a, b, c]) = Fleet::filled(1).await;
        let mut own_keys = c.own_keys();
        let [by_key, by_tag] = [(); 2].map(|()| own_keys.pop().unwrap());
        c.stop().await;
        a.stop().await;
        b.group.core().invalidate(&by_key, SHORT_WAIT).await.unwrap_err();
        b.group.core().invalidate_tags(&[&by_tag], SHORT_WAIT).await.unwrap_err();
        b.stop().await;
        (fleet, [by_key, by_tag], own_keys)
    }

    async fn start_all(&self) -> [Running; 3] {
        let nodes: [Running; 3] = tokio::join!(self.start(0), self.start(1), self.start(2)).into();
        for running in &nodes {
            in_time(running.node.ready()).await.unwrap();
        }
        nodes
    }

    /// Lists only the first `len` members, and waits until `nodes` have noticed.
    async fn list_first(&self, len: usize, nodes: &[&Running]) {
        self.list.set(members(&self.addresses[..len])).unwrap();
        for running in nodes {
            wait_until(|| running.node.view().members().len() == len).await;
        }
    }
}

fn members(addresses: &[SocketAddr]) -> impl Iterator<Item = Member> {
    NAMES.into_iter().zip(addresses).map(|(name, address)| Member::new(name, address.to_string()))
}

impl Running {
    fn open(node: Node) -> Self {
        Self { group: node.plain_group("plain").open().unwrap(), node }
    }

    async fn stop(self) {
        in_time(self.node.shutdown()).await;
    }

    fn own_keys(&self) -> Vec<String> {
        let core = self.node.core();
        keys().filter(|key| core.place("plain", key.as_bytes()).owner.as_ref() == Some(core.name())).collect()
    }

    async fn assert_has(&self, keys: impl IntoIterator<Item = String>) {
        for key in keys {
            assert_eq!(text(&self.group, &key).await, Some(key));
        }
    }
}

#[tokio::test]
async fn values_outlast_a_rolling_restart_and_a_stop_of_all_members() {
    let (fleet, nodes) = Fleet::filled(1).await;
    let mut restarted = Vec::new();
    for (index, running) in nodes.into_iter().enumerate() {
        running.stop().await;
        let running = fleet.start(index).await;
        // These gets do not wait for readiness.
        running.assert_has(keys()).await;
        restarted.push(running);
    }
    join_all(restarted.into_iter().map(Running::stop)).await;
    let nodes = fleet.start_all().await;
    nodes[0].assert_has(keys()).await;
}

#[tokio::test]
async fn member_applies_the_invalidations_that_it_has_missed_before_it_serves() {
    let (fleet, [a, b, c]) = Fleet::filled(1).await;
    let mut own_keys = c.own_keys();
    let [by_key, by_tag] = [(); 2].map(|()| own_keys.pop().unwrap());
    c.stop().await;
    a.group.core().invalidate(&by_key, SHORT_WAIT).await.unwrap_err();
    b.group.core().invalidate_tags(&[&by_tag], SHORT_WAIT).await.unwrap_err();
    let c = fleet.start(2).await;
    assert_eq!([text(&c.group, &by_key).await, text(&c.group, &by_tag).await], [None, None]);
    c.assert_has(own_keys).await;
}

#[tokio::test]
async fn missed_invalidations_outlast_a_stop_of_all_members() {
    let (fleet, [by_key, by_tag], own_keys) = Fleet::stopped_with_missed_invalidations().await;
    let [_a, _b, c] = fleet.start_all().await;
    assert_eq!([text(&c.group, &by_key).await, text(&c.group, &by_tag).await], [None, None]);
    c.assert_has(own_keys).await;
}

#[tokio::test]
async fn member_reports_its_saved_invalidations_before_it_opens_their_group() {
    let (fleet, [by_key, by_tag], own_keys) = Fleet::stopped_with_missed_invalidations().await;
    let (_a, _b, c) = tokio::join!(fleet.start(0), fleet.start_without_group(1, &fleet.dirs[1]), fleet.start(2));
    assert_eq!([text(&c.group, &by_key).await, text(&c.group, &by_tag).await], [None, None]);
    c.assert_has(own_keys).await;
}

#[tokio::test]
async fn saved_invalidations_are_repeated_although_the_saved_values_are_not_used() {
    let (fleet, ..) = Fleet::stopped_with_missed_invalidations().await;
    let b = fleet.start_without_group(1, &fleet.dirs[1]).await;
    let group = b.plain_group("plain").warm_restart(false).open().unwrap();
    assert_eq!(group.core().courier().pending().len(), 2);
}

#[tokio::test]
async fn saved_invalidations_outlast_a_run_without_their_group() {
    let (fleet, [by_key, by_tag], own_keys) = Fleet::stopped_with_missed_invalidations().await;
    let b = fleet.start_without_group(1, &fleet.dirs[1]).await;
    b.plain_group("other").open().unwrap();
    in_time(b.shutdown()).await;
    let [_a, _b, c] = fleet.start_all().await;
    assert_eq!([text(&c.group, &by_key).await, text(&c.group, &by_tag).await], [None, None]);
    c.assert_has(own_keys).await;
}

#[tokio::test]
async fn value_does_not_return_after_a_run_in_another_directory() {
    let (fleet, [a, b, c]) = Fleet::filled(1).await;
    let deleted = c.own_keys().remove(0);
    c.stop().await;
    let other_dir = tempfile::tempdir().unwrap();
    let c = fleet.start_in(2, &other_dir).await;
    c.group.delete(&deleted).await.unwrap();
    join_all([a, b, c].map(Running::stop)).await;
    let nodes = fleet.start_all().await;
    assert_eq!(text(&nodes[2].group, &deleted).await, None);
}

#[tokio::test]
async fn value_does_not_return_if_its_key_has_had_another_owner() {
    let (fleet, [a, b, c]) = Fleet::filled(1).await;
    let deleted = c.own_keys().remove(0);
    c.stop().await;
    fleet.list_first(2, &[&a, &b]).await;
    a.group.delete(&deleted).await.unwrap();
    fleet.list_first(3, &[&a, &b]).await;
    let c = fleet.start(2).await;
    assert_eq!(text(&c.group, &deleted).await, None);
}

#[tokio::test]
async fn member_waits_for_every_member_that_could_have_served_alone() {
    let (fleet, [a, b, c]) = Fleet::filled(1).await;
    let deleted = c.own_keys().remove(0);
    join_all([b, c].map(Running::stop)).await;
    fleet.list_first(1, &[&a]).await;
    a.group.delete(&deleted).await.unwrap();
    a.stop().await;
    fleet.list_first(3, &[]).await;
    let (_b, c) = (fleet.start(1).await, fleet.start(2).await);
    c.group.core().get(&deleted, 4 * SHORT_WAIT).await.unwrap_err();
    let _a = fleet.start(0).await;
    wait_until(|| c.node.core().view().peers().all(|peer| peer.unreached_for().is_none())).await;
    assert_eq!(text(&c.group, &deleted).await, None);
}

#[tokio::test]
async fn member_without_a_quorum_neither_denies_nor_loses_its_values() {
    let (fleet, nodes) = Fleet::filled(2).await;
    let key = nodes[2].own_keys().remove(0);
    join_all(nodes.map(Running::stop)).await;
    let alone = fleet.start(2).await;
    alone.group.core().get(&key, SHORT_WAIT).await.unwrap_err();
    alone.stop().await;
    let nodes = fleet.start_all().await;
    nodes[0].assert_has(keys()).await;
}

#[tokio::test]
async fn values_do_not_return_after_a_crash_of_the_next_run() {
    let (fleet, [_a, _b, c]) = Fleet::filled(1).await;
    c.stop().await;
    let snapshot = fleet.dirs[2].path().join("snapshot");
    assert!(snapshot.exists());
    let _c = fleet.start(2).await;
    assert!(!snapshot.exists());
}

/// Never change that file: every release must read it.
#[tokio::test]
async fn snapshot_of_version_2_is_read() {
    let machine = Machine::new();
    machine.write_snapshot(include_str!("snapshot_v2.hex"));
    machine.pass(Duration::from_secs(1));
    let [address] = free_addresses();
    let node = machine.builder().name("a").listen(address).members([format!("a={address}")]).start().await.unwrap();
    let group = node.plain_group("plain").open().unwrap();
    assert_eq!(text(&group, "a").await.unwrap(), "1");
    assert_has_rich_value(&group).await;
    // The file has these values, and pending invalidations for them.
    assert_eq!([text(&group, "invalidated").await, text(&group, "tagged").await], [None, None]);
}

#[tokio::test]
async fn single_node_takes_its_values_into_a_new_cluster() {
    let fleet = Fleet::new(2);
    let single = Running::open(Node::builder().data_dir(fleet.dirs[0].path()).start().await.unwrap());
    for key in keys() {
        single.group.put(&key, key.clone()).await.unwrap();
    }
    single.stop().await;
    let nodes = fleet.start_all().await;
    nodes[1].assert_has(keys()).await;
}

/// Never change these files: every release must read them. The member `c` had crashed, so its values are second copies.
#[tokio::test]
async fn snapshot_of_version_3_is_read() {
    let fleet = Fleet::new(2);
    fs::write(fleet.dirs[0].path().join("snapshot"), include_bytes!("snapshot_v3_a.bin")).unwrap();
    fs::write(fleet.dirs[1].path().join("snapshot"), include_bytes!("snapshot_v3_b.bin")).unwrap();
    let start = |index| fleet.start_without_group(index, &fleet.dirs[index]);
    let nodes = join_all([0, 1, 2].map(start)).await;
    let groups = Vec::from_iter(nodes.iter().map(|node| node.plain_group("plain").copies(2).open().unwrap()));
    in_time(nodes[2].ready()).await.unwrap();
    // A put through another node has no metadata but the type and the tags.
    let described = groups[2].get("rich").await.unwrap().unwrap();
    assert_eq!((&*described, described.content_type()), (&b"<p>"[..], Some("text/html")));
    groups[2].invalidate_tags(["blue"]).await.unwrap();
    assert_eq!(text(&groups[2], "rich").await, None);
    for number in 0..20 {
        // The key 0 was deleted, and the files have a mark for the tag of the key 1.
        assert_eq!(text(&groups[2], &number.to_string()).await, (number > 1).then(|| number.to_string()));
    }
}
