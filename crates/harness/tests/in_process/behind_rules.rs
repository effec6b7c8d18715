//! Shows that each write-behind rule is needed, by running a scenario with and without it.

use crate::*;

/// Several leases, which is long enough for the cluster to settle.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Asserts that a scenario passes with `rule` and fails without it. It begins after a flushed write of the key `k`.
fn assert_rule_is_needed(rule: &str, nodes: fn() -> ClusterBuilder, scenario: impl AsyncFn(Cluster) -> bool) {
    let passes = |nodes: ClusterBuilder| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async {
            let cluster = nodes.write_behind().start().await;
            cluster.table.set("k", "old");
            put(&cluster, "first").await;
            cluster.flush(&[cluster.owner("k")]).await;
            // Wait for the replication that follows every view change.
            sleep(SETTLE_TIME).await;
            scenario(cluster).await
        })
    };
    assert!(passes(nodes()), "the scenario fails even with {rule}");
    assert!(!passes(nodes().without_rule(rule)), "the scenario passes without {rule}");
}

fn three_nodes() -> ClusterBuilder {
    Cluster::of(3)
}

async fn put(cluster: &Cluster, value: &str) {
    cluster.put(cluster.owner("k"), "k", value).await.unwrap();
}

/// Crashes a node for good, with its disk.
fn lose(cluster: &Cluster, index: usize) {
    cluster.crash(index);
    cluster.unlist(index);
}

#[test]
fn without_b1_a_write_is_lost_with_its_owner() {
    assert_rule_is_needed("B1", three_nodes, async |cluster| {
        let [owner, _, third] = cluster.roles("k");
        put(&cluster, "new").await;
        lose(&cluster, owner);
        cluster.read(third, "k").await == some("new")
    });
}

#[test]
fn without_b3_an_unflushed_write_is_not_served() {
    assert_rule_is_needed("B3", three_nodes, async |cluster| {
        let [owner, stand_in, _] = cluster.roles("k");
        put(&cluster, "new").await;
        cluster.groups[owner].invalidate("k", TIMEOUT).await.unwrap();
        cluster.read(stand_in, "k").await == some("new")
    });
}

/// The stand-in is unreachable during the write, so the replica goes to the third node.
#[test]
fn without_b4_a_new_owner_serves_a_stale_value() {
    assert_rule_is_needed("B4", three_nodes, async |cluster| {
        let [owner, stand_in, _] = cluster.roles("k");
        cluster.block(stand_in);
        put(&cluster, "new").await;
        cluster.reconnect(stand_in);
        lose(&cluster, owner);
        cluster.read(stand_in, "k").await == some("new")
    });
}

#[test]
fn without_b5_a_flushed_record_reappears() {
    assert_rule_is_needed("B5", three_nodes, async |cluster| {
        let [owner, _, third] = cluster.roles("k");
        put(&cluster, "new").await;
        cluster.flush(&[owner]).await;
        cluster.table.set("k", "changed there");
        lose(&cluster, owner);
        cluster.read(third, "k").await == some("changed there")
    });
}

/// A quorum would stop a lone node anyway.
#[test]
fn without_b6_a_lone_restart_undoes_newer_writes() {
    let nodes = || three_nodes().without_quorum();
    assert_rule_is_needed("B6", nodes, async |mut cluster| {
        let [owner, stand_in, third] = cluster.roles("k");
        put(&cluster, "old").await;
        lose(&cluster, owner);
        cluster.put(stand_in, "k", "new").await.unwrap();
        cluster.flush(&[stand_in]).await;
        assert_eq!(cluster.table.row("k"), some("new"));
        cluster.power_off(stand_in);
        cluster.power_off(third);
        cluster.restart(owner, &listed(&[0, 1, 2]));
        cluster.set_views(&[owner], &[owner]);
        let answer = cluster.get(owner, "k").await;
        cluster.flush(&[owner]).await;
        answer.is_err() && cluster.table.row("k") == some("new")
    });
}
