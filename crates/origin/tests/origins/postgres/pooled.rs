//! Tests the origin behind a real PgBouncer in transaction pooling mode.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    thread,
};

use futures_util::future::{join, join_all, try_join_all};
use larder_core::{
    Found, Loaded, Store, UpdateError,
    testing::store::{delete, put},
};
use larder_origin::{PostgresConfig, PostgresOrigin};
use larder_testkit::{
    child::KillOnDrop,
    loopback::free_address,
    servers::postgres::{PostgresServer, user},
};
use tokio_postgres::NoTls;

use super::origin_on_node;
use crate::postgres::{FENCED_DELETE, FENCED_UPSERT, FENCED_UPSERT_MANY, SELECT_WRITTEN, key, load, load_many, value};

/// The number of server connections that the pooler rotates through.
const SERVER_CONNECTIONS: usize = 3;

/// PgBouncer's default pool size.
pub(crate) const DEFAULT_POOL_SIZE: usize = 20;

/// PgBouncer's location on Debian, which is not in every user's `PATH`.
const DEBIAN_PATH: &str = "/usr/sbin/pgbouncer";

/// The log message that signals readiness.
const READY: &str = "process up";

/// A PgBouncer process, killed on drop.
pub(crate) struct PgBouncer {
    _child: KillOnDrop,
    pub(crate) address: SocketAddr,
}

impl PgBouncer {
    /// Starts a pooler that rotates through `connections` connections to `server`.
    pub(crate) fn start(server: &PostgresServer, connections: usize) -> Self {
        Self::in_mode("transaction", server, connections)
    }

    pub(crate) fn in_mode(mode: &str, server: &PostgresServer, connections: usize) -> Self {
        let address = free_address();
        let config = format!(
            "[databases]
             postgres = host={} port=5432 dbname=postgres user=larder
             [pgbouncer]
             listen_addr = {}
             listen_port = {}
             unix_socket_dir =
             auth_type = any
             pool_mode = {mode}
             server_round_robin = 1
             default_pool_size = {connections}",
            server.folder().display(),
            address.ip(),
            address.port(),
        );
        let file = server.folder().join("pgbouncer.ini");
        fs::write(&file, config.lines().map(str::trim_start).collect::<Vec<_>>().join("\n")).unwrap();
        let mut command = Command::new(if Path::new(DEBIAN_PATH).exists() { DEBIAN_PATH } else { "pgbouncer" });
        command.arg(file).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        // PgBouncer refuses to run as root.
        if let Some((user, group)) = user() {
            command.uid(user).gid(group);
        }
        let mut child = command.spawn().expect("pgbouncer can be started");
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.contains(READY)), "pgbouncer ended");
        thread::spawn(move || lines.for_each(drop));
        Self { _child: KillOnDrop(child), address }
    }

    pub(crate) fn url(&self) -> String {
        format!("postgres://larder@{}/postgres", self.address)
    }
}

/// A server behind a pooler with a fully opened pool, so that consecutive transactions use different sessions.
pub(crate) struct PooledServer {
    pub(crate) pooler: PgBouncer,
    pub(crate) server: PostgresServer,
}

impl PooledServer {
    pub(crate) async fn start(tables: &str) -> Self {
        let server = PostgresServer::start();
        server.admin().run(tables);
        let pooler = Self { pooler: PgBouncer::start(&server, SERVER_CONNECTIONS), server };
        pooler.run_on_all_sessions("SELECT 1").await;
        pooler
    }

    pub(crate) fn url(&self) -> String {
        self.pooler.url()
    }

    fn origin(&self, configure: impl FnOnce(PostgresConfig) -> PostgresConfig) -> PostgresOrigin {
        origin_on_node(configure(PostgresConfig::new(self.url(), SELECT_WRITTEN)))
    }

    /// Runs `sql` on every server connection in the pool.
    async fn run_on_all_sessions(&self, sql: &str) {
        let clients = (0..SERVER_CONNECTIONS).map(async |_| {
            let (client, driver) = tokio_postgres::connect(&self.url(), NoTls).await?;
            tokio::spawn(driver);
            client.batch_execute("BEGIN").await?;
            Ok::<_, tokio_postgres::Error>(client)
        });
        // Each client holds a server connection until its transaction ends.
        let clients = try_join_all(clients).await.unwrap();
        let sql = format!("{sql}; COMMIT");
        try_join_all(clients.iter().map(|client| client.batch_execute(&sql))).await.unwrap();
    }
}

const TABLES: &str = "CREATE TABLE written (key bytea PRIMARY KEY, value bytea, version text);
    INSERT INTO written SELECT convert_to('k' || at, 'UTF8'), convert_to('v' || at, 'UTF8'), '' FROM generate_series(0, 9) AS at";

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn loads_succeed_on_any_pooled_session() {
    let pooler = PooledServer::start(TABLES).await;
    // Simulate several nodes.
    let many = "SELECT key, value FROM written WHERE key = ANY($1)";
    let nodes = [(); 3].map(|()| pooler.origin(|config| config.connections_max(5).select_many(many)));
    for origin in &nodes {
        assert!(origin.check().await.unwrap());
    }
    for round in 0..20 {
        let index = round % 10;
        let loads = nodes.iter().flat_map(|origin| [origin; 4]).map(|origin| load(origin, format!("k{index}")));
        for loaded in join_all(loads).await {
            assert_eq!(loaded.unwrap(), Loaded::value(format!("v{index}")));
        }
        let found = load_many(&nodes[round % 3], &["k1", "no such", "k2"]).await;
        assert_eq!(found, [value("v1"), Found::Nothing, value("v2")]);
    }
}

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn writes_succeed_on_any_pooled_session() {
    let pooler = PooledServer::start(TABLES).await;
    let origin =
        pooler.origin(|config| config.upsert(FENCED_UPSERT).delete(FENCED_DELETE).upsert_many(FENCED_UPSERT_MANY));
    for round in 1..20 {
        origin.update(put(&key("k0"), "single", round)).await.unwrap();
        let batch = (1..9).map(|index| put(&key(format!("k{index}")), "in a batch", round)).collect();
        assert!(origin.update_many(batch).await.iter().all(Result::is_ok));
        origin.update(delete(&key("k9"), round)).await.unwrap();
    }
    let result = origin.update(put(&key("k0"), "late", 1)).await;
    assert!(matches!(result, Err(UpdateError::Conflict)), "{result:?}");
    assert_eq!(load_many(&origin, &["k0", "k8", "k9"]).await, [value("single"), value("in a batch"), Found::Nothing]);
}

