//! How long values and their versions live, on the owner and through other nodes.

use larder_core::Reuse;
use parking_lot::Mutex;

use crate::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// Gives every key the same answer.
pub(crate) struct FixedOrigin {
    pub(crate) answer: Mutex<Result<Loaded, Error>>,
    pub(crate) only_shortens_lifetimes: bool,
}

impl Loader for FixedOrigin {
    fn yields_to_zero_negative_ttl(&self) -> bool {
        true
    }

    fn only_shortens_lifetimes(&self) -> bool {
        self.only_shortens_lifetimes
    }

    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async { Ok(self.answer.lock().clone()?) })
    }
}

async fn node_before(answer: Result<Loaded, Error>, config: &GroupConfig) -> (Cluster, Arc<FixedOrigin>) {
    let origin = Arc::new(FixedOrigin { answer: answer.into(), only_shortens_lifetimes: false });
    (Cluster::of(1).loader(origin.clone()).config(config).start().await, origin)
}

#[tokio::test(start_paused = true)]
async fn copies_report_the_ttl_of_the_value_and_end_with_their_lease() {
    for ttl in [None, Some(HOUR)] {
        let config = GroupConfig { ttl, never_expires: true, ..with_exact_ttl(HOUR) };
        let cluster = Cluster::of(3).loading().config(&config).start().await;
        let far = cluster.third_node("k");
        make_hot(&cluster, "k", &[far]).await;
        let copy = cluster.get(far, "k").await.unwrap();
        assert_eq!((copy.outcome, copy.ttl_left), (Outcome::Hit(Tier::Hot), ttl));
        cluster.power_off(cluster.owner("k"));
        for loads in [2, 3] {
            sleep(SECOND).await;
            assert_eq!(cluster.get(far, "k").await.unwrap().ttl_left, ttl);
            assert_eq!(cluster.origin.loads("k"), loads);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn expiry_at_the_origin_shortens_the_ttl_and_the_stale_windows() {
    let config = GroupConfig { stale_while_revalidate: HOUR, stale_if_error: HOUR, ..with_exact_ttl(5 * SECOND) };
    for (expiry, ttl) in [(2 * SECOND, 2 * SECOND), (9 * SECOND, 5 * SECOND)] {
        let (cluster, origin) =
            node_before(Ok(Loaded::value(Value::from("v").with_expiry(Some(expiry)))), &config).await;
        assert_eq!(cluster.get(0, "k").await.unwrap().ttl_left, Some(ttl));
        *origin.answer.lock() = Err(Error::origin("down"));
        sleep(expiry).await;
        assert!(cluster.get(0, "k").await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn zero_negative_ttl_outranks_the_origins_lifetime() {
    let config = GroupConfig { negative_ttl: Duration::ZERO, ..GroupConfig::default() };
    let (cluster, origin) = node_before(Ok(Loaded::nothing().with_ttl(HOUR)), &config).await;
    assert_eq!(cluster.get(0, "k").await.unwrap().value, None);
    *origin.answer.lock() = Ok(Loaded::value("v"));
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "v");
}

#[tokio::test(start_paused = true)]
async fn only_an_explicit_negative_ttl_limits_the_origins_lifetime() {
    let default = GroupConfig::default().negative_ttl;
    for (negative_ttl, is_marked, expected) in
        [(default, false, HOUR), (default, true, default), (SECOND, false, SECOND), (2 * HOUR, true, HOUR)]
    {
        let config = GroupConfig { negative_ttl, ..with_exact_ttl(SECOND) };
        let (cluster, _) = node_before(Ok(Loaded::nothing().with_ttl(HOUR)), &config).await;
        let group = &cluster.groups[0];
        group.parts().update_config(|it| it.is_negative_ttl_set = is_marked).unwrap();
        // Replacing the public settings keeps the others.
        group.set_config(config).unwrap();
        assert_eq!(cluster.get(0, "k").await.unwrap().ttl_left, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn origins_stale_window_covers_its_failures_but_not_a_withdrawn_key() {
    let value = Value::from("v").with_reuse(Reuse { stale_if_error: Some(HOUR), ..Reuse::default() });
    let (cluster, origin) = node_before(Ok(Loaded::value(value)), &with_exact_ttl(SECOND)).await;
    cluster.get(0, "k").await.unwrap();
    for (error, is_served) in
        [(Error::origin(503), true), (Error::origin(451).withdrawing_key(), false), (Error::origin(503), false)]
    {
        sleep(5 * SECOND).await;
        *origin.answer.lock() = Err(error);
        assert_eq!(cluster.get(0, "k").await.is_ok(), is_served);
    }
}

#[tokio::test(start_paused = true)]
async fn expired_value_keeps_its_version_only_while_it_is_unchanged() {
    let cluster = Cluster::of(1).write_through().config(&with_exact_ttl(SECOND)).start().await;
    cluster.table.set("k", "fig");
    let expire = async || {
        advance(HOUR).await;
        cluster.groups[0].parts().sweep(usize::MAX);
    };
    let version = async || cluster.get(0, "k").await.unwrap().version.unwrap();
    let put_if =
        async |version| cluster.groups[0].put("k", "plum".into(), None, Condition::IfVersion(version), TIMEOUT).await;
    let first = version().await;
    expire().await;
    assert_eq!(version().await, first);
    expire().await;
    let second = put_if(first).await.unwrap().unwrap();
    expire().await;
    cluster.table.set("k", "fig");
    assert_eq!(put_if(second).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    let third = version().await;
    assert!(third > second);
    expire().await;
    cluster.delete(0, "k").await.unwrap();
    cluster.table.set("k", "fig");
    assert!(version().await > third);
}

#[tokio::test(start_paused = true)]
async fn every_node_serves_the_stale_value_while_the_origin_hangs() {
    let config = GroupConfig { stale_if_error: HOUR, ..with_exact_ttl(SECOND) };
    let cluster = Cluster::of(3).loading().config(&config).start().await;
    cluster.get(0, "k").await.unwrap();
    sleep(2 * SECOND).await;
    cluster.origin.close_gate();
    let get_later = async |number: u32| {
        sleep(SECOND / 30 * number).await;
        cluster.groups[number as usize % 3].get("k", SECOND).await
    };
    for answer in join_all((0..60).map(get_later)).await {
        assert!(matches!(answer.unwrap().outcome, Outcome::Stale { .. }));
    }
}
