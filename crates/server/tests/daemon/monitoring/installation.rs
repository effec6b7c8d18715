//! What Prometheus watches: three daemons with certificates, and an origin for each kind of fault.

use std::{net::SocketAddr, path::Path, sync::Arc};

use larder_testkit::{
    daemon::larder,
    http::{client::GROUP, origin::Origin},
    servers::{RedisServer, Server, postgres::PostgresServer},
};
use tempfile::TempDir;

use super::run;
use crate::{
    cluster::{Cluster, TransportKind},
    gossip::NAMES,
    support::{redis_client::RedisClient, sink::Sink},
};

/// The groups, sorted. The first writes behind.
pub(super) const GROUPS: [&str; 8] = [GROUP, "kept", "pages", "reports", "rows", "sessions", "site", "users"];

pub(super) struct Installation {
    pub(super) nodes: Cluster,
    /// The origin of `pages` and `users`.
    pub(super) origin: Origin,
    /// The origin of `reports`, whose budget is one load per node.
    pub(super) scarce_origin: Origin,
    /// The origin of the write-behind group.
    pub(super) sink: Arc<Sink>,
    /// The origin of `sessions`, which follows its changes.
    pub(super) redis: RedisServer,
    /// The origin of `rows`, which follows its query.
    pub(super) postgres: PostgresServer,
    dir: TempDir,
}

impl Installation {
    pub(super) async fn start() -> Self {
        let (origin, scarce_origin, sink) = (Origin::start().await, Origin::start().await, Sink::start().await);
        let (redis, dir) = (RedisServer::start(), tempfile::tempdir().unwrap());
        let postgres = PostgresServer::start_logical();
        postgres.admin().run("CREATE TABLE t (k int PRIMARY KEY); CREATE PUBLICATION larder FOR TABLE t");
        let loads_from = |origin: &Origin| format!("origin = {{ kind = 'http', url = '{}{{key}}' }}", origin.url());
        cert(&dir, "ca");
        // The long timeouts keep a hanging origin from also counting as a failing one. `insecure` lets the test's own
        // clients do without TLS. Prometheus and the nodes use it.
        let tables = format!(
            "[redis]\nlisten = '127.0.0.1:0'\ngroups = ['sessions']\n\
             [proxy]\nlisten = '127.0.0.1:0'\nupstream = '{upstream}'\ngroup = 'site'\n[groups.site]\n\
             [groups.kept]\ncopies = 2\ncapacity = '512KiB'\n\
             [groups.pages]\n{plentiful}\n\
             [groups.users]\n{plentiful}\n\
             [groups.reports]\norigin_budget = 3\nhard_timeout = '5m'\n{scarce}\n\
             [groups.sessions.origin]\nkind = 'redis'\nurl = '{redis}'\nlisten = true\n\
             [groups.rows.origin]\nkind = 'postgres'\nurl = '{postgres}'\nselect = 'SELECT k FROM t WHERE k = $1'\nfollow = true\n\
             {behind}{security}insecure = true\n{token}",
            redis = redis.url(),
            postgres = postgres.url(),
            upstream = Origin::start().await.url(),
            plentiful = loads_from(&origin),
            scarce = loads_from(&scarce_origin),
            behind = sink.group("write_delay = '100ms'\nhard_timeout = '5m'"),
            security = issue_certificate(&dir, "1y"),
            token = cert(&dir, "token prometheus --may metrics"),
        );
        let node = "drain_timeout = '5m'\nworkers = 1\n";
        let nodes = Cluster::configure_static(TransportKind::Grpc, &["abc"; 3], node, &tables, Some(dir.path()));
        let nodes = nodes.launch(&["--first-start"]).await;
        // A command has no series until it is used.
        RedisClient::connect(&nodes[0]).await.assert_replies(&[("PING", "+PONG"), ("LPUSH a b", "-ERR")]).await;
        Self { nodes, origin, scarce_origin, sink, redis, postgres, dir }
    }

    /// Returns the directory of the certificates and the token.
    pub(super) fn secrets(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn scrape_targets(&self) -> Vec<(&'static str, SocketAddr)> {
        NAMES.into_iter().zip(self.nodes.iter().map(|node| node.admin_address)).collect()
    }

    /// Reloads one node with the given member list, one letter per member.
    pub(super) async fn set_members(&mut self, index: usize, list: &str) {
        self.nodes.set_member_list(index, list);
        let response = self.nodes[index].post_admin("/v1/reload").await;
        assert_eq!(response.status, 200, "{response:?}");
    }

    /// Returns whether any node has logged that it cannot reach `member`.
    pub(super) fn has_logged_unreachable(&self, member: &str) -> bool {
        self.nodes.iter().any(|node| node.stderr().contains(&format!("a member can't be reached peer={member}")))
    }
}

/// Replaces the certificate that all nodes share. Returns the lines for their configuration.
pub(super) fn issue_certificate(dir: impl AsRef<Path>, life: &str) -> String {
    cert(dir, &format!("node node --host 127.0.0.1 --valid-for {life}"))
}

fn cert(dir: impl AsRef<Path>, arguments: &str) -> String {
    run(larder().arg("cert").args(arguments.split(' ')).current_dir(dir))
}
