//! What a group with an origin keeps when a node returns that has served on its own (M2), which takes a cluster
//! without a quorum.

use larder_core::{
    group::{MARKS_AT_ONCE_MAX, TIMEOUT_MAX},
    store::Tag,
    testing::table::FakeWriteMode,
};

use super::*;

/// Long enough for all claims, and for the notices of takeovers that follow them.
const SETTLE_TIME: Duration = Duration::from_secs(10);

const ALL: [usize; 5] = [0, 1, 2, 3, 4];
const LONE: usize = 4;

/// Starts five nodes. Also returns keys that the first owns with or without the last, and has cached as "old".
async fn start(latency: Duration) -> (Cluster, Vec<String>) {
    let cluster = Cluster::of(ALL.len()).without_quorum().write_through().latency(latency).start().await;
    sleep(SETTLE_TIME).await;
    let without_last = placement_among(LONE);
    let keys =
        Vec::from_iter(keys_of(&cluster, 0, 300).into_iter().filter(|key| without_last.owner(key) == 0).take(20));
    for key in &keys {
        put_tagged(&cluster, key, "old", key).await;
    }
    (cluster, keys)
}

/// Like [`start`], and then cuts off the last node.
async fn start_with_a_cut() -> (Cluster, Vec<String>) {
    let (cluster, keys) = start(Duration::ZERO).await;
    form(&cluster, &[&ALL[..LONE], &[LONE]]).await;
    (cluster, keys)
}

async fn put_tagged(cluster: &Cluster, key: &str, value: &'static str, tag: &str) {
    let value = Value::from(value).with_tags([Tag::of(tag.as_bytes())].into_iter().collect());
    cluster.groups[1].put(key, value, None, Condition::Always, TIMEOUT).await.unwrap();
}

/// Lets the nodes of each side reach and list only each other.
async fn form(cluster: &Cluster, sides: &[&[usize]]) {
    sides.iter().for_each(|side| cluster.form_side(side));
    sleep(SETTLE_TIME).await;
}

/// Reads all rows through a node that doesn't own them, checks them against the table, and returns the loads.
async fn read_all(cluster: &Cluster, keys: &[String]) -> usize {
    let loads = cluster.table.loads();
    for key in keys {
        cluster.assert_read(1..2, key, &cluster.table.row(key).unwrap()).await;
    }
    cluster.table.loads() - loads
}

/// Ends the cut, and returns the loads of [`read_all`].
async fn reunite(cluster: &Cluster, keys: &[String]) -> usize {
    form(cluster, &[&ALL]).await;
    read_all(cluster, keys).await
}

