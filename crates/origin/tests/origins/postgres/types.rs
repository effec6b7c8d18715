//! Tests keys with several spellings, and column types that change while the origin is running.

use futures_util::future::join_all;
use larder_core::{Found, Loaded, Store, testing::store::put};
use larder_origin::{PostgresConfig, PostgresOrigin};
use larder_testkit::servers::postgres::Admin;

use crate::postgres::{PostgresFixture, key, load, load_many, pooled::PooledServer, value};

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

const TABLES: &str = "CREATE TABLE t (k int PRIMARY KEY, v text); INSERT INTO t VALUES (42, 'Ada')";

/// Changes column types while the origin has several open connections, and checks that no load or write fails.
async fn change_types(origin: &PostgresOrigin, admin: &Admin) {
    assert!(join_all((0..5).map(|_| load(origin, "42"))).await.iter().all(Result::is_ok));
    let alter_type = |column: &str, sql_type: &str, using: &str| {
        admin.run(&format!("ALTER TABLE t ALTER COLUMN {column} TYPE {sql_type} USING {using}"));
    };
    let assert_loads = async |name: &str, expected: &'static str| {
        for loaded in join_all((0..5).map(|_| load(origin, name))).await {
            assert_eq!(loaded.unwrap(), Loaded::value(expected), "{name}");
        }
        assert_eq!(load_many(origin, &[name, "7"]).await, [value(expected), Found::Nothing], "{name}");
    };
    admin.run("ALTER TABLE t ADD COLUMN age int");
    assert_loads("42", "Ada").await;
    alter_type("v", "bytea", "convert_to(v, 'UTF8')");
    assert_loads("42", "Ada").await;
    origin.update(put(&key("42"), "Bo", 1)).await.unwrap();
    // PostgreSQL would silently convert a `bytea` parameter to the text `\x4379`.
    alter_type("v", "text", "convert_from(v, 'UTF8')");
    origin.update(put(&key("42"), "Cy", 2)).await.unwrap();
    assert_loads("42", "Cy").await;
    alter_type("v", "jsonb", "to_jsonb(v)");
    assert_loads("42", "\"Cy\"").await;
    origin.update(put(&key("42"), "[1]", 3)).await.unwrap();
    assert_loads("42", "[1]").await;
    // Widen the key column.
    alter_type("k", "bigint", "k");
    admin.run("INSERT INTO t VALUES (3000000000, '[2]')");
    assert_loads("3000000000", "[2]").await;
    origin.update(put(&key("3000000000"), "[3]", 4)).await.unwrap();
    assert_loads("3000000000", "[3]").await;
    alter_type("k", "text", "k");
    assert_loads("42", "[1]").await;
    assert_eq!(load(origin, "042").await.unwrap().found, Found::Nothing);
    admin.run("INSERT INTO t VALUES ('é', '[4]')");
    assert_loads("é", "[4]").await;
    admin.run("DELETE FROM t WHERE k = 'é'");
    alter_type("k", "int", "k::bigint % 1000000000");
    assert_eq!(load(origin, "042").await.unwrap().found, Found::Nothing);
    assert_loads("42", "[1]").await;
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
