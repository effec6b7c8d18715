//! The origin behind a real PgBouncer that lends its connections for a transaction each.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
};

use futures_util::future::{join, join_all, try_join_all};
use larder_core::{
    Found, Loaded, Store, UpdateError, testing::needs::needs, testing::store::delete, testing::store::put,
};
use larder_origin::{PostgresConfig, PostgresOrigin};
use tokio_postgres::NoTls;

use crate::{
    FENCED_DELETE, FENCED_UPSERT, FENCED_UPSERT_MANY, SELECT_WRITTEN, key, load, load_many,
    server::{Server, free_address, user},
    value,
};

/// The connections to the server that it hands out in turn.
const SERVER_CONNECTIONS: usize = 3;

/// As many as it has unless it is told otherwise.
pub(crate) const DEFAULT_POOL_SIZE: usize = 20;

/// Where Debian has it, which is not in everybody's `PATH`.
const DEBIAN_PATH: &str = "/usr/sbin/pgbouncer";

/// What it says once it takes connections.
const READY: &str = "process up";

/// A PgBouncer. It is ended when this is dropped.
pub(crate) struct PgBouncer {
    child: Child,
    pub(crate) address: SocketAddr,
}

impl PgBouncer {
    /// One that has so many connections to a server, and hands them out in turn.
    pub(crate) fn start(server: &Server, connections: usize) -> Self {
        let address = free_address();
        let config = format!(
            "[databases]
             postgres = host={} port=5432 dbname=postgres user=larder
             [pgbouncer]
             listen_addr = {}
             listen_port = {}
             unix_socket_dir =
             auth_type = any
             pool_mode = transaction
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
        // As root it doesn't run.
        if let Some((user, group)) = user() {
            command.uid(user).gid(group);
        }
        let mut child = command.spawn().expect("pgbouncer can be started");
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.contains(READY)), "pgbouncer ended");
        thread::spawn(move || lines.for_each(drop));
        Self { child, address }
    }

    pub(crate) fn url(&self) -> String {
        format!("postgres://larder@{}/postgres", self.address)
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ended = self.child.kill();
        self.child.wait().unwrap();
    }
}

/// A server behind a pooler that has all of its connections to it: no two transactions of a client that follow each other have the
/// same.
pub(crate) struct PooledServer {
    pub(crate) pooler: PgBouncer,
    pub(crate) server: Server,
}

impl PooledServer {
    pub(crate) async fn start(tables: &str) -> Self {
        let server = Server::start();
        server.admin().run(tables);
        let pooler = Self { pooler: PgBouncer::start(&server, SERVER_CONNECTIONS), server };
        pooler.run_on_all_sessions("SELECT 1").await;
        pooler
    }

    pub(crate) fn url(&self) -> String {
        self.pooler.url()
    }

    fn origin(&self, configure: impl FnOnce(PostgresConfig) -> PostgresConfig) -> PostgresOrigin {
        PostgresOrigin::new(configure(PostgresConfig::new(self.url(), SELECT_WRITTEN))).unwrap()
    }

    /// Runs statements on each of its connections to the server.
    async fn run_on_all_sessions(&self, sql: &str) {
        let clients = (0..SERVER_CONNECTIONS).map(async |_| {
            let (client, driver) = tokio_postgres::connect(&self.url(), NoTls).await?;
            tokio::spawn(driver);
            client.batch_execute("BEGIN").await?;
            Ok::<_, tokio_postgres::Error>(client)
        });
        // Each has one of them until its transaction ends.
        let clients = try_join_all(clients).await.unwrap();
        let sql = format!("{sql}; COMMIT");
        try_join_all(clients.iter().map(|client| client.batch_execute(&sql))).await.unwrap();
    }
}

const TABLES: &str = "CREATE TABLE written (key bytea PRIMARY KEY, value bytea, version text);
    INSERT INTO written SELECT convert_to('k' || at, 'UTF8'), convert_to('v' || at, 'UTF8'), '' FROM generate_series(0, 9) AS at";

#[tokio::test]
async fn loads_succeed_on_any_pooled_session() {
    if !needs("pgbouncer") {
        return;
    }
    let pooler = PooledServer::start(TABLES).await;
    // As many nodes ask.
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
async fn writes_succeed_on_any_pooled_session() {
    if !needs("pgbouncer") {
        return;
    }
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

/// Statements are prepared in a transaction there. Where that is broken off and no other connection comes about, the transaction stays open,
/// and what is written in it is never committed.
#[tokio::test]
async fn write_after_an_interrupted_prepare_is_committed() {
    if !needs("pgbouncer") {
        return;
    }
    let pooler = PooledServer::start("CREATE TABLE numbered (key int PRIMARY KEY, value text)").await;
    let config = PostgresConfig::new(pooler.url(), "SELECT value FROM numbered WHERE key = $1")
        .upsert("INSERT INTO numbered VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value");
    let origin = PostgresOrigin::new(config).unwrap();
    assert!(origin.check().await.unwrap());
    let admin = pooler.server.admin();
    admin.run("BEGIN; LOCK TABLE numbered IN ACCESS EXCLUSIVE MODE");
    // Whether the column can have such a key by now is asked, and not answered.
    let batch = vec![put(&key("no number"), "v", 1), put(&key("1"), "v", 1)];
    let (loaded, results) = join(load(&origin, "no number"), origin.update_many(batch)).await;
    assert!(loaded.is_err(), "nobody knows whether there is such a key");
    assert!(results.iter().all(|results| matches!(results, Err(UpdateError::Unreached(_)))), "{results:?}");
    admin.run("COMMIT");
    origin.update(put(&key("2"), "kept", 1)).await.unwrap();
    assert_eq!(admin.run_with("SELECT FROM numbered WHERE value = $1", vec![Box::new("kept")]), 1);
}

/// Statements of other clients stay with the pooler's connections, under the very names that ours would have.
#[tokio::test]
async fn leftover_statement_names_do_not_prevent_startup() {
    if !needs("pgbouncer") {
        return;
    }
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

/// What such a type is has to be asked of the server, with statements too.
#[tokio::test]
async fn extension_and_domain_types_work_behind_a_pooler() {
    if !needs("pgbouncer") {
        return;
    }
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
async fn invalid_statement_is_reported_behind_a_pooler() {
    if !needs("pgbouncer") {
        return;
    }
    let pooler = PooledServer::start(TABLES).await;
    let misconfigured =
        pooler.origin(|config| config.upsert("INSERT INTO writen VALUES ($1, $2)").delete(FENCED_DELETE));
    for _ in 0..SERVER_CONNECTIONS + 1 {
        let error = misconfigured.check().await.unwrap_err();
        assert_eq!(error.setting(), "upsert");
        assert!(error.message().contains("relation \"writen\" does not exist"), "{error}");
    }
    // What was begun there is over.
    assert_eq!(load(&pooler.origin(|config| config), "k1").await.unwrap(), Loaded::value("v1"));
}

#[tokio::test]
async fn startup_parameter_rejected_by_the_pooler_is_reported() {
    if !needs("pgbouncer") {
        return;
    }
    let pooler = PooledServer::start(TABLES).await;
    let url = format!("{}?options=-cgeqo=off", pooler.url());
    let error = PostgresOrigin::new(PostgresConfig::new(url, SELECT_WRITTEN)).unwrap().check().await.unwrap_err();
    assert!(error.setting() == "url" && error.message().contains("startup parameter: options"), "{error}");
}
