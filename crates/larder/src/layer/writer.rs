//! Writes a cache entry, and makes concurrent requests for that entry take turns.
//!
//! A response must not be stored if its page was invalidated while the handler ran. So an entry is written with a fill
//! ticket, or on the condition that it still has the version that the request read. Invalidating the key makes either
//! write fail. A purge by tag can miss the key, because the new response may have different tags from the old one. A
//! response therefore also records when it was requested, and is not stored if one of its tags was purged since.
//!
//! Only one request in the cluster should revalidate a page, but fill tickets exist only for missing keys. The requests
//! therefore compete for the ticket of a second key, which is derived from the entry's version.

use std::{collections::BTreeSet, mem, time::Duration};

use http::{HeaderMap, HeaderName, request::Parts};
use larder_core::{
    Error, ErrorKind, Value, Version,
    group::{FILL_TIME_MAX, Fill, FillTicket},
    peer::Condition,
    store::{Tag, TagList},
};

use super::{
    CacheLayer,
    entry::{EntryKey, LayerEntry, StoredResponse},
    insight::{labels::PageLabel, reasons::MissReason},
    rules::{self, Freshness},
    site::PageRule,
    variants::{VariantIndex, VariantPath},
    waiting::FillWait,
};

/// How long an index lives, unless its first variant lives longer. That also bounds the life of its variants. It is
/// small, and losing it costs one miss for each variant.
const INDEX_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// How long a marker stays, unless a cacheable response replaces it. Afterwards concurrent requests wait for one run of
/// the handler again.
const MARKER_TTL: Duration = Duration::from_secs(120);

/// How long the outcome of a turn is kept. After a failure, this is the pause before the next revalidation.
const TURN_TTL: Duration = Duration::from_secs(1);

/// A request's right to write one entry.
pub(super) struct EntryWriter {
    key: EntryKey,
    path: VariantPath,
    right: WriteRight,
    turn: Option<HeldTurn>,
    /// Whether other requests wait for this one to write the entry.
    has_waiters: bool,
    url_tags: Vec<Tag>,
    /// Only the proxy labels its entries. It is boxed, because each hit moves a writer.
    label: Option<Box<PageLabel>>,
    /// What replaces the entry if the handler fails.
    fallback: Option<Box<StoredResponse>>,
    /// If the entry is a page of nodes with other rules, the index that would keep it apart.
    index_by_rules: Option<&'static HeaderName>,
}

pub(super) enum WriteRight {
    /// The entry is missing.
    Ticket(FillTicket),
    /// The entry has this version.
    Replace(Version),
    None,
}

/// The right to tell the waiters how a revalidation has ended.
struct HeldTurn {
    key: EntryKey,
    /// `None` once the waiters have been told that the revalidation is overdue.
    ticket: Option<FillTicket>,
}

/// The end of a wait to replace an entry.
#[derive(PartialEq)]
pub(super) enum Turn {
    Mine,
    /// Another request has had its turn, and has probably replaced the entry.
    Over,
    /// The entry stays as it is, because the handler or the cache has failed, or the handler is overdue.
    Failed,
    /// Another request still has its turn.
    TimedOut,
}

/// How a run of the handler has ended, which decides what its waiters do next.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FetchOutcome {
    /// The handler has answered, whether or not its response could be stored.
    Answered,
    /// The handler has failed, and the cache has no usable response.
    Failed,
    /// The handler has failed, but the old response is still usable and must stay.
    FailedWithUsablePage,
}

impl EntryWriter {
    pub(super) fn new(key: EntryKey, path: VariantPath, right: WriteRight) -> Self {
        let has_waiters = matches!(right, WriteRight::Ticket(_));
        Self {
            key,
            path,
            right,
            turn: None,
            has_waiters,
            url_tags: Vec::new(),
            label: None,
            fallback: None,
            index_by_rules: None,
        }
    }

    /// Adds the tags by which the page of `request` is purged. Returns `None` if the page can't have them.
    pub(super) fn with_url_tags(self, cache: &CacheLayer, request: &Parts, rule: &PageRule) -> Option<Self> {
        let label = cache.policy.is_proxy.then(|| Box::new(PageLabel::new(cache, request)));
        Some(Self { url_tags: cache.url_tags(request, rule.actions.upstream_host.as_ref())?, label, ..self })
    }

    pub(super) fn with_index_by_rules(self, index_by_rules: Option<&'static HeaderName>) -> Self {
        Self { index_by_rules, ..self }
    }

    pub(super) fn key(&self) -> EntryKey {
        self.key
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.has_waiters
    }

    /// Returns whether [`release_waiters`](Self::release_waiters) has anything to do.
    pub(super) fn must_report(&self, outcome: FetchOutcome) -> bool {
        self.has_waiters || (outcome == FetchOutcome::FailedWithUsablePage && self.fallback.is_some())
    }

