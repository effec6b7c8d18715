//! [`Group`]: the public API of a group. It wires the parts and paths together, and passes each call to one of them.
//!
//! What no user calls is a method of the part or path that has the state, which Larder's own crates reach from here.

mod gets;
pub(crate) mod largest;
mod reports;
pub(crate) mod snapshot;
pub(crate) mod spans;
pub(crate) mod sweep;
mod writes;

use std::{fmt, sync::Arc, time::Duration};

use super::{
    cache::LocalCache,
    config::GroupConfig,
    copies::GroupCopies,
    edit::EditPath,
    feed::{FeedState, NodeFollower},
    fill::FillPath,
    flush::FlushPath,
    healer::SplitHealer,
    host::GroupHost,
    insight::RequestCounters,
    invalidation::{InvalidationCourier, InvalidationPath},
    issuer::needless_ticket_error,
    merge::SplitMerger,
    origin_calls::OriginCalls,
    parts::{GroupParts, GroupWriteMode},
    read::{GetServer, LoadLocks, ReadPath},
    saved::GroupSaving,
    scan::KeyScanner,
    ticket_calls::TicketCalls,
    unreadable::Substitutes,
    write::WritePath,
};
use crate::{Error, Loader};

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
    reads: Arc<ReadPath>,
    writes: Arc<WritePath>,
    invalidations: Arc<InvalidationPath>,
    server: Arc<GetServer>,
    edits: Arc<EditPath>,
    flushes: Arc<FlushPath>,
    feed: FeedState,
    pub(crate) scanner: KeyScanner,
    pub(crate) ticket_calls: Arc<TicketCalls>,
    substitutes: Arc<Substitutes>,
    /// `None` if the group has an origin.
    fills: Option<Arc<FillPath>>,
}

impl GroupPaths {
    fn new(host: &GroupHost, parts: &GroupParts, follower: &Arc<NodeFollower>) -> Self {
        let reads = Arc::new(ReadPath::new(parts, LoadLocks::new(host, &parts.cache, &parts.moves)));
        let writes = Arc::new(WritePath::new(parts));
        let invalidations = Arc::new(InvalidationPath::new(parts, &reads, &writes));
        let ticket_calls = Arc::new(TicketCalls::new(parts, &writes));
        Self {
            server: Arc::new(GetServer::new(parts, &reads)),
            edits: Arc::new(EditPath::new(parts, &reads, &writes, &host.editors)),
            flushes: Arc::new(FlushPath::new(parts, &reads, &invalidations)),
            feed: FeedState::new(parts, &invalidations, follower),
            scanner: KeyScanner::new(parts),
            substitutes: Arc::new(Substitutes::new(parts, &reads, &ticket_calls)),
            fills: (!parts.cache.has_origin()).then(|| Arc::new(FillPath::new(parts, &reads, &writes, &ticket_calls))),
            reads,
            writes,
            invalidations,
            ticket_calls,
        }
    }
}

impl Group {
    pub(crate) fn new(
        host: &GroupHost,
        follower: &Arc<NodeFollower>,
        name: Arc<str>,
        config: GroupConfig,
        loader: Option<Arc<dyn Loader>>,
        writes: GroupWriteMode,
    ) -> Self {
        let parts = GroupParts::new(host, name, config, loader, writes);
        let paths = GroupPaths::new(host, &parts, follower);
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
        self.0.parts.update_config(|current| current.replace_shown(&config))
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
}

/// The parts and paths.
#[doc(hidden)]
impl Group {
    pub fn parts(&self) -> &GroupParts {
        &self.0.parts
    }

    #[inline]
    pub fn cache(&self) -> &Arc<LocalCache> {
        &self.0.parts.cache
    }

    #[inline]
    pub fn origin(&self) -> &OriginCalls {
        &self.0.parts.origin
    }

    #[inline]
    pub fn counters(&self) -> &RequestCounters {
        &self.0.parts.counters
    }

    pub fn copies(&self) -> Option<&GroupCopies> {
        self.0.parts.copies.as_deref()
    }

    pub fn reads(&self) -> &Arc<ReadPath> {
        &self.0.paths.reads
    }

    pub fn server(&self) -> &Arc<GetServer> {
        &self.0.paths.server
    }

    pub fn writes(&self) -> &Arc<WritePath> {
        &self.0.paths.writes
    }

    #[inline]
    pub fn edits(&self) -> &Arc<EditPath> {
        &self.0.paths.edits
    }

    pub fn flushes(&self) -> &Arc<FlushPath> {
        &self.0.paths.flushes
    }

    pub fn substitutes(&self) -> &Arc<Substitutes> {
        &self.0.paths.substitutes
    }

    pub fn invalidations(&self) -> &InvalidationPath {
        &self.0.paths.invalidations
    }

    pub fn courier(&self) -> &Arc<InvalidationCourier> {
        &self.0.paths.invalidations.courier
    }

    pub fn feed(&self) -> &FeedState {
        &self.0.paths.feed
    }

    pub fn scanner(&self) -> &KeyScanner {
        &self.0.paths.scanner
    }

    pub fn fills(&self) -> Result<&Arc<FillPath>, Error> {
        self.0.paths.fills.as_ref().ok_or_else(needless_ticket_error)
    }

    pub fn saving(&self) -> &GroupSaving {
        &self.0.parts.saving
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
}
