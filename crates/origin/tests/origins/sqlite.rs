//! Tests the SQLite origin against real database files.

use std::{sync::Arc, time::Duration};

use larder_core::{
    Error, Found, GroupConfig, Key, LoadError, Loaded, Loader, Node, Store, Update, UpdateError, loader_contract,
    store_contract,
    testing::{
        fake_peer::FakeNetwork,
        loader::{LoaderFixture, SECRET, request},
        node::{members, node_config},
        store::{self, delete, put},
    },
};
use larder_origin::{ConfigError, SqliteConfig, SqliteOrigin};
use rusqlite::{Connection, params, types::Value as SqlValue};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::{
    behind_contract::behind_contract,
    loads::{key, load, load_many},
};

/// A database in a temporary directory, with a connection for the test to modify it.
pub(crate) struct Database {
    pub(crate) writer: Connection,
    pub(crate) url: String,
    _dir: TempDir,
}

impl Database {
    pub(crate) fn new(sql: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let url = dir.path().join("test.db").to_str().unwrap().to_owned();
        let writer = Connection::open(&url).unwrap();
        writer.execute_batch(sql).unwrap();
        Self { writer, url, _dir: dir }
    }

    /// Creates a typical table with integer keys and text values.
    fn users() -> Self {
        Self::new("CREATE TABLE users (id INTEGER PRIMARY KEY, body); INSERT INTO users VALUES (42, 'Ada'), (7, 'Bo')")
    }

    fn open(&self, select: &str) -> Result<SqliteOrigin, ConfigError> {
        SqliteOrigin::open(SqliteConfig::new(&self.url, select))
    }

    fn open_many(&self, select: &str, select_many: &str) -> Result<SqliteOrigin, ConfigError> {
        SqliteOrigin::open(SqliteConfig::new(&self.url, select).select_many(select_many))
    }
}

const SELECT: &str = "SELECT body FROM users WHERE id = $1";
const SELECT_MANY: &str = "SELECT id, body FROM users WHERE id IN (SELECT value FROM json_each($1))";

struct SqliteReadFixture {
    database: Database,
    origin: SqliteOrigin,
}

impl SqliteReadFixture {
    fn new(batch_len_max: usize) -> Self {
        const HANG: &str = "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

        let database = Database::new("PRAGMA journal_mode = WAL; CREATE TABLE held (key PRIMARY KEY, state, value)");
        let value =
            format!("CASE state WHEN 'hang' THEN ({HANG}) WHEN 'fail' THEN json(CAST(value AS TEXT)) ELSE value END");
        let select = format!("SELECT {value} FROM held WHERE key = $1");
        let many =
            format!("SELECT asked.value, {value} FROM json_each($1) AS asked JOIN held ON held.key = asked.value");
        let many = many.replace("(value AS", "(held.value AS").replace("ELSE value", "ELSE held.value");
        let config = SqliteConfig::new(&database.url, select).select_many(many).batch_len_max(batch_len_max);
        Self { origin: SqliteOrigin::open(config).unwrap(), database }
    }

    fn insert_row(&self, key: &Key, state: &str, value: &[u8]) -> bool {
        let key = match str::from_utf8(key.as_bytes()) {
            Ok(text) => SqlValue::Text(text.to_owned()),
            Err(_) => SqlValue::Blob(key.as_bytes().to_vec()),
        };
        let insert = "INSERT OR REPLACE INTO held VALUES (?, ?, ?)";
        self.database.writer.execute(insert, params![key, state, value]).unwrap() == 1
    }
}

