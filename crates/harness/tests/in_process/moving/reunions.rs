//! What a group with an origin keeps when a node returns that has served on its own (M2).

use larder_core::{
    group::{MARKS_AT_ONCE_MAX, TIMEOUT_MAX},
    placement::{Slot, SlotTable},
    store::Tag,
    testing::table::{FakeTable, FakeWriteMode},
};
use tokio::time::sleep;

use crate::*;

/// Long enough for all claims, and for the notices of takeovers that follow them.
const SETTLE_TIME: Duration = Duration::from_secs(10);

const ALL: [usize; 5] = [0, 1, 2, 3, 4];
const LONE: usize = 4;

struct CachedRows {
    cluster: Cluster,
    mesh: Mesh,
    table: FakeTable,
    /// Keys that the first node owns, with or without the last.
    keys: Vec<String>,
}

impl CachedRows {
    /// Starts five nodes that have cached every row as "old".
    async fn start() -> Self {
        Self::start_on(Mesh::new(1)).await
    }

    async fn start_on(mut mesh: Mesh) -> Self {
        let mut cluster = Cluster::of(0).start().await;
        let table = FakeTable::new();
        let origin = Arc::new(table.clone());
        let open = |node: &Node| node.open_group_through("g", GroupConfig::default(), origin.clone(), origin.clone());
        for _ in ALL {
            mesh.add_node(&mut cluster, listed(&ALL), open);
        }
        cluster.connect(&ALL);
        sleep(SETTLE_TIME).await;

        let without_last = SlotTable::new(&[("n0", 1), ("n1", 1), ("n2", 1), ("n3", 1)]);
        let stays =
            |key: &String| cluster.owner(key) == 0 && without_last.owner(Slot::of("g", key.as_bytes())) == Some(0);
        let keys: Vec<_> = (0..).map(|number| format!("k{number}")).filter(stays).take(20).collect();
        for key in &keys {
            let value = Value::from("old").with_tags([Tag::of(key.as_bytes())].into_iter().collect());
            cluster.groups[1].put(key, value, None, Condition::Always, TIMEOUT).await.unwrap();
        }
        Self { cluster, mesh, table, keys }
    }

    /// Lets the nodes of each side reach and list only each other. Nodes that are on no side are cut off.
    async fn form(&self, sides: &[&[usize]]) {
        for index in ALL {
            self.cluster.cut_off(index);
        }
        for side in sides {
            self.cluster.connect(side);
            self.cluster.change_views(side, &listed(side));
        }
        sleep(SETTLE_TIME).await;
    }

    async fn cut_off_last_node(&self) {
        self.form(&[&ALL[..LONE], &[LONE]]).await;
    }

    /// Reads all rows through a node that doesn't own them, checks them against the table, and returns the loads.
    async fn read_all(&self) -> usize {
        let loads = self.table.loads();
        for key in &self.keys {
            let read = self.cluster.get(1, key).await.unwrap();
            assert_eq!(text(&read), self.table.row(key).unwrap(), "{key}");
        }
        self.table.loads() - loads
    }

