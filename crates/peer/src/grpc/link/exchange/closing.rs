//! Decides how a node responds to its peers while it is shutting down and finishing slow requests.
//!
//! The node must keep reading and answering pings, or a peer would abandon its pending requests and load their keys
//! again. A draining node is also still a member, so it must answer invalidations and recoveries, which its own
//! requests may be waiting for. It rejects new requests for keys or locks, because otherwise the exchange would never
//! end.

use std::task::Context;

use futures_util::{FutureExt, future::BoxFuture};
use larder_core::{ErrorKind, internal::Refusal};
use tokio::sync::watch;

use crate::grpc::{
    proto::{answer::Outcome, request::Op},
    wire::{control, convert},
};

/// The requests that a node finishes before it leaves.
#[derive(Clone, Default)]
pub struct UnfinishedWork {
    /// Whether the node stays a member until the requests have ended. Each receiver counts as one request.
    stays_member: watch::Sender<bool>,
}

impl UnfinishedWork {
    /// Counts as a request until the result is dropped.
    #[must_use]
    pub fn hold(&self) -> watch::Receiver<bool> {
        self.stays_member.subscribe()
    }

    /// Makes the node answer control calls on all open exchanges until its last request has ended.
    ///
    /// This is only for a member that is listed with its incarnation. Otherwise it could answer in the name of its
    /// replacement, and peers would go on asking it for its keys.
    pub fn stay_member_meanwhile(&self) {
        self.stays_member.send_replace(true);
    }
}

/// How far an exchange has come with the node's shutdown.
pub(crate) struct Closing {
    work: UnfinishedWork,
    step: ClosingStep,
    /// Held until the exchange has finished its peer's requests.
    unfinished: Option<watch::Receiver<bool>>,
}

enum ClosingStep {
    /// The future completes when the node shuts down.
    Open(BoxFuture<'static, ()>),
    /// The future completes when the exchange need not stay open for the rest of the node.
    Finishing(BoxFuture<'static, ()>),
    Done,
}

impl Closing {
    pub(crate) fn new(shutdown: BoxFuture<'static, ()>, work: &UnfinishedWork) -> Self {
        Self { work: work.clone(), step: ClosingStep::Open(shutdown), unfinished: Some(work.hold()) }
    }

    /// Moves on as far as possible. `is_idle` says that the exchange has no request left to finish.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>, is_idle: bool) {
        if let ClosingStep::Open(shutdown) = &mut self.step
            && shutdown.poll_unpin(cx).is_ready()
        {
            let work = self.work.stays_member.clone();
            let finished = async move { work.closed().await }.boxed();
            self.step = if self.is_member() { ClosingStep::Finishing(finished) } else { ClosingStep::Done };
        }
        if let ClosingStep::Finishing(finished) = &mut self.step {
            if is_idle {
                self.unfinished = None;
            }
            if finished.poll_unpin(cx).is_ready() {
                self.step = ClosingStep::Done;
            }
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        !matches!(self.step, ClosingStep::Open(_))
    }

    /// Returns whether the exchange ends with its last request.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.step, ClosingStep::Done)
    }

    /// Returns the response to a request that arrives too late, or `None` if it runs.
    pub(super) fn refusal(&self, op: &Op) -> Option<Outcome> {
        // A message in chunks is judged once it has arrived.
        if !self.has_begun() || matches!(op, Op::Chunked(_)) {
            return None;
        }
        if self.is_member() && control::ignores_view(op) {
            return None;
        }
        if matches!(op, Op::Get(_)) {
            // "Not held" makes the requester ask another node.
            return Some(convert::not_held());
        }
        let message = "the node is shutting down and has not run the request";
        Some(convert::encode_error(&Refusal::ShuttingDown.error(ErrorKind::Draining, message)))
    }

    fn is_member(&self) -> bool {
        *self.work.stays_member.borrow()
    }
}