impl LoaderFixture for SqliteReadFixture {
    fn loader(&self) -> &dyn Loader {
        &self.origin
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

loader_contract!(contract, SqliteReadFixture::new(500));
loader_contract!(contract_in_small_batches, SqliteReadFixture::new(7));

#[tokio::test]
async fn text_blobs_and_numbers_are_values_and_null_is_not_found() {
    let database = Database::new(
        "CREATE TABLE t (k TEXT PRIMARY KEY, v);
         INSERT INTO t VALUES ('text', 'é'), ('blob', x'00ff'), ('empty', ''), ('integer', -7), ('real', 1.0),
                              ('large', 1e300), ('null', NULL)",
    );
    let origin = database
        .open_many("SELECT v FROM t WHERE k = $1", "SELECT k, v FROM t WHERE k IN (SELECT value FROM json_each($1))")
        .unwrap();
    let expected: [(&str, Option<&[u8]>); 8] = [
        ("text", Some("é".as_bytes())),
        ("blob", Some(b"\x00\xff")),
        ("empty", Some(b"")),
        ("integer", Some(b"-7")),
        ("real", Some(b"1.0")),
        ("large", Some(b"1.0e+300")),
        ("null", None),
        ("missing", None),
    ];
    let batch = load_many(&origin, &expected.map(|(key, _)| key)).await;
    for ((key, value), in_batch) in expected.into_iter().zip(batch) {
        let expected = value.map_or(Found::Nothing, |value| Found::Value(value.to_vec().into()));
        assert_eq!(load(&origin, key).await.unwrap().found, expected, "{key}");
        assert_eq!(in_batch, expected, "{key}");
    }
}

#[tokio::test]
async fn a_batch_is_one_statement() {
    let database = Database::users();
    // `select` always fails, so any result must come from `select_many`.
    let origin = database.open_many("SELECT json('{' || $1)", SELECT_MANY).unwrap();
    load(&origin, "42").await.unwrap_err();
    let found = load_many(&origin, &["7", "42"]).await;
    assert_eq!(found, [Found::Value("Bo".into()), Found::Value("Ada".into())]);
}

#[tokio::test]
async fn equivalent_keys_give_the_same_result_alone_and_in_a_batch() {
    let database = Database::users();
    let by_asked = "SELECT asked.value, body FROM json_each($1) AS asked JOIN users ON users.id = asked.value";
    for select_many in [SELECT_MANY, by_asked] {
        let origin = database.open_many(SELECT, select_many).unwrap();
        let keys = ["42", "042", " 42", "42.0", "43", "7"];
        for (key, in_batch) in keys.iter().zip(load_many(&origin, &keys).await) {
            assert_eq!(load(&origin, key).await.unwrap().found, in_batch, "{key:?} by {select_many}");
        }
        assert_eq!(load(&origin, "042").await.unwrap(), Loaded::value("Ada"));
    }
}

/// The huge value aborts the whole batch query, so the group must load the other keys separately.
#[tokio::test]
async fn row_over_the_sqlite_length_limit_fails_only_its_own_get() {
    let database = Database::users();
    database.writer.execute("UPDATE users SET body = zeroblob(100000000) WHERE id = 7", []).unwrap();
    let origin = Arc::new(database.open_many(SELECT, SELECT_MANY).unwrap());
    let node = Node::new(node_config("a", FakeNetwork::default()), members(&["a"])).unwrap();
    let group = node.open_group("users", GroupConfig::default(), Some(origin)).unwrap();
    let results = group.get_many(&["1", "7", "42"], Duration::from_secs(10)).await.unwrap();
    assert_eq!(results[0].as_ref().unwrap().value, None);
    assert!(results[1].as_ref().unwrap_err().is_too_large());
    assert_eq!(results[2].as_ref().unwrap().value.as_deref(), Some(&b"Ada"[..]));
}

#[tokio::test]
async fn load_waits_for_a_writers_lock() {
    let database = Database::users();
    let origin = database.open(SELECT).unwrap();
    database.writer.execute_batch("BEGIN EXCLUSIVE; UPDATE users SET body = 'Eve' WHERE id = 42").unwrap();
    let mut waiting = Box::pin(load(&origin, "42"));
    // If the load did not wait for the lock, it would fail within this time.
    timeout(Duration::from_millis(100), &mut waiting).await.unwrap_err();
    database.writer.execute_batch("COMMIT").unwrap();
    assert_eq!(waiting.await.unwrap(), Loaded::value("Eve"));
}

#[tokio::test]
async fn row_and_schema_changes_are_picked_up() {
    let database = Database::users();
    let origin = database.open(SELECT).unwrap();
    assert_eq!(load(&origin, "8").await.unwrap(), Loaded::nothing());
    database.writer.execute_batch("INSERT INTO users VALUES (8, 'Cy'); ALTER TABLE users ADD COLUMN age").unwrap();
    assert_eq!(load(&origin, "8").await.unwrap(), Loaded::value("Cy"));

    database.writer.execute_batch("ALTER TABLE users RENAME TO people").unwrap();
    let error = load(&origin, "8").await.unwrap_err().to_string();
    assert!(error.contains("no such table: users") && !error.contains("SELECT"), "{error}");
    database.writer.execute_batch("ALTER TABLE people RENAME TO users").unwrap();
    assert_eq!(load(&origin, "8").await.unwrap(), Loaded::value("Cy"));
}

#[test]
fn invalid_select_is_reported_with_its_setting() {
    let database = Database::users();
    let cases = [
        ("", "SQL is empty"),
        ("SELECT body FROM users WHERE id = $2", "must take one parameter"),
        ("SELECT body FROM users WHERE id = $key", "must take one parameter"),
        ("SELECT body FROM users WHERE id = $1 OR id = $2", "must take one parameter"),
        ("SELEC body FROM users WHERE id = $1", "near \"SELEC\": syntax error, at byte 0"),
        ("SELECT bdy FROM users WHERE id = $1", "no such column: bdy, at byte 7"),
        ("SELECT body FROM user WHERE id = $1", "no such table: user, in"),
        ("SELECT body FROM users WHERE id = $1 AND (", "incomplete input"),
        ("SELECT id, body FROM users WHERE id = $1", "returns 2 columns"),
        ("DELETE FROM users WHERE id = $1 RETURNING body", "must only read"),
        ("SELECT body FROM users WHERE id = $1; DROP TABLE users", "ultiple statements"),
    ];
    for (select, message) in cases {
        let error = database.open(select).unwrap_err();
        assert_eq!(error.setting(), "select");
        assert!(error.message().contains(message), "{error}");
    }
    let error = database.open_many(SELECT, SELECT).unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("select_many: returns 1 columns, but should return only the key and the value: {SELECT:?}")
    );
}

#[test]
fn invalid_database_file_is_reported_with_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let text = dir.path().join("text");
    std::fs::write(&text, "not a database, and long enough to be sure of it".repeat(100)).unwrap();
    for path in [text, dir.path().join("missing.db"), dir.path().to_owned()] {
        let error = SqliteOrigin::open(SqliteConfig::new(path.to_str().unwrap(), SELECT)).unwrap_err();
        assert_eq!(error.setting(), "url");
        assert!(error.message().contains(path.to_str().unwrap()), "{error}");
    }
    assert!(!dir.path().join("missing.db").exists());
}

