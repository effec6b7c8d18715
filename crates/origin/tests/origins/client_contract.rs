//! What every origin owes to its server and to its callers. A new origin gets a line at the end of this file.
//!
//! 1. It does not harm the server: its connections are bounded, and it obeys a request for a pause.
//! 2. A key's result does not depend on the other keys of its batch.
//! 3. No connection or open file outlives what it points to.

use std::{
    any::Any,
    fs,
    net::SocketAddr,
    os::unix::fs::symlink,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use larder_core::{Found, Loader, Store, Value, internal::OriginScope, peer::Condition, testing::loader::SECRET};
use larder_net::CONNECTION_AGE_MAX;
use larder_origin::{
    DirectoryOrigin, HttpConfig, HttpOrigin, ObjectConfig, ObjectOrigin, PostgresConfig, PostgresOrigin, RedisConfig,
    RedisOrigin, SqliteConfig, SqliteOrigin,
};
use larder_testkit::{
    clock::skip_time,
    proxy::Proxy,
    servers::{RedisServer, Server as _, postgres::PostgresServer},
};

use crate::{
    behind::TIMEOUT,
    loads::load,
    mock_server::{MockResponse, Server},
    spellings::start,
};

/// The data before and after a move. Each of the [`keys`] has this value.
const VALUES: [&str; 2] = ["old", "new"];

const GROUPS: usize = 4;

const KEYS: usize = 20;

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("k{number}"))
}

/// Two installations, of which a name leads to the first. The key `slow` never loads, if the server can do that.
struct Deployment<O> {
    open: Box<dyn Fn() -> O>,
    name: Name,
    _installations: Box<dyn Any>,
}

enum Name {
    Address { proxy: Proxy, next: SocketAddr, connections_max: usize },
    Path { switch: Box<dyn Fn()> },
}

impl<O: Loader + Store> Deployment<O> {
    async fn at_address(
        [old, next]: [SocketAddr; 2],
        servers: impl Any,
        connections_max: usize,
        open: impl Fn(SocketAddr) -> O + 'static,
    ) -> Self {
        let proxy = Proxy::before(old).await;
        let address = proxy.address;
        let name = Name::Address { proxy, next, connections_max };
        Self { open: Box::new(move || open(address)), name, _installations: Box::new(servers) }
    }

    /// `switch` gets the path of the new data and the path that the origin uses.
    fn at_path(create: fn(&Path, &str), switch: fn(&Path, &Path), open: fn(&Path) -> O) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [old, new, used] = ["old", "new", "used"].map(|name| dir.path().join(name));
        create(&old, VALUES[0]);
        create(&new, VALUES[1]);
        switch(&old, &used);
        let target = used.clone();
        let name = Name::Path { switch: Box::new(move || switch(&new, &target)) };
        Self { open: Box::new(move || open(&used)), name, _installations: Box::new(dir) }
    }

    async fn assert_all_load(origins: &[O], expected: &'static str) {
        for loaded in join_all(origins.iter().flat_map(|origin| keys().map(|key| load(origin, key)))).await {
            let Found::Value(value) = loaded.unwrap().found else { panic!("a key is missing") };
            assert_eq!(str::from_utf8(&value), Ok(expected));
        }
    }

    async fn groups_take_a_bounded_number_of_connections(self) {
        let origins = [(); GROUPS].map(|()| (self.open)());
        let node = OriginScope::default();
        origins.iter().for_each(|origin| origin.attach_loader(&node));
        Self::assert_all_load(&origins, VALUES[0]).await;
        if let Name::Address { proxy, connections_max, .. } = &self.name {
            let open = proxy.open_connections().await;
            assert!(open <= *connections_max, "{open} connections");
        }
    }

    async fn slow_key_fails_no_other(self) {
        let nodes = start(None, &self.open).await;
        let keys = Vec::from_iter(keys().chain(["slow".to_owned()]));
        let answers = nodes[0].group.get_many(&keys, Duration::from_secs(6)).await.unwrap();
        for answer in answers.into_iter().take(KEYS) {
            assert_eq!(answer.unwrap().value.as_deref(), Some(VALUES[0].as_bytes()));
        }
    }

    async fn first_load_after_a_move_reads_the_new_data(self) {
        let origins = [(self.open)()];
        Self::assert_all_load(&origins, VALUES[0]).await;
        match &self.name {
            Name::Address { proxy, next, .. } => {
                proxy.redirect(*next).await;
                skip_time(CONNECTION_AGE_MAX).await;
            }
            Name::Path { switch } => switch(),
        }
        Self::assert_all_load(&origins, VALUES[1]).await;
    }
}

