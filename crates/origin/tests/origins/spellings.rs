//! Keys that a database matches in several spellings, in a cluster of three nodes.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use larder_core::{
    Found, GroupConfig, LoadError, Loader, Store, Value,
    changes::{ChangeFeed, Changes},
    internal::KeySpelling,
    peer::Condition,
};
use larder_origin::{PostgresConfig, PostgresOrigin, SqlFormat, SqliteConfig, SqliteOrigin};
use larder_testkit::{log::LogCapture, servers::postgres::PostgresServer};

use crate::{
    behind::{TIMEOUT, TestNode, start_cluster},
    let_connections_idle,
    loads::{key, load, load_many},
    sqlite::Database,
};

/// A write delay after which no test is still running.
pub(crate) const NEVER: Duration = Duration::from_secs(3_600);

const SELECT: &str = "SELECT v FROM t WHERE k = $1";
const UPSERT: &str = "INSERT INTO t VALUES ($1, $2) ON CONFLICT (k) DO UPDATE SET v = excluded.v";
const DELETE: &str = "DELETE FROM t WHERE k = $1";
const UUIDS: [&str; 3] = [
    "5be0c1d2-aaaa-4bbb-8ccc-0123456789ef",
    "5BE0C1D2-AAAA-4BBB-8CCC-0123456789EF",
    "5be0c1d2-AAAA-4bbb-8ccc-0123456789ef",
];

/// Starts a cluster that writes behind with `delay`, or else through. Each node has an origin of its own.
pub(crate) async fn start<O: Loader + Store>(delay: Option<Duration>, origin: impl Fn() -> O) -> Vec<TestNode> {
    start_cluster(origin, move |node, origin| {
        let config = GroupConfig { never_expires: true, negative_ttl: NEVER, ..GroupConfig::default() };
        match delay {
            Some(delay) => node.open_group_behind("g", config, origin.clone(), origin, delay),
            None => node.open_group_through("g", config, origin.clone(), origin),
        }
    })
    .await
}

pub(crate) async fn flush(nodes: &[TestNode]) {
    for node in nodes {
        assert_eq!(node.behind.flush_all(TIMEOUT).await, 0);
    }
}

async fn assert_all_read(nodes: &[TestNode], spellings: &[&str], expected: Option<&str>) {
    for node in nodes {
        for name in spellings {
            assert_eq!(node.get(name).await.as_deref(), expected, "{name:?}");
        }
        for answer in node.group.get_many(spellings, TIMEOUT).await.unwrap() {
            assert_eq!(answer.unwrap().value.as_deref(), expected.map(str::as_bytes));
        }
    }
}

/// `run` executes SQL, and the first spelling is the canonical one. The last is stored as `stored`.
async fn assert_spellings_agree(nodes: &[TestNode], spellings: &[&str], stored: &str, run: impl Fn(&str)) {
    for (index, name) in spellings.iter().rev().enumerate() {
        let (writer, text) = (&nodes[index % nodes.len()].group, format!("put as {name}"));
        let value = Value::from(text.clone()).with_content_type("text/plain");
        let ttl = (index == 0).then_some(NEVER);
        let version = writer.put(name, value, ttl, Condition::IfAbsent, TIMEOUT).await.unwrap().unwrap();
        assert_all_read(nodes, spellings, Some(&text)).await;
        for node in nodes {
            let answer = node.group.get(name, TIMEOUT).await.unwrap();
            assert!(answer.is_cluster_hit(), "{name:?} is not served from memory");
            assert_eq!(answer.ttl_left.is_some(), ttl.is_some(), "{name:?}");
            assert_eq!((answer.version, answer.value.unwrap().content_type()), (Some(version), Some("text/plain")));
        }
        flush(nodes).await;
        if index == 0 {
            run("UPDATE t SET v = CAST(k AS text)");
            writer.invalidate(name, TIMEOUT).await.unwrap();
            assert_all_read(nodes, spellings, Some(stored)).await;
        }
        writer.delete(name, Condition::Always, TIMEOUT).await.unwrap();
        assert_all_read(nodes, spellings, None).await;
        flush(nodes).await;
    }
}