#[tokio::test]
async fn a_url_may_be_a_path_with_or_without_scheme_or_a_file_uri() {
    let database = Database::users();
    let path = &database.url;
    for url in [path.clone(), format!("sqlite:{path}"), format!("sqlite://{path}"), format!("file:{path}?mode=ro")] {
        let origin = SqliteOrigin::open(SqliteConfig::new(&url, SELECT)).unwrap();
        assert_eq!(load(&origin, "42").await.unwrap(), Loaded::value("Ada"), "{url}");
    }
}

/// Binary keys, some of which are also valid UTF-8.
const BLOBS: [&[u8]; 6] = [b"abc", b"\xff\x00", b"\x00\x01", b"\xc3\x28", "\u{e9}".as_bytes(), b"\x80abc"];

#[tokio::test]
async fn blob_keys_are_found_whether_or_not_they_are_utf_8() {
    let database = Database::new("CREATE TABLE files (hash BLOB PRIMARY KEY, body); CREATE TABLE hash (hash TEXT)");
    for key in BLOBS {
        database.writer.execute("INSERT INTO files VALUES (?, 'there')", [key]).unwrap();
    }
    for select in [
        "SELECT body FROM files WHERE hash = $1",
        "SELECT body FROM files AS f WHERE $1 = f.\"Hash\" AND body IS NOT NULL",
        "SELECT body FROM files WHERE [hash]==?",
    ] {
        let many = "SELECT value, body FROM json_each($1) JOIN files ON hash = value";
        let origin = database.open_many(select, many).unwrap();
        for key in BLOBS {
            let found = origin.load(request(&Key::copy_from(key).unwrap())).await.unwrap();
            assert_eq!(found, Loaded::value("there"), "{} by {select}", key.escape_ascii());
        }
        let requests = BLOBS.map(|key| request(&Key::copy_from(key).unwrap())).into();
        for result in origin.load_many(requests).await.unwrap() {
            assert_eq!(result.unwrap(), Loaded::value("there"), "{select}");
        }
    }
}

