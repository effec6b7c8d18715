//! Expiry, stale reads and refreshes at the owner.

use larder_core::{Found, Reuse, testing::origin::FakeOriginMode};

use crate::*;

fn config() -> GroupConfig {
    with_exact_ttl(10 * SECOND)
}

fn with_stale_if_error() -> GroupConfig {
    GroupConfig { stale_if_error: 60 * SECOND, ..config() }
}

/// Starts a node, and returns its answer to a first get of `k`.
async fn load_once(config: &GroupConfig) -> (Cluster, Answer) {
    let cluster = Cluster::of(1).loading().config(config).start().await;
    let first = cluster.get(0, "k").await.unwrap();
    (cluster, first)
}

#[tokio::test(start_paused = true)]
async fn a_value_is_served_until_its_ttl_and_not_beyond() {
    let (cluster, first) = load_once(&config()).await;
    assert_eq!(first.ttl_left, Some(10 * SECOND));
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
    let (cluster, first) = load_once(&with_stale_if_error()).await;
    advance(11 * SECOND).await;
    let second = cluster.get(0, "k").await.unwrap();
    assert_eq!(second.version, first.version);
    assert!(second.load_start > first.load_start);
    cluster.origin.change("k");
    advance(11 * SECOND).await;
    assert!(cluster.get(0, "k").await.unwrap().version > first.version);
}

#[tokio::test(start_paused = true)]
async fn stale_while_revalidate_serves_the_old_value_and_refreshes_once() {
    let (cluster, _) = load_once(&GroupConfig { stale_while_revalidate: 5 * SECOND, ..config() }).await;
    cluster.origin.change("k");
    cluster.origin.close_gate();
    advance(12 * SECOND).await;
    for _ in 0..10 {
        let stale = cluster.get(0, "k").await.unwrap();
        assert_eq!((text(&stale), stale.outcome), ("k=0", Outcome::Stale { by: 2 * SECOND }));
    }
    cluster.origin.wait_for_requests(2).await;
    cluster.origin.let_through(1);
    run_ready_tasks().await;
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "k=1");
    assert_eq!(cluster.origin.loads("k"), 2);
    advance(16 * SECOND).await;
    cluster.origin.let_through(1);
    assert!(matches!(cluster.get(0, "k").await.unwrap().outcome, Outcome::Miss { .. }), "the window is over");
}

#[tokio::test(start_paused = true)]
async fn stale_if_error_serves_the_old_value_when_the_origin_fails() {
    let (cluster, _) = load_once(&with_stale_if_error()).await;
    cluster.origin.set_mode(FakeOriginMode::Failing);
    advance(30 * SECOND).await;
    let stale = cluster.get(0, "k").await.unwrap();
    assert_eq!((text(&stale), stale.outcome), ("k=0", Outcome::Stale { by: 20 * SECOND }));
    assert_eq!(stale.ttl_left, Some(Duration::ZERO));
    advance(41 * SECOND).await;
    assert_eq!(cluster.get(0, "k").await.unwrap_err().kind(), ErrorKind::Origin);
}

/// A value that was overwritten, deleted or invalidated must not be used as a stale fallback (P6).
#[tokio::test(start_paused = true)]
async fn deleted_value_is_never_served_stale() {
    let (cluster, _) = load_once(&with_stale_if_error()).await;
    advance(11 * SECOND).await;
    cluster.origin.set_mode(FakeOriginMode::Failing);
    let get = get_at_gate(&cluster, 0, "k").await;
    cluster.delete(0, "k").await.unwrap();
    cluster.origin.let_through(1);
    assert_eq!(get.await.unwrap().unwrap_err().kind(), ErrorKind::Origin);
}

#[tokio::test(start_paused = true)]
async fn soft_timeout_serves_the_old_value_while_the_load_continues() {
    let config = GroupConfig { soft_timeout: Duration::from_millis(100), ..with_stale_if_error() };
    let (cluster, _) = load_once(&config).await;
    cluster.origin.change("k");
    cluster.origin.close_gate();
    advance(11 * SECOND).await;
    let start = Instant::now();
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "k=0");
    assert_eq!(start.elapsed(), Duration::from_millis(100));
    cluster.origin.let_through(1);
    run_ready_tasks().await;
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "k=1");
    assert_eq!(cluster.origin.loads("k"), 2);
}

#[tokio::test(start_paused = true)]
async fn refresh_ahead_reloads_a_used_value_before_it_expires() {
    let (cluster, _) = load_once(&GroupConfig { refresh_ahead: 0.8, ..config() }).await;
    advance(Duration::from_millis(7_900)).await;
    cluster.get(0, "k").await.unwrap();
    run_ready_tasks().await;
    assert_eq!(cluster.origin.loads("k"), 1);
    advance(Duration::from_millis(200)).await;
    assert!(matches!(cluster.get(0, "k").await.unwrap().outcome, Outcome::Hit(_)));
    run_ready_tasks().await;
    assert_eq!(cluster.origin.loads("k"), 2);
    advance(5 * SECOND).await;
    assert!(matches!(cluster.get(0, "k").await.unwrap().outcome, Outcome::Hit(_)), "it was renewed");
}

