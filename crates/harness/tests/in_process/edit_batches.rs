//! Helpers for the tests of batches of edits (P11).

use bytes::Bytes;
use futures_util::FutureExt;
use larder_core::internal::{BatchOwner, Draft, EditOrder, EditOutcome, LocalEdit};

use crate::*;

/// `None` stands for an edit that was skipped.
type PlainOutcome<R> = Option<Result<R, ErrorKind>>;

/// Replaces a key's value.
pub(crate) struct Replace<'a> {
    pub(crate) key: &'a str,
    pub(crate) value: &'static str,
    /// By how much the edit advances the paused time.
    pub(crate) run_time: Duration,
}

impl<'a> Replace<'a> {
    pub(crate) fn new(key: &'a str, value: &'static str) -> Self {
        Self { key, value, run_time: Duration::ZERO }
    }
}

impl LocalEdit for Replace<'_> {
    fn key(&self) -> &[u8] {
        self.key.as_bytes()
    }

    fn apply(&mut self, draft: &mut Draft) -> Result<(), Error> {
        // This moves the clock in its first poll.
        advance(self.run_time).now_or_never();
        draft.put(self.value.into());
        Ok(())
    }
}

pub(crate) async fn replace_here(group: &Group, edits: &mut [Replace<'_>]) -> Vec<PlainOutcome<()>> {
    group.edits().edit_here(edits, EditOrder::Any, TIMEOUT).await.into_iter().map(to_plain).collect()
}

/// Sends keys with their steps to the first key's owner, which is another node.
pub(crate) async fn edit_at_owner(
    group: &Group,
    editor: &'static str,
    edits: &[(&str, &[u8])],
    order: EditOrder,
    timeout: Duration,
) -> Vec<PlainOutcome<Bytes>> {
    let owner = group.edits().batch_owner(edits[0].0.as_bytes());
    let Some(BatchOwner::Peer(owner)) = owner else { panic!("the key is local") };
    let edits = edits.iter().map(|(key, steps)| (key.as_bytes(), |buffer: &mut Vec<u8>| buffer.extend(*steps)));
    group.edits().edit_at_peer((&owner, editor), edits, order, timeout).await.into_iter().map(to_plain).collect()
}

fn to_plain<R>(outcome: EditOutcome<R>) -> PlainOutcome<R> {
    match outcome {
        EditOutcome::Done(results) => Some(Ok(results)),
        EditOutcome::Failed(error) => Some(Err(error.kind())),
        EditOutcome::Skipped => None,
    }
}
