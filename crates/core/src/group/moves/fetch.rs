//! Gets the values of arriving slots from their source: all of them page by page, and single keys for requests.

use std::{sync::Arc, time::Duration};

use tokio::{
    task::yield_now,
    time::{Instant, timeout},
};

use super::{
    GroupMoves,
    contents::{ArrivalId, KeyLocation, ValueSource},
    page::{PAGE_TIMEOUT, TRANSFER_TIMEOUT},
};
use crate::{
    Error, Key, Moment, Peer, Version,
    cluster::{
        CallFailure,
        CallFailure::{Gone, Refused},
        CallResult,
    },
    group::errors::unreachable_error,
    message::{EntryPage, PAGE_ENTRIES_MAX, PageRequest, PeerEntry, PeerError, SourceId, call},
    placement::{Slot, SlotSet},
    stats::Direction,
    types::Refusal,
};

/// How often a miss looks for its source again. Not every change of the claims notifies it.
const MISS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a miss waits for the previous owner if the origin has the value too.
const ORIGIN_MISS_WAIT: Duration = Duration::from_millis(50);

/// How long a miss waits for the only node that may have the value. That allows time to reconnect.
const RELEASE_MISS_WAIT: Duration = Duration::from_secs(1);

/// How long a miss waits for a copy or for saved values, which may have to be searched for first.
const COPY_MISS_WAIT: Duration = Duration::from_secs(20);

/// How long a backup has to send one key. Another backup may have it too. It doubles with each further attempt.
const COPY_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Fetches the pages of one arrival. Its caller decides how long to go on after a failure.
pub(in crate::group) struct PageFetch<'a> {
    moves: &'a GroupMoves,
    id: ArrivalId,
    source: SourceId,
    /// The holders that are left, in the order in which to ask them. Each has the keys in an order of its own.
    cursors: Vec<Cursor<'a>>,
    /// How many values have arrived for keys that were not written here.
    pub(in crate::group) arrived_count: u64,
}

#[derive(Clone, Copy)]
struct Cursor<'a> {
    holder: &'a Arc<str>,
    position: u32,
}

pub(in crate::group) enum FetchStep {
    /// The holder is still preparing the values.
    Pending,
    /// A page has been stored, and more follow.
    Advanced,
    /// The last page has been stored. See [`EntryPage::is_partial`].
    Done { is_partial: bool },
}

impl<'a> PageFetch<'a> {
    pub(in crate::group) fn new(moves: &'a GroupMoves, id: ArrivalId, source: &'a ValueSource) -> Self {
        let cursors = source.holders().iter().map(|holder| Cursor { holder, position: 0 }).collect();
        Self { moves, id, source: source.id(), cursors, arrived_count: 0 }
    }

    /// Returns the member that is asked next.
    pub(in crate::group) fn holder(&self) -> Option<&'a Arc<str>> {
        self.cursors.first().map(|cursor| cursor.holder)
    }

    /// Asks the other holders before the present one is asked again.
    pub(in crate::group) fn postpone_holder(&mut self) {
        self.cursors.rotate_left(1);
    }

    pub(in crate::group) fn drop_holder(&mut self) {
        self.cursors.remove(0);
    }

    /// Fetches and stores the next page of `slots`. `on_arrival` gets each key that was not written here, under its
    /// lock.
    pub(in crate::group) async fn next_page(
        &mut self,
        slots: SlotSet,
        on_arrival: impl Fn(&Key),
    ) -> CallResult<FetchStep> {
        let Self { moves, id, source, .. } = *self;
        let Cursor { holder, position } =
            *self.cursors.first().ok_or_else(|| Gone(PeerError::not_sent("no holder is left")))?;
        let mut store = |entries: Vec<PeerEntry>, asked_at| {
            for entry in &entries {
                let has_arrived = moves.store_arrived((id, source), entry, asked_at, || on_arrival(&entry.key));
                self.arrived_count += u64::from(has_arrived);
            }
        };
        let asked_at = moves.cache.now();
        let (page, next) =
            moves.request_page(holder, source, PageRequest::Next { slots, position }, TRANSFER_TIMEOUT).await?;
        if next == Some(position) {
            return Ok(FetchStep::Pending);
        }
        store(page.entries, asked_at);
        moves.fetch_keys(holder, source, page.omitted, &mut store).await?;
        let Some(next) = next else { return Ok(FetchStep::Done { is_partial: page.is_partial }) };
        self.cursors[0].position = next;
        yield_now().await;
        Ok(FetchStep::Advanced)
    }
}

