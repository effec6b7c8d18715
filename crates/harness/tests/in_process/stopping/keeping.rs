//! The stops that must lose nothing.

use super::*;

const ALL: [usize; 3] = [0, 1, 2];

/// Each kind of list, with and without copies and a quorum.
fn kinds() -> impl Iterator<Item = (ClusterBuilder, String)> {
    let settings = [(1, 1), (1, 2), (2, 1), (2, 2)];
    [Discovery::Static, Discovery::Gossip].into_iter().flat_map(move |discovery| {
        settings.map(|(copies, quorum)| {
            (
                saving(3, discovery, copies).min_members(quorum),
                format!("{discovery:?}, {copies} copies, quorum {quorum}"),
            )
        })
    })
}

#[tokio::test(start_paused = true)]
async fn cluster_that_stops_at_once_or_in_turn_keeps_every_value() {
    for (builder, case) in kinds() {
        let mut cluster = filled(builder).await;
        stop_together(&cluster, &ALL).await;
        start(&mut cluster, &ALL);
        assert_nothing_is_lost(&cluster, &ALL, &case).await;
        stop_in_turn(&cluster, &ALL).await;
        start(&mut cluster, &ALL);
        assert_nothing_is_lost(&cluster, &ALL, &case).await;
    }
}

#[tokio::test(start_paused = true)]
async fn values_that_are_moving_when_the_other_nodes_stop_are_kept() {
    for (copies, quorum) in [(1, 1), (1, 2), (2, 2)] {
        for delay_ms in [1, 12, 25, 40, 300] {
            let builder = saving(3, Discovery::Gossip, copies).min_members(quorum).latency(Duration::from_millis(10));
            let mut cluster = filled(builder).await;
            ALL.iter().for_each(|index| cluster.filter(*index).delay_pages(SECOND));
            let others = async {
                sleep(Duration::from_millis(delay_ms)).await;
                stop_together(&cluster, &[1, 2]).await;
            };
            tokio::join!(cluster.shut_down(0), others);
            start(&mut cluster, &ALL);
            assert_nothing_is_lost(&cluster, &ALL, &format!("{copies} copies, quorum {quorum}, {delay_ms} ms")).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn members_that_start_first_wait_for_the_one_that_has_the_values() {
    for (copies, quorum) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
        let mut cluster = filled(saving(3, Discovery::Gossip, copies).min_members(quorum)).await;
        stop_in_turn(&cluster, &ALL).await;
        start(&mut cluster, &[0, 1]);
        sleep(60 * SECOND).await;
        let error = cluster.get(0, "k1").await.unwrap_err();
        assert!(error.message().contains("start them"), "{error}");
        assert_eq!(cluster.groups[0].saving().stats().missing_members.join(","), "n2");
        start_among(&mut cluster, &[2], &ALL);
        assert_nothing_is_lost(&cluster, &ALL, &format!("{copies} copies, quorum {quorum}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_node_that_sees_the_last_member_stop_gives_it_time_to_return() {
    let mut cluster = filled(saving(2, Discovery::Gossip, 1).without_quorum()).await;
    stop_in_turn(&cluster, &[0, 1]).await;
    let _disk = replace_disk(&mut cluster, 0);
    cluster.restart(0, &with_state(&listed(&[0, 1]), 1, MemberState::Draining));
    sleep(SECOND).await;
    cluster.set_views(&[0], &[0]);
    sleep(2 * SECOND).await;
    start_among(&mut cluster, &[1], &[0, 1]);
    assert_nothing_is_lost(&cluster, &[0, 1], "the member is back").await;
}

#[tokio::test(start_paused = true)]
async fn values_that_a_node_has_restored_alone_survive_the_merge_with_a_node_that_started_earlier() {
    for copies in [1, 2] {
        let mut cluster = filled(saving(2, Discovery::Gossip, copies).without_quorum()).await;
        stop_in_turn(&cluster, &[0, 1]).await;
        for index in [0, 1] {
            start(&mut cluster, &[index]);
            sleep(5 * SECOND).await;
        }
        cluster.set_views(&[0, 1], &[0, 1]);
        assert_nothing_is_lost(&cluster, &[0, 1], &format!("{copies} copies")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn listed_member_without_values_serves_although_another_is_down() {
    for fault in [Cluster::crash, Cluster::hold] {
        let mut cluster = saving(2, Discovery::Static, 1).without_quorum().start().await;
        cluster.shut_down(0).await;
        fault(&cluster, 1);
        start_among(&mut cluster, &[0], &[0, 1]);
        timeout(7 * SECOND, cluster.put(0, &cluster.key_owned_by(0), "v")).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_from_an_earlier_stop_does_not_outdate_later_values() {
    let mut cluster = filled(saving(2, Discovery::Gossip, 1).without_quorum()).await;
    let key = cluster.key_owned_by(1);
    stop_together(&cluster, &[0, 1]).await;
    // A registry still lists the other member for a while.
    start_among(&mut cluster, &[0], &[0, 1]);
    sleep(5 * SECOND).await;
    cluster.set_views(&[0], &[0]);
    sleep(ABSENT_MEMBER_WAIT).await;
    cluster.put(0, &key, "new").await.unwrap();
    cluster.shut_down(0).await;
    start(&mut cluster, &[0, 1]);
    sleep(5 * SECOND).await;
    assert_eq!(cluster.read(0, &key).await.as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn start_that_ends_before_the_values_were_confirmed_keeps_them() {
    for (builder, case) in kinds() {
        let mut cluster = filled(builder).await;
        stop_together(&cluster, &ALL).await;
        cluster.restart(2, &listed(if case.contains("Static") { &ALL } else { &[2] }));
        sleep(10 * SECOND).await;
        cluster.shut_down(2).await;
        start(&mut cluster, &ALL);
        assert_nothing_is_lost(&cluster, &ALL, &case).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_that_returns_with_a_further_node_keeps_every_value() {
    for (copies, quorum) in [(1, 1), (2, 3)] {
        let mut cluster = filled(saving(4, Discovery::Gossip, copies).min_members(quorum)).await;
        stop_together(&cluster, &[0, 1, 2, 3]).await;
        let all = [0, 1, 2, 3, 4];
        cluster.add_node(&listed(&all));
        start_among(&mut cluster, &all[..4], &all);
        assert_nothing_is_lost(&cluster, &all, &format!("{copies} copies")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn saved_copies_stand_in_for_a_node_that_has_crashed() {
    for discovery in [Discovery::Static, Discovery::Gossip] {
        let mut cluster = filled(saving(3, discovery, 2)).await;
        cluster.crash(2);
        stop_together(&cluster, &[0, 1]).await;
        start(&mut cluster, &ALL);
        assert_nothing_is_lost(&cluster, &ALL, &format!("{discovery:?}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn copy_is_kept_by_a_node_that_stops_while_it_searches_for_later_ones() {
    let mut cluster = filled(saving(3, Discovery::Gossip, 2)).await;
    let _filters = [0, 1].map(|index| cluster.withhold(index, crate::copies::is_search));
    cluster.power_off(2);
    cluster.set_views(&[0, 1], &[0, 1]);
    sleep(5 * SECOND).await;
    stop_together(&cluster, &[0, 1]).await;
    start(&mut cluster, &[0, 1]);
    assert_nothing_is_lost(&cluster, &[0, 1], "the copies stand in").await;
}

#[tokio::test(start_paused = true)]
async fn saved_copies_stand_in_for_a_node_that_does_not_return_from_a_stop_of_all() {
    for (delay_ms, absent) in [(0, 0), (12, 1), (25, 2), (40, 1), (100, 0), (100, 2)] {
        let mut cluster = filled(saving(3, Discovery::Gossip, 2).latency(Duration::from_millis(10))).await;
        let others = async {
            sleep(Duration::from_millis(delay_ms)).await;
            stop_together(&cluster, &[1, 2]).await;
        };
        tokio::join!(cluster.shut_down(0), others);
        let rest = Vec::from_iter(ALL.into_iter().filter(|index| *index != absent));
        start(&mut cluster, &rest);
        assert_nothing_is_lost(&cluster, &rest, &format!("{delay_ms} ms, without {absent}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_is_ready_although_some_of_its_slots_wait_for_an_absent_member() {
    let mut cluster = filled(saving(3, Discovery::Gossip, 2)).await;
    stop_in_turn(&cluster, &ALL).await;
    start(&mut cluster, &[0, 1]);
    timeout(12 * SECOND, cluster.library_node(0).ready()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn restored_values_get_a_second_copy() {
    let mut cluster = filled(saving(3, Discovery::Gossip, 2)).await;
    stop_together(&cluster, &ALL).await;
    start(&mut cluster, &ALL);
    sleep(10 * SECOND).await;
    cluster.crash(2);
    cluster.unlist(2);
    assert_nothing_is_lost(&cluster, &[0, 1], "after a crash").await;
}

#[tokio::test(start_paused = true)]
async fn rolling_restart_waits_for_no_saved_values() {
    for (builder, case) in kinds() {
        let mut cluster = filled(builder).await;
        for index in ALL {
            cluster.shut_down(index).await;
            start_among(&mut cluster, &[index], &ALL);
            assert_nothing_is_lost(&cluster, &ALL, &case).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_returns_to_a_running_cluster_does_not_wait_for_a_member_that_has_died() {
    let mut cluster = filled(saving(5, Discovery::Gossip, 2)).await;
    cluster.shut_down(0).await;
    cluster.crash(4);
    cluster.unlist(4);
    start_among(&mut cluster, &[0], &[0, 1, 2, 3]);
    assert_nothing_is_lost(&cluster, &[0, 1, 2, 3], "with a dead member").await;
}

#[tokio::test(start_paused = true)]
async fn values_of_a_strong_group_are_kept() {
    let config = GroupConfig { consistency: larder_core::group::Consistency::Strong, ..GroupConfig::default() };
    let mut cluster = saving(3, Discovery::Registry, 1).config(&config).start().await;
    let prove = async |cluster: &Cluster| -> ! {
        loop {
            ALL.iter().for_each(|index| cluster.membership(*index).prove());
            sleep(SECOND).await;
        }
    };
    let fill_and_stop = async {
        sleep(10 * SECOND).await;
        for key in numbered_keys(KEY_COUNT) {
            cluster.put(0, &key, &key).await.unwrap();
        }
        stop_together(&cluster, &ALL).await;
    };
    tokio::select! { never = prove(&cluster) => never, () = fill_and_stop => {} }
    start(&mut cluster, &ALL);
    tokio::select! { never = prove(&cluster) => never, () = assert_nothing_is_lost(&cluster, &ALL, "strong") => {} }
}

#[tokio::test(start_paused = true)]
async fn invalidation_that_is_refused_for_lack_of_a_quorum_removes_no_saved_value() {
    let mut cluster = filled(saving(3, Discovery::Gossip, 1)).await;
    stop_together(&cluster, &ALL).await;
    start(&mut cluster, &[0]);
    let group = &cluster.groups[0];
    let (by_key, by_tag) = tokio::join!(group.invalidate("k1", 5 * SECOND), group.invalidate_tags(&["k2"], 5 * SECOND));
    for refusal in [by_key.unwrap_err(), by_tag.unwrap_err()] {
        assert_ne!(refusal.kind(), ErrorKind::Indeterminate);
    }
    start_among(&mut cluster, &[1, 2], &ALL);
    assert_nothing_is_lost(&cluster, &ALL, "after refusals").await;
}

#[tokio::test(start_paused = true)]
async fn restored_values_survive_a_merge_with_a_node_that_took_their_slots_first() {
    let mut cluster = filled(saving(2, Discovery::Gossip, 1).without_quorum()).await;
    stop_in_turn(&cluster, &[1, 0]).await;
    for index in [1, 0] {
        cluster.restart(index, &listed(&[index]));
        sleep(SECOND).await;
    }
    // The first node learns that nothing is left to wait for, before it gets its slots from the other.
    cluster.set_views(&[1], &[0, 1]);
    sleep(5 * SECOND).await;
    cluster.set_views(&[0, 1], &[0, 1]);
    assert_nothing_is_lost(&cluster, &[0, 1], "after the merge").await;
}
