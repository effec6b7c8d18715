//! [`GroupParts`]: the state of a group. Each path that runs requests takes from it only the parts that it needs.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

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
    saved::GroupSaving,
    write_state::WriteState,
};
use crate::{
    Error, ErrorKind, Key, Loader, Store, View,
    cluster::{Cluster, NodeRun},
    message::{BackupOp, BackupReply, EntryPage, MoveOp, MoveReply, SourceId, TIMEOUT_MAX},
    origin::Origin,
    ownership::{PurgeExemptions, SlotGate, SlotOwnership},
    placement::SlotSet,
    store::{SweepTally, Tier},
    support::spawn_blocking,
    types::Refusal,
};

/// The time that a request needs besides a call of the origin.
const ROUTING_TIME: Duration = Duration::from_secs(1);

/// How long a peer may take to raise a mark too, and so may still send entries that it invalidates. If it takes longer,
/// the invalidation is repeated.
const ENTRY_TRANSIT_MAX: Duration = Duration::from_secs(1);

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

/// The state of a group, and the steps that change several of its parts together.
pub struct GroupParts {
    pub(super) default_timeout: Duration,
    /// Whether puts may change the cache without reaching the origin.
    pub(super) is_cache_aside: bool,
    pub(crate) node: NodeHandle,
    pub(super) cluster: Arc<Cluster>,
    pub(super) gate: Arc<SlotGate>,
    pub(super) ownership: Arc<SlotOwnership>,
    pub(super) cache: Arc<LocalCache>,
    pub(super) origin: Arc<OriginCalls>,
    pub(super) journal: Arc<GroupJournal>,
    pub(crate) marks: Arc<GroupMarks>,
    /// `None` unless the group keeps second copies.
    pub(super) copies: Option<Arc<GroupCopies>>,
    pub(crate) moves: Arc<GroupMoves>,
    pub(super) saving: GroupSaving,
    /// `None` unless two sides of a split can have values that exist nowhere else.
    pub(super) merger: Option<SplitMerger>,
    pub(super) healer: Option<SplitHealer>,
    pub(crate) write_state: Arc<WriteState>,
    pub(super) admission: Arc<GroupAdmission>,
    pub(super) completer: Arc<LoadCompleter>,
    pub(crate) hot_copies: Arc<HotCopies>,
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
            saving: GroupSaving::new(host, &cache, &marks, &moves, copies.clone()),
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

    /// Like [`set_config`](crate::Group::set_config), for the hidden fields too.
    pub fn update_config(&self, change: impl FnOnce(&mut GroupConfig)) -> Result<(), Error> {
        self.cache.settings().update(change, self.cache.store())?;
        loop {
            let view = self.cluster.view();
            self.origin.resize_limit(&view);
            // Retry if the view changed, or we could overwrite the limit that was computed for the newer view.
            if self.cluster.peek_view().number() == view.number() {
                return Ok(());
            }
        }
    }

    /// Handles a new member list. Running fetches of keys that this node lost or gained may no longer cache their
    /// results (W3, W4). The node's share of `origin_budget` is recomputed.
    pub(crate) fn change_view(&self, old: &View, new: &View) {
        let moved = |key: &Key| {
            let slot = self.cache.slot_of(key);
            old.is_mine(slot, key.as_bytes()) != new.is_mine(slot, key.as_bytes())
        };
        self.cache.detach_where(moved);
        self.origin.resize_limit(new);
    }

    /// Drops the cached entries in `slots`, except for the slots that `kept` exempts for this kind of group. Values
    /// that may exist nowhere else are saved first.
    pub(crate) fn purge(&self, slots: &SlotSet, kept: &PurgeExemptions) {
        let dropped = match &self.healer {
            Some(healer) => healer.prepare_purge(slots, kept),
            None => self.cache.unexempted(slots, kept),
        };
        if dropped.is_empty() {
            return;
        }
        self.moves.contents.cancel_restoring(&dropped);
        let whole = if let Some(copies) = &self.copies {
            copies.prepare_purge(&dropped)
        } else {
            self.moves.give_up(&dropped);
            dropped.clone()
        };
        if let Some(merger) = &self.merger {
            merger.prepare_purge(&dropped, &whole.intersection(&kept.contested));
        }
        let is_kept = |tier| kept.keeps_stand_in_copies && tier == Tier::StandIn;
        self.cache.store().drop_where(|slot, tier| dropped.contains(slot) && !is_kept(tier));
    }

