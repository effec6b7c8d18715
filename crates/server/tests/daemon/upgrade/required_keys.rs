//! Upgrades of clusters whose files lack keys that are now required. The files get only what the new build asks for.

use larder_testkit::{
    daemon::{FREE_PORTS, run_larder, write_config},
    servers::{EtcdServer, Server},
};

use super::*;
use crate::gossip::NO_QUORUM;

const MAJORITY: &str = "min_members = 2\n";

/// The keys that `larder check` may report as missing, each with its table and the line that answers it.
const ANSWERS: [(&str, &str, &str); 4] = [
    ("cluster.min_members", "[cluster]\n", MAJORITY),
    ("cluster.name", "[cluster]\n", "name = 'shop'\n"),
    ("groups.default.sharded", "[groups.default]\n", "sharded = true\n"),
    ("groups.db1.sharded", "[groups.db1]\n", "sharded = true\n"),
];

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn gossip_cluster_with_the_default_settings_loses_nothing() {
    let data = tempfile::tempdir().unwrap();
    upgrade_under_load(start_default_gossip_cluster(data.path()).await).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn gossip_cluster_that_adds_its_quorum_in_a_second_rollout_loses_nothing() {
    let data = tempfile::tempdir().unwrap();
    let mut cluster = start_default_gossip_cluster(data.path()).await;
    let mut writers = RedisWriters::start(&cluster, fastrand::Rng::with_seed(1)).await;
    let without_quorum = async |config| with_required_keys(config).await.replace(MAJORITY, NO_QUORUM);
    roll_out(&mut cluster, &mut writers, without_quorum).await;
    roll_out(&mut cluster, &mut writers, async |config| config.replace(NO_QUORUM, MAJORITY)).await;
    assert_values(&cluster[0], &writers.stop().await).await;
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

async fn start_default_gossip_cluster(data: &Path) -> Cluster {
    let mut cluster = Cluster::configure_gossip(3, REDIS_PORT, data).await;
    for config in &mut cluster.configs {
        *config = config.replace(NO_QUORUM, "");
    }
    start_in_turn(&mut cluster, &old_binary()).await;
    cluster
}

async fn upgrade_under_load(mut cluster: Cluster) {
    let mut writers = RedisWriters::start(&cluster, fastrand::Rng::with_seed(1)).await;
    roll_out(&mut cluster, &mut writers, with_required_keys).await;
    assert_values(&cluster[0], &writers.stop().await).await;
}

/// Restarts each node in turn as the current build, with its file passed through `edit`.
async fn roll_out(cluster: &mut Cluster, writers: &mut RedisWriters, edit: impl AsyncFn(String) -> String) {
    cluster.binary = Some(binary());
    for index in 0..3 {
        cluster.configs[index] = edit(cluster.configs[index].clone()).await;
        cluster.stop(index, RECOVERY_TIMEOUT).await;
        cluster.restart(index).await;
        writers.add(&cluster[index]).await;
    }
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
