//! [`HttpWrite`]: a PUT or a DELETE of a key, on its way to the key's owner.

use std::{sync::Arc, time::Duration};

use larder_core::{
    ErrorKind, Group, Key, Outcome, PeerService, Version,
    group::WriteOptions,
    peer::{Condition, PeerWrite, WriteOp},
};
use tokio::time::{Instant, sleep};

use super::{
    api::time_remaining,
    conditions::{Precondition, VersionFilter},
    problem::Problem,
};

/// How often a write is tried that several versions allow. After each try but the last another write of the key came in between.
const ATTEMPTS_MAX: u32 = 8;

/// The pause after the first of them. It doubles, so that all take an eighth of a second: in that time other writes end, and so do loads of a
/// value that is past its ttl.
const INITIAL_BACKOFF: Duration = Duration::from_millis(1);

/// A write, all but what is written.
pub(super) struct HttpWrite<'a> {
    pub(super) peers: &'a dyn PeerService,
    pub(super) group: &'a Group,
    pub(super) key: Key,
    pub(super) precondition: Precondition,
    pub(super) idempotency_key: Option<Arc<str>>,
    pub(super) deadline: Instant,
    /// Another node took this one for the key's owner.
    pub(super) is_forwarded: bool,
}

impl HttpWrite<'_> {
    pub(super) async fn execute(self, op: WriteOp) -> Result<Option<Version>, Problem> {
        match &self.precondition {
            Precondition::Simple(condition) => Ok(self.write(op, *condition).await?),
            Precondition::Versions(versions) => self.write_if_allowed(op, versions).await,
        }
    }

    /// The owner judges one version, in one step with the write. So the key is read, and written if it still has the version that was found.
    async fn write_if_allowed(&self, op: WriteOp, versions: &VersionFilter) -> Result<Option<Version>, Problem> {
        if self.idempotency_key.is_some() && !versions.is_explicit_list() {
            let detail = "An Idempotency-Key goes with one If-Match that names versions, or with If-None-Match: *. What other conditions come to may \
                          change with each try: leave one of the two out.";
            return Err(Problem::bad_request(detail));
        }
        let mut backoff = INITIAL_BACKOFF;
        for _ in 0..ATTEMPTS_MAX {
            let found = self.group.get(self.key.as_bytes(), time_remaining(self.deadline)).await?;
            if matches!(found.outcome, Outcome::Stale { .. }) {
                // It is being loaded anew, and the owner goes by nothing older.
                sleep(backoff.min(time_remaining(self.deadline))).await;
                backoff *= 2;
                continue;
            }
            // Nodes that tell no versions take no writes either, and say so.
            let version = found.value.map(|_| found.version.unwrap_or(Version::ZERO));
            let is_allowed = versions.allows(version);
            if !is_allowed && self.idempotency_key.is_none() {
                return Err(version_mismatch());
            }
            let condition = match version {
                // The owner may know the write, and answers a repetition as it did the first. Else no value has this version.
                _ if !is_allowed => Condition::IfVersion(Version::ZERO),
                Some(version) => Condition::IfVersion(version),
                None => Condition::IfAbsent,
            };
            match self.write(op.clone(), condition).await {
                // What came of a write is remembered with its idempotency key: another try would come to the same.
                Err(error) if error.kind() == ErrorKind::VersionMismatch && self.idempotency_key.is_none() => {}
                written => return Ok(written?),
            }
            sleep(backoff.min(time_remaining(self.deadline))).await;
            backoff *= 2;
        }
        let detail = "Others write the key all the time, so that its version could not be compared: try again.";
        Err(Problem::new(ErrorKind::Overloaded, detail))
    }

    async fn write(&self, op: WriteOp, condition: Condition) -> Result<Option<Version>, larder_core::Error> {
        let (key, idempotency_key, deadline) = (self.key.clone(), self.idempotency_key.clone(), self.deadline);
        if self.is_forwarded {
            let group = self.group.name().clone();
            self.peers.write(PeerWrite { group, key, op, condition, idempotency_key, deadline }).await
        } else {
            let options = WriteOptions { condition, idempotency_key, timeout: time_remaining(deadline) };
            self.group.write(key.as_bytes(), op, options).await
        }
    }
}

fn version_mismatch() -> Problem {
    Problem::new(
        ErrorKind::VersionMismatch,
        "The key has another version than the condition allows: read it and try again.",
    )
}
