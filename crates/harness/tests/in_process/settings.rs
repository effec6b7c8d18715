//! Changing the configuration of a running group.

use larder_core::store::Policy;

use crate::*;

fn config() -> GroupConfig {
    with_exact_ttl(10 * SECOND)
}

#[tokio::test(start_paused = true)]
async fn new_ttl_applies_only_to_later_loads() {
    let cluster = Cluster::of(1).loading().config(&config()).start().await;
    cluster.get(0, "before").await.unwrap();
    cluster.groups[0].set_config(with_exact_ttl(60 * SECOND)).unwrap();
    assert_eq!(cluster.groups[0].config().ttl, Some(60 * SECOND));
    assert_eq!(cluster.get(0, "after").await.unwrap().ttl_left, Some(60 * SECOND));
    assert_eq!(cluster.get(0, "before").await.unwrap().ttl_left, Some(10 * SECOND));
}

#[tokio::test(start_paused = true)]
async fn refresh_ahead_can_be_toggled_at_runtime() {
    let cluster = Cluster::of(1).loading().config(&config()).start().await;
    cluster.get(0, "k").await.unwrap();
    advance(9 * SECOND).await;
    for (refresh_ahead, loads) in [(0.0, 1), (0.8, 2), (0.0, 2)] {
        cluster.groups[0].set_config(GroupConfig { refresh_ahead, ..config() }).unwrap();
        assert!(matches!(cluster.get(0, "k").await.unwrap().outcome, Outcome::Hit(_)));
        run_ready_tasks().await;
        assert_eq!(cluster.origin.loads("k"), loads);
        advance(Duration::from_millis(if loads == 2 { 8_500 } else { 0 })).await;
    }
}

#[tokio::test(start_paused = true)]
async fn origin_concurrency_can_be_changed_at_runtime() {
    let cluster = Cluster::of(2).loading().config(&GroupConfig { origin_concurrency: 2, ..config() }).start().await;
    let keys = cluster.keys_owned_by(0, 20);
    cluster.origin.close_gate();
    let gets: Vec<_> = keys.iter().map(|key| cluster.spawn_get(0, key)).collect();
    run_ready_tasks().await;
    assert_eq!(cluster.groups[0].origin().in_flight(), 2);
    // Five for each of the two nodes.
    let budget = GroupConfig { origin_concurrency: 9, origin_budget: 10, ..config() };
    cluster.groups[0].set_config(budget).unwrap();
    run_ready_tasks().await;
    assert_eq!(cluster.groups[0].origin().in_flight(), 5);
    cluster.groups[0].set_config(GroupConfig { origin_concurrency: 1, ..config() }).unwrap();
    cluster.origin.let_through(5);
    run_ready_tasks().await;
    assert_eq!(cluster.groups[0].origin().in_flight(), 1);
    cluster.origin.let_through(keys.len());
    assert_all_succeed(gets).await;
}

#[tokio::test(start_paused = true)]
async fn changing_an_immutable_setting_rejects_the_whole_update() {
    let cluster = Cluster::of(1).loading().config(&config()).start().await;
    let longer = GroupConfig { ttl: None, ..config() };
    for (wrong, named) in [
        (GroupConfig { policy: Policy::Lru, ..longer.clone() }, "policy"),
        (GroupConfig { hot_lease: Duration::ZERO, ..longer.clone() }, "hot_lease"),
        (GroupConfig { hard_timeout: SECOND, ..longer.clone() }, "hard_timeout"),
        (GroupConfig { value_len_max: 0, ..longer }, "max_value"),
    ] {
        let error = cluster.groups[0].set_config(wrong).unwrap_err();
        assert!(error.is_invalid() && error.message().starts_with(named), "{error}");
        assert_eq!(*cluster.groups[0].config(), config());
    }
}
