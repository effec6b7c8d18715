//! Queries with two columns of one name, of which a JSON parser would keep only the last.

use larder_core::{LoadError, Loaded, Loader, testing::loader::request};
use larder_origin::{ConfigError, PostgresConfig, PostgresOrigin, SqlFormat, SqliteConfig, SqliteOrigin};
use larder_testkit::servers::postgres::PostgresServer;

use crate::{
    loads::{key, load},
    sqlite::Database,
};

const SCHEMA: &str = r#"CREATE TABLE posts (id int, title text, author int); CREATE TABLE authors (nr int, name text);
    INSERT INTO posts VALUES (1, '","id":"', 7), (2, 'b', 7); INSERT INTO authors VALUES (7, 'Ada')"#;
const JOIN: &str = "posts JOIN authors ON nr = author";
const MIGRATION: &str = "ALTER TABLE authors ADD COLUMN title text";
const REPEATING: &str = "SELECT id, title, nr AS id, name AS title FROM posts, authors WHERE id = $1";

fn assert_names(error: &ConfigError, columns: &str) {
    assert_eq!(error.setting(), "select");
    assert!(error.message().contains(&format!("several columns named {columns}:")), "{error}");
}

async fn load_both_ways(origin: &impl Loader) -> Vec<Result<Loaded, LoadError>> {
    let mut results = origin.load_many(vec![request(&key("1")), request(&key("2"))]).await.unwrap();
    results.push(load(origin, "1").await);
    results
}

/// The query of each origin gains a second column `title` when `migrate` runs.
async fn assert_loads_fail_after(origins: &[impl Loader], migrate: impl Fn()) {
    for origin in origins {
        assert!(load_both_ways(origin).await.iter().all(Result::is_ok));
    }
    migrate();
    for origin in origins {
        for result in load_both_ways(origin).await {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(r#"several columns named "title":"#), "{error}");
        }
    }
}

#[test]
fn sqlite_query_with_equal_column_names_is_rejected() {
    let database = Database::new(SCHEMA);
    for format in [SqlFormat::Row, SqlFormat::Rows] {
        let error = SqliteOrigin::open(SqliteConfig::new(&database.url, REPEATING).format(format)).unwrap_err();
        assert_names(&error, r#""id", "title""#);
    }
}

#[tokio::test]
async fn sqlite_loads_fail_once_a_migration_repeats_a_name() {
    let database = Database::new(SCHEMA);
    let config = SqliteConfig::new(&database.url, format!("SELECT * FROM {JOIN} WHERE id = $1"));
    let many = format!("SELECT id, * FROM {JOIN} WHERE id IN (SELECT value FROM json_each($1))");
    let configs = [config.clone().format(SqlFormat::Rows), config.format(SqlFormat::Row).select_many(many)];
    let origins = configs.map(|config| SqliteOrigin::open(config).unwrap());
    assert_loads_fail_after(&origins, || database.writer.execute_batch(MIGRATION).unwrap()).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_query_with_equal_column_names_is_rejected() {
    let server = PostgresServer::start();
    server.admin().run(SCHEMA);
    let long = "n".repeat(63);
    let truncated = format!("SELECT id AS {long}a, title AS {long}b FROM posts WHERE id = $1");
    for format in [SqlFormat::Row, SqlFormat::Rows] {
        for (select, columns) in [(REPEATING, r#""id", "title""#), (&truncated, &format!("{long:?}"))] {
            let origin = PostgresOrigin::new(PostgresConfig::new(server.url(), select).format(format)).unwrap();
            assert_names(&origin.check().await.unwrap_err(), columns);
        }
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn postgres_loads_fail_once_a_migration_repeats_a_name() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run(SCHEMA);
    let config = PostgresConfig::new(server.url(), format!("SELECT * FROM {JOIN} WHERE id = $1"));
    let many = format!("SELECT id, * FROM {JOIN} WHERE id = ANY($1)");
    let configs = [config.clone().format(SqlFormat::Rows), config.format(SqlFormat::Row).select_many(many)];
    let origins = configs.map(|config| PostgresOrigin::new(config).unwrap());
    assert_loads_fail_after(&origins, || admin.run(MIGRATION)).await;
}