async fn change_and_invalidate(cluster: &Cluster, index: usize, key: &str) {
    cluster.table.set(key, "new");
    cluster.groups[index].invalidate(key, TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn owners_keep_their_rows_however_often_a_node_is_cut_off() {
    let (cluster, keys) = start(Duration::ZERO).await;
    for cut in 0..3 {
        form(&cluster, &[&ALL[..LONE], &[LONE]]).await;
        assert_eq!(reunite(&cluster, &keys).await, 0, "cut {cut}");
    }
}

#[tokio::test(start_paused = true)]
async fn owner_drops_only_what_the_returning_node_has_written_tried_to_write_or_invalidated() {
    let (cluster, keys) = start_with_a_cut().await;
    cluster.put(LONE, &keys[0], "new").await.unwrap();
    change_and_invalidate(&cluster, LONE, &keys[1]).await;
    cluster.table.set(&keys[2], "new");
    cluster.groups[LONE].invalidate_tags(&[&keys[2]], TIMEOUT).await.unwrap();
    cluster.table.set_write_mode(FakeWriteMode::LoseResponse);
    cluster.put(LONE, &keys[3], "new").await.unwrap_err();
    assert_eq!(reunite(&cluster, &keys).await, 4);
}

#[tokio::test(start_paused = true)]
async fn many_old_marks_do_not_cost_the_rows_after_a_cut() {
    let (cluster, keys) = start(Duration::from_millis(50)).await;
    let tags: Vec<_> = (0..200_000_u32).map(u32::to_be_bytes).collect();
    for tags in tags.chunks(MARKS_AT_ONCE_MAX) {
        cluster.groups[0].invalidate_tags(tags, TIMEOUT).await.unwrap();
    }
    sleep(TIMEOUT_MAX).await;
    form(&cluster, &[&ALL[..LONE], &[LONE]]).await;
    cluster.table.set(&keys[0], "new");
    cluster.groups[LONE].invalidate_tags(&[&keys[0]], TIMEOUT).await.unwrap();
    assert_eq!(reunite(&cluster, &keys).await, 1);
}

#[tokio::test(start_paused = true)]
async fn owner_drops_everything_if_the_returning_node_has_invalidated_the_group() {
    let (cluster, keys) = start_with_a_cut().await;
    cluster.table.set(&keys[0], "new");
    cluster.groups[LONE].invalidate_all(TIMEOUT).await.unwrap();
    assert_eq!(reunite(&cluster, &keys).await, keys.len());
}

#[tokio::test(start_paused = true)]
async fn row_that_the_returning_node_has_cached_does_not_undo_an_invalidation() {
    let (cluster, keys) = start_with_a_cut().await;
    cluster.get(LONE, &keys[0]).await.unwrap();
    change_and_invalidate(&cluster, 1, &keys[0]).await;
    assert_eq!(reunite(&cluster, &keys).await, 1);
}

#[tokio::test(start_paused = true)]
async fn owner_drops_everything_if_a_node_of_the_other_side_has_died() {
    let (cluster, keys) = start(Duration::ZERO).await;
    form(&cluster, &[&[0, 1, 2], &[3, LONE]]).await;
    for key in &keys[..10] {
        change_and_invalidate(&cluster, LONE, key).await;
    }
    form(&cluster, &[&[0, 1, 2], &[LONE]]).await;
    form(&cluster, &[&[0, 1, 2, LONE]]).await;
    assert_eq!(read_all(&cluster, &keys).await, keys.len());
}

#[tokio::test(start_paused = true)]
async fn owner_drops_everything_if_the_returning_node_has_changed_too_many_keys_to_remember() {
    let (cluster, keys) = start_with_a_cut().await;
    for number in 0..=65_536 {
        cluster.groups[LONE].invalidate(format!("absent{number}"), TIMEOUT).await.unwrap();
    }
    change_and_invalidate(&cluster, LONE, &keys[0]).await;
    assert_eq!(reunite(&cluster, &keys).await, keys.len());
}

/// The first node sees nobody leave, as if it were paused.
#[tokio::test(start_paused = true)]
async fn owner_that_was_away_itself_does_not_rely_on_the_record_of_one_peer() {
    let (cluster, keys) = start(Duration::ZERO).await;
    form(&cluster, &[&ALL[1..]]).await;
    let key = keys.iter().find(|key| cluster.nodes[LONE].view().is_mine(slot(key), &[])).unwrap();
    change_and_invalidate(&cluster, LONE, key).await;
    cluster.cut_off(LONE);
    cluster.connect(&[0, 1]);
    cluster.change_views(&[1], &listed(&ALL));
    sleep(SETTLE_TIME).await;
    assert_eq!(read_all(&cluster, &keys).await, keys.len());
}

/// The other node's clock may be behind, so the owner can't tell whether the load came before the invalidation.
#[tokio::test(start_paused = true)]
async fn tag_that_the_returning_node_has_invalidated_drops_rows_that_were_loaded_during_the_cut() {
    let (cluster, keys) = start_with_a_cut().await;
    cluster.groups[LONE].invalidate_tags(&["tag"], TIMEOUT).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    put_tagged(&cluster, &keys[0], "new", "tag").await;
    assert_eq!(reunite(&cluster, &keys).await, 1);
}
