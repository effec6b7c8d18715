//! Follows a request from its URI's key to its entry, and writes that entry.
//!
//! A response is written with a fill ticket, or on the condition that the entry still has the version that the request
//! read. An invalidation defeats both, so a response that was computed before it is never stored after it.

use std::time::Duration;

use http::{HeaderMap, HeaderName};
use larder_core::{
    Error, ErrorKind, Value, Version,
    group::{Fill, FillTicket},
    peer::Condition,
};

use super::{
    CacheLayer,
    entry::{EntryKey, LayerEntry, StoredResponse, VariantIndex},
};

/// The maximum number of entries that one request reads. It needs one for the chosen headers, one for `Vary` and one
/// for the response. The rest allow for a `Vary` that grows and for races with invalidations.
const READS_MAX: usize = 6;

/// How long an index lives, which also bounds the life of its variants. It is small, and losing it costs one miss for
/// each variant.
const INDEX_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// How long requests skip the wait after an uncacheable response. A cacheable response ends that at once. After this
/// time, concurrent requests wait for one run of the handler again.
const UNCACHEABLE_TTL: Duration = Duration::from_secs(120);

/// The end of a request's path through the indexes.
pub(super) struct EntryLookup {
    /// The response that is stored there, which may be stale.
    pub(super) response: Option<StoredResponse>,
    pub(super) writer: EntryWriter,
}

/// A request's right to write one entry.
pub(super) struct EntryWriter {
    key: EntryKey,
    /// The request headers that `key` depends on.
    keyed_by: Vec<HeaderName>,
    right: WriteRight,
    /// Whether this request had the ticket and has stored nothing yet.
    has_waiters: bool,
}

enum WriteRight {
    /// The entry is missing, and other requests wait for it.
    Ticket(FillTicket),
    /// The entry has this version.
    Replace(Version),
    None,
}

impl CacheLayer {
    /// Finds the entry for a request. If it is missing and `may_fill` is set, this either waits for another request's
    /// response or obtains the ticket.
    pub(super) async fn lookup(
        &self,
        mut key: EntryKey,
        request: &HeaderMap,
        may_fill: bool,
    ) -> Result<EntryLookup, Error> {
        let mut keyed_by = Vec::new();
        for _ in 0..READS_MAX {
            let (entry, right) = self.read(key, may_fill).await?;
            if let Some(LayerEntry::Index(index)) = entry {
                key = index.key(request);
                keyed_by.extend(index.names);
                continue;
            }
            let mut writer = EntryWriter { key, keyed_by, has_waiters: matches!(right, WriteRight::Ticket(_)), right };
            let missing = writer.missing(&self.vary);
            if missing.is_empty() || !writer.can_write() {
                let response = match entry {
                    Some(LayerEntry::Response(response)) if missing.is_empty() => Some(response),
                    _ => None,
                };
                return Ok(EntryLookup { response, writer });
            }
            // The index of the chosen headers needs no response, so requests for different variants never wait for each
            // other. Reading the key again finds this index, or a newer entry.
            writer.write(self, LayerEntry::Index(new_index(missing)?).encode(), INDEX_TTL).await?;
            keyed_by = writer.keyed_by;
        }
        let message = "the URI's entries kept changing, or its Vary did: send the same Vary in all its responses";
        Err(Error::new(ErrorKind::Overloaded, message))
    }

    async fn read(&self, key: EntryKey, may_fill: bool) -> Result<(Option<LayerEntry>, WriteRight), Error> {
        let answer = if may_fill {
            match self.group.get_or_ticket(key.as_ref(), self.fill_time, self.timeout).await? {
                Fill::Found(answer) => answer,
                Fill::Ticket(ticket) => return Ok((None, WriteRight::Ticket(ticket))),
            }
        } else {
            self.group.get(key.as_ref(), self.timeout).await?
        };
        let right = answer.version.filter(|_| may_fill).map_or(WriteRight::None, WriteRight::Replace);
        Ok((answer.value.and_then(|value| LayerEntry::decode(value.into_bytes())), right))
    }

    /// Returns whether `condition` held.
    async fn put(&self, key: EntryKey, value: Value, ttl: Duration, condition: Condition) -> Result<bool, Error> {
        match self.group.put(key, value, Some(ttl), condition, self.timeout).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::VersionMismatch => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl EntryWriter {
    pub(super) fn can_write(&self) -> bool {
        !matches!(self.right, WriteRight::None)
    }

    pub(super) fn has_ticket(&self) -> bool {
        matches!(self.right, WriteRight::Ticket(_))
    }

    pub(super) fn is_variant(&self) -> bool {
        !self.keyed_by.is_empty()
    }

    /// Stores a response that depends on the request headers `vary`. Returns whether it was stored.
    pub(super) async fn store(
        &mut self,
        cache: &CacheLayer,
        response: StoredResponse,
        vary: &[HeaderName],
        request: &HeaderMap,
    ) -> Result<bool, Error> {
        let ttl = response.freshness.ttl(cache.now_ms());
        let (response, missing) = (LayerEntry::Response(response).encode(), self.missing(vary));
        if ttl.is_zero() || response.len() > cache.group.config().value_len_max {
            return Ok(false);
        }
        if missing.is_empty() {
            return self.write(cache, response, ttl).await;
        }
        // The variant comes first, so that the waiters find it. It stays unreachable if the index is refused.
        let index = new_index(missing)?;
        cache.put(index.key(request), response.into(), ttl, Condition::Always).await?;
        self.write(cache, LayerEntry::Index(index).encode(), INDEX_TTL).await
    }

    /// Lets all waiters run the handler at once, if this request had the ticket and stored nothing. Otherwise they would
    /// run it one after another.
    pub(super) async fn release_waiters(mut self, cache: &CacheLayer) -> Result<(), Error> {
        if self.has_waiters && !self.write(cache, LayerEntry::Uncacheable.encode(), UNCACHEABLE_TTL).await? {
            // The ticket was used in vain, expired or was overtaken, so the next waiter leads and the others still wait.
            // The marker can never be stale, so it needs no ticket.
            cache.put(self.key, LayerEntry::Uncacheable.encode().into(), UNCACHEABLE_TTL, Condition::IfAbsent).await?;
        }
        Ok(())
    }

    /// Returns those of `names` that the key does not depend on.
    fn missing(&self, names: &[HeaderName]) -> Vec<HeaderName> {
        names.iter().filter(|name| !self.keyed_by.contains(name)).cloned().collect()
    }

    /// Uses up the right to write. Returns `false` if another write or an invalidation came first.
    async fn write(&mut self, cache: &CacheLayer, entry: Vec<u8>, ttl: Duration) -> Result<bool, Error> {
        match std::mem::replace(&mut self.right, WriteRight::None) {
            WriteRight::Ticket(ticket) => {
                let is_stored = ticket.fill(entry.into(), Some(ttl)).await?;
                self.has_waiters = !is_stored;
                Ok(is_stored)
            }
            WriteRight::Replace(version) => cache.put(self.key, entry.into(), ttl, Condition::IfVersion(version)).await,
            WriteRight::None => Ok(false),
        }
    }
}

fn new_index(names: Vec<HeaderName>) -> Result<VariantIndex, Error> {
    VariantIndex::new(names)
        .ok_or_else(|| Error::new(ErrorKind::Overloaded, "the system's random number generator failed"))
}
