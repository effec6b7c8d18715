//! Write-behind across several nodes: replicas, flush marks, and recovery of records when nodes join, leave and restart
//! (B1, B4 to B6).

mod failover;
mod large_values;
mod renames;
mod restarts;
mod transfers;
mod writes;

use larder_core::{
    behind::{Holder, Records, RecordsCall, RecordsOp},
    claim::{ControlMessage, ControlReply},
    testing::{fake_records::FakeRecords, table::FakeWriteMode},
};

use crate::*;

/// Enough simulated time for connected nodes to hand off slots and records.
pub(crate) const HANDOFF_WAIT: Duration = Duration::from_millis(300);

/// Enough simulated time for nodes to replace an unresponsive member.
pub(crate) const FAILOVER_WAIT: Duration = Duration::from_secs(10);

/// Starts nodes that write behind. Also returns them in the order in which they would own `k`.
pub(crate) async fn start<const COUNT: usize>(nodes: ClusterBuilder) -> (Cluster, [usize; COUNT]) {
    (nodes.write_behind().start().await, succession())
}

/// Like [`start`], with the unflushed write `k = old`.
pub(crate) async fn with_pending_write<const COUNT: usize>(nodes: ClusterBuilder) -> (Cluster, [usize; COUNT]) {
    let (cluster, all) = start(nodes).await;
    cluster.put(all[0], "k", "old").await.unwrap();
    sleep(HANDOFF_WAIT).await;
    (cluster, all)
}

/// Returns the owner of `k`, its stand-in, the node that would own it without these two, and so on.
pub(crate) fn succession<const COUNT: usize>() -> [usize; COUNT] {
    let placement = placement_among(COUNT);
    let mut rest = Vec::from_iter(0..COUNT);
    [(); COUNT].map(|()| {
        placement.set_views(&[0], &rest);
        let owner = placement.owner("k");
        rest.retain(|index| *index != owner);
        owner
    })
}

/// Crashes all nodes, and describes a cluster that starts on their journals.
pub(crate) fn next_run(cluster: &Cluster) -> ClusterBuilder {
    (0..cluster.nodes.len()).for_each(|index| cluster.crash(index));
    let nodes = Cluster::of(cluster.disks.len()).write_behind_on(cluster.restarted_disks());
    nodes.table(&cluster.table).after_earlier_runs()
}

pub(crate) fn next_static_run(cluster: &Cluster) -> ClusterBuilder {
    next_run(cluster).discovery(Discovery::Static)
}

/// Starts all nodes but the `late` ones, which are listed, and stay out of reach until they [`resume`].
pub(crate) fn start_without(nodes: ClusterBuilder, late: &[usize]) -> Cluster {
    let cluster = nodes.start_paused();
    cluster.resume_all_tasks();
    late.iter().for_each(|index| suspend(&cluster, *index));
    cluster
}

/// Starts all nodes but the `missing` ones, which the others remove and wait for.
pub(crate) async fn start_and_remove(nodes: ClusterBuilder, missing: [usize; 2]) -> Cluster {
    let cluster = start_without(nodes, &missing);
    missing.into_iter().for_each(|index| cluster.unlist(index));
    sleep(FAILOVER_WAIT).await;
    cluster
}

/// Makes a node unreachable and pauses it.
pub(crate) fn suspend(cluster: &Cluster, index: usize) {
    cluster.block(index);
    cluster.pause(index);
}

/// Ends the suspension of one node.
pub(crate) fn resume(cluster: &Cluster, index: usize) {
    cluster.network.end_all(|link| link.to == index);
    cluster.resume_tasks(index);
}

/// Powers nodes off, and removes them from all lists.
pub(crate) fn lose(cluster: &Cluster, indexes: &[usize]) {
    for index in indexes {
        cluster.power_off(*index);
        cluster.unlist(*index);
    }
}

/// Starts one more node with this name and journal, and returns its number. It and the `peers` list each other.
pub(crate) fn join_as(cluster: &mut Cluster, name: &str, disk: FakeRecords, peers: &[usize]) -> usize {
    let joiner = Member::new(name, format!("n{}:1", cluster.nodes.len()));
    let member = |index: &usize| Member::new(cluster.nodes[*index].name().clone(), format!("n{index}:1"));
    let view = Members::new(peers.iter().map(member).chain([joiner])).unwrap();
    cluster.disks.push(disk);
    let index = cluster.add_node_named(name, &view);
    cluster.change_views(peers, &view);
    index
}

