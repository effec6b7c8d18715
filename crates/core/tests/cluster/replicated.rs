//! Write-behind across several nodes: replicas, flush marks, and recovery of records when nodes join, leave and restart
//! (B1, B4 to B6).

use larder_core::{
    ErrorKind, MemberState, Value, Version,
    behind::{Holder, PIECE_LEN, Record, Records},
    group::WriteOptions,
    peer::{Condition, WriteOp},
    testing::{fake_records::FakeRecords, table::FakeWriteMode},
};
use tokio::time::{sleep, timeout};

use super::{
    behind::{WriteBehindCluster, some},
    handoff::{members_with_states, wait_until_settled},
    leases::make_hot,
    *,
};

pub(super) fn disks(count: usize) -> Vec<FakeRecords> {
    (0..count).map(|_| FakeRecords::new()).collect()
}

/// Creates one node per disk and runs the first `up` of them.
pub(super) async fn start_nodes(disks: Vec<FakeRecords>, table: &FakeTable, up: usize) -> WriteBehindCluster {
    let mut behind = WriteBehindCluster::new(&FakeNetwork::with_claims(), disks, &GroupConfig::default(), table);
    for index in up..behind.disks.len() {
        behind.cluster.kill(index);
    }
    for node in &behind.cluster.nodes[..up] {
        behind.cluster.claim_tasks.push(tokio::spawn(node.clone().claim_slots()).abort_handle());
    }
    if up == behind.disks.len() {
        wait_until_settled(&behind.cluster).await;
    }
    behind
}

/// Starts one node per disk, with static membership.
pub(super) async fn start_static_nodes(disks: Vec<FakeRecords>, table: &FakeTable) -> WriteBehindCluster {
    let mut behind =
        WriteBehindCluster::with_membership(&FakeNetwork::with_claims(), disks, &GroupConfig::default(), table, true);
    for node in &behind.cluster.nodes {
        behind.cluster.claim_tasks.push(tokio::spawn(node.clone().claim_slots()).abort_handle());
    }
    wait_until_settled(&behind.cluster).await;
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

    /// Removes a node from the network and stops its claim task.
    pub(super) fn kill(&self, index: usize) {
        self.cluster.kill(index);
        if let Some(driver) = self.cluster.claim_tasks.get(index) {
            driver.abort();
        }
    }

    /// Gives the listed nodes a view that contains only them.
    pub(super) fn shrink_view_to(&self, remaining: &[usize]) {
        let names: Vec<String> = remaining.iter().map(|index| self.cluster.nodes[*index].name().to_string()).collect();
        for index in remaining {
            self.cluster.nodes[*index].change_view(members(&names)).unwrap();
        }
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
        let is_recovering = || remaining.iter().any(|index| self.disks[*index].members().as_ref() != Some(&names));
        let recovered = async {
            while is_recovering() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(60), recovered).await.unwrap();
    }

    pub(super) fn replica_for(&self, index: usize) -> Holder {
        Holder::CopyFor(self.cluster.nodes[index].name().clone())
    }
}

/// Both the owner and the stand-in persist a record before the write is acknowledged (B1).
#[tokio::test(start_paused = true)]
async fn a_write_is_on_two_disks_before_it_is_acknowledged() {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.disks[stand_in].hold_appends(true);
    let group = behind.cluster.groups[third].clone();
    let put = tokio::spawn(async move { group.put("k", Value::from("new"), None, Condition::Always, TIMEOUT).await });
    behind.disks[stand_in].wait_for_appends(1).await;
    assert_eq!(behind.holders("k"), [(owner, Holder::Owner)]);
    run_ready_tasks().await;
    assert!(!put.is_finished());
    behind.disks[stand_in].hold_appends(false);
    put.await.unwrap().unwrap();
    let mut holders = behind.holders("k");
    holders.sort_by_key(|(index, _)| *index != owner);
    assert_eq!(holders, [(owner, Holder::Owner), (stand_in, behind.replica_for(owner))]);
    for index in 0..3 {
        assert_eq!(behind.get(index, "k").await, some("new"));
    }
}

impl WriteBehindCluster {
    /// Starts a put and returns once its replica is persisted. The owner's disk stays blocked.
    async fn put_blocked_at_owner(
        &self,
        key: &'static str,
    ) -> tokio::task::JoinHandle<Result<Option<Version>, larder_core::Error>> {
        let (owner, stand_in) = (self.cluster.owner(key), self.cluster.stand_in(key));
        self.disks[owner].hold_appends(true);
        let group = self.cluster.groups[owner].clone();
        let put = async move { group.put(key, Value::from("new"), None, Condition::Always, TIMEOUT).await };
        let put = tokio::spawn(put);
        self.disks[stand_in].wait_for_appends(1).await;
        run_ready_tasks().await;
        assert_eq!(self.holders(key), [(stand_in, self.replica_for(owner))]);
        assert!(!put.is_finished());
        put
    }
}

