//! [`OriginCalls`]: calls a group's [`Origin`], if it has one, with the group's current settings and metrics.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;
use tracing::Instrument;

use super::{
    alias,
    cache::{FlushedPuts, LocalCache},
    errors::{unreachable_error, wait_error},
    host::GroupHost,
};
use crate::{
    Change, Error, ErrorKind, Key, Update, Value, View,
    cluster::Cluster,
    flight::WaitError,
    message::{EntryPage, PeerWrite, SaltedSource, WriteOp},
    origin::{BreakerVerdict, CallPermit, LoadContext, LoadPermit, Origin, OriginCall, OriginLimits, OriginValue},
    ports::{loader::KeySpelling, origin_store::Applied, query_feed::QueryFeed},
    stats::{Failures, OriginStats},
    store::{Mark, TagList},
    support::CRC_64,
    trace::{SpanHandle, within},
};

/// A group's calls of its origin, if it has one.
pub struct OriginCalls {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    origin: Option<Origin>,
    has_feed: AtomicBool,
    pub(super) flushed_puts: FlushedPuts,
}

impl OriginCalls {
    pub(super) fn new(host: &GroupHost, cache: &Arc<LocalCache>, origin: Option<Origin>) -> Self {
        Self {
            cluster: host.cluster.clone(),
            cache: cache.clone(),
            origin,
            has_feed: AtomicBool::default(),
            flushed_puts: FlushedPuts::default(),
        }
    }

    #[inline]
    pub(super) fn get(&self) -> Option<&Origin> {
        self.origin.as_ref()
    }

    /// Returns whether puts and deletes are written through to the origin.
    #[inline]
    pub fn writes_through(&self) -> bool {
        self.get().is_some_and(Origin::is_writable)
    }

    /// Returns whether the ttl of a put ends the key's life at the origin too. A flush could come after that time.
    #[must_use]
    pub fn writes_expiry_through(&self) -> bool {
        self.get().is_some_and(Origin::applies_expiry)
    }

    /// Returns whether the origin's keys are [paths with queries](crate::Loader::has_queries_in_keys).
    #[must_use]
    pub fn has_queries_in_keys(&self) -> bool {
        self.get().is_some_and(Origin::has_queries_in_keys)
    }

