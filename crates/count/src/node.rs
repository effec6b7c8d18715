//! Sets up the measured node, its keys and its clock.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::{
    Clock, Error, Group, GroupConfig, LoadError, LoadRequest, Loaded, Loader, Member, Members, Moment, Node,
    NodeConfig, PeerClient, Ring, Transport, Value, Version,
    peer::{PeerError, PeerWrite, Requester},
};
use tokio::{
    runtime::{Builder, Runtime},
    time::Instant,
};

pub(crate) const GROUP: &str = "users";
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

const VALUE_LEN: usize = 100;

/// The bytes that the store charges for one entry.
pub(crate) const ENTRY_COST: u64 = 256;

/// The number of keys per origin request. Batching speeds up filling a node.
const LOAD_BATCH_LEN: usize = 512;

/// A clock that only moves when advanced explicitly.
#[derive(Clone, Default)]
pub(crate) struct ManualClock(Arc<AtomicU64>);

impl ManualClock {
    pub(crate) fn advance(&self, by: Duration) {
        self.0.fetch_add(u64::try_from(by.as_nanos()).expect("a few seconds"), Ordering::Relaxed);
    }

    fn nanos(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Moment {
        // Start at one hour, so that earlier times can be represented.
        Moment::from_nanos(self.nanos()) + Duration::from_secs(3600)
    }

    fn wall_ms(&self) -> u64 {
        1_750_000_000_000 + self.nanos() / 1_000_000
    }
}

/// A transport that fails every request, for a node that only receives requests.
pub(crate) struct NullTransport;

impl Transport for NullTransport {
    fn name(&self) -> &'static str {
        "none"
    }

    fn link(&self, _member: &Member) -> Result<Arc<dyn PeerClient>, Error> {
        Ok(Arc::new(Self))
    }
}

impl PeerClient for NullTransport {
    fn send_get(self: Arc<Self>, mut requester: Box<dyn Requester>) {
        requester.on_response(Err(unreachable()), None);
    }

    fn write(&self, _request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, PeerError>> {
        Box::pin(ready(Err(unreachable())))
    }

    fn probe(&self, _deadline: Instant) -> BoxFuture<'_, Result<(), PeerError>> {
        Box::pin(ready(Err(unreachable())))
    }
}

fn unreachable() -> PeerError {
    PeerError::not_sent("this node sends no peer requests")
}

/// An origin that responds immediately.
struct ReadyLoader;

impl Loader for ReadyLoader {
    fn load(&self, _request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(ready(Ok(Loaded::value(value()))))
    }

    fn batch_len_max(&self) -> usize {
        LOAD_BATCH_LEN
    }
}

/// A node with one group, and the runtime that serves its requests.
pub(crate) struct NodeFixture {
    pub(crate) runtime: Runtime,
    pub(crate) clock: ManualClock,
    pub(crate) group: Group,
}

impl NodeFixture {
    /// Creates a node without peers.
    pub(crate) fn standalone(config: GroupConfig) -> Self {
        Self::new("a", config, [Member::new("a", "")], NullTransport)
    }

    pub(crate) fn new(
        name: &str,
        config: GroupConfig,
        members: impl IntoIterator<Item = Member>,
        transport: impl Transport,
    ) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        Self::with_runtime(runtime, name, config, members, transport)
    }

    pub(crate) fn with_runtime(
        runtime: Runtime,
        name: &str,
        config: GroupConfig,
        members: impl IntoIterator<Item = Member>,
        transport: impl Transport,
    ) -> Self {
        let clock = ManualClock::default();
        let node_config = NodeConfig {
            name: name.into(),
            http: "".into(),
            ring: Ring::Slots,
            incarnation: 1,
            seed: 1,
            clock: Arc::new(clock.clone()),
            transport: Arc::new(transport),
        };
        let members = Members::new(members).expect("the members are valid");
        let node = Node::new(node_config, members).expect("the addresses are valid");
        let group = node.open_group(GROUP, config, Some(Arc::new(ReadyLoader))).expect("the settings are valid");
        Self { runtime, clock, group }
    }

    /// Loads `keys` into the cache.
    pub(crate) fn fill(&self, keys: &[String]) {
        self.runtime.block_on(async {
            for keys in keys.chunks(LOAD_BATCH_LEN) {
                let answers = self.group.get_many(keys, TIMEOUT).await.expect("the batch is within the limit");
                assert!(answers.iter().all(Result::is_ok), "the origin has all keys");
            }
        });
    }
}

/// Returns the default settings, with more capacity if `count` keys need it.
pub(crate) fn config_for(count: usize) -> GroupConfig {
    let config = GroupConfig::default();
    GroupConfig { capacity_bytes: config.capacity_bytes.max(2 * count as u64 * ENTRY_COST), ..config }
}

/// Returns `count` keys of 20 bytes, numbered from `first`.
pub(crate) fn keys(first: usize, count: usize) -> Vec<String> {
    (first..first + count).map(|index| format!("user:{index:015}")).collect()
}

/// Picks `count` evenly spaced keys.
pub(crate) fn sample_evenly(keys: &[String], count: usize) -> Vec<&String> {
    keys.iter().step_by((keys.len() / count).max(1)).take(count).collect()
}

pub(crate) fn value() -> Value {
    Value::from(vec![7; VALUE_LEN])
}