/// Binding the key as text would add a second row, while other programs keep reading the old one.
#[tokio::test]
async fn keys_in_a_column_of_blobs_are_written_as_blobs() {
    let database = Database::new("CREATE TABLE files (hash BLOB PRIMARY KEY, body)");
    let config = SqliteConfig::new(&database.url, "SELECT body FROM files WHERE hash = $1")
        .upsert("INSERT INTO files VALUES ($1, $2) ON CONFLICT DO UPDATE SET body = excluded.body")
        .upsert_many(
            "INSERT INTO files SELECT value, $2 ->> key FROM json_each($1) WHERE true
             ON CONFLICT DO UPDATE SET body = excluded.body",
        )
        .delete("DELETE FROM files WHERE hash = $1");
    let origin = SqliteOrigin::open(config).unwrap();
    let count = |fragment: &str| -> i64 {
        database
            .writer
            .query_row(&format!("SELECT count(*) FROM files WHERE {fragment}"), [], |row| row.get(0))
            .unwrap()
    };
    database.writer.execute("INSERT INTO files VALUES (?, 'old')", [BLOBS[0]]).unwrap();
    // A blob column can also contain text keys.
    database.writer.execute("INSERT INTO files VALUES ('text', 'old')", []).unwrap();
    assert_eq!(load(&origin, "text").await.unwrap(), Loaded::value("old"));
    let updates = |value: &str| BLOBS.map(|key| put(&Key::copy_from(key).unwrap(), value, 1));
    for update in updates("alone") {
        origin.update(update).await.unwrap();
    }
    assert_eq!(count("typeof(hash) = 'blob' AND body = 'alone'"), 6);
    // The put must update the text row instead of adding a blob duplicate.
    origin.update(put(&key("text"), "new", 1)).await.unwrap();
    assert_eq!((count("hash = 'text' AND body = 'new'"), count("true")), (1, 7));
    assert!(origin.update_many(updates("together").into()).await.iter().all(Result::is_ok));
    assert_eq!((count("typeof(hash) = 'blob' AND body = 'together'"), count("true")), (6, 7));
    for key in BLOBS.into_iter().chain([&b"text"[..]]) {
        origin.update(delete(&Key::copy_from(key).unwrap(), 2)).await.unwrap();
    }
    assert_eq!(count("true"), 0);
}

#[tokio::test]
async fn replaced_database_file_is_reopened_for_reads_and_writes() {
    let database = Database::new(CREATE_WRITTEN);
    let config = SqliteConfig::new(&database.url, SELECT_WRITTEN).upsert(UPSERT);
    let origin = SqliteOrigin::open(config).unwrap();
    for name in ["first", "second"] {
        origin.update(put(&key("k"), "old", 1)).await.unwrap();
        assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("old"));
        let other = Database::new(&format!("{CREATE_WRITTEN}; INSERT INTO written VALUES ('k', '{name}', '')"));
        std::fs::rename(&other.url, &database.url).unwrap();
        assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value(name));
        origin.update(put(&key("new"), name, 1)).await.unwrap();
        let stored: String =
            other.writer.query_row("SELECT value FROM written WHERE key = 'new'", [], |row| row.get(0)).unwrap();
        assert_eq!(stored, name);
    }
    std::fs::remove_file(&database.url).unwrap();
    assert!(load(&origin, "k").await.is_err(), "the file is gone");
}

#[tokio::test]
async fn changed_symlink_target_is_followed() {
    let [old, new] = ["old", "new"].map(|value| {
        Database::new(&format!(
            "PRAGMA journal_mode = WAL; {CREATE_WRITTEN}; INSERT INTO written VALUES ('k', '{value}', '')"
        ))
    });
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("a link.db");
    std::os::unix::fs::symlink(&old.url, &link).unwrap();
    let urls = [link.display().to_string(), format!("file://{}/a%20link.db?cache=private", dir.path().display())];
    let origins = urls.map(|url| SqliteOrigin::open(SqliteConfig::new(url, SELECT_WRITTEN).upsert(UPSERT)).unwrap());
    for origin in &origins {
        assert_eq!(load(origin, "k").await.unwrap(), Loaded::value("old"));
    }
    std::fs::remove_file(&link).unwrap();
    std::os::unix::fs::symlink(&new.url, &link).unwrap();
    for origin in &origins {
        assert_eq!(load(origin, "k").await.unwrap(), Loaded::value("new"));
        origin.update(put(&key("k"), "new", 1)).await.unwrap();
    }
    assert_eq!(load(&old.open(SELECT_WRITTEN).unwrap(), "k").await.unwrap(), Loaded::value("old"));
}

