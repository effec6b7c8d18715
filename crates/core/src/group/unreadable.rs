//! Replaces a cached value that the caller can't read, because another release of its program encoded it (G7). That
//! includes a value that would decode, but was written for another shape of the type.
//!
//! 1. The caller reports the value to the key's owner. If the owner can't decode the value either, it invalidates the
//!    key, and the caller gets the key again. So a retired release's values are replaced once, for all callers.
//! 2. If the owner can decode the value, it runs the other release, and a reload would be just as unreadable. The
//!    caller then loads a *substitute* with its own loader.
//!
//! A substitute is cached under the version of the owner's value, and is served only in place of that version. Any
//! write or invalidation of the key changes the version, so a substitute needs no revocation.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tracing::Instrument;

use super::{
    admission::LoadCompleter,
    answer::{Answer, FetchedValue, IsReadable},
    cache::LocalCache,
    errors::{unreachable_error, wait_error},
    origin_calls::OriginCalls,
    parts::GroupParts,
    read::ReadPath,
    ticket_calls::{TicketCalls, unflushed_error},
};
use crate::{
    Error, Key, Value, Version,
    cluster::Cluster,
    message::TicketOp,
    origin::{OriginValue, as_request},
    placement::Slot,
    stats::Source,
    store::{Inserted, Meta, Tier},
};

/// How often a caller gets the key again. The second time covers a change of owner.
const RELOADS_MAX: u32 = 2;

/// How long a substitute is served at most. The owner is then asked again, since it may be another release by now.
const SUBSTITUTE_TTL_MAX: Duration = Duration::from_secs(10);

/// Replaces the values that callers on this node cannot decode.
pub struct Substitutes {
    cluster: Arc<Cluster>,
    cache: Arc<LocalCache>,
    origin: Arc<OriginCalls>,
    completer: Arc<LoadCompleter>,
    reads: Arc<ReadPath>,
    ticket_calls: Arc<TicketCalls>,
    default_timeout: Duration,
}

impl Substitutes {
    pub(super) fn new(parts: &GroupParts, reads: &Arc<ReadPath>, ticket_calls: &Arc<TicketCalls>) -> Self {
        Self {
            cluster: parts.cluster.clone(),
            cache: parts.cache.clone(),
            origin: parts.origin.clone(),
            completer: parts.completer.clone(),
            reads: reads.clone(),
            ticket_calls: ticket_calls.clone(),
            default_timeout: parts.default_timeout,
        }
    }

