//! Writes to an origin that modifies the values that it stores.

use std::future::pending;

use larder_core::{Change, Key, Store, Update, UpdateError, store::Tags, testing::fake_store::FakeStore};

use crate::*;

const ORIGINS_TTL: Duration = Duration::from_secs(60);

fn described(text: &'static str, content_type: &str, tags: &[&str]) -> Value {
    Value::from(text).with_content_type(content_type).with_tags(Tags::from_names(tags).unwrap())
}

/// Returns what it was given in capitals. It can't return `fail` and `hang`, and describes `own` and `secret`.
struct ShoutingOrigin(FakeStore);

impl ShoutingOrigin {
    fn new() -> Arc<Self> {
        Arc::new(Self(FakeStore::new(1)))
    }

    fn writer(self: &Arc<Self>, reads_back: bool) -> Arc<dyn Store> {
        if reads_back { self.clone() } else { Arc::new(self.0.clone()) }
    }

    /// Stores a value without going through the cache.
    async fn set(&self, cluster: &Cluster, key: &'static str, value: &'static str) {
        let (key, change) = (Key::new(key).unwrap(), Change::Put(value.into()));
        let (version, deadline) = (cluster.nodes[0].identity().next_version(), Instant::now() + TIMEOUT);
        self.update(Update { key, change, version, idempotency_key: None, deadline }).await.unwrap();
    }
}

impl Store for ShoutingOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        self.0.update(update)
    }

    fn reads_back(&self) -> bool {
        true
    }
}

impl Loader for ShoutingOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            match &self.0.value(&request.key).unwrap()[..] {
                b"fail" => Err("down".into()),
                b"hang" => pending().await,
                b"own" => Ok(Loaded::value(described("OWN", "text/html", &["origin"])).with_ttl(ORIGINS_TTL)),
                b"secret" => Ok(Loaded::value("SECRET").with_ttl(Duration::ZERO)),
                bytes => Ok(Loaded::value(bytes.to_ascii_uppercase())),
            }
        })
    }
}

/// Lets the group load with `loader`, and write through to `store`.
pub(crate) fn writing_through(
    nodes: ClusterBuilder,
    config: GroupConfig,
    loader: Arc<dyn Loader>,
    store: Arc<dyn Store>,
) -> ClusterBuilder {
    nodes.groups(move |node| node.open_group_through("g", config.clone(), loader.clone(), store.clone()))
}

/// Returns a cluster, and the group on the owner of `k` and on another node.
async fn start() -> (Cluster, Group, Group) {
    let origin = ShoutingOrigin::new();
    let config = GroupConfig { ttl_jitter: 0.0, ..GroupConfig::default() };
    let cluster = writing_through(Cluster::of(2), config, origin.clone(), origin).start().await;
    sleep(SECOND).await;
    let [owner, other] = [cluster.owner("k"), cluster.stand_in("k")].map(|index| cluster.groups[index].clone());
    (cluster, owner, other)
}

#[tokio::test(start_paused = true)]
async fn put_caches_the_origins_bytes_with_its_own_metadata() {
    let (_cluster, owner, other) = start().await;
    let ttl = Some(7 * SECOND);
    let value = |text| Value::from(text).with_content_type("text/plain").with_tag_list(many_tags_ending_in("t"));
    other.put("k", value("fig"), ttl, Condition::Always, TIMEOUT).await.unwrap();
    let hit = owner.get_now(b"k").unwrap();
    assert_eq!((hit.value, hit.ttl_left), (Some(value("FIG")), ttl));
}

#[tokio::test(start_paused = true)]
async fn written_value_is_served_in_an_outage_but_never_past_the_ttl_of_its_put() {
    const TTL: Duration = Duration::from_secs(5);
    for reads_back in [false, true] {
        let origin = ShoutingOrigin::new();
        let config = GroupConfig { ttl: Some(TTL), stale_if_error: 10 * TTL, ..GroupConfig::default() };
        let cluster = writing_through(Cluster::of(2), config, origin.clone(), origin.writer(reads_back)).start().await;
        for (key, ttl) in [("lasting", None), ("expiring", Some(TTL))] {
            let group = &cluster.groups[cluster.stand_in(key)];
            group.put(key, Value::from("A"), ttl, Condition::Always, TIMEOUT).await.unwrap();
            origin.set(&cluster, key, "fail").await;
        }
        sleep(2 * TTL).await;
        let get = async |key| cluster.get(cluster.stand_in(key), key).await;
        assert_eq!(get("lasting").await.unwrap().value.as_deref(), Some(&b"A"[..]), "{reads_back}");
        assert_eq!(get("expiring").await.unwrap_err().kind(), ErrorKind::Origin, "{reads_back}");
    }
}

/// Fails, and would say for each value whether it may be served stale.
struct StrictOrigin;

impl Loader for StrictOrigin {
    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async { Err("down".into()) })
    }

    fn sets_stale_windows(&self) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn written_value_is_not_served_stale_if_the_origin_has_had_no_say() {
    let config = GroupConfig { ttl: Some(ORIGINS_TTL), stale_if_error: 10 * ORIGINS_TTL, ..GroupConfig::default() };
    let store = Arc::new(FakeStore::new(1));
    let cluster = writing_through(Cluster::of(1), config, Arc::new(StrictOrigin), store).start().await;
    cluster.put(0, "k", "A").await.unwrap();
    sleep(2 * ORIGINS_TTL).await;
    assert_eq!(cluster.get(0, "k").await.unwrap_err().kind(), ErrorKind::Origin);
}

