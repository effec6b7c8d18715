//! Tests the feed of a followed query, without a cache.

mod catalog;
mod clock;
mod guards;
mod large_transactions;
mod moves;
mod narrowing;
mod old_rows;
mod setup;
mod slots;
mod standby;

use std::{sync::Arc, time::Duration};

use larder_core::{
    Found, Loader,
    changes::Changed,
    internal::{FeedEvent, OriginScope, QueryHazard, QuerySubscription},
};
use larder_origin::{Explanation, PostgresConfig, PostgresOrigin, SqlFormat};
use larder_testkit::{
    certificates::SelfSigned,
    poll::poll_until,
    servers::postgres::{Admin, LOGICAL_SETTINGS, PostgresServer},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_postgres::{Client, NoTls};

use super::{origin_on_node, pooled::PgBouncer};
use crate::loads::load;

const TIMEOUT: Duration = Duration::from_secs(30);

const SHOP: &str = "
    CREATE TABLE products (id int PRIMARY KEY, category int, name text, views int);
    CREATE TABLE prices (product int, currency varchar(3), cents int, PRIMARY KEY (product, currency));
    CREATE TABLE others (id int PRIMARY KEY);
    INSERT INTO products VALUES (1, 7, 'jam', 0), (2, 8, 'tea', 0); INSERT INTO prices VALUES (1, 'EUR', 5), (2, 'EUR', 6)";
const LIST: &str = "SELECT name, cents FROM products JOIN prices ON product = id AND currency = $2 WHERE category = $1
    ORDER BY cents LIMIT 20 OFFSET 20 * $3";

fn origin(url: &str, select: &str) -> PostgresOrigin {
    origin_on_node(config(url, select))
}

/// Returns an origin that shares nothing with the others, as on another node.
fn origin_elsewhere(server: &PostgresServer, select: &str) -> PostgresOrigin {
    let origin = PostgresOrigin::new(config(&server.url(), select)).unwrap();
    origin.attach_loader(&OriginScope::default());
    origin
}

fn config(url: &str, select: &str) -> PostgresConfig {
    let config = PostgresConfig::new(url, select).format(SqlFormat::Rows).follow(true);
    let patterns = [("$3", "{category}:{currency}:{page}"), ("$2", "{id}:{other}"), ("$1", "{id}")];
    match patterns.into_iter().find(|(parameter, _)| select.contains(parameter)) {
        Some((_, pattern)) => config.key(pattern),
        None => config,
    }
}

async fn set_up(admin: &Admin, origin: &PostgresOrigin) {
    admin.run(&Explanation::setup_sql([&origin.explain().await.unwrap()]));
}

fn start_with(schema: &str) -> (PostgresServer, Admin) {
    let server = PostgresServer::start_logical();
    let admin = server.admin();
    admin.run(schema);
    (server, admin)
}

/// Returns how many rows a query finds.
fn count(admin: &Admin, from: &str) -> u64 {
    admin.run_with(&format!("SELECT $1::int FROM {from}"), vec![Box::new(1)])
}

async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

async fn wait_for_row(admin: &Admin, from: &str) {
    poll_until(TIMEOUT, from, async || count(admin, from) > 0).await;
}

fn url_of(server: &PostgresServer, user: &str) -> String {
    server.url().replace("user=larder", &format!("user={user}"))
}

fn has_version(admin: &Admin, major: u32) -> bool {
    count(admin, &format!("current_setting('server_version_num') number WHERE number::int >= {major}0000")) == 1
}

async fn explanation(url: &str, select: &str) -> String {
    origin(url, select).explain().await.unwrap().to_string()
}

/// Loads a key as a group does that has been emptied `generation` times.
async fn load_text(origin: &PostgresOrigin, generation: u64, key: &str) -> String {
    origin.query_feed().unwrap().begin_load(generation);
    let Found::Value(value) = load(origin, key).await.unwrap().found else { panic!("{key} is not found") };
    String::from_utf8_lossy(&value).into_owned()
}

struct Feed {
    subscription: QuerySubscription,
    events: mpsc::UnboundedReceiver<FeedEvent>,
    hazards: Vec<QueryHazard>,
    /// The last table whose changes have invalidated everything.
    table: Option<Arc<str>>,
}

impl Feed {
    async fn standing_by(origin: &PostgresOrigin) -> Result<Self, String> {
        let (sender, events) = mpsc::unbounded_channel();
        // The stream may outlive the test's end of the channel.
        let sink = Arc::new(move |event| drop(sender.send(event)));
        let subscribed = timeout(TIMEOUT, origin.query_feed().unwrap().subscribe(sink)).await.expect("an answer");
        Ok(Self {
            subscription: subscribed.map_err(|error| error.to_string())?,
            events,
            hazards: Vec::new(),
            table: None,
        })
    }

    async fn of(origin: &PostgresOrigin) -> Result<Self, String> {
        let feed = Self::standing_by(origin).await?;
        feed.subscription.stream.decode();
        Ok(feed)
    }

    async fn after_set_up(admin: &Admin, origin: &PostgresOrigin) -> Self {
        set_up(admin, origin).await;
        Self::of(origin).await.unwrap()
    }

    async fn next(&mut self) -> Result<FeedEvent, String> {
        let event = tokio::select! {
            biased;
            Some(event) = self.events.recv() => event,
            error = &mut self.subscription.end => return Err(error.to_string()),
            () = sleep(TIMEOUT) => panic!("no event"),
        };
        match &event {
            FeedEvent::Hazards(hazards) => self.hazards.clone_from(hazards),
            FeedEvent::Changes { table: Some(table), .. } => self.table = Some(table.clone()),
            FeedEvent::Changes { .. } | FeedEvent::Current(_) => {}
        }
        Ok(event)
    }

    /// Returns what is invalidated until the feed has confirmed all earlier commits.
    async fn sync(&mut self) -> Result<String, String> {
        let (began, mut names) = (Instant::now(), Vec::new());
        self.subscription.stream.hasten();
        loop {
            match self.next().await? {
                FeedEvent::Changes { scopes, .. } => names.extend(scopes.iter().map(|scope| match scope {
                    Changed::Key(key) if key.as_bytes() == b"all" => "only".to_owned(),
                    Changed::Key(key) => String::from_utf8_lossy(key.as_bytes()).into_owned(),
                    Changed::Tag(tag) => String::from_utf8_lossy(tag).into_owned(),
                    Changed::Everything => "all".to_owned(),
                })),
                FeedEvent::Current(as_of) if as_of >= began => break,
                FeedEvent::Current(_) | FeedEvent::Hazards(_) => {}
            }
        }
        names.sort();
        names.dedup();
        Ok(names.join(" "))
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn change_invalidates_only_the_keys_that_it_can_affect() {
    let (server, admin) = start_with(SHOP);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), LIST)).await;
    for (write, expected) in [
        ("UPDATE products SET views = 1", ""),
        ("UPDATE products SET name = 'ham' WHERE id = 1", "category:7"),
        ("UPDATE products SET category = 9 WHERE id = 1", "category:7 category:9"),
        ("UPDATE prices SET cents = 7 WHERE product = 2", "category:8,currency:EUR"),
        ("INSERT INTO prices VALUES (3, 'EUR', 1); INSERT INTO products VALUES (4, NULL)", ""),
        ("SET synchronous_commit = off; DELETE FROM products WHERE id = 2", "category:8"),
        ("VACUUM ANALYZE", ""),
        ("CREATE INDEX ON products (category); CREATE TEMPORARY TABLE prices (); DROP TABLE prices", ""),
        ("INSERT INTO products SELECT n, n FROM generate_series(10, 11000) n", "all"),
        ("TRUNCATE prices", "all"),
    ] {
        admin.run(write);
        assert_eq!(feed.sync().await.unwrap(), expected, "{write}");
    }
    assert_eq!(feed.table.as_deref(), Some("public.prices"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn several_subqueries_do_not_hide_the_key() {
    let (server, admin) = start_with(SHOP);
    let select = "SELECT (SELECT name FROM products WHERE id = $1), (SELECT sum(cents) FROM prices WHERE product = $1)";
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), select)).await;
    admin.run("UPDATE prices SET cents = 7 WHERE product = 2");
    assert_eq!(feed.sync().await.unwrap(), "2");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn queries_share_one_temporary_slot_that_retains_no_wal() {
    let (server, admin) = start_with(SHOP);
    let mut list = Feed::after_set_up(&admin, &origin(&server.url(), LIST)).await;
    let other = Feed::after_set_up(&admin, &origin(&server.url(), "SELECT id FROM others WHERE id = $1")).await;
    assert_eq!(list.sync().await.unwrap(), "", "publishing another table empties the group");
    assert_eq!([count(&admin, "pg_replication_slots WHERE temporary"), count(&admin, "pg_replication_slots")], [1, 1]);

    admin.run(
        "CREATE TABLE unpublished AS SELECT generate_series(1, 9999); CREATE TABLE mark AS SELECT pg_current_wal_lsn()",
    );
    for _ in 0..3 {
        list.sync().await.unwrap();
    }
    assert_eq!(count(&admin, "pg_replication_slots, mark WHERE confirmed_flush_lsn >= pg_current_wal_lsn"), 1);
    drop((list, other));
    poll_until(TIMEOUT, "the slot's end", async || count(&admin, "pg_replication_slots") == 0).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn stream_logs_in_as_the_other_connections_do() {
    let own = SelfSigned::new(&["localhost"]);
    let [cert, key] = [&own.cert_file, &own.key_file].map(|file| std::fs::read_to_string(file).unwrap());
    let rules = "local all all trust\nhost all clear 127.0.0.0/8 password\nhost all all 127.0.0.0/8 md5";
    let files = [("server.crt", &*cert), ("server.key", &*key), ("pg_hba.conf", rules)];
    let server = PostgresServer::start_with_tcp(&[&LOGICAL_SETTINGS[..], &["ssl=on"]].concat(), &files);
    let admin = server.admin();
    admin.run(&format!(
        "{SHOP}; CREATE PUBLICATION larder FOR ALL TABLES; GRANT SELECT ON products, prices TO PUBLIC;
        CREATE USER scram REPLICATION PASSWORD 'pw'; CREATE USER clear REPLICATION PASSWORD 'pw'; CREATE USER plain PASSWORD 'pw';
        SET password_encryption = md5; CREATE USER old REPLICATION PASSWORD 'pw'"
    ));
    let subscribe = async |user, options| {
        let (ip, port) = (server.address().ip(), server.address().port());
        let url = format!("host=localhost hostaddr={ip} port={port} dbname=postgres user={user} password=pw {options}");
        Feed::of(&PostgresOrigin::new(config(&url, LIST).ca_file(&own.cert_file)).unwrap()).await.map(drop)
    };
    for (user, options) in
        [("scram", "sslmode=verify-ca channel_binding=require"), ("scram", ""), ("old", ""), ("clear", "")]
    {
        assert_eq!(subscribe(user, options).await, Ok(()), "{user} {options}");
    }
    let error = subscribe("plain", "").await.unwrap_err();
    assert!(error.contains("ALTER ROLE"), "{error}");
}

#[tokio::test]
#[ignore = "needs postgres, pgbouncer"]
async fn pooler_needs_a_listen_url() {
    let (server, admin) = start_with(SHOP);
    let pooler = PgBouncer::start(&server, 3);
    let error = Feed::of(&origin(&pooler.url(), LIST)).await.map(drop).unwrap_err();
    assert!(error.contains("set listen_url"), "{error}");
    let origin = PostgresOrigin::new(config(&pooler.url(), LIST).listen_url(server.url())).unwrap();
    let mut feed = Feed::after_set_up(&admin, &origin).await;
    admin.run("DELETE FROM products WHERE id = 1");
    assert_eq!(feed.sync().await.unwrap(), "category:7");
}