#[tokio::test(start_paused = true)]
async fn jitter_only_shortens_the_ttl() {
    let cluster = Cluster::of(1).loading().config(&GroupConfig { ttl_jitter: 0.5, ..config() }).start().await;
    let mut shortest = Duration::MAX;
    for n in 0..100 {
        let left = cluster.get(0, &format!("k{n}")).await.unwrap().ttl_left.unwrap();
        assert!((Duration::from_secs(5)..=10 * SECOND).contains(&left), "{left:?}");
        shortest = shortest.min(left);
    }
    assert!(shortest < 7 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn jitter_applies_to_group_and_origin_ttls_but_not_to_client_ttls() {
    let ten = Duration::from_secs(10);
    let cluster = Cluster::of(1).start().await;
    let origin = RevalidatingLoader::new(Some(ten), Reuse::default(), false);
    let open = |name, config: GroupConfig, loader| cluster.nodes[0].open_group(name, config, loader).unwrap();
    let limited = open("limited", GroupConfig { ttl_jitter: 0.5, ttl: None, ..config() }, Some(origin));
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
    let cluster = Cluster::of(1).loading().config(&with_stale_if_error()).start().await;
    cluster.origin.set_mode(FakeOriginMode::Validating);
    let first = cluster.get(0, "k").await.unwrap();
    advance(11 * SECOND).await;
    assert_eq!(cluster.get(0, "k").await.unwrap().version, first.version);
    advance(11 * SECOND).await;
    let get = get_at_gate(&cluster, 0, "k").await;
    cluster.delete(0, "k").await.unwrap();
    cluster.origin.let_through(1);
    assert_eq!(text(&get.await.unwrap().unwrap()), "k=0");
}

#[tokio::test(start_paused = true)]
async fn value_removed_at_the_origin_is_not_served_stale() {
    let config = GroupConfig { negative_ttl: Duration::ZERO, ..with_stale_if_error() };
    let (cluster, _) = load_once(&config).await;
    advance(11 * SECOND).await;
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
    revalidations: AtomicUsize,
}

impl RevalidatingLoader {
    fn new(ttl: Option<Duration>, reuse: Reuse, fails: bool) -> Arc<Self> {
        Arc::new(Self { reuse, ttl, fails, revalidations: AtomicUsize::new(0) })
    }
}

impl Loader for RevalidatingLoader {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let found = match request.previous {
                Some(_) if self.fails => return Err("it is on fire".into()),
                Some(_) => {
                    self.revalidations.fetch_add(1, Relaxed);
                    Found::Unchanged
                }
                None => Found::Value(Value::from("v").with_validator("1").with_reuse(self.reuse)),
            };
            Ok(Loaded { found, ttl: self.ttl })
        })
    }
}

#[tokio::test(start_paused = true)]
async fn expired_value_is_revalidated_even_without_a_stale_window() {
    let origin = RevalidatingLoader::new(None, Reuse::default(), false);
    let cluster = Cluster::of(1).loader(origin.clone()).config(&config()).start().await;
    let first = cluster.get(0, "k").await.unwrap();
    for validated in 1..=3 {
        advance(300 * SECOND).await;
        let again = cluster.get(0, "k").await.unwrap();
        assert!(matches!(again.outcome, Outcome::Miss { .. }), "{again:?}");
        assert_eq!((again.version, origin.revalidations.load(Relaxed)), (first.version, validated));
    }
    advance(611 * SECOND).await;
    cluster.get(0, "k").await.unwrap();
    assert_eq!(origin.revalidations.load(Relaxed), 3, "it is not kept for ever");
}

#[tokio::test(start_paused = true)]
async fn no_cache_value_is_stored_only_for_revalidation() {
    let no_cache = Reuse { clients_keep: Some(Duration::ZERO), ..Reuse::default() };
    for (reuse, expected) in [(no_cache, 2), (Reuse { no_store: true, ..no_cache }, 0), (Reuse::default(), 0)] {
        let origin = RevalidatingLoader::new(Some(Duration::ZERO), reuse, false);
        let cluster = Cluster::of(1).loader(origin.clone()).config(&config()).start().await;
        for _ in 0..3 {
            let answer = cluster.get(0, "k").await.unwrap();
            assert!(matches!(answer.outcome, Outcome::Miss { .. }), "{answer:?}");
        }
        assert_eq!(origin.revalidations.load(Relaxed), expected, "{reuse:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn origin_stale_windows_override_the_group_config() {
    let group = |window| GroupConfig { stale_while_revalidate: window, stale_if_error: window, ..config() };
    let window = |seconds: u32| Some(seconds * SECOND);
    let while_revalidating =
        Reuse { stale_while_revalidate: window(20), stale_if_error: window(0), ..Reuse::default() };
    let if_error = Reuse { stale_while_revalidate: window(0), stale_if_error: window(20), ..Reuse::default() };
    let never = Reuse { stale_while_revalidate: window(0), stale_if_error: window(0), ..Reuse::default() };
    for (config, reuse, is_stale) in [
        (group(Duration::ZERO), while_revalidating, true),
        (group(Duration::ZERO), if_error, true),
        (group(Duration::ZERO), Reuse::default(), false),
        (group(60 * SECOND), never, false),
        (group(60 * SECOND), Reuse::default(), true),
    ] {
        let origin = RevalidatingLoader::new(None, reuse, true);
        let cluster = Cluster::of(1).loader(origin).config(&config).start().await;
        cluster.get(0, "k").await.unwrap();
        advance(25 * SECOND).await;
        let answer = cluster.get(0, "k").await;
        assert_eq!(answer.is_ok(), is_stale, "{reuse:?}: {answer:?}");
        assert!(answer.is_err() || matches!(answer.unwrap().outcome, Outcome::Stale { .. }));
        if config == group(Duration::ZERO) {
            advance(10 * SECOND).await;
            cluster.get(0, "k").await.unwrap_err();
        }
    }
}
