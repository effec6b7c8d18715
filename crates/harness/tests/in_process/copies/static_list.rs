//! In a static list a slot always has the same owner, so fewer covering nodes prove that a copy is current (K3).

use std::future::ready;

use tokio::sync::watch;

use super::*;
use crate::moving::exclusions::SteadyList;

struct StaticCluster {
    cluster: Cluster,
    mesh: Mesh,
    /// The consent logs of the first nodes. The others have none.
    disks: Vec<watch::Sender<Option<Vec<u8>>>>,
}

impl StaticCluster {
    /// Starts `count` nodes with a majority as the quorum, and gives each key the value `old`.
    async fn start(count: usize) -> Self {
        Self::start_with_disks(count, 0).await
    }

    async fn start_with_disks(count: usize, disk_count: usize) -> Self {
        let disks = (0..disk_count).map(|_| watch::Sender::default()).collect();
        let cluster = Cluster::of(0).start().await;
        let mut this = Self { cluster, mesh: Mesh::new(count / 2 + 1), disks };
        for index in 0..count {
            this.mesh.add_node(&mut this.cluster, members(&names(count)), open);
            this.start_tasks(index, count);
        }
        this.connect_all();
        sleep(FAILOVER_TIME).await;
        this.cluster.put_all(0, "old").await;
        this
    }

    fn start_tasks(&self, index: usize, listed: usize) {
        let list = SteadyList { members: watch::Sender::new(members(&names(listed))), is_fixed: true };
        tokio::spawn(self.cluster.nodes[index].clone().follow(Arc::new(list)));
        let Some(disk) = self.disks.get(index).cloned() else { return };
        let stored = disk.borrow().clone();
        tokio::spawn(self.cluster.nodes[index].log_consents(stored.as_deref(), move |log| {
            disk.send_replace(log);
            ready(Ok(()))
        }));
    }

    fn connect_all(&self) {
        self.cluster.connect(&Vec::from_iter(0..self.cluster.nodes.len()));
    }

    /// Stops the `victims` until the others have lost their quorum. They return with a list of `listed` nodes.
    async fn restart(&mut self, victims: &[usize], listed: usize) {
        victims.iter().for_each(|index| self.cluster.cut_off(*index));
        sleep(FAILOVER_TIME).await;
        for &index in victims {
            self.mesh.restart(&mut self.cluster, index, members(&names(listed)));
            self.cluster.nodes[index].close_groups(&["g".into()]).unwrap();
            self.cluster.groups[index] = open(&self.cluster.nodes[index]).unwrap();
            self.start_tasks(index, listed);
        }
        self.connect_all();
        sleep(RETURN_WAIT + FAILOVER_TIME).await;
    }

    /// Without zones, a key's backup is its stand-in.
    fn key_on(&self, owner: usize, backup: usize) -> String {
        keys().find(|key| self.cluster.roles(key)[..2] == [owner, backup]).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn static_owner_keeps_its_values_although_all_its_peers_have_restarted() {
    let mut it = StaticCluster::start(3).await;
    it.restart(&[1, 2], 3).await;
    for key in keys().filter(|key| it.cluster.roles(key)[0] == 0) {
        assert_eq!(it.cluster.read(0, &key).await.as_deref(), Some("old"), "{key}");
    }
    assert_eq!(it.cluster.copies(0).lost_slots, 0);
}

#[tokio::test(start_paused = true)]
async fn two_witnesses_suffice_in_a_static_list_of_four() {
    let mut it = StaticCluster::start(4).await;
    it.restart(&[2, 3], 4).await;
    for key in keys().filter(|key| it.cluster.roles(key)[..2].iter().any(|keeper| *keeper < 2)) {
        assert_eq!(it.cluster.read(0, &key).await.as_deref(), Some("old"), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_witness_does_not_restore_the_outdated_copy_of_another_static_owner() {
    let mut it = StaticCluster::start(3).await;
    let key = it.key_on(2, 0);
    it.cluster.cut(2, 0);
    it.cluster.groups[2].put(&key, "new".into(), None, Condition::Always, FAILOVER_TIME).await.unwrap();
    it.restart(&[1, 2], 3).await;
    assert_eq!(it.cluster.read(2, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn static_owner_is_no_proof_while_its_peers_list_a_further_member() {
    let mut it = StaticCluster::start(3).await;
    it.restart(&[1, 2], 4).await;
    assert!(it.cluster.copies(0).lost_slots > 0);
}

#[tokio::test(start_paused = true)]
async fn static_owner_is_no_proof_if_a_consent_log_names_a_takeover() {
    let mut it = StaticCluster::start_with_disks(3, 2).await;
    let key = it.key_on(2, 0);
    it.restart(&[0, 1], 2).await;
    it.cluster.put(0, &key, "new").await.unwrap();
    it.restart(&[0, 1], 3).await;
    assert_eq!(it.cluster.read(2, &key).await, None);
}

#[tokio::test(start_paused = true)]
async fn list_that_has_just_lost_a_member_needs_as_many_witnesses_as_before() {
    let mut it = StaticCluster::start(3).await;
    let key = it.key_on(0, 1);
    it.cluster.cut(0, 1);
    it.cluster.groups[0].put(&key, "new".into(), None, Condition::Always, FAILOVER_TIME).await.unwrap();
    it.cluster.cut_off(0);
    it.cluster.crash(2);
    it.cluster.set_views(&[1], &[0, 1]);
    it.restart(&[0], 2).await;
    assert_eq!(it.cluster.read(0, &key).await, None);
}
