//! Expiry, stale reads and refreshes at the owner.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::{
    ErrorKind, Found, GroupConfig, LoadError, LoadRequest, Loaded, Loader, Outcome, Reuse, Value,
    peer::Condition,
    testing::origin::{FakeOrigin, FakeOriginMode},
};
use tokio::time::advance;

use crate::{Cluster, TIMEOUT, run_ready_tasks, text};

fn config() -> GroupConfig {
    GroupConfig { ttl: Some(Duration::from_secs(10)), ttl_jitter: 0.0, ..GroupConfig::default() }
}

fn single_node(config: &GroupConfig) -> Cluster {
    Cluster::of(1).loading().config(config).start().await
}

#[tokio::test(start_paused = true)]
async fn a_value_is_served_until_its_ttl_and_not_beyond() {
    let cluster = single_node(&config());
    let first = cluster.get(0, "k").await.unwrap();
    assert_eq!(first.ttl_left, Some(Duration::from_secs(10)));
    advance(Duration::from_millis(9_999)).await;
    let hit = cluster.get(0, "k").await.unwrap();
    assert_eq!(hit.ttl_left, Some(Duration::from_millis(1)));
    assert_eq!((hit.version, hit.load_start), (first.version, first.load_start));
    advance(Duration::from_millis(1)).await;
    assert!(matches!(cluster.get(0, "k").await.unwrap().outcome, Outcome::Miss { .. }));
    assert_eq!(cluster.origin.loads("k"), 2);
}

/// A load that returns the same bytes keeps the version, as long as the old entry is still in the store (V3).
#[tokio::test(start_paused = true)]
async fn reloading_identical_bytes_keeps_the_version() {
    let cluster = single_node(&GroupConfig { stale_if_error: Duration::from_secs(60), ..config() });
    let first = cluster.get(0, "k").await.unwrap();
    advance(Duration::from_secs(11)).await;
    let second = cluster.get(0, "k").await.unwrap();
    assert_eq!(second.version, first.version);
    assert!(second.load_start > first.load_start);
    cluster.origin.change("k");
    advance(Duration::from_secs(11)).await;
    assert!(cluster.get(0, "k").await.unwrap().version > first.version);
}

#[tokio::test(start_paused = true)]
async fn stale_while_revalidate_serves_the_old_value_and_refreshes_once() {
    let cluster = single_node(&GroupConfig { stale_while_revalidate: Duration::from_secs(5), ..config() });
    cluster.get(0, "k").await.unwrap();
    cluster.origin.change("k");
    cluster.origin.close_gate();
    advance(Duration::from_secs(12)).await;
    for _ in 0..10 {
        let stale = cluster.get(0, "k").await.unwrap();
        assert_eq!((text(&stale), stale.outcome), ("k=0", Outcome::Stale { by: Duration::from_secs(2) }));
    }
    cluster.origin.wait_for_requests(2).await;
    cluster.origin.let_through(1);
    run_ready_tasks().await;
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "k=1");
    assert_eq!(cluster.origin.loads("k"), 2);
    advance(Duration::from_secs(16)).await;
    cluster.origin.let_through(1);
    assert!(matches!(cluster.get(0, "k").await.unwrap().outcome, Outcome::Miss { .. }), "the window is over");
}

#[tokio::test(start_paused = true)]
async fn stale_if_error_serves_the_old_value_when_the_origin_fails() {
    let cluster = single_node(&GroupConfig { stale_if_error: Duration::from_secs(60), ..config() });
    cluster.get(0, "k").await.unwrap();
    cluster.origin.set_mode(FakeOriginMode::Failing);
    advance(Duration::from_secs(30)).await;
    let stale = cluster.get(0, "k").await.unwrap();
    assert_eq!((text(&stale), stale.outcome), ("k=0", Outcome::Stale { by: Duration::from_secs(20) }));
    assert_eq!(stale.ttl_left, Some(Duration::ZERO));
    advance(Duration::from_secs(41)).await;
    assert_eq!(cluster.get(0, "k").await.unwrap_err().kind(), ErrorKind::Origin);
}

/// A value that was overwritten, deleted or invalidated must not be used as a stale fallback (P6).
#[tokio::test(start_paused = true)]
async fn deleted_value_is_never_served_stale() {
    let cluster = single_node(&GroupConfig { stale_if_error: Duration::from_secs(60), ..config() });
    cluster.get(0, "k").await.unwrap();
    advance(Duration::from_secs(11)).await;
    cluster.origin.set_mode(FakeOriginMode::Failing);
    cluster.origin.close_gate();
    let get = cluster.spawn_get(0, "k");
    cluster.origin.wait_for_requests(2).await;
    cluster.groups[0].delete("k", Condition::Always, TIMEOUT).await.unwrap();
    cluster.origin.let_through(1);
    assert_eq!(get.await.unwrap().unwrap_err().kind(), ErrorKind::Origin);
}