    pub(super) fn replaces_entry(&self) -> bool {
        matches!(self.right, WriteRight::Replace(_))
    }

    pub(super) fn is_variant(&self) -> bool {
        !self.path.is_empty()
    }

    /// If the handler fails, later requests get the `stale` page at once and revalidate it in the background. Each would
    /// otherwise wait for the next failure.
    pub(super) fn keep_on_failure(&mut self, stale: &StoredResponse) {
        let Freshness { while_revalidating_ms, if_error_ms, .. } = stale.freshness;
        if while_revalidating_ms < if_error_ms {
            let freshness = Freshness { while_revalidating_ms: if_error_ms, ..stale.freshness };
            self.fallback = Some(Box::new(StoredResponse { freshness, ..stale.clone() }));
        }
    }

    /// Waits until no other request in the cluster is about to replace this version of the entry.
    pub(super) async fn wait_for_turn(&mut self, cache: &CacheLayer, wait: FillWait) -> Turn {
        let WriteRight::Replace(version) = self.right else { return Turn::Mine };
        let key = self.key.of_turn(version);
        let turn = cache.watched(key, wait, cache.get_or_ticket(key));
        let Some(turn) = cache.or_warn(turn.await) else { return Turn::Failed };
        match turn {
            Some(Fill::Ticket(ticket)) => {
                self.turn = Some(HeldTurn { key, ticket: Some(ticket) });
                self.has_waiters = true;
                Turn::Mine
            }
            Some(Fill::Found(answer)) => match answer.value.and_then(|value| LayerEntry::decode(&value.into_bytes())) {
                Some(LayerEntry::Failing) => Turn::Failed,
                _ => Turn::Over,
            },
            None => Turn::TimedOut,
        }
    }

    /// Lets all requests take the stale page without waiting, until this turn ends or for at most `ttl`.
    pub(super) async fn announce_overdue(&mut self, cache: &CacheLayer, ttl: Duration) {
        let Some(turn) = &mut self.turn else { return };
        let Some(ticket) = turn.ticket.take() else { return };
        let marker = Value::from(LayerEntry::Failing.encode());
        cache.or_warn(ticket.fill(marker, Some(ttl.min(FILL_TIME_MAX))).await);
    }

    /// Writes an index of the request headers `names`, and returns the path to it. It lasts for at least `ttl`.
    pub(super) async fn write_index(
        &mut self,
        cache: &CacheLayer,
        names: Vec<HeaderName>,
        ttl: Duration,
    ) -> Result<VariantPath, Error> {
        let index = VariantIndex::new(names, None)?;
        let index = self.labelled(self.tagged(&LayerEntry::Index(index)), &self.path);
        self.write(cache, index, INDEX_TTL.max(ttl)).await?;
        Ok(mem::take(&mut self.path))
    }

    /// Stores the response to `request`, and returns whether that succeeded.
    pub(super) async fn store(&mut self, cache: &CacheLayer, response: StoredResponse, request: &HeaderMap) -> bool {
        let result = cache.in_time(self.try_store(cache, response, request)).await;
        cache.or_warn(result).unwrap_or(false)
    }

    async fn try_store(
        &mut self,
        cache: &CacheLayer,
        response: StoredResponse,
        request: &HeaderMap,
    ) -> Result<bool, Error> {
        let suits_all_encodings = cache.suits_all_encodings(&response, request);
        let Some(index) = self.path.next_index(request, &response.headers, suits_all_encodings)? else {
            return self.store_here(cache, response).await;
        };
        // The variant comes first, so that the waiters find it. It stays unreachable if the index is refused.
        let mut path = self.path.clone();
        let variant = index.follow(request, &mut path);
        let Some((value, ttl)) = self.encode(cache, response, &[self.key, variant])? else { return Ok(false) };
        // No other request knows this key yet. It takes a ticket, because a put would wait for a new node's leases.
        let Fill::Ticket(ticket) = cache.get_or_ticket(variant).await? else {
            return Ok(false);
        };
        let index = self.labelled(self.tagged(&LayerEntry::Index(index)), &self.path);
        let is_variant_stored = ticket.fill(self.labelled(value, &path), Some(ttl)).await?;
        if !is_variant_stored {
            return Ok(false);
        }
        self.write(cache, index, INDEX_TTL.max(ttl)).await
    }

    /// Stores a response that needs no further index.
    async fn store_here(&mut self, cache: &CacheLayer, response: StoredResponse) -> Result<bool, Error> {
        let Some((value, ttl)) = self.encode(cache, response, &[self.key])? else { return Ok(false) };
        let value = self.labelled(value, &self.path);
        self.write(cache, value, ttl).await
    }