impl GroupMoves {
    async fn request_page(
        &self,
        holder: &str,
        source: SourceId,
        request: PageRequest,
        timeout: Duration,
    ) -> CallResult<(EntryPage, Option<u32>)> {
        if let SourceId::Copy(label) = source
            && *holder == **self.cluster.name()
            && let Some(copies) = self.local_copies()
        {
            return Ok(copies.page_of_copy(label, request)?);
        }
        let is_next = matches!(request, PageRequest::Next { .. });
        let fetch = call::fetch_page(self.peer_name(), source, request);
        let (page, next) = self.cluster.ask(holder, fetch, timeout).await?;
        if self.origin.loads_same_values(&page) {
            return Ok((page, next));
        }
        if is_next {
            let group = self.cache.name();
            tracing::info!(%group, holder, "taking over no entries, because the nodes' origins load different values");
        }
        Ok((EntryPage::default(), None))
    }

    /// Returns whether this node may cache an entry that `peer` has loaded.
    pub(in crate::group) async fn may_adopt(&self, peer: &Peer, entry: &PeerEntry) -> bool {
        let is_undefined = self.origin.definition_id().is_none() && self.origin.salted_source().is_none();
        if is_undefined || !self.cluster.uses_claims() {
            return true;
        }
        // No slot has this term, so the page is empty.
        let source = SourceId::Release(Version::ZERO);
        let call = call::fetch_page(self.peer_name(), source, PageRequest::Miss(entry.key.clone()));
        let reply = self.cluster.ask_over(peer, call, PAGE_TIMEOUT).await;
        reply.is_ok_and(|(page, _)| self.origin.loads_same_values(&page))
    }

    /// Passes the entries of `keys` to `on_entries`, with the time at which they were requested.
    pub(in crate::group) async fn fetch_keys(
        &self,
        holder: &str,
        source: SourceId,
        mut keys: Vec<Key>,
        mut on_entries: impl FnMut(Vec<PeerEntry>, Moment),
    ) -> CallResult<()> {
        while !keys.is_empty() {
            let asked = keys.split_off(keys.len().saturating_sub(PAGE_ENTRIES_MAX));
            let (asked_count, asked_at) = (asked.len(), self.cache.now());
            let (page, _) = self.request_page(holder, source, PageRequest::Keys(asked), TRANSFER_TIMEOUT).await?;
            if page.omitted.len() >= asked_count {
                return Err(CallFailure::malformed("the page has none of the keys"));
            }
            on_entries(page.entries, asked_at);
            keys.extend(page.omitted);
        }
        Ok(())
    }

    /// Stores a value of the arrival `id`, unless the key has been written here or has the value already. Calls
    /// `on_arrival` and returns `true` unless it has been written.
    fn store_arrived(
        &self,
        (id, source): (ArrivalId, SourceId),
        entry: &PeerEntry,
        asked_at: Moment,
        on_arrival: impl FnOnce(),
    ) -> bool {
        let slot = self.cache.slot_of(&entry.key);
        let is_release = matches!(source, SourceId::Release(_));
        let store = || {
            let is_stored = self.install(entry, self.ttl_start(&entry.meta, asked_at));
            if is_stored && is_release {
                self.cache.stats().handoffs.of(Direction::In).add(1);
            } else if is_stored && let Some(copies) = self.local_copies() {
                copies.note_arrived(entry);
            }
            on_arrival();
        };
        self.cache.loads().with_key_locked(&entry.key, || {
            let is_acceptable = !is_release || self.accepts_release(slot);
            is_acceptable && self.contents.store_arrived(id, &entry.key, entry.meta.version, slot, store)
        })
    }

