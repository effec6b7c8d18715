//! The message that asks a key's owner for an edit (P9).

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use tokio::time::Instant;

use super::{Condition, PeerWrite, WriteOp};
use crate::Key;

/// The maximum size of the results that an owner sends, in bytes. It is small, because a transport must deliver them
/// even if its buffers are full: the edit has taken effect.
pub(crate) const EDIT_RESULTS_LEN_MAX: usize = 64 * 1024;

/// The same for an edit of several keys, which its requester can't run instead. It fits into a transport's largest reply.
pub(crate) const JOINT_RESULTS_LEN_MAX: usize = 3 << 20;

/// An edit on its way to the key's owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EditCall {
    /// The key's group.
    pub group: Arc<str>,
    /// The key to edit.
    pub key: Key,
    /// The name of the editor that understands the steps.
    pub editor: Cow<'static, str>,
    /// The editor's input.
    pub steps: Bytes,
    /// The edit does not begin after this time (P8).
    pub deadline: Instant,
}

impl EditCall {
    pub(crate) fn to_write(&self, op: WriteOp, condition: Condition) -> PeerWrite {
        let (group, key, deadline) = (self.group.clone(), self.key.clone(), self.deadline);
        PeerWrite { group, key, op, condition, idempotency_key: None, deadline, trace: None }
    }
}