#[tokio::test(start_paused = true)]
async fn soft_timeout_serves_the_old_value_while_the_load_continues() {
    let config =
        GroupConfig { stale_if_error: Duration::from_secs(60), soft_timeout: Duration::from_millis(100), ..config() };
    let cluster = single_node(&config);
    cluster.get(0, "k").await.unwrap();
    cluster.origin.change("k");
    cluster.origin.close_gate();
    advance(Duration::from_secs(11)).await;
    let start = tokio::time::Instant::now();
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "k=0");
    assert_eq!(start.elapsed(), Duration::from_millis(100));
    cluster.origin.let_through(1);
    run_ready_tasks().await;
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "k=1");
    assert_eq!(cluster.origin.loads("k"), 2);
}

#[tokio::test(start_paused = true)]
async fn refresh_ahead_reloads_a_used_value_before_it_expires() {
    let cluster = single_node(&GroupConfig { refresh_ahead: 0.8, ..config() });
    cluster.get(0, "k").await.unwrap();
    advance(Duration::from_millis(7_900)).await;
    cluster.get(0, "k").await.unwrap();
    run_ready_tasks().await;
    assert_eq!(cluster.origin.loads("k"), 1);
    advance(Duration::from_millis(200)).await;
    assert!(matches!(cluster.get(0, "k").await.unwrap().outcome, Outcome::Hit(_)));
    run_ready_tasks().await;
    assert_eq!(cluster.origin.loads("k"), 2);
    advance(Duration::from_secs(5)).await;
    assert!(matches!(cluster.get(0, "k").await.unwrap().outcome, Outcome::Hit(_)), "it was renewed");
}

#[tokio::test(start_paused = true)]
async fn jitter_only_shortens_the_ttl() {
    let cluster = single_node(&GroupConfig { ttl_jitter: 0.5, ..config() });
    let mut shortest = Duration::MAX;
    for n in 0..100 {
        let left = cluster.get(0, &format!("k{n}")).await.unwrap().ttl_left.unwrap();
        assert!((Duration::from_secs(5)..=Duration::from_secs(10)).contains(&left), "{left:?}");
        shortest = shortest.min(left);
    }
    assert!(shortest < Duration::from_secs(7));
}

/// A loader that sets its own TTL on every value.
struct TtlLoader;

impl Loader for TtlLoader {
    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(ready(Ok(Loaded::value("v").with_ttl(Duration::from_secs(10)))))
    }
}

#[tokio::test(start_paused = true)]
async fn jitter_applies_to_group_and_origin_ttls_but_not_to_client_ttls() {
    let ten = Duration::from_secs(10);
    let cluster = single_node(&config());
    let open = |name, config: GroupConfig, loader| cluster.nodes[0].open_group(name, config, loader).unwrap();
    let limited = open("limited", GroupConfig { ttl_jitter: 0.5, ttl: None, ..config() }, Some(Arc::new(TtlLoader)));
    let plain = open("plain", GroupConfig { ttl_jitter: 0.5, ..config() }, None);
    let (mut by_origin, mut by_group) = (Duration::MAX, Duration::MAX);
    for n in 0..100 {
        let key = format!("k{n}");
        by_origin = by_origin.min(limited.get(&key, TIMEOUT).await.unwrap().ttl_left.unwrap());
        plain.put(&key, "v".into(), None, Condition::Always, TIMEOUT).await.unwrap();
        by_group = by_group.min(plain.get(&key, TIMEOUT).await.unwrap().ttl_left.unwrap());
        plain.put(&key, "v".into(), Some(ten), Condition::Always, TIMEOUT).await.unwrap();
        assert_eq!(plain.get(&key, TIMEOUT).await.unwrap().ttl_left, Some(ten));
    }
    let spread = ten / 2..ten * 7 / 10;
    assert!(spread.contains(&by_origin) && spread.contains(&by_group), "{by_origin:?}, {by_group:?}");
}

/// The entry may be removed from the store while the origin is revalidating it.
#[tokio::test(start_paused = true)]
async fn revalidation_returns_the_value_even_if_it_was_dropped_meanwhile() {
    let cluster = single_node(&GroupConfig { stale_if_error: Duration::from_secs(60), ..config() });
    cluster.origin.set_mode(FakeOriginMode::Validating);
    let first = cluster.get(0, "k").await.unwrap();
    advance(Duration::from_secs(11)).await;
    assert_eq!(cluster.get(0, "k").await.unwrap().version, first.version);
    advance(Duration::from_secs(11)).await;
    cluster.origin.close_gate();
    let get = cluster.spawn_get(0, "k");
    cluster.origin.wait_for_requests(3).await;
    cluster.groups[0].delete("k", Condition::Always, TIMEOUT).await.unwrap();
    cluster.origin.let_through(1);
    assert_eq!(text(&get.await.unwrap().unwrap()), "k=0");
}

