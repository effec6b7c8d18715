//! Retries dead letters, the writes that an origin rejected permanently.

use std::time::Duration;

use larder_core::{Change, Error, Node, Version, behind::Record, group::WriteOptions, peer::WriteOp};

use crate::journal::{Journal, JournalError};

/// The outcome of retrying a dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retried {
    /// The write was accepted and the dead letter was removed. Contains the new version, if known.
    Written(Option<Version>),
    /// The write was skipped because it would overwrite this newer version of the key.
    Overtaken(Version),
    /// There is no such dead letter.
    Unknown,
}

/// Submits a dead letter to its key's owner as a new write, then removes the dead letter. The idempotency key is
/// omitted, because it would replay the response to the original write.
///
/// # Errors
///
/// Same as [`Group::write`](larder_core::Group::write). The dead letter is kept on error.
pub async fn retry_dead_letter(journal: &Journal, id: u64, node: &Node, timeout: Duration) -> Result<Retried, Error> {
    let Some(letter) = journal.dead_letter(id).await? else { return Ok(Retried::Unknown) };
    let Record { id: dead, change, ttl, .. } = letter.record;
    // Look at the records first, because a flush turns a record into a mark.
    let unflushed = journal.newest_version(&dead.place);
    let mark = journal.mark(dead.place.clone()).await?.map(|mark| mark.version);
    if let Some(newest) = mark.max(unflushed).filter(|newest| *newest > dead.version) {
        return Ok(Retried::Overtaken(newest));
    }
    let op = match change {
        Change::Put(value) => WriteOp::Put { value, ttl },
        Change::Delete => WriteOp::Delete,
    };
    let options = WriteOptions { timeout, ..WriteOptions::default() };
    let version = node.group(&dead.place.group)?.write(dead.place.key.as_bytes(), op, options).await?;
    match journal.drop_dead_letter(id).await {
        // A concurrent retry may already have removed the dead letter.
        Ok(()) | Err(JournalError::Invalid(_)) => Ok(Retried::Written(version)),
        Err(error) => Err(error.into()),
    }
}
