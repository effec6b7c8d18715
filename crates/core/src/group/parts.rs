//! [`GroupParts`]: the state of a group. Each path that runs requests takes from it only the parts that it needs.

use std::{sync::Arc, time::Duration};

use super::{
    admission::{GroupAdmission, LoadCompleter},
    cache::LocalCache,
    config::GroupConfig,
    copies::GroupCopies,
    healer::SplitHealer,
    host::{GroupHost, NodeHandle},
    hot::HotCopies,
    insight::{CurveCounters, GroupSpans, RequestCounters},
    issuer::TicketIssuer,
    journal::{GroupJournal, Replicas},
    limits::TIMEOUT_DEFAULT,
    marks::GroupMarks,
    merge::SplitMerger,
    moves::GroupMoves,
    origin_calls::OriginCalls,
    write_state::WriteState,
};
use crate::{
    Loader, Store,
    cluster::Cluster,
    message::TIMEOUT_MAX,
    origin::Origin,
    ownership::{SlotGate, SlotOwnership},
};

/// The time that a request needs besides a call of the origin.
const ROUTING_TIME: Duration = Duration::from_secs(1);

/// How a group's writes reach the origin.
pub(crate) enum GroupWriteMode {
    /// Writes only change the cache. If the group has an origin, puts are rejected.
    None,
    /// Writes only change the cache, because the application writes to the origin itself.
    Aside,
    /// Writes reach the origin before they are acknowledged.
    Through(Arc<dyn Store>),
    /// Writes are journaled and flushed to the origin later.
    Behind(Arc<dyn Replicas>),
}

pub(super) struct GroupParts {
    pub(super) default_timeout: Duration,
    /// Whether puts may change the cache without reaching the origin.
    pub(super) is_cache_aside: bool,
    pub(super) node: NodeHandle,
    pub(super) cluster: Arc<Cluster>,
    pub(super) gate: Arc<SlotGate>,
    pub(super) ownership: Arc<SlotOwnership>,
    pub(super) cache: Arc<LocalCache>,
    pub(super) origin: Arc<OriginCalls>,
    pub(super) journal: Arc<GroupJournal>,
    pub(super) marks: Arc<GroupMarks>,
    /// `None` unless the group keeps second copies.
    pub(super) copies: Option<Arc<GroupCopies>>,
    pub(super) moves: Arc<GroupMoves>,
    /// `None` unless two sides of a split can have values that exist nowhere else.
    pub(super) merger: Option<SplitMerger>,
    pub(super) healer: Option<SplitHealer>,
    pub(super) write_state: Arc<WriteState>,
    pub(super) admission: Arc<GroupAdmission>,
    pub(super) completer: Arc<LoadCompleter>,
    pub(super) hot_copies: Arc<HotCopies>,
    pub(super) issuer: Arc<TicketIssuer>,
    pub(super) spans: Arc<GroupSpans>,
    pub(super) curve: Arc<CurveCounters>,
    pub(super) counters: Arc<RequestCounters>,
}

impl GroupParts {
    pub(super) fn new(
        host: &GroupHost,
        name: Arc<str>,
        config: GroupConfig,
        loader: Option<Arc<dyn Loader>>,
        writes: GroupWriteMode,
    ) -> Self {
        let is_cache_aside = matches!(writes, GroupWriteMode::Aside);
        let (write_store, replicas) = match writes {
            GroupWriteMode::None | GroupWriteMode::Aside => (None, None),
            GroupWriteMode::Through(store) => (Some(store), None),
            GroupWriteMode::Behind(replicas) => (None, Some(replicas)),
        };
        let default_timeout = if config.hard_timeout > TIMEOUT_DEFAULT {
            config.hard_timeout.saturating_add(ROUTING_TIME).min(TIMEOUT_MAX)
        } else {
            TIMEOUT_DEFAULT
        };
        let seeds @ (_, jitter_seed) = host.cluster.with_rng(|rng| (rng.u64(..), rng.u64(..)));
        let (limits, names_keys) = (config.origin_limits(), config.names_failed_keys);
        let origin = loader.map(|loader| {
            Origin::new(name.clone(), loader, write_store, &limits, names_keys, &host.cluster, jitter_seed)
        });
        let writes_through = origin.as_ref().is_some_and(Origin::is_writable);

        // Each part holds only parts that were created before it, so there are no reference cycles.
        let loader = origin.as_ref().map(Origin::loader);
        let cache = Arc::new(LocalCache::new(host, name, config, loader, replicas.is_some(), seeds));
        let origin = Arc::new(OriginCalls::new(host, &cache, origin));
        let journal = Arc::new(GroupJournal::new(host, &cache, replicas));
        let marks = Arc::new(GroupMarks::new(host, &cache));
        let moves = Arc::new(GroupMoves::new(host, &cache, &origin, &journal, &marks));
        let copies = cache.config().keeps_copies.then(|| Arc::new(GroupCopies::start(host, &cache, &moves)));
        let write_state = Arc::new(WriteState::new(host, &cache, &journal, &moves, writes_through));
        let admission = Arc::new(GroupAdmission::new(host, &cache, &journal, &marks, &moves, &write_state));
        Self {
            default_timeout,
            is_cache_aside,
            node: host.node.clone(),
            cluster: host.cluster.clone(),
            gate: host.gate.clone(),
            ownership: host.ownership.clone(),
            completer: Arc::new(LoadCompleter::new(&admission, &origin)),
            hot_copies: Arc::new(HotCopies::new(host, &cache, &admission)),
            issuer: Arc::new(TicketIssuer::new(host, &cache, &marks, &moves, &admission)),
            spans: Arc::new(GroupSpans::new(host, &cache)),
            curve: Arc::new(CurveCounters::new(&cache)),
            healer: SplitHealer::new(host, &cache, &journal, &marks, &moves),
            merger: SplitMerger::new(host, &cache, &marks, copies.clone(), &moves),
            counters: Arc::new(RequestCounters::new(&cache, &origin)),
            cache,
            origin,
            journal,
            marks,
            copies,
            moves,
            write_state,
            admission,
        }
    }
}
