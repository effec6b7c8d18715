//! Two live nodes with the same name: the first is paused or partitioned, a second takes its name, and then the first
//! returns.

use larder_core::{
    claim::{ClaimResponse, ControlCall, ControlMessage, ControlReply, SlotsClaim},
    internal::{SMALL_VALUE_LEN_MAX, ServedSlots},
    peer::Condition,
    placement::SlotSet,
};
use tokio::time::sleep;

use crate::*;

/// The incarnation of the node that takes the name of the first.
const SECOND_INCARNATION: u32 = 9;

/// Long enough for slots to move after a node leaves or joins.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// More gets than it takes to make a key hot.
const HOT_KEY_GETS: usize = 40;

/// Returns the member list in which `n0` has the incarnation `first`.
fn member_list(first: u32) -> Members {
    let address = if first == SECOND_INCARNATION { "elsewhere" } else { "n0" };
    let others = [("n1", 2), ("n2", 3)].map(|(name, incarnation)| Member { incarnation, ..Member::new(name, name) });
    let first = Member { incarnation: first, ..Member::new("n0", address) };
    Members::new(others.into_iter().chain([first])).unwrap()
}

/// Returns a three-node cluster and a key owned by `n0`.
async fn three_nodes(config: &GroupConfig) -> (Cluster, String) {
    prepare_cluster(Cluster::of(4).joining(3).config(config).start().await).await
}

async fn prepare_cluster(cluster: Cluster) -> (Cluster, String) {
    cluster.change_views(&[0, 1, 2], &member_list(1));
    cluster.wait_until_settled().await;
    let key = cluster.key_owned_by(0);
    (cluster, key)
}

/// Pauses the first node and removes it from the other nodes' views.
async fn pause_first(cluster: &Cluster) {
    cluster.hold(0);
    cluster.pause_tasks(0);
    cluster.change_views(&[1, 2], &without(&member_list(1), "n0"));
    sleep(SETTLE_TIME).await;
}

fn resume_first(cluster: &mut Cluster) {
    cluster.release(0);
    cluster.resume_tasks(0);
}

/// Starts a second node named `n0`.
fn start_second(cluster: &Cluster, first_view: Members, config: &GroupConfig) -> (Node, Group) {
    start_second_with(cluster, first_view, |node| node.open_group("g", config.clone(), None))
}

fn start_second_with(
    cluster: &Cluster,
    first_view: Members,
    open: impl FnOnce(&Node) -> Result<Group, Error>,
) -> (Node, Group) {
    let node_config =
        NodeConfig { incarnation: SECOND_INCARNATION, seed: 77, ..node_config("n0", cluster.network.for_new_node()) };
    let node = Node::new(node_config, first_view).unwrap();
    cluster.network.add("elsewhere", node.service(Protocol::Grpc));
    let group = open(&node).unwrap();
    tokio::spawn(node.clone().claim_slots());
    (node, group)
}

/// Pauses the first node and starts a second one that takes over its name and slots.
async fn replace_first(cluster: &Cluster, config: &GroupConfig) -> Group {
    pause_first(cluster).await;
    let (_, group) = start_second(cluster, member_list(SECOND_INCARNATION), config);
    cluster.change_views(&[1, 2], &member_list(SECOND_INCARNATION));
    sleep(SETTLE_TIME).await;
    group
}

/// Resumes the first node and gives it its name back. Optionally shows it the view that contains its replacement first.
async fn restore_first(cluster: &mut Cluster, second: &Node, saw_replacement: bool) {
    resume_first(cluster);
    if saw_replacement {
        cluster.change_views(&[0], &member_list(SECOND_INCARNATION));
        run_ready_tasks().await;
    }
    cluster.change_views(&[0, 1, 2], &member_list(1));
    second.change_view(member_list(1)).unwrap();
    sleep(SETTLE_TIME).await;
}

async fn assert_all_nodes_read(cluster: &Cluster, second: &Group, key: &str, value: &str) {
    cluster.assert_read(0..3, key, value).await;
    assert_eq!(text(&second.get(key, TIMEOUT).await.unwrap()), value, "at the second");
}

