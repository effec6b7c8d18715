//! What is said about slots, in as many requests as it takes.
//!
//! The core fills a message by the lengths of keys and values. Content types and validators come on top, and with long ones a
//! message is too long for a frame.

use larder_core::{
    Error, ErrorKind, Version,
    behind::{RecordsCall, RecordsOp, RecordsReply},
    claim::{SlotCall, SlotReply},
    peer::PeerError,
};

use super::limits::SLOTS_LEN_MAX;

/// Two parts that mean the same when one is said after the other; `None` for what can't be divided.
pub(super) fn split_in_half(call: &SlotCall) -> Option<(SlotCall, SlotCall)> {
    match call {
        SlotCall::Push { term, group, entries } if entries.len() > 1 => {
            let (first, rest) = entries.split_at(entries.len() / 2);
            let part = |entries: &[_]| SlotCall::Push { term: *term, group: group.clone(), entries: entries.to_vec() };
            Some((part(first), part(rest)))
        }
        SlotCall::Records(RecordsCall { group, op: RecordsOp::Replicate { records, marks, horizon } })
            if records.len() > 1 =>
        {
            let (first, rest) = records.split_at(records.len() / 2);
            let part = |records: &[_], marks, horizon| {
                let about = RecordsOp::Replicate { records: records.to_vec(), marks, horizon };
                SlotCall::Records(RecordsCall { group: group.clone(), op: about })
            };
            Some((part(first, Vec::new(), Version::ZERO), part(rest, marks.clone(), *horizon)))
        }
        _ => None,
    }
}

/// Whether there is any use in saying the second part after this reply to the first.
pub(super) fn should_continue(reply: &SlotReply) -> bool {
    matches!(reply, SlotReply::Pushed { wants_more: true } | SlotReply::Records(RecordsReply::Done))
}

/// What an error of a later part means for the whole: some of it was done.
pub(super) fn partial_failure(error: PeerError) -> PeerError {
    match error {
        PeerError::Remote(error) | PeerError::Unexplained(error) => PeerError::Remote(Error::new(
            ErrorKind::Indeterminate,
            format!("only a part was taken: {}", error.message()),
        )),
        PeerError::Unreachable { message, silent, .. } => PeerError::Unreachable { message, sent: true, silent },
        PeerError::TimedOut => PeerError::TimedOut,
    }
}

/// The reply to something that no frame can carry.
pub(super) fn oversized_result(call: &SlotCall) -> Result<SlotReply, PeerError> {
    if let SlotCall::Push { group, .. } = call {
        // The others of its handoff are not to be held up by it. The new owner has to load it.
        tracing::warn!(%group, "an entry is not handed over: what is known of its value takes more than {SLOTS_LEN_MAX} bytes");
        return Ok(SlotReply::Pushed { wants_more: true });
    }
    let message =
        format!("what is said about slots takes more than {SLOTS_LEN_MAX} bytes: give values shorter content types");
    Err(PeerError::Remote(Error::new(ErrorKind::TooLarge, message)))
}
