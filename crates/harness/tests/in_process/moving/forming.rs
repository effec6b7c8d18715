//! Tests of cluster formation and merging. A node must reconcile with every peer that may have served its slots before
//! it serves them (W5).

use larder_core::{MemberState, claim::ControlCall};
use tokio::time::sleep;

use crate::{writing::writes_across_views::write_through_with_new_joiner, *};

/// Simulated network latency.
const LATENCY: Duration = Duration::from_millis(1);

const NODE_COUNT: usize = 3;

fn view(serving: impl Fn(usize) -> bool) -> Members {
    let member = |(index, name): (usize, &String)| Member {
        state: if serving(index) { MemberState::Serving } else { MemberState::Joining },
        ..Member::new(name.as_str(), name.as_str())
    };
    Members::new(names(NODE_COUNT).iter().enumerate().map(member)).unwrap()
}

/// Starts a cluster in which every node is still joining.
fn joining_cluster(open: impl Fn(&Node) -> Result<Group, Error>) -> Cluster {
    let network = FakeNetwork::with_claims().with_latency(LATENCY);
    let mut cluster = Cluster::with_views(&network, &names(NODE_COUNT), FakeOrigin::new(1), |_| view(|_| false), open);
    cluster.resume_all_tasks();
    cluster
}

fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("k{number}"))
}

async fn assert_value_everywhere(cluster: &Cluster, key: &str, value: &str, when: &str) {
    for index in 0..NODE_COUNT {
        assert_eq!(text(&cluster.get(index, key).await.unwrap()), value, "{key} at {index} {when}");
    }
}

/// Each node initially sees itself as serving and the others as joining.
#[tokio::test(start_paused = true)]
async fn nodes_starting_together_agree_on_one_owner_until_views_converge() {
    for has_origin in [true, false] {
        let table = Arc::new(FakeTable::new());
        let cluster = joining_cluster(|node| match has_origin {
            true => node.open_group_through("g", GroupConfig::default(), table.clone(), table.clone()),
            false => node.open_group("g", GroupConfig::default(), None),
        });
        sleep(Duration::from_secs(1)).await;
        // The node whose name sorts first starts serving last.
        for index in [1, 2, 0] {
            cluster.change_views(&[index], &view(|other| other == index));
        }
        for (number, key) in keys(30).enumerate() {
            cluster.put(number % NODE_COUNT, &key, "early").await.unwrap();
            assert_value_everywhere(&cluster, &key, "early", "while each node sees the others as joining").await;
        }
        cluster.change_all_views(&view(|_| true));
        for (number, key) in keys(30).enumerate() {
            let value = if number % 3 == 0 { "early" } else { "late" };
            if value == "late" {
                cluster.put(number % NODE_COUNT, &key, value).await.unwrap();
            }
            assert_value_everywhere(&cluster, &key, value, "once they agree").await;
            sleep(Duration::from_millis(20)).await;
        }
        sleep(Duration::from_secs(40)).await;
        for (number, key) in keys(30).enumerate() {
            assert_value_everywhere(&cluster, &key, if number % 3 == 0 { "early" } else { "late" }, "afterwards").await;
        }
    }
}

/// After a partition, the origin holds the latest write from any side.
#[tokio::test(start_paused = true)]
async fn writes_during_a_partition_are_visible_as_soon_as_it_heals() {
    let table = Arc::new(FakeTable::new());
    let cluster =
        joining_cluster(|node| node.open_group_through("g", GroupConfig::default(), table.clone(), table.clone()));
    sleep(Duration::from_secs(1)).await;
    cluster.change_all_views(&view(|_| true));
    cluster.wait_until_settled().await;
    for key in keys(60) {
        cluster.put(0, &key, "old").await.unwrap();
        assert_value_everywhere(&cluster, &key, "old", "at first").await;
    }
    for (index, node) in cluster.nodes.iter().enumerate() {
        node.change_view(members(&names(NODE_COUNT)[index..=index])).unwrap();
    }
    // As in a partition, no node learns that the others removed it from their views.
    sleep(Duration::from_secs(5)).await;
    for key in keys(60) {
        cluster.assert_read(0..NODE_COUNT, &key, "old").await;
    }
    for (number, key) in keys(60).enumerate() {
        cluster.put(number % NODE_COUNT, &key, "new").await.unwrap();
    }
    cluster.change_all_views(&view(|_| true));
    for key in keys(60) {
        assert_value_everywhere(&cluster, &key, "new", "after the merge").await;
    }
    for (number, key) in keys(60).enumerate() {
        cluster.put((number + 1) % NODE_COUNT, &key, "newer").await.unwrap();
    }
    sleep(Duration::from_secs(1)).await;
    for key in keys(60) {
        assert_value_everywhere(&cluster, &key, "newer", "afterwards").await;
    }
}

