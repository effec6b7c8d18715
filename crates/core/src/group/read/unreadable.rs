//! Gets past a cached value that the caller can't decode, because another release of its program made it (G7).
//!
//! 1. The caller reports the value to its owner. An owner that can't decode it either invalidates it, and the caller
//!    gets the key again. So the values of a release that has gone are replaced once, for all callers.
//! 2. An owner that can decode it runs the other release, and would only load the same again. The caller then loads a
//!    *substitute* with its own loader.
//!
//! A substitute is cached under the version of the owner's value, and is served only in place of that version. Any
//! write or invalidation of the key changes the version, so a substitute needs no revocation.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tracing::Instrument;

use crate::{
    Error, ErrorKind, Key, Value, Version,
    group::{Answer, Group, answer::FetchedValue, unreachable_error, wait_error},
    message::{Condition, PeerWrite, TicketOp, WriteOp},
    origin::{OriginValue, as_request},
    placement::Slot,
    stats::{Counter, Source},
    store::{Inserted, Meta, Tier},
};

/// How often a caller gets the key again. The second time covers a change of owner.
const RELOADS_MAX: u32 = 2;

/// How long a substitute is served at most. The owner is then asked again, since it may be another release by now.
const SUBSTITUTE_TTL_MAX: Duration = Duration::from_secs(10);

/// Returns whether the caller can use a value.
#[doc(hidden)]
pub type IsReadable<'a> = &'a (dyn Fn(&Value) -> bool + Sync);

impl Group {
    /// Counts the cached values that a caller on this node could not decode.
    #[must_use]
    pub fn undecodable_values(&self) -> &Counter {
        &self.0.undecodable
    }

    /// Replaces an `answer` whose value is not readable, in a group with an origin. Unless `may_substitute`, only a
    /// value from the owner will do.
    ///
    /// # Errors
    ///
    /// As for [`get`](Self::get), and a retryable error if the value may be an unflushed write or nothing may replace
    /// it.
    #[doc(hidden)]
    pub fn replace_unreadable<'a>(
        &'a self,
        key: &'a [u8],
        mut answer: Answer,
        is_readable: IsReadable<'a>,
        may_substitute: bool,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        // A substitute could show a write before the owner does.
        let may_substitute = may_substitute && !self.is_strong();
        let replace = move || async move {
            let (key, deadline) = (Key::copy_from(key)?, Instant::now() + self.default_timeout());
            for reloads in 0..=RELOADS_MAX {
                let Some(version) = answer.version else { break };
                if may_substitute && let Some(substitute) = self.cached_substitute(version) {
                    return Ok(substitute);
                }
                match self.call_ticket_owner(&key, TicketOp::Reject(version), deadline).await {
                    Ok(None) if reloads < RELOADS_MAX => {}
                    Err(_) if self.writes_behind() => return Err(unflushed_error()),
                    // As for any get, an owner that does not answer is no reason to fail.
                    Ok(_) | Err(_) => break,
                }
                answer = self.get(key.as_bytes(), deadline.saturating_duration_since(Instant::now())).await?;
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
        Box::pin(self.0.cluster.runtime().run(|| as_request(replace())))
    }

    /// Handles a report that a caller can't decode the value with this `version`. Returns the version if this node
    /// keeps the value, and `None` if the caller should get the key again.
    pub(in crate::group) async fn serve_rejection(
        &self,
        key: &Key,
        version: Version,
    ) -> Result<Option<Version>, Error> {
        let (slot, deadline) = (Slot::of(self.name(), key.as_bytes()), Instant::now() + self.default_timeout());
        self.0.admission.admit_ticket(key, slot, deadline).await?;
        self.0.journal.wait_for_records(slot, key.as_bytes(), deadline).await?;
        // The origin has an older value than a record, so nobody may load it (B3).
        if !self.0.journal.has_no_record(key, slot) {
            return Err(unflushed_error());
        }
        self.0.admission.confirm_ticket(key, slot)?;
        let value =
            self.0.cache.peek_main(key).filter(|hit| hit.meta().version == version).and_then(|hit| hit.into_value());
        let (Some(value), Some(origin)) = (value, self.0.origin.get()) else { return Ok(None) };
        if origin.can_read(&value) {
            return Ok(Some(version));
        }
        let (group, key, op) = (self.name().clone(), key.clone(), WriteOp::Invalidate { ends_guard: false });
        let invalidation =
            PeerWrite { group, key, op, condition: Condition::Always, idempotency_key: None, deadline, trace: None };
        self.write_as_owner(invalidation, slot).await.map(|_| None)
    }

    fn cached_substitute(&self, version: Version) -> Option<Answer> {
        let now = self.now();
        let hit = self.0.cache.store().get(substitute_key(version).as_bytes(), now)?;
        (hit.meta().tier == Tier::StandIn).then(|| Answer::from_store(hit, now))
    }

    /// Loads `key` on this node, once for all callers that the owner has given the same version.
    async fn load_substitute(&self, key: Key, replaced: &Answer, deadline: Instant) -> Result<Answer, Error> {
        // An owner that reports no version shares nothing.
        let version = replaced.version.unwrap_or_else(|| self.0.cluster.next_version());
        let ttl_max = replaced.ttl_left.map_or(SUBSTITUTE_TTL_MAX, |left| left.min(SUBSTITUTE_TTL_MAX));
        let (group, name) = (self.clone(), Key::new(substitute_key(version))?);
        let load = async move {
            let start = group.stamp_load_start();
            let loaded = group.0.origin.read_uncached(&key, deadline).await;
            let OriginValue { value, ttl } = loaded.inspect_err(|error| group.0.cache.count_failure(error))?;
            group.0.cache.stats().loads.of(Source::StandIn).add(1);
            let ttl = group.0.cache.effective_ttl(value.is_some(), ttl).map_or(ttl_max, |ttl| ttl.min(ttl_max));
            let (load_start, fresh_until) = (start.timestamp, start.moment + ttl);
            let (slot, tier) = (Slot::of(group.name(), key.as_bytes()), Tier::StandIn);
            let meta = Meta { slot, tier, version, load_start, fresh_until, keep_until: fresh_until };
            // "Not found" has no tags, so an invalidation of tags would miss it.
            let stored = value.is_some()
                && group.0.cache.store().insert(substitute_key(version).as_bytes(), value.clone(), meta)
                    == Inserted::Stored;
            Ok(FetchedValue {
                value,
                version: Some(version),
                load_start,
                fresh_until,
                source: Source::StandIn,
                stored,
                is_private: false,
            })
        };
        let fetched =
            self.0.cache.substitutes().run(&name, deadline, || load.in_current_span()).await.map_err(wait_error)??;
        Ok(Answer::from_flight(fetched, false, || self.now()))
    }
}

/// Returns the key that a substitute has in the store. A version belongs to one key (V1).
fn substitute_key(version: Version) -> String {
    format!("\0substitute\0{version}")
}

/// Has no retry hint, which would send the report to the next member.
fn unflushed_error() -> Error {
    let message = "the key may have an unflushed write that this release can't decode: try again once it is flushed";
    Error::new(ErrorKind::OwnerUnreachable, message)
}
