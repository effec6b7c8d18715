//! Two live nodes with the same name: the first is paused or partitioned, a second takes its name, and then the first
//! returns.

use larder_core::{
    claim::{ClaimResponse, ControlMessage, ControlReply, SlotsClaim},
    internal::{SMALL_VALUE_LEN_MAX, ServedSlots},
    placement::SlotSet,
};

use super::*;

/// The two nodes named `n0`.
const FIRST_RUN: usize = 0;
const SECOND_RUN: usize = 3;

/// Long enough for slots to move after a node leaves or joins.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Returns the member list in which the node `index` has the name `n0`.
fn named_n0(index: usize) -> Members {
    let renamed = Member { name: "n0".into(), ..listed(&[index])[0].clone() };
    Members::new(listed(&[1, 2]).iter().cloned().chain([renamed])).unwrap()
}

/// Pauses the first node and removes it from the other nodes' views.
async fn pause_first(cluster: &Cluster) {
    cluster.pause(FIRST_RUN);
    cluster.unlist(FIRST_RUN);
    sleep(SETTLE_TIME).await;
}

/// Pauses the first node and starts a second one that takes over its name and slots.
async fn replace_first(cluster: &mut Cluster) {
    pause_first(cluster).await;
    cluster.add_node_named("n0", &named_n0(SECOND_RUN));
    cluster.change_views(&[1, 2], &named_n0(SECOND_RUN));
    sleep(SETTLE_TIME).await;
}

/// Resumes the first node and gives it its name back. Optionally shows it the view that contains its replacement first.
async fn restore_first(cluster: &Cluster, saw_replacement: bool) {
    cluster.resume(FIRST_RUN);
    if saw_replacement {
        cluster.change_views(&[FIRST_RUN], &named_n0(SECOND_RUN));
        run_ready_tasks().await;
    }
    cluster.change_all_views(&named_n0(FIRST_RUN));
    sleep(SETTLE_TIME).await;
}

#[tokio::test(start_paused = true)]
async fn returning_node_whose_name_was_taken_is_not_a_member() {
    for nodes in with_and_without_quorum(3) {
        let (mut cluster, key) = start_with_old_value(nodes).await;
        replace_first(&mut cluster).await;
        cluster.put(1, &key, "new").await.unwrap();
        cluster.resume(FIRST_RUN);
        cluster.change_views(&[FIRST_RUN], &named_n0(SECOND_RUN));
        let view = cluster.nodes[FIRST_RUN].view();
        assert_eq!((view.is_serving(), view.owned_slot_count(), view.peers().count()), (false, 0, 3));
        cluster.assert_read(0..4, &key, "new").await;
        cluster.put(FIRST_RUN, &key, "newer").await.unwrap();
        cluster.assert_read(0..4, &key, "newer").await;
    }
}

/// The replaced node is the last to receive the new member list. With a quorum, it would refuse the requests (Q1).
#[tokio::test(start_paused = true)]
async fn replaced_node_serves_nothing_until_it_receives_the_new_view() {
    let (mut cluster, key) = start_with_old_value(Cluster::of(3).without_quorum()).await;
    replace_first(&mut cluster).await;
    cluster.put(1, &key, "new").await.unwrap();
    cluster.resume(FIRST_RUN);
    let early = cluster.spawn_get(0, &key);
    let write = cluster.spawn_put(0, &key, "newer");
    sleep(SECOND).await;
    assert!(!early.is_finished() && !write.is_finished());
    cluster.change_views(&[FIRST_RUN], &named_n0(SECOND_RUN));
    assert_ne!(text(&early.await.unwrap().unwrap()), "old");
    write.await.unwrap().unwrap();
    cluster.assert_read(0..4, &key, "newer").await;
}

#[tokio::test(start_paused = true)]
async fn old_incarnation_is_not_mistaken_for_its_successor() {
    let (mut cluster, _) = start_with_old_value(Cluster::of(3)).await;
    replace_first(&mut cluster).await;
    let second = cluster.nodes[SECOND_RUN].identity().incarnation();
    let other = cluster.nodes[1].service(Protocol::Grpc);
    let slots: SlotSet = Slot::all().filter(|slot| cluster.nodes[1].view().is_mine(*slot, &[])).collect();
    let is_claim_granted = async |incarnation: u32| {
        let term = cluster.nodes[SECOND_RUN].identity().next_version();
        let last_active_term = Version::ZERO;
        let claim = SlotsClaim { term, last_active_term, redirected_by: None, is_polite: false, slots: slots.clone() };
        let request = ControlMessage::new("n0".into(), incarnation, ControlCall::Claim(claim));
        let Ok(ControlReply::Claimed(answers, _)) = other.control(request).await else { panic!("a claim is answered") };
        answers.into_iter().all(|(_, answer)| matches!(answer, ClaimResponse::Released { .. }))
    };
    assert!(!is_claim_granted(1).await, "the first incarnation is not a member");
    assert!(is_claim_granted(second).await);
    let member_for = async |incarnation: u32| {
        let call = ControlCall::Reconcile { served_your_slots: false, is_starting: false };
        match other.control(ControlMessage::new("n0".into(), incarnation, call)).await {
            Ok(ControlReply::Reconciled(ServedSlots { member_for, .. })) => member_for,
            _ => panic!("expected a reconciliation reply"),
        }
    };
    assert_eq!((member_for(1).await, member_for(second).await.is_some()), (None, true));
}

