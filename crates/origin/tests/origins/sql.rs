//! Tests behaviour that SQLite and PostgreSQL must share: rows as values, and the classification of failed writes.

use larder_core::{
    Error, Found, Key, LoadError, Loaded, Loader, Store, UpdateError, Value,
    testing::{
        loader::request,
        store::{delete, put},
    },
};
use larder_origin::{PostgresConfig, PostgresOrigin, SqlFormat, SqliteConfig, SqliteOrigin};
use larder_testkit::{log::LogCapture, servers::postgres::PostgresServer};

use crate::{
    spellings::{NEVER, flush, start},
    sqlite::Database,
};

const SCHEMA: &str = "CREATE TABLE shelves (name text PRIMARY KEY);
    CREATE TABLE jars (id int, shelf text REFERENCES shelves CHECK (shelf <> 'floor'), litres real);
    INSERT INTO shelves VALUES ('top');
    INSERT INTO jars VALUES (1, 'top', 0.5), (2, NULL, NULL), (3, NULL, NULL), (3, NULL, NULL)";
const SELECT: &str = "SELECT * FROM jars WHERE id = $1;";
const UPDATE: &str = "UPDATE jars SET shelf = $2 WHERE id = $1 AND shelf IS DISTINCT FROM $2";

fn key(id: u8) -> Key {
    Key::new(id.to_string()).unwrap()
}

