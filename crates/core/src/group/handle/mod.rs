//! [`Group`]: the public API of a group. It wires the parts and paths together, and passes each call to one of them.

mod edits;
pub(crate) mod gather;
mod gets;
mod invalidations;
pub(crate) mod largest;
mod moves;
mod owners;
mod reports;
pub(crate) mod saved_values;
mod scans;
pub(crate) mod snapshot;
pub(crate) mod spans;
pub(crate) mod sweep;
mod unreadable_values;
mod writes;

use std::{any::Any, fmt, sync::Arc, time::Duration};

use super::{
    cache::LocalCache,
    config::GroupConfig,
    copies::GroupCopies,
    edit::EditPath,
    feed::FeedState,
    fill::FillPath,
    flush::FlushPath,
    healer::SplitHealer,
    host::GroupHost,
    hot::HotCopies,
    invalidation::{InvalidationCourier, InvalidationPath},
    issuer::needless_ticket_error,
    marks::GroupMarks,
    merge::SplitMerger,
    moves::GroupMoves,
    parts::{GroupParts, GroupWriteMode},
    read::{GetServer, LoadLocks, ReadPath},
    scan::KeyScanner,
    ticket_calls::TicketCalls,
    unreadable::Substitutes,
    write::WritePath,
    write_state::WriteState,
};
use crate::{Error, Key, Loader, View, origin::Origin, placement::Slot};

/// A named set of keys that share one origin and one configuration. Cheap to clone.
#[derive(Clone)]
pub struct Group(pub(super) Arc<GroupInner>);

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Group").field(self.name()).finish()
    }
}

pub(super) struct GroupInner {
    pub(super) parts: GroupParts,
    pub(super) paths: GroupPaths,
}

impl Drop for GroupInner {
    fn drop(&mut self) {
        self.paths.feed.close();
        self.paths.invalidations.courier.close();
        self.parts.moves.close();
    }
}

/// The types that run a group's requests. Each holds only parts, and paths that are listed before it.
pub(crate) struct GroupPaths {
    pub(super) reads: Arc<ReadPath>,
    writes: Arc<WritePath>,
    invalidations: Arc<InvalidationPath>,
    pub(crate) server: Arc<GetServer>,
    pub(crate) edits: Arc<EditPath>,
    pub(crate) flushes: Arc<FlushPath>,
    pub(crate) feed: Arc<FeedState>,
    pub(crate) scanner: KeyScanner,
    pub(crate) ticket_calls: Arc<TicketCalls>,
    substitutes: Arc<Substitutes>,
    /// `None` if the group has an origin.
    fills: Option<Arc<FillPath>>,
}

impl GroupPaths {
    fn new(host: &GroupHost, parts: &GroupParts) -> Self {
        let reads = Arc::new(ReadPath::new(parts, LoadLocks::new(host, &parts.cache, &parts.moves)));
        let writes = Arc::new(WritePath::new(parts));
        let invalidations = Arc::new(InvalidationPath::new(parts, &reads, &writes));
        let ticket_calls = Arc::new(TicketCalls::new(parts, &writes));
        Self {
            server: Arc::new(GetServer::new(parts, &reads)),
            edits: Arc::new(EditPath::new(parts, &reads, &writes, &host.editors)),
            flushes: Arc::new(FlushPath::new(parts, &reads, &invalidations)),
            feed: Arc::new(FeedState::new(parts, &invalidations)),
            scanner: KeyScanner::new(parts),
            substitutes: Arc::new(Substitutes::new(parts, &reads, &ticket_calls)),
            fills: (!parts.cache.has_origin()).then(|| Arc::new(FillPath::new(parts, &reads, &writes, &ticket_calls))),
            reads,
            writes,
            invalidations,
            ticket_calls,
        }
    }

    pub(super) fn fills(&self) -> Result<&Arc<FillPath>, Error> {
        self.fills.as_ref().ok_or_else(needless_ticket_error)
    }
}

impl Group {
    pub(crate) fn new(
        host: &GroupHost,
        name: Arc<str>,
        config: GroupConfig,
        loader: Option<Arc<dyn Loader>>,
        writes: GroupWriteMode,
    ) -> Self {
        let parts = GroupParts::new(host, name, config, loader, writes);
        let paths = GroupPaths::new(host, &parts);
        paths.feed.start();
        Self(Arc::new(GroupInner { parts, paths }))
    }

    /// Returns the group's name.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        self.0.parts.cache.name()
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> Arc<GroupConfig> {
        self.0.parts.cache.settings().to_arc()
    }

    /// Replaces the configuration. The new settings apply to later loads and puts. Cached entries stay, as far as
    /// they fit the capacity.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) and changes nothing if `config` is invalid or modifies
    /// a setting that is fixed while the group is open: `consistency`, `policy`, or `hard_timeout` and `hot_lease`
    /// (peers may be waiting for these to elapse).
    #[expect(clippy::needless_pass_by_value, reason = "programs pass a value")]
    pub fn set_config(&self, config: GroupConfig) -> Result<(), Error> {
        self.update_config(|current| current.replace_shown(&config))
    }

    /// Like [`set_config`](Self::set_config), for the hidden fields too.
    #[doc(hidden)]
    pub fn update_config(&self, change: impl FnOnce(&mut GroupConfig)) -> Result<(), Error> {
        self.0.parts.cache.settings().update(change, self.0.parts.cache.store())?;
        loop {
            let view = self.0.parts.cluster.view();
            self.0.parts.origin.resize_limit(&view);
            // Retry if the view changed, or we could overwrite the limit that was computed for the newer view.
            if self.0.parts.cluster.peek_view().number() == view.number() {
                return Ok(());
            }
        }
    }