#[tokio::test]
async fn sqlite_spellings_share_one_entry() {
    let columns: [(&str, &[&str], &str); 4] = [
        ("INTEGER", &["7", "7.0", " +7", "007"], "7"),
        ("REAL", &["1.5", "15e-1", "1.50"], "1.5"),
        ("TEXT COLLATE NOCASE", &["ada", "ADA", "Ada"], "Ada"),
        ("TEXT COLLATE RTRIM", &["ada", "ada  ", "ada "], "ada "),
    ];
    for ((column, spellings, stored), delay) in columns.into_iter().flat_map(|it| [(it, None), (it, Some(NEVER))]) {
        let database = Database::new(&format!("CREATE TABLE t (k {column} PRIMARY KEY, v TEXT)"));
        let config = SqliteConfig::new(&database.url, SELECT).upsert(UPSERT).delete(DELETE);
        let nodes = start(delay, || SqliteOrigin::open(config.clone()).unwrap()).await;
        assert_spellings_agree(&nodes, spellings, stored, |sql| database.writer.execute_batch(sql).unwrap()).await;
    }
}

#[tokio::test]
async fn sqlite_keys_stay_apart_unless_the_statement_must_take_them_for_one() {
    let tables =
        "CREATE TABLE t (k TEXT PRIMARY KEY, v TEXT, n INT); INSERT INTO t VALUES ('007', 'Bond', 1), ('a', 'a', 2)";
    let database = Database::new(tables);
    for (select, warnings) in [(SELECT, 0), ("SELECT v FROM t WHERE n = $1 OR k = $1", 3)] {
        let (log, config) = (LogCapture::start(), SqliteConfig::new(&database.url, select));
        let nodes =
            start(None, || SqliteOrigin::open(config.clone().upsert("REPLACE INTO t (k, v) VALUES ($1, $2)")).unwrap())
                .await;
        assert_eq!(log.count("several spellings"), warnings);
        assert_all_read(&nodes, &["007"], Some("Bond")).await;
        // The media type that carries a writer's spelling, here `a`, must not lead a client's put to another row.
        let value = Value::from("b").with_content_type("text/plain;larder-key=61");
        nodes[0].group.put("b", value, None, Condition::Always, TIMEOUT).await.unwrap();
        assert_all_read(&nodes, &["a"], Some("a")).await;
    }
}

/// The origin has the row `Ada`. Its `select` ignores case, but its `delete` does not.
async fn assert_delete_keeps_its_spelling(nodes: &[TestNode]) {
    nodes[0].group.delete("Ada", Condition::Always, TIMEOUT).await.unwrap();
    assert_all_read(nodes, &["Ada"], None).await;
    nodes[0].group.invalidate("Ada", TIMEOUT).await.unwrap();
    assert_all_read(nodes, &["Ada"], None).await;
}

const ADA: &str = "CREATE TABLE t (k text PRIMARY KEY, v text); INSERT INTO t VALUES ('Ada', 'v')";

