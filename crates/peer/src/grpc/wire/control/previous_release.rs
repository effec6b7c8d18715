//! Splits an oversized control message for a node of the previous release, which takes none in chunks.
//!
//! The core limits a batch by the size of its keys, values and tags, or, for flush marks, only by their count. Long
//! content types, validators and keys can therefore still make a batch too large for a frame.

use larder_core::{
    Error, ErrorKind, Version,
    behind::{RecordsCall, RecordsOp, RecordsReply},
    claim::{ControlCall, ControlReply},
    peer::PeerError,
};

use super::{ControlRequest, OutgoingControl, parse_reply};
use crate::grpc::{limits::SLOTS_LEN_MAX, proto::answer::Outcome};

/// Sends `call` in as many parts as it needs, in order.
pub(crate) async fn call_in_parts<F>(
    call: ControlCall,
    send: &impl Fn(OutgoingControl) -> F,
) -> Result<ControlReply, PeerError>
where
    F: Future<Output = Result<Box<Outcome>, PeerError>>,
{
    let request = ControlRequest::of(&call);
    if request.fits_into_frame() {
        return parse_reply(&call, *send(request.into_inline()).await?);
    }
    drop(request);
    let Some((first, rest)) = split_in_half(&call) else { return oversized_result(&call) };
    let reply = Box::pin(call_in_parts(first, send)).await?;
    if !matches!(reply, ControlReply::Pushed { .. } | ControlReply::Records(RecordsReply::Done)) {
        return Ok(reply);
    }
    let last_reply = Box::pin(call_in_parts(rest, send)).await.map_err(partial_failure)?;
    let is_declined = matches!(reply, ControlReply::Pushed { wants_more: false });
    Ok(if is_declined { reply } else { last_reply })
}

/// Splits a call into two that have the same effect when sent in order. Returns `None` if it cannot be split.
fn split_in_half(call: &ControlCall) -> Option<(ControlCall, ControlCall)> {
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

/// Adjusts an error from the second half to reflect that the first half was already applied.
fn partial_failure(error: PeerError) -> PeerError {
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
fn oversized_result(call: &ControlCall) -> Result<ControlReply, PeerError> {
    if let ControlCall::Push { group, .. } = call {
        // Skip the entry so that the rest of the handoff can continue. The new owner will have to load it.
        tracing::warn!(%group, "skipping an entry in a handoff: with its metadata it exceeds {SLOTS_LEN_MAX} bytes");
        return Ok(ControlReply::Pushed { wants_more: true });
    }
    let message = format!("the slot message exceeds {SLOTS_LEN_MAX} bytes: use shorter content types");
    Err(PeerError::Remote(Error::new(ErrorKind::TooLarge, message)))
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready, time::Duration};

    use larder_core::{
        KEY_LEN_MAX, Key, Value,
        behind::{Mark, RECORDS_MAX, RecordKey},
        claim::PushedEntry,
        peer::PeerMeta,
    };

    use super::{super::replies, *};

    #[tokio::test]
    async fn oversized_call_is_sent_in_parts_and_a_later_failure_is_indeterminate() {
        let key = |number| Key::new(format!("{number:0KEY_LEN_MAX$}")).unwrap();
        let marks = (0..RECORDS_MAX).map(|number| Mark::new(RecordKey::new("g", key(number)), Version::ZERO)).collect();
        let op = RecordsOp::Replicate { records: Vec::new(), marks, horizon: Version::ZERO };
        let call = ControlCall::Records(RecordsCall { group: "g".into(), op });
        let sent_count = Cell::new(0);
        let send = |_| {
            let is_first = sent_count.replace(sent_count.get() + 1) == 0;
            let full = PeerError::Remote(Error::new(ErrorKind::Overloaded, "the journal is full"));
            let done = replies::encode(ControlReply::Records(RecordsReply::Done));
            ready(if is_first { Ok(Box::new(done)) } else { Err(full) })
        };
        let error = call_in_parts(call, &send).await.unwrap_err();
        assert!(matches!(&error, PeerError::Remote(error) if error.kind() == ErrorKind::Indeterminate), "{error:?}");
        assert_eq!(sent_count.get(), 2);
    }

    #[tokio::test]
    async fn push_goes_on_after_a_declined_part_and_an_entry_that_fits_no_frame() {
        let entry = |type_len| PushedEntry {
            key: Key::new("k").unwrap(),
            value: Some(Value::from("v").with_content_type("t".repeat(type_len))),
            meta: PeerMeta {
                version: Version::ZERO,
                age: Duration::ZERO,
                ttl_left: None,
                load_start: Default::default(),
            },
            stale_for: Duration::ZERO,
            rank: None,
        };
        let entries = [SLOTS_LEN_MAX / 2, SLOTS_LEN_MAX, SLOTS_LEN_MAX / 2, SLOTS_LEN_MAX / 2].map(entry).into();
        let call = ControlCall::Push { term: Version::ZERO, group: "g".into(), entries };
        let sent_count = Cell::new(0);
        let send = |_| {
            let is_first = sent_count.replace(sent_count.get() + 1) == 0;
            ready(Ok(Box::new(replies::encode(ControlReply::Pushed { wants_more: !is_first }))))
        };
        let reply = call_in_parts(call, &send).await.unwrap();
        assert!(matches!(reply, ControlReply::Pushed { wants_more: false }), "{reply:?}");
        assert_eq!(sent_count.get(), 3);
    }
}
