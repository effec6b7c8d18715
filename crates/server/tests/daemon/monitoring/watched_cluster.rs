//! Three daemons with certificates, fixed addresses and a group for each kind of fault.

use std::{net::SocketAddr, path::Path, sync::Arc};

use futures_util::future::join_all;
use larder_testkit::{
    http::{client::GROUP, origin::Origin},
    loopback::ReservedPort,
    servers::{RedisServer, Server},
};
use tempfile::TempDir;

use super::run;
use crate::{
    process::{Daemon, larder},
    support::{redis_client::RedisClient, sink::Sink},
};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// The groups, sorted. The first writes behind.
pub(super) const GROUPS: [&str; 5] = [GROUP, "pages", "reports", "sessions", "users"];

pub(super) struct WatchedCluster {
    pub(super) nodes: Vec<Daemon>,
    /// The origin of `pages` and `users`.
    pub(super) origin: Origin,
    /// The origin of `reports`, whose budget is one load per node.
    pub(super) scarce_origin: Origin,
    /// The origin of the write-behind group.
    pub(super) sink: Arc<Sink>,
    /// The origin of `sessions`, which follows its changes.
    pub(super) redis: RedisServer,
    peer_ports: [ReservedPort; 3],
    admin_ports: [ReservedPort; 3],
    /// The `[security]` table and Prometheus's token.
    security: String,
    dir: TempDir,
}

impl WatchedCluster {
    pub(super) async fn start() -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            origin: Origin::start().await,
            scarce_origin: Origin::start().await,
            sink: Sink::start().await,
            redis: RedisServer::start(),
            peer_ports: NAMES.map(|_| ReservedPort::reserve()),
            admin_ports: NAMES.map(|_| ReservedPort::reserve()),
            security: String::new(),
            dir: tempfile::tempdir().unwrap(),
        };
        cluster.cert("ca");
        // `insecure` lets the test's own clients do without TLS. Prometheus and the nodes use it.
        cluster.security =
            cluster.issue_certificate("1y") + "insecure = true\n" + &cluster.cert("token prometheus --may metrics");
        let configs = [0, 1, 2].map(|index| cluster.config(index, &NAMES));
        cluster.nodes = join_all(configs.iter().map(|it| Daemon::start_with_flags(it, &["--first-start"]))).await;
        // A command has no series until it is used.
        assert_eq!(RedisClient::connect(&cluster.nodes[0]).await.call("PING").await, "+PONG");
        cluster
    }

    /// Returns the directory of the certificates and the token.
    pub(super) fn secrets(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn scrape_targets(&self) -> Vec<(&'static str, SocketAddr)> {
        NAMES.into_iter().zip(self.admin_ports.iter().map(ReservedPort::address)).collect()
    }

    /// Replaces the certificate that all nodes share. Returns the lines for their configuration.
    pub(super) fn issue_certificate(&self, life: &str) -> String {
        self.cert(&format!("node node --host 127.0.0.1 --valid-for {life}"))
    }

    /// Reloads one node with the given member list.
    pub(super) async fn set_members(&self, index: usize, members: &[&str]) {
        self.nodes[index].rewrite_config(&self.config(index, members));
        let response = self.nodes[index].post_admin("/v1/reload").await;
        assert_eq!(response.status, 200, "{response:?}");
    }

    pub(super) async fn restart(&mut self, index: usize) {
        self.nodes[index] = Daemon::start(&self.config(index, &NAMES)).await;
    }

    /// Returns whether any node has logged that it cannot reach `member`.
    pub(super) fn has_logged_unreachable(&self, member: &str) -> bool {
        self.nodes.iter().any(|node| node.stderr().contains(&format!("a member can't be reached peer={member}")))
    }

    fn cert(&self, arguments: &str) -> String {
        run(larder().arg("cert").args(arguments.split(' ')).current_dir(&self.dir))
    }

    fn config(&self, index: usize, members: &[&str]) -> String {
        let (name, peer, admin) = (NAMES[index], self.peer_ports[index].address(), self.admin_ports[index].address());
        let listed = NAMES.iter().zip(&self.peer_ports).filter(|(name, _)| members.contains(name));
        let members: Vec<String> = listed.map(|(name, port)| format!("{name}={}", port.address())).collect();
        let origin = |origin: &Origin| format!("origin = {{ kind = 'http', url = '{}{{key}}' }}", origin.url());
        // The long timeouts keep a hanging origin from also counting as a failing one.
        format!(
            "[node]\nname = '{name}'\nlisten = '127.0.0.1:0'\npeer = '{peer}'\nadmin = '{admin}'\n\
             data_dir = {data:?}\ndrain_timeout = '5m'\nworkers = 1\n\
             [cluster]\ndiscovery = 'static'\nmembers = {members:?}\n\
             [redis]\nlisten = '127.0.0.1:0'\ngroups = ['sessions']\n\
             [groups.pages]\n{plentiful}\n\
             [groups.users]\n{plentiful}\n\
             [groups.reports]\norigin_budget = 3\nhard_timeout = '5m'\n{scarce}\n\
             [groups.sessions.origin]\nkind = 'redis'\nurl = '{redis}'\nlisten = true\n\
             {behind}{security}",
            redis = self.redis.url(),
            data = self.dir.path().join(name),
            plentiful = origin(&self.origin),
            scarce = origin(&self.scarce_origin),
            behind = self.sink.group("write_delay = '100ms'\nhard_timeout = '5m'"),
            security = self.security,
        )
    }
}