    /// Makes sure that the store has the current state of `key`, even if its slot is still arriving. Returns whether
    /// another node has supplied an entry for that.
    #[inline]
    pub(in crate::group) async fn pull(&self, key: &Key, slot: Slot) -> Result<bool, Error> {
        if self.contents.is_complete(slot) { Ok(false) } else { Box::pin(self.pull_arriving(key, slot)).await }
    }

    async fn pull_arriving(&self, key: &Key, slot: Slot) -> Result<bool, Error> {
        let until = Instant::now() + self.miss_wait(slot);
        let mut copy_timeout = COPY_READ_TIMEOUT;
        loop {
            let mut changes = self.contents.changes();
            match self.contents.locate(key, slot) {
                KeyLocation::OwnStore => return Ok(false),
                KeyLocation::Source(..) if self.cache.peek_main(key).is_some() => return Ok(false),
                KeyLocation::Source(id, source) => {
                    let read = match &source {
                        ValueSource::Release(release) => self.pull_from_release(id, release, key, until).await,
                        ValueSource::Copy(_) => self.pull_from_any(id, &source, key, copy_timeout).await,
                    };
                    if let Some(has_entry) = read {
                        return Ok(has_entry);
                    }
                    copy_timeout = COPY_MISS_WAIT.min(2 * copy_timeout);
                }
                KeyLocation::Unknown if self.ownership.held_term(slot).is_none() => return Err(Error::not_owner()),
                KeyLocation::Unknown => {}
            }
            self.check_not_awaited(slot)?;
            if Instant::now() + MISS_POLL_INTERVAL >= until {
                return Err(unreachable_error("the nodes that may have the key's value do not respond: try again"));
            }
            // Look again after either a change or the delay.
            drop(timeout(MISS_POLL_INTERVAL, changes.changed()).await);
        }
    }

    fn miss_wait(&self, slot: Slot) -> Duration {
        if self.keeps_copies || self.contents.withheld().contains(slot) {
            COPY_MISS_WAIT
        } else if self.cache.has_origin() {
            ORIGIN_MISS_WAIT
        } else {
            RELEASE_MISS_WAIT
        }
    }

    /// Reads `key` from `source`, and stores its entry. Returns whether it has one, or `None` if no holder has
    /// answered.
    pub(super) async fn pull_from_any(
        &self,
        id: ArrivalId,
        source: &ValueSource,
        key: &Key,
        timeout: Duration,
    ) -> Option<bool> {
        for holder in source.holders() {
            let asked_at = self.cache.now();
            let Ok(entry) = self.read_key(holder, source.id(), key, timeout).await else { continue };
            return Some(entry.is_some_and(|entry| self.store_arrived((id, source.id()), &entry, asked_at, || {})));
        }
        None
    }

    async fn read_key(
        &self,
        holder: &str,
        source: SourceId,
        key: &Key,
        timeout: Duration,
    ) -> CallResult<Option<PeerEntry>> {
        let read = self.request_page(holder, source, PageRequest::Miss(key.clone()), timeout).await;
        let (EntryPage { mut entries, omitted, .. }, _) = match read {
            Err(Refused(Refusal::NoGroup)) if matches!(source, SourceId::Release(_)) => return Ok(None),
            read => read?,
        };
        // A backup omits a large value, which may need more time than the choice between two backups allows.
        self.fetch_keys(holder, source, omitted, |large, _| entries = large).await?;
        Ok(entries.pop())
    }
}