/// Only HTTP has a way to ask for a pause.
async fn assert_pause_stops_all_requests<O: Loader + Store>(open: fn(SocketAddr) -> O) {
    for status in ["429 Too Many Requests", "500 Internal Server Error", "403 Forbidden"] {
        let server = Server::start(move |_| MockResponse::new(&format!("{status}\r\nRetry-After: 60"), "")).await;
        let nodes = start(None, || open(server.addr())).await;
        for key in keys() {
            nodes[0].group.put(&key, Value::from("v"), None, Condition::Always, TIMEOUT).await.unwrap_err();
            nodes[0].group.get(&key, TIMEOUT).await.unwrap_err();
        }
        assert_eq!(server.requests().len(), nodes.len(), "{status}");
    }
}

#[tokio::test]
async fn pause_that_a_write_is_asked_for_stops_loads_and_writes() {
    assert_pause_stops_all_requests(open_http).await;
    assert_pause_stops_all_requests(open_webdav).await;
}

/// The get and the put are each refused twice.
async fn assert_requests_wait_out_pauses<O: Loader + Store>(open: fn(SocketAddr) -> O) {
    let requests = AtomicUsize::new(0);
    let server = Server::start(move |_| match requests.fetch_add(1, Ordering::Relaxed) {
        0 | 1 | 3 | 4 => MockResponse::new("429 Too Many Requests\r\nRetry-After: 0", ""),
        _ => MockResponse::new("200 OK", "v"),
    })
    .await;
    let nodes = start(None, || open(server.addr())).await;
    assert_eq!(nodes[0].get("k").await.as_deref(), Some("v"));
    nodes[0].group.put("k", Value::from("v"), None, Condition::Always, TIMEOUT).await.unwrap();
    assert_eq!(server.requests().iter().filter(|request| request.method() == "PUT").count(), 3);
}

#[tokio::test]
async fn refused_loads_and_writes_are_repeated_after_the_pause() {
    assert_requests_wait_out_pauses(open_http).await;
    assert_requests_wait_out_pauses(open_webdav).await;
}

async fn postgres() -> Deployment<PostgresOrigin> {
    let servers = VALUES.map(|value| {
        let server = PostgresServer::start_with_tcp(&[], &[]);
        server.admin().run(&format!(
            "ALTER USER larder PASSWORD 'jam';
             CREATE TABLE rows AS SELECT 'k' || generate_series(0, {KEYS}) AS k UNION SELECT 'slow';
             CREATE VIEW t AS SELECT k, CASE k WHEN 'slow' THEN pg_sleep(600)::text ELSE '{value}' END AS v FROM rows"
        ));
        server
    });
    Deployment::at_address(servers.each_ref().map(PostgresServer::address), servers, 10, |address| {
        let config = PostgresConfig::new(format!("postgres://larder:jam@{address}/postgres"), SELECT);
        PostgresOrigin::new(config.select_many("SELECT k, v FROM t WHERE k = ANY($1)")).unwrap()
    })
    .await
}

const SELECT: &str = "SELECT v FROM t WHERE k = $1";

async fn redis() -> Deployment<RedisOrigin> {
    let servers = VALUES.map(|value| {
        let server = RedisServer::with_password(&[]);
        keys().for_each(|key| server.exec(&format!("SET {key} {value}")));
        server
    });
    Deployment::at_address(servers.each_ref().map(RedisServer::address), servers, GROUPS, |address| {
        RedisOrigin::new(RedisConfig::new(format!("redis://:{SECRET}@{address}"))).unwrap()
    })
    .await
}

