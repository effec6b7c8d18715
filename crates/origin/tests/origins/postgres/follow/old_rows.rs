//! Tests how a feed finds the old rows of tables without a full replica identity, and what that costs the database.

use super::*;

/// The sessions that hold a snapshot for old rows.
const HOLDERS: &str = "pg_stat_activity WHERE application_name = 'larder' AND state LIKE 'idle in transaction%'";

const BY_OWNER: &str = "SELECT is_done, body FROM notes WHERE owner = $1";

const NOTES: &str = "
    CREATE TABLE notes (id int, shelf text, code int NOT NULL, owner int, is_done bool, body text, views int,
        PRIMARY KEY (shelf, id));
    CREATE UNIQUE INDEX notes_code ON notes (code); ALTER TABLE notes ALTER body SET STORAGE EXTERNAL;
    INSERT INTO notes SELECT id, E'it''s \\\\ é', -id, id, false, repeat('é', 3000), 0 FROM generate_series(1, 3) id";

async fn assert_invalidates(admin: &Admin, feed: &mut Feed, cases: &[(&str, &str)]) {
    for (write, expected) in cases {
        admin.run(write);
        assert_eq!(feed.sync().await.unwrap(), *expected, "{write}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn change_invalidates_the_same_keys_with_any_replica_identity() {
    let (server, admin) = start_with("");
    for identity in ["DEFAULT", "USING INDEX notes_code", "FULL"] {
        admin.run(&format!("DROP TABLE IF EXISTS notes; {NOTES}; ALTER TABLE notes REPLICA IDENTITY {identity}"));
        let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), BY_OWNER)).await;
        assert_eq!(
            count(&admin, "pg_class WHERE relname = 'notes' AND relreplident = 'f'"),
            u64::from(identity == "FULL")
        );
        let cases = [
            ("UPDATE notes SET body = repeat('é', 3000), is_done = false WHERE id = 1", ""),
            ("UPDATE notes SET views = 1", ""),
            ("UPDATE notes SET body = body || '!' WHERE id = 1", "1"),
            ("UPDATE notes SET owner = 4 WHERE id = 1", "1 4"),
            ("UPDATE notes SET id = 9, code = 9 WHERE id = 1; UPDATE notes SET owner = 5 WHERE id = 9", "4 5"),
            ("UPDATE notes SET owner = 6 WHERE id = 9; UPDATE notes SET owner = 5 WHERE id = 9", "5 6"),
            ("INSERT INTO notes VALUES (4, '', 4, 7); DELETE FROM notes WHERE id IN (2, 4)", "2 7"),
            ("UPDATE notes SET owner = NULL WHERE id = 3", "3"),
            ("DELETE FROM notes WHERE id = 3", ""),
        ];
        assert_invalidates(&admin, &mut feed, &cases).await;
    }
}

