//! Edits that change nothing: reads of a part of a value (P9), and messages to a peer's editor.

use std::{slice, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;

use super::{EditPath, check_results_len};
use crate::{
    Error, Key,
    cluster::{KeyRoute, Peer},
    group::{
        editor::{Draft, Editor},
        write::into_write_error,
    },
    message::{ControlCall, EDIT_RESULTS_LEN_MAX, EditCall},
    placement::Slot,
};

impl EditPath {
    /// Returns whether another node owns `key`.
    pub fn is_remote(&self, key: &[u8]) -> bool {
        let slot = Slot::of(self.cache.peer_name(), key);
        matches!(self.admission.locate_owner(slot, key), KeyRoute::Remote(_))
    }

    /// Has another node that owns `key` run steps whose scope is [`Read`](crate::internal::EditScope::Read), so that
    /// only their results travel. After `None`, the caller has to get the value, which also waits for a failover.
    pub async fn read_at_owner(&self, key: Key, editor: &'static str, steps: Bytes) -> Option<Bytes> {
        let deadline = Instant::now() + self.default_timeout / 2;
        let call = EditCall { group: self.cache.peer_name().clone(), key, editor: editor.into(), steps, deadline };
        let route = self.admission.locate_owner(self.cache.slot_of(&call.key), call.key.as_bytes());
        let KeyRoute::Remote(owner) = route else { return None };
        self.cluster.check_not_isolated().and(self.cache.check_sharding()).ok()?;
        self.send_once(&owner, call).await.ok()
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
        let call = EditCall { group: self.cache.peer_name().clone(), key, editor: editor.into(), steps, deadline };
        self.cluster.runtime().run(|| self.send_once(peer, call)).await
    }

    async fn send_once(&self, peer: &Arc<Peer>, call: EditCall) -> Result<Bytes, Error> {
        let deadline = call.deadline;
        peer.edit(self.cluster.control_message(ControlCall::Edit(call)), deadline).await.map_err(into_write_error)
    }

    /// Runs the editor on the answer to an ordinary get, so a read has the guarantees of a get and waits for no write.
    pub(super) async fn serve_read(&self, editor: &dyn Editor, call: &EditCall) -> Result<Bytes, Error> {
        let timeout = call.deadline.saturating_duration_since(Instant::now());
        let mut draft = Draft::of_answer(self.reads.get(call.key.as_bytes(), timeout).await?);
        let results = self.editors.run(editor, &call.steps, slice::from_mut(&mut draft)).await?;
        // The get has counted as the first read.
        for _ in 1..draft.uses.hits + draft.uses.misses {
            self.counters.count_read(call.key.as_bytes(), draft.value().is_some());
        }
        check_results_len(&results, EDIT_RESULTS_LEN_MAX)?;
        Ok(results)
    }
}
