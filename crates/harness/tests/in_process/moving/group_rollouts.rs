//! Groups that only some nodes have, and groups that are resized or closed while their node runs.

use larder_core::{ErrorKind, peer::Condition};

use crate::{replicated::three_nodes, *};

#[tokio::test(start_paused = true)]
async fn stand_in_or_requester_serves_a_group_that_the_owner_lacks() {
    for stand_in_has_it in [true, false] {
        let cluster = Cluster::of(4).joining(3).loading().start().await;
        cluster.nodes[cluster.owner("k")].close_groups(&["g".into()]).unwrap();
        if !stand_in_has_it {
            cluster.nodes[cluster.stand_in("k")].close_groups(&["g".into()]).unwrap();
        }
        assert_eq!(text(&cluster.get(cluster.third_node("k"), "k").await.unwrap()), "k=0");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_need_the_owner_name_the_node_that_lacks_the_group() {
    for cluster in [Cluster::of(4).joining(3).start().await, three_nodes().await.cluster] {
        let (owner, group) = (&cluster.nodes[cluster.owner("k")], &cluster.groups[cluster.third_node("k")]);
        owner.close_groups(&["g".into()]).unwrap();
        let put = group.put("k", "v".into(), None, Condition::Always, TIMEOUT).await.unwrap_err();
        for error in [put, group.get("k", TIMEOUT).await.unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::OwnerUnreachable);
            assert!(error.message().contains(&format!("{:?} owns the key but has no group", owner.name())), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_expects_groups_leaves_time_for_the_stand_in() {
    let cluster = Cluster::of(4).joining(3).loading().start().await;
    let owner = &cluster.nodes[cluster.owner("k")];
    owner.close_groups(&["g".into()]).unwrap();
    let _kept = (owner.expect_groups(), owner.open_group("other", GroupConfig::default(), None).unwrap());
    assert_eq!(text(&cluster.get(cluster.third_node("k"), "k").await.unwrap()), "k=0");
}

#[tokio::test(start_paused = true)]
async fn group_closes_only_once_its_writes_are_flushed() {
    let behind = three_nodes().await;
    let close = || behind.cluster.nodes[behind.cluster.owner("k")].close_groups(&["g".into()]);
    behind.put(0, "k", "1").await.unwrap();
    assert!(close().unwrap_err().message().contains("1 unflushed"));
    behind.put(0, "k", "2").await.unwrap();
    behind.flush_all(&[0, 1, 2]).await;
    close().unwrap();
    behind.put(behind.cluster.owner("k"), "k", "3").await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn new_capacity_keeps_the_values_that_fit() {
    let cluster = Cluster::of(1).loading().start().await;
    for (capacity_bytes, loads) in [(1 << 20, 1_000..=1_000), (1 << 30, 1_000..=1_000), (16 << 10, 1_500..=2_000)] {
        cluster.groups[0].set_config(GroupConfig { capacity_bytes, ..GroupConfig::default() }).unwrap();
        for key in 0..1_000 {
            cluster.get(0, &key.to_string()).await.unwrap();
        }
        assert!(loads.contains(&cluster.origin.requests()), "{}", cluster.origin.requests());
    }
}

/// Node 1 claims its slots before its program has opened the group, and passes some of them on to node 2 meanwhile.
#[tokio::test(start_paused = true)]
async fn values_pass_through_a_node_that_opens_their_group_late() {
    let joining = [(1, MemberState::Joining), (2, MemberState::Joining)];
    let network = FakeNetwork::with_claims();
    let mut cluster = Cluster::on_network(&network, 3, &GroupConfig::default(), FakeOrigin::new(1), None);
    cluster.set_states(&joining);
    cluster.settle().await;
    let open = |index: usize| cluster.nodes[index].open_group("late", GroupConfig::default(), None).unwrap();
    let (groups, expected) = ([0, 2].map(open), cluster.nodes[1].expect_groups());
    for key in names(100) {
        groups[0].put(&key, "v".into(), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    cluster.settle_with_states(&joining[1..]).await;
    cluster.settle_with_states(&[]).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let _late = open(1);
    drop(expected);
    tokio::time::sleep(Duration::from_secs(60)).await;
    for key in names(100) {
        assert!(groups[1].get(&key, TIMEOUT).await.unwrap().value.is_some(), "{key}");
    }
}
