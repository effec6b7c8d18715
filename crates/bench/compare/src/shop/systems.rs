//! The shop's database, and each way of caching it.

use std::{path::Path, time::Duration};

use futures_util::future::join_all;
use http::Method;
use larder_testkit::{
    daemon::{Daemon, command_for, write_config},
    http::client::{Connection, get, request},
    loopback::free_address,
    poll::poll_until,
    servers::{
        RedisServer, Server,
        postgres::{LOGICAL_SETTINGS, PostgresServer},
    },
};
use redis::aio::MultiplexedConnection;
use serde::Serialize;
use tokio::time::sleep;
use tokio_postgres::{NoTls, Statement};

use super::cache_aside;

pub(crate) const PRODUCTS: i32 = 2_000;
pub(crate) const CATEGORIES: i32 = 40;
pub(crate) const PAGES: i32 = 3;

/// Each view's name, the form of its keys, and its query.
const VIEWS: [(&str, &str, &str); 2] = [
    (
        "product",
        "{id}",
        "SELECT id, name, cents, qty FROM products JOIN prices ON prices.product = id JOIN stock ON stock.product = id WHERE id = $1",
    ),
    (
        "list",
        "{category}:{page}",
        "SELECT id, name, cents, qty > 0 AS in_stock FROM products JOIN prices ON prices.product = id \
         JOIN stock ON stock.product = id WHERE category = $1 ORDER BY cents, id LIMIT 20 OFFSET 20 * $2",
    ),
];

/// One statement for each kind of [`Write`]. Each returns the categories whose lists it changes, for cache-aside.
const WRITES: [&str; 4] = [
    "UPDATE prices SET cents = $2 FROM products WHERE product = $1 AND id = $1 RETURNING ARRAY[category]",
    "UPDATE stock SET qty = (qty + 19) % 20 + $2 FROM products WHERE product = $1 AND id = $1
     RETURNING ARRAY(SELECT category WHERE qty IN (0, 19))",
    "UPDATE products SET views = views + 1 + $2 WHERE id = $1 RETURNING '{}'::int[]",
    "UPDATE products SET category = $2 FROM products AS was WHERE products.id = $1 AND was.id = $1 RETURNING ARRAY[was.category, $2]",
];

const TRIGGERS: &str = include_str!("triggers.sql");

/// Triggers have no way to wait for their notifications, so a client that wants to read its own writes pauses.
const TRIGGER_PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) enum Kind {
    Uncached,
    Follow,
    Triggers,
    CacheAside,
}