    /// Returns the value of a response and its ttl, unless it is too large, has expired or was purged. `keys` lead to it.
    fn encode(
        &self,
        cache: &CacheLayer,
        response: StoredResponse,
        keys: &[EntryKey],
    ) -> Result<Option<(Value, Duration)>, Error> {
        let seen = &cache.shared.seen;
        let mut tags = BTreeSet::from_iter(cache.tags_to_store(&response).map(Tag::of));
        tags.extend(&self.url_tags);
        let Some(tags) = TagList::from_tags(tags) else {
            seen.note_refused(self.key, MissReason::TooLarge);
            return Err(Error::new(ErrorKind::Invalid, "a response has more than 1024 tags, so it is not cached"));
        };
        let ttl = rules::retention(&response, cache.now_ms());
        let requested_at = response.requested_at;
        let expires_ms = response.freshness.expires_ms;
        let value = Value::from(LayerEntry::Response(response).encode()).with_tag_list(tags);
        if value.len() > cache.group.config().value_len_max {
            seen.note_refused(self.key, MissReason::TooLarge);
            return Ok(None);
        }
        if ttl.is_zero() || cache.group.cache().is_invalidated_since(&value, requested_at) {
            return Ok(None);
        }
        for key in keys {
            seen.note(*key, &value, requested_at, expires_ms);
        }
        Ok(Some((value, ttl)))
    }

    /// Tells the waiters what has happened. If nothing was stored, a marker lets them all run the handler at once, or in
    /// the proxy take turns after a failure.
    pub(super) async fn release_waiters(mut self, cache: &CacheLayer, outcome: FetchOutcome) {
        if outcome == FetchOutcome::FailedWithUsablePage {
            if let Some(fallback) = self.fallback.take() {
                let result = cache.in_time(self.store_here(cache, *fallback)).await;
                cache.or_warn(result);
            }
        } else if let Some(name) = self.index_by_rules {
            // The other nodes would replace a marker by their page again, and so on. The next request puts the
            // marker into the variant for this node's rules.
            if self.has_waiters {
                let result = cache.in_time(self.write_index(cache, vec![name.clone()], Duration::ZERO)).await;
                cache.or_warn(result);
            }
        } else if self.has_waiters {
            let must_take_turns = outcome == FetchOutcome::Failed && cache.policy.is_proxy;
            let marker = if must_take_turns { LayerEntry::Failing } else { LayerEntry::Uncacheable };
            let result = cache.in_time(self.write_marker(cache, &marker)).await;
            cache.or_warn(result);
        }
        let Some(turn) = self.turn else { return };
        // The waiters read these markers as `Turn::Failed` and `Turn::Over`.
        let marker = match outcome {
            FetchOutcome::FailedWithUsablePage => LayerEntry::Failing,
            FetchOutcome::Answered | FetchOutcome::Failed => LayerEntry::Uncacheable,
        };
        let marker = Value::from(marker.encode());
        let result = match turn.ticket {
            Some(ticket) => ticket.fill(marker, Some(TURN_TTL)).await,
            None => put(cache, turn.key, marker, TURN_TTL, Condition::Always).await,
        };
        cache.or_warn(result);
    }

    async fn write_marker(&mut self, cache: &CacheLayer, marker: &LayerEntry) -> Result<(), Error> {
        let marker = self.tagged(marker);
        let is_stored = self.write(cache, marker.clone(), MARKER_TTL).await?;
        if !is_stored {
            // The ticket was already used, has expired or was overtaken. Without a marker, one waiter would run the
            // handler while the others wait again. A marker can never be stale, so it needs no ticket.
            put(cache, self.key, marker, MARKER_TTL, Condition::IfAbsent).await?;
        }
        Ok(())
    }

    fn labelled(&self, value: Value, path: &VariantPath) -> Value {
        match &self.label {
            Some(label) => label.attach(value, path),
            None => value,
        }
    }

    /// Encodes a marker or an index.
    fn tagged(&self, entry: &LayerEntry) -> Value {
        let tags = TagList::from_tags(self.url_tags.iter().copied()).unwrap_or_default();
        Value::from(entry.encode()).with_tag_list(tags)
    }

    /// Uses up the right to write. Returns `false` if another write or an invalidation came first.
    async fn write(&mut self, cache: &CacheLayer, entry: Value, ttl: Duration) -> Result<bool, Error> {
        let is_stored = match mem::replace(&mut self.right, WriteRight::None) {
            WriteRight::Ticket(ticket) => ticket.fill(entry, Some(ttl)).await?,
            WriteRight::Replace(version) => put(cache, self.key, entry, ttl, Condition::IfVersion(version)).await?,
            WriteRight::None => false,
        };
        if is_stored {
            self.has_waiters = false;
        }
        Ok(is_stored)
    }
}

/// Returns whether `condition` held.
async fn put(
    cache: &CacheLayer,
    key: EntryKey,
    value: Value,
    ttl: Duration,
    condition: Condition,
) -> Result<bool, Error> {
    match cache.group.put(key, value, Some(ttl), condition, cache.timeout).await {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::VersionMismatch => Ok(false),
        Err(error) => Err(error),
    }
}
