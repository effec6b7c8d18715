//! A group that follows its query, while old and current nodes choose their listeners in different ways.

use larder_testkit::servers::postgres::PostgresServer;

use super::*;
use crate::followed::{SELECT, create_table, group, set_up, wait_until_cached, writer::SteadyWriter};

#[tokio::test]
#[ignore = "run by `cargo xtask upgrade`, with an old binary"]
async fn no_value_is_old_after_a_sync_during_an_upgrade_and_a_rollback() {
    let (old, data, server) = (old_binary(), tempfile::tempdir().unwrap(), PostgresServer::start_logical());
    let (admin, group) = (server.admin(), group(&server.url(), "", SELECT));
    create_table(&admin);
    set_up(&admin, &group).await;
    admin.run("ALTER TABLE t REPLICA IDENTITY FULL");
    let mut cluster = Cluster::configure_gossip(3, &group, data.path()).await;
    start_in_turn(&mut cluster, &old).await;
    for to in [binary(), old] {
        cluster.binary = Some(to);
        for index in 0..3 {
            let writer = SteadyWriter::start(server.admin());
            cluster.stop(index, RECOVERY_TIMEOUT).await;
            writer.check_reads(&[&cluster[(index + 1) % 3], &cluster[(index + 2) % 3]]).await;
            cluster.restart(index).await;
            let nodes = Vec::from_iter(cluster.iter());
            writer.check_reads(&nodes).await;
            wait_until_cached(&nodes, &writer.stop()).await;
        }
    }
}
