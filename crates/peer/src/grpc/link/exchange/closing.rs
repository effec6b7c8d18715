//! What a node that is shutting down answers while it finishes a peer's slow requests.
//!
//! It has to read on and answer pings, or the peer would give up on those requests and load their keys again. It takes
//! no new work, because the exchange would then never end.

use larder_core::{Error, ErrorKind, peer::ReceiverRole};

use crate::grpc::{
    proto::{answer::Outcome, request::Op},
    wire::convert,
};

/// The message by which a requester recognizes a refusal, so it must not change.
const REFUSAL: &str = "the node is shutting down and has not run the request";

/// Returns the response to a request that arrives too late.
pub(super) fn refusal(op: &Op) -> Outcome {
    match op {
        // An error would be final for a requester of an older build. This makes it ask another node. A new owner must
        // not get this response to a peek, because it would conclude that the key has no value.
        Op::Get(get) if !matches!(convert::parse_role(get), Some(ReceiverRole::Before(_))) => convert::not_held(),
        _ => convert::encode_error(&Error::new(ErrorKind::Draining, REFUSAL)),
    }
}

/// Returns whether `outcome` says that the request was not run, as if the node had been unreachable.
pub(crate) fn is_refusal(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Failed(failed) if failed.slug == ErrorKind::Draining.slug() && failed.message == REFUSAL)
}
