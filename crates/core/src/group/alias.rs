//! Keys that the origin takes for another spelling of a *canonical* key, such as a UUID in capitals (G9).
//!
//! Two entries for one row would have different owners, and a write would reach only one of them. So only the canonical
//! key is cached. The owner of an *alias* passes its gets and writes on to the canonical key.
//!
//! The node that first receives a request does not translate it. All requests in one spelling must meet at one owner,
//! because that owner may run an older release, or have unflushed writes under the alias.

use std::{fmt::Write, pin::pin, time::Duration};

use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::Instant;
use tracing::Instrument;

use super::{
    FlightResult, Group,
    admission::{AdmittedWrite, PendingLoad},
    answer::FetchedValue,
};
use crate::{
    Change, Error, ErrorKind, Key, Update, Value, Version,
    message::{Condition, PeerWrite, WriteOp},
    ports::loader::KeySpelling,
    trace::{SpanHandle, within},
};

/// Ends the media type of a put, followed by the writer's spelling of the key in hexadecimal. As a parameter, it passes
/// through every link and journal format.
const SPELLING_MARK: &str = ";larder-key=";

/// Precedes that mark if the put has no media type.
const NO_MEDIA_TYPE: &str = "application/octet-stream;larder=none";

/// Follows that mark on the way to the canonical key's owner, with the put's ttl in milliseconds, or nothing for none.
/// The put itself then has a ttl of zero, so an older release, which would serve the marks, does not cache it.
const TTL_MARK: &str = ";larder-ttl=";

/// Serves a load from the canonical key. Returns `None` if the key has to be loaded as it is spelled.
pub(super) fn load<'a>(group: &'a Group, load: &'a PendingLoad) -> BoxFuture<'a, Option<FlightResult>> {
    Box::pin(async move {
        let KeySpelling::Alias { canonical, .. } = group.0.origin.learn_spelling(&load.key).await else { return None };
        // A write of the canonical key does not detach this flight, so later callers must not share its result.
        load.leader().seal();
        let deadline = load.leader().deadline().unwrap_or_else(Instant::now);
        let answer = match group.lookup_local(canonical.as_bytes()) {
            Some(answer) => Ok(answer),
            None => group.fetch_with_reroute(canonical.as_bytes(), None, deadline).await,
        };
        Some(answer.map_or_else(FlightResult::Failed, |answer| {
            FlightResult::Fetched(FetchedValue::from_answer(answer, group.now()))
        }))
    })
}

/// Executes an admitted write of a key that may be an alias. It takes several steps, so it runs in its own task and
/// finishes even if the caller cancels.
pub(super) fn write(
    group: Group,
    write: PeerWrite,
    admitted: AdmittedWrite,
) -> BoxFuture<'static, Result<Version, Error>> {
    Box::pin(async move {
        let span = SpanHandle::current();
        let steps = async move { within(span.as_ref(), pin!(run_write(&group, write, admitted))).await };
        tokio::spawn(steps.in_current_span()).await.unwrap_or_else(|_| {
            let message = "the write was interrupted: read the key to see whether it was applied";
            Err(Error::new(ErrorKind::Indeterminate, message))
        })
    })
}

async fn run_write(group: &Group, write: PeerWrite, admitted: AdmittedWrite) -> Result<Version, Error> {
    let spelling = group.0.origin.learn_spelling(&write.key).await;
    if matches!(write.op, WriteOp::Invalidate { .. }) {
        // The canonical key goes first, because gets of the alias turn to it once the alias has no entry.
        invalidate_canonical(group, &write).await?;
        return group.count_write(group.spawn_queued_write(write, admitted).await);
    }
    if let KeySpelling::Alias { canonical, is_stored } = spelling {
        // This waits for the alias's earlier writes, and drops an entry that an older release has handed over.
        group.spawn_queued_write(invalidation(&write, write.key.clone()), admitted).await?;
        // An unflushed write under the alias could be flushed after one under the canonical key, and undo it.
        if group.0.journal.newest_version(&write.key).is_none() {
            let op = match write.op {
                WriteOp::Put { value, ttl } if is_stored && (group.writes_through() || group.writes_behind()) => {
                    marked_put(value, ttl, &write.key)
                }
                op => op,
            };
            let version = group.route_write(PeerWrite { key: canonical, op, ..write }).await?;
            return Ok(version.unwrap_or_else(|| group.0.cluster.next_version()));
        }
    }
    let written = group.count_write(group.spawn_queued_write(write.clone(), admitted).await);
    if written.as_ref().is_err_and(|error| error.kind() != ErrorKind::Indeterminate) {
        return written;
    }
    let invalidated = async {
        // A write-through has reached the origin, so the spelling is known by now.
        if !group.writes_behind() && matches!(group.0.origin.spelling(&write.key), KeySpelling::Alias { .. }) {
            group.spawn_queued_write(invalidation(&write, write.key.clone()), admitted).await?;
        }
        invalidate_canonical(group, &write).await
    };
    match invalidated.await {
        Ok(()) => written,
        Err(error) => {
            let message = format!("another spelling of the key may still have the older value: {}", error.message());
            Err(Error::new(ErrorKind::Indeterminate, message))
        }
    }
}