    pub(crate) fn cache(&self) -> &Arc<LocalCache> {
        &self.0.parts.cache
    }

    pub(crate) fn marks(&self) -> &GroupMarks {
        &self.0.parts.marks
    }

    pub(crate) fn invalidation_courier(&self) -> &Arc<InvalidationCourier> {
        &self.0.paths.invalidations.courier
    }

    pub(crate) fn moves(&self) -> &Arc<GroupMoves> {
        &self.0.parts.moves
    }

    pub(crate) fn write_state(&self) -> &Arc<WriteState> {
        &self.0.parts.write_state
    }

    pub(crate) fn hot_copies(&self) -> &HotCopies {
        &self.0.parts.hot_copies
    }

    pub(crate) fn copies(&self) -> Option<&GroupCopies> {
        self.0.parts.copies.as_deref()
    }

    pub(crate) fn merger(&self) -> Option<&SplitMerger> {
        self.0.parts.merger.as_ref()
    }

    pub(crate) fn healer(&self) -> Option<&SplitHealer> {
        self.0.parts.healer.as_ref()
    }

    pub(crate) fn paths(&self) -> &GroupPaths {
        &self.0.paths
    }

    pub(crate) fn host(&self) -> &dyn Any {
        &*self.0.parts.node
    }

    /// Returns whether the group uses strong consistency.
    #[doc(hidden)]
    #[must_use]
    pub fn is_strong(&self) -> bool {
        self.0.parts.cache.is_strong()
    }

    /// Returns the timeout for a request that has none of its own: [`TIMEOUT_DEFAULT`](crate::group::TIMEOUT_DEFAULT),
    /// or enough for a longer `hard_timeout`, up to [`TIMEOUT_MAX`](crate::group::TIMEOUT_MAX).
    #[doc(hidden)]
    #[must_use]
    pub fn default_timeout(&self) -> Duration {
        self.0.parts.default_timeout
    }

    /// Returns whether the group has an origin.
    #[doc(hidden)]
    #[must_use]
    pub fn has_origin(&self) -> bool {
        self.0.parts.cache.has_origin()
    }

    /// Returns why keys may have spellings that the group can't tell from other keys, unless its clients use only one.
    #[doc(hidden)]
    #[must_use]
    pub fn unknown_spellings(&self) -> Option<&'static str> {
        self.0.parts.origin.get()?.loader().unknown_spellings().filter(|_| !self.config().has_one_spelling)
    }

    /// Returns the names of the cookies that have lately kept one of the origin's responses from being cached.
    #[doc(hidden)]
    #[must_use]
    pub fn blocking_cookies(&self) -> Option<String> {
        self.0.parts.origin.get()?.loader().blocking_cookies()
    }

    /// Returns whether a lost value can be made again, so that its loss is no error.
    #[doc(hidden)]
    #[must_use]
    pub fn is_reproducible(&self) -> bool {
        self.0.parts.cache.is_reproducible()
    }

    /// Returns whether the origin's keys are [paths with queries](Loader::has_queries_in_keys).
    #[doc(hidden)]
    #[must_use]
    pub fn has_queries_in_keys(&self) -> bool {
        self.0.parts.origin.get().is_some_and(Origin::has_queries_in_keys)
    }

    /// Returns whether puts and deletes are written to the origin before they are acknowledged.
    #[doc(hidden)]
    #[must_use]
    pub fn writes_through(&self) -> bool {
        self.0.parts.origin.is_writable()
    }

    /// Returns whether the ttl of a put ends the key's life at the origin too. A flush could come after that time.
    #[doc(hidden)]
    #[must_use]
    pub fn writes_expiry_through(&self) -> bool {
        self.0.parts.origin.get().is_some_and(crate::origin::Origin::applies_expiry)
    }

    /// Returns whether puts and deletes are journaled first and flushed to the origin later.
    #[doc(hidden)]
    #[must_use]
    pub fn writes_behind(&self) -> bool {
        self.0.parts.cache.writes_behind()
    }

    #[inline]
    pub(crate) fn peer_name(&self) -> &Arc<str> {
        self.0.parts.cache.peer_name()
    }

    /// Returns the group if a peer's request means it, and not one that is sharded differently (P12).
    #[inline]
    pub(crate) fn if_known_as(self, peer_name: &str) -> Result<Self, Error> {
        if **self.peer_name() == *peer_name { Ok(self) } else { Err(super::errors::unknown_group_error(peer_name)) }
    }

    /// Handles a new member list. Running fetches of keys that this node lost or gained may no longer cache their
    /// results (W3, W4). The node's share of `origin_budget` is recomputed.
    pub(crate) fn change_view(&self, old: &View, new: &View) {
        let moved = |key: &Key| {
            let slot = Slot::of(self.peer_name(), key.as_bytes());
            old.is_mine(slot, key.as_bytes()) != new.is_mine(slot, key.as_bytes())
        };
        self.0.parts.cache.detach_where(moved);
        self.0.parts.origin.resize_limit(new);
    }

    /// Frees the entries and the flusher, although requests may still hold the group.
    pub(crate) fn release_resources(&self) {
        self.0.paths.feed.close();
        self.invalidation_courier().close();
        self.0.parts.cache.detach_all_flights();
        self.moves().close();
        self.0.parts.cache.clear_store();
        self.copies().into_iter().for_each(GroupCopies::close);
        self.0.parts.journal.replicas().into_iter().for_each(|replicas| replicas.close_group(self.name()));
    }
}
