//! Tests transactions that the server sends while they are still open.

use super::*;

const NOTES: &str = "
    CREATE TABLE notes (id int PRIMARY KEY, owner int, body text); INSERT INTO notes VALUES (1, 1), (2, 2), (3, 3);
    CREATE TABLE others (id int PRIMARY KEY, owner int); CREATE TABLE imports (line int);
    ALTER DATABASE postgres SET logical_decoding_work_mem = '64kB'";
const BY_OWNER: &str = "SELECT id, body FROM notes WHERE owner = $1";

/// Makes a transaction larger than the server's memory for decoding.
const IMPORT: &str = "INSERT INTO imports SELECT generate_series(1, 2000)";

async fn start() -> (PostgresServer, Admin, Feed) {
    let (server, admin) = start_with(NOTES);
    let feed = Feed::after_set_up(&admin, &origin(&server.url(), BY_OWNER)).await;
    (server, admin, feed)
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn large_transaction_is_not_spilled_to_the_disk_and_invalidates_nothing_else() {
    let (_server, admin, mut feed) = start().await;
    admin.run(IMPORT);
    assert_eq!(feed.sync().await.unwrap(), "");
    wait_for_row(&admin, "pg_stat_replication_slots WHERE stream_txns + spill_txns > 0").await;
    assert_eq!(count(&admin, "pg_stat_replication_slots WHERE spill_txns > 0"), 0);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn changes_count_only_once_their_transaction_has_committed() {
    let (server, admin, mut feed) = start().await;
    let writer = server.admin();
    for (end, expected) in [("ROLLBACK", ""), ("COMMIT", "1 4 5")] {
        writer.run(&format!("BEGIN; UPDATE notes SET owner = 4 WHERE id = 1; {IMPORT}"));
        admin.run("UPDATE notes SET body = concat(body, '!') WHERE id = 2");
        assert_eq!(feed.sync().await.unwrap(), "2");
        writer.run(&format!("UPDATE notes SET owner = 5 WHERE id = 1; {IMPORT}; {end}"));
        assert_eq!(feed.sync().await.unwrap(), expected, "{end}");
    }
    admin.run("UPDATE notes SET owner = 1 WHERE id = 1");
    assert_eq!(feed.sync().await.unwrap(), "1 5");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn rows_that_were_rolled_back_are_not_taken_for_old_rows() {
    let (_server, writer, mut feed) = start().await;
    writer.run(&format!("BEGIN; SAVEPOINT s; UPDATE notes SET owner = 4 WHERE id = 1; {IMPORT}"));
    assert_eq!(feed.sync().await.unwrap(), "");
    writer.run("ROLLBACK TO s; UPDATE notes SET owner = 4 WHERE id = 1; COMMIT");
    assert_eq!(feed.sync().await.unwrap(), "all");
    // The held snapshot may still have this owner.
    writer.run("UPDATE notes SET owner = 1 WHERE id = 1");
    let invalidated = feed.sync().await.unwrap();
    assert!(["all", "1 4"].contains(&&*invalidated), "{invalidated:?}");

    writer.run(&format!("BEGIN; SAVEPOINT s; {IMPORT}"));
    assert_eq!(feed.sync().await.unwrap(), "");
    writer.run("ROLLBACK TO s; RELEASE s; INSERT INTO notes VALUES (7, 7); COMMIT");
    assert_eq!(feed.sync().await.unwrap(), "7");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn rows_of_a_savepoint_are_not_trusted_because_a_copied_slot_may_not_hear_of_its_rollback() {
    let (server, writer, mut predecessor) = start().await;
    writer.run(&format!("BEGIN; SAVEPOINT s; UPDATE notes SET owner = 4 WHERE id = 1; {IMPORT}"));
    for _ in 0..3 {
        predecessor.sync().await.unwrap();
    }
    let mut feed = Feed::of(&origin_elsewhere(&server, BY_OWNER)).await.unwrap();
    writer.run(&format!("{IMPORT}; RELEASE s; COMMIT"));
    assert_eq!(feed.sync().await.unwrap(), "all");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn query_that_joins_meanwhile_hears_of_the_changes_that_were_sent_before() {
    let (server, admin, mut first) = start().await;
    let later = origin(&server.url(), "SELECT id FROM others WHERE owner = $1");
    set_up(&admin, &later).await;
    let writer = server.admin();
    writer.run(&format!("BEGIN; INSERT INTO others VALUES (1, 1); {IMPORT}"));
    assert_eq!(first.sync().await.unwrap(), "");
    let mut later = Feed::of(&later).await.unwrap();
    writer.run("COMMIT");
    assert_eq!([later.sync().await.unwrap(), first.sync().await.unwrap()], ["all", ""]);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn columns_of_an_open_migration_apply_only_if_it_commits() {
    let (server, admin, mut feed) = start().await;
    let writer = server.admin();
    for (end, id) in [("ROLLBACK", 10), ("COMMIT", 20)] {
        writer.run(&format!("BEGIN; ALTER TABLE notes ADD extra int; INSERT INTO notes VALUES ({id}, 9); {IMPORT}"));
        writer.run(end);
        feed.sync().await.unwrap();
        admin.run(&format!("INSERT INTO notes VALUES ({id} + 1, {id})"));
        assert_eq!(feed.sync().await.unwrap(), id.to_string(), "{end}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn transaction_with_more_rows_than_can_be_held_invalidates_their_tables() {
    let (_server, admin, mut feed) = start().await;
    admin.run("INSERT INTO notes SELECT id, 8, repeat('x', 1000) FROM generate_series(10, 20000) id");
    assert_eq!(feed.sync().await.unwrap(), "all");
}