#[tokio::test]
async fn sqlite_keys_stay_apart_if_delete_tells_them_apart() {
    let log = LogCapture::start();
    let database = Database::new(ADA);
    let config = SqliteConfig::new(&database.url, format!("{SELECT} COLLATE NOCASE")).delete(DELETE);
    assert_delete_keeps_its_spelling(&start(None, || SqliteOrigin::open(config.clone()).unwrap()).await).await;
    assert_eq!(log.count("several spellings"), 3);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_keys_stay_apart_if_delete_tells_them_apart() {
    let server = PostgresServer::start();
    server.admin().run(&format!("CREATE EXTENSION citext; {ADA}"));
    let config = PostgresConfig::new(server.url(), "SELECT v FROM t WHERE k::citext = $1").delete(DELETE);
    let origin = || PostgresOrigin::new(config.clone()).unwrap();
    assert_delete_keeps_its_spelling(&start(None, origin).await).await;
    let log = LogCapture::start();
    assert!(origin().check().await.unwrap());
    assert_eq!(log.count("several spellings"), 1);
}

fn postgres(server: &PostgresServer) -> PostgresOrigin {
    PostgresOrigin::new(PostgresConfig::new(server.url(), SELECT).upsert(UPSERT).delete(DELETE)).unwrap()
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_spellings_share_one_entry() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run("CREATE EXTENSION citext");
    let columns: [(&str, &[&str], &str); 4] = [
        ("uuid", &UUIDS, UUIDS[0]),
        ("citext", &["ada", "ADA", "Ada"], "Ada"),
        ("char(5)", &["ada", "ada  ", "ada "], "ada"),
        ("inet", &["::a", "::A", "0::a/128"], "::a/128"),
    ];
    for ((column, spellings, stored), delay) in columns.into_iter().flat_map(|it| [(it, None), (it, Some(NEVER))]) {
        admin.run(&format!("DROP TABLE IF EXISTS t; CREATE TABLE t (k {column} PRIMARY KEY, v text)"));
        let nodes = start(delay, || postgres(&server)).await;
        assert_spellings_agree(&nodes, spellings, stored, |sql| admin.run(sql)).await;
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn writes_behind_from_before_the_first_connection_keep_their_order_and_reach_all_spellings() {
    let mut server = PostgresServer::start();
    server
        .admin()
        .run(&format!("CREATE TABLE t (k uuid PRIMARY KEY, v text); INSERT INTO t VALUES ('{}', 'old')", UUIDS[0]));
    server.stop();
    let nodes = start(Some(NEVER), || postgres(&server)).await;
    nodes[0].put(UUIDS[1], "first").await;
    server.restart();
    // Every node learns the type, and the canonical key's owner caches the row.
    for number in 0..30 {
        assert_eq!(nodes[0].get(&format!("missing {number}")).await, None);
    }
    nodes[0].get(UUIDS[0]).await;
    nodes[0].put(UUIDS[1], "second").await;
    assert_all_read(&nodes, &UUIDS[1..2], Some("second")).await;
    assert!(nodes.iter().all(|node| node.group.get_now(UUIDS[0].as_bytes()).is_none()));
    nodes[0].get(UUIDS[0]).await;
    flush(&nodes).await;
    assert_all_read(&nodes, &UUIDS, Some("second")).await;
}

#[tokio::test]
async fn sqlite_key_that_the_statements_fold_has_one_entry() {
    let database = Database::new("CREATE TABLE t (k TEXT PRIMARY KEY, v TEXT)");
    let config = SqliteConfig::new(&database.url, folded(SELECT)).upsert(UPSERT).delete(folded(DELETE));
    let nodes = start(None, || SqliteOrigin::open(config.clone()).unwrap()).await;
    assert_spellings_agree(&nodes, &ADAS, "Ada", |sql| database.writer.execute_batch(sql).unwrap()).await;
    let unlike = SqliteOrigin::open(config.delete(DELETE)).unwrap();
    assert!(unlike.unknown_spellings().is_some() && nodes[0].group.origin().unknown_spellings().is_none());
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_key_that_the_statements_or_the_collation_fold_has_one_entry() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run("CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false)");
    for (column, [select, delete]) in
        [("text", [SELECT, DELETE].map(folded)), ("text COLLATE loose", [SELECT, DELETE].map(String::from))]
    {
        admin.run(&format!("DROP TABLE IF EXISTS t; CREATE TABLE t (k {column} PRIMARY KEY, v text)"));
        let config = PostgresConfig::new(server.url(), select).upsert(UPSERT).delete(delete);
        let nodes = start(None, || PostgresOrigin::new(config.clone()).unwrap()).await;
        assert_spellings_agree(&nodes, &ADAS, "Ada", |sql| admin.run(sql)).await;
    }
}

const ADAS: [&str; 3] = ["ada", "ADA", "Ada"];

fn folded(statement: &str) -> String {
    statement.replace("k = $1", "lower(k) = lower($1)")
}

const CITEXT_AND_COLLATIONS: &str = "CREATE EXTENSION citext;
    CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
    CREATE COLLATION danish (provider = icu, locale = 'da-u-ks-level2', deterministic = false)";

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_key_is_folded_only_if_its_comparison_ignores_the_spelling() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run(CITEXT_AND_COLLATIONS);
    admin.run(
        "CREATE TABLE t (name text, mail citext, code char(5), price numeric, city text COLLATE loose,
            town text COLLATE danish);
        CREATE FUNCTION is_kim(login citext) RETURNS bool LANGUAGE sql AS $$ SELECT login::text = 'Kim' $$",
    );
    let mut mistakes = Vec::new();
    for (condition, spelled, is_folded) in [
        ("mail = $1", "Kim", true),
        ("$1::citext = t.mail", "Kim", true),
        ("mail = CAST($1 AS public.citext)", "Kim", true),
        ("name::citext = $1", "Kim", true),
        ("name = $1::citext", "Kim", false),
        ("name = CAST($1 AS citext)", "Kim", false),
        ("name = $1::citext::citext", "Kim", false),
        ("mail::text = $1::citext", "Kim", false),
        ("mail = $1::citext::text", "Kim", false),
        ("mail = $1 OR name = $1", "Kim", false),
        ("is_kim($1)", "Kim", false),
        ("is_kim(login => $1)", "Kim", false),
        ("code = $1::char(5)", "ab ", true),
        ("name = $1::char(5)", "ab ", false),
        ("octet_length($1::bpchar) = 3", "ab ", false),
        ("price BETWEEN 1 AND $1 OR price >= $1", "1.50", true),
        ("length(name) = $1::numeric", "1.50", true),
        ("name = $1::numeric::text", "1.50", false),
        ("price = $1 OR name = $1::text", "1.50", false),
        ("city = $1", "Kim", true),
        ("/* city = $1 */ name = $1", "Kim", false),
        ("town = $1", "aA", false),
    ] {
        let config = PostgresConfig::new(server.url(), format!("SELECT name FROM t WHERE {condition}"));
        let origin = PostgresOrigin::new(config).unwrap();
        assert_eq!(origin.check().await, Ok(true), "{condition}");
        if matches!(origin.key_spelling(&key(spelled)), KeySpelling::Alias { .. }) != is_folded {
            mistakes.push(condition);
        }
    }
    assert!(mistakes.is_empty(), "{mistakes:#?}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_number_that_is_compared_as_text_keeps_its_zeros() {
    let server = PostgresServer::start();
    server.admin().run("CREATE TABLE t (k text); INSERT INTO t VALUES ('1.5'), ('1.50')");
    let config = PostgresConfig::new(server.url(), "SELECT k FROM t WHERE k = $1::numeric::text")
        .select_many("SELECT k, k FROM t WHERE k = ANY($1::numeric[]::text[])");
    let origin = PostgresOrigin::new(config).unwrap();
    let keys = ["1.5", "1.50"];
    assert_eq!(load_many(&origin, &keys).await, keys.map(|key| Found::Value(key.into())));
}

/// The origin has a row for the first spelling. `migrate` makes it tell both apart, and adds a row for the second.
async fn assert_migration_ends_folding(nodes: &[TestNode], [canonical, other]: [&str; 2], migrate: impl Fn()) {
    assert_all_read(nodes, &[canonical, other], Some("first")).await;
    migrate();
    let_connections_idle().await;
    assert_all_read(nodes, &[other], Some("second")).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_keys_part_when_a_migration_tells_them_apart() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run(CITEXT_AND_COLLATIONS);
    for (column, keys @ [canonical, other]) in [
        ("citext", ["kim", "Kim"]),
        ("char(5)", ["kim", "kim "]),
        ("text COLLATE loose", ["kim", "Kim"]),
        ("uuid", [UUIDS[0], UUIDS[1]]),
    ] {
        admin.run(&format!("DROP TABLE IF EXISTS t; CREATE TABLE t (k {column}, v text)"));
        admin.run(&format!("INSERT INTO t VALUES ('{canonical}', 'first')"));
        let nodes = start(None, || postgres_reader(&server, false)).await;
        let migration = format!("ALTER TABLE t ALTER k TYPE text; INSERT INTO t VALUES ('{other}', 'second')");
        assert_migration_ends_folding(&nodes, keys, || admin.run(&migration)).await;
    }
}

fn postgres_reader(server: &PostgresServer, follows: bool) -> PostgresOrigin {
    PostgresOrigin::new(PostgresConfig::new(server.url(), SELECT).follow(follows)).unwrap()
}

/// A migration must show as soon as `sync` returns, also on a node that does not listen.
#[tokio::test]
#[ignore = "needs postgres"]
async fn followed_query_without_writes_loads_each_spelling_by_the_present_type() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run("CREATE TABLE t (k char(5), v text); INSERT INTO t VALUES ('kim', 'first')");
    let origin = postgres_reader(&server, true);
    assert_eq!(load(&origin, "kim ").await.unwrap().found, Found::Value("first".into()));
    assert_eq!(origin.key_spelling(&key("kim ")), KeySpelling::Canonical);
    admin.run("ALTER TABLE t ALTER k TYPE text");
    assert_eq!(load(&origin, "kim ").await.unwrap().found, Found::Nothing);
}

#[tokio::test]
async fn sqlite_keys_part_when_a_migration_tells_them_apart() {
    for (column, keys @ [canonical, other]) in [("TEXT COLLATE NOCASE", ["kim", "Kim"]), ("INT", ["7", "007"])] {
        let database =
            Database::new(&format!("CREATE TABLE t (k {column}, v); INSERT INTO t VALUES ('{canonical}', 'first')"));
        let nodes = start(None, || SqliteOrigin::open(SqliteConfig::new(&database.url, SELECT)).unwrap()).await;
        let migration = format!("DROP TABLE t; CREATE TABLE t (k TEXT, v); INSERT INTO t VALUES ('{other}', 'second')");
        assert_migration_ends_folding(&nodes, keys, || database.writer.execute_batch(&migration).unwrap()).await;
    }
}

#[test]
fn sqlite_key_is_not_folded_for_an_expression_with_the_name_of_a_column() {
    let database = Database::new(
        "CREATE TABLE t (k TEXT COLLATE NOCASE, v); CREATE VIEW same AS SELECT * FROM t;
        CREATE VIEW exact AS SELECT k COLLATE BINARY AS k, v FROM t",
    );
    for (source, is_folded) in [("same", true), ("exact", false), ("(SELECT upper(k) k, v FROM t)", false)] {
        let config = SqliteConfig::new(&database.url, format!("SELECT v FROM {source} WHERE k = $1"));
        let spelling = SqliteOrigin::open(config).unwrap().key_spelling(&key("Kim"));
        assert_eq!(matches!(spelling, KeySpelling::Alias { .. }), is_folded, "{source}");
    }
}

/// The origin has a row that all `spellings` match, and whose value is `old`.
async fn assert_writes_reach_all_spellings(nodes: &[TestNode], spellings: &[&str]) {
    assert_all_read(nodes, spellings, Some("old")).await;
    for name in spellings {
        nodes[0].group.put(name, name.to_string().into(), None, Condition::Always, TIMEOUT).await.unwrap();
        flush(nodes).await;
        assert_all_read(nodes, spellings, Some(name)).await;
    }
    nodes[0].group.delete(spellings[0], Condition::Always, TIMEOUT).await.unwrap();
    flush(nodes).await;
    assert_all_read(nodes, spellings, None).await;
}

const UPDATE: &str = "UPDATE t SET v = $2 WHERE k = $1";

/// Each way in which a put can reach the cache: through or behind, and with or without reading it back.
const WRITE_MODES: [(Option<Duration>, bool); 4] =
    [(None, true), (None, false), (Some(NEVER), true), (Some(NEVER), false)];

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_key_with_unknown_spellings_is_not_cached_beside_writes() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run(CITEXT_AND_COLLATIONS);
    admin.run("CREATE COLLATION unaccented (provider = icu, locale = 'und-u-ks-level1', deterministic = false)");
    for (column, spellings, caches_ascii) in [
        ("text COLLATE loose", ["émile", "e\u{301}mile"], true),
        ("text COLLATE loose", ["kelvin", "\u{212A}ELVIN"], true),
        ("text COLLATE unaccented", ["émile", "emile"], false),
        ("jsonb", [r#"{"a":1}"#, r#"{"a": 1}"#], false),
    ] {
        for (delay, reads_back) in WRITE_MODES {
            admin.run(&format!("DROP TABLE IF EXISTS t; CREATE TABLE t (k {column} PRIMARY KEY, v text)"));
            admin.run(&format!("INSERT INTO t VALUES ('{}', 'old'), ('7', 'ascii')", spellings[0]));
            let config = PostgresConfig::new(server.url(), SELECT).upsert(UPDATE).delete(DELETE).read_back(reads_back);
            let nodes = start(delay, || PostgresOrigin::new(config.clone()).unwrap()).await;
            assert_writes_reach_all_spellings(&nodes, &spellings).await;
            nodes[0].get("7").await;
            assert_eq!(nodes[0].group.get("7", TIMEOUT).await.unwrap().is_cluster_hit(), caches_ascii, "{column}");
            assert!(nodes.iter().any(|node| node.group.origin().unknown_spellings().is_some()), "{column}");
        }
    }
}

#[tokio::test]
async fn sqlite_key_with_unknown_spellings_is_not_cached_beside_writes() {
    for (delay, reads_back) in WRITE_MODES {
        let database = Database::new("CREATE TABLE t (k TEXT PRIMARY KEY, v TEXT); INSERT INTO t VALUES ('a', 'old')");
        let [select, update, delete] = [SELECT, UPDATE, DELETE].map(|sql| sql.replace("k = $1", "k = trim($1)"));
        let config = SqliteConfig::new(&database.url, select).upsert(update).delete(delete).read_back(reads_back);
        let nodes = start(delay, || SqliteOrigin::open(config.clone()).unwrap()).await;
        assert_writes_reach_all_spellings(&nodes, &["a", " a"]).await;
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn key_with_unknown_spellings_is_cached_without_a_feed_or_with_one_spelling() {
    let server = PostgresServer::start();
    server.admin().run("CREATE EXTENSION citext; CREATE TABLE t (k citext, v text)");
    let config = PostgresConfig::new(server.url(), SELECT);
    for (listens, has_one_spelling, is_cached) in [(false, false, true), (true, false, false), (true, true, true)] {
        let settings = GroupConfig { has_one_spelling, negative_ttl: NEVER, ..GroupConfig::default() };
        let origin = || PostgresOrigin::new(config.clone()).unwrap();
        let nodes =
            start_cluster(origin, move |node, origin| node.open_group("g", settings.clone(), Some(origin))).await;
        let feeds = nodes.iter().filter(|_| listens).map(|node| node.group.clone().follow_feed(Arc::new(SilentFeed)));
        let mut feeds = Vec::from_iter(feeds.map(Box::pin));
        assert!(feeds.iter_mut().all(|feed| feed.now_or_never().is_none()));
        for (name, is_cached) in [("émile", is_cached), ("İzmir", is_cached), ("東京", true)] {
            nodes[0].get(name).await;
            assert_eq!(nodes[0].group.get(name, TIMEOUT).await.unwrap().is_cluster_hit(), is_cached, "{name}");
        }
        assert_eq!(nodes[0].group.origin().unknown_spellings().is_some(), !has_one_spelling);
    }
}

struct SilentFeed;

impl ChangeFeed for SilentFeed {
    fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
        Box::pin(pending())
    }
}

/// The origin has a row for the key `PART:1`, with the value `old`. `run` executes SQL.
async fn assert_tag_covers_its_part_in_any_spelling<O: Loader>(origin: impl Fn() -> O, part: &str, run: impl Fn(&str)) {
    let nodes = start_cluster(origin, |node, origin| node.open_group("g", GroupConfig::default(), Some(origin))).await;
    let name = format!("{part}:1");
    assert_all_read(&nodes, &[&name], Some("old")).await;
    run("UPDATE t SET v = 'new'");
    nodes[0].group.invalidate_tags(&[format!("k:{part}")], TIMEOUT).await.unwrap();
    assert_all_read(&nodes, &[&name], Some("new")).await;
}

const SELECT_PAGE: &str = "SELECT v FROM t WHERE k = $1 LIMIT $2";

#[tokio::test]
async fn sqlite_tag_covers_its_part_in_any_spelling() {
    for (column, part) in [("INT", "007"), ("TEXT COLLATE NOCASE", "Ada")] {
        let database =
            Database::new(&format!("CREATE TABLE t (k {column}, v); INSERT INTO t VALUES ('{part}', 'old')"));
        let origin = || SqliteOrigin::open(SqliteConfig::new(&database.url, SELECT_PAGE).key("{k}:{n}")).unwrap();
        assert_tag_covers_its_part_in_any_spelling(origin, part, |sql| database.writer.execute_batch(sql).unwrap())
            .await;
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_tag_covers_its_part_in_any_spelling() {
    let server = PostgresServer::start();
    let admin = server.admin();
    for (column, part) in [("uuid", UUIDS[1]), ("date", "2025-3-4"), ("numeric", "+01.50")] {
        admin.run(&format!("DROP TABLE IF EXISTS t; CREATE TABLE t (k {column}, v text)"));
        admin.run(&format!("INSERT INTO t VALUES ('{part}', 'old')"));
        let origin = || PostgresOrigin::new(PostgresConfig::new(server.url(), SELECT_PAGE).key("{k}:{n}")).unwrap();
        assert_tag_covers_its_part_in_any_spelling(origin, part, |sql| admin.run(sql)).await;
    }
}

/// A group that writes would not cache these queries otherwise.
#[test]
fn sqlite_spellings_are_known_beside_aliases_and_namesakes() {
    let database = Database::new("CREATE TABLE users (id INTEGER, org TEXT, v); CREATE TABLE orgs (id TEXT, name)");
    for select in [
        "SELECT users.id AS id, users.v AS v FROM users WHERE users.id = $1",
        "SELECT u.v, o.name FROM users u JOIN orgs AS o ON o.id = u.org WHERE u.id = $1",
        "SELECT v, name FROM orgs JOIN users ON orgs.id = org WHERE $1 = users.id",
    ] {
        let origin = SqliteOrigin::open(SqliteConfig::new(&database.url, select).format(SqlFormat::Row)).unwrap();
        assert_eq!(origin.unknown_spellings(), None, "{select}");
        assert!(matches!(origin.key_spelling(&key("007")), KeySpelling::Alias { .. }), "{select}");
    }
}
