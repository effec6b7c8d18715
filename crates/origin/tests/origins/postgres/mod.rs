//! Tests the PostgreSQL origin against a real server.

mod changes;
mod connections;
mod follow;
mod locks;
mod pooled;
mod procedures;
mod round_trips;
mod skipped;
mod standbys;
mod types;
mod urls;

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use larder_core::{
    Found, Key, Loaded, Loader, Store, Update, UpdateError,
    internal::OriginScope,
    loader_contract, store_contract,
    testing::{
        loader::{LoaderFixture, SECRET, request},
        store::{self, delete, put},
    },
};
use larder_origin::{ConfigError, PostgresConfig, PostgresOrigin};
use larder_testkit::{
    certificates::SelfSigned,
    servers::postgres::{Admin, PostgresServer},
};
use pooled::{DEFAULT_POOL_SIZE, PgBouncer};
use tokio::time::timeout;
use tokio_postgres::types::ToSql;

use crate::{
    behind_contract::behind_contract,
    loads::{key, load, load_many},
};

/// Creates an origin that shares its pool and its stream with the test's other such origins, as on one node.
fn origin_on_node(config: PostgresConfig) -> PostgresOrigin {
    thread_local! {
        // Each test has a thread of its own.
        static SCOPE: OriginScope = OriginScope::default();
    }
    let origin = PostgresOrigin::new(config).unwrap();
    SCOPE.with(|scope| origin.attach_loader(scope));
    origin
}

fn value(value: &'static str) -> Found {
    Found::Value(value.into())
}

fn json(value: &'static str) -> Found {
    Found::Value(larder_core::Value::new(value).with_content_type("application/json"))
}

/// A test server and an origin connected to it.
struct PostgresFixture {
    origin: PostgresOrigin,
    admin: Admin,
    /// The pooler in front of the server, if any.
    _pooler: Option<PgBouncer>,
    server: PostgresServer,
}

impl PostgresFixture {
    fn new(tables: &str, select: &str) -> Self {
        Self::with_config(tables, select, |config| config)
    }

    fn with_config(tables: &str, select: &str, configure: impl FnOnce(PostgresConfig) -> PostgresConfig) -> Self {
        Self::start(false, tables, select, configure)
    }

    fn start(
        use_pooler: bool,
        tables: &str,
        select: &str,
        configure: impl FnOnce(PostgresConfig) -> PostgresConfig,
    ) -> Self {
        let server = PostgresServer::start();
        let admin = server.admin();
        admin.run(tables);
        let pooler = use_pooler.then(|| PgBouncer::start(&server, DEFAULT_POOL_SIZE));
        let url = pooler.as_ref().map_or_else(|| server.url(), PgBouncer::url);
        let origin = origin_on_node(configure(PostgresConfig::new(url, select)));
        Self { origin, admin, _pooler: pooler, server }
    }

    /// Creates a typical table with integer keys and text values.
    fn users(configure: impl FnOnce(PostgresConfig) -> PostgresConfig) -> Self {
        let tables =
            "CREATE TABLE users (id int PRIMARY KEY, body text); INSERT INTO users VALUES (42, 'Ada'), (7, 'Bo')";
        Self::with_config(tables, SELECT, configure)
    }

    /// Returns the number of the origin's queries running on the server.
    fn active_queries(&self) -> u64 {
        let sql = "SELECT 1 FROM pg_stat_activity WHERE application_name = $1 AND state = 'active'";
        self.admin.run_with(sql, vec![Box::new("larder")])
    }

    /// Returns the number of the origin's open connections.
    fn connections(&self) -> u64 {
        let sql = "SELECT 1 FROM pg_stat_activity WHERE application_name = $1";
        self.admin.run_with(sql, vec![Box::new("larder")])
    }
}

const SELECT: &str = "SELECT body FROM users WHERE id = $1";

/// A table whose rows can make a load hang or fail.
struct PostgresReadFixture(PostgresFixture);

impl PostgresReadFixture {
    fn new(batch_len_max: usize, use_pooler: bool) -> Self {
        const VALUE: &str = "CASE state WHEN 'hang' THEN pg_sleep(3600)::text::bytea
            WHEN 'fail' THEN convert_from(value, 'UTF8')::json::text::bytea ELSE value END";
        let many = format!("SELECT key, {VALUE} FROM held WHERE key = ANY($1)");
        Self(PostgresFixture::start(
            use_pooler,
            "CREATE TABLE held (key bytea PRIMARY KEY, state text, value bytea)",
            &format!("SELECT {VALUE} FROM held WHERE key = $1"),
            |config| config.select_many(many).batch_len_max(batch_len_max),
        ))
    }

