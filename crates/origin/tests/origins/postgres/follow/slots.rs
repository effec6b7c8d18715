//! Tests how a feed gets its replication slot while a transaction is open.

use std::pin::pin;

use super::{guards::set_standby_names, standby::vouch, *};

async fn first_sync(origin: &PostgresOrigin) -> Result<String, String> {
    Feed::of(origin).await?.sync().await
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn successor_does_not_wait_for_an_open_transaction_and_reports_it() {
    let (server, admin) = start_with(SHOP);
    let (mut feed, writer) = (Feed::after_set_up(&admin, &origin_elsewhere(&server, LIST)).await, server.admin());
    writer.run("BEGIN; UPDATE products SET category = 9 WHERE id = 1");
    for _ in 0..3 {
        admin.run("UPDATE products SET name = name || '!' WHERE id = 2");
        let successor = Feed::standing_by(&origin_elsewhere(&server, LIST)).await.unwrap();
        assert_eq!(vouch(&mut feed, &successor).await, "category:8");
        feed = successor;
        feed.subscription.stream.decode();
        assert_eq!(feed.sync().await.unwrap(), "", "its predecessor has reported the earlier commits");
        poll_until(TIMEOUT, "the predecessor's end", async || count(&admin, "pg_replication_slots") == 1).await;
    }
    writer.run("COMMIT");
    assert_eq!(feed.sync().await.unwrap(), "category:7 category:9");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn slot_is_not_confirmed_beyond_a_commit_that_is_still_invisible() {
    let (server, admin) = start_with(SHOP);
    let successor = origin_elsewhere(&server, LIST);
    set_up(&admin, &successor).await;
    let other_query = origin(&server.url(), "SELECT id FROM others WHERE id = $1");
    let mut predecessor = Feed::after_set_up(&admin, &other_query).await;
    set_standby_names(&admin, "absent").await;
    let writer = connect(&server.url()).await;
    tokio::spawn(async move { while writer.batch_execute("UPDATE products SET name = name || '!'").await.is_ok() {} });
    wait_for_row(&admin, "pg_stat_activity WHERE wait_event = 'SyncRep'").await;
    wait_for_row(&admin, "pg_stat_replication WHERE sent_lsn >= pg_current_wal_flush_lsn()").await;
    assert!(timeout(Duration::from_millis(500), predecessor.sync()).await.is_err());
    let mut subscribed = pin!(first_sync(&successor));
    let is_early = timeout(Duration::from_secs(2), &mut subscribed).await.is_ok();
    assert!(!is_early, "a load could cache the rows from before that commit");
    set_standby_names(&admin, "").await;
    subscribed.await.unwrap();
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn first_slot_names_the_transaction_that_it_waits_for_and_goes_with_its_subscription() {
    let (server, admin) = start_with(SHOP);
    let (origin, writer) = (origin(&server.url(), LIST), connect(&server.url()).await);
    set_up(&admin, &origin).await;
    writer.batch_execute("BEGIN; DELETE FROM prices").await.unwrap();
    let process: i32 = writer.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    let obstacle = || origin.query_feed().unwrap().obstacle();
    tokio::select! {
        _ = Feed::of(&origin) => panic!("the slot did not wait for the transaction"),
        () = poll_until(TIMEOUT, "the obstacle", async || obstacle().is_some()) => {}
    }
    let named = obstacle().unwrap();
    assert!(named.contains(&format!("process {process} of the user larder in the database postgres")), "{named}");
    poll_until(TIMEOUT, "the slot's end", async || count(&admin, "pg_stat_replication") == 0).await;
    assert_eq!((count(&admin, "pg_replication_slots"), obstacle()), (0, None));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn slot_that_is_stuck_is_not_copied_twice() {
    let (server, admin) = start_with(SHOP);
    let origin = origin(&server.url(), LIST);
    // This slot can't get past a change from before the publication.
    admin.run("SELECT pg_create_logical_replication_slot('larder_follow_1', 'pgoutput', true)");
    admin.run("UPDATE products SET views = 1");
    set_up(&admin, &origin).await;
    // Since version 18, the server skips a missing publication.
    assert_eq!(first_sync(&origin).await.is_ok(), has_version(&admin, 18));
    first_sync(&origin).await.unwrap();
}