/// The replica is written without waiting for the owner's disk (B1).
#[tokio::test(start_paused = true)]
async fn a_write_goes_to_both_disks_at_the_same_time() {
    let behind = three_nodes().await;
    let put = behind.put_blocked_at_owner("k").await;
    behind.disks[behind.cluster.owner("k")].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(behind.holders("k").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn replica_is_rolled_back_if_the_owner_disk_is_full() {
    let behind = three_nodes().await;
    let (owner, put) = (behind.cluster.owner("k"), behind.put_blocked_at_owner("k").await);
    behind.disks[owner].reject_appends(Some(larder_core::Error::new(ErrorKind::Overloaded, "the disk is full")));
    behind.disks[owner].hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(behind.holders("k"), []);
}

#[tokio::test(start_paused = true)]
async fn write_is_indeterminate_if_its_replica_cannot_be_rolled_back() {
    let behind = three_nodes().await;
    let (owner, put) = (behind.cluster.owner("k"), behind.put_blocked_at_owner("k").await);
    behind.disks[owner].reject_appends(Some(larder_core::Error::new(ErrorKind::Overloaded, "the disk is full")));
    behind.kill(behind.cluster.stand_in("k"));
    behind.disks[owner].hold_appends(false);
    assert_eq!(put.await.unwrap().unwrap_err().kind(), ErrorKind::Indeterminate);
}

/// The previous owner does not know that the replica was flushed, so the handoff must reject its older entry (H2).
#[tokio::test(start_paused = true)]
async fn handoff_does_not_hide_a_record_that_the_new_owner_flushed() {
    let behind = three_nodes().await;
    let (owner, stand_in) = (behind.cluster.owner("k"), behind.cluster.stand_in("k"));
    behind.put(owner, "k", "old").await.unwrap();
    behind.flush_all(&[owner]).await;
    let put = behind.put_blocked_at_owner("k").await;
    for node in &behind.cluster.nodes {
        node.change_view(members_with_states(&behind.cluster, &[(owner, MemberState::Draining)])).unwrap();
    }
    wait_until_settled(&behind.cluster).await;
    let flushed = async {
        while behind.table.row("k") != some("new") {
            behind.disks[stand_in].flush().await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, flushed).await.unwrap();
    // The new owner guards the key for as long as the write may take.
    sleep(behind.cluster.groups[0].config().hard_timeout + Duration::from_secs(2)).await;
    assert_eq!(behind.get(stand_in, "k").await, some("new"));
    put.abort();
}

/// If the stand-in is unreachable, the next member stores the replica. If no member can, the write fails (B1).
#[tokio::test(start_paused = true)]
async fn replication_falls_back_to_the_next_member_or_fails_the_write() {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.kill(stand_in);
    behind.put(owner, "k", "old").await.unwrap();
    assert_eq!(behind.records(third, "k")[0].holder, behind.replica_for(owner));
    behind.kill(third);
    let refused = behind.put(owner, "k", "new").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::OwnerUnreachable);
    assert_eq!((behind.records(owner, "k").len(), behind.get(owner, "k").await), (1, some("old")));
}

/// The owner cannot tell whether the replica was persisted, so it can neither acknowledge nor reject the write (B1).
#[tokio::test(start_paused = true)]
async fn unconfirmed_replica_makes_the_write_indeterminate_but_readable() {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.kill(third);
    behind.disks[stand_in].hold_appends(true);
    let refused = behind.put(owner, "k", "new").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Indeterminate);
    assert_eq!(behind.get(owner, "k").await, some("new"));
}

/// Without a replicated flush mark, a leftover replica could be flushed a second time (B5).
#[tokio::test(start_paused = true)]
async fn flush_mark_is_on_two_disks_before_the_next_flush_of_the_key() {
    let behind = three_nodes().await;
    let (owner, stand_in) = (behind.cluster.owner("k"), behind.cluster.stand_in("k"));
    let version = behind.put(owner, "k", "new").await.unwrap();
    behind.flush_all(&[owner]).await;
    assert_eq!(behind.table.row("k"), some("new"));
    assert_eq!(behind.holders("k"), []);
    for index in [owner, stand_in] {
        assert_eq!(behind.disks[index].flush_mark("g", "k"), Some(version));
    }
    behind.put(owner, "k", "newer").await.unwrap();
    for index in [stand_in, behind.cluster.third_node("k")] {
        behind.kill(index);
    }
    assert!(behind.disks[owner].flush().await.is_err(), "a late copy would be flushed again");
    assert_eq!(behind.records(owner, "k").len(), 1);
}

/// Leases are revoked before the acknowledgement in write-behind groups too (P4).
#[tokio::test(start_paused = true)]
async fn hot_copies_are_dropped_before_a_write_is_acknowledged() {
    let behind = three_nodes().await;
    let (owner, third) = (behind.cluster.owner("k"), behind.cluster.third_node("k"));
    behind.put(owner, "k", "old").await.unwrap();
    make_hot(&behind.cluster, "k", &[third]).await;
    behind.put(owner, "k", "new").await.unwrap();
    assert_eq!(behind.get(third, "k").await, some("new"));
}

/// Like records, flush marks are stored on two disks (B5).
#[tokio::test(start_paused = true)]
async fn flush_mark_is_re_replicated_after_a_view_change() {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    let version = behind.put(owner, "k", "new").await.unwrap();
    behind.flush_all(&[owner]).await;
    assert_eq!(behind.disks[third].flush_mark("g", "k"), None);
    behind.kill(stand_in);
    behind.shrink_view_to(&[owner, third]);
    let marked = async {
        while behind.disks[third].flush_mark("g", "k") != Some(version) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, marked).await.unwrap();
}

/// A new owner recovers unflushed records from the other members before it serves the slot (B4).
#[tokio::test(start_paused = true)]
async fn new_owner_serves_and_flushes_the_records_of_a_killed_owner() {
    let behind = three_nodes().await;
    behind.table.set("k", "old");
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    let write = async || {
        let op = WriteOp::Put { value: "new".into(), ttl: None };
        let options = WriteOptions { idempotency_key: Some("once".into()), ..WriteOptions::default() };
        behind.cluster.groups[third].write("k", op, options).await.unwrap().unwrap()
    };
    let version = write().await;
    behind.delete(third, "gone").await.unwrap();
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some("new")).await;
    assert_eq!(behind.table.loads(), 0);
    let copies = || behind.holders("k").into_iter().filter(|(index, _)| *index != owner).count();
    let copied = async {
        while copies() < 2 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, copied).await.expect("there are two copies again");
    assert_eq!(write().await, version, "it was done already");
    behind.flush_all(&[stand_in, third]).await;
    assert_eq!((behind.table.row("k"), behind.disks[third].flush_mark("g", "k")), (some("new"), Some(version)));
}