    fn insert_row(&self, key: &Key, state: &'static str, value: &[u8]) -> bool {
        let sql = "INSERT INTO held VALUES ($1, $2, $3)
            ON CONFLICT (key) DO UPDATE SET state = excluded.state, value = excluded.value";
        let parameters: Vec<Box<dyn ToSql + Sync + Send>> =
            vec![Box::new(key.as_bytes().to_vec()), Box::new(state), Box::new(value.to_vec())];
        self.0.admin.run_with(sql, parameters) == 1
    }
}

impl LoaderFixture for PostgresReadFixture {
    fn loader(&self) -> &dyn Loader {
        &self.0.origin
    }

    fn put(&self, key: &Key, value: &[u8]) -> bool {
        self.insert_row(key, "value", value)
    }

    fn hang(&self, key: &Key) -> bool {
        self.insert_row(key, "hang", &[])
    }

    fn fail(&self, key: &Key) -> bool {
        self.insert_row(key, "fail", SECRET.as_bytes())
    }
}

loader_contract!(
    #[ignore = "needs postgres"]
    contract,
    PostgresReadFixture::new(60, false)
);
loader_contract!(
    #[ignore = "needs pgbouncer"]
    contract_behind_a_pooler,
    PostgresReadFixture::new(60, true)
);

/// A table of keys, values and versions, with a trigger that injects write faults for chosen keys.
struct PostgresWriteFixture(PostgresFixture);

const SELECT_WRITTEN: &str = "SELECT value FROM written WHERE key = $1";
const UPSERT: &str = "INSERT INTO written VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value";
const UPSERT_MANY: &str = "INSERT INTO written SELECT * FROM unnest($1::text[], $2::bytea[])
    ON CONFLICT (key) DO UPDATE SET value = excluded.value";
const DELETE: &str = "DELETE FROM written WHERE key = $1";
const FENCED_UPSERT: &str = "INSERT INTO written VALUES ($1, $2, $3)
    ON CONFLICT (key) DO UPDATE SET value = excluded.value, version = excluded.version
    WHERE excluded.version >= written.version";
const FENCED_UPSERT_MANY: &str = "INSERT INTO written SELECT * FROM unnest($1::bytea[], $2::bytea[], $3::text[])
    ON CONFLICT (key) DO UPDATE SET value = excluded.value, version = excluded.version
    WHERE excluded.version >= written.version";
const FENCED_DELETE: &str = "DELETE FROM written WHERE key = $1 AND version <= $3";

impl PostgresWriteFixture {
    /// Uses text keys and single writes.
    fn plain() -> Self {
        Self::new("text", false, |config| config.upsert(UPSERT).delete(DELETE))
    }

    /// Uses text keys and batched writes.
    fn in_batches() -> Self {
        Self::new("text", false, |config| config.upsert(UPSERT).delete(DELETE).upsert_many(UPSERT_MANY))
    }

    /// Uses `bytea` keys and fenced, batched writes.
    fn fenced() -> Self {
        Self::fenced_with_pooler(false)
    }

    fn fenced_with_pooler(pooler: bool) -> Self {
        Self::new("bytea", pooler, |config| {
            config.upsert(FENCED_UPSERT).delete(FENCED_DELETE).upsert_many(FENCED_UPSERT_MANY).batch_len_max(60)
        })
    }

    fn new(key: &str, use_pooler: bool, configure: impl FnOnce(PostgresConfig) -> PostgresConfig) -> Self {
        let tables = format!(
            "CREATE TABLE written (key {key} PRIMARY KEY, value bytea, version text);
             CREATE TABLE moods (key {key} PRIMARY KEY, mood text);
             CREATE FUNCTION obey() RETURNS trigger LANGUAGE plpgsql AS $$
             DECLARE mood text := (SELECT mood FROM moods WHERE moods.key = NEW.key);
             BEGIN
                 IF mood = 'keep out' THEN RAISE EXCEPTION 'the password is {SECRET}' USING ERRCODE = '53100'; END IF;
                 IF mood = 'fail' THEN RAISE EXCEPTION 'the disk fails' USING ERRCODE = '58030'; END IF;
                 IF mood = 'refuse' THEN RAISE EXCEPTION 'the password is {SECRET}'; END IF;
                 IF mood = 'break off' THEN PERFORM pg_terminate_backend(pg_backend_pid()); END IF;
                 IF mood = 'hang' THEN PERFORM pg_sleep(3600); END IF;
                 RETURN NEW;
             END $$;
             CREATE TRIGGER obey BEFORE INSERT OR UPDATE ON written FOR EACH ROW EXECUTE FUNCTION obey()"
        );
        Self(PostgresFixture::start(use_pooler, &tables, SELECT_WRITTEN, configure))
    }

