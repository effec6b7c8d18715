//! Tests keys with several spellings, and column types that change while the origin is running.

use futures_util::future::join_all;
use larder_core::{
    Found, Loaded, Loader, Store, UpdateError,
    internal::KeySpelling,
    testing::store::{delete, put},
};
use larder_origin::{PostgresConfig, PostgresOrigin, SqlFormat};
use larder_testkit::{log::LogCapture, servers::postgres::Admin};

use crate::postgres::{PostgresFixture, json, key, load, load_many, pooled::PooledServer, value};

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_uuid_is_found_in_upper_case_too() {
    let tables = "CREATE TABLE t (k uuid PRIMARY KEY, v text);
        INSERT INTO t VALUES ('0193a5c8-e000-7000-8010-00000000002a', 'Ada')";
    let postgres = PostgresFixture::with_config(tables, "SELECT v FROM t WHERE k = $1", |config| {
        config
            .select_many("SELECT k, v FROM t WHERE k = ANY($1)")
            .upsert("INSERT INTO t VALUES ($1, $2) ON CONFLICT (k) DO UPDATE SET v = excluded.v")
    });
    let (lower, upper) = ("0193a5c8-e000-7000-8010-00000000002a", "0193A5C8-E000-7000-8010-00000000002A");
    assert_eq!(load(&postgres.origin, upper).await.unwrap(), Loaded::value("Ada"));
    let other = "0193A5C8-E000-7000-8010-00000000002B";
    assert_eq!(load_many(&postgres.origin, &[upper, other, lower]).await, [value("Ada"), Found::Nothing, value("Ada")]);
    postgres.origin.update(put(&key(upper), "Bo", 1)).await.unwrap();
    assert_eq!(load(&postgres.origin, lower).await.unwrap(), Loaded::value("Bo"));
}

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn keys_may_be_dates_timestamps_decimals_addresses_and_labels() {
    let pooler = PooledServer::start("CREATE TYPE tide AS ENUM ('ebb', 'flood')").await;
    let admin = pooler.server.admin();
    admin.run("ALTER DATABASE postgres SET TimeZone = 'Asia/Kolkata'");
    // The first spelling is canonical, and the last two are a missing key and an invalid one.
    let types: [(&str, &[&str]); 7] = [
        ("date", &["2024-02-29", "2024-2-29", "2024-03-01", "2023-02-29"]),
        ("timestamp", &["2024-02-29T23:30:00", "2024-02-29 23:30", "infinity", "now"]),
        (
            "timestamptz",
            &[
                "2024-02-29T23:30:00.5Z",
                "2024-03-01 05:00:00.50+05:30",
                "2024-02-29T15:30:00.5-08",
                "0001-01-01T00:00Z",
                "1",
            ],
        ),
        (
            "timestamptz",
            &["2025-01-01T00:00:00Z", "2024-12-31T22:30-0130", "2025-01-01T00:00:01Z", "2025-01-01T25:00Z"],
        ),
        ("numeric", &["0.10000000000000000001", "+.100000000000000000010", "0.1", "1.2.3"]),
        ("inet", &["2001:db8::1", "2001:DB8:0::1/128", "2001:db8::1/64", "10.0.0.1/33"]),
        ("tide", &["ebb", "flood", "neap"]),
    ];
    for ((of, keys), url) in types.into_iter().flat_map(|it| [(it, pooler.server.url()), (it, pooler.url())]) {
        let [spellings @ .., missing, invalid] = keys else { unreachable!() };
        admin.run(&format!("DROP TABLE IF EXISTS t; CREATE TABLE t (k {of} PRIMARY KEY, v text)"));
        let many = format!("INSERT INTO t SELECT * FROM unnest($1::{of}[], $2::text[])");
        let origin =
            PostgresOrigin::new(config(url.clone()).upsert_many(many).delete("DELETE FROM t WHERE k = $1")).unwrap();
        let results = origin.update_many(vec![put(&key(keys[0]), "v", 1), put(&key(missing), "w", 1)]).await;
        assert!(results.iter().all(Result::is_ok), "{of}: {results:?}");
        origin.update(delete(&key(missing), 2)).await.unwrap();
        origin.update(delete(&key(invalid), 2)).await.unwrap();
        assert!(matches!(origin.update(put(&key(invalid), "v", 1)).await, Err(UpdateError::Refused(_))), "{of}");
        let expected: Vec<_> = spellings.iter().map(|_| value("v")).chain([Found::Nothing, Found::Nothing]).collect();
        assert_eq!(load_many(&origin, keys).await, expected, "{of}");
        for (name, expected) in keys.iter().zip(expected) {
            assert_eq!(load(&origin, name).await.unwrap().found, expected, "{name}");
        }
        for name in spellings {
            // The server must read each spelling as the origin does.
            admin.run(&format!("SELECT 1 / count(*) FROM t WHERE k = '{name}'"));
            let alias = KeySpelling::Alias { canonical: key(keys[0]), is_stored: false };
            assert_eq!(origin.key_spelling(&key(name)), if *name == keys[0] { KeySpelling::Canonical } else { alias });
        }
        // Only the batch returns the column.
        for (format, expected) in [(SqlFormat::Value, "v"), (SqlFormat::Row, r#"{"v":"v"}"#)] {
            let config = PostgresConfig::new(&url, "SELECT 'alone' AS v FROM t WHERE k = $1").format(format);
            let origin = PostgresOrigin::new(config.select_many("SELECT k, v FROM t WHERE k = ANY($1)")).unwrap();
            let found = load_many(&origin, &[spellings[spellings.len() - 1], missing]).await;
            assert!(
                matches!(&found[..], [Found::Value(it), Found::Nothing] if **it == *expected.as_bytes()),
                "{of}: {found:?}"
            );
        }
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn put_of_a_key_that_its_column_would_round_changes_no_other_row() {
    let postgres = PostgresFixture::new("CREATE DOMAIN price AS numeric(8, 2)", "SELECT ''");
    for (column, cast, exact, rounded) in [
        ("timestamp(0)", "timestamp", "2025-03-04T05:06:07", "2025-03-04T05:06:07.2"),
        ("timestamptz(3)", "timestamptz", "2025-03-04 06:06:07.123000+01", "2025-03-04T05:06:07.1234Z"),
        ("price", "numeric", "1.010", "1.005"),
        ("numeric(8, -2)", "numeric", "1200", "1210"),
        ("varchar(3)", "text", "äb ", "äb  "),
    ] {
        postgres.admin.run(&format!("DROP TABLE IF EXISTS t; CREATE TABLE t (k {column} PRIMARY KEY, v text)"));
        let many = format!(
            "INSERT INTO t SELECT * FROM unnest($1::{cast}[], $2::text[]) ON CONFLICT (k) DO UPDATE SET v = excluded.v"
        );
        let origin = PostgresOrigin::new(config(postgres.server.url()).upsert_many(many)).unwrap();
        let results = origin.update_many(vec![put(&key(exact), "kept", 1), put(&key(rounded), "other", 1)]).await;
        assert!(matches!(results[..], [Ok(()), Err(UpdateError::Refused(_))]), "{column}: {results:?}");
        assert!(matches!(origin.update(put(&key(rounded), "other", 2)).await, Err(UpdateError::Refused(_))));
        assert_eq!(load(&origin, exact).await.unwrap().found, value("kept"), "{column}");

        postgres.admin.run(&format!("ALTER TABLE t ALTER k TYPE {cast}"));
        origin.update(put(&key(rounded), "other", 3)).await.unwrap();
        assert_eq!(load(&origin, rounded).await.unwrap().found, value("other"), "{column} was widened");
    }
}

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn origin_works_for_a_user_who_may_not_read_the_catalog() {
    let tables = "CREATE TABLE t (k text PRIMARY KEY, v text);
        CREATE ROLE clerk; GRANT ALL ON t TO clerk; REVOKE SELECT ON pg_attribute FROM PUBLIC;
        ALTER DATABASE postgres SET role = clerk";
    let pooler = PooledServer::start(tables).await;
    let log = LogCapture::start();
    for (url, name) in [(pooler.url(), "Ada"), (pooler.server.url(), "Bo")] {
        let origin = PostgresOrigin::new(config(url)).unwrap();
        origin.update(put(&key("a"), name, 1)).await.unwrap();
        assert_eq!(load(&origin, "a").await.unwrap().found, value(name));
        assert!(log.count("can't read pg_catalog") > 0);
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn spellings_without_a_known_rule_are_reported() {
    let tables = "CREATE EXTENSION citext;
        CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        CREATE TABLE t (id uuid, name text, mail citext, city text COLLATE loose, at time)";
    let postgres = PostgresFixture::new(tables, "SELECT ''");
    for (condition, warnings) in [
        ("id = $1", 0),
        ("name = $1", 0),
        ("lower(name) = lower($1)", 0),
        ("mail = $1", 0),
        ("city = $1", 0),
        ("city = $1 OR name = $1", 1),
        ("trim(name) = $1", 1),
        ("at = $1::text::time", 1),
        ("length(name) = $1::numeric(4)", 1),
    ] {
        let (log, select) = (LogCapture::start(), format!("SELECT name FROM t WHERE {condition}"));
        assert!(
            PostgresOrigin::new(PostgresConfig::new(postgres.server.url(), select)).unwrap().check().await.unwrap()
        );
        assert_eq!(log.count("several spellings"), warnings, "{condition}");
    }
}

const TABLES: &str = "CREATE TABLE t (k int PRIMARY KEY, v text); INSERT INTO t VALUES (42, 'Ada')";

/// Changes column types while the origin has several open connections, and checks that no load or write fails.
async fn change_types(origin: &PostgresOrigin, admin: &Admin) {
    assert!(join_all((0..5).map(|_| load(origin, "42"))).await.iter().all(Result::is_ok));
    let alter_type = |column: &str, sql_type: &str, using: &str| {
        admin.run(&format!("ALTER TABLE t ALTER COLUMN {column} TYPE {sql_type} USING {using}"));
    };
    let assert_loads = async |name: &str, expected: Found| {
        for loaded in join_all((0..5).map(|_| load(origin, name))).await {
            assert_eq!(loaded.unwrap(), Loaded { found: expected.clone(), ttl: None }, "{name}");
        }
        assert_eq!(load_many(origin, &[name, "7"]).await, [expected, Found::Nothing], "{name}");
    };
    admin.run("ALTER TABLE t ADD COLUMN age int");
    assert_loads("42", value("Ada")).await;
    alter_type("v", "bytea", "convert_to(v, 'UTF8')");
    assert_loads("42", value("Ada")).await;
    origin.update(put(&key("42"), "Bo", 1)).await.unwrap();
    // PostgreSQL would silently convert a `bytea` parameter to the text `\x4379`.
    alter_type("v", "text", "convert_from(v, 'UTF8')");
    origin.update(put(&key("42"), "Cy", 2)).await.unwrap();
    assert_loads("42", value("Cy")).await;
    alter_type("v", "jsonb", "to_jsonb(v)");
    assert_loads("42", json("\"Cy\"")).await;
    origin.update(put(&key("42"), "[1]", 3)).await.unwrap();
    assert_loads("42", json("[1]")).await;
    // The prepared statement would still parse the value as JSON.
    alter_type("v", "text", "v");
    origin.update(put(&key("42"), "Di", 3)).await.unwrap();
    assert_loads("42", value("Di")).await;
    origin.update(put(&key("42"), "[1]", 3)).await.unwrap();
    // Widen the key column.
    alter_type("k", "bigint", "k");
    admin.run("INSERT INTO t VALUES (3000000000, '[2]')");
    assert_loads("3000000000", value("[2]")).await;
    origin.update(put(&key("3000000000"), "[3]", 4)).await.unwrap();
    assert_loads("3000000000", value("[3]")).await;
    alter_type("k", "text", "k");
    assert_loads("42", value("[1]")).await;
    assert_eq!(load(origin, "042").await.unwrap().found, Found::Nothing);
    admin.run("INSERT INTO t VALUES ('é', '[4]')");
    assert_loads("é", value("[4]")).await;
    admin.run("DELETE FROM t WHERE k = 'é'");
    alter_type("k", "int", "k::bigint % 1000000000");
    assert_eq!(load(origin, "042").await.unwrap().found, Found::Nothing);
    assert_loads("42", value("[1]")).await;
}

fn config(url: String) -> PostgresConfig {
    PostgresConfig::new(url, "SELECT v FROM t WHERE k = $1")
        .select_many("SELECT k, v FROM t WHERE k = ANY($1)")
        .upsert("INSERT INTO t VALUES ($1, $2) ON CONFLICT (k) DO UPDATE SET v = excluded.v")
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn column_types_can_change_while_the_origin_is_open() {
    let postgres = PostgresFixture::new(TABLES, "SELECT v FROM t WHERE k = $1");
    let origin = PostgresOrigin::new(config(postgres.server.url())).unwrap();
    change_types(&origin, &postgres.admin).await;
}

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn types_may_change_behind_a_pooler() {
    let pooler = PooledServer::start(TABLES).await;
    let origin = PostgresOrigin::new(config(pooler.url())).unwrap();
    change_types(&origin, &pooler.server.admin()).await;
}