/// Opens a group that needs no recovery, for nodes that [open](open_group) `g` later.
pub(crate) fn open_plain_group(node: &Node) -> Result<Group, Error> {
    node.open_group("plain", GroupConfig::default(), None)
}

/// Opens a write-behind group on one node.
pub(crate) fn open_group(cluster: &Cluster, index: usize, name: &str) -> Result<Group, Error> {
    let table = Arc::new(cluster.table.clone());
    cluster.nodes[index].open_group_behind(name, GroupConfig::default(), table.clone(), table, SECOND)
}

/// Hands a call about the records of `g` to a node, as if `from` had sent it.
pub(crate) async fn send(cluster: &Cluster, from: usize, to: usize, op: RecordsOp) -> ControlReply {
    send_call(cluster, from, to, ControlCall::Records(RecordsCall { group: "g".into(), op })).await
}

async fn send_call(cluster: &Cluster, from: usize, to: usize, call: ControlCall) -> ControlReply {
    let sender = cluster.nodes[from].identity();
    let request = ControlMessage::new(sender.name().clone(), sender.incarnation(), call);
    cluster.nodes[to].service(Protocol::Grpc).control(request).await.unwrap()
}

pub(crate) fn is_records(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Records(_))
}

pub(crate) fn disk_full_error() -> Error {
    Error::new(ErrorKind::Overloaded, "the disk is full")
}

pub(crate) async fn put_all(cluster: &Cluster, keys: &[String], value: &str) {
    for key in keys {
        cluster.put(0, key, value).await.unwrap();
    }
}

/// Repeats a get for as long as it fails, and asserts that the first answer is `value`.
pub(crate) async fn assert_serves(cluster: &Cluster, index: usize, key: &str, value: &str) {
    let deadline = Instant::now() + 60 * SECOND;
    loop {
        match cluster.get(index, key).await {
            Ok(answer) => return assert_eq!(text(&answer), value, "{key} at {index}"),
            Err(error) => assert!(Instant::now() < deadline, "{key} at {index}: {error}"),
        }
        sleep(SECOND / 100).await;
    }
}

/// Asserts that a get fails with a retryable error, because the node may lack a record of the key.
pub(crate) async fn assert_unavailable(cluster: &Cluster, index: usize, key: &str) {
    let error = cluster.get(index, key).await.unwrap_err();
    assert_eq!((error.kind(), error.retry_after().is_some()), (ErrorKind::OwnerUnreachable, true), "{error}");
}

/// Waits until these nodes have recovered all records and no longer depend on departed members.
pub(crate) async fn wait_until_recovered(cluster: &Cluster, remaining: &[usize]) {
    let names = names_of(cluster, remaining);
    let has_recovered = |index: &usize| cluster.disks[*index].members().as_ref() == Some(&names);
    wait_until(60 * SECOND, || remaining.iter().all(has_recovered)).await;
}

fn names_of(cluster: &Cluster, indexes: &[usize]) -> Vec<Arc<str>> {
    let mut names = Vec::from_iter(indexes.iter().map(|index| cluster.nodes[*index].name().clone()));
    names.sort();
    names
}

/// Moves the horizon past all pending records: it flushes later writes in their place, and discards all flush marks.
pub(crate) async fn advance_horizon(cluster: &Cluster, indexes: &[usize]) {
    indexes.iter().for_each(|index| cluster.disks[*index].clear_flush_queue());
    for number in 0..20 {
        cluster.put(indexes[0], &format!("later{number}"), "x").await.unwrap();
    }
    cluster.flush(indexes).await;
    cluster.disks.iter().for_each(FakeRecords::forget_marks);
}

/// Suspends the owner with `k = old` unflushed. The other two nodes replace it and flush `k = new`.
pub(crate) async fn with_replaced_owner(min_members: usize) -> (Cluster, [usize; 3]) {
    let (cluster, [owner, stand_in, third]) = with_pending_write(Cluster::of(3).min_members(min_members)).await;
    suspend(&cluster, owner);
    cluster.unlist(owner);
    sleep(FAILOVER_WAIT).await;
    assert_serves(&cluster, third, "k", "old").await;
    cluster.put(third, "k", "new").await.unwrap();
    cluster.flush(&[stand_in, third]).await;
    assert_eq!(cluster.table.row("k"), some("new"));
    (cluster, [owner, stand_in, third])
}
