//! Upgrades of clusters whose files lack keys that are now required. The files get only what the new build asks for.

use larder_testkit::{
    daemon::{FREE_PORTS, run_larder, write_config},
    servers::{EtcdServer, Server},
};

use super::*;
use crate::gossip::NO_QUORUM;

/// The keys that `larder check` may report as missing, each with its table and the line that answers it.
const ANSWERS: [(&str, &str, &str); 4] = [
    ("cluster.min_members", "[cluster]\n", "min_members = 2\n"),
    ("cluster.name", "[cluster]\n", "name = 'shop'\n"),
    ("groups.default.sharded", "[groups.default]\n", "sharded = true\n"),
    ("groups.db1.sharded", "[groups.db1]\n", "sharded = true\n"),
];

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn gossip_cluster_with_the_default_settings_loses_nothing() {
    let data = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::configure_gossip(3, REDIS_PORT, data.path()).await;
    for config in &mut cluster.configs {
        *config = config.replace(NO_QUORUM, "");
    }
    start_in_turn(&mut cluster, &old_binary()).await;
    upgrade_under_load(cluster).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn static_cluster_with_copies_loses_nothing() {
    let data = tempfile::tempdir().unwrap();
    let groups = format!("{REDIS_PORT}[groups.default]\ncopies = 2\n");
    let mut cluster = Cluster::configure_static(TransportKind::Grpc, &["abc"; 3], "", &groups, Some(data.path()));
    cluster.binary = Some(old_binary());
    upgrade_under_load(cluster.launch(&["--first-start"]).await).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn etcd_cluster_loses_nothing() {
    let (etcd, mut cluster) = (EtcdServer::start(), Cluster::default());
    for (index, name) in NAMES.into_iter().enumerate() {
        let registry = format!("[cluster]\ndiscovery = 'etcd'\netcd = [{:?}]\n", etcd.url());
        cluster.configure(index, format!("{FREE_PORTS}name = '{name}'\n{registry}{REDIS_PORT}"));
    }
    start_in_turn(&mut cluster, &old_binary()).await;
    upgrade_under_load(cluster).await;
}

async fn upgrade_under_load(mut cluster: Cluster) {
    let mut writers = RedisWriters::start(&cluster, fastrand::Rng::with_seed(1)).await;
    cluster.binary = Some(binary());
    for index in 0..3 {
        cluster.configs[index] = with_required_keys(cluster.configs[index].clone()).await;
        cluster.stop(index, RECOVERY_TIMEOUT).await;
        cluster.restart(index).await;
        writers.add(&cluster[index]).await;
    }
    assert_values(&cluster[0], &writers.stop().await).await;
}

async fn with_required_keys(mut config: String) -> String {
    let (_dir, path) = write_config(&config);
    let checked = run_larder(&["check", "--config", &path]).await;
    assert!(!checked.status.success(), "the file lacks no key");
    let errors = String::from_utf8(checked.stderr).unwrap();
    for (_, table, line) in ANSWERS.into_iter().filter(|(key, ..)| errors.contains(&format!("{key}: "))) {
        config = match config.split_once(table) {
            Some((before, after)) => format!("{before}{table}{line}{after}"),
            None => format!("{config}\n{table}{line}"),
        };
    }
    config
}