#[tokio::test]
async fn replaced_database_is_not_opened_with_the_old_wal() {
    let database = Database::new(&format!("PRAGMA journal_mode = WAL; {CREATE_WRITTEN}"));
    let origin = SqliteOrigin::open(SqliteConfig::new(&database.url, SELECT_WRITTEN).upsert(UPSERT)).unwrap();
    origin.update(put(&key("k"), "old", 1)).await.unwrap();
    assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("old"));
    let other = Database::new(&format!("{CREATE_WRITTEN}; INSERT INTO written VALUES ('k', 'new', '')"));
    std::fs::rename(&other.url, &database.url).unwrap();
    for log in ["-wal", "-shm"] {
        let error = load(&origin, "k").await.unwrap_err().to_string();
        assert!(error.contains("delete the database's -wal and -shm files"), "{error}");
        let error = origin.update(put(&key("k"), "mixed", 2)).await.unwrap_err();
        assert!(matches!(&error, UpdateError::Unreached(_)) && error.to_string().contains("-wal"), "{error}");
        std::fs::remove_file(format!("{}{log}", database.url)).unwrap();
    }
    assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("new"));
    origin.update(put(&key("k"), "newer", 3)).await.unwrap();
    assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("newer"));
}

#[tokio::test]
async fn new_wal_of_a_replaced_database_is_accepted_by_every_origin() {
    let database = Database::new(&format!("PRAGMA journal_mode = WAL; {CREATE_WRITTEN}"));
    let open = || SqliteOrigin::open(SqliteConfig::new(&database.url, SELECT_WRITTEN).upsert(UPSERT)).unwrap();
    let (first, second) = (open(), open());
    first.update(put(&key("k"), "old", 1)).await.unwrap();
    assert_eq!(load(&second, "k").await.unwrap(), Loaded::value("old"));
    database.writer.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
    drop(database.writer);
    let other = Database::new(&format!("PRAGMA journal_mode = WAL; {CREATE_WRITTEN}"));
    drop(other.writer);
    std::fs::rename(&other.url, &database.url).unwrap();
    assert_eq!(load(&first, "k").await.unwrap(), Loaded::nothing());
    first.update(put(&key("k"), "new", 2)).await.unwrap();
    assert_eq!(load(&second, "k").await.unwrap(), Loaded::value("new"));
}

/// One bad row must not make the whole database look unhealthy.
#[tokio::test]
async fn row_error_affects_one_key_and_table_error_affects_all() {
    let database = Database::users();
    let name = "SELECT json_extract(body, '$.name') FROM users WHERE id = $1";
    let names = "SELECT id, json_extract(body, '$.name') FROM users WHERE id IN (SELECT value FROM json_each($1))";
    let origin = database.open_many(name, names).unwrap();
    database.writer.execute("UPDATE users SET body = '{\"name\":\"Ada\"}' WHERE id = 42", []).unwrap();
    let is_about_one_key = |error: LoadError| error.downcast_ref::<Error>().unwrap().is_about_one_key();
    assert_eq!(load(&origin, "42").await.unwrap(), Loaded::value("Ada"));
    assert!(is_about_one_key(load(&origin, "7").await.unwrap_err()));
    let both = || ["7", "42"].map(|key| request(&Key::new(key).unwrap())).into();
    assert!(is_about_one_key(origin.load_many(both()).await.unwrap_err()));

    database.writer.execute_batch("ALTER TABLE users RENAME TO people").unwrap();
    assert!(!is_about_one_key(load(&origin, "42").await.unwrap_err()));
    assert!(!is_about_one_key(origin.load_many(both()).await.unwrap_err()));
}

#[test]
fn batch_size_of_zero_is_rejected() {
    let database = Database::users();
    let error = SqliteOrigin::open(SqliteConfig::new(&database.url, SELECT).batch_len_max(0)).unwrap_err();
    assert_eq!(error.setting(), "batch_len_max");
}

#[test]
fn without_select_many_there_are_no_batches() {
    assert_eq!(Database::users().open(SELECT).unwrap().batch_len_max(), 1);
}

/// A writable origin over a table of keys, values and versions.
struct SqliteWriteFixture {
    database: Database,
    origin: SqliteOrigin,
}

const CREATE_WRITTEN: &str = "CREATE TABLE written (key PRIMARY KEY, value, version TEXT) WITHOUT ROWID";
const SELECT_WRITTEN: &str = "SELECT value FROM written WHERE key = $1";
const UPSERT: &str = "INSERT INTO written VALUES ($1, $2, '') ON CONFLICT DO UPDATE SET value = excluded.value";
const DELETE: &str = "DELETE FROM written WHERE key = $1";
const UPSERT_MANY: &str = "INSERT INTO written SELECT value, $2 ->> key, '' FROM json_each($1) WHERE true
    ON CONFLICT DO UPDATE SET value = excluded.value";
const FENCED_UPSERT: &str = "INSERT INTO written VALUES ($1, $2, $3)
    ON CONFLICT DO UPDATE SET value = excluded.value, version = excluded.version WHERE excluded.version >= version";