#[tokio::test(start_paused = true)]
async fn returning_node_whose_name_was_taken_is_not_a_member() {
    let config = GroupConfig::default();
    let (mut cluster, key) = three_nodes(&config).await;
    cluster.put(1, &key, "old").await.unwrap();
    let second = replace_first(&cluster, &config).await;
    cluster.put(1, &key, "new").await.unwrap();
    resume_first(&mut cluster);
    cluster.change_views(&[0], &member_list(SECOND_INCARNATION));
    let view = cluster.nodes[0].view();
    assert_eq!((view.is_serving(), view.owned_slot_count(), view.peers().count()), (false, 0, 3));
    assert_all_nodes_read(&cluster, &second, &key, "new").await;
    cluster.put(0, &key, "newer").await.unwrap();
    assert_all_nodes_read(&cluster, &second, &key, "newer").await;
}

/// The replaced node is the last to receive the new member list.
#[tokio::test(start_paused = true)]
async fn replaced_node_serves_nothing_until_it_receives_the_new_view() {
    let config = GroupConfig::default();
    let (mut cluster, key) = three_nodes(&config).await;
    cluster.put(1, &key, "old").await.unwrap();
    let second = replace_first(&cluster, &config).await;
    cluster.put(1, &key, "new").await.unwrap();
    resume_first(&mut cluster);
    let early = cluster.spawn_get(0, &key);
    let write = cluster.spawn_put(0, &key, "newer");
    sleep(Duration::from_secs(1)).await;
    assert!(!early.is_finished() && !write.is_finished());
    cluster.change_views(&[0], &member_list(SECOND_INCARNATION));
    assert_ne!(text(&early.await.unwrap().unwrap()), "old");
    write.await.unwrap().unwrap();
    assert_all_nodes_read(&cluster, &second, &key, "newer").await;
}

#[tokio::test(start_paused = true)]
async fn old_incarnation_is_not_mistaken_for_its_successor() {
    let config = GroupConfig::default();
    let (cluster, _) = three_nodes(&config).await;
    let _second = replace_first(&cluster, &config).await;
    let other = cluster.nodes[1].service(Protocol::Grpc);
    let slots: SlotSet = Slot::all().filter(|slot| cluster.nodes[1].view().is_mine(*slot, &[])).collect();
    let is_claim_granted = async |incarnation: u32| {
        let (term, last_active_term) = (cluster.nodes[0].identity().next_version(), larder_core::Version::ZERO);
        let claim = SlotsClaim { term, last_active_term, redirected_by: None, is_polite: false, slots: slots.clone() };
        let request = ControlMessage::new("n0".into(), incarnation, ControlCall::Claim(claim));
        let Ok(ControlReply::Claimed(answers, _)) = other.control(request).await else { panic!("a claim is answered") };
        answers.into_iter().all(|(_, answer)| matches!(answer, ClaimResponse::Released { .. }))
    };
    assert!(!is_claim_granted(1).await, "the first incarnation is not a member");
    assert!(is_claim_granted(SECOND_INCARNATION).await);
    let member_for = async |incarnation: u32| {
        let call = ControlCall::Reconcile { served_your_slots: false, is_starting: false };
        match other.control(ControlMessage::new("n0".into(), incarnation, call)).await {
            Ok(ControlReply::Reconciled(ServedSlots { member_for, .. })) => member_for,
            _ => panic!("expected a reconciliation reply"),
        }
    };
    assert_eq!((member_for(1).await, member_for(SECOND_INCARNATION).await.is_some()), (None, true));
}

/// Lease revocations and invalidation marks only reach the node that currently has the name.
#[tokio::test(start_paused = true)]
async fn replaced_node_caches_no_hot_copies() {
    let config = GroupConfig::default();
    let (mut cluster, _) = three_nodes(&config).await;
    let key = cluster.key_owned_by(1);
    // Wait until any lease from before the nodes started would have expired.
    sleep(config.hot_lease).await;
    cluster.put(1, &key, "old").await.unwrap();
    make_hot(&cluster, &key, &[0]).await;
    cluster.pause_tasks(0);
    let (_node, second) = start_second(&cluster, member_list(SECOND_INCARNATION), &config);
    cluster.change_views(&[1, 2, 0], &member_list(SECOND_INCARNATION));
    resume_first(&mut cluster);
    assert_eq!(cluster.groups[0].store_stats().hot.items, 0);
    for value in ["new", "newer"] {
        cluster.put(1, &key, value).await.unwrap();
        for _ in 0..HOT_KEY_GETS {
            assert_eq!(text(&cluster.get(0, &key).await.unwrap()), value);
        }
    }
    assert_all_nodes_read(&cluster, &second, &key, "newer").await;
}