    /// Replaces an `answer` whose value is not readable, in a group with an origin. Unless `may_substitute`, only a
    /// value from the owner will do.
    ///
    /// # Errors
    ///
    /// As for [`get`](crate::Group::get), and a retryable error if the value may be an unflushed write or nothing may
    /// replace it.
    pub fn replace_unreadable<'a>(
        self: &'a Arc<Self>,
        key: &'a [u8],
        mut answer: Answer,
        is_readable: IsReadable<'a>,
        may_substitute: bool,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        // A substitute could show a write before the owner does.
        let may_substitute = may_substitute && !self.cache.is_strong();
        let replace = move || async move {
            let (key, deadline) = (Key::copy_from(key)?, Instant::now() + self.default_timeout);
            for reloads in 0..=RELOADS_MAX {
                let Some(version) = answer.version else { break };
                if may_substitute && let Some(substitute) = self.cached_substitute(version) {
                    return Ok(substitute);
                }
                match self.ticket_calls.call_ticket_owner(&key, TicketOp::Reject(version), deadline).await {
                    Ok(None) if reloads < RELOADS_MAX => {}
                    Err(_) if self.cache.writes_behind() => return Err(unflushed_error()),
                    // As for any get, an owner that does not answer is no reason to fail.
                    Ok(_) | Err(_) => break,
                }
                answer = self.reads.get_again(key.as_bytes(), deadline).await?;
                if answer.value.as_ref().is_none_or(is_readable) {
                    return Ok(answer);
                }
            }
            if !may_substitute {
                return Err(unreachable_error(
                    "the key's owner runs another release, whose value has other fields: try again later",
                ));
            }
            self.load_substitute(key, &answer, deadline).await
        };
        Box::pin(self.cluster.runtime().run(|| as_request(replace())))
    }

    /// Reports the value with this `version` to its owner as unreadable, and loads nothing.
    ///
    /// # Errors
    ///
    /// Fails with a retryable error if the value may be an unflushed write.
    pub async fn check_flushed(&self, key: &[u8], version: Version) -> Result<(), Error> {
        let key = Key::copy_from(key)?;
        let report = || async {
            let deadline = Instant::now() + self.default_timeout;
            self.ticket_calls.call_ticket_owner(&key, TicketOp::Reject(version), deadline).await
        };
        let reply = self.cluster.runtime().run(|| as_request(report())).await;
        reply.map(drop).map_err(|_| unflushed_error())
    }

    /// Returns what the origin holds for `key`, which may be older than an unflushed write, and caches nothing.
    ///
    /// # Errors
    ///
    /// Fails if the load does.
    pub async fn load_uncached(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        let key = Key::copy_from(key)?;
        let load = || async {
            self.origin.check_not_loading(key.as_bytes())?;
            self.reads.load_uncached(&key, Instant::now() + self.default_timeout).await
        };
        let loaded = self.cluster.runtime().run(|| as_request(load())).await;
        loaded.map(|loaded| loaded.value).inspect_err(|error| self.cache.count_failure(error))
    }

    fn cached_substitute(&self, version: Version) -> Option<Answer> {
        let now = self.cache.now();
        let hit = self.cache.store().get(substitute_key(version).as_bytes(), now)?;
        (hit.meta().tier == Tier::StandIn).then(|| Answer::from_store(hit, now))
    }

    /// Loads `key` on this node, once for all callers that the owner has given the same version.
    async fn load_substitute(
        self: &Arc<Self>,
        key: Key,
        replaced: &Answer,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        self.origin.check_not_loading(key.as_bytes())?;
        // An owner that reports no version shares nothing.
        let version = replaced.version.unwrap_or_else(|| self.cluster.next_version());
        let ttl_max = replaced.ttl_left.map_or(SUBSTITUTE_TTL_MAX, |left| left.min(SUBSTITUTE_TTL_MAX));
        let (this, name) = (self.clone(), Key::new(substitute_key(version))?);
        let load = async move {
            let start = this.completer.stamp_load_start();
            let loaded = this.reads.load_uncached(&key, deadline).await;
            let OriginValue { value, ttl } = loaded.inspect_err(|error| this.cache.count_failure(error))?;
            this.cache.stats().loads.of(Source::StandIn).add(1);
            let ttl = this.cache.effective_ttl(value.is_some(), ttl).map_or(ttl_max, |ttl| ttl.min(ttl_max));
            let (load_start, fresh_until) = (start.timestamp, start.moment + ttl);
            let (slot, tier) = (Slot::of(this.cache.peer_name(), key.as_bytes()), Tier::StandIn);
            let meta = Meta { slot, tier, version, load_start, fresh_until, keep_until: fresh_until };
            // "Not found" has no tags, so without an origin, an invalidation of tags would miss it.
            let stored = value.is_some()
                && this.cache.store().insert(substitute_key(version).as_bytes(), value.clone(), meta)
                    == Inserted::Stored;
            Ok(FetchedValue {
                value,
                version: Some(version),
                load_start,
                fresh_until,
                source: Source::StandIn,
                stored,
                is_private: false,
                is_owner_hit: false,
            })
        };
        let fetched =
            self.cache.substitutes().run(&name, deadline, || load.in_current_span()).await.map_err(wait_error)??;
        Ok(Answer::from_flight(fetched, false, || self.cache.now()))
    }
}

/// Returns the key that a substitute has in the store. A version belongs to one key (V1).
fn substitute_key(version: Version) -> String {
    format!("\0substitute\0{version}")
}
