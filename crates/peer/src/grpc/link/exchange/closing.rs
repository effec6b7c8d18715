//! What a node that is shutting down answers while it finishes slow requests.
//!
//! It has to read on and answer pings, or a peer would give up on its requests and load their keys again. It is also
//! still a member, so every invalidation of a tag or a group waits for it. It takes no other work, because the exchange
//! would then never end.

use std::task::Context;

use futures_util::{FutureExt, future::BoxFuture};
use larder_core::{Error, ErrorKind, peer::ReceiverRole};
use tokio::sync::watch;

use crate::grpc::{
    proto::{answer::Outcome, request::Op},
    wire::convert,
};

/// The message by which a requester recognizes a refusal, so it must not change.
const REFUSAL: &str = "the node is shutting down and has not run the request";

/// The work that a node finishes before it leaves. Its exchanges stay open until there is none.
#[derive(Clone, Default)]
pub struct UnfinishedWork(watch::Sender<()>);

impl UnfinishedWork {
    /// Counts as work until the result is dropped.
    #[must_use]
    pub fn hold(&self) -> watch::Receiver<()> {
        self.0.subscribe()
    }
}

/// How far an exchange has come with the node's shutdown.
pub(crate) enum Closing {
    /// The node is running. The future completes when it shuts down.
    Open(BoxFuture<'static, ()>, UnfinishedWork, watch::Receiver<()>),
    /// The exchange finishes its peer's requests, which count as work.
    Finishing(UnfinishedWork, #[expect(dead_code, reason = "it is held until it is dropped")] watch::Receiver<()>),
    /// The future completes when the rest of the node has no work left either.
    Waiting(BoxFuture<'static, ()>),
    Done,
}

impl Closing {
    pub(crate) fn new(shutdown: BoxFuture<'static, ()>, work: &UnfinishedWork) -> Self {
        Self::Open(shutdown, work.clone(), work.hold())
    }

    /// Moves on as far as possible. `is_idle` says that the exchange has no request left to finish.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>, is_idle: bool) {
        if let Self::Open(shutdown, work, held) = self
            && shutdown.poll_unpin(cx).is_ready()
        {
            *self = Self::Finishing(work.clone(), held.clone());
        }
        if let Self::Finishing(UnfinishedWork(work), _) = self
            && is_idle
        {
            let work = work.clone();
            *self = Self::Waiting(Box::pin(async move { work.closed().await }));
        }
        if let Self::Waiting(finished) = self
            && finished.poll_unpin(cx).is_ready()
        {
            *self = Self::Done;
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        !matches!(self, Self::Open(..))
    }
}

/// Returns the response to a request that arrives too late, or `None` if it still runs.
pub(super) fn refusal(op: &Op) -> Option<Outcome> {
    Some(match op {
        Op::Clock(_) | Op::Raise(_) | Op::Revoke(_) => return None,
        // An error would be final for a requester of an older build. This makes it ask another node. A new owner must
        // not get this response to a peek, because it would conclude that the key has no value.
        Op::Get(get) if !matches!(convert::parse_role(get), Some(ReceiverRole::Before(_))) => convert::not_held(),
        _ => convert::encode_error(&Error::new(ErrorKind::Draining, REFUSAL)),
    })
}

/// Returns whether `outcome` says that the request was not run, as if the node had been unreachable.
pub(crate) fn is_refusal(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Failed(failed) if failed.slug == ErrorKind::Draining.slug() && failed.message == REFUSAL)
}
