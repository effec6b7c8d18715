//! Scans and counts of a group's keys, at rest and while keys and members come and go.

use larder_core::internal::Refusal;

use crate::*;

/// Puts a key for each number, and returns the keys in order.
async fn fill(group: &Group, prefix: &str, numbers: Range<usize>) -> Vec<String> {
    let keys: Vec<String> = numbers.map(|number| format!("{prefix}{number:05}")).collect();
    for key in &keys {
        group.put(key, Value::from("v"), None, Condition::Always, TIMEOUT).await.unwrap();
    }
    keys
}

/// Returns a page's keys in order, and its cursor.
async fn page(group: &Group, cursor: u64, prefix: &str, count: usize) -> (Vec<String>, u64) {
    let page = group.scan(cursor, prefix.as_bytes(), count, TIMEOUT).await.unwrap();
    assert!(page.cursor < 1 << 53);
    let mut keys: Vec<String> = page.keys.iter().map(|key| str::from_utf8(key.as_bytes()).unwrap().into()).collect();
    keys.sort();
    (keys, page.cursor)
}

/// Scans for `k` in small pages. Before each page, `next_node` sees the last one and chooses where to continue.
async fn scan_all(mut next_node: impl AsyncFnMut(&[String]) -> Group) -> Vec<String> {
    let (mut all, mut keys, mut cursor) = (Vec::new(), Vec::new(), 0);
    loop {
        (keys, cursor) = page(&next_node(&keys).await, cursor, "k", 10).await;
        all.extend_from_slice(&keys);
        if cursor == 0 {
            all.sort();
            return all;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn few_keys_come_in_one_page_however_large_the_capacity() {
    let config = GroupConfig { capacity_bytes: 64 << 30, ..GroupConfig::default() };
    let cluster = Cluster::of(3).joining(2).config(&config).start().await;
    let keys = fill(&cluster.groups[0], "k", 0..9).await;
    fill(&cluster.groups[0], "other", 0..50).await;
    assert_eq!(page(&cluster.groups[2], 0, "k", 10).await, (keys, 0));
    assert_eq!(cluster.groups[1].count_keys(TIMEOUT).await.unwrap(), 59);
}

#[tokio::test(start_paused = true)]
async fn copies_and_missing_stale_or_invalidated_keys_do_not_count() {
    let config = GroupConfig { ttl: Some(TIMEOUT), stale_if_error: 9 * TIMEOUT, ..GroupConfig::default() };
    let cluster = Cluster::of(3).loading().config(&config).start().await;
    cluster.get(0, "stale").await.unwrap();
    sleep(TIMEOUT).await;
    cluster.get(0, "missing").await.unwrap();
    for index in 0..300 {
        cluster.get(index % 3, "hot").await.unwrap();
    }
    let group = &cluster.groups[cluster.stand_in("hot")];
    assert!(group.cache().inspect(b"hot").is_some());
    assert_eq!(page(group, 0, "", 10).await, (vec!["hot".into()], 0));
    group.invalidate_all(TIMEOUT).await.unwrap();
    assert_eq!(group.count_keys(TIMEOUT).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn each_key_comes_once_while_tables_split_and_shrink() {
    let cluster =
        Cluster::of(1).config(&GroupConfig { capacity_bytes: 4 << 10, ..GroupConfig::default() }).start().await;
    // The index was sized for the smaller capacity, so it has to grow.
    let group = &cluster.groups[0];
    group.set_config(GroupConfig::default()).unwrap();
    let keys = fill(group, "k", 0..2_000).await;
    let mut pages = 0;
    let found = scan_all(async |last| {
        pages += 1;
        if pages == 3 {
            fill(group, "other", 0..40_000).await;
            let (none, cursor) = page(group, 0, "none", 10).await;
            assert!(none.is_empty() && cursor != 0, "the work for a page is bounded");
        } else if pages == 20 {
            for number in 0..40_000 {
                group.invalidate(format!("other{number:05}"), TIMEOUT).await.unwrap();
            }
        }
        group.invalidate_many(last, TIMEOUT).await.unwrap();
        group.clone()
    });
    assert_eq!(found.await, keys);
    assert!(pages > 20);
}

#[tokio::test(start_paused = true)]
async fn no_key_is_missed_while_members_join_and_drain() {
    for seed in 0..4 {
        let cluster = gossip::start(Cluster::of(4).joining(0), seed).await;
        let group = || gossip::random_node(&cluster).group("g").unwrap();
        let keys = fill(&group(), "k", 0..200).await;
        for (index, state) in [(0, MemberState::Serving), (2, MemberState::Draining)] {
            let change_at = fastrand::usize(1..=8);
            let mut pages = 0;
            let scan = scan_all(async |_| {
                pages += 1;
                if pages == change_at {
                    gossip::announce(&cluster, index, Some(state));
                }
                group()
            });
            let mut found = scan.await;
            found.dedup();
            assert_eq!(found, keys, "seed {seed}, {state}");
            assert_eq!(group().count_keys(TIMEOUT).await.unwrap(), 200, "seed {seed}, {state}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn scan_does_not_pass_an_owner_that_waits_for_entries() {
    let cluster = Cluster::of(2).joining(1).start().await;
    let keys = fill(&cluster.groups[0], "k", 0..50).await;
    // Without this task, the previous owner releases its slots but offers nothing.
    cluster.pause_tasks(0);
    cluster.set_states(&[(0, MemberState::Draining)]);
    let (none, cursor) = page(&cluster.groups[1], 0, "", 100).await;
    assert!(none.is_empty() && cursor != 0);
    assert_eq!(cluster.groups[1].count_keys(TIMEOUT / 5).await.unwrap_err().kind(), ErrorKind::TimedOut);
    cluster.resume_tasks(0);
    assert_eq!(page(&cluster.groups[1], cursor, "", 100).await, (keys, 0));
}

/// A static member list does not show that a node has restarted.
#[tokio::test(start_paused = true)]
async fn position_in_an_earlier_store_starts_over() {
    let mut cluster = Cluster::of(1).discovery(Discovery::Static).start().await;
    fill(&cluster.groups[0], "k", 0..100).await;
    let (_, cursor) = page(&cluster.groups[0], 0, "", 50).await;
    cluster.restart(0, &listed(&[0]));
    let keys = fill(&cluster.groups[0], "k", 0..100).await;
    assert_eq!(page(&cluster.groups[0], cursor, "", 200).await, (keys, 0));
}

#[tokio::test(start_paused = true)]
async fn owner_that_cannot_answer_fails_the_scan() {
    let assert_fails = async |cluster: &Cluster, kind, reason: &str| {
        let group = &cluster.groups[0];
        for error in [group.scan(0, b"", 10, TIMEOUT).await.unwrap_err(), group.count_keys(TIMEOUT).await.unwrap_err()]
        {
            assert!(error.kind() == kind && error.message().contains(reason), "{error}");
        }
    };
    let cluster = Cluster::of(3).joining(2).discovery(Discovery::Static).start().await;
    cluster.change_views(&[1], &cluster.members_with(&[]));
    assert_fails(&cluster, ErrorKind::OwnerUnreachable, "another member list").await;
    // Like an older version, this node rejects the request as invalid.
    let unsupported = Refusal::Unsupported.error(ErrorKind::Invalid, "unknown call");
    cluster.withhold(1, |call| matches!(call, ControlCall::Scan(_))).reject_with(unsupported);
    assert_fails(&cluster, ErrorKind::Invalid, "upgrade all nodes").await;
    cluster.block(1);
    assert_fails(&cluster, ErrorKind::OwnerUnreachable, "\"n1\"").await;
}
