//! [`HttpWrite`]: sends a PUT or DELETE to the key's owner and evaluates its HTTP preconditions.

use std::{sync::Arc, time::Duration};

use larder_core::{
    ErrorKind, Group, Key, Outcome, PeerService, Version,
    group::WriteOptions,
    peer::{Condition, PeerWrite, WriteOp},
    trace::TraceContext,
};
use tokio::time::{Instant, sleep};

use super::fill::{self, PresentedTicket};
use crate::http_api::{
    api::time_remaining,
    problem::Problem,
    request_headers::{Precondition, VersionFilter},
};

/// The maximum number of attempts for a write whose precondition allows several versions. An attempt fails if another
/// write changes the key first.
const ATTEMPTS_MAX: u32 = 8;

/// The backoff after the first attempt. It doubles, so the attempts span about 125 ms: enough for competing writes and
/// reloads of an expired value to finish.
const INITIAL_BACKOFF: Duration = Duration::from_millis(1);

/// The parameters of a write, without the operation itself.
pub(crate) struct HttpWrite<'a> {
    pub(crate) peers: &'a dyn PeerService,
    pub(crate) group: &'a Group,
    pub(crate) key: Key,
    pub(crate) precondition: Precondition,
    /// The fill ticket that the precondition stands for, if any.
    pub(crate) ticket: Option<PresentedTicket>,
    pub(crate) idempotency_key: Option<Arc<str>>,
    pub(crate) deadline: Instant,
    /// Whether a peer forwarded this write because it considers this node the key's owner.
    pub(crate) is_forwarded: bool,
}

impl HttpWrite<'_> {
    pub(crate) async fn execute(self, op: WriteOp) -> Result<Option<Version>, Problem> {
        match &self.precondition {
            Precondition::Simple(condition) => match self.write(op, *condition).await {
                Err(error) if self.ticket.is_some() && error.kind() == ErrorKind::VersionMismatch => {
                    Err(fill::closed_ticket())
                }
                written => Ok(written?),
            },
            Precondition::Versions(versions) => self.write_if_allowed(op, versions).await,
        }
    }

    /// Reads the key, checks its version against `versions`, then writes with compare-and-set. The owner can only
    /// compare a single version atomically with a write.
    async fn write_if_allowed(&self, op: WriteOp, versions: &VersionFilter) -> Result<Option<Version>, Problem> {
        if self.idempotency_key.is_some() && !versions.is_explicit_list() {
            let detail = "An Idempotency-Key requires one If-Match that lists versions, or If-None-Match: *. Other conditions may \
             evaluate differently on each retry: remove the Idempotency-Key or the condition.";
            return Err(Problem::bad_request(detail));
        }
        let mut backoff = INITIAL_BACKOFF;
        for _ in 0..ATTEMPTS_MAX {
            let found = self.group.get(self.key.as_bytes(), time_remaining(self.deadline)).await?;
            if matches!(found.outcome, Outcome::Stale { .. }) {
                // The value is being reloaded, and the owner won't compare against a stale version.
                sleep(backoff.min(time_remaining(self.deadline))).await;
                backoff *= 2;
                continue;
            }
            // Peers that report no version don't support writes either, and return an error.
            let version = found.value.map(|_| found.version.unwrap_or(Version::ZERO));
            let is_allowed = versions.allows(version);
            if !is_allowed && self.idempotency_key.is_none() {
                return Err(version_mismatch());
            }
            let condition = match version {
                // If this is a retry, the owner replays the original response. Otherwise the write fails, because no
                // value has version zero.
                _ if !is_allowed => Condition::IfVersion(Version::ZERO),
                Some(version) => Condition::IfVersion(version),
                None => Condition::IfAbsent,
            };
            match self.write(op.clone(), condition).await {
                // Retry only without an idempotency key. With one, the owner would replay the same mismatch.
                Err(error) if error.kind() == ErrorKind::VersionMismatch && self.idempotency_key.is_none() => {}
                written => return Ok(written?),
            }
            sleep(backoff.min(time_remaining(self.deadline))).await;
            backoff *= 2;
        }
        let detail = "The version could not be compared because the key kept changing: try again.";
        Err(Problem::new(ErrorKind::Overloaded, detail))
    }

    async fn write(&self, op: WriteOp, condition: Condition) -> Result<Option<Version>, larder_core::Error> {
        let (key, idempotency_key, deadline) = (self.key.clone(), self.idempotency_key.clone(), self.deadline);
        if self.is_forwarded {
            let (group, trace) = (self.group.name().clone(), TraceContext::current());
            self.peers.write(PeerWrite { group, key, op, condition, idempotency_key, deadline, trace }).await
        } else {
            let options = WriteOptions { condition, idempotency_key, timeout: time_remaining(deadline) };
            self.group.write(key.as_bytes(), op, options).await
        }
    }
}

fn version_mismatch() -> Problem {
    Problem::new(ErrorKind::VersionMismatch, "The key's version does not match the condition: read it and try again.")
}
