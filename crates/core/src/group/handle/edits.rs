//! The methods of [`Group`] with which the ports and the caching layer run their editors.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;

use super::Group;
use crate::{
    Error, Key,
    cluster::Peer,
    group::edit::{BatchOwner, EditOrder, EditOutcome, EditOutcomes, LocalEdit},
    message::EditCall,
};

#[doc(hidden)]
impl Group {
    /// Returns the node that owns `key`, if the key can be edited in a batch.
    #[must_use]
    pub fn batch_owner(&self, key: &[u8]) -> Option<BatchOwner> {
        self.0.paths.edits.batch_owner(key)
    }

    /// Runs as many of `edits` as fit into one batch, and at least one. Their keys should be this node's.
    pub async fn edit_here(&self, edits: &mut [impl LocalEdit], order: EditOrder, timeout: Duration) -> EditOutcomes {
        self.0.paths.edits.edit_here(edits, order, timeout).await
    }

    /// Runs all of `edits` in one step, or none. They are skipped unless their keys are distinct, and this node has
    /// the whole group and nothing to wait for.
    pub async fn edit_all_here(&self, edits: &mut [impl LocalEdit], timeout: Duration) -> EditOutcome {
        self.0.paths.edits.edit_all_here(edits, timeout).await
    }

    /// Sends as many of `edits` as fit into one request, for an owner and an editor. Each is a key and a function that
    /// writes its steps.
    pub async fn edit_at_peer<'k>(
        &self,
        target: (&Arc<Peer>, &'static str),
        edits: impl Iterator<Item = (&'k [u8], impl FnOnce(&mut Vec<u8>))>,
        order: EditOrder,
        timeout: Duration,
    ) -> EditOutcomes<Bytes> {
        self.0.parts.cluster.runtime().run(|| self.0.paths.edits.edit_at_peer(target, edits, order, timeout)).await
    }

    /// Has `peer` run steps whose scope is [`Node`](crate::internal::EditScope::Node). It need not own `key`.
    ///
    /// # Errors
    ///
    /// If the peer fails or doesn't answer in time.
    pub async fn call_editor_at(
        &self,
        (peer, editor): (&Arc<Peer>, &'static str),
        (key, steps): (Key, Bytes),
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        let deadline = Instant::now() + timeout;
        let call = EditCall { group: self.peer_name().clone(), key, editor: editor.into(), steps, deadline };
        self.0.parts.cluster.runtime().run(|| self.0.paths.edits.send_once(peer, call)).await
    }

    /// Has another node that owns `key` run steps whose scope is [`Read`](crate::internal::EditScope::Read), so that
    /// only their results travel. After `None`, the caller has to get the value, which also waits for a failover.
    pub async fn read_at_owner(&self, key: Key, editor: &'static str, steps: Bytes) -> Option<Bytes> {
        let deadline = Instant::now() + self.default_timeout() / 2;
        let call = EditCall { group: self.peer_name().clone(), key, editor: editor.into(), steps, deadline };
        self.0.paths.edits.read_at_owner(call).await
    }
}
