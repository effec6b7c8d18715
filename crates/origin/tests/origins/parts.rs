//! Tests keys with several parts, and lists of rows, in both SQL origins.

use larder_core::{
    Error, ErrorKind, Found, LoadRequest, Loader, Value, internal::KeySpelling, testing::loader::request,
};
use larder_origin::{PostgresConfig, PostgresOrigin, SqlFormat, SqliteConfig, SqliteOrigin};
use larder_testkit::servers::postgres::PostgresServer;

use crate::{
    loads::{key, load},
    sqlite::Database,
};

const SCHEMA: &str = "CREATE TABLE jars (id int, shelf int, label text);
    INSERT INTO jars VALUES (1, 7, 'a:b'), (2, 7, 'a:b'), (3, 7, 'a:b'), (4, 7, 'c'), (5, 8, 'c')";
const PATTERN: &str = "{shelf}:{label}:{page}";
const SELECT: &str =
    "SELECT id FROM jars WHERE lower(label) = lower($2) AND shelf = $1 ORDER BY id DESC LIMIT 2 OFFSET 2 * $3";

fn json(text: &'static str) -> Found {
    Found::Value(Value::new(text).with_content_type("application/json"))
}

async fn assert_lists_by_parts(origin: &impl Loader) {
    for (name, expected) in [
        (r"7:a\:b:0", json(r#"[{"id":3},{"id":2}]"#)),
        (r"7:a\:b:1", json(r#"[{"id":1}]"#)),
        ("9:c:0", json("[]")),
        ("7:c", Found::Nothing),
        ("7:a:b:0", Found::Nothing),
        ("7:c:00", Found::Nothing),
        ("7:c:x", Found::Nothing),
        ("7:c:-1", Found::Nothing),
    ] {
        assert_eq!(load(origin, name).await.unwrap().found, expected, "{name}");
    }
    let KeySpelling::Alias { canonical, .. } = origin.key_spelling(&key(r"7:A\:B:0")) else { panic!("no alias") };
    assert_eq!(canonical, key(r"7:a\:b:0"));
    assert!(origin.key_tags().unwrap().any(b"7:c:0", &|tag| tag == b"shelf:7"));
    let error = origin.load(LoadRequest { value_len_max: 9, ..request(&canonical) }).await.unwrap_err();
    assert_eq!(error.downcast::<Error>().unwrap().kind(), ErrorKind::TooLarge);
}

#[tokio::test]
async fn sqlite_lists_rows_by_several_parts() {
    let database = Database::new(SCHEMA);
    let config = SqliteConfig::new(&database.url, SELECT).format(SqlFormat::Rows);
    assert_lists_by_parts(&SqliteOrigin::open(config.clone().key(PATTERN)).unwrap()).await;
    let error = SqliteOrigin::open(config.key("{shelf}:{label}")).unwrap_err();
    assert!(error.message().contains("$1 to $2"), "{error}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_lists_rows_by_several_parts() {
    let server = PostgresServer::start();
    server.admin().run(SCHEMA);
    let config = PostgresConfig::new(server.url(), SELECT).format(SqlFormat::Rows);
    assert_lists_by_parts(&PostgresOrigin::new(config.clone().key(PATTERN)).unwrap()).await;
    let error = PostgresOrigin::new(config).unwrap().check().await.unwrap_err();
    assert!(error.message().contains("unless key names several parts"), "{error}");

    let document = PostgresOrigin::new(PostgresConfig::new(server.url(), "SELECT to_jsonb($1::int)")).unwrap();
    assert_eq!(load(&document, "7").await.unwrap().found, json("7"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn select_without_a_parameter_has_the_only_key_all() {
    let (server, database) = (PostgresServer::start(), Database::new(SCHEMA));
    server.admin().run(SCHEMA);
    let select = "SELECT count(*) AS \"$1\" FROM jars WHERE label <> '$1 ?' -- $1";
    let postgres = PostgresOrigin::new(PostgresConfig::new(server.url(), select).format(SqlFormat::Row)).unwrap();
    let sqlite = SqliteOrigin::open(SqliteConfig::new(&database.url, select).format(SqlFormat::Row)).unwrap();
    for (name, expected) in [("all", json(r#"{"$1":5}"#)), ("7", Found::Nothing)] {
        assert_eq!(
            [postgres.key_spelling(&key(name)), sqlite.key_spelling(&key(name))],
            [const { KeySpelling::Canonical }; 2]
        );
        assert_eq!(load(&postgres, name).await.unwrap().found, expected);
        assert_eq!(load(&sqlite, name).await.unwrap().found, expected);
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn part_may_be_an_array_or_a_boolean() {
    let server = PostgresServer::start();
    server.admin().run(SCHEMA);
    let select = "SELECT id FROM jars WHERE id = ANY($1) AND (shelf = 7) = $2 AND label = ANY($3) ORDER BY id";
    let origin =
        PostgresOrigin::new(PostgresConfig::new(server.url(), select).key(PATTERN).format(SqlFormat::Rows)).unwrap();
    for (name, expected) in [
        (r#"{1, 4,5}:true:{"a:b",c}"#, json(r#"[{"id":1},{"id":4}]"#)),
        ("{1,4,5}:false:{c}", json(r#"[{"id":5}]"#)),
        ("{}:true:{c}", json("[]")),
        ("{04}:true:{c}", Found::Nothing),
        ("{4}:t:{c}", Found::Nothing),
        ("4:true:{c}", Found::Nothing),
    ] {
        assert_eq!(load(&origin, name).await.unwrap().found, expected, "{name}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn part_that_its_enum_or_domain_rejects_is_not_found() {
    let server = PostgresServer::start();
    server.admin().run("CREATE TYPE mood AS ENUM ('calm'); CREATE DOMAIN small AS int CHECK (VALUE < 9)");
    let origin = |select: &str| PostgresOrigin::new(PostgresConfig::new(server.url(), select)).unwrap();
    for (select, valid, invalid) in [
        ("SELECT $1::mood[]::text", "{calm}", "{calm,Calm}"),
        ("SELECT $1::text::mood::text", "calm", "Calm"),
        ("SELECT $1::small[]::text", "{1}", "{1,10}"),
        ("SELECT $1::small::text", "1", "10"),
    ] {
        assert_eq!(load(&origin(select), valid).await.unwrap().found, Found::Value(valid.into()), "{select}");
        assert_eq!(load(&origin(select), invalid).await.unwrap().found, Found::Nothing, "{select}");
    }
    for select in ["SELECT ($1 || '!')::mood::text", "SELECT (length($1) + 9)::small::text"] {
        assert!(load(&origin(select), "calm").await.is_err(), "{select}");
    }
}

#[test]
fn parts_and_lists_allow_only_select() {
    let (postgres, sqlite) = (PostgresConfig::new("host=db", SELECT), SqliteConfig::new("db", SELECT));
    for (checked, setting) in [
        (postgres.clone().key(PATTERN).select_many("$1").check(), "select_many"),
        (postgres.format(SqlFormat::Rows).upsert("$1").check(), "upsert"),
        (sqlite.key(PATTERN).delete("$1").check(), "delete"),
        (PostgresConfig::new("host=db", "SELECT 1").delete("$1").check(), "delete"),
        (PostgresConfig::new("host=db", "SELECT 1").key("{a}").check(), "key"),
    ] {
        assert_eq!(checked.unwrap_err().setting(), setting);
    }
}
