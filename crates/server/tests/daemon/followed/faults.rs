//! After each fault, every get must be right, and the cache must be kept unless changes may have been missed.

use larder_testkit::loopback::free_address;
use rustix::process::Signal;

use super::{writer::SteadyWriter, *};

struct Trial {
    cluster: Cluster,
    admin: Admin,
    value: u32,
}

impl Trial {
    async fn start(server: &PostgresServer, url: &str) -> Self {
        let (admin, group) = (server.admin(), group(url, "", SELECT));
        create_table(&admin);
        set_up(&admin, &group).await;
        let trial = Self { cluster: Cluster::start(TransportKind::Grpc, 3, &group).await, admin, value: 0 };
        wait_until_cached(&trial.nodes(&[0, 1, 2]), "0").await;
        trial
    }

    fn nodes(&self, indices: &[usize]) -> Vec<&Daemon> {
        indices.iter().map(|index| &self.cluster[*index]).collect()
    }

    /// Returns the two listeners, and then the third node.
    async fn roles(&self) -> [usize; 3] {
        let is_pair = async || {
            let listeners =
                self.cluster[0].get_admin("/v1/overview").await.json()["groups"][0]["feed"]["listeners"].take();
            listeners == 2 && self.cluster.metric("larder_change_feed_connected").await == 2
        };
        poll_until(PATIENCE, "two listeners", is_pair).await;
        let mut roles = Vec::new();
        for (index, node) in self.cluster.iter().enumerate() {
            roles.push((node.metric("larder_change_feed_connected").await == 0, index));
        }
        roles.sort_unstable();
        [0, 1, 2].map(|place| roles[place].1)
    }

    /// Returns the decoder, the standby and the third node.
    async fn roles_by_work(&mut self) -> [usize; 3] {
        let [first, second, third] = self.roles().await;
        let changes = r#"larder_change_feed_changes_total{group="g"}"#;
        let before = self.cluster[first].metric(changes).await;
        self.write();
        assert_eq!(sync(&self.cluster[third]).await, 204);
        if self.cluster[first].metric(changes).await > before { [first, second, third] } else { [second, first, third] }
    }

    fn write(&mut self) -> String {
        self.value += 1;
        self.admin.run(&format!("UPDATE t SET v = {} WHERE id <= {KEYS}", self.value));
        self.value.to_string()
    }

