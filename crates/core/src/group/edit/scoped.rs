//! Edits that change nothing: reads of a part of a value (P9), and messages to a peer's editor.

use std::{slice, sync::Arc};

use bytes::Bytes;
use tokio::time::Instant;

use super::{EditPath, check_results_len};
use crate::{
    Error,
    cluster::{KeyRoute, Peer},
    group::{
        editor::{Draft, Editor},
        write::into_write_error,
    },
    message::{ControlCall, EDIT_RESULTS_LEN_MAX, EditCall},
    placement::Slot,
};

impl EditPath {
    pub(in crate::group) fn is_remote(&self, key: &[u8]) -> bool {
        let slot = Slot::of(self.cache.peer_name(), key);
        matches!(self.admission.locate_owner(slot, key), KeyRoute::Remote(_))
    }

    /// Returns `None` if the owner is this node, or has failed for any reason.
    pub(in crate::group) async fn read_at_owner(&self, call: EditCall) -> Option<Bytes> {
        let route = self.admission.locate_owner(self.cache.slot_of(&call.key), call.key.as_bytes());
        let KeyRoute::Remote(owner) = route else { return None };
        self.cluster.check_not_isolated().and(self.cache.check_sharding()).ok()?;
        self.send_once(&owner, call).await.ok()
    }

    pub(in crate::group) async fn send_once(&self, peer: &Arc<Peer>, call: EditCall) -> Result<Bytes, Error> {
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