    fn inject_fault(&self, key: &Key, mood: &str) -> bool {
        let key = str::from_utf8(key.as_bytes()).unwrap();
        self.0.admin.run(&format!("INSERT INTO moods VALUES ('{key}', '{mood}')"));
        true
    }
}

impl store::StoreFixture for PostgresWriteFixture {
    fn store(&self) -> &dyn Store {
        &self.0.origin
    }

    fn loader(&self) -> &dyn Loader {
        &self.0.origin
    }

    fn reject(&self, key: &Key) -> bool {
        self.inject_fault(key, "refuse")
    }

    fn fail_temporarily(&self, key: &Key) -> bool {
        self.inject_fault(key, "keep out")
    }

    fn disconnect_on_put(&self, key: &Key) -> bool {
        self.inject_fault(key, "break off")
    }

    fn hang(&self, key: &Key) -> bool {
        self.inject_fault(key, "hang")
    }
}

store_contract!(
    #[ignore = "needs postgres"]
    writes,
    PostgresWriteFixture::plain()
);
store_contract!(
    #[ignore = "needs postgres"]
    writes_that_are_fenced_and_in_batches,
    PostgresWriteFixture::fenced()
);
behind_contract!(
    #[ignore = "needs postgres"]
    behind_writes_in_batches,
    PostgresWriteFixture::fenced()
);
store_contract!(
    #[ignore = "needs pgbouncer"]
    writes_behind_a_pooler,
    PostgresWriteFixture::fenced_with_pooler(true)
);
behind_contract!(
    #[ignore = "needs pgbouncer"]
    behind_writes_behind_a_pooler,
    PostgresWriteFixture::fenced_with_pooler(true)
);