/// HTTP answers 304 to a client that names the cached version, so that client must have the cached bytes.
#[tokio::test(start_paused = true)]
async fn get_has_the_version_of_a_put_only_if_it_has_its_bytes() {
    let (_cluster, _, other) = start().await;
    for (text, is_stored_as_put) in [("FIG", true), ("fig", false)] {
        let put = other.put("k", text.into(), None, Condition::Always, TIMEOUT).await.unwrap();
        let got = other.get("k", TIMEOUT).await.unwrap().version;
        assert!(got >= put && (got == put) == is_stored_as_put, "{text}: {put:?}, {got:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn version_of_a_revised_put_meets_a_condition_until_the_next_write() {
    let (_cluster, _, other) = start().await;
    let put = async |condition| other.put("k", "fig".into(), None, condition, TIMEOUT).await.map(Option::unwrap);
    let first = put(Condition::Always).await.unwrap();
    put(Condition::IfVersion(first)).await.unwrap();
    assert_eq!(put(Condition::IfVersion(first)).await.unwrap_err().kind(), ErrorKind::VersionMismatch);
    let read = other.get("k", TIMEOUT).await.unwrap().version.unwrap();
    put(Condition::IfVersion(read)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn put_that_cannot_be_read_back_is_acknowledged_and_leaves_nothing_cached() {
    let (_cluster, owner, other) = start().await;
    for text in ["fig", "fail", "fig", "hang", "fig", "secret"] {
        other.put("k", text.into(), None, Condition::Always, TIMEOUT).await.unwrap();
        assert_eq!(owner.get_now(b"k").is_some(), text == "fig");
    }
}

#[tokio::test(start_paused = true)]
async fn origins_content_type_tags_and_ttl_survive_the_puts() {
    let (_cluster, owner, other) = start().await;
    for (ttl, expected) in [(None, ORIGINS_TTL), (Some(2 * ORIGINS_TTL), ORIGINS_TTL), (Some(TIMEOUT), TIMEOUT)] {
        other.put("k", described("own", "text/plain", &["put"]), ttl, Condition::Always, TIMEOUT).await.unwrap();
        let hit = owner.get_now(b"k").unwrap();
        assert_eq!(hit.value, Some(described("OWN", "text/html", &["origin", "put"])));
        assert_eq!(hit.ttl_left, Some(expected));
    }
}

/// Returns a single node that writes behind, and its origin.
async fn start_behind(reads_back: bool) -> (Cluster, Arc<ShoutingOrigin>) {
    let origin = ShoutingOrigin::new();
    let loader = origin.clone();
    let open = move |node: &Node| {
        node.open_group_behind("g", GroupConfig::default(), loader.clone(), loader.writer(reads_back), TIMEOUT)
    };
    (Cluster::of(1).write_behind().groups(open).start().await, origin)
}

#[tokio::test(start_paused = true)]
async fn flushed_put_is_replaced_by_what_the_origin_serves() {
    for (reads_back, expected) in [(true, "FIG"), (false, "fig")] {
        let (cluster, _) = start_behind(reads_back).await;
        cluster.put(0, "k", "fig").await.unwrap();
        cluster.assert_read(0..1, "k", "fig").await;
        cluster.flush(&[0]).await;
        cluster.assert_read(0..1, "k", expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn version_of_a_flushed_put_stays_valid_if_the_origin_has_its_bytes() {
    for (text, is_stored_as_put) in [("FIG", true), ("fig", false)] {
        let (cluster, _) = start_behind(true).await;
        let version = cluster.put(0, "k", text).await.unwrap().unwrap();
        cluster.flush(&[0]).await;
        let next = cluster.groups[0].put("k", "plum".into(), None, Condition::IfVersion(version), TIMEOUT).await;
        assert_eq!(next.is_ok(), is_stored_as_put, "{text}: {next:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn flushed_put_keeps_its_ttl_and_its_tags() {
    let ttl = Duration::from_secs(7);
    for (put_ttl, tags) in [(Some(ttl), &[][..]), (None, &["put"]), (Some(ttl), &["put"])] {
        let (cluster, _) = start_behind(true).await;
        let group = &cluster.groups[0];
        group.put("k", described("fig", "text/plain", tags), put_ttl, Condition::Always, TIMEOUT).await.unwrap();
        cluster.flush(&[0]).await;
        sleep(Duration::from_secs(2)).await;
        let answer = group.get("k", TIMEOUT).await.unwrap();
        assert_eq!(answer.value, Some(described("FIG", "text/plain", tags)));
        assert_eq!(answer.ttl_left <= Some(Duration::from_secs(5)), put_ttl.is_some(), "{:?}", answer.ttl_left);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_read_back_does_not_delay_the_flushes() {
    let (cluster, _) = start_behind(true).await;
    cluster.groups[0].put("k", "hang".into(), Some(ORIGINS_TTL), Condition::Always, TIMEOUT).await.unwrap();
    let start = Instant::now();
    cluster.flush(&[0]).await;
    assert!(start.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn next_load_gets_the_tags_of_a_put_that_could_not_be_read_back() {
    let (cluster, origin) = start_behind(true).await;
    let group = &cluster.groups[0];
    group.put("k", described("fail", "text/plain", &["put"]), None, Condition::Always, TIMEOUT).await.unwrap();
    cluster.flush(&[0]).await;
    sleep(TIMEOUT).await;
    origin.set(&cluster, "k", "fig").await;
    for expected in [described("FIG", "text/plain", &["put"]), Value::from("FIG")] {
        assert_eq!(group.get("k", TIMEOUT).await.unwrap().value, Some(expected));
        group.invalidate("k", TIMEOUT).await.unwrap();
    }
}