impl Kind {
    /// Counts the lines of code that keep the cache right. The configuration and the queries are not among them.
    pub(crate) fn glue_lines(self) -> usize {
        match self {
            Self::Uncached | Self::Follow => 0,
            Self::Triggers => TRIGGERS.lines().count(),
            Self::CacheAside => {
                let functions = include_str!("cache_aside.rs").lines().skip_while(|line| !line.starts_with("pub"));
                functions.filter(|line| !line.is_empty()).count()
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Write {
    Price(i32),
    Sale,
    /// No page shows this counter.
    View,
    Move(i32),
}

pub(crate) struct Shop {
    pub(crate) kind: Kind,
    nodes: Vec<Daemon>,
    redis: Option<RedisServer>,
    postgres: PostgresServer,
}

impl Shop {
    pub(crate) async fn start(kind: Kind, larder: &Path) -> Self {
        let mut settings = vec!["shared_preload_libraries=pg_stat_statements", "wal_level=replica"];
        settings.extend(LOGICAL_SETTINGS.into_iter().filter(|_| kind == Kind::Follow));
        let postgres = PostgresServer::start_synced(&settings);
        postgres.admin().run(&format!(
            "CREATE EXTENSION pg_stat_statements;
            CREATE TABLE products AS SELECT id, 'product ' || id AS name, 1 + id % {CATEGORIES} AS category, 0 AS views
                FROM generate_series(1, {PRODUCTS}) AS id;
            CREATE TABLE prices AS SELECT id AS product, id * 7919 % 9999 AS cents FROM products;
            CREATE TABLE stock AS SELECT id AS product, id % 20 AS qty FROM products;
            ALTER TABLE products ADD PRIMARY KEY (id); CREATE INDEX ON products (category);
            ALTER TABLE prices ADD PRIMARY KEY (product); ALTER TABLE stock ADD PRIMARY KEY (product); ANALYZE"
        ));
        let nodes = if matches!(kind, Kind::Follow | Kind::Triggers) {
            start_nodes(kind, &postgres, larder).await
        } else {
            Vec::new()
        };
        Self { kind, nodes, redis: (kind == Kind::CacheAside).then(RedisServer::start), postgres }
    }

    pub(crate) async fn client(&self) -> Client {
        let nodes =
            join_all(self.nodes.iter().map(async |node| Connection::open(node.client_address).await.unwrap())).await;
        let mut client =
            Client { kind: self.kind, database: Database::connect(&self.postgres).await, nodes, redis: None };
        if let Some(redis) = &self.redis {
            client.redis =
                Some(redis::Client::open(redis.url()).unwrap().get_multiplexed_async_connection().await.unwrap());
        }
        client
    }

    pub(crate) async fn cpu_seconds(&self) -> f64 {
        let mut sum = 0.0;
        for node in &self.nodes {
            let metrics = node.get_admin("/metrics").await;
            let seconds = metrics.text().lines().find_map(|line| line.strip_prefix("process_cpu_seconds_total "));
            sum += seconds.unwrap().parse::<f64>().unwrap();
        }
        sum
    }
}

async fn start_nodes(kind: Kind, postgres: &PostgresServer, larder: &Path) -> Vec<Daemon> {
    let group = |(name, key, select): (&str, &str, &str)| {
        let feed = if kind == Kind::Follow { "follow = true".to_owned() } else { format!("listen = '{name}'") };
        let url = postgres.url();
        format!(
            "[groups.{name}]\nttl = '1h'\n[groups.{name}.origin]\nkind = 'postgres'\nurl = '{url}'\nkey = '{key}'\nformat = 'rows'\nselect = '{select}'\n{feed}\n"
        )
    };
    let groups = VIEWS.map(group).concat();
    if kind == Kind::Follow {
        let (_dir, path) = write_config(&groups);
        let set_up = command_for(larder).args(["explain", "--sql", "--config", &path]).output().unwrap();
        postgres.admin().run(str::from_utf8(&set_up.stdout).unwrap());
    } else {
        postgres.admin().run(TRIGGERS);
    }
    let peers = ["a", "b", "c"].map(|name| (name, free_address()));
    let members = peers.map(|(name, address)| format!("{name}={address}"));
    let nodes = join_all(peers.map(async |(name, address)| {
        let node =
            format!("[node]\nname = '{name}'\npeer = '{address}'\nlisten = '127.0.0.1:0'\nadmin = '127.0.0.1:0'");
        let config = format!("{node}\n[cluster]\ndiscovery = 'static'\nmembers = {members:?}\n{groups}");
        Daemon::serve(&mut command_for(larder), &config, &[]).ready().await
    }));
    let nodes = nodes.await;
    let sum = async |name| join_all(nodes.iter().map(|node| node.metric(name))).await.into_iter().sum::<u64>();
    let is_ready = async || {
        sum("larder_change_feed_connected").await == 4
            && (kind != Kind::Follow || sum("larder_query_followed").await == 6)
    };
    poll_until(Duration::from_secs(60), "the listeners", is_ready).await;
    nodes
}

pub(crate) struct Database {
    client: tokio_postgres::Client,
    writes: Vec<Statement>,
}

impl Database {
    async fn connect(postgres: &PostgresServer) -> Self {
        let (client, connection) = tokio_postgres::connect(&postgres.url(), NoTls).await.unwrap();
        tokio::spawn(connection);
        let writes = join_all(WRITES.map(async |sql| client.prepare(sql).await.unwrap())).await;
        Self { client, writes }
    }

    pub(crate) async fn load(&self, view: &str, key: &[i32]) -> String {
        let (.., select) = VIEWS.into_iter().find(|(name, ..)| *name == view).unwrap();
        let parameters = Vec::from_iter(key.iter().map(|part| (part as _, tokio_postgres::types::Type::INT4)));
        let sql = format!("SELECT coalesce(json_agg(found), '[]')::text FROM ({select}) AS found");
        self.client.query_typed_one(&sql, &parameters).await.unwrap().get(0)
    }

    pub(crate) async fn write(&self, product: i32, write: Write) -> Vec<i32> {
        let (statement, argument) = match write {
            Write::Price(cents) => (0, cents),
            Write::Sale => (1, 0),
            Write::View => (2, 0),
            Write::Move(category) => (3, category),
        };
        self.client.query_one(&self.writes[statement], &[&product, &argument]).await.unwrap().get(0)
    }
}

pub(crate) struct Client {
    kind: Kind,
    database: Database,
    nodes: Vec<Connection>,
    redis: Option<MultiplexedConnection>,
}

impl Client {
    pub(crate) async fn get(&mut self, view: &str, key: &[i32]) -> String {
        if let Some(redis) = &mut self.redis {
            return cache_aside::get(redis, &self.database, view, key).await;
        }
        if self.nodes.is_empty() {
            return self.database.load(view, key).await;
        }
        self.nodes.rotate_left(1);
        let key = Vec::from_iter(key.iter().map(i32::to_string)).join(":");
        let response = self.nodes[0].send(get(&format!("/v1/groups/{view}/keys/{key}"))).await.unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        response.text().to_owned()
    }

    pub(crate) async fn write(&mut self, product: i32, write: Write) {
        match &mut self.redis {
            Some(redis) => cache_aside::write(redis, &self.database, product, write).await,
            None => drop(self.database.write(product, write).await),
        }
    }

    /// Does what the system offers for reading one's own writes.
    pub(crate) async fn sync(&mut self) {
        if self.kind == Kind::Triggers {
            sleep(TRIGGER_PAUSE).await;
        }
        if self.kind == Kind::Follow {
            assert_eq!(self.nodes[0].send(request(Method::POST, "/v1/sync", &[], "")).await.unwrap().status, 204);
        }
    }

    /// Counts the queries of the shop's tables, which include the listener's lookups but not those inside triggers.
    pub(crate) async fn database_reads(&self) -> i64 {
        self.count_statements("^(WITH|SELECT (?!CASE WHEN num_nulls)).* FROM (ONLY public.)?products").await
    }

    /// Counts the statements with which the listener reads old rows.
    pub(crate) async fn old_row_reads(&self) -> i64 {
        self.count_statements("^SELECT CASE WHEN num_nulls").await
    }

    async fn count_statements(&self, pattern: &str) -> i64 {
        let sql = "SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_statements WHERE query ~ $1";
        self.database.client.query_one(sql, &[&pattern]).await.unwrap().get(0)
    }
}
