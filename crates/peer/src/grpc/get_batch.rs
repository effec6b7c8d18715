//! [`GetBatch`]: the questions of a frame, and [`IncomingGet`], which each of them is until it is answered.

use std::sync::Arc;

use larder_core::{Key, peer::ReceivedGet};
use tokio::time::Instant;

use super::{convert, proto::Get};

/// The questions of a frame.
#[derive(Default)]
pub(super) struct GetBatch {
    pub(super) requests: Vec<ReceivedGet>,
    /// What is known of each of them here, in the same order.
    pub(super) incoming: Vec<IncomingGet>,
}

/// A question, and where its answer goes. It is put to the node again if there is no room for the first answer.
pub(super) struct IncomingGet {
    pub(super) id: u64,
    /// The longest value that the asker takes.
    pub(super) value_len_max: usize,
    pub(super) request: ReceivedGet,
}

impl GetBatch {
    pub(super) fn with_capacity(count: usize) -> Self {
        Self { requests: Vec::with_capacity(count), incoming: Vec::with_capacity(count) }
    }

    /// `None`: this node does not know what it is asked as.
    pub(super) fn add(
        &mut self,
        id: u64,
        get: &Get,
        (requester, group): (&Arc<str>, &Arc<str>),
        key: Key,
        deadline: Instant,
    ) -> Option<()> {
        let role = convert::parse_role(get)?;
        let value_len_max = usize::try_from(get.value_len_max).unwrap_or(usize::MAX);
        let request = ReceivedGet { requester: Some(requester.clone()), group: group.clone(), key, role, deadline };
        self.requests.push(request.clone());
        self.incoming.push(IncomingGet { id, value_len_max, request });
        Some(())
    }
}