#[tokio::test(start_paused = true)]
async fn value_removed_at_the_origin_is_not_served_stale() {
    let config = GroupConfig { stale_if_error: Duration::from_secs(60), negative_ttl: Duration::ZERO, ..config() };
    let cluster = single_node(&config);
    cluster.get(0, "k").await.unwrap();
    advance(Duration::from_secs(11)).await;
    cluster.origin.set_mode(FakeOriginMode::Empty);
    assert_eq!(cluster.get(0, "k").await.unwrap().value, None);
    cluster.origin.set_mode(FakeOriginMode::Failing);
    assert_eq!(cluster.get(0, "k").await.unwrap_err().kind(), ErrorKind::Origin);
}

/// A loader that returns a value with the given reuse policy. Revalidations either fail or report the value as
/// unchanged.
struct RevalidatingLoader {
    reuse: Reuse,
    ttl: Option<Duration>,
    fails: bool,
    validated: AtomicUsize,
}

impl RevalidatingLoader {
    fn new(ttl: Option<Duration>, reuse: Reuse, fails: bool) -> Arc<Self> {
        Arc::new(Self { reuse, ttl, fails, validated: AtomicUsize::new(0) })
    }

    fn revalidations(&self) -> usize {
        self.validated.load(Ordering::Relaxed)
    }
}

impl Loader for RevalidatingLoader {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let found = match request.previous {
                Some(_) if self.fails => return Err("it is on fire".into()),
                Some(_) => {
                    self.validated.fetch_add(1, Ordering::Relaxed);
                    Found::Unchanged
                }
                None => Found::Value(Value::from("v").with_validator("1").with_reuse(self.reuse)),
            };
            Ok(Loaded { found, ttl: self.ttl })
        })
    }
}

fn cluster_with_loader(config: &GroupConfig, loader: &Arc<RevalidatingLoader>) -> Cluster {
    Cluster::of(1).loader(loader.clone()).config(config).start().await
}

#[tokio::test(start_paused = true)]
async fn expired_value_is_revalidated_even_without_a_stale_window() {
    let origin = RevalidatingLoader::new(None, Reuse::default(), false);
    let cluster = cluster_with_loader(&config(), &origin);
    let first = cluster.get(0, "k").await.unwrap();
    for validated in 1..=3 {
        advance(Duration::from_secs(300)).await;
        let again = cluster.get(0, "k").await.unwrap();
        assert!(matches!(again.outcome, Outcome::Miss { .. }), "{again:?}");
        assert_eq!((again.version, origin.revalidations()), (first.version, validated));
    }
    advance(Duration::from_secs(611)).await;
    cluster.get(0, "k").await.unwrap();
    assert_eq!(origin.revalidations(), 3, "it is not kept for ever");
}

#[tokio::test(start_paused = true)]
async fn no_cache_value_is_stored_only_for_revalidation() {
    let no_cache = Reuse { clients_keep: Some(Duration::ZERO), ..Reuse::default() };
    for (reuse, expected) in [(no_cache, 2), (Reuse { no_store: true, ..no_cache }, 0), (Reuse::default(), 0)] {
        let origin = RevalidatingLoader::new(Some(Duration::ZERO), reuse, false);
        let cluster = cluster_with_loader(&config(), &origin);
        for _ in 0..3 {
            let answer = cluster.get(0, "k").await.unwrap();
            assert!(matches!(answer.outcome, Outcome::Miss { .. }), "{answer:?}");
        }
        assert_eq!(origin.revalidations(), expected, "{reuse:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn origin_stale_windows_override_the_group_config() {
    let window = |seconds| Some(Duration::from_secs(seconds));
    let group = |seconds| GroupConfig {
        stale_while_revalidate: Duration::from_secs(seconds),
        stale_if_error: Duration::from_secs(seconds),
        ..config()
    };
    let while_revalidating =
        Reuse { stale_while_revalidate: window(20), stale_if_error: window(0), ..Reuse::default() };
    let if_error = Reuse { stale_while_revalidate: window(0), stale_if_error: window(20), ..Reuse::default() };
    let never = Reuse { stale_while_revalidate: window(0), stale_if_error: window(0), ..Reuse::default() };
    for (config, reuse, is_stale) in [
        (group(0), while_revalidating, true),
        (group(0), if_error, true),
        (group(0), Reuse::default(), false),
        (group(60), never, false),
        (group(60), Reuse::default(), true),
    ] {
        let origin = RevalidatingLoader::new(None, reuse, true);
        let cluster = cluster_with_loader(&config, &origin);
        cluster.get(0, "k").await.unwrap();
        advance(Duration::from_secs(25)).await;
        let answer = cluster.get(0, "k").await;
        assert_eq!(answer.is_ok(), is_stale, "{reuse:?}: {answer:?}");
        assert!(answer.is_err() || matches!(answer.unwrap().outcome, Outcome::Stale { .. }));
        if config == group(0) {
            advance(Duration::from_secs(10)).await;
            cluster.get(0, "k").await.unwrap_err();
        }
    }
}
