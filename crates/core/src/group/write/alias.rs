//! Passes the writes of an [alias](crate::group::alias) on to its canonical key (G9).

use std::{pin::pin, sync::Arc};

use futures_util::future::{BoxFuture, try_join_all};
use tracing::Instrument;

use super::WritePath;
use crate::{
    Error, ErrorKind, Key, Version,
    group::{admission::AdmittedWrite, alias},
    message::{Condition, PeerWrite, WriteOp},
    ports::loader::KeySpelling,
    trace::{SpanHandle, within},
};

impl WritePath {
    /// Executes an admitted write of a key that may be an alias. It takes several steps, so it runs in its own task and
    /// finishes even if the caller cancels.
    pub(super) fn write_alias(
        self: &Arc<Self>,
        write: PeerWrite,
        admitted: AdmittedWrite,
    ) -> BoxFuture<'static, Result<Version, Error>> {
        let writes = self.clone();
        Box::pin(async move {
            let span = SpanHandle::current();
            let steps = async move { within(span.as_ref(), pin!(writes.run_alias_write(write, admitted))).await };
            tokio::spawn(steps.in_current_span()).await.unwrap_or_else(|_| {
                let message = "the write was interrupted: read the key to see whether it was applied";
                Err(Error::new(ErrorKind::Indeterminate, message))
            })
        })
    }

    async fn run_alias_write(self: &Arc<Self>, write: PeerWrite, admitted: AdmittedWrite) -> Result<Version, Error> {
        let spelling = self.origin.learn_spelling(&write.key).await;
        if matches!(write.op, WriteOp::Invalidate { .. }) {
            // The canonical key goes first, because gets of the alias turn to it once the alias has no entry.
            self.invalidate_canonical(&write).await?;
            return self.count_write(self.spawn_queued_write(write, admitted).await);
        }
        if let KeySpelling::Alias { canonical, is_stored } = spelling {
            // This waits for the alias's earlier writes, and drops an entry from before the key was an alias.
            self.spawn_queued_write(invalidation(&write, write.key.clone()), admitted).await?;
            // An unflushed write under the alias could be flushed after one under the canonical key, and undo it.
            if self.journal.newest_version(&write.key).is_none() {
                let op = match write.op {
                    WriteOp::Put { value, ttl }
                        if is_stored && (self.origin.writes_through() || self.cache.writes_behind()) =>
                    {
                        WriteOp::Put { value: alias::with_spelling(value, &write.key), ttl }
                    }
                    op => op,
                };
                let version = self.route_write(PeerWrite { key: canonical, op, ..write }).await?;
                return Ok(version.unwrap_or_else(|| self.cluster.next_version()));
            }
        }
        let written = self.count_write(self.spawn_queued_write(write.clone(), admitted).await);
        if written.as_ref().is_err_and(|error| error.kind() != ErrorKind::Indeterminate) {
            return written;
        }
        let invalidated = async {
            // A write-through has reached the origin, so the spelling is known by now.
            if !self.cache.writes_behind() && matches!(self.origin.spelling(&write.key), KeySpelling::Alias { .. }) {
                self.spawn_queued_write(invalidation(&write, write.key.clone()), admitted).await?;
            }
            self.invalidate_canonical(&write).await
        };
        match invalidated.await {
            Ok(()) => written,
            Err(error) => {
                let message =
                    format!("another spelling of the key may still have the older value: {}", error.message());
                Err(Error::new(ErrorKind::Indeterminate, message))
            }
        }
    }

    /// Invalidates the canonical spelling of the write's key, or all that may be.
    async fn invalidate_canonical(self: &Arc<Self>, write: &PeerWrite) -> Result<(), Error> {
        let spelling = self.origin.spelling(&write.key);
        let invalidations = spelling.candidates().iter().map(|key| self.route_write(invalidation(write, key.clone())));
        try_join_all(invalidations).await.map(drop)
    }
}

fn invalidation(write: &PeerWrite, key: Key) -> PeerWrite {
    let op = WriteOp::Invalidate { ends_guard: false };
    PeerWrite { key, op, condition: Condition::Always, idempotency_key: None, ..write.clone() }
}