/// Requests need not wait for reconciliation with a member that all nodes already know.
#[tokio::test(start_paused = true)]
async fn known_joiner_does_not_delay_requests() {
    let cluster = joining_cluster(|node| node.open_group("g", GroupConfig::default(), None));
    sleep(Duration::from_secs(1)).await;
    let two = view(|index| index < 2);
    cluster.change_all_views(&two);
    cluster.wait_until_settled().await;
    let owned: Vec<String> = keys(30).filter(|key| cluster.owner(key) == 0).collect();
    for key in &owned {
        cluster.put(0, key, "v").await.unwrap();
    }
    cluster.set_states(&[]);
    let kept: Vec<&String> = owned.iter().filter(|key| cluster.owner(key) == 0).collect();
    assert!(!kept.is_empty() && kept.iter().all(|key| cluster.groups[0].get_now(key.as_bytes()).is_some()));
}

/// A static member list is updated one node at a time. A new node whose claims are rejected must forward requests to
/// the old owners (C4).
#[tokio::test(start_paused = true)]
async fn new_node_defers_to_old_owners_until_their_lists_include_it() {
    for (has_origin, order) in [(true, [0, 1]), (false, [0, 1]), (true, [1, 0]), (false, [1, 0])] {
        let table = Arc::new(FakeTable::new());
        let open = |node: &Node| match has_origin {
            true => node.open_group_through("g", GroupConfig::default(), table.clone(), table.clone()),
            false => node.open_group("g", GroupConfig::default(), None),
        };
        let network = FakeNetwork::with_claims().with_latency(LATENCY);
        let all = names(NODE_COUNT);
        let list = |index: usize| members(if index == 2 { &all[..] } else { &all[..2] });
        let mut cluster = Cluster::with_views(&network, &all, FakeOrigin::new(1), list, open);
        for index in [0, 1] {
            cluster.claim_tasks.push(cluster.resume_tasks(index));
        }
        sleep(Duration::from_secs(2)).await;
        for (number, key) in keys(60).enumerate() {
            cluster.put(number % 2, &key, "old").await.unwrap();
        }
        cluster.claim_tasks.push(cluster.resume_tasks(2));
        sleep(Duration::from_secs(2)).await;
        for key in keys(60) {
            cluster.put(2, &key, "new").await.unwrap();
            assert_value_everywhere(&cluster, &key, "new", "while only the new node has the new list").await;
        }
        for index in order {
            cluster.change_views(&[index], &members(&all));
            sleep(Duration::from_secs(2)).await;
            for key in keys(60) {
                // The owner in this node's list may be forwarding the key to a node that still has the old list.
                cluster.put(index, &key, "newest").await.unwrap();
            }
        }
        for key in keys(60) {
            assert_value_everywhere(&cluster, &key, "newest", "once all have the same list").await;
        }
        sleep(Duration::from_secs(40)).await;
        for key in keys(60) {
            assert_value_everywhere(&cluster, &key, "newest", "afterwards").await;
        }
    }
}

/// Without an origin, the previous owner holds the only copy of each value.
#[tokio::test(start_paused = true)]
async fn values_survive_if_their_new_owner_dies_before_the_handoff() {
    for wait in [Duration::ZERO, Duration::from_secs(60)] {
        let cluster = joining_cluster(|node| node.open_group("g", GroupConfig::default(), None));
        sleep(Duration::from_secs(1)).await;
        let two = view(|index| index < 2);
        cluster.change_all_views(&two);
        cluster.wait_until_settled().await;
        for (number, key) in keys(60).enumerate() {
            cluster.put(number % 2, &key, "v").await.unwrap();
        }
        cluster.block(2);
        cluster.pause_tasks(2);
        for serving in [NODE_COUNT, 2] {
            cluster.change_views(&[0, 1], &members(&names(NODE_COUNT)[..serving]));
            sleep(wait).await;
        }
        for key in keys(60) {
            for index in 0..2 {
                assert_eq!(text(&cluster.get(index, &key).await.unwrap()), "v", "{key} at {index} after {wait:?}");
            }
        }
    }
}

