//! Tests the `NOTIFY` change feed.

use std::time::Duration;

use futures_util::StreamExt;
use larder_core::changes::{ChangeFeed, Changed, Changes, SILENCE_MAX};
use larder_origin::{PostgresChanges, PostgresConfig};
use larder_testkit::{poll::poll_until, servers::postgres::PostgresServer};
use rustix::process::Signal;
use tokio::time::{Instant, timeout};

use crate::postgres::{SELECT, key, pooled::PgBouncer};

const TIMEOUT: Duration = Duration::from_secs(30);

fn changes(url: String) -> PostgresChanges {
    PostgresChanges::new(&PostgresConfig::new(url, SELECT), r#"Users "changed""#).unwrap()
}

pub(super) async fn next(changes: &mut Changes) -> Result<Changed, String> {
    let next = timeout(TIMEOUT, changes.next()).await.expect("a change is reported");
    next.expect("the stream reports an error before it ends").map_err(|error| error.to_string())
}

fn manual_trigger() -> &'static str {
    let page = include_str!("../../../../../docs/origins/sql.md");
    let (_, section) = page.split_once("## Following changes").unwrap();
    section.split("```").nth(1).unwrap().strip_prefix("sql").unwrap()
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn trigger_names_keys_of_any_type_whatever_the_writers_settings() {
    let server = PostgresServer::start();
    let admin = server.admin();
    for (table, key_type, value, expected) in [
        ("blobs", "bytea", r"repeat('k', 99)::bytea", "k".repeat(99)),
        ("days", "date", "'2025-03-04'", "2025-03-04".to_owned()),
        ("texts", "text", r#"'{"all":true}'"#, r#"{"all":true}"#.to_owned()),
    ] {
        admin.run(&format!(
            "RESET ALL; CREATE TABLE {table} (id {key_type}); {}",
            manual_trigger().replace("users", table)
        ));
        let feed =
            PostgresChanges::new(&PostgresConfig::new(server.url(), SELECT), format!("{table}_changed")).unwrap();
        let mut changes = feed.listen().await.unwrap();
        admin.run(&format!(
            "SET DateStyle = 'SQL, DMY'; SET search_path = ''; INSERT INTO public.{table} VALUES ({value})"
        ));
        assert_eq!(next(&mut changes).await, Ok(Changed::Key(key(expected))));
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn swapped_table_invalidates_the_group_and_its_lost_trigger_is_named() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run(&format!("CREATE TABLE users (id int, body text); {}", manual_trigger()));
    let feed = PostgresChanges::new(&PostgresConfig::new(server.url(), SELECT), "users_changed").unwrap();
    let mut changes = feed.listen().await.unwrap();
    let inspected = "SELECT FROM pg_stat_activity WHERE application_name = $1 AND query = 'ROLLBACK'";
    tokio::select! {
        change = next(&mut changes) => panic!("{change:?}"),
        () = poll_until(TIMEOUT, "the first look", async || admin.run_with(inspected, vec![Box::new("larder")]) == 1) => {}
    }
    assert_eq!(feed.blind_spot(), None);

    admin.run(r#"NOTIFY users_changed, '{"tags":["team:red"]}'"#);
    assert_eq!(next(&mut changes).await, Ok(Changed::Tag(b"team:red"[..].into())));
    assert!(feed.blind_spot().unwrap().contains("team:red"));

    admin.run("ALTER TABLE users RENAME TO former; CREATE TABLE users (LIKE former)");
    assert_eq!(next(&mut changes).await, Ok(Changed::Everything));
    assert!(feed.blind_spot().unwrap().contains("users has lost its trigger"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn trigger_reports_external_row_changes() {
    let server = PostgresServer::start();
    let admin = server.admin();
    admin.run(
        "CREATE TABLE teams (name text PRIMARY KEY); INSERT INTO teams VALUES ('a'), ('b'), ('d');
         CREATE TABLE users (id int PRIMARY KEY, body text REFERENCES teams ON DELETE CASCADE) PARTITION BY RANGE (id);
         CREATE TABLE early_users PARTITION OF users DEFAULT",
    );
    admin.run(manual_trigger());
    let feed = PostgresChanges::new(&PostgresConfig::new(server.url(), SELECT), "users_changed").unwrap();
    let mut changes = feed.listen().await.unwrap();
    admin.run("INSERT INTO users VALUES (1, 'a'), (2, 'b')");
    admin.run("UPDATE users SET id = 3 WHERE id = 1");
    admin.run("DELETE FROM users WHERE id = 2");
    for id in ["1", "2", "1", "3", "2"] {
        assert_eq!(next(&mut changes).await, Ok(Changed::Key(key(id))));
    }
    // Another group may have cached the row that Larder writes.
    admin.run("SET application_name = 'larder'");
    admin.run("INSERT INTO users VALUES (4, 'd')");
    admin.run("DELETE FROM teams WHERE name = 'a'");
    for id in ["4", "3"] {
        assert_eq!(next(&mut changes).await, Ok(Changed::Key(key(id))));
    }
    // Logical replication applies its changes in this role.
    admin.run("RESET application_name; SET session_replication_role = replica");
    admin.run("INSERT INTO users VALUES (5, 'd')");
    assert_eq!(next(&mut changes).await, Ok(Changed::Key(key("5"))));
    for table in ["early_users", "users"] {
        admin.run(&format!("TRUNCATE {table}"));
        assert_eq!(next(&mut changes).await, Ok(Changed::Everything));
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_connection_that_breaks_or_goes_silent_is_noticed() {
    let mut server = PostgresServer::start();
    let feed = changes(server.url());
    let mut stream = feed.listen().await.unwrap();
    server.admin().run(r#"SELECT pg_notify('Users "changed"', '7')"#);
    assert_eq!(next(&mut stream).await, Ok(Changed::Key(key("7"))));
    let since = Instant::now();
    server.signal_all(Signal::STOP);
    let silent = next(&mut stream).await;
    server.signal_all(Signal::CONT);
    assert!(silent.unwrap_err().contains("does not answer"));
    assert!(since.elapsed() < 2 * SILENCE_MAX, "{:?}", since.elapsed());
    let mut stream = feed.listen().await.unwrap();
    server.stop();
    assert!(next(&mut stream).await.is_err());
    let Err(error) = feed.listen().await else { panic!("listening on a stopped server must fail") };
    assert!(error.to_string().contains("can't be reached"), "{error}");
}

#[tokio::test]
#[ignore = "needs postgres, pgbouncer"]
async fn listening_through_a_transaction_pooler_is_rejected() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server, 3);
    let Err(error) = changes(pooler.url()).listen().await else { panic!("listening through a pooler must fail") };
    assert!(error.to_string().contains("set listen_url"), "{error}");
}

#[tokio::test]
#[ignore = "needs postgres, pgbouncer"]
async fn feed_works_through_a_session_pooler() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::in_mode("session", &server, 3);
    let mut stream = changes(pooler.url()).listen().await.unwrap();
    server.admin().run(r#"SELECT pg_notify('Users "changed"', '7')"#);
    assert_eq!(next(&mut stream).await, Ok(Changed::Key(key("7"))));
}