    /// Returns why keys may have spellings that the group can't tell from other keys, unless its clients use only one.
    #[must_use]
    pub fn unknown_spellings(&self) -> Option<&'static str> {
        self.get()?.loader().unknown_spellings().filter(|_| !self.cache.config().has_one_spelling)
    }

    /// Returns the names of the cookies that have lately kept one of the origin's responses from being cached.
    #[must_use]
    pub fn blocking_cookies(&self) -> Option<String> {
        self.get()?.loader().blocking_cookies()
    }

    /// Returns the number of origin requests in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.get().map_or(0, Origin::in_flight)
    }

    /// Returns the failed loads and writes that the origin did not blame on their key or value.
    #[must_use]
    pub fn failures(&self) -> Option<&Failures> {
        self.get().map(|origin| &origin.log.failures)
    }

    /// Returns what identifies the group's origin and its current secrets in a snapshot. It is empty without an origin.
    #[must_use]
    pub fn identity(&self) -> Vec<u8> {
        let Some(origin) = self.get() else { return Vec::new() };
        let mut identity = b"loader ".to_vec();
        identity.extend(self.definition_id().into_iter().flat_map(u64::to_le_bytes));
        identity.extend(origin.loader().source_id(0).unwrap_or_default());
        identity
    }

    /// Returns how many keys one request may have.
    pub(super) fn batch_len_max(&self) -> usize {
        self.get().map_or(1, Origin::batch_len_max).max(1)
    }

    pub(super) fn hard_timeout(&self) -> Duration {
        self.cache.config().hard_timeout
    }

    /// Returns a hash of the loader's [definition](crate::Loader::definition).
    pub(super) fn definition_id(&self) -> Option<u64> {
        Some(CRC_64.checksum(self.get()?.loader().definition()?.as_bytes()))
    }

    /// Callers don't keep the feed, because the daemon exchanges an origin whose secrets change.
    pub(super) fn query_feed(&self) -> Option<Arc<dyn QueryFeed>> {
        self.get()?.loader().query_feed()
    }

    /// Returns the loader's [source](crate::Loader::source_id) for a peer to compare with its own.
    pub(super) fn salted_source(&self) -> Option<SaltedSource> {
        let identity = self.cluster.identity();
        let salt = u64::from(identity.incarnation()) << 32 ^ identity.time_ms();
        Some(SaltedSource { salt, id: self.get()?.loader().source_id(salt)? })
    }

    /// Returns whether this node's origin would load the same values as that of the page's sender (H2). What either
    /// node does not state counts as equal.
    pub(super) fn loads_same_values(&self, page: &EntryPage) -> bool {
        let Some(origin) = self.get() else { return true };
        let is_same_definition = page.definition_id.zip(self.definition_id()).is_none_or(|(theirs, own)| theirs == own);
        let is_same_source =
            |theirs: &SaltedSource| origin.loader().source_id(theirs.salt).is_none_or(|own| own == theirs.id);
        is_same_definition && page.source.as_ref().is_none_or(is_same_source)
    }

    /// Recomputes this node's share of the origin's concurrency for `view`.
    pub(super) fn resize_limit(&self, view: &View) {
        if let Some(origin) = &self.origin {
            origin.resize_limit(&self.cache.config().origin_limits(), view.members(), self.cluster.name());
        }
    }

    /// Fails if this task is loading or writing `key`.
    #[inline]
    pub(super) fn check_not_loading(&self, key: &[u8]) -> Result<(), Error> {
        self.get().map_or(Ok(()), |origin| OriginCall::check_not_loading(origin, key))
    }

    /// Returns what is known of the spelling of `key`.
    #[inline]
    pub(super) fn spelling(&self, key: &Key) -> KeySpelling {
        let Some(loader) = self.get().map(Origin::loader) else { return KeySpelling::Canonical };
        match loader.key_spelling(key) {
            // The origin will never know the rule for this key, and the group caches such keys as they are spelled.
            KeySpelling::Unknown(_) if loader.has_unknown_spellings(key) && !self.may_miss_changes(key) => {
                KeySpelling::Canonical
            }
            spelling => spelling,
        }
    }

    #[inline]
    pub(super) fn may_be_alias(&self, key: &Key) -> bool {
        self.origin.is_some() && !matches!(self.spelling(key), KeySpelling::Canonical)
    }

    /// Returns the spelling of `key`, and lets the origin confirm it unless the key is canonical.
    pub(super) async fn learn_spelling(&self, key: &Key) -> KeySpelling {
        match (self.spelling(key), self.get()) {
            (KeySpelling::Unknown(_) | KeySpelling::Alias { .. }, Some(origin)) => {
                origin.loader().learn_key_spellings().await;
                self.spelling(key)
            }
            (spelling, _) => spelling,
        }
    }

    /// Returns the other spellings of a tag that names a part of the keys.
    pub(super) fn tag_spellings(&self, tag: &[u8]) -> Vec<Vec<u8>> {
        self.get().map(|origin| origin.loader().tag_spellings(tag)).unwrap_or_default()
    }

    pub(super) fn note_feed(&self) {
        self.has_feed.store(true, Ordering::Release);
    }

    /// Returns whether `key` must not be cached, because a write or a reported change may name it in a spelling that
    /// can't be told from another key (G9).
    pub(super) fn may_miss_changes(&self, key: &Key) -> bool {
        self.get().is_some_and(|origin| origin.loader().has_unknown_spellings(key))
            && (self.writes_through() || self.cache.writes_behind() || self.has_feed.load(Ordering::Acquire))
            && !self.cache.config().has_one_spelling
    }

    /// Rejects the load if the key or the origin is backing off after failures.
    #[inline]
    pub(super) fn check_breaker(&self, key: &Key) -> Result<BreakerVerdict, Error> {
        self.get().map_or(Ok(BreakerVerdict::Load), |origin| origin.admit(key))
    }

    /// Waits for an origin permit until `deadline`, but no longer than `hard_timeout`.
    async fn acquire_load_permit(&self, verdict: BreakerVerdict, deadline: Instant) -> Result<LoadPermit, Error> {
        let Some(origin) = self.get() else { return Err(unreachable_error("the group has no origin")) };
        let hard_deadline = Instant::now() + self.cache.config().hard_timeout;
        origin.acquire_load_permit(verdict, deadline.min(hard_deadline)).await
    }

    /// Waits for an origin permit for a flight, retrying if a caller with a later deadline has joined.
    pub(super) async fn acquire_flight_permit(
        &self,
        verdict: BreakerVerdict,
        latest_deadline: impl Fn() -> Option<Instant>,
    ) -> Result<LoadPermit, Error> {
        let mut deadline = latest_deadline().unwrap_or_else(Instant::now);
        loop {
            match self.acquire_load_permit(verdict, deadline).await {
                Err(error) if error.kind() == ErrorKind::Overloaded && latest_deadline() > Some(deadline) => {
                    deadline = latest_deadline().unwrap_or(deadline);
                }
                permit => return permit,
            }
        }
    }

    pub(super) async fn load(&self, permit: LoadPermit, key: &Key) -> Result<OriginValue, Error> {
        let Some(origin) = self.get() else { return Ok(OriginValue { value: None, ttl: None }) };
        let limits = self.cache.config().origin_limits();
        let context = self.context(&limits, &self.cache.stats().origin_load);
        self.announce_load();
        let loaded = origin.load(permit, key, self.value_to_revalidate(key), context).await?;
        Ok(self.prepare_for_cache(origin, key, loaded))
    }

    /// Like [`load`](Self::load), but loads several keys in one request and delivers each result with its key's place.
    pub(super) async fn load_many(
        &self,
        permit: LoadPermit,
        keys: &[Key],
        mut deliver: impl FnMut(usize, Result<OriginValue, Error>),
    ) {
        match (self.get(), keys) {
            (None, _) | (_, []) => {}
            (Some(_), [key]) => deliver(0, self.load(permit, key).await),
            (Some(origin), _) => {
                let limits = self.cache.config().origin_limits();
                let context = self.context(&limits, &self.cache.stats().origin_load_many);
                let prepare = |place: usize, loaded: Result<OriginValue, Error>| {
                    deliver(place, loaded.map(|loaded| self.prepare_for_cache(origin, &keys[place], loaded)));
                };
                self.announce_load();
                origin.load_many(permit, keys, context, prepare).await;
            }
        }
    }

    /// Settles how long a loaded value may be cached, and with which metadata.
    fn prepare_for_cache(&self, origin: &Origin, key: &Key, loaded: OriginValue) -> OriginValue {
        let loaded = self.limit_lifetime(origin, loaded);
        if self.may_miss_changes(key) {
            return OriginValue { ttl: Some(Duration::ZERO), ..loaded };
        }
        if self.cache.writes_behind()
            && let Some((put, ttl_left)) = self.flushed_puts.inherit(key, self.cache.now())
        {
            return add_put_metadata(loaded, &put, ttl_left);
        }
        loaded
    }

    fn announce_load(&self) {
        if let Some(feed) = self.query_feed() {
            feed.begin_load(self.cache.store().mark(Mark::All).to_bits());
        }
    }

    /// Reads `key` from the origin, bypassing the cache. Waits out the origin's pauses until `deadline`.
    pub(super) async fn read_uncached(self: &Arc<Self>, key: &Key, deadline: Instant) -> Result<OriginValue, Error> {
        let Some(origin) = self.get() else { return Err(unreachable_error("the group has no origin")) };
        origin.outlast_pauses(deadline, || self.read_once(key, deadline)).await
    }

    /// Makes one attempt to read `key`. The request runs to completion even if this future is dropped.
    pub(super) async fn read_once(self: &Arc<Self>, key: &Key, deadline: Instant) -> Result<OriginValue, Error> {
        let permit = self.acquire_load_permit(self.check_breaker(key)?, deadline).await?;
        let (this, key) = (self.clone(), key.clone());
        let span = SpanHandle::current();
        let load = async move { within(span.as_ref(), pin!(this.load(permit, &key))).await };
        let request = tokio::spawn(load.in_current_span());
        request.await.map_err(|_| wait_error(WaitError::LeaderLost))?
    }

    /// Returns the operation that makes the cache agree with an origin that has applied `write`.
    pub(super) async fn read_back(
        &self,
        origin: &Origin,
        write: &PeerWrite,
        applied: Applied,
        permit: &Arc<CallPermit>,
        deadline: Instant,
    ) -> WriteOp {
        if self.may_miss_changes(&write.key) {
            return WriteOp::Invalidate { ends_guard: false };
        }
        let op = alias::without_spelling(&write.op);
        let (WriteOp::Put { value: put, ttl }, true) = (&op, origin.reads_back()) else {
            return if applied == Applied::Confirmed { op } else { WriteOp::Invalidate { ends_guard: false } };
        };
        // The write is committed, so leave time to acknowledge it.
        let now = Instant::now();
        let deadline = now + deadline.min(write.deadline).saturating_duration_since(now) / 2;
        let limits = self.cache.config().origin_limits();
        let context = self.context(&limits, &self.cache.stats().origin_load);
        self.announce_load();
        let loaded = Box::pin(origin.read_back(&write.key, permit, deadline, context)).await;
        let merged = loaded.and_then(|loaded| self.merge_put(put, *ttl, self.limit_lifetime(origin, loaded)));
        merged.unwrap_or(WriteOp::Invalidate { ends_guard: false })
    }

    /// Adds the metadata of a put to the value that was read back. Returns `None` if the result can't be cached.
    fn merge_put(&self, put: &Value, put_ttl: Option<Duration>, loaded: OriginValue) -> Option<WriteOp> {
        let loaded = OriginValue { ttl: loaded.ttl.map(|ttl| self.cache.jittered(ttl)), ..loaded };
        let OriginValue { value, ttl } = add_put_metadata(loaded, put, put_ttl);
        let (value, ttl) = self.cache.config().apply_expiry(value, self.cache.effective_ttl(true, ttl));
        Some(WriteOp::Put { value: value.filter(|_| ttl != Some(Duration::ZERO))?, ttl })
    }

    /// Returns a written value with closed stale windows, or `None` if it gets those of the group. The `ttl` of a put is
    /// an expiry, which the origin may apply too.
    pub(super) fn without_stale_windows(&self, value: &Value, ttl: Option<Duration>) -> Option<Value> {
        self.get().filter(|origin| ttl.is_some() || origin.loader().sets_stale_windows())?;
        self.cache.config().apply_expiry(Some(value.clone().with_expiry(Some(Duration::ZERO))), None).0
    }

    /// Shortens a lifetime that is only the origin's advice to what the group's settings allow.
    fn limit_lifetime(&self, origin: &Origin, loaded: OriginValue) -> OriginValue {
        let only_shortens = origin.loader().only_shortens_lifetimes();
        match loaded.value {
            Some(value) if only_shortens => {
                let (value, ttl) = self.cache.config().limit_lifetime(value, loaded.ttl);
                OriginValue { value: Some(value), ttl }
            }
            Some(_) => loaded,
            None => {
                let ttl_max = if only_shortens {
                    Some(self.cache.config().negative_ttl)
                } else {
                    self.cache.settings().explicit_negative_ttl().filter(|_| origin.yields_to_negative_ttl())
                };
                // Without a ttl of its own, the result gets `negative_ttl`.
                OriginValue { value: None, ttl: loaded.ttl.filter(|ttl| ttl_max.is_none_or(|max| *ttl <= max)) }
            }
        }
    }

    /// Returns the cached value of `key` if it has a validator, so that the origin can reply "unchanged".
    fn value_to_revalidate(&self, key: &Key) -> Option<Value> {
        let hit = self.cache.store().peek(key.as_bytes(), self.cache.now())?;
        hit.has_validator().then(|| hit.into_value())?
    }

    #[inline]
    fn context<'a>(&'a self, limits: &'a OriginLimits, stats: &'a OriginStats) -> LoadContext<'a> {
        LoadContext { limits, clock: &**self.cluster.clock(), stats }
    }

    /// Gives an update the writer's spelling of its key, so that the origin stores a new row under that.
    pub(super) fn as_spelled(&self, update: Update) -> Update {
        let Change::Put(value) = update.change else { return update };
        let (value, spelled) = alias::take_spelling(value);
        // A client can send any media type, and must not reach another row that way.
        let spelled = spelled.filter(|spelled| self.spelling(spelled).candidates().contains(&update.key));
        Update { key: spelled.unwrap_or(update.key), change: Change::Put(value), ..update }
    }
}

/// Adds the ttl, the media type and the tags of a put to what the origin has made of it.
fn add_put_metadata(loaded: OriginValue, put: &Value, put_ttl: Option<Duration>) -> OriginValue {
    let Some(value) = loaded.value else { return loaded };
    // A put can shorten the lifetime that the origin gives the value, but not extend it.
    let ttl = loaded.ttl.into_iter().chain(put_ttl).min();
    let expiry = value.expiry().into_iter().chain(put_ttl).min();
    let mut value = value.with_expiry(expiry);
    if let (None, Some(content_type)) = (value.content_type(), put.content_type()) {
        value = value.with_content_type(content_type);
    }
    let added = put.tag_list().iter().filter(|tag| !value.tag_list().contains(tag));
    match TagList::from_tags(value.tag_list().iter().chain(added).copied()) {
        Some(tags) => OriginValue { value: Some(value.with_tag_list(tags)), ttl },
        // An invalidation of a tag that does not fit would miss the value.
        None => OriginValue { value: Some(value), ttl: Some(Duration::ZERO) },
    }
}