/// A node's initial member list may still contain its previous incarnation.
#[tokio::test(start_paused = true)]
async fn new_incarnation_receives_writes_made_while_the_old_one_was_down() {
    let config = GroupConfig::default();
    let (cluster, key) = three_nodes(&config).await;
    pause_first(&cluster).await;
    cluster.put(1, &key, "new").await.unwrap();
    let (node, group) = start_second(&cluster, member_list(1), &config);
    assert_eq!(node.view().owned_slot_count(), 0);
    node.change_view(member_list(SECOND_INCARNATION)).unwrap();
    cluster.change_views(&[1, 2], &member_list(SECOND_INCARNATION));
    assert_eq!(text(&group.get(&*key, TIMEOUT).await.unwrap()), "new");
}

#[tokio::test(start_paused = true)]
async fn node_that_regains_its_name_sees_writes_of_the_other_incarnation() {
    for saw_replacement in [false, true] {
        let config = GroupConfig::default();
        let (mut cluster, key) = three_nodes(&config).await;
        let mut others = (0..).map(|number| format!("other{number}")).filter(|key| cluster.owner(key) == 0);
        let (deleted, long) = (others.next().unwrap(), others.next().unwrap());
        cluster.put(1, &key, "old").await.unwrap();
        cluster.put(1, &deleted, "old").await.unwrap();
        pause_first(&cluster).await;
        let (node, second) = start_second(&cluster, member_list(SECOND_INCARNATION), &config);
        cluster.change_views(&[1, 2], &member_list(SECOND_INCARNATION));
        sleep(SETTLE_TIME).await;
        // A value too large for the handoff is fetched on demand.
        let long_value = "x".repeat(SMALL_VALUE_LEN_MAX + 1);
        cluster.put(1, &key, "new").await.unwrap();
        cluster.put(1, &long, &long_value).await.unwrap();
        cluster.groups[1].delete(&*deleted, Condition::Always, TIMEOUT).await.unwrap();
        restore_first(&mut cluster, &node, saw_replacement).await;
        assert_all_nodes_read(&cluster, &second, &key, "new").await;
        assert_all_nodes_read(&cluster, &second, &long, &long_value).await;
        assert_eq!(cluster.get(0, &deleted).await.unwrap().value, None);
        cluster.put(2, &key, "newer").await.unwrap();
        assert_all_nodes_read(&cluster, &second, &key, "newer").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_regains_its_name_drops_values_that_changed_at_the_origin() {
    for saw_replacement in [false, true] {
        let (config, table) = (GroupConfig::default(), FakeTable::new());
        let cluster = Cluster::of(4).write_through().table(&table).config(&config).start().await;
        let (mut cluster, key) = prepare_cluster(start_with_joiner(cluster).await).await;
        cluster.put(1, &key, "old").await.unwrap();
        pause_first(&cluster).await;
        let (node, second) = start_second_with(&cluster, member_list(SECOND_INCARNATION), |node| {
            let table = Arc::new(table.clone());
            node.open_group_through("g", config.clone(), table.clone(), table)
        });
        cluster.change_views(&[1, 2], &member_list(SECOND_INCARNATION));
        sleep(SETTLE_TIME).await;
        cluster.put(1, &key, "new").await.unwrap();
        restore_first(&mut cluster, &node, saw_replacement).await;
        assert_all_nodes_read(&cluster, &second, &key, "new").await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_regains_its_name_does_not_wait_for_a_dead_incarnation() {
    let config = GroupConfig::default();
    let (mut cluster, key) = three_nodes(&config).await;
    pause_first(&cluster).await;
    let (node, _) = start_second(&cluster, member_list(SECOND_INCARNATION), &config);
    cluster.change_views(&[1, 2], &member_list(SECOND_INCARNATION));
    sleep(SETTLE_TIME).await;
    cluster.network.remove("elsewhere");
    restore_first(&mut cluster, &node, true).await;
    assert!(cluster.nodes[0].is_settled());
    cluster.put(1, &key, "new").await.unwrap();
    assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "new");
    // It announces the takeover from its own name only once.
    sleep(SETTLE_TIME).await;
    let calls = cluster.withhold(1, |_| false);
    sleep(SETTLE_TIME).await;
    assert_eq!(calls.take_call_count(), 0);
}
