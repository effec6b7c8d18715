//! Write-behind across several nodes: replicas, flush marks, and recovery of records when nodes join, leave and restart
//! (B1, B4 to B6).

mod failover;
mod large_values;
pub(crate) mod renames;
mod restarts;
mod transfers;
mod writes;

use larder_core::{
    ErrorKind, MemberState, Value, Version,
    behind::{Holder, Record, Records},
    group::WriteOptions,
    peer::{Condition, WriteOp},
    testing::{fake_records::FakeRecords, table::FakeWriteMode},
};
use tokio::time::{sleep, timeout};

use super::*;

pub(super) fn disks(count: usize) -> Vec<FakeRecords> {
    (0..count).map(|_| FakeRecords::new()).collect()
}

/// Creates one node per disk and runs the first `up` of them.
pub(super) async fn start_nodes(disks: Vec<FakeRecords>, table: &FakeTable, up: usize) -> WriteBehindCluster {
    let mut behind = idle_nodes(disks, table, false);
    for index in up..behind.disks.len() {
        behind.cluster.block(index);
    }
    for node in &behind.cluster.nodes[..up] {
        behind.cluster.claim_tasks.push(tokio::spawn(node.clone().claim_slots()).abort_handle());
    }
    if up == behind.disks.len() {
        behind.cluster.wait_until_settled().await;
    }
    behind
}

/// Creates one node per disk, whose claim tasks are not running yet. `is_fixed` selects static membership.
pub(super) fn idle_nodes(disks: Vec<FakeRecords>, table: &FakeTable, is_fixed: bool) -> WriteBehindCluster {
    WriteBehindCluster::with_membership(&FakeNetwork::with_claims(), disks, &GroupConfig::default(), table, is_fixed)
}

/// Starts one node per disk, with static membership.
pub(super) async fn start_static_nodes(disks: Vec<FakeRecords>, table: &FakeTable) -> WriteBehindCluster {
    let mut behind = idle_nodes(disks, table, true);
    behind.cluster.settle().await;
    behind
}

pub(super) async fn three_nodes() -> WriteBehindCluster {
    start_nodes(disks(3), &FakeTable::new(), 3).await
}

impl WriteBehindCluster {
    /// The records of a key on a node's disk.
    pub(super) fn records(&self, index: usize, key: &str) -> Vec<Record> {
        let records = self.disks[index].all_records().into_iter();
        records.filter(|record| record.id.place.key.as_bytes() == key.as_bytes()).collect()
    }

    /// Returns the node index and the role (owner or replica) for each record of `key`.
    pub(super) fn holders(&self, key: &str) -> Vec<(usize, Holder)> {
        let records_at = |index| self.records(index, key).into_iter().map(move |record| (index, record.holder));
        (0..self.disks.len()).flat_map(records_at).collect()
    }

    /// Returns the disks as the next run of each node finds them.
    pub(super) fn restarted_disks(&self) -> Vec<FakeRecords> {
        self.disks.iter().map(FakeRecords::restarted).collect()
    }

    /// Makes a node unreachable and stops its tasks.
    pub(super) fn kill(&self, index: usize) {
        self.cluster.block(index);
        for task in self.cluster.claim_tasks.get(index).into_iter().chain(self.record_tasks.get(index)) {
            task.abort();
        }
    }

    /// Gives the listed nodes a view that contains only them.
    pub(super) fn shrink_view_to(&self, remaining: &[usize]) {
        self.cluster.set_views(remaining, remaining);
    }

    pub(super) async fn flush_all(&self, indexes: &[usize]) {
        for index in indexes {
            self.disks[*index].flush().await.unwrap();
        }
    }

    /// Polls a node until it returns `value` for `key`. The timeout allows for unresponsive members.
    pub(super) async fn wait_for_value(&self, index: usize, key: &str, value: Option<&str>) {
        let has = async {
            loop {
                let answer = self.cluster.get(index, key).await;
                let has = answer.map(|answer| answer.value.map(|value| String::from_utf8_lossy(&value).into_owned()));
                if has.is_ok_and(|has| has.as_deref() == value) {
                    return;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(60), has).await.unwrap();
    }

    /// Waits until the listed nodes have recovered all records and no longer depend on departed members.
    pub(super) async fn wait_until_recovered(&self, remaining: &[usize]) {
        let names: Vec<Arc<str>> = remaining.iter().map(|index| self.cluster.nodes[*index].name().clone()).collect();
        let has_recovered = |index: &usize| self.disks[*index].members().as_ref() == Some(&names);
        wait_until(Duration::from_secs(60), || remaining.iter().all(has_recovered)).await;
    }

    pub(super) fn replica_for(&self, index: usize) -> Holder {
        Holder::CopyFor(self.cluster.nodes[index].name().clone())
    }

    /// Writes and flushes other keys, then discards all flush marks. This moves the horizon past any pending record.
    pub(super) async fn advance_horizon(&self, indexes: &[usize]) {
        for number in 0..20 {
            self.put(indexes[0], &format!("later{number}"), "x").await.unwrap();
        }
        self.flush_all(indexes).await;
        self.disks.iter().for_each(FakeRecords::forget_marks);
    }

    /// Returns the node index and key of every dead letter.
    pub(super) fn dead_letters(&self) -> Vec<(usize, String)> {
        let records_at =
            |index: usize| self.disks[index].dead_letters().into_iter().map(move |(record, _)| (index, record));
        let key = |record: Record| String::from_utf8_lossy(record.id.place.key.as_bytes()).into_owned();
        (0..self.disks.len()).flat_map(records_at).map(|(index, record)| (index, key(record))).collect()
    }
}