    async fn group_invalidations(&self, indices: &[usize]) -> u64 {
        let mut sum = 0;
        for node in self.nodes(indices) {
            sum += node.metric(r#"larder_change_feed_invalidations_total{group="g",scope="group"}"#).await;
        }
        sum
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn loss_of_one_listener_keeps_the_cache_and_loss_of_both_keeps_it_right() {
    let server = PostgresServer::start_logical();
    let mut trial = Trial::start(&server, &server.url()).await;
    let [first, second, third] = trial.roles().await;
    let emptied = trial.group_invalidations(&[second, third]).await;
    trial.cluster.kill(first);
    let value = trial.write();
    assert_eq!(sync(&trial.cluster[third]).await, 204);
    assert_all_are(&trial.nodes(&[second, third]), &value).await;
    let has_taken_over = async || trial.cluster[third].metric("larder_change_feed_connected").await == 1;
    poll_until(PATIENCE, "a new listener", has_taken_over).await;
    for node in trial.nodes(&[second, third]) {
        assert_eq!((sync(node).await, node.metric("larder_query_followed").await), (204, 1));
    }
    assert_eq!(trial.group_invalidations(&[second, third]).await, emptied);

    trial.cluster.restart(first).await;
    wait_until_cached(&trial.nodes(&[0, 1, 2]), &value).await;
    let [first, second, _] = trial.roles().await;
    trial.cluster.kill(first);
    trial.cluster.kill(second);
    let value = trial.write();
    trial.cluster.start_nodes(&[first, second], &[]).await;
    wait_until_cached(&trial.nodes(&[0, 1, 2]), &value).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn failure_of_the_decoder_under_writes_gives_no_old_value_and_only_a_pause_may_empty_the_group() {
    for (signal, emptyings_max) in [(Signal::KILL, 0), (Signal::TERM, 0), (Signal::STOP, 1)] {
        let server = PostgresServer::start_logical();
        let mut trial = Trial::start(&server, &server.url()).await;
        let [decoder, standby, third] = trial.roles_by_work().await;
        let emptied = trial.group_invalidations(&[standby, third]).await;
        let writer = SteadyWriter::start(server.admin());
        writer.check_reads(&trial.nodes(&[0, 1, 2])).await;
        trial.cluster[decoder].signal(signal);
        if signal != Signal::STOP {
            trial.cluster[decoder].exit_code().await;
        }
        writer.check_reads(&trial.nodes(&[standby, third])).await;
        if signal == Signal::STOP {
            trial.cluster[decoder].signal(Signal::CONT);
            writer.check_reads(&trial.nodes(&[decoder, standby, third])).await;
        }
        wait_until_cached(&trial.nodes(&[standby, third]), &writer.stop()).await;
        assert!(trial.group_invalidations(&[standby, third]).await - emptied <= emptyings_max, "{signal:?}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn paused_node_serves_nothing_that_it_has_missed() {
    let server = PostgresServer::start_logical();
    let mut trial = Trial::start(&server, &server.url()).await;
    let [first, _, third] = trial.roles().await;
    trial.cluster[third].signal(Signal::STOP);
    let value = trial.write();
    poll_until(PATIENCE, "sync", async || sync(&trial.cluster[first]).await == 204).await;
    trial.cluster[third].signal(Signal::CONT);
    assert_all_are(&trial.nodes(&[third]), &value).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn rolling_restart_keeps_the_cache_and_a_changed_query_is_never_confirmed_by_the_old() {
    let server = PostgresServer::start_logical();
    let mut trial = Trial::start(&server, &server.url()).await;
    for index in 0..3 {
        let others = Vec::from_iter((0..3).filter(|other| *other != index));
        let emptied = trial.group_invalidations(&others).await;
        trial.cluster.stop(index, PATIENCE).await;
        trial.cluster.restart(index).await;
        poll_until(PATIENCE, "the lease", async || trial.cluster.metric("larder_query_followed").await == 3).await;
        trial.roles().await;
        assert_eq!(trial.group_invalidations(&[0, 1, 2]).await, emptied, "the restart of node {index}");
    }

    trial.admin.run("CREATE TABLE u (extra int PRIMARY KEY); INSERT INTO u VALUES (1)");
    let select = "SELECT v + extra FROM t, u WHERE id = $1";
    set_up(&trial.admin, &group(&server.url(), "", select)).await;
    for index in 0..3 {
        let config = trial.cluster[index].config().replace(SELECT, select);
        trial.cluster.stop(index, PATIENCE).await;
        trial.cluster.configure(index, config);
        trial.cluster.restart(index).await;
        let (node, key) = (&trial.cluster[index], trial.cluster.key_owned_by(index, "").await);
        trial.admin.run(&format!("INSERT INTO t VALUES ({key}, 0) ON CONFLICT DO NOTHING"));
        for extra in [10 + index, 20 + index] {
            trial.admin.run(&format!("UPDATE u SET extra = {extra}"));
            poll_until(PATIENCE, "the new value", async || node.send(get_key(&key)).await.text() == extra.to_string())
                .await;
        }
    }
    wait_until_cached(&trial.nodes(&[0, 1, 2]), "22").await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn restart_and_failover_of_the_database_leave_no_old_value() {
    let (first, second) = (free_address(), free_address());
    let mut primary = PostgresServer::start_primary(first);
    let url = format!("postgres://larder@{first},{second}/postgres");
    let mut trial = Trial::start(&primary, &url).await;
    primary.stop();
    primary.restart();
    trial.admin = primary.admin();
    let value = trial.write();
    wait_until_cached(&trial.nodes(&[0, 1, 2]), &value).await;

    // The failover loses a commit that has been cached.
    let mut standby = primary.start_standby(second);
    standby.stop();
    let lost = trial.write();
    wait_until_cached(&trial.nodes(&[0, 1, 2]), &lost).await;
    primary.stop();
    standby.restart();
    standby.admin().run("SELECT pg_promote()");
    wait_until_cached(&trial.nodes(&[0, 1, 2]), &value).await;
}