/// Node 0 is cut off while node 1 takes its key and releases it to node 2, which has just given up its claim.
#[tokio::test(start_paused = true)]
async fn slot_in_transit_on_the_other_side_is_reclaimed_when_a_partition_heals() {
    let cluster = joining_cluster(|node| node.open_group("g", GroupConfig::default(), None));
    let change = |index: usize, to: Members| cluster.change_views(&[index], &to);
    (0..NODE_COUNT).for_each(|index| change(index, view(|other| other < 2)));
    cluster.wait_until_settled().await;
    let all = placement_among(NODE_COUNT);
    let key = keys(1_000).find(|key| all.owner(key) == 0 && all.stand_in(key) == 2).unwrap();
    cluster.put(0, &key, "old").await.unwrap();
    let without_first = |members: Members| Members::new(members.iter().skip(1).cloned()).unwrap();
    cluster.block(0);
    change(0, listed(&[0]));
    [1, 2].into_iter().for_each(|index| change(index, without_first(view(|other| other < 2))));
    sleep(Duration::from_secs(5)).await;
    cluster.put(1, &key, "new").await.unwrap();
    let claims = cluster.withhold(1, |call| matches!(call, ControlCall::Claim(_)));
    [1, 2].into_iter().for_each(|index| change(index, without_first(view(|_| true))));
    sleep(10 * LATENCY).await;
    claims.deliver().await;
    claims.disable();
    cluster.reconnect(0);
    [2, 1, 0].into_iter().for_each(|index| change(index, view(|_| true)));
    sleep(Duration::from_secs(10)).await;
    assert_value_everywhere(&cluster, &key, "new", "after the merge").await;
}

/// Node 0 writes a key after its peers have removed it and cached the old value. Then it either sees its removal, or
/// releases the key to a claim that its successor has already given up.
#[tokio::test(start_paused = true)]
async fn removed_owner_does_not_take_back_a_value_that_is_older_than_its_write() {
    for sees_removal in [true, false] {
        let table = FakeTable::new();
        let mut cluster = Cluster::of(NODE_COUNT).write_through().table(&table).start().await;
        cluster.settle().await;
        let key = keys(60).find(|key| cluster.owner(key) == 0).unwrap();
        cluster.put(0, &key, "old").await.unwrap();
        let calls = cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
        let others = members(&names(NODE_COUNT)[1..]);
        cluster.nodes[1..].iter().for_each(|node| node.change_view(others.clone()).unwrap());
        sleep(Duration::from_secs(5)).await;
        assert_eq!(text(&cluster.get(1, &key).await.unwrap()), "old");
        cluster.put(0, &key, "new").await.unwrap();
        if sees_removal {
            cluster.change_views(&[0], &others);
        } else {
            calls.deliver().await;
        }
        calls.disable();
        cluster.change_all_views(&view(|_| true));
        sleep(Duration::from_secs(5)).await;
        assert_value_everywhere(&cluster, &key, "new", &format!("sees its removal: {sees_removal}")).await;
    }
}

/// Node 0 is listed again, but a joiner takes the key before its successor has released it.
#[tokio::test(start_paused = true)]
async fn removed_owner_passes_its_distrust_on_with_a_redirect() {
    let table = FakeTable::new();
    let cluster = start_with_joiner(write_through_with_new_joiner(&GroupConfig::default(), &table)).await;
    let (before, joined) = (view(|index| index < 2), Cluster::of(NODE_COUNT).start().await);
    let key = keys(60).find(|key| cluster.owner(key) == 0 && joined.owner(key) == 2).unwrap();
    cluster.put(0, &key, "old").await.unwrap();
    let claims = cluster.withhold(0, |call| matches!(call, ControlCall::Claim(_)));
    let others = Members::new(before.iter().skip(1).cloned()).unwrap();
    cluster.change_views(&[1], &others);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(text(&cluster.get(1, &key).await.unwrap()), "old");
    cluster.put(0, &key, "new").await.unwrap();
    [others, before].into_iter().for_each(|view| cluster.change_views(&[0], &view));
    claims.disable();
    run_ready_tasks().await;
    cluster.change_all_views(&view(|_| true));
    sleep(Duration::from_secs(5)).await;
    assert_value_everywhere(&cluster, &key, "new", "after the join").await;
}

#[tokio::test(start_paused = true)]
async fn successor_whose_view_flaps_during_a_partition_reports_the_slots_that_it_served() {
    // In the second case, node 0 still gets replies, and so has no reason to ask.
    for unreachable in [&[0, 1][..], &[0]] {
        let table = FakeTable::new();
        let mut cluster = Cluster::of(2).write_through().table(&table).start().await;
        cluster.settle().await;
        let key = keys(60).find(|key| cluster.owner(key) == 0).unwrap();
        cluster.put(0, &key, "old").await.unwrap();
        unreachable.iter().for_each(|index| cluster.block(*index));
        let (both, alone) = (listed(&[0, 1]), members(&names(2)[1..]));
        cluster.change_views(&[1], &alone);
        sleep(Duration::from_secs(5)).await;
        cluster.put(1, &key, "new").await.unwrap();
        for view in [both.clone(), alone, both] {
            cluster.change_views(&[1], &view);
            sleep(Duration::from_millis(100)).await;
        }
        cluster.nodes.iter().for_each(|node| cluster.network.add(node.name().clone(), node.service(Protocol::Grpc)));
        sleep(Duration::from_secs(10)).await;
        assert_eq!(text(&cluster.get(0, &key).await.unwrap()), "new", "{unreachable:?}");
    }
}