/// Behind a pooler, statements are prepared in a transaction. If preparing times out and reconnecting fails, that
/// transaction stays open, and a write inside it would never commit.
#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn write_after_an_interrupted_prepare_is_committed() {
    let pooler = PooledServer::start("CREATE TABLE numbered (key int PRIMARY KEY, value text)").await;
    let config = PostgresConfig::new(pooler.url(), "SELECT value FROM numbered WHERE key = $1")
        .upsert("INSERT INTO numbered VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value");
    let origin = origin_on_node(config);
    assert!(origin.check().await.unwrap());
    let admin = pooler.server.admin();
    admin.run("BEGIN; LOCK TABLE numbered IN ACCESS EXCLUSIVE MODE");
    // The non-numeric key makes the origin prepare its statements again, which blocks on the lock.
    let batch = vec![put(&key("no number"), "v", 1), put(&key("1"), "v", 1)];
    let (loaded, results) = join(load(&origin, "no number"), origin.update_many(batch)).await;
    assert!(loaded.is_err(), "the load must fail while the column type is unknown");
    assert!(results.iter().all(|results| matches!(results, Err(UpdateError::Unreached(_)))), "{results:?}");
    admin.run("COMMIT");
    origin.update(put(&key("2"), "kept", 1)).await.unwrap();
    assert_eq!(admin.run_with("SELECT FROM numbered WHERE value = $1", vec![Box::new("kept")]), 1);
}

/// Other clients can leave prepared statements in the pooler's sessions, under the names that we would use.
#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn leftover_statement_names_do_not_prevent_startup() {
    let pooler = PooledServer::start(TABLES).await;
    let leftovers: Vec<String> = (0..100).map(|index| format!("PREPARE s{index} AS SELECT 'of another'")).collect();
    pooler.run_on_all_sessions(&leftovers.join("; ")).await;
    let origin = pooler.origin(|config| config.upsert(FENCED_UPSERT).delete(FENCED_DELETE));
    assert!(origin.check().await.unwrap());
    for index in 0..10 {
        assert_eq!(load(&origin, format!("k{index}")).await.unwrap(), Loaded::value(format!("v{index}")));
    }
    origin.update(put(&key("k0"), "w", 1)).await.unwrap();
}

/// Looking up a custom type runs additional prepared statements.
#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn extension_and_domain_types_work_behind_a_pooler() {
    let tables = "CREATE EXTENSION citext; CREATE DOMAIN name AS text CHECK (value <> '');
        CREATE TABLE people (id citext PRIMARY KEY, name name);
        INSERT INTO people VALUES ('ada', 'Ada'), ('bo', 'Bo')";
    let pooler = PooledServer::start(tables).await;
    let config = PostgresConfig::new(pooler.url(), "SELECT id FROM people WHERE id = $1")
        .select_many("SELECT id, name FROM people WHERE id = ANY($1)")
        .upsert("INSERT INTO people VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET name = excluded.name");
    let origin = PostgresOrigin::new(config).unwrap();
    for _ in 0..10 {
        assert!(
            join_all((0..5).map(|_| load(&origin, "ADA")))
                .await
                .iter()
                .all(|it| *it.as_ref().unwrap() == Loaded::value("ada"))
        );
        assert_eq!(load_many(&origin, &["ada", "bo"]).await, [value("Ada"), value("Bo")]);
        origin.update(put(&key("bo"), "Bo", 1)).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn invalid_statement_is_reported_behind_a_pooler() {
    let pooler = PooledServer::start(TABLES).await;
    let misconfigured =
        pooler.origin(|config| config.upsert("INSERT INTO writen VALUES ($1, $2)").delete(FENCED_DELETE));
    for _ in 0..SERVER_CONNECTIONS + 1 {
        let error = misconfigured.check().await.unwrap_err();
        assert_eq!(error.setting(), "upsert");
        assert!(error.message().contains("relation \"writen\" does not exist"), "{error}");
    }
    // The failed checks must not leave transactions open.
    assert_eq!(load(&pooler.origin(|config| config), "k1").await.unwrap(), Loaded::value("v1"));
}

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn startup_parameter_rejected_by_the_pooler_is_reported() {
    let pooler = PooledServer::start(TABLES).await;
    let url = format!("{}?options=-cgeqo=off", pooler.url());
    let error = PostgresOrigin::new(PostgresConfig::new(url, SELECT_WRITTEN)).unwrap().check().await.unwrap_err();
    assert!(error.setting() == "url" && error.message().contains("startup parameter: options"), "{error}");
}