/// Lease revocations and invalidation marks only reach the node that currently has the name.
#[tokio::test(start_paused = true)]
async fn replaced_node_caches_no_hot_copies() {
    for nodes in with_and_without_quorum(3) {
        let (mut cluster, _) = start_with_old_value(nodes).await;
        let key = cluster.key_owned_by(1);
        cluster.put(1, &key, "old").await.unwrap();
        make_hot(&cluster, &key, &[FIRST_RUN]).await;
        cluster.add_node_named("n0", &named_n0(SECOND_RUN));
        cluster.change_views(&[1, 2, FIRST_RUN], &named_n0(SECOND_RUN));
        assert_eq!(cluster.groups[FIRST_RUN].store_stats().hot.items, 0);
        for value in ["new", "newer"] {
            cluster.put(1, &key, value).await.unwrap();
            for _ in 0..GETS_UNTIL_HOT {
                cluster.assert_read(0..1, &key, value).await;
            }
        }
        cluster.assert_read(0..4, &key, "newer").await;
    }
}

/// A node's initial member list may still contain its previous incarnation.
#[tokio::test(start_paused = true)]
async fn new_incarnation_receives_writes_made_while_the_old_one_was_down() {
    for nodes in with_and_without_quorum(3) {
        let (mut cluster, key) = start_with_old_value(nodes).await;
        pause_first(&cluster).await;
        cluster.put(1, &key, "new").await.unwrap();
        cluster.add_node_named("n0", &named_n0(FIRST_RUN));
        assert_eq!(cluster.nodes[SECOND_RUN].view().owned_slot_count(), 0);
        cluster.change_views(&[SECOND_RUN, 1, 2], &named_n0(SECOND_RUN));
        assert_eq!(cluster.read(SECOND_RUN, &key).await, some("new"));
    }
}

/// With a quorum, the second node loses its values together with its name, like any node that is replaced (Q3).
#[tokio::test(start_paused = true)]
async fn node_that_regains_its_name_sees_writes_of_the_other_incarnation() {
    for saw_replacement in [false, true] {
        let (mut cluster, key) = start_with_old_value(Cluster::of(3).without_quorum()).await;
        let [_, deleted, long, ..] = &keys_of(&cluster, FIRST_RUN, 30)[..] else { panic!("too few keys") };
        cluster.put(1, deleted, "old").await.unwrap();
        replace_first(&mut cluster).await;
        // A value too large for the handoff is fetched on demand.
        let long_value = "x".repeat(SMALL_VALUE_LEN_MAX + 1);
        cluster.put(1, &key, "new").await.unwrap();
        cluster.put(1, long, &long_value).await.unwrap();
        cluster.delete(1, deleted).await.unwrap();
        restore_first(&cluster, saw_replacement).await;
        cluster.assert_read(0..4, &key, "new").await;
        cluster.assert_read(0..4, long, &long_value).await;
        assert_eq!(cluster.read(FIRST_RUN, deleted).await, None);
        cluster.put(2, &key, "newer").await.unwrap();
        cluster.assert_read(0..4, &key, "newer").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_regains_its_name_drops_values_that_changed_at_the_origin() {
    for saw_replacement in [false, true] {
        // The second node serves only if it needs no quorum.
        for (nodes, readers) in with_and_without_quorum(3).into_iter().zip([0..3, 0..4]) {
            let (mut cluster, key) = start_with_old_value(nodes.write_through()).await;
            replace_first(&mut cluster).await;
            cluster.put(1, &key, "new").await.unwrap();
            restore_first(&cluster, saw_replacement).await;
            cluster.assert_read(readers, &key, "new").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_regains_its_name_does_not_wait_for_a_dead_incarnation() {
    for nodes in with_and_without_quorum(3) {
        let (mut cluster, key) = start_with_old_value(nodes).await;
        replace_first(&mut cluster).await;
        cluster.power_off(SECOND_RUN);
        restore_first(&cluster, true).await;
        assert!(cluster.nodes[FIRST_RUN].is_settled());
        cluster.put(1, &key, "new").await.unwrap();
        cluster.assert_read(0..1, &key, "new").await;
        // It announces the takeover from its own name only once.
        sleep(SETTLE_TIME).await;
        cluster.filter(1).take_call_count();
        sleep(SETTLE_TIME).await;
        assert_eq!(cluster.filter(1).take_call_count(), 0);
    }
}