/// Each request in flight needs a connection, and a group limits those.
async fn over_http<O: Loader + Store>(open: fn(SocketAddr) -> O) -> Deployment<O> {
    let serve = |value| {
        Server::start(move |request| match request.target() {
            "/slow" => MockResponse::Hang(Vec::new()),
            _ => MockResponse::new("200 OK", value),
        })
    };
    let servers = [serve(VALUES[0]).await, serve(VALUES[1]).await];
    Deployment::at_address(servers.each_ref().map(Server::addr), servers, GROUPS * KEYS, open).await
}

fn open_http(address: SocketAddr) -> HttpOrigin {
    HttpOrigin::new(HttpConfig::new(format!("http://{address}/{{key}}"))).unwrap()
}

fn open_webdav(address: SocketAddr) -> ObjectOrigin {
    ObjectOrigin::open(ObjectConfig::new(format!("http://{address}/"))).unwrap()
}

fn sqlite(switch: fn(&Path, &Path)) -> Deployment<SqliteOrigin> {
    let create = |path: &Path, value: &str| {
        let rows = Vec::from_iter(keys().map(|key| format!("('{key}', '{value}')"))).join(",");
        let endless = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c";
        let schema = format!(
            "PRAGMA journal_mode = WAL; CREATE TABLE rows (k TEXT PRIMARY KEY, v TEXT);
             INSERT INTO rows VALUES ('slow', ''), {rows};
             CREATE VIEW t AS SELECT k, CASE k WHEN 'slow' THEN ({endless}) ELSE v END AS v FROM rows"
        );
        rusqlite::Connection::open(path).unwrap().execute_batch(&schema).unwrap();
    };
    Deployment::at_path(create, switch, |path| {
        let many = "SELECT asked.value, v FROM json_each($1) AS asked JOIN t ON k = asked.value";
        SqliteOrigin::open(SqliteConfig::new(path.to_str().unwrap(), SELECT).select_many(many)).unwrap()
    })
}

fn files<O: Loader + Store>(open: fn(&Path) -> O) -> Deployment<O> {
    let create = |path: &Path, value: &str| {
        fs::create_dir(path).unwrap();
        keys().for_each(|key| fs::write(path.join(key), value).unwrap());
    };
    Deployment::at_path(create, link, open)
}

fn open_file_store(path: &Path) -> ObjectOrigin {
    ObjectOrigin::open(ObjectConfig::new(format!("file://{}", path.display()))).unwrap()
}

fn link(from: &Path, to: &Path) {
    symlink(from, to.with_extension("next")).unwrap();
    rename(&to.with_extension("next"), to);
}

fn rename(from: &Path, to: &Path) {
    fs::rename(from, to).unwrap();
}

fn copy(from: &Path, to: &Path) {
    fs::copy(from, to).unwrap();
}

macro_rules! client_contract {
    ($(#[$attribute:meta])* $name:ident, $deployment:expr) => {
        mod $name {
            use super::*;

            #[tokio::test]
            $(#[$attribute])*
            async fn groups_take_a_bounded_number_of_connections() {
                $deployment.groups_take_a_bounded_number_of_connections().await;
            }

            #[tokio::test]
            $(#[$attribute])*
            async fn slow_key_fails_no_other() {
                $deployment.slow_key_fails_no_other().await;
            }

            #[tokio::test]
            $(#[$attribute])*
            async fn first_load_after_a_move_reads_the_new_data() {
                $deployment.first_load_after_a_move_reads_the_new_data().await;
            }
        }
    };
}

client_contract!(
    #[ignore = "needs postgres"]
    of_postgres,
    postgres().await
);
client_contract!(
    #[ignore = "needs redis"]
    of_redis,
    redis().await
);
client_contract!(of_http, over_http(open_http).await);
client_contract!(of_object_store, over_http(open_webdav).await);
client_contract!(of_copied_sqlite, sqlite(copy));
client_contract!(of_renamed_sqlite, sqlite(rename));
client_contract!(of_directory, files(|path| DirectoryOrigin::open(path).unwrap()));
client_contract!(of_file_store, files(open_file_store));