#[tokio::test]
async fn sqlite_serves_rows_and_judges_writes() {
    for columns in ["jars.*", "asked.value, jars.*"] {
        let database = Database::new(SCHEMA);
        let config = SqliteConfig::new(&database.url, SELECT)
            .format(SqlFormat::Row)
            .upsert(UPDATE)
            .select_many(format!("SELECT {columns} FROM json_each($1) AS asked JOIN jars ON jars.id = asked.value"))
            .upsert_many("UPDATE jars SET shelf = $2 ->> put.key FROM json_each($1) AS put WHERE jars.id = put.value");
        let (origin, run) =
            (SqliteOrigin::open(config).unwrap(), |sql: &str| database.writer.execute_batch(sql).unwrap());
        assert_rows_are_objects(&origin, run).await;
        assert_several_rows_fail_only_their_key(&origin, run).await;
        assert_only_bad_values_are_condemned(&origin, run).await;
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_serves_rows_and_judges_writes() {
    for columns in ["*", "id, *"] {
        let server = PostgresServer::start();
        let admin = server.admin();
        admin.run(SCHEMA);
        let config = PostgresConfig::new(server.url(), SELECT)
            .format(SqlFormat::Row)
            .upsert(UPDATE)
            .select_many(format!("SELECT {columns} FROM jars WHERE id = ANY($1)"))
            .upsert_many("UPDATE jars SET shelf = v FROM unnest($1::int[], $2::text[]) AS put (k, v) WHERE id = k");
        let (origin, run) = (PostgresOrigin::new(config).unwrap(), |sql: &str| admin.run(sql));
        assert_rows_are_objects(&origin, run).await;
        assert_several_rows_fail_only_their_key(&origin, run).await;
        assert_only_bad_values_are_condemned(&origin, run).await;
    }
}

#[tokio::test]
async fn sqlite_write_that_a_trigger_ignores_is_refused() {
    let triggers = "CREATE TRIGGER keep BEFORE UPDATE ON jars WHEN OLD.id = 1 BEGIN SELECT RAISE(IGNORE); END;
        CREATE TRIGGER stay BEFORE DELETE ON jars WHEN OLD.id = 1 BEGIN SELECT RAISE(IGNORE); END;
        INSERT INTO shelves VALUES ('low')";
    let database = Database::new(&format!("{SCHEMA}; {triggers}"));
    let config = SqliteConfig::new(&database.url, "SELECT shelf FROM jars WHERE id = $1")
        .upsert("UPDATE jars SET shelf = $2 WHERE id = $1")
        .upsert_many("UPDATE jars SET shelf = $2 ->> put.key FROM json_each($1) AS put WHERE jars.id = put.value")
        .delete("DELETE FROM jars WHERE id = $1");
    let origin = SqliteOrigin::open(config).unwrap();
    for (update, expected) in [
        (put(&key(1), "low", 1), "condemned"),
        (put(&key(1), "top", 1), "done"),
        (delete(&key(1), 1), "condemned"),
        (delete(&key(9), 1), "done"),
    ] {
        assert_eq!(verdict(&origin.update(update.clone()).await), expected, "{update:?}");
        let batch = origin.update_many(vec![update, put(&key(2), "low", 1)]).await;
        assert_eq!([verdict(&batch[0]), verdict(&batch[1])], [expected, "done"]);
    }
}

/// The group can't know whether such a statement has skipped its row on purpose.
#[tokio::test]
async fn put_that_the_statement_ignores_is_acknowledged_and_not_served() {
    let tables = "CREATE TABLE t (k text PRIMARY KEY, v text); INSERT INTO t VALUES ('taken', 'first')";
    let database = Database::new(tables);
    let config = SqliteConfig::new(&database.url, "SELECT v FROM t WHERE k = $1");
    let config = config.upsert("INSERT INTO t VALUES ($1, $2) ON CONFLICT DO NOTHING").read_back(false);
    for delay in [None, Some(NEVER)] {
        let nodes = start(delay, || SqliteOrigin::open(config.clone()).unwrap()).await;
        let free = format!("free {delay:?}");
        nodes[0].put("taken", "second").await;
        nodes[0].put(&free, "second").await;
        flush(&nodes).await;
        assert_eq!(nodes[1].get("taken").await.as_deref(), Some("first"));
        assert!(nodes.iter().any(|node| node.group.get_now(free.as_bytes()).is_some()), "an applied put stays cached");
    }
}

async fn assert_rows_are_objects(origin: &impl Loader, run: impl Fn(&str)) {
    let assert_row = async |json: &'static str| {
        let row = Loaded::value(Value::from(json).with_content_type("application/json"));
        assert_eq!(origin.load(request(&key(1))).await.unwrap(), row);
        let batch = origin.load_many(vec![request(&key(9)), request(&key(1))]).await.unwrap();
        assert_eq!(batch.into_iter().map(Result::unwrap).collect::<Vec<_>>(), [Loaded::nothing(), row]);
    };
    assert_row(r#"{"id":1,"shelf":"top","litres":0.5}"#).await;
    run("ALTER TABLE jars ADD COLUMN lid text");
    assert_row(r#"{"id":1,"shelf":"top","litres":0.5,"lid":null}"#).await;
}

/// Checks that a load has failed for its key alone, and names the statement in the setting `setting`.
fn assert_several_rows(result: &Result<Loaded, LoadError>, setting: &str) {
    let error = result.as_ref().unwrap_err().downcast_ref::<Error>().unwrap();
    assert!(error.is_origin() && error.is_about_one_key(), "{error:?}");
    assert!(error.message().contains(&format!("'s {setting} found several rows")), "{error}");
    assert!(error.reason().unwrap().contains("SELECT"), "{error:?}");
}

async fn assert_several_rows_fail_only_their_key(origin: &impl Loader, run: impl Fn(&str)) {
    run("INSERT INTO jars (id, litres) VALUES (4, 1), (4, 2)");
    for id in [3, 4] {
        assert_several_rows(&origin.load(request(&key(id))).await, "select");
    }
    let batch = origin.load_many([1, 3, 4, 9].map(|id| request(&key(id))).into()).await.unwrap();
    assert_eq!(*batch[0].as_ref().unwrap(), origin.load(request(&key(1))).await.unwrap());
    assert_several_rows(&batch[1], "select");
    assert_several_rows(&batch[2], "select_many");
    assert_eq!(*batch[3].as_ref().unwrap(), Loaded::nothing());
}

const PEOPLE: &str = "CREATE TABLE people (name text, body text);
    INSERT INTO people VALUES ('ada', 'first'), ('Ada', 'second'), ('bo', 'only')";
const SELECT_PERSON: &str = "SELECT body FROM people WHERE lower(name) = lower($1)";

/// `select_many` returns the rows of `ada` under two spellings, and the row of `bo` once for each requested spelling.
async fn assert_batch_counts_rows_as_select_does(origin: &impl Loader) {
    let requests = ["ada", "bo", "BO"].map(|name| request(&Key::new(name).unwrap()));
    let batch = origin.load_many(requests.into()).await.unwrap();
    assert_several_rows(&batch[0], "select");
    for result in &batch[1..] {
        assert_eq!(*result.as_ref().unwrap(), Loaded::value("only"));
    }
}

#[tokio::test]
async fn sqlite_batch_counts_rows_under_every_spelling() {
    let database = Database::new(PEOPLE);
    let config = SqliteConfig::new(&database.url, SELECT_PERSON)
        .select_many("SELECT name, body FROM json_each($1) AS asked JOIN people ON lower(name) = lower(asked.value)");
    assert_batch_counts_rows_as_select_does(&SqliteOrigin::open(config).unwrap()).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_batch_counts_rows_under_every_spelling() {
    let server = PostgresServer::start();
    server.admin().run(PEOPLE);
    let config = PostgresConfig::new(server.url(), SELECT_PERSON)
        .select_many("SELECT name, body FROM unnest($1::text[]) AS asked JOIN people ON lower(name) = lower(asked)");
    assert_batch_counts_rows_as_select_does(&PostgresOrigin::new(config).unwrap()).await;
}

/// Each profile's `id` is the other's `owner`, so a batch of both keys finds a row under each.
const PROFILES: &str = "CREATE TABLE profiles (id int, owner int, is_public bool);
    INSERT INTO profiles VALUES (1, 2, true), (2, 1, true), (3, 3, false)";
const SELECT_PROFILE: &str = "SELECT * FROM profiles WHERE owner = $1 AND is_public";

/// `is_in_keys` completes a condition on a column.
async fn assert_mistaken_batches_serve_no_other_row<O: Loader>(is_in_keys: &str, open: impl AsyncFn(String) -> O) {
    for mistaken in [
        format!("SELECT id, * FROM profiles WHERE owner {is_in_keys} AND is_public"),
        format!("SELECT id AS owner, * FROM profiles WHERE profiles.owner {is_in_keys} AND is_public"),
        format!("SELECT id, * FROM profiles WHERE id {is_in_keys} AND is_public"),
        format!("SELECT owner, * FROM profiles WHERE owner {is_in_keys}"),
    ] {
        let log = LogCapture::start();
        let origin = open(mistaken.clone()).await;
        let requests = Vec::from([1, 2, 3].map(|id| request(&key(id))));
        for (request, loaded) in requests.clone().into_iter().zip(origin.load_many(requests).await.unwrap()) {
            assert_eq!(loaded.unwrap(), origin.load(request).await.unwrap(), "{mistaken}");
        }
        assert_eq!(log.count("select_many is not used"), 1, "{mistaken}");
    }
}

#[tokio::test]
async fn sqlite_mistaken_batch_serves_no_other_row() {
    let database = Database::new(PROFILES);
    let config = SqliteConfig::new(&database.url, SELECT_PROFILE).format(SqlFormat::Row);
    let open = async |many| SqliteOrigin::open(config.clone().select_many(many)).unwrap();
    assert_mistaken_batches_serve_no_other_row("IN (SELECT value FROM json_each($1))", open).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_mistaken_batch_serves_no_other_row() {
    let server = PostgresServer::start();
    server.admin().run(PROFILES);
    let config = PostgresConfig::new(server.url(), SELECT_PROFILE).format(SqlFormat::Row);
    let open = async |many| {
        let origin = PostgresOrigin::new(config.clone().select_many(many)).unwrap();
        assert_eq!(origin.check().await, Ok(true));
        origin
    };
    assert_mistaken_batches_serve_no_other_row("= ANY($1)", open).await;
}

pub(crate) fn verdict(result: &Result<(), UpdateError>) -> &'static str {
    match result {
        Ok(()) => "done",
        Err(error) if error.is_premature() => "premature",
        Err(UpdateError::Refused(_)) => "condemned",
        Err(UpdateError::Unreached(_)) => "held",
        Err(error) => panic!("{error:?}"),
    }
}

async fn assert_only_bad_values_are_condemned(origin: &impl Store, run: impl Fn(&str)) {
    assert!(origin.reads_back());
    // Each put is tried alone, and in a batch with a valid one.
    let assert_verdict = async |id, shelf: &'static str, expected| {
        assert_eq!(verdict(&origin.update(put(&key(id), shelf, 1)).await), expected, "{id} {shelf}");
        let batch = origin.update_many(vec![put(&key(id), shelf, 1), put(&key(2), "top", 1)]).await;
        assert_eq!(
            [verdict(&batch[0]), verdict(&batch[1])],
            [expected, if expected == "held" { "held" } else { "done" }],
            "{id} {shelf}"
        );
    };
    assert_verdict(1, "top", "done").await;
    assert_verdict(1, "floor", "condemned").await;
    assert_verdict(1, "cellar", "premature").await;
    assert_verdict(9, "top", "premature").await;
    for (change, undo) in
        [("jars RENAME shelf TO place", "jars RENAME place TO shelf"), ("jars RENAME TO pots", "pots RENAME TO jars")]
    {
        run(&format!("ALTER TABLE {change}"));
        assert_verdict(1, "top", "held").await;
        run(&format!("ALTER TABLE {undo}"));
        assert_verdict(1, "top", "done").await;
    }
}

/// What people type after a statement.
const ENDINGS: [&str; 5] = [
    "; -- by $1; it's never $2 or $3",
    ";\r\n-- one\r\n/* two; */ ;\r\n",
    " /* $3 */ ; /* a\nb */ -- c\n",
    " -- no semicolon",
    " -- an old line end\r;",
];

const NOTES: &str = "CREATE TABLE notes (day date PRIMARY KEY, body text)";
const SELECT_NOTE: &str = "SELECT body -- not by $2\rFROM notes WHERE day = $1 AND body <> '; -- '";
const UPSERT_NOTE: &str = "INSERT INTO notes VALUES ($1, $2)";
const DELETE_NOTE: &str = "DELETE FROM notes WHERE day = $1";
const NOTE_FORMATS: [(SqlFormat, &str); 2] = [(SqlFormat::Value, "v"), (SqlFormat::Row, r#"{"body":"v"}"#)];

async fn assert_every_statement_works(origin: &(impl Loader + Store), expected: &str) {
    let days = ["2025-01-01", "2025-01-02", "2025-01-03"].map(|day| Key::new(day).unwrap());
    assert!(!origin.fences());
    origin.update(put(&days[0], "v", 1)).await.unwrap();
    let written = origin.update_many(vec![put(&days[1], "v", 1), put(&days[2], "v", 1)]).await;
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    let mut loaded = origin.load_many(days.iter().map(request).collect()).await.unwrap();
    loaded.push(origin.load(request(&days[0])).await);
    for found in loaded.into_iter().map(|loaded| loaded.unwrap().found) {
        assert!(matches!(&found, Found::Value(value) if **value == *expected.as_bytes()), "{found:?}");
    }
    for day in &days {
        origin.update(delete(day, 2)).await.unwrap();
    }
}

#[tokio::test]
async fn sqlite_statements_may_end_with_comments() {
    let database = Database::new(NOTES);
    for (end, (format, expected)) in ENDINGS.into_iter().flat_map(|end| NOTE_FORMATS.map(|format| (end, format))) {
        let config = SqliteConfig::new(&database.url, format!("{SELECT_NOTE}{end}"))
            .format(format)
            .select_many(format!("SELECT day, body FROM json_each($1) JOIN notes ON day = value{end}"))
            .upsert(format!("{UPSERT_NOTE}{end}"))
            .upsert_many(format!("INSERT INTO notes SELECT value, $2 ->> key FROM json_each($1){end}"))
            .delete(format!("{DELETE_NOTE}{end}"));
        assert_every_statement_works(&SqliteOrigin::open(config).unwrap(), expected).await;
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_statements_may_end_with_comments() {
    let server = PostgresServer::start();
    server.admin().run(NOTES);
    for (end, (format, expected)) in ENDINGS.into_iter().flat_map(|end| NOTE_FORMATS.map(|format| (end, format))) {
        let config = PostgresConfig::new(server.url(), format!("{SELECT_NOTE}{end}"))
            .format(format)
            .select_many(format!("SELECT day, body FROM notes WHERE day = ANY($1){end}"))
            .upsert(format!("{UPSERT_NOTE}{end}"))
            .upsert_many(format!("INSERT INTO notes SELECT * FROM unnest($1::date[], $2::text[]){end}"))
            .delete(format!("{DELETE_NOTE}{end}"));
        let origin = PostgresOrigin::new(config).unwrap();
        assert_eq!(origin.check().await, Ok(true), "{end:?}");
        assert_every_statement_works(&origin, expected).await;
    }
}
