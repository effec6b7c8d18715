//! Collects the get requests of an incoming frame so that the node can look them up together.

use std::sync::Arc;

use larder_core::{Key, peer::ReceivedGet, trace::TraceHeaders};
use tokio::time::Instant;

use crate::grpc::{proto::Get, wire::convert};

/// The get requests received in one frame.
#[derive(Default)]
pub(super) struct GetBatch {
    pub(super) requests: Vec<ReceivedGet>,
    /// The state needed to respond to each request, in the same order.
    pub(super) incoming: Vec<IncomingGet>,
    /// The senders' spans in the same order, up to the last traced request. Usually empty.
    pub(super) traces: Vec<Option<TraceHeaders>>,
}

/// A get from a peer that is waiting for its response. The request is retained so that it can be run again if the
/// response does not fit in the send buffer.
pub(super) struct IncomingGet {
    pub(super) id: u64,
    /// The largest value that the requester accepts, in bytes.
    pub(super) value_len_max: usize,
    pub(super) request: ReceivedGet,
}

impl GetBatch {
    pub(super) fn with_capacity(count: usize) -> Self {
        Self { requests: Vec::with_capacity(count), incoming: Vec::with_capacity(count), traces: Vec::new() }
    }

    /// Sets the parent span of the get that was added last.
    pub(super) fn trace_last(&mut self, trace: TraceHeaders) {
        self.traces.resize(self.requests.len().saturating_sub(1), None);
        self.traces.push(Some(trace));
    }

    /// Adds a get to the batch. Returns `None` if its role is unknown.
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
        let request =
            ReceivedGet { asker: Some(requester.clone()), group: group.clone(), key, asked_as: role, deadline };
        self.requests.push(request.clone());
        self.incoming.push(IncomingGet { id, value_len_max, request });
        Some(())
    }
}