/// Invalidates the canonical spelling of the write's key, or all that may be.
async fn invalidate_canonical(group: &Group, write: &PeerWrite) -> Result<(), Error> {
    let spelling = group.0.origin.spelling(&write.key);
    let invalidations = spelling.candidates().iter().map(|key| group.route_write(invalidation(write, key.clone())));
    try_join_all(invalidations).await.map(drop)
}

fn invalidation(write: &PeerWrite, key: Key) -> PeerWrite {
    let op = WriteOp::Invalidate { ends_guard: false };
    PeerWrite { key, op, condition: Condition::Always, idempotency_key: None, ..write.clone() }
}

fn marked_put(value: Value, ttl: Option<Duration>, key: &Key) -> WriteOp {
    let mut marked = [value.marked_content_type().unwrap_or(NO_MEDIA_TYPE), SPELLING_MARK].concat();
    for byte in key.as_bytes() {
        // Writing to a string cannot fail.
        let _ = write!(marked, "{byte:02x}");
    }
    let ms = ttl.map(|ttl| ttl.as_nanos().div_ceil(1_000_000).min(u64::MAX.into()).to_string()).unwrap_or_default();
    WriteOp::Put { value: value.with_content_type([&marked, TTL_MARK, &ms].concat()), ttl: Some(Duration::ZERO) }
}

/// Gives a put that has been passed on its own ttl again.
pub(super) fn restore_ttl(op: &mut WriteOp) {
    if let WriteOp::Put { value, ttl: ttl @ Some(Duration::ZERO) } = op
        && let Some((marked, ms)) = value.marked_content_type().and_then(|marked| marked.rsplit_once(TTL_MARK))
    {
        *ttl = ms.parse().ok().map(Duration::from_millis);
        *value = value.clone().with_content_type(marked);
    }
}

/// Returns a put's value as its writer sent it, and the writer's spelling of the key if it has been passed on.
pub(super) fn take_spelling(value: Value) -> (Value, Option<Key>) {
    let Some((media_type, hex)) = value.marked_content_type().and_then(|marked| marked.rsplit_once(SPELLING_MARK))
    else {
        return (value, None);
    };
    // An older release has kept the ttl's mark in its record.
    let hex = hex.split_once(TTL_MARK).map_or(hex, |(hex, _)| hex);
    let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
    let key = bytes.collect::<Option<Vec<u8>>>().and_then(|bytes| Key::new(bytes).ok());
    let media_type = (media_type != NO_MEDIA_TYPE).then(|| Box::from(media_type));
    (value.with_optional_content_type(media_type), key)
}

/// Returns `op` as the cache should apply it.
pub(super) fn without_spelling(op: &WriteOp) -> WriteOp {
    match op {
        WriteOp::Put { value, ttl } => WriteOp::Put { value: take_spelling(value.clone()).0, ttl: *ttl },
        op => op.clone(),
    }
}

/// Gives an update the writer's spelling of its key, so that the origin stores a new row under that.
pub(super) fn as_spelled(group: &Group, update: Update) -> Update {
    let Change::Put(value) = update.change else { return update };
    let (value, spelled) = take_spelling(value);
    // A client can send any media type, and must not reach another row that way.
    let spelled = spelled.filter(|spelled| group.0.origin.spelling(spelled).candidates().contains(&update.key));
    Update { key: spelled.unwrap_or(update.key), change: Change::Put(value), ..update }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_owner_that_knows_the_marks_caches_a_put_that_is_passed_on() {
        let (key, put) = (Key::new("Ada").unwrap(), Value::from("v").with_content_type("text/plain"));
        for own_ttl in [None, Some(Duration::ZERO), Some(Duration::from_millis(1_500))] {
            let mut op = marked_put(put.clone(), own_ttl, &key);
            for expected in [Some(Duration::ZERO), own_ttl] {
                let WriteOp::Put { value, ttl } = op.clone() else { panic!("{op:?}") };
                let (value, spelled) = take_spelling(value);
                assert_eq!((ttl, value.content_type(), spelled), (expected, Some("text/plain"), Some(key.clone())));
                restore_ttl(&mut op);
            }
        }
    }
}