/// Starts three nodes, then kills the owner and the stand-in of `k`, which hold both copies of an unflushed write.
/// Returns the indexes of the owner, the stand-in and the survivor, which rejects gets for `k`.
async fn lose_owner_and_stand_in() -> (WriteBehindCluster, usize, usize, usize) {
    let behind = three_nodes().await;
    behind.table.set("k", "old");
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.put(third, "k", "new").await.unwrap();
    behind.kill(owner);
    behind.kill(stand_in);
    behind.shrink_view_to(&[third]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(behind.cluster.get(third, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    (behind, owner, stand_in, third)
}

/// Any former member may hold a record, so recovery needs replies from all but one of them (B4).
#[tokio::test(start_paused = true)]
async fn slot_is_unavailable_until_the_owner_or_the_stand_in_returns() {
    let (behind, _, stand_in, third) = lose_owner_and_stand_in().await;
    assert_eq!(behind.put(third, "k", "x").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    // The stand-in becomes reachable again but does not rejoin the view.
    let node = &behind.cluster.nodes[stand_in];
    node.change_view(members(&[behind.cluster.nodes[third].name().to_string()])).unwrap();
    behind.cluster.network.add(node.name().clone(), node.service(Protocol::Grpc));
    behind.wait_for_value(third, "k", Some("new")).await;
}

/// The previous owner gives up its records with the slot, so no record is flushed by two nodes (B4, C2).
#[tokio::test(start_paused = true)]
async fn records_follow_their_slot_to_a_joiner() {
    let behind = start_nodes(disks(4), &FakeTable::new(), 4).await;
    for node in &behind.cluster.nodes {
        node.change_view(members_with_states(&behind.cluster, &[(3, MemberState::Joining)])).unwrap();
    }
    wait_until_settled(&behind.cluster).await;
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    for key in &keys {
        behind.put(0, key, key).await.unwrap();
    }
    for node in &behind.cluster.nodes {
        node.change_view(members_with_states(&behind.cluster, &[])).unwrap();
    }
    wait_until_settled(&behind.cluster).await;
    for key in &keys {
        behind.wait_for_value(1, key, Some(key)).await;
        behind.put(2, key, "newer").await.unwrap();
    }
    run_ready_tasks().await;
    sleep(Duration::from_secs(1)).await;
    let moved = keys.iter().filter(|key| behind.cluster.owner(key) == 3).count();
    assert!(moved > 0);
    for key in &keys {
        let owner = behind.cluster.owner(key);
        let holders = behind.holders(key);
        let is_right = |(index, holder): &(usize, Holder)| match holder {
            Holder::Owner => *index == owner,
            copy => *copy == behind.replica_for(owner),
        };
        assert!(holders.iter().all(is_right), "{key} of {owner}: {holders:?}");
    }
    behind.flush_all(&[0, 1, 2, 3]).await;
    for key in &keys {
        assert_eq!((behind.table.row(key), behind.holders(key)), (some("newer"), Vec::new()));
    }
    assert_eq!(behind.table.loads(), 0);
}

/// Starts three nodes and kills the owner of `k` while it holds an unflushed write. The other nodes then write and
/// flush a newer value. Returns the indexes of the owner, the stand-in and the third node.
async fn dead_owner_with_stale_record() -> (WriteBehindCluster, usize, usize, usize) {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.put(owner, "k", "old").await.unwrap();
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some("old")).await;
    behind.put(third, "k", "new").await.unwrap();
    behind.flush_all(&[stand_in, third]).await;
    (behind, owner, stand_in, third)
}

/// A returning node must not flush a record that a newer flush has superseded (B4, B5).
#[tokio::test(start_paused = true)]
async fn returning_node_does_not_overwrite_a_newer_flush() {
    let (behind, owner, stand_in, third) = dead_owner_with_stale_record().await;
    assert_eq!(behind.table.row("k"), some("new"));
    // Restart the nodes with their existing disks.
    let mut restarted = behind.disks.clone();
    restarted[owner] = restarted[owner].restarted();
    restarted[stand_in] = restarted[stand_in].restarted();
    restarted[third] = restarted[third].restarted();
    let restarted = start_nodes(restarted, &behind.table, 3).await;
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!((restarted.table.row("k"), restarted.holders("k")), (some("new"), Vec::new()));
}

/// A static member list that looks unchanged after a restart may have omitted the node in the meantime (B6).
#[tokio::test(start_paused = true)]
async fn re_added_static_member_does_not_overwrite_a_newer_flush() {
    let (behind, owner, ..) = dead_owner_with_stale_record().await;
    let disks = behind.disks.iter().map(FakeRecords::restarted).collect();
    let restarted = start_static_nodes(disks, &behind.table).await;
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!(restarted.table.row("k"), some("new"));
}

/// The node was absent for so long that the other nodes have discarded their flush marks.
#[tokio::test(start_paused = true)]
async fn long_absent_static_member_moves_old_records_to_dead_letters() {
    let (behind, owner, stand_in, third) = dead_owner_with_stale_record().await;
    for index in [stand_in, third] {
        behind.disks[index].forget_marks();
    }
    let disks = behind.disks.iter().map(FakeRecords::restarted).collect();
    let restarted = start_static_nodes(disks, &behind.table).await;
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!((restarted.table.row("k"), restarted.disks[owner].dead_letters().len()), (some("new"), 1));
}

/// The owner persists the dead letter before the replica is deleted (B5).
#[tokio::test(start_paused = true)]
async fn rejected_write_becomes_a_dead_letter_before_its_replica_is_deleted() {
    let behind = three_nodes().await;
    let owner = behind.cluster.owner("k");
    behind.put(owner, "k", "v").await.unwrap();
    behind.table.set_write_mode(FakeWriteMode::Reject);
    // Block all messages to the other nodes.
    for index in (0..3).filter(|index| *index != owner) {
        behind.cluster.network.hold(behind.cluster.nodes[index].name());
    }
    let disk = behind.disks[owner].clone();
    let flush = tokio::spawn(async move { disk.flush().await });
    run_ready_tasks().await;
    assert_eq!(behind.disks[owner].dead_letters().len(), 1);
    flush.abort();
}

/// After a restart, a node neither serves nor flushes until every member of its last view has replied (B6).
#[tokio::test(start_paused = true)]
async fn restarted_node_waits_for_all_members_before_serving_or_flushing() {
    let before = three_nodes().await;
    before.table.set("k", "old");
    before.put(0, "k", "new").await.unwrap();
    let disks: Vec<_> = before.disks.iter().map(FakeRecords::restarted).collect();
    let owner = before.cluster.owner("k");
    for index in 0..3 {
        before.kill(index);
    }
    let restarted = WriteBehindCluster::new(&FakeNetwork::with_claims(), disks, &GroupConfig::default(), &before.table);
    let (stand_in, third) = (restarted.cluster.stand_in("k"), restarted.cluster.third_node("k"));
    let services: Vec<_> = restarted.cluster.nodes.iter().map(|node| node.service(Protocol::Grpc)).collect();
    for index in [stand_in, third] {
        restarted.cluster.kill(index);
    }
    let start = |index: usize| drop(tokio::spawn(restarted.cluster.nodes[index].clone().claim_slots()));
    start(owner);
    restarted.shrink_view_to(&[owner]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(restarted.cluster.get(owner, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(restarted.put(owner, "k", "x").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(restarted.disks[owner].flush().await.unwrap(), 0);
    // The other nodes return one by one. Either may have flushed this record, or a newer one.
    let names = names(3);
    for index in [third, stand_in] {
        assert_eq!(restarted.cluster.get(owner, "k").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
        restarted.cluster.network.add(restarted.cluster.nodes[index].name().clone(), services[index].clone());
        start(index);
        for node in &restarted.cluster.nodes {
            node.change_view(members(&names)).unwrap();
        }
        sleep(Duration::from_secs(5)).await;
    }
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!(restarted.table.row("k"), some("new"));
}

/// With static membership a node can rely on its own journal, unless that journal was just created (B6).
#[tokio::test(start_paused = true)]
async fn node_that_lost_its_disk_recovers_records_from_its_peers() {
    let before = three_nodes().await;
    before.table.set("k", "old");
    before.put(0, "k", "new").await.unwrap();
    let owner = before.cluster.owner("k");
    let mut disks: Vec<_> = before.disks.iter().map(FakeRecords::restarted).collect();
    disks[owner] = FakeRecords::new();
    for index in 0..3 {
        before.kill(index);
    }
    let network = FakeNetwork::with_claims();
    let mut restarted =
        WriteBehindCluster::with_membership(&network, disks, &GroupConfig::default(), &before.table, true);
    for node in &restarted.cluster.nodes {
        restarted.cluster.claim_tasks.push(tokio::spawn(node.clone().claim_slots()).abort_handle());
    }
    let first = async {
        loop {
            if let Ok(answer) = restarted.cluster.get(owner, "k").await {
                return answer;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    assert_eq!(text(&timeout(Duration::from_secs(60), first).await.unwrap()), "new");
}

/// A takeover forces recovery to finish without the members that have not replied (B4, B6).
#[tokio::test(start_paused = true)]
async fn takeover_skips_missing_members_and_reports_them() {
    let before = three_nodes().await;
    before.put(0, "k", "new").await.unwrap();
    let disks: Vec<_> = before.disks.iter().map(FakeRecords::restarted).collect();
    let (owner, stand_in) = (before.cluster.owner("k"), before.cluster.stand_in("k"));
    let restarted = WriteBehindCluster::new(&FakeNetwork::with_claims(), disks, &GroupConfig::default(), &before.table);
    restarted.cluster.kill(stand_in);
    restarted.cluster.kill(restarted.cluster.third_node("k"));
    drop(tokio::spawn(restarted.cluster.nodes[owner].clone().claim_slots()));
    restarted.shrink_view_to(&[owner]);
    sleep(Duration::from_secs(10)).await;
    restarted.cluster.get(owner, "k").await.unwrap_err();
    let takeover = restarted.cluster.nodes[owner].take_over_records();
    assert_eq!(takeover.without.len(), 2);
    assert!(takeover.slots > 0 && takeover.to_string().contains(&**restarted.cluster.nodes[stand_in].name()));
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.put(owner, "k", "newer").await.unwrap();
    assert_eq!(restarted.cluster.nodes[owner].take_over_records().slots, 0);
}

/// Both disks that hold the record are unavailable, so only a takeover can finish recovery (B4).
#[tokio::test(start_paused = true)]
async fn slot_is_unavailable_after_a_double_failure_until_takeover() {
    let (behind, owner, stand_in, third) = lose_owner_and_stand_in().await;
    assert_eq!(behind.table.loads(), 0);
    let takeover = behind.cluster.nodes[third].take_over_records();
    let mut without: Vec<_> = [owner, stand_in].map(|index| behind.cluster.nodes[index].name().clone()).to_vec();
    without.sort();
    assert_eq!(takeover.without, without);
    // The takeover abandoned the unflushed write.
    behind.wait_for_value(third, "k", Some("old")).await;
    behind.put(third, "k", "newer").await.unwrap();
}

/// Without a peer to store replicas, a takeover restores reads but writes still fail (B4).
#[tokio::test(start_paused = true)]
async fn takeover_restores_reads_even_if_no_peer_can_store_replicas() {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.put(third, "k", "new").await.unwrap();
    let is_replicated_to_owner =
        |key: &String| behind.cluster.owner(key) == stand_in && behind.cluster.stand_in(key) == owner;
    let own = (0..).map(|number| format!("own{number}")).find(is_replicated_to_owner).unwrap();
    behind.put(third, &own, "own").await.unwrap();
    behind.kill(owner);
    behind.kill(third);
    // The only other member in the stand-in's view is dead, so the replicas that the owner held cannot be restored.
    let remaining = [stand_in, third].map(|index| behind.cluster.nodes[index].name().to_string());
    behind.cluster.nodes[stand_in].change_view(members(&remaining)).unwrap();
    sleep(Duration::from_secs(10)).await;
    behind.cluster.get(stand_in, "k").await.unwrap_err();
    let takeover = behind.cluster.nodes[stand_in].take_over_records();
    assert!(takeover.slots > 0, "{takeover}");
    behind.wait_for_value(stand_in, "k", Some("new")).await;
    assert_eq!(behind.put(stand_in, "k", "newer").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
}

/// The value does not fit in one message.
#[tokio::test(start_paused = true)]
async fn large_value_is_replicated_and_recovered_intact() {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    let long: String = (0..PIECE_LEN * 2 + 7).map(|at| char::from(b'a' + (at % 26) as u8)).collect();
    behind.put(owner, "k", &long).await.unwrap();
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some(&long)).await;
}

/// If a node leaves while a replica is in flight to it, the owner replicates again before it acknowledges the write
/// (B1).
#[tokio::test(start_paused = true)]
async fn write_is_replicated_in_the_final_view_after_two_view_changes() {
    let behind = start_nodes(disks(5), &FakeTable::new(), 5).await;
    let owner = behind.cluster.owner("k");
    let (mut remaining, mut replica_holders): (Vec<usize>, Vec<usize>) = ((0..5).collect(), Vec::new());
    // Looks up the stand-in in the owner's current view.
    let stand_in = || {
        let stand_in = behind.cluster.nodes[owner].place("g", b"k").stand_in.unwrap();
        behind.cluster.nodes.iter().position(|node| *node.name() == stand_in).unwrap()
    };
    behind.disks[stand_in()].hold_appends(true);
    let group = behind.cluster.groups[owner].clone();
    let put = tokio::spawn(async move { group.put("k", Value::from("new"), None, Condition::Always, TIMEOUT).await });
    for _ in 0..2 {
        let replica_holder = stand_in();
        behind.disks[replica_holder].wait_for_appends(1).await;
        // The node leaves the view before it has persisted the replica.
        remaining.retain(|index| *index != replica_holder);
        replica_holders.push(replica_holder);
        behind.shrink_view_to(&remaining);
        behind.disks[stand_in()].hold_appends(true);
        behind.disks[replica_holder].hold_appends(false);
        run_ready_tasks().await;
        assert!(!put.is_finished());
    }
    let last = stand_in();
    behind.disks[last].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(behind.records(last, "k")[0].holder, behind.replica_for(owner));
    behind.wait_until_recovered(&remaining).await;
    for index in replica_holders.into_iter().chain([owner]) {
        behind.kill(index);
    }
    remaining.retain(|index| *index != owner);
    behind.shrink_view_to(&remaining);
    behind.wait_for_value(remaining[0], "k", Some("new")).await;
}

/// After a view change, the owner restores two copies of its existing records before it accepts new writes (B1).
#[tokio::test(start_paused = true)]
async fn writes_wait_until_lost_replicas_are_restored() {
    let behind = start_nodes(disks(4), &FakeTable::new(), 4).await;
    let (owner, departed) = (behind.cluster.owner("k"), behind.cluster.stand_in("k"));
    behind.put(owner, "k", "x").await.unwrap();
    let remaining: Vec<usize> = (0..4).filter(|index| *index != departed).collect();
    behind.kill(departed);
    behind.shrink_view_to(&remaining);
    let replica_holder = behind.cluster.nodes[owner].place("g", b"k").stand_in.unwrap();
    let replica_holder = behind.cluster.nodes.iter().position(|node| *node.name() == replica_holder).unwrap();
    behind.disks[replica_holder].hold_appends(true);
    // Find a key with the same owner whose replica goes to a different node.
    let place_of = |key: &str| behind.cluster.nodes[owner].place("g", key.as_bytes());
    let is_replicated_elsewhere = |key: &String| {
        let index = place_of(key);
        let is_owned = index.owner.as_ref() == Some(behind.cluster.nodes[owner].name());
        let was_owned = behind.cluster.owner(key) == owner;
        is_owned && was_owned && index.stand_in.as_ref() != Some(behind.cluster.nodes[replica_holder].name())
    };
    let other = (0..).map(|number| format!("o{number}")).find(is_replicated_elsewhere).unwrap();
    let group = behind.cluster.groups[owner].clone();
    let put = tokio::spawn(async move { group.put(other, Value::from("x"), None, Condition::Always, TIMEOUT).await });
    behind.disks[replica_holder].wait_for_appends(1).await;
    run_ready_tasks().await;
    assert!(!put.is_finished());
    behind.disks[replica_holder].hold_appends(false);
    put.await.unwrap().unwrap();
    assert_eq!(behind.records(replica_holder, "k").len(), 1);
}

/// Every record must stay recoverable if the view changes again during re-replication (B1, B4).
#[tokio::test(start_paused = true)]
async fn view_change_during_re_replication_loses_no_records() {
    let behind = start_nodes(disks(5), &FakeTable::new(), 5).await;
    let keys: Vec<String> = (0..30).map(|number| format!("k{number}")).collect();
    let mut versions: Vec<Version> = Vec::new();
    for key in &keys {
        versions.push(behind.put(0, key, key).await.unwrap());
    }
    behind.kill(4);
    behind.disks[3].hold_appends(true);
    let appends = behind.disks[3].appends();
    behind.shrink_view_to(&[0, 1, 2, 3]);
    // Node 3 also leaves, while replicas are in flight to it.
    behind.disks[3].wait_for_appends(appends + 1).await;
    behind.shrink_view_to(&[0, 1, 2]);
    run_ready_tasks().await;
    behind.disks[3].hold_appends(false);
    for key in &keys {
        behind.wait_for_value(0, key, Some(key)).await;
        behind.put(0, &format!("{key} settles"), "x").await.unwrap();
    }
    behind.kill(3);
    behind.kill(2);
    behind.shrink_view_to(&[0, 1]);
    for key in &keys {
        behind.wait_for_value(1, key, Some(key)).await;
    }
    behind.flush_all(&[0, 1]).await;
    for (key, version) in keys.iter().zip(versions) {
        let owner = behind.cluster.nodes[0].place("g", key.as_bytes()).owner.unwrap();
        let owner = behind.cluster.nodes.iter().position(|node| *node.name() == owner).unwrap();
        assert_eq!((behind.table.row(key), behind.disks[owner].flush_mark("g", key)), (some(key), Some(version)));
    }
}

/// Each message costs the receiver a disk sync, so records must share messages.
#[tokio::test(start_paused = true)]
async fn re_replication_is_batched() {
    let behind = three_nodes().await;
    let keys: Vec<String> = (0..60).map(|number| format!("k{number}")).collect();
    for key in &keys {
        behind.put(0, key, "x").await.unwrap();
    }
    let appends = || behind.disks[0].appends() + behind.disks[1].appends();
    let before = appends();
    behind.kill(2);
    behind.shrink_view_to(&[0, 1]);
    let is_on_both = |key: &String| !behind.records(0, key).is_empty() && !behind.records(1, key).is_empty();
    let copied = async {
        while !keys.iter().all(is_on_both) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), copied).await.unwrap();
    let messages = appends() - before;
    assert!(messages <= keys.len() / 2, "{messages} messages");
}

/// With a fencing origin, the delayed flush of a paused owner cannot overwrite its successor's write.
#[tokio::test(start_paused = true)]
async fn fencing_origin_rejects_a_late_flush_from_the_previous_owner() {
    let behind = three_nodes().await;
    behind.table.enable_fencing();
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.put(owner, "k", "old").await.unwrap();
    // The owner is paused after it has sent its flush to the origin.
    behind.table.pause_writes();
    let disk = behind.disks[owner].clone();
    let late = tokio::spawn(async move { disk.flush().await });
    behind.table.wait_for_writes(1).await;
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some("old")).await;
    behind.put(third, "k", "new").await.unwrap();
    let flushers = [stand_in, third].map(|index| behind.disks[index].clone());
    let flushed = tokio::spawn(async move {
        for disk in flushers {
            disk.flush().await.unwrap();
        }
    });
    behind.table.wait_for_writes(2).await;
    // The newer write reaches the origin first.
    behind.table.set_newer("k", "new");
    behind.table.allow_writes(2);
    flushed.await.unwrap();
    drop(late.await.unwrap());
    assert_eq!((behind.table.row("k"), behind.get(third, "k").await), (some("new"), some("new")));
}

/// A draining node hands off the records that it could not flush (H3).
#[tokio::test(start_paused = true)]
async fn draining_node_hands_off_its_unflushed_records() {
    let behind = three_nodes().await;
    for number in 0..20 {
        behind.put(0, &format!("k{number}"), "x").await.unwrap();
    }
    behind.disks[0].clear_flush_queue();
    for node in &behind.cluster.nodes {
        node.change_view(members_with_states(&behind.cluster, &[(0, MemberState::Draining)])).unwrap();
    }
    let now = tokio::time::Instant::now();
    let remaining = behind.cluster.nodes[0].drain_records(now, now + Duration::from_secs(30)).await;
    assert_eq!(remaining, 0);
    behind.kill(0);
    behind.shrink_view_to(&[1, 2]);
    for number in 0..20 {
        behind.wait_for_value(1, &format!("k{number}"), Some("x")).await;
    }
}

impl WriteBehindCluster {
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

/// A record older than the horizon survives if the slot's active owner reports it as pending (B5).
#[tokio::test(start_paused = true)]
async fn pending_record_moves_to_the_next_owner_regardless_of_age() {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.put(owner, "k", "waits").await.unwrap();
    behind.disks[owner].clear_flush_queue();
    behind.advance_horizon(&[owner, stand_in, third]).await;
    for node in &behind.cluster.nodes {
        node.change_view(members_with_states(&behind.cluster, &[(owner, MemberState::Draining)])).unwrap();
    }
    behind.wait_for_value(stand_in, "k", Some("waits")).await;
    assert_eq!(behind.dead_letters(), []);
    behind.flush_all(&[stand_in, third]).await;
    assert_eq!(behind.table.row("k"), some("waits"));
}

/// Once the flush marks are discarded, no node can tell whether an old record was superseded (B5).
#[tokio::test(start_paused = true)]
async fn returning_record_older_than_the_horizon_becomes_a_dead_letter() {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.put(owner, "k", "old").await.unwrap();
    behind.kill(owner);
    behind.shrink_view_to(&[stand_in, third]);
    behind.wait_for_value(third, "k", Some("old")).await;
    behind.put(third, "k", "new").await.unwrap();
    behind.advance_horizon(&[stand_in, third]).await;
    assert_eq!(behind.table.row("k"), some("new"));
    let restarted = behind.disks.iter().map(FakeRecords::restarted).collect();
    let restarted = start_nodes(restarted, &behind.table, 3).await;
    restarted.wait_for_value(owner, "k", Some("new")).await;
    restarted.flush_all(&[0, 1, 2]).await;
    assert_eq!((restarted.table.row("k"), restarted.holders("k")), (some("new"), Vec::new()));
    assert_eq!(restarted.dead_letters(), [(owner, "k".to_owned())]);
}

/// The horizon also applies to a replica whose holder was unreachable during the flush (B5).
#[tokio::test(start_paused = true)]
async fn replica_that_missed_its_flush_mark_is_not_flushed_after_failover() {
    let behind = three_nodes().await;
    let (owner, stand_in, third) =
        (behind.cluster.owner("k"), behind.cluster.stand_in("k"), behind.cluster.third_node("k"));
    behind.put(owner, "k", "old").await.unwrap();
    behind.cluster.kill(stand_in);
    behind.put(owner, "k", "new").await.unwrap();
    behind.disks[owner].flush().await.unwrap();
    assert_eq!((behind.table.row("k"), behind.records(stand_in, "k").len()), (some("new"), 1));
    behind.disks.iter().for_each(FakeRecords::forget_marks);
    let node = &behind.cluster.nodes[stand_in];
    behind.cluster.network.add(node.name().clone(), node.service(Protocol::Grpc));
    // The owner notices that the stand-in's replicas are incomplete and resynchronizes them.
    let horizon_received = async {
        while behind.disks[stand_in].horizon("g") == Version::ZERO {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), horizon_received).await.unwrap();
    behind.kill(owner);
    behind.kill(third);
    behind.shrink_view_to(&[stand_in]);
    sleep(Duration::from_secs(10)).await;
    assert!(behind.cluster.nodes[stand_in].take_over_records().slots > 0);
    behind.wait_for_value(stand_in, "k", Some("new")).await;
    behind.flush_all(&[stand_in]).await;
    assert_eq!(behind.table.row("k"), some("new"));
    assert_eq!(behind.dead_letters(), [(stand_in, "k".to_owned())]);
}

/// Recovery is per group: a node that already serves its slots must still recover a newly opened group (B6).
#[tokio::test(start_paused = true)]
async fn group_opened_on_an_active_node_waits_for_all_members() {
    let before = three_nodes().await;
    before.put(0, "k", "new").await.unwrap();
    let (owner, names) = (before.cluster.owner("k"), names(3));
    (0..3).for_each(|index| before.kill(index));
    let disk = before.disks[owner].restarted();
    let network = FakeNetwork::with_claims();
    let cluster = Cluster::with_groups(&network, 3, FakeOrigin::new(1), |node| {
        if **node.name() == *names[owner] {
            node.set_records(Arc::new(disk.clone()), false)?;
            tokio::spawn(node.clone().keep_records());
        }
        node.open_group("plain", GroupConfig::default(), None)
    });
    (0..3).filter(|index| *index != owner).for_each(|index| cluster.kill(index));
    let node = &cluster.nodes[owner];
    drop(tokio::spawn(node.clone().claim_slots()));
    node.change_view(members(&[names[owner].clone()])).unwrap();
    sleep(Duration::from_secs(10)).await;
    cluster.groups[owner].put("it acts", Value::from("x"), None, Condition::Always, TIMEOUT).await.unwrap();

    let (origin, delay) = (Arc::new(before.table.clone()), Duration::from_secs(1));
    let group = node.open_group_behind("g", GroupConfig::default(), origin.clone(), origin, delay).unwrap();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(group.get("k", TIMEOUT).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(disk.flush().await.unwrap(), 0);
    assert_eq!(node.take_over_records().without.len(), 2);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(text(&group.get("k", TIMEOUT).await.unwrap()), "new");
}

/// Each group recovers independently after a restart (B6).
#[tokio::test(start_paused = true)]
async fn recovery_of_a_new_group_does_not_block_other_groups() {
    let before = three_nodes().await;
    (0..3).for_each(|index| before.kill(index));
    let behind = start_nodes(before.disks.iter().map(FakeRecords::restarted).collect(), &before.table, 3).await;
    let (owner, third) = (behind.cluster.owner("k"), behind.cluster.third_node("k"));
    behind.put(owner, "k", "x").await.unwrap();
    behind.kill(third);
    let (node, origin) = (&behind.cluster.nodes[owner], Arc::new(behind.table.clone()));
    let delay = Duration::from_secs(1);
    let later = node.open_group_behind("later", GroupConfig::default(), origin.clone(), origin, delay).unwrap();
    let is_owned = |key: &String| node.place("later", key.as_bytes()).owner.as_ref() == Some(node.name());
    let key = (0..).map(|number| format!("k{number}")).find(is_owned).unwrap();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(behind.get(owner, "k").await, some("x"));
    behind.put(owner, "k", "y").await.unwrap();
    assert_eq!(later.get(key.as_str(), TIMEOUT).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    let back = &behind.cluster.nodes[third];
    behind.cluster.network.add(back.name().clone(), back.service(Protocol::Grpc));
    sleep(Duration::from_secs(5)).await;
    assert_eq!(later.get(key.as_str(), TIMEOUT).await.unwrap().value, None);
}
