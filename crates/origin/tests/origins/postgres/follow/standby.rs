//! Tests a stream that stands by while another decodes.

use larder_core::internal::FeedProgress;

use super::*;

/// Tells the standby how far the decoder has reported, and returns what that has invalidated.
pub(super) async fn vouch(decoder: &mut Feed, standby: &Feed) -> String {
    let as_of = Instant::now();
    let invalidated = decoder.sync().await.unwrap();
    let position = decoder.subscription.stream.position();
    standby.subscription.stream.skip_to(FeedProgress { as_of, position });
    invalidated
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn standby_reports_only_the_commits_that_the_decoder_has_not_with_their_old_rows() {
    let (server, admin) = start_with(SHOP);
    let mut decoder = Feed::after_set_up(&admin, &origin_elsewhere(&server, LIST)).await;
    admin.run("UPDATE products SET name = 'ham' WHERE id = 2");
    let mut standby = Feed::standing_by(&origin_elsewhere(&server, LIST)).await.unwrap();
    assert_eq!(vouch(&mut decoder, &standby).await, "category:8");
    assert_eq!(count(&admin, "pg_stat_replication WHERE state = 'streaming'"), 1);

    drop(decoder);
    admin.run("UPDATE products SET category = 9 WHERE id = 1");
    standby.subscription.stream.decode();
    assert_eq!(standby.sync().await.unwrap(), "category:7 category:9");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn slot_of_a_standby_retains_no_wal() {
    let (server, admin) = start_with(SHOP);
    let mut decoder = Feed::after_set_up(&admin, &origin_elsewhere(&server, LIST)).await;
    let standby = Feed::standing_by(&origin_elsewhere(&server, LIST)).await.unwrap();
    admin.run("UPDATE products SET views = 1; CREATE TABLE mark AS SELECT pg_current_wal_lsn()");
    poll_until(TIMEOUT, "both slots", async || {
        vouch(&mut decoder, &standby).await;
        count(&admin, "pg_replication_slots, mark WHERE confirmed_flush_lsn >= pg_current_wal_lsn") == 2
    })
    .await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn standby_notices_a_migration_that_the_decoder_has_not_reported() {
    let (server, admin) = start_with(SHOP);
    let mut decoder = Feed::after_set_up(&admin, &origin_elsewhere(&server, LIST)).await;
    let mut standby = Feed::standing_by(&origin_elsewhere(&server, LIST)).await.unwrap();
    vouch(&mut decoder, &standby).await;
    drop(decoder);
    admin.run("ALTER TABLE prices ALTER cents TYPE int USING cents * 100");
    standby.subscription.stream.decode();
    assert_eq!(standby.sync().await.unwrap(), "all");
}

#[tokio::test]
#[ignore = "needs postgres, minutes"]
async fn standby_gives_its_slot_up_if_it_hears_of_no_progress() {
    let (server, admin) = start_with(SHOP);
    let origin = origin(&server.url(), LIST);
    set_up(&admin, &origin).await;
    let standby = Feed::standing_by(&origin).await.unwrap();
    let error = timeout(3 * TIMEOUT, standby.subscription.end).await.unwrap().to_string();
    assert!(error.contains("has confirmed nothing"), "{error}");
    poll_until(TIMEOUT, "the slot's end", async || count(&admin, "pg_replication_slots") == 0).await;
}