    /// Handles a request from the run `from` of a peer about the group's copies.
    pub(crate) async fn handle_backup(&self, from: NodeRun, op: BackupOp) -> Result<BackupReply, Error> {
        self.copies_for(&from)?.handle(from, op).await
    }

    /// Handles a request of the run `from`, which has acquired slots.
    pub(crate) async fn handle_move(&self, from: &NodeRun, op: MoveOp) -> Result<MoveReply, Error> {
        Ok(match op {
            MoveOp::Locate { term, slots } => MoveReply::Handed(self.copies_for(from)?.hand_over(term, &slots).await?),
            MoveOp::Fetch(source, request) => {
                let (page, next) = match source {
                    SourceId::Release(term) => self.moves.page_of_release(term, request).await?,
                    SourceId::Copy(label) => self.copies_for(from)?.page_of_copy(label, request)?,
                    SourceId::Saved => self.saving.page(request).await?,
                };
                MoveReply::Page(page, next)
            }
            MoveOp::Finish { term, slots } => {
                self.moves.finish_offer(term, &slots);
                MoveReply::Page(EntryPage::default(), None)
            }
            MoveOp::Changes { slots, after } => {
                let page = self.merger.as_ref().map(|merger| merger.report_changes(&slots, after.as_ref()));
                let page = page.or_else(|| Some(self.healer.as_ref()?.report_changes(from, &slots, after.as_ref())));
                MoveReply::Changes(page.unwrap_or_default())
            }
        })
    }

    /// Returns the copies for a peer's request, and notes which run of that peer relies on them.
    fn copies_for(&self, from: &NodeRun) -> Result<&GroupCopies, Error> {
        let copies = self
            .copies
            .as_deref()
            .ok_or_else(|| Refusal::NoCopies.error(ErrorKind::Invalid, "the group has no copies"))?;
        copies.hear_run(from);
        Ok(copies)
    }

    /// Lets the store forget its oldest marks, if that is due, by removing the entries that they invalidate (T1).
    fn start_mark_pass(&self) {
        // These values are in no store, and will still need the marks.
        if self.merger.as_ref().is_some_and(SplitMerger::has_set_aside) || !self.moves.contents.withheld().is_empty() {
            return;
        }
        let Some(pass) = self.cache.store().begin_mark_pass() else { return };
        let (cache, copies) = (self.cache.clone(), self.copies.clone());
        self.cluster.runtime().spawn(async move {
            sleep(ENTRY_TRANSIT_MAX).await;
            let finish = move || cache.store().finish_mark_pass(pass, copies.as_deref().map(GroupCopies::store));
            if spawn_blocking(finish).await.is_err() {
                tracing::error!("failed to remove the invalidated entries");
            }
        });
    }

    /// Scans up to `entries_max` entries and frees the expired ones. Returns what it has found in the group's own
    /// store, and among the copies.
    pub fn sweep(&self, entries_max: usize) -> (SweepTally, SweepTally) {
        let now = self.cache.now();
        self.start_mark_pass();
        self.cache.tickets().sweep(now);
        self.counters.hot_keys.maintain(now);
        self.curve.update(now);
        let copies = self.copies.as_deref().map(|copies| copies.sweep(now, entries_max)).unwrap_or_default();
        self.merger.iter().for_each(|merger| merger.sweep(now));
        self.healer.iter().for_each(|healer| healer.sweep(now));
        (self.cache.store().sweep_and_tally(now, entries_max), copies)
    }
}
