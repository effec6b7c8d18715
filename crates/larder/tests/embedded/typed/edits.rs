//! `increment` and `set_ttl`.

use super::*;

#[tokio::test(start_paused = true)]
async fn counter_expires_with_its_first_ttl() {
    let nodes: [Node; 2] = start().await;
    let [a, b] = nodes.each_ref().map(|node| node.typed_group::<u32, i64>("counts").open().unwrap());
    for (group, expected) in [(&a, 2), (&b, 4), (&a, 2)] {
        assert_eq!(group.increment(7, 2, Some(3 * SECOND)).await.unwrap(), expected);
        assert_eq!(b.get(7).await.unwrap(), Some(expected));
        sleep(2 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_ttl_keeps_the_schema_version_and_the_tags() {
    let [node] = start().await;
    let sessions = node.typed_group::<u32, i64>("sessions").schema_version(2).tags(|_: &i64| ["t"]);
    let sessions = sessions.ttl(SECOND).open().unwrap();
    sessions.put(7, &1).await.unwrap();
    assert!(sessions.set_ttl(7, Some(9 * SECOND)).await.unwrap());
    sleep(8 * SECOND).await;
    assert_eq!(sessions.get(7).await.unwrap(), Some(1));
    sessions.invalidate_tags(["t"]).await.unwrap();
    assert!(!sessions.set_ttl(7, None).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn increment_is_refused_where_a_put_would_store_more_than_the_number() {
    let [node] = start().await;
    let group = |name: &str| node.typed_group::<u32, i64>(name);
    for counts in [
        group("versioned").schema_version(2).open().unwrap(),
        group("tagged").tags(|_: &i64| ["t"]).open().unwrap(),
        group("binary").encoding(larder::encoding::Postcard).open().unwrap(),
    ] {
        assert!(counts.increment(7, 1, None).await.unwrap_err().message().contains("use update"), "{counts:?}");
    }
}
