//! The test that CONTRIBUTING.md shows.

use crate::*;

#[tokio::test(start_paused = true)]
async fn write_during_a_split_is_read_everywhere_after_it() {
    let cluster = Cluster::of(3).write_through().start().await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "old").await.unwrap();

    cluster.form_side(&[1, 2]);
    cluster.put(1, &key, "new").await.unwrap();
    assert_eq!(cluster.get(0, &key).await.unwrap_err().kind(), ErrorKind::NoAuthority);

    cluster.form_side(&[0, 1, 2]);
    sleep(FAILOVER_TIME).await;
    cluster.assert_read(0..3, &key, "new").await;
}

#[test]
fn contributing_shows_this_test() {
    let guide = include_str!("../../../../CONTRIBUTING.md");
    let (_, shown) = guide.split_once("```rust\n").unwrap();
    let (shown, _) = shown.split_once("```").unwrap();
    assert!(include_str!("example.rs").contains(shown), "{shown}");
}
