//! Every reply to a control request, to and from its protocol form.

use std::time::Duration;

use larder_core::{
    Error,
    behind::RecordsReply,
    changes::FeedStatus,
    claim::{SlotCall, SlotReply},
    lock::{Granted, LockCall, LockReply},
    version::HybridTime,
};

use super::{
    claims, consent,
    fields::{encode_optional_slots, encode_slots, invalid, parse_optional_slots, parse_slots},
    locks, marks, members, records, scans,
};
use crate::grpc::{
    proto::{self, answer::Outcome},
    wire::convert::{encode_version, millis, millis_ceil, parse_version},
};

pub(super) fn encode(reply: SlotReply) -> Outcome {
    match reply {
        SlotReply::Claimed(responses, released) => Outcome::Claimed(claims::encode_claimed(responses, &released)),
        SlotReply::Confirmed => Outcome::Confirmed(proto::Confirmed {}),
        SlotReply::Reconciled { member_for, slots, claimed, earlier_locks, incarnation } => {
            let (member_for_ms, earlier_locks_ms) = (member_for.map(millis), earlier_locks.map(millis));
            let (slots, claimed) = (encode_slots(&slots), encode_optional_slots(&claimed));
            Outcome::Reconciled(proto::Reconciled { member_for_ms, slots, claimed, earlier_locks_ms, incarnation })
        }
        SlotReply::Held { slots, in_transit } => Outcome::Held(proto::Held {
            slots: encode_optional_slots(&slots),
            in_transit: encode_optional_slots(&in_transit),
        }),
        SlotReply::Pushed { wants_more } => Outcome::Pushed(proto::Pushed { wants_more }),
        SlotReply::Revoked => Outcome::Revoked(proto::Revoked {}),
        SlotReply::Clock { reading } => Outcome::Clock(proto::Clock { reading: reading.to_bits() }),
        SlotReply::Raised { known } => Outcome::Raised(proto::Raised { known: known.to_bits() }),
        SlotReply::Marks { marks, next_page } => Outcome::Marks(marks::encode(&marks, next_page)),
        SlotReply::Lock(LockReply::Acquired(granted)) => {
            let granted = granted.map(|Granted { fence, ttl }| proto::GrantedLock { fence, ttl_ms: millis(ttl) });
            Outcome::LockAcquired(proto::LockAcquired { granted })
        }
        SlotReply::Lock(LockReply::Renewed(ttl)) => {
            Outcome::LockRenewed(proto::LockRenewed { ttl_ms: ttl.map(millis) })
        }
        SlotReply::Lock(LockReply::Released(was_held)) => Outcome::LockReleased(proto::LockReleased { was_held }),
        SlotReply::Ticket(id) => Outcome::Ticket(proto::Ticket { id: id.map(encode_version) }),
        SlotReply::Vouched(testimony) => Outcome::Vouched(consent::encode_testimony(testimony)),
        SlotReply::Consent(reply) => Outcome::Consent(consent::encode(reply)),
        SlotReply::Edit(results) => Outcome::Edited(proto::Edited { results }),
        SlotReply::Scan(page) => Outcome::Scanned(scans::encode_page(page)),
        SlotReply::Roll(entries) => Outcome::Roll(members::encode_roll(&entries)),
        SlotReply::Feed(FeedStatus { is_candidate, lag }) => {
            Outcome::Feed(proto::Feed { is_candidate, lag_ms: lag.map(millis_ceil) })
        }
        SlotReply::Journals(ids) => Outcome::Journals(members::encode_journals(&ids)),
        SlotReply::LockSlots(slots) => Outcome::LockSlots(proto::LockSlots { slots: encode_optional_slots(&slots) }),
        SlotReply::Stopping { is_stopping, is_warming_up } => {
            Outcome::Stopping(proto::Stopping { is_stopping, is_warming_up })
        }
        SlotReply::Report(json) => Outcome::Report(proto::Report { json }),
        SlotReply::Records(RecordsReply::Done) => Outcome::RecordsDone(proto::RecordsDone {}),
        SlotReply::Records(RecordsReply::Page { records, marks, missing, horizon }) => {
            Outcome::RecordsPage(records::encode_page(&records, &marks, &missing, horizon))
        }
        SlotReply::Records(RecordsReply::Piece(data)) => Outcome::RecordPiece(proto::RecordPiece { data }),
        SlotReply::Copies { slots } => Outcome::Copies(proto::Copies { slots: encode_optional_slots(&slots) }),
    }
}