    async fn change_and_invalidate(&self, node: usize, key: &str) {
        self.table.set(key, "new");
        self.cluster.groups[node].invalidate(key, TIMEOUT).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn owners_keep_their_rows_however_often_a_node_is_cut_off() {
    let rows = CachedRows::start().await;
    for cut in 0..3 {
        rows.cut_off_last_node().await;
        rows.form(&[&ALL]).await;
        assert_eq!(rows.read_all().await, 0, "cut {cut}");
    }
}

#[tokio::test(start_paused = true)]
async fn owner_drops_only_what_the_returning_node_has_written_tried_to_write_or_invalidated() {
    let rows = CachedRows::start().await;
    let CachedRows { cluster, table, keys, .. } = &rows;
    rows.cut_off_last_node().await;
    cluster.put(LONE, &keys[0], "new").await.unwrap();
    rows.change_and_invalidate(LONE, &keys[1]).await;
    table.set(&keys[2], "new");
    cluster.groups[LONE].invalidate_tags(&[&keys[2]], TIMEOUT).await.unwrap();
    table.set_write_mode(FakeWriteMode::LoseResponse);
    cluster.put(LONE, &keys[3], "new").await.unwrap_err();
    rows.form(&[&ALL]).await;
    assert_eq!(rows.read_all().await, 4);
}

#[tokio::test(start_paused = true)]
async fn many_old_marks_do_not_cost_the_rows_after_a_cut() {
    let mut mesh = Mesh::new(1);
    mesh.latency = Some(Duration::from_millis(50));
    let rows = CachedRows::start_on(mesh).await;
    let CachedRows { cluster, table, keys, .. } = &rows;
    let tags: Vec<_> = (0..200_000_u32).map(u32::to_be_bytes).collect();
    for tags in tags.chunks(MARKS_AT_ONCE_MAX) {
        cluster.groups[0].invalidate_tags(tags, TIMEOUT).await.unwrap();
    }
    sleep(TIMEOUT_MAX).await;
    rows.cut_off_last_node().await;
    table.set(&keys[0], "new");
    cluster.groups[LONE].invalidate_tags(&[&keys[0]], TIMEOUT).await.unwrap();
    rows.form(&[&ALL]).await;
    assert_eq!(rows.read_all().await, 1);
}

#[tokio::test(start_paused = true)]
async fn owner_drops_everything_if_the_returning_node_has_invalidated_the_group() {
    let rows = CachedRows::start().await;
    rows.cut_off_last_node().await;
    rows.table.set(&rows.keys[0], "new");
    rows.cluster.groups[LONE].invalidate_all(TIMEOUT).await.unwrap();
    rows.form(&[&ALL]).await;
    assert_eq!(rows.read_all().await, rows.keys.len());
}

#[tokio::test(start_paused = true)]
async fn row_that_the_returning_node_has_cached_does_not_undo_an_invalidation() {
    let rows = CachedRows::start().await;
    rows.cut_off_last_node().await;
    rows.cluster.get(LONE, &rows.keys[0]).await.unwrap();
    rows.change_and_invalidate(1, &rows.keys[0]).await;
    rows.form(&[&ALL]).await;
    assert_eq!(rows.read_all().await, 1);
}

#[tokio::test(start_paused = true)]
async fn owner_drops_everything_if_a_node_of_the_other_side_has_died() {
    let rows = CachedRows::start().await;
    rows.form(&[&[0, 1, 2], &[3, LONE]]).await;
    for key in &rows.keys[..10] {
        rows.change_and_invalidate(LONE, key).await;
    }
    rows.form(&[&[0, 1, 2], &[LONE]]).await;
    rows.form(&[&[0, 1, 2, LONE]]).await;
    assert_eq!(rows.read_all().await, rows.keys.len());
}

#[tokio::test(start_paused = true)]
async fn owner_drops_everything_if_the_returning_node_has_changed_too_many_keys_to_remember() {
    let rows = CachedRows::start().await;
    rows.cut_off_last_node().await;
    for number in 0..=65_536 {
        rows.cluster.groups[LONE].invalidate(format!("absent{number}"), TIMEOUT).await.unwrap();
    }
    rows.change_and_invalidate(LONE, &rows.keys[0]).await;
    rows.form(&[&ALL]).await;
    assert_eq!(rows.read_all().await, rows.keys.len());
}

/// The first node sees nobody leave, as if it were paused.
#[tokio::test(start_paused = true)]
async fn owner_that_was_away_itself_does_not_rely_on_the_record_of_one_peer() {
    let rows = CachedRows::start().await;
    rows.form(&[&ALL[1..]]).await;
    let key = rows
        .keys
        .iter()
        .find(|key| rows.cluster.nodes[LONE].view().is_mine(Slot::of("g", key.as_bytes()), &[]))
        .unwrap();
    rows.change_and_invalidate(LONE, key).await;
    rows.cluster.cut_off(LONE);
    rows.cluster.connect(&[0, 1]);
    rows.cluster.change_views(&[1], &listed(&ALL));
    sleep(SETTLE_TIME).await;
    assert_eq!(rows.read_all().await, rows.keys.len());
}

/// The other node's clock may be behind, so the owner can't tell whether the load came before the invalidation.
#[tokio::test(start_paused = true)]
async fn tag_that_the_returning_node_has_invalidated_drops_rows_that_were_loaded_during_the_cut() {
    let rows = CachedRows::start().await;
    let CachedRows { cluster, keys, .. } = &rows;
    rows.cut_off_last_node().await;
    cluster.groups[LONE].invalidate_tags(&["tag"], TIMEOUT).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let value = Value::from("new").with_tags([Tag::of(b"tag")].into_iter().collect());
    cluster.groups[1].put(&keys[0], value, None, Condition::Always, TIMEOUT).await.unwrap();
    rows.form(&[&ALL]).await;
    assert_eq!(rows.read_all().await, 1);
}
