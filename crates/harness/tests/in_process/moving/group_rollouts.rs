//! Groups that only some nodes have, and groups that are resized or closed while their node runs.

use super::*;

#[tokio::test(start_paused = true)]
async fn stand_in_or_requester_serves_a_group_that_the_owner_lacks() {
    for stand_in_has_it in [true, false] {
        let cluster = Cluster::of(3).loading().start().await;
        cluster.nodes[cluster.owner("k")].close_groups(&["g".into()]).unwrap();
        if !stand_in_has_it {
            cluster.nodes[cluster.stand_in("k")].close_groups(&["g".into()]).unwrap();
        }
        assert_eq!(text(&cluster.get(cluster.third_node("k"), "k").await.unwrap()), "k=0");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_need_the_owner_name_the_node_that_lacks_the_group() {
    for nodes in [Cluster::of(3), Cluster::of(3).write_behind()] {
        let cluster = nodes.start().await;
        let owner = &cluster.nodes[cluster.owner("k")];
        let third = cluster.third_node("k");
        owner.close_groups(&["g".into()]).unwrap();
        for error in [cluster.put(third, "k", "v").await.unwrap_err(), cluster.get(third, "k").await.unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::OwnerUnreachable);
            assert!(error.message().contains(&format!("{:?} owns the key but has no group", owner.name())), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_expects_groups_leaves_time_for_the_stand_in() {
    let cluster = Cluster::of(3).loading().start().await;
    let owner = &cluster.nodes[cluster.owner("k")];
    owner.close_groups(&["g".into()]).unwrap();
    let _kept = (owner.expect_groups(), owner.open_group("other", GroupConfig::default(), None).unwrap());
    assert_eq!(text(&cluster.get(cluster.third_node("k"), "k").await.unwrap()), "k=0");
}

#[tokio::test(start_paused = true)]
async fn group_closes_only_once_its_writes_are_flushed() {
    let cluster = Cluster::of(3).write_behind().start().await;
    let close = || cluster.nodes[cluster.owner("k")].close_groups(&["g".into()]);
    cluster.put(0, "k", "1").await.unwrap();
    assert!(close().unwrap_err().message().contains("1 unflushed"));
    cluster.put(0, "k", "2").await.unwrap();
    cluster.flush(&[0, 1, 2]).await;
    close().unwrap();
    cluster.put(cluster.owner("k"), "k", "3").await.unwrap_err();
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
    let cluster = Cluster::of(3).joining(1).joining(2).start().await;
    let open = |index: usize| cluster.nodes[index].open_group("late", GroupConfig::default(), None).unwrap();
    let groups = [0, 2].map(open);
    let expected = cluster.nodes[1].expect_groups();
    for key in numbered_keys(100) {
        groups[0].put(&key, "v".into(), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    cluster.settle_with_states(&[(2, MemberState::Joining)]).await;
    cluster.settle_with_states(&[]).await;
    sleep(Duration::from_secs(3)).await;
    let _late = open(1);
    drop(expected);
    sleep(Duration::from_secs(60)).await;
    for key in numbered_keys(100) {
        assert!(groups[1].get(&key, TIMEOUT).await.unwrap().value.is_some(), "{key}");
    }
}