/// Validates a reply, which must have the type that `call` expects.
pub(super) fn parse(call: &SlotCall, outcome: Outcome) -> Result<SlotReply, Error> {
    Ok(match (call, outcome) {
        (SlotCall::Claim(_), Outcome::Claimed(reply)) => claims::parse_claimed(reply)?,
        (
            SlotCall::Confirm { .. }
            | SlotCall::GiveBack { .. }
            | SlotCall::HandedOver { .. }
            | SlotCall::TookOver { .. },
            Outcome::Confirmed(_),
        ) => SlotReply::Confirmed,
        (SlotCall::Reconcile { .. }, Outcome::Reconciled(reply)) => SlotReply::Reconciled {
            member_for: reply.member_for_ms.map(Duration::from_millis),
            slots: parse_slots(&reply.slots)?,
            claimed: parse_optional_slots(&reply.claimed)?,
            earlier_locks: reply.earlier_locks_ms.map(Duration::from_millis),
            incarnation: reply.incarnation,
        },
        (SlotCall::Held, Outcome::Held(reply)) => SlotReply::Held {
            slots: parse_optional_slots(&reply.slots)?,
            in_transit: parse_optional_slots(&reply.in_transit)?,
        },
        (SlotCall::Push { .. } | SlotCall::PushPiece { .. }, Outcome::Pushed(reply)) => {
            SlotReply::Pushed { wants_more: reply.wants_more }
        }
        (SlotCall::Revoke { .. }, Outcome::Revoked(_)) => SlotReply::Revoked,
        (SlotCall::Clock, Outcome::Clock(reply)) => SlotReply::Clock { reading: HybridTime::from_bits(reply.reading) },
        (SlotCall::Raise { .. }, Outcome::Raised(reply)) => {
            SlotReply::Raised { known: HybridTime::from_bits(reply.known) }
        }
        (SlotCall::Marks { .. }, Outcome::Marks(reply)) => {
            SlotReply::Marks { marks: marks::parse(&reply)?, next_page: marks::parse_page(&reply)? }
        }
        (SlotCall::Lock(LockCall::Acquire { .. }), Outcome::LockAcquired(reply)) => {
            SlotReply::Lock(LockReply::Acquired(reply.granted.map(locks::parse_granted).transpose()?))
        }
        (SlotCall::Lock(LockCall::Renew { .. }), Outcome::LockRenewed(reply)) => {
            SlotReply::Lock(LockReply::Renewed(reply.ttl_ms.map(locks::parse_ttl).transpose()?))
        }
        (SlotCall::Lock(LockCall::Release { .. }), Outcome::LockReleased(reply)) => {
            SlotReply::Lock(LockReply::Released(reply.was_held))
        }
        (SlotCall::Ticket(_), Outcome::Ticket(reply)) => SlotReply::Ticket(reply.id.map(parse_version)),
        (SlotCall::Vouch { .. }, Outcome::Vouched(reply)) => SlotReply::Vouched(consent::parse_testimony(reply)?),
        (SlotCall::TakeOver { .. }, Outcome::Consent(reply)) => SlotReply::Consent(consent::parse(reply)?),
        (SlotCall::Edit(_), Outcome::Edited(reply)) => SlotReply::Edit(reply.results),
        (SlotCall::Scan(_), Outcome::Scanned(reply)) => SlotReply::Scan(scans::parse_page(reply)?),
        (SlotCall::Roll(_), Outcome::Roll(reply)) => SlotReply::Roll(members::parse_roll(reply)?),
        (SlotCall::Feed { .. }, Outcome::Feed(proto::Feed { is_candidate, lag_ms })) => {
            SlotReply::Feed(FeedStatus { is_candidate, lag: lag_ms.map(Duration::from_millis) })
        }
        (SlotCall::Journals, Outcome::Journals(reply)) => SlotReply::Journals(members::parse_journals(reply)?),
        (SlotCall::LockSlots, Outcome::LockSlots(reply)) => SlotReply::LockSlots(parse_optional_slots(&reply.slots)?),
        (SlotCall::Stopping, Outcome::Stopping(proto::Stopping { is_stopping, is_warming_up })) => {
            SlotReply::Stopping { is_stopping, is_warming_up }
        }
        (SlotCall::Report(_), Outcome::Report(reply)) => SlotReply::Report(reply.json),
        (SlotCall::Records(_), Outcome::RecordsDone(_)) => SlotReply::Records(RecordsReply::Done),
        (SlotCall::Records(_), Outcome::RecordsPage(reply)) => {
            let (records, marks, missing, horizon) = records::parse_records(reply.records, &reply.group.into())?;
            SlotReply::Records(RecordsReply::Page { records, marks, missing, horizon })
        }
        (SlotCall::Records(_), Outcome::RecordPiece(reply)) => {
            SlotReply::Records(RecordsReply::Piece(records::parse_piece(reply.data)?))
        }
        (SlotCall::Copies { .. }, Outcome::Copies(reply)) => {
            SlotReply::Copies { slots: parse_optional_slots(&reply.slots)? }
        }
        _ => return Err(invalid("the response does not match the request")),
    })
}
