//! Splits oversized control messages into several requests.
//!
//! The core limits a batch by the size of its keys, values and tags, or, for flush marks, only by their count. Long
//! content types, validators and keys can therefore still make a batch too large for a frame.

use larder_core::{
    Error, ErrorKind, Version,
    behind::{RecordsCall, RecordsOp, RecordsReply},
    claim::{ControlCall, ControlReply},
    peer::PeerError,
};

use crate::grpc::limits::SLOTS_LEN_MAX;

/// Splits a call into two that have the same effect when sent in order. Returns `None` if it cannot be split.
pub(super) fn split_in_half(call: &ControlCall) -> Option<(ControlCall, ControlCall)> {
    match call {
        ControlCall::Push { term, group, entries } if entries.len() > 1 => {
            let (first, rest) = entries.split_at(entries.len() / 2);
            let part =
                |entries: &[_]| ControlCall::Push { term: *term, group: group.clone(), entries: entries.to_vec() };
            Some((part(first), part(rest)))
        }
        ControlCall::Records(RecordsCall { group, op: RecordsOp::Replicate { records, marks, horizon } })
            if records.len() + marks.len() > 1 =>
        {
            let half = (records.len() + marks.len()) / 2;
            let (records, marks) =
                (records.split_at(half.min(records.len())), marks.split_at(half.saturating_sub(records.len())));
            let part = |records: &[_], marks: &[_], horizon| {
                let op = RecordsOp::Replicate { records: records.to_vec(), marks: marks.to_vec(), horizon };
                ControlCall::Records(RecordsCall { group: group.clone(), op })
            };
            Some((part(records.0, marks.0, Version::ZERO), part(records.1, marks.1, *horizon)))
        }
        _ => None,
    }
}

/// Returns whether to send the second half, given the reply to the first.
pub(super) fn should_continue(reply: &ControlReply) -> bool {
    matches!(reply, ControlReply::Pushed { wants_more: true } | ControlReply::Records(RecordsReply::Done))
}

/// Adjusts an error from the second half to reflect that the first half was already applied.
pub(super) fn partial_failure(error: PeerError) -> PeerError {
    match error {
        PeerError::Remote(error) | PeerError::Unexplained(error) => PeerError::Remote(Error::new(
            ErrorKind::Indeterminate,
            format!("the request was only partly applied: {}", error.message()),
        )),
        PeerError::Unreachable { message, silent, .. } => PeerError::Unreachable { message, sent: true, silent },
        PeerError::TimedOut => PeerError::TimedOut,
    }
}

/// Returns the result for a call that is too large for a frame and cannot be split.
pub(super) fn oversized_result(call: &ControlCall) -> Result<ControlReply, PeerError> {
    if let ControlCall::Push { group, .. } = call {
        // Skip the entry so that the rest of the handoff can continue. The new owner will have to load it.
        tracing::warn!(%group, "skipping an entry in a handoff: with its metadata it exceeds {SLOTS_LEN_MAX} bytes");
        return Ok(ControlReply::Pushed { wants_more: true });
    }
    let message = format!("the slot message exceeds {SLOTS_LEN_MAX} bytes: use shorter content types");
    Err(PeerError::Remote(Error::new(ErrorKind::TooLarge, message)))
}
