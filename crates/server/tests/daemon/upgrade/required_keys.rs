//! Upgrades of clusters that have only the settings that the previous release requires. Their files get only what the
//! new build asks for.

use larder_testkit::{
    daemon::{FREE_PORTS, run_larder, write_config},
    servers::{EtcdServer, Server},
};

use super::*;
use crate::gossip::CLUSTER_NAME;

const MAJORITY: &str = "min_members = 2\n";

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn gossip_cluster_that_gets_its_name_in_the_upgrade_loses_nothing() {
    let data = tempfile::tempdir().unwrap();
    let mut cluster = start_unnamed_gossip_cluster(data.path()).await;
    let mut writers = RedisWriters::start(&cluster, fastrand::Rng::with_seed(1)).await;
    roll_out(&mut cluster, &mut writers, binary(), with_required_name).await;
    assert_values(&cluster[0], &writers.stop().await).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn gossip_cluster_that_gets_its_name_first_loses_nothing() {
    let data = tempfile::tempdir().unwrap();
    let mut cluster = start_unnamed_gossip_cluster(data.path()).await;
    let mut writers = RedisWriters::start(&cluster, fastrand::Rng::with_seed(1)).await;
    roll_out(&mut cluster, &mut writers, old_binary(), with_required_name).await;
    roll_out(&mut cluster, &mut writers, binary(), async |config| config).await;
    assert_values(&cluster[0], &writers.stop().await).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn static_cluster_with_data_directories_loses_nothing() {
    upgrade_static_cluster(SHARDED_DATABASES).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn static_cluster_with_copies_loses_nothing() {
    upgrade_static_cluster(&format!("{SHARDED_DATABASES}copies = 2\n")).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn etcd_cluster_loses_nothing() {
    let (etcd, mut cluster) = (EtcdServer::start(), Cluster::default());
    for (index, name) in NAMES.into_iter().enumerate() {
        let registry = format!("[cluster]\ndiscovery = 'etcd'\netcd = [{:?}]\n{CLUSTER_NAME}{MAJORITY}", etcd.url());
        cluster.configure(index, format!("{FREE_PORTS}name = '{name}'\n{registry}{REDIS_PORT}{SHARDED_DATABASES}"));
    }
    upgrade_unchanged(launch_old(cluster).await).await;
}

async fn start_unnamed_gossip_cluster(data: &Path) -> Cluster {
    let mut cluster = Cluster::configure_gossip(3, &format!("{MAJORITY}{REDIS_PORT}{SHARDED_DATABASES}"), data).await;
    for config in &mut cluster.configs {
        *config = config.replace(CLUSTER_NAME, "");
    }
    launch_old(cluster).await
}

async fn launch_old(mut cluster: Cluster) -> Cluster {
    cluster.binary = Some(old_binary());
    let cluster = cluster.launch(&["--first-start"]).await;
    cluster.settle().await;
    cluster
}

async fn upgrade_static_cluster(databases: &str) {
    let (data, groups) = (tempfile::tempdir().unwrap(), format!("{REDIS_PORT}{databases}"));
    let cluster = Cluster::configure_static(TransportKind::Grpc, &["abc"; 3], "", &groups, Some(data.path()));
    upgrade_unchanged(launch_old(cluster).await).await;
}

async fn upgrade_unchanged(mut cluster: Cluster) {
    let mut writers = RedisWriters::start(&cluster, fastrand::Rng::with_seed(1)).await;
    roll_out(&mut cluster, &mut writers, binary(), async |config| config).await;
    assert_values(&cluster[0], &writers.stop().await).await;
}

/// Restarts each node in turn as `build`, with its file passed through `edit`.
async fn roll_out(
    cluster: &mut Cluster,
    writers: &mut RedisWriters,
    build: PathBuf,
    edit: impl AsyncFn(String) -> String,
) {
    cluster.binary = Some(build);
    for index in 0..3 {
        cluster.configs[index] = edit(cluster.configs[index].clone()).await;
        cluster.stop(index, RECOVERY_TIMEOUT).await;
        cluster.restart(index).await;
        writers.add(&cluster[index]).await;
    }
}

async fn with_required_name(config: String) -> String {
    let (_dir, path) = write_config(&config);
    let checked = run_larder(&["check", "--config", &path]).await;
    assert!(!checked.status.success(), "the file lacks no key");
    assert!(String::from_utf8_lossy(&checked.stderr).contains("cluster.name: "), "{checked:?}");
    config.replace("[cluster]\n", &format!("[cluster]\n{CLUSTER_NAME}"))
}