/// The first change waits in a transaction that began before the snapshots that are held when it commits.
#[tokio::test]
#[ignore = "needs postgres"]
async fn rows_that_are_written_across_renewals_have_their_true_old_values() {
    let (server, admin) = start_with(NOTES);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), BY_OWNER)).await;
    let writer = connect(&server.url()).await;
    writer.batch_execute("BEGIN; UPDATE notes SET owner = 10 WHERE id = 1").await.unwrap();
    admin.run("CREATE TABLE began AS SELECT clock_timestamp() AS at");
    wait_for_row(&admin, &format!("began, {HOLDERS} AND xact_start > at")).await;
    writer.batch_execute("COMMIT").await.unwrap();
    assert_eq!(feed.sync().await.unwrap(), "1 10");
    for owner in 11..60 {
        writer.batch_execute(&format!("UPDATE notes SET owner = {owner} WHERE id = 1")).await.unwrap();
        assert_eq!(feed.sync().await.unwrap(), format!("{} {owner}", owner - 1));
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn old_rows_are_unknown_once_remembered_ones_have_been_dropped() {
    let (server, admin) = start_with(NOTES);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), BY_OWNER)).await;
    // The snapshot has the owner 1, so the second update would seem to change nothing.
    let flood = "UPDATE notes SET owner = 4 WHERE id = 1;
        INSERT INTO notes SELECT id, '', id, NULL, true, repeat('x', 1000) FROM generate_series(10, 9000) id;
        UPDATE notes SET owner = 1 WHERE id = 1";
    assert_invalidates(&admin, &mut feed, &[(flood, "all")]).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn old_rows_are_read_with_any_privilege_that_shows_them() {
    let (server, admin) = start_with(
        "CREATE TABLE notes (id int PRIMARY KEY, owner int, is_done bool, body text, secret text) PARTITION BY HASH (id);
        CREATE TABLE part PARTITION OF notes FOR VALUES WITH (MODULUS 1, REMAINDER 0); INSERT INTO notes VALUES (1, 1);
        CREATE ROLE of_parent LOGIN REPLICATION; GRANT SELECT ON notes TO of_parent;
        CREATE ROLE of_columns LOGIN REPLICATION; GRANT SELECT (id, owner, is_done, body) ON notes, part TO of_columns",
    );
    for (user, expected) in [("of_parent", "1 2"), ("of_columns", "2 3")] {
        let mut feed = Feed::after_set_up(&admin, &origin(&url_of(&server, user), BY_OWNER)).await;
        assert_invalidates(&admin, &mut feed, &[("UPDATE notes SET owner = owner + 1", expected)]).await;
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn explanation_names_the_loss_where_old_rows_cannot_be_read() {
    let (server, admin) = start_with(&format!(
        "{NOTES}; CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON notes TO reader;
        ALTER TABLE notes ENABLE ROW LEVEL SECURITY; CREATE POLICY open ON notes USING (NOT is_done)"
    ));
    let url = url_of(&server, "reader");
    let told = explanation(&url, BY_OWNER).await;
    for sentence in [
        "because row security hides them from its role. So an update or a delete may invalidate the whole group.",
        "run ALTER TABLE public.notes REPLICA IDENTITY FULL",
        "makes the table's updates fail",
        "Row security applies to public.notes",
    ] {
        assert!(told.contains(sentence), "{told}");
    }
    let mut feed = Feed::after_set_up(&admin, &origin(&url, BY_OWNER)).await;
    let cases = [
        ("UPDATE notes SET owner = 4 WHERE id = 1", "all"),
        ("ALTER TABLE notes REPLICA IDENTITY FULL", "all"),
        ("UPDATE notes SET owner = 5 WHERE id = 1", "4 5"),
    ];
    assert_invalidates(&admin, &mut feed, &cases).await;
    assert!(!explanation(&url, BY_OWNER).await.contains("REPLICA IDENTITY"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn snapshot_keeps_no_migration_waiting() {
    let (server, admin) = start_with(NOTES);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), BY_OWNER)).await;
    assert_invalidates(&admin, &mut feed, &[("UPDATE notes SET owner = 4 WHERE id = 1", "1 4")]).await;
    // The feed runs on this thread, so it still holds the snapshot from which it has just read.
    admin.run("BEGIN; LOCK notes NOWAIT; COMMIT");
    assert!(count(&admin, HOLDERS) > 0);
    let migration = connect(&server.url()).await;
    let built = timeout(TIMEOUT, migration.batch_execute("CREATE INDEX CONCURRENTLY ON notes (owner)")).await;
    built.unwrap().unwrap();
    assert_invalidates(&admin, &mut feed, &[("UPDATE notes SET owner = 5 WHERE id = 1", "4 5")]).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn server_ends_the_snapshot_of_a_paused_node() {
    let (server, admin) = start_with(NOTES);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), BY_OWNER)).await;
    assert!(count(&admin, HOLDERS) > 0);
    // The feed runs on this thread, so it is paused until the build has outwaited its snapshot.
    admin.run("SET statement_timeout = '20s'");
    admin.run("CREATE INDEX CONCURRENTLY ON notes (owner)");
    assert_invalidates(&admin, &mut feed, &[("UPDATE notes SET owner = 4 WHERE id = 1", "all")]).await;
    wait_for_row(&admin, HOLDERS).await;
    feed.sync().await.unwrap();
    assert_invalidates(&admin, &mut feed, &[("UPDATE notes SET owner = 5 WHERE id = 1", "4 5")]).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn snapshot_is_held_only_while_a_rule_needs_it() {
    let (server, admin) = start_with(&format!("{SHOP}; ALTER TABLE prices REPLICA IDENTITY FULL"));
    let select = "SELECT id, cents FROM products JOIN prices ON product = id WHERE id = $1";
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), select)).await;
    assert_eq!(count(&admin, HOLDERS), 0);
    let needy = Feed::after_set_up(&admin, &origin(&server.url(), LIST)).await;
    assert!(count(&admin, HOLDERS) > 0);
    drop(needy);
    feed.sync().await.unwrap();
    poll_until(TIMEOUT, "the snapshot's end", async || count(&admin, HOLDERS) == 0).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn renewals_commit_nothing_in_an_idle_database() {
    const CONFIRMATIONS: i64 = 3;
    let (server, admin) = start_with(NOTES);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), BY_OWNER)).await;
    let observer = connect(&server.url()).await;
    let next_id = async || -> i64 {
        observer.query_one("SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint", &[]).await.unwrap().get(0)
    };
    feed.sync().await.unwrap();
    let before = next_id().await;
    for _ in 0..CONFIRMATIONS {
        assert!(matches!(feed.next().await, Ok(FeedEvent::Current(_))));
    }
    assert_eq!(next_id().await - before, CONFIRMATIONS);
    assert!(count(&admin, &format!("{HOLDERS} AND xact_start > now() - interval '200 ms'")) > 0);
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn locked_partitions_hold_the_stream_up_no_longer_than_a_snapshot_lives() {
    let (server, admin) = start_with("CREATE TABLE t (id int PRIMARY KEY, v int) PARTITION BY LIST (id)");
    for id in 0..20 {
        admin.run(&format!("CREATE TABLE t{id} PARTITION OF t FOR VALUES IN ({id}); INSERT INTO t VALUES ({id}, 0)"));
    }
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), "SELECT id FROM t WHERE v = $1")).await;
    admin.run("UPDATE t SET v = 1");
    admin.run("BEGIN; LOCK t");
    assert_eq!(timeout(Duration::from_secs(5), feed.sync()).await.unwrap().unwrap(), "all");
}
