//! Decides how a node responds to its peers while it is shutting down and finishing slow requests.
//!
//! The node must keep reading and answering pings, or a peer would abandon its pending requests and load their keys
//! again. A draining node is also still a member, so it must answer invalidations and recoveries, which its own
//! requests may be waiting for. It rejects new requests for keys or locks, because otherwise the exchange would never
//! end.

use std::task::Context;

use futures_util::{FutureExt, future::BoxFuture};
use larder_core::{Error, ErrorKind, peer::ReceiverRole};
use tokio::sync::watch;

use crate::grpc::{
    proto::{answer::Outcome, request::Op},
    wire::{control, convert},
};

/// The message by which a requester recognizes a refusal, so it must not change.
const REFUSAL: &str = "the node is shutting down and has not run the request";

/// The requests that a node finishes before it leaves.
#[derive(Clone, Default)]
pub struct UnfinishedWork(watch::Sender<bool>);

impl UnfinishedWork {
    /// Counts as a request until the result is dropped.
    #[must_use]
    pub fn hold(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }

    /// Makes the node answer control calls on all open exchanges until its last request has ended.
    ///
    /// This is only for a member that is listed with its incarnation. Otherwise it could answer in the name of its
    /// replacement, and peers would go on asking it for its keys.
    pub fn stay_member_meanwhile(&self) {
        self.0.send_replace(true);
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
            let work = self.work.0.clone();
            let finished = async move { work.closed().await }.boxed();
            self.step = if self.is_member() { ClosingStep::Finishing(finished) } else { ClosingStep::Done };
        }
        if let ClosingStep::Finishing(finished) = &mut self.step {
            self.unfinished.take_if(|_| is_idle);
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
        Some(match op {
            _ if !self.has_begun() => return None,
            _ if self.is_member() && control::ignores_view(op) => return None,
            // An error would be final for a requester of an older build. This makes it ask another node. A new owner
            // must not get this response to a peek, because it would conclude that the key has no value.
            Op::Get(get) if !matches!(convert::parse_role(get), Some(ReceiverRole::Before(_))) => convert::not_held(),
            _ => convert::encode_error(&Error::new(ErrorKind::Draining, REFUSAL)),
        })
    }

    fn is_member(&self) -> bool {
        *self.work.0.borrow()
    }
}

/// Returns whether `outcome` says that the request was not run, as if the node had been unreachable.
pub(crate) fn is_refusal(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Failed(failed) if failed.slug == ErrorKind::Draining.slug() && failed.message == REFUSAL)
}