#[tokio::test]
#[ignore = "needs postgres"]
async fn keys_and_values_are_text_bytes_json_numbers_and_uuids() {
    let postgres = PostgresFixture::new("", "SELECT ''");
    let uuid = "0193a5c8-e000-7000-8010-00000000002a";
    let types = [
        ("text", "é", Some("é")),
        ("varchar(5)", "é", Some("é")),
        ("bytea", "é", Some("é")),
        ("smallint", "-42", Some("-42")),
        ("int", "42", Some("42")),
        ("bigint", "42", Some("42")),
        ("uuid", uuid, Some(uuid)),
        ("text", "NULL", None),
    ];
    for (of, name, found) in types {
        let tables = format!("DROP TABLE IF EXISTS t; CREATE TABLE t (k {of}, v {of})");
        postgres.admin.run(&tables);
        let literal = found.map_or("NULL".to_owned(), |found| {
            if of == "bytea" { format!("convert_to('{found}', 'UTF8')") } else { format!("'{found}'") }
        });
        let stored = if of == "bytea" { format!("convert_to('{name}', 'UTF8')") } else { format!("'{name}'") };
        postgres.admin.run(&format!("INSERT INTO t VALUES ({stored}, {literal})"));
        let config = PostgresConfig::new(postgres.server.url(), "SELECT v FROM t WHERE k = $1")
            .select_many("SELECT k, v FROM t WHERE k = ANY($1)")
            .upsert("UPDATE t SET v = $2 WHERE k = $1");
        let origin = PostgresOrigin::new(config).unwrap();
        assert!(origin.check().await.unwrap(), "{of}");
        let expected = found.map_or(Found::Nothing, value);
        assert_eq!(load(&origin, name).await.unwrap().found, expected, "{of}");
        assert_eq!(load_many(&origin, &[name, "no such"]).await, [expected, Found::Nothing], "{of}");
        origin.update(put(&key(name), name, 1)).await.unwrap();
        assert_eq!(load(&origin, name).await.unwrap().found, value(name), "{of}");
    }
    for of in ["json", "jsonb"] {
        let select = format!("SELECT ('{{\"of\": ' || to_json($1::text)::text || '}}')::{of}");
        let origin = PostgresOrigin::new(PostgresConfig::new(postgres.server.url(), select)).unwrap();
        assert_eq!(load(&origin, "a").await.unwrap().found, json(r#"{"of": "a"}"#), "{of}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn key_invalid_for_the_column_is_not_found_and_cannot_be_put() {
    let upsert = "INSERT INTO users VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET body = excluded.body";
    let postgres = PostgresFixture::users(|config| config.upsert(upsert).delete("DELETE FROM users WHERE id = $1"));
    let keys: [&[u8]; 6] = [b"x", b"042", b" 42", b"42.0", b"2147483648", b"\xff"];
    for name in keys {
        assert_eq!(load(&postgres.origin, name).await.unwrap(), Loaded::nothing());
        let result = postgres.origin.update(put(&key(name), "v", 1)).await;
        assert!(matches!(result, Err(UpdateError::Refused(_))), "{result:?}");
        postgres.origin.update(delete(&key(name), 1)).await.unwrap();
    }
    let result = postgres.origin.update(put(&key("42"), b"not text: \xff", 1)).await;
    assert!(matches!(result, Err(UpdateError::Refused(_))), "{result:?}");
    assert_eq!(load(&postgres.origin, "42").await.unwrap(), Loaded::value("Ada"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_batch_is_one_statement() {
    // The single-key statements always fail, so any success must come from the batch statements.
    let fails = "SELECT json_build_object($1::text, 1 / (length($1::text) - length($1::text)))";
    let postgres =
        PostgresFixture::with_config("CREATE TABLE written (key text PRIMARY KEY, value bytea)", fails, |config| {
            config
                .select_many("SELECT key, value FROM written WHERE key = ANY($1)")
                .upsert("INSERT INTO written SELECT $1, $2 WHERE 1 / (length($1::text) - length($1::text)) > 0")
                .upsert_many(UPSERT_MANY)
        });
    load(&postgres.origin, "a").await.unwrap_err();
    postgres.origin.update(put(&key("a"), "1", 1)).await.unwrap_err();
    let results = postgres.origin.update_many(vec![put(&key("a"), "1", 1), put(&key("b"), "2", 1)]).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(load_many(&postgres.origin, &["b", "a"]).await, [value("2"), value("1")]);
}

/// Counts statements with a sequence, which is not affected by rollbacks.
#[tokio::test]
#[ignore = "needs postgres"]
async fn poison_writes_are_isolated_in_few_statements() {
    let written = PostgresWriteFixture::in_batches();
    written.0.admin.run(
        "CREATE SEQUENCE asked;
         CREATE FUNCTION count_asked() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN PERFORM nextval('asked'); RETURN NULL; END $$;
         CREATE TRIGGER count BEFORE INSERT ON written FOR EACH STATEMENT EXECUTE FUNCTION count_asked()",
    );
    let poison = [17, 60];
    for index in poison {
        written.inject_fault(&key(format!("k{index}")), "refuse");
    }
    let batch = (0..100).map(|index| put(&key(format!("k{index}")), "v", 1)).collect();
    for (index, result) in written.0.origin.update_many(batch).await.iter().enumerate() {
        match poison.contains(&index) {
            true => assert!(matches!(result, Err(UpdateError::Refused(_))), "{result:?}"),
            false => assert!(result.is_ok(), "{index}: {result:?}"),
        }
    }
    let within = written.0.admin.run_with("SELECT FROM asked WHERE last_value <= $1", vec![Box::new(32_i64)]);
    assert_eq!(within, 1, "isolating 2 of 100 writes took more than 32 statements");
}

/// The database reports an I/O error inside the batch's transaction.
#[tokio::test]
#[ignore = "needs postgres"]
async fn failed_batch_does_not_affect_later_writes() {
    let written = PostgresWriteFixture::fenced();
    written.inject_fault(&key("k0"), "fail");
    let batch = (0..3).map(|index| put(&key(format!("k{index}")), "v", 1)).collect();
    for result in written.0.origin.update_many(batch).await {
        assert!(matches!(result, Err(UpdateError::Unknown(_))), "{result:?}");
    }
    written.0.origin.update(put(&key("k1"), "w", 2)).await.unwrap();
    assert_eq!(load(&written.0.origin, "k1").await.unwrap(), Loaded::value("w"));
    assert_eq!(load(&written.0.origin, "k2").await.unwrap().found, Found::Nothing);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn padded_keys_are_found_alone_and_in_a_batch() {
    let postgres = PostgresFixture::with_config(
        "CREATE TABLE t (k char(5), v text); INSERT INTO t VALUES ('ab', 'found'), ('abcde', 'whole')",
        "SELECT v FROM t WHERE k = $1",
        |config| config.select_many("SELECT k, v FROM t WHERE k = ANY($1)"),
    );
    let keys = ["abcde", "ab", "ab   ", "x"];
    let expected = [value("whole"), value("found"), value("found"), Found::Nothing];
    assert_eq!(load_many(&postgres.origin, &keys).await, expected);
    for (key, expected) in keys.iter().zip(expected) {
        assert_eq!(load(&postgres.origin, key).await.unwrap().found, expected, "{key:?}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn write_rejected_before_commit_changes_nothing() {
    let written = PostgresWriteFixture::in_batches();
    written.0.admin.run(
        "ALTER TABLE written ADD CHECK (length(value) < 10);
         CREATE TABLE of (key text PRIMARY KEY, value text REFERENCES written DEFERRABLE INITIALLY DEFERRED)",
    );
    let refused = |result: Result<(), UpdateError>, code: &str| {
        let Err(UpdateError::Refused(error)) = result else { panic!("{result:?}") };
        assert!(error.to_string().contains(code), "{error}");
    };
    refused(written.0.origin.update(put(&key("k"), "much too long", 1)).await, "23514");
    let of = PostgresConfig::new(written.0.server.url(), "SELECT value FROM of WHERE key = $1")
        .upsert("INSERT INTO of VALUES ($1, $2)");
    let of = origin_on_node(of);
    // This constraint is deferred until the commit.
    refused(of.update(put(&key("k"), "missing", 1)).await, "23503");

    let timed_out = format!("{} options='-c lock_timeout=1'", written.0.server.url());
    let locked = PostgresConfig::new(timed_out, SELECT_WRITTEN).upsert(UPSERT);
    let locked = PostgresOrigin::new(locked).unwrap();
    locked.update(put(&key("k"), "v", 1)).await.unwrap();
    written.0.admin.run("BEGIN; UPDATE written SET value = 'held'");
    let result = locked.update(put(&key("k"), "w", 2)).await;
    let Err(UpdateError::Unreached(error)) = result else { panic!("a lock timeout must be retryable: {result:?}") };
    assert!(error.to_string().contains("55P03"), "{error}");
    written.0.admin.run("ROLLBACK");
    assert_eq!(load(&written.0.origin, "k").await.unwrap(), Loaded::value("v"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn denied_row_does_not_hold_back_its_batch() {
    let written = PostgresWriteFixture::in_batches();
    written.0.admin.run(
        "CREATE FUNCTION deny() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE insufficient_privilege; END';
         CREATE TRIGGER deny BEFORE INSERT ON written FOR EACH ROW WHEN (length(NEW.value) > 1) EXECUTE FUNCTION deny()",
    );
    let value = |number| if number == 7 { "denied" } else { "v" };
    let updates = (0..20).map(|number| put(&key(format!("k{number}")), value(number), 1)).collect();
    for (number, result) in written.0.origin.update_many(updates).await.into_iter().enumerate() {
        assert!(
            matches!((number, &result), (7, Err(UpdateError::Unreached(_))) | (..7 | 8.., Ok(()))),
            "{number}: {result:?}"
        );
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn invalid_statement_is_reported_with_its_setting() {
    let postgres = PostgresFixture::users(|config| config);
    let check = async |config: PostgresConfig| PostgresOrigin::new(config).unwrap().check().await.unwrap_err();
    let selects = [
        ("SELECT body FROM users WHERE id = $1 OR id = $2", "must take one parameter, $1"),
        ("SELEC body FROM users WHERE id = $1", "syntax error at or near \"SELEC\""),
        ("SELECT bdy FROM users WHERE id = $1", "column \"bdy\" does not exist"),
        ("SELECT body FROM user_s WHERE id = $1", "relation \"user_s\" does not exist"),
        ("SELECT id, body FROM users WHERE id = $1", "returns 2 columns, but should return only the value"),
        ("SELECT now() FROM users WHERE id = $1", "its column now has unsupported type timestamptz: cast it to text"),
        (
            "SELECT body FROM users WHERE id = $1::float8",
            "its $1 has unsupported type float8: write it as $1::text::float8",
        ),
        ("SELECT body FROM users WHERE id = $1; DROP TABLE users", "multiple commands"),
    ];
    for (select, message) in selects {
        let error = check(PostgresConfig::new(postgres.server.url(), select)).await;
        assert_eq!(error.setting(), "select");
        assert!(error.message().contains(message), "{error}");
    }
    let config = || PostgresConfig::new(postgres.server.url(), SELECT);
    let upsert = "INSERT INTO users VALUES ($1, $2)";
    let fenced = "UPDATE users SET body = $2 WHERE id = $1 AND '' < $3";
    let others = [
        (config().select_many(SELECT), "select_many", "its $1 has unsupported type int4: cast it to an array of text"),
        (config().select_many("SELECT id FROM users WHERE id = ANY($1)"), "select_many", "returns 1 columns"),
        (config().upsert("DELETE FROM users WHERE id = $1"), "upsert", "must take $1, the key, and $2, the value"),
        (config().upsert("UPDATE users SET body = $2 WHERE id = $1 OR id = $4"), "upsert", "parameter $3"),
        (config().upsert(format!("{upsert} RETURNING id")), "upsert", "returns columns"),
        (config().upsert("UPDATE users SET body = $2 WHERE id = $1 AND id < $3"), "upsert", "cast its $3 to text"),
        (config().delete("DELETE FROM users WHERE id = $1 AND body = $2"), "delete", "may take $3"),
        (config().delete("DELETE FROM users"), "delete", "could not determine data type of parameter $1"),
        (config().upsert(upsert).upsert_many(upsert), "upsert_many", "cast it to an array of text"),
        (
            config().upsert(fenced).upsert_many("INSERT INTO users SELECT * FROM unnest($1::int[], $2::text[])"),
            "upsert_many",
            "must name $3, the version, if and only if upsert does",
        ),
    ];
    for (config, setting, message) in others {
        let error = check(config).await;
        assert_eq!(error.setting(), setting);
        assert!(error.message().contains(message), "{error}");
    }
}

#[test]
fn invalid_configuration_is_rejected() {
    let refused = |config: PostgresConfig| PostgresOrigin::new(config).unwrap_err();
    for url in ["", "users.db", "postgres://", "mysql://h/db", "postgres://h:port/db", "host=h sslmode=maybe"] {
        let error = refused(PostgresConfig::new(url, SELECT));
        assert_eq!(error.setting(), "url", "{url}");
    }
    let config = || PostgresConfig::new(format!("postgres://me:{SECRET}@h/db"), SELECT);
    assert_eq!(refused(config().batch_len_max(0)).setting(), "batch_len_max");
    assert_eq!(refused(config().connections_max(0)).setting(), "connections_max");
    assert_eq!(refused(config().upsert_many(UPSERT_MANY)).setting(), "upsert_many");
    assert_eq!(refused(config().ca_file("/no/such/file")).setting(), "ca_file");
    let shown = format!("{:?} {:?}", config(), PostgresOrigin::new(config()).unwrap());
    assert!(!shown.contains(SECRET), "{shown}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn write_without_a_configured_statement_is_refused() {
    let postgres = PostgresFixture::users(|config| config);
    assert!(!postgres.origin.takes_writes() && !postgres.origin.fences());
    for update in [put(&key("42"), "v", 1), delete(&key("42"), 1)] {
        let result = postgres.origin.update(update).await;
        assert!(matches!(result, Err(UpdateError::Refused(_))), "{result:?}");
    }
    assert!(PostgresWriteFixture::fenced().0.origin.fences());
    assert!(!PostgresWriteFixture::plain().0.origin.fences());
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn requests_fail_while_the_server_is_down_and_recover_afterwards() {
    let mut server = PostgresServer::stopped();
    let config = PostgresConfig::new(server.url(), "SELECT $1::text").upsert("SELECT WHERE $1::text = $2::text");
    let origin = PostgresOrigin::new(config).unwrap();
    for _ in 0..2 {
        assert!(!origin.check().await.unwrap());
        let error = load(&origin, "k").await.unwrap_err().to_string();
        assert!(error.contains("can't be reached"), "{error}");
        let result = origin.update(put(&key("k"), "v", 1)).await;
        assert!(matches!(result, Err(UpdateError::Unreached(_))), "{result:?}");

        server.restart();
        assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("k"));
        assert!(join_all((0..5).map(|_| load(&origin, "k"))).await.iter().all(Result::is_ok));
        // Break the pooled connections while they are idle.
        server.stop();
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn dropped_load_is_cancelled_on_the_server() {
    let fixture = PostgresReadFixture::new(1, false);
    let hanging = key("hanging");
    assert!(fixture.hang(&hanging));
    let cancelled = (0..5).map(|_| timeout(Duration::from_millis(200), fixture.0.origin.load(request(&hanging))));
    assert!(join_all(cancelled).await.iter().all(Result::is_err));
    while fixture.0.active_queries() > 0 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn there_are_never_more_connections_than_configured() {
    let postgres = PostgresFixture::with_config(
        "CREATE TABLE gate ()",
        "SELECT $1::text FROM (SELECT count(*) FROM gate) AS waited",
        |config| config.connections_max(3),
    );
    let origin = Arc::new(postgres.origin);
    assert!(origin.check().await.unwrap());
    // Lock from a separate connection, because `pg_stat_activity` is frozen within a transaction.
    let locker = postgres.server.admin();
    locker.run("BEGIN; LOCK gate");
    let loads: Vec<_> = (0..20)
        .map(|_| {
            let origin = Arc::clone(&origin);
            tokio::spawn(async move { load(&*origin, "k").await.unwrap() })
        })
        .collect();
    let postgres =
        PostgresFixture { origin: PostgresOrigin::new(PostgresConfig::new("host=h", SELECT)).unwrap(), ..postgres };
    while postgres.active_queries() < 3 {
        tokio::task::yield_now().await;
    }
    assert_eq!(postgres.connections(), 3);
    locker.run("COMMIT");
    for load in loads {
        assert_eq!(load.await.unwrap(), Loaded::value("k"));
    }
    assert_eq!(postgres.connections(), 3);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn passwords_and_certificates_are_verified_and_never_revealed() {
    let [own, other] = [(); 2].map(|()| SelfSigned::new(&["localhost"]));
    let (ca_file, other_file) = (own.cert_file.clone(), other.cert_file);
    let server = PostgresServer::start_with_tls(&own);
    server.admin().run(&format!("CREATE USER me PASSWORD '{SECRET}'"));
    let config = |password: &str, more: &str| {
        let address = server.address();
        let url = format!(
            "host=localhost hostaddr={} port={} user=me password={password} dbname=postgres {more}",
            address.ip(),
            address.port()
        );
        PostgresConfig::new(url, "SELECT ssl::text || $1 FROM pg_stat_ssl WHERE pid = pg_backend_pid()")
    };
    let load_with = async |config: PostgresConfig| load(&PostgresOrigin::new(config).unwrap(), "!").await;
    assert_eq!(load_with(config(SECRET, "")).await.unwrap(), Loaded::value("false!"));
    for mode in ["prefer", "require"] {
        let secured = || config(SECRET, &format!("sslmode={mode}"));
        assert_eq!(load_with(secured().ca_file(&ca_file)).await.unwrap(), Loaded::value("true!"), "{mode}");
        let error = load_with(secured().ca_file(&other_file)).await.unwrap_err().to_string();
        assert!(error.contains("certificate") && !error.contains(SECRET), "{error}");
    }
    let wrong = PostgresOrigin::new(config("wrong", "")).unwrap();
    let error: ConfigError = wrong.check().await.unwrap_err();
    assert_eq!(error.to_string(), "url: was rejected by the server: password authentication failed for user \"me\"");
    let error = load(&wrong, "k").await.unwrap_err().to_string();
    assert!(error.contains("url") && !error.contains("me\"") && !error.contains("wrong\""), "{error}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn write_interrupted_by_server_shutdown_has_an_unknown_outcome() {
    let mut written = PostgresWriteFixture::plain();
    assert!(written.inject_fault(&key("hang"), "hang"));
    let origin = written.0.origin;
    let update: Update = put(&key("hang"), "v", 1);
    let changing = tokio::spawn(async move { origin.update(update).await });
    let asleep = "SELECT 1 FROM pg_stat_activity WHERE application_name = $1 AND wait_event = 'PgSleep'";
    while written.0.admin.run_with(asleep, vec![Box::new("larder")]) == 0 {
        tokio::task::yield_now().await;
    }
    written.0.server.stop();
    let result = changing.await.unwrap();
    assert!(matches!(result, Err(UpdateError::Unknown(_))), "{result:?}");
}