const FENCED_DELETE: &str = "DELETE FROM written WHERE key = $1 AND version <= $3";
const FENCED_UPSERT_MANY: &str =
    "INSERT INTO written SELECT value, $2 ->> key, $3 ->> key FROM json_each($1) WHERE true
    ON CONFLICT DO UPDATE SET value = excluded.value, version = excluded.version WHERE excluded.version >= version";

impl SqliteWriteFixture {
    fn plain() -> Self {
        Self::new(|config| config.upsert(UPSERT).delete(DELETE))
    }

    fn in_batches(batch_len_max: usize) -> Self {
        Self::new(|config| config.upsert(UPSERT).delete(DELETE).upsert_many(UPSERT_MANY).batch_len_max(batch_len_max))
    }

    fn fenced() -> Self {
        Self::new(|config| config.upsert(FENCED_UPSERT).delete(FENCED_DELETE).upsert_many(FENCED_UPSERT_MANY))
    }

    fn new(configure: impl FnOnce(SqliteConfig) -> SqliteConfig) -> Self {
        let database = Database::new(&format!("PRAGMA journal_mode = WAL; {CREATE_WRITTEN}"));
        let config = configure(SqliteConfig::new(&database.url, SELECT_WRITTEN));
        Self { origin: SqliteOrigin::open(config).unwrap(), database }
    }

    /// Installs triggers that run the given SQL whenever `key` is written.
    fn on_write(&self, key: &Key, fragment: &str) -> bool {
        let key = str::from_utf8(key.as_bytes()).unwrap();
        for (name, event) in [("inserted", "INSERT"), ("updated", "UPDATE")] {
            let trigger = format!(
                "CREATE TRIGGER IF NOT EXISTS {name} BEFORE {event} ON written WHEN NEW.key = '{key}' BEGIN {fragment}; END"
            );
            self.database.writer.execute_batch(&trigger).unwrap();
        }
        true
    }

    async fn stored(&self, key: &str) -> Found {
        load(&self.origin, key).await.unwrap().found
    }
}

const ENDLESS_QUERY: &str =
    "SELECT count(*) FROM (WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n) SELECT i FROM n)";

impl store::StoreFixture for SqliteWriteFixture {
    fn store(&self) -> &dyn Store {
        &self.origin
    }

    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    fn reject(&self, key: &Key) -> bool {
        self.on_write(key, &format!("SELECT RAISE(ABORT, 'the password is {SECRET}')"))
    }

    fn hang(&self, key: &Key) -> bool {
        self.on_write(key, ENDLESS_QUERY)
    }

    fn is_serial(&self) -> bool {
        true
    }
}

store_contract!(writes, SqliteWriteFixture::plain());
store_contract!(writes_in_batches, SqliteWriteFixture::in_batches(500));
store_contract!(writes_in_small_batches, SqliteWriteFixture::in_batches(7));
store_contract!(writes_that_are_fenced, SqliteWriteFixture::fenced());
behind_contract!(behind_writes, SqliteWriteFixture::plain());
behind_contract!(behind_writes_in_batches, SqliteWriteFixture::in_batches(7));

fn expect_refused(result: Result<(), UpdateError>) -> String {
    let Err(UpdateError::Refused(error) | UpdateError::Unreached(error)) = result else { panic!("{result:?}") };
    error.to_string()
}

#[tokio::test]
async fn older_write_does_not_resurrect_a_soft_deleted_row() {
    const KEEP: &str = "UPDATE written SET value = NULL, version = $3 WHERE key = $1 AND version <= $3";
    let written = SqliteWriteFixture::new(|config| config.upsert(FENCED_UPSERT).delete(KEEP));
    written.origin.update(put(&key("k"), "v", 1)).await.unwrap();
    written.origin.update(delete(&key("k"), 3)).await.unwrap();
    let late = written.origin.update(put(&key("k"), "late", 2)).await;
    assert!(matches!(late, Err(UpdateError::Conflict)), "{late:?}");
    assert_eq!(written.stored("k").await, Found::Nothing);
}

