//! With a quorum, the members know which copy is the latest, and wait for the nodes that have it (K2, K3, K10).

use larder_core::internal::CopyStart;

use super::*;

/// The time until a quorum has taken over the slots of a node that it has just removed.
const TAKEOVER_TIME: Duration = Duration::from_secs(5);

struct QuorumCluster {
    cluster: Cluster,
    mesh: Mesh,
    members: Vec<Member>,
}

impl QuorumCluster {
    /// Starts a node in each of the `zones`, with a majority as the quorum. The `joiner` takes no keys yet.
    async fn start_empty(zones: &[&str], joiner: Option<usize>) -> Self {
        let member = |(index, name): (usize, String)| Member {
            zone: zones[index].into(),
            incarnation: index as u32 + 1,
            state: if joiner == Some(index) { MemberState::Joining } else { MemberState::Serving },
            ..Member::new(&*name, &*name)
        };
        let members = names(zones.len()).into_iter().enumerate().map(member).collect();
        let cluster = Cluster::of(0).start().await;
        let mut this = Self { cluster, mesh: Mesh::new(zones.len() / 2 + 1), members };
        let all = Vec::from_iter(0..zones.len());
        let view = this.listed(&all);
        for _ in &all {
            this.mesh.add_node(&mut this.cluster, view.clone(), open);
        }
        this.cluster.connect(&all);
        sleep(TAKEOVER_TIME).await;
        this.cluster.wait_for_copies(all).await;
        this
    }

    async fn start(count: usize) -> Self {
        let this = Self::start_empty(&vec![""; count], None).await;
        this.cluster.put_all(0, "old").await;
        this
    }

    fn listed(&self, indexes: &[usize]) -> Members {
        Members::new(indexes.iter().map(|index| self.members[*index].clone())).unwrap()
    }

    /// Lets these nodes reach and list each other, and no other node.
    fn form_side(&self, side: &[usize]) {
        for other in (0..self.members.len()).filter(|index| !side.contains(index)) {
            side.iter().for_each(|index| self.cluster.cut(*index, other));
        }
        self.cluster.connect(side);
        self.cluster.change_views(side, &self.listed(side));
    }

    fn crash(&self, victims: &[usize]) {
        victims.iter().for_each(|index| self.cluster.crash(*index));
        self.form_side(&Vec::from_iter((0..self.members.len()).filter(|index| !victims.contains(index))));
    }

    /// Starts the crashed `victims` again. They have only ever listed the nodes of `side`.
    fn restart(&mut self, victims: &[usize], side: &[usize]) {
        for &index in victims {
            self.members[index].incarnation += 100;
        }
        for &index in victims {
            let view = self.listed(side);
            self.mesh.restart(&mut self.cluster, index, view);
            self.cluster.nodes[index].close_groups(&["g".into()]).unwrap();
            self.cluster.groups[index] = open(&self.cluster.nodes[index]).unwrap();
        }
        self.form_side(side);
    }

    /// Withholds the chosen calls of the node `from` to the node `to`.
    fn withhold(&self, from: usize, to: usize, is_chosen: fn(&ControlCall) -> bool) {
        let filter = self.cluster.withhold(to, is_chosen);
        self.mesh.networks[from].add(self.members[to].name.clone(), filter);
    }

    /// Without zones, a key's backup is its stand-in.
    fn key_on(&self, owner: usize, backup: usize) -> String {
        keys().find(|key| self.cluster.roles(key)[..2] == [owner, backup]).unwrap()
    }

    fn lost_slots(&self, indexes: Range<usize>) -> u64 {
        indexes.map(|index| self.cluster.copies(index).lost_slots).sum()
    }
}

fn is_about_copies(call: &ControlCall) -> bool {
    matches!(call, ControlCall::Backup { .. } | ControlCall::Move { .. })
}

