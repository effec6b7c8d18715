//! [`TracedWrite`]: a write on its way between the sender's task and the receiver's.

use larder_core::{peer::PeerWrite, trace::TraceHeaders};

/// A [`PeerWrite`] holds no `tracestate`, so a link takes it from the sender's scope and restores it for the receiver.
pub(crate) struct TracedWrite {
    pub(crate) write: PeerWrite,
    pub(crate) trace: Option<TraceHeaders>,
}

impl TracedWrite {
    pub(crate) fn in_current_trace(write: PeerWrite) -> Self {
        Self { trace: write.trace.map(TraceHeaders::with_current_state), write }
    }
}