#[tokio::test]
async fn text_is_written_as_text_and_all_else_as_a_blob() {
    let written = SqliteWriteFixture::in_batches(10);
    let values: [(&str, &[u8], &str); 5] = [
        ("text", "é".as_bytes(), "text"),
        ("number", b"042", "text"),
        ("empty", b"", "text"),
        ("nul", b"a\0b", "blob"),
        ("bytes", b"\xff", "blob"),
    ];
    let batch: Vec<Update> = values.iter().map(|(name, value, _)| put(&key(name), value, 1)).collect();
    assert!(written.origin.update_many(batch).await.iter().all(Result::is_ok));
    for (name, value, in_batch) in values {
        let type_of = || -> String {
            let sql = "SELECT typeof(value) FROM written WHERE key = ?";
            written.database.writer.query_row(sql, [name], |row| row.get(0)).unwrap()
        };
        assert_eq!(type_of(), in_batch, "{name}");
        written.origin.update(put(&key(name), value, 2)).await.unwrap();
        assert_eq!(type_of(), in_batch, "{name}");
    }
}

#[tokio::test]
async fn a_batch_is_one_statement_and_one_transaction() {
    // `upsert` always fails, so any success must come from `upsert_many`.
    let refused = "INSERT INTO written VALUES ($1, json('{' || $2), '')";
    let written = SqliteWriteFixture::new(|config| config.upsert(refused).delete(DELETE).upsert_many(UPSERT_MANY));
    written.origin.update(put(&key("a"), "1", 1)).await.unwrap_err();
    let batch = vec![put(&key("a"), "1", 1), delete(&key("c"), 1), put(&key("b"), "2", 1)];
    let results = written.origin.update_many(batch).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(written.stored("b").await, Found::Value("2".into()));
}

#[tokio::test]
async fn immediate_and_deferred_constraint_violations_are_refused() {
    let written = SqliteWriteFixture::plain();
    let sql = "CREATE TABLE of (key PRIMARY KEY REFERENCES written DEFERRABLE INITIALLY DEFERRED);
               CREATE TABLE small (key PRIMARY KEY, value CHECK (length(value) < 3))";
    written.database.writer.execute_batch(sql).unwrap();
    let small = SqliteConfig::new(&written.database.url, "SELECT value FROM small WHERE key = $1")
        .upsert("INSERT INTO small VALUES ($1, $2)");
    let small = SqliteOrigin::open(small).unwrap();
    let message = expect_refused(small.update(put(&key("k"), "long", 1)).await);
    assert!(message.contains("275"), "SQLITE_CONSTRAINT_CHECK: {message}");
    let referencing = SqliteConfig::new(&written.database.url, "SELECT key FROM of WHERE key = $1")
        .upsert("INSERT INTO of SELECT $1 WHERE $2 <> ''");
    let referencing = SqliteOrigin::open(referencing).unwrap();
    let message = expect_refused(referencing.update(put(&key("k"), "v", 1)).await);
    assert!(message.contains("787"), "SQLITE_CONSTRAINT_FOREIGNKEY: {message}");
    assert_eq!(load(&referencing, "k").await.unwrap().found, Found::Nothing);
    written.origin.update(put(&key("k"), "v", 1)).await.unwrap();
    referencing.update(put(&key("k"), "v", 2)).await.unwrap();
}

#[tokio::test]
async fn write_waits_for_another_writers_lock() {
    let written = SqliteWriteFixture::plain();
    written.database.writer.execute_batch("BEGIN IMMEDIATE").unwrap();
    let mut waiting = written.origin.update(put(&key("k"), "v", 1));
    // Longer than one attempt, so a write that did not retry would fail by now.
    timeout(Duration::from_millis(300), &mut waiting).await.unwrap_err();
    assert_eq!(written.stored("k").await, Found::Nothing);
    written.database.writer.execute_batch("COMMIT").unwrap();
    waiting.await.unwrap();
    assert_eq!(written.stored("k").await, Found::Value("v".into()));
}

#[tokio::test]
async fn write_cancelled_while_waiting_is_never_applied() {
    let written = SqliteWriteFixture::plain();
    written.database.writer.execute_batch("BEGIN IMMEDIATE").unwrap();
    let cancelled = written.origin.update(put(&key("given up"), "v", 1));
    timeout(Duration::from_millis(50), cancelled).await.unwrap_err();
    written.database.writer.execute_batch("COMMIT").unwrap();
    // There is only one write connection, so this runs after the cancelled write.
    written.origin.update(put(&key("k"), "v", 2)).await.unwrap();
    assert_eq!(written.stored("given up").await, Found::Nothing);
}