#[tokio::test(start_paused = true)]
async fn short_cut_of_an_owner_with_its_backup_refuses_only_their_slots_and_loses_nothing() {
    let it = QuorumCluster::start(5).await;
    let cut_off_key = it.key_on(3, 4);
    let restored_key = it.key_on(3, 1);
    it.form_side(&[3, 4]);
    it.form_side(&[0, 1, 2]);
    sleep(2 * TAKEOVER_TIME).await;

    let started_at = Instant::now();
    assert_eq!(it.cluster.read(0, &restored_key).await.as_deref(), Some("old"));
    assert_eq!(it.cluster.get(0, &cut_off_key).await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert_eq!(it.cluster.put(0, &cut_off_key, "refused").await.unwrap_err().kind(), ErrorKind::OwnerUnreachable);
    assert!(started_at.elapsed() < Duration::from_secs(1), "{:?}", started_at.elapsed());
    assert!(it.cluster.copies(0).awaited_slots > 0);
    it.cluster.put(0, &restored_key, "new").await.unwrap();

    it.form_side(&[0, 1, 2, 3, 4]);
    sleep(TAKEOVER_TIME).await;
    for key in keys() {
        let expected = if key == restored_key { "new" } else { "old" };
        assert_eq!(it.cluster.read(0, &key).await.as_deref(), Some(expected), "{key}");
    }
    assert_eq!(it.lost_slots(0..5), 0);
}

#[tokio::test(start_paused = true)]
async fn values_survive_a_cut_from_which_only_the_owner_or_only_the_backup_returns() {
    let it = QuorumCluster::start(5).await;
    it.form_side(&[3, 4]);
    it.form_side(&[0, 1, 2]);
    sleep(TAKEOVER_TIME).await;
    it.crash(&[4]);
    sleep(TAKEOVER_TIME).await;
    it.cluster.assert_all(0, "old").await;
    assert_eq!(it.lost_slots(0..4), 0);
}

#[tokio::test(start_paused = true)]
async fn long_cut_reports_exactly_the_slots_that_it_loses_and_brings_no_old_value_back() {
    let it = QuorumCluster::start(5).await;
    let key = it.key_on(3, 4);
    let view = it.cluster.nodes[0].view();
    let is_cut_off = |member: Option<&Member>| member.unwrap().incarnation > 3;
    let lost = Slot::all().filter(|slot| is_cut_off(view.owner(*slot, &[])) && is_cut_off(view.stand_in(*slot, &[])));
    it.form_side(&[3, 4]);
    it.form_side(&[0, 1, 2]);
    sleep(RETURN_WAIT).await;
    assert_eq!(it.lost_slots(0..5), 0);
    sleep(2 * TAKEOVER_TIME).await;
    assert_eq!(it.cluster.read(0, &key).await, None);

    it.form_side(&[0, 1, 2, 3, 4]);
    sleep(TAKEOVER_TIME).await;
    assert_eq!(it.cluster.read(0, &key).await, None);
    assert_eq!(it.lost_slots(0..5), lost.count() as u64);
}

#[tokio::test(start_paused = true)]
async fn double_crash_of_an_empty_group_causes_no_wait_and_no_report() {
    let it = QuorumCluster::start_empty(&[""; 5], None).await;
    it.crash(&[3, 4]);
    sleep(TAKEOVER_TIME).await;
    it.cluster.put_all(0, "new").await;
    assert_eq!(it.lost_slots(0..3), 0);
}

#[tokio::test(start_paused = true)]
async fn double_crash_causes_no_wait_once_all_members_are_back() {
    let mut it = QuorumCluster::start(4).await;
    it.crash(&[2, 3]);
    sleep(Duration::from_secs(1)).await;
    it.restart(&[2, 3], &[0, 1, 2, 3]);
    sleep(2 * TAKEOVER_TIME).await;
    it.cluster.put_all(0, "new").await;
    assert!(it.lost_slots(0..4) > 0);
}

#[tokio::test(start_paused = true)]
async fn restarted_owner_waits_for_a_backup_that_only_its_peers_remember() {
    let mut it = QuorumCluster::start(4).await;
    it.cluster.crash(2);
    it.form_side(&[3]);
    it.restart(&[2], &[0, 1, 2]);
    sleep(3 * TAKEOVER_TIME).await;
    assert!(it.cluster.copies(2).awaited_slots > 0);

    it.form_side(&[0, 1, 2, 3]);
    sleep(TAKEOVER_TIME).await;
    it.cluster.assert_all(0, "old").await;
}

#[tokio::test(start_paused = true)]
async fn member_that_crashed_long_ago_is_not_waited_for() {
    let mut it = QuorumCluster::start(5).await;
    it.crash(&[4]);
    sleep(5 * RETURN_WAIT).await;
    it.cluster.crash(2);
    it.cluster.crash(3);
    it.restart(&[2, 3], &[0, 1, 2, 3]);
    sleep(2 * TAKEOVER_TIME).await;
    it.cluster.put_all(0, "new").await;
}

#[tokio::test(start_paused = true)]
async fn backup_that_stands_still_after_its_owners_crash_keeps_its_copy() {
    let it = QuorumCluster::start(3).await;
    it.crash(&[2]);
    tokio::time::advance(Duration::from_millis(2_500)).await;
    it.cluster.assert_all(0, "old").await;
}

#[tokio::test(start_paused = true)]
async fn backup_that_stands_still_before_its_owners_crash_is_not_given_up_for_an_empty_copy() {
    let it = QuorumCluster::start(3).await;
    let has_values = |call: &ControlCall| matches!(call, ControlCall::Backup { op: BackupOp::Update(update), .. } if !update.page.entries.is_empty());
    it.withhold(2, 0, is_about_copies);
    it.withhold(2, 1, has_values);
    // Without pings, it takes two timeouts to find the backup silent.
    sleep(Duration::from_millis(4_600)).await;
    it.crash(&[2]);
    it.cluster.assert_all(0, "old").await;
}

#[tokio::test(start_paused = true)]
async fn write_waits_until_a_quorum_has_recorded_its_new_backup() {
    let it = QuorumCluster::start(5).await;
    let key = it.key_on(4, 0);
    // Only node 3 is left to hold the copy, and to know of it.
    (0..3).for_each(|index| it.withhold(4, index, is_about_copies));
    let put = it.cluster.groups[4].put(&key, "new".into(), None, Condition::Always, FAILOVER_TIME).await;
    assert_eq!(put.unwrap_err().kind(), ErrorKind::Indeterminate);

    it.withhold(4, 2, |call| {
        is_about_copies(call) && !matches!(call, ControlCall::Backup { op: BackupOp::Announce(_), .. })
    });
    it.cluster.put(4, &key, "new").await.unwrap();
    // Node 0 still has the first copy, which only node 2 knows to be outdated.
    it.crash(&[3, 4]);
    sleep(RETURN_WAIT + 2 * TAKEOVER_TIME).await;
    assert_eq!(it.cluster.read(0, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn restarted_node_is_no_witness_for_the_labels_that_it_has_forgotten() {
    let mut it = QuorumCluster::start(3).await;
    let key = it.key_on(2, 0);
    it.withhold(2, 0, is_about_copies);
    it.cluster.groups[2].put(&key, "new".into(), None, Condition::Always, FAILOVER_TIME).await.unwrap();
    it.crash(&[1, 2]);
    it.members.push(Member { incarnation: 4, ..Member::new("n3", "n3") });
    let view = it.listed(&[0, 3]);
    it.mesh.add_node(&mut it.cluster, view, open);
    it.form_side(&[0, 3]);
    sleep(RETURN_WAIT + 2 * TAKEOVER_TIME).await;
    assert_eq!(it.cluster.read(0, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn zone_that_dies_while_one_of_its_nodes_joins_loses_nothing() {
    let is_continuation = |call: &ControlCall| {
        matches!(call, ControlCall::Backup { op: BackupOp::Begin { start: CopyStart::Continued(_), .. }, .. })
    };
    for (next_step, value) in [(is_continuation as fn(&ControlCall) -> bool, "old"), (is_fetch, "new")] {
        let mut it = QuorumCluster::start_empty(&["a", "a", "b", "b", "c", "c"], Some(5)).await;
        it.cluster.put_all(0, "old").await;
        for index in 0..5 {
            it.withhold(5, index, next_step);
        }
        it.members[5].state = MemberState::Serving;
        it.cluster.change_all_views(&it.listed(&[0, 1, 2, 3, 4, 5]));
        sleep(Duration::from_millis(100)).await;
        if value == "new" {
            it.cluster.put_all(0, "new").await;
        }
        it.crash(&[4, 5]);
        it.cluster.assert_all(0, value).await;
        assert_eq!(it.lost_slots(0..4), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_that_is_replaced_while_its_values_arrive_reports_no_loss() {
    let mut it = QuorumCluster::start_empty(&[""; 3], Some(2)).await;
    it.cluster.put_all(0, "old").await;
    for index in 0..2 {
        it.withhold(2, index, is_fetch);
    }
    it.members[2].state = MemberState::Serving;
    it.cluster.change_all_views(&it.listed(&[0, 1, 2]));
    sleep(Duration::from_millis(100)).await;
    it.form_side(&[0, 1]);
    sleep(TAKEOVER_TIME).await;
    // It reaches its peers a little before they list it again, as after a pause.
    it.cluster.connect(&[0, 1, 2]);
    sleep(Duration::from_secs(2)).await;
    it.form_side(&[0, 1, 2]);
    sleep(TAKEOVER_TIME).await;
    it.cluster.assert_all(0, "old").await;
    assert_eq!(it.lost_slots(0..3), 0);
}

#[tokio::test(start_paused = true)]
async fn fill_goes_on_from_the_returned_owner_if_its_backup_crashes() {
    let it = QuorumCluster::start_empty(&["a", "b", "b", "a", "c"], None).await;
    it.cluster.put_all(0, "old").await;
    // Node 0 is in the zone of node 3, so it has to fetch the slots that it takes over.
    let fetched = Vec::from_iter(keys().filter(|key| it.cluster.roles(key)[..2] == [3, 0]));
    it.form_side(&[0, 1, 2, 4]);
    it.withhold(0, 4, is_fetch);
    sleep(TAKEOVER_TIME).await;
    it.cluster.put(0, &fetched[0], "new").await.unwrap();
    it.crash(&[4]);
    sleep(2 * TAKEOVER_TIME).await;
    assert_eq!(it.cluster.read(0, &fetched[0]).await.as_deref(), Some("new"));
    for key in &fetched[1..] {
        assert_eq!(it.cluster.read(0, key).await.as_deref(), Some("old"), "{key}");
    }
    assert_eq!(it.lost_slots(0..4), 0);
}

#[tokio::test(start_paused = true)]
async fn values_that_no_release_has_handed_over_are_found_on_their_last_owner() {
    let mut it = QuorumCluster::start_empty(&[""; 5], Some(4)).await;
    it.cluster.put_all(0, "old").await;
    // Slots go to a joiner that never claims them, and their backup is lost.
    it.crash(&[3, 4]);
    it.members[4].state = MemberState::Serving;
    it.cluster.change_views(&[0, 1, 2], &it.listed(&[0, 1, 2, 3, 4]));
    sleep(Duration::from_secs(3)).await;
    // Their owners begin to claim them back, but the joiner's next run is quicker.
    it.cluster.change_views(&[0, 1, 2], &it.listed(&[0, 1, 2, 3]));
    it.members.push(Member { incarnation: 6, ..Member::new("n5", "n5") });
    let view = it.listed(&[0, 1, 2, 5]);
    it.mesh.add_node(&mut it.cluster, view, open);
    it.form_side(&[0, 1, 2, 5]);
    sleep(2 * TAKEOVER_TIME).await;
    it.cluster.assert_all(0, "old").await;
}