#[tokio::test]
async fn trigger_rollback_refuses_only_its_own_write() {
    let written = SqliteWriteFixture::in_batches(10);
    written.on_write(&key("ends"), "SELECT RAISE(ROLLBACK, 'no')");
    let batch = vec![put(&key("a"), "1", 1), put(&key("ends"), "2", 1), put(&key("b"), "3", 1)];
    let mut results = written.origin.update_many(batch).await;
    expect_refused(results.remove(1));
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(written.stored("a").await, Found::Value("1".into()));
}

/// Counts transactions using the change counter in the SQLite file header.
#[tokio::test]
async fn poison_write_is_isolated_in_few_transactions() {
    let database = Database::new(CREATE_WRITTEN);
    let config = SqliteConfig::new(&database.url, SELECT_WRITTEN).upsert(UPSERT).upsert_many(UPSERT_MANY);
    let written = SqliteWriteFixture { origin: SqliteOrigin::open(config).unwrap(), database };
    written.on_write(&key("k17"), "SELECT RAISE(ABORT, 'no')");
    let changes = || {
        let head = std::fs::read(&written.database.url).unwrap();
        u32::from_be_bytes(head[24..28].try_into().unwrap())
    };
    let before = changes();
    let batch = (0..100).map(|index| put(&key(format!("k{index}")), "v", 1)).collect();
    for (index, result) in written.origin.update_many(batch).await.into_iter().enumerate() {
        match index == 17 {
            true => drop(expect_refused(result)),
            false => assert!(result.is_ok(), "{index}: {result:?}"),
        }
    }
    let transactions = changes() - before;
    assert!(transactions <= 12, "{transactions} transactions for one of a hundred");
}

#[tokio::test]
async fn write_without_a_configured_statement_is_refused() {
    let database = Database::users();
    let read_only = database.open(SELECT).unwrap();
    assert!(!read_only.takes_writes());
    let message = expect_refused(read_only.update(put(&key("42"), "v", 1)).await);
    assert!(message.contains("set its upsert"), "{message}");
    let config = SqliteConfig::new(&database.url, SELECT).upsert("UPDATE users SET body = $2 WHERE id = $1");
    let origin = SqliteOrigin::open(config).unwrap();
    assert!(origin.takes_writes() && !origin.fences());
    let message = expect_refused(origin.update(delete(&key("42"), 1)).await);
    assert!(message.contains("set its delete"), "{message}");
    origin.update(put(&key("42"), "Eve", 1)).await.unwrap();
    assert_eq!(load(&origin, "42").await.unwrap(), Loaded::value("Eve"));
}

#[test]
fn invalid_write_statement_is_reported_with_its_setting() {
    let database = Database::new(CREATE_WRITTEN);
    let open = |configure: &dyn Fn(SqliteConfig) -> SqliteConfig| {
        SqliteOrigin::open(configure(SqliteConfig::new(&database.url, SELECT_WRITTEN))).unwrap_err()
    };
    let upserts = [
        ("SELECT $1, $2", "must write"),
        ("DELETE FROM written WHERE key = $1", "must take $1, the key, and $2, the value"),
        ("INSERT INTO written VALUES ($1, $2, $4)", "and may take $3, the version, and nothing else"),
        ("INSERT INTO written VALUES (?, ?, '')", "must take $1"),
        ("INSERT INTO written VALUES ($1, $2)", "table written has 3 columns but 2 values were supplied"),
        ("INSERT INTO written VALUES ($1, $2, $3) RETURNING value", "leave RETURNING out"),
        ("INSERT INTO writen VALUES ($1, $2, $3)", "no such table: writen"),
    ];
    for (upsert, message) in upserts {
        let error = open(&|config| config.upsert(upsert));
        assert_eq!(error.setting(), "upsert");
        assert!(error.message().contains(message), "{error}");
    }
    let error = open(&|config| config.delete("DELETE FROM written WHERE key = $1 AND value = $2"));
    assert_eq!(error.setting(), "delete");
    assert!(error.message().contains("must take $1, the key, and may take $3"), "{error}");
    let error = open(&|config| config.upsert(FENCED_UPSERT).upsert_many(UPSERT_MANY));
    assert_eq!(error.to_string(), "upsert_many: must name $3, the version, if and only if upsert does");
    let error = open(&|config| config.upsert_many(UPSERT_MANY));
    assert_eq!(error.setting(), "upsert_many");
}

#[test]
fn origin_fences_only_if_all_statements_use_the_version() {
    assert!(SqliteWriteFixture::fenced().origin.fences());
    assert!(!SqliteWriteFixture::plain().origin.fences());
    assert!(!SqliteWriteFixture::new(|config| config.upsert(FENCED_UPSERT).delete(DELETE)).origin.fences());
}
