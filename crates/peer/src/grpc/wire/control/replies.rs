//! Converts the replies to control requests to and from protobuf.

use std::time::Duration;

use larder_core::{
    Error,
    behind::RecordsReply,
    changes::FeedStatus,
    claim::{ControlCall, ControlReply},
    lock::{Granted, LockCall, LockReply},
    version::HybridTime,
};

use super::{
    backups, claims, consent,
    fields::{encode_optional_slots, encode_slots, invalid, parse_optional_slots, parse_slots},
    locks, marks, members, records, scans,
};
use crate::grpc::{
    proto::{self, answer::Outcome},
    wire::convert::{encode_version, millis, millis_ceil, parse_version},
};

pub(super) fn encode(reply: ControlReply) -> Outcome {
    match reply {
        ControlReply::Claimed(responses, released) => Outcome::Claimed(claims::encode_claimed(responses, &released)),
        ControlReply::Confirmed => Outcome::Confirmed(proto::Confirmed {}),
        ControlReply::Reconciled { member_for, slots, claimed, earlier_locks, incarnation } => {
            let (member_for_ms, earlier_locks_ms) = (member_for.map(millis), earlier_locks.map(millis));
            let (slots, claimed) = (encode_slots(&slots), encode_optional_slots(&claimed));
            Outcome::Reconciled(proto::Reconciled { member_for_ms, slots, claimed, earlier_locks_ms, incarnation })
        }
        ControlReply::Held { slots, in_transit } => Outcome::Held(proto::Held {
            slots: encode_optional_slots(&slots),
            in_transit: encode_optional_slots(&in_transit),
        }),
        ControlReply::Pushed { wants_more } => Outcome::Pushed(proto::Pushed { wants_more }),
        ControlReply::Revoked => Outcome::Revoked(proto::Revoked {}),
        ControlReply::Clock { reading } => Outcome::Clock(proto::Clock { reading: reading.to_bits() }),
        ControlReply::Raised { known } => Outcome::Raised(proto::Raised { known: known.to_bits() }),
        ControlReply::Marks { marks, next_page } => Outcome::Marks(marks::encode(&marks, next_page)),
        ControlReply::Lock(LockReply::Acquired(granted)) => {
            let granted = granted.map(|Granted { fence, ttl }| proto::GrantedLock { fence, ttl_ms: millis(ttl) });
            Outcome::LockAcquired(proto::LockAcquired { granted })
        }
        ControlReply::Lock(LockReply::Renewed(ttl)) => {
            Outcome::LockRenewed(proto::LockRenewed { ttl_ms: ttl.map(millis) })
        }
        ControlReply::Lock(LockReply::Released(was_held)) => Outcome::LockReleased(proto::LockReleased { was_held }),
        ControlReply::Ticket(id) => Outcome::Ticket(proto::Ticket { id: id.map(encode_version) }),
        ControlReply::Vouched(testimony) => Outcome::Vouched(consent::encode_testimony(testimony)),
        ControlReply::Consent(reply) => Outcome::Consent(consent::encode(reply)),
        ControlReply::Edit(results) => Outcome::Edited(proto::Edited { results }),
        ControlReply::Scan(page) => Outcome::Scanned(scans::encode_page(page)),
        ControlReply::Roll(entries) => Outcome::Roll(members::encode_roll(&entries)),
        ControlReply::Feed(FeedStatus { is_candidate, lag }) => {
            Outcome::Feed(proto::Feed { is_candidate, lag_ms: lag.map(millis_ceil) })
        }
        ControlReply::Backup(reply) => backups::encode_reply(reply),
        ControlReply::BackupStatus(status) => Outcome::BackupStatus(backups::encode_status(status)),
        ControlReply::Journals(ids) => Outcome::Journals(members::encode_journals(&ids)),
        ControlReply::LockSlots(slots) => Outcome::LockSlots(proto::LockSlots { slots: encode_optional_slots(&slots) }),
        ControlReply::Watch(report) => Outcome::LockReport(locks::encode_report(&report)),
        ControlReply::Stopping { is_stopping, is_warming_up } => {
            Outcome::Stopping(proto::Stopping { is_stopping, is_warming_up })
        }
        ControlReply::Report(json) => Outcome::Report(proto::Report { json }),
        ControlReply::Records(RecordsReply::Done) => Outcome::RecordsDone(proto::RecordsDone {}),
        ControlReply::Records(RecordsReply::Page { records, marks, missing, horizon }) => {
            Outcome::RecordsPage(records::encode_page(&records, &marks, &missing, horizon))
        }
        ControlReply::Records(RecordsReply::Piece(data)) => Outcome::RecordPiece(proto::RecordPiece { data }),
        ControlReply::Replicas { slots } => Outcome::Replicas(proto::Replicas { slots: encode_optional_slots(&slots) }),
    }
}

/// Validates a reply, which must have the type that `call` expects.
pub(super) fn parse(call: &ControlCall, outcome: Outcome) -> Result<ControlReply, Error> {
    Ok(match (call, outcome) {
        (ControlCall::Claim(_), Outcome::Claimed(reply)) => claims::parse_claimed(reply)?,
        (
            ControlCall::Confirm { .. }
            | ControlCall::GiveBack { .. }
            | ControlCall::HandedOver { .. }
            | ControlCall::DropHotCopies { .. }
            | ControlCall::TookOver { .. },
            Outcome::Confirmed(_),
        ) => ControlReply::Confirmed,
        (ControlCall::Reconcile { .. }, Outcome::Reconciled(reply)) => ControlReply::Reconciled {
            member_for: reply.member_for_ms.map(Duration::from_millis),
            slots: parse_slots(&reply.slots)?,
            claimed: parse_optional_slots(&reply.claimed)?,
            earlier_locks: reply.earlier_locks_ms.map(Duration::from_millis),
            incarnation: reply.incarnation,
        },
        (ControlCall::Held, Outcome::Held(reply)) => ControlReply::Held {
            slots: parse_optional_slots(&reply.slots)?,
            in_transit: parse_optional_slots(&reply.in_transit)?,
        },
        (ControlCall::Push { .. } | ControlCall::PushPiece { .. }, Outcome::Pushed(reply)) => {
            ControlReply::Pushed { wants_more: reply.wants_more }
        }
        (ControlCall::Revoke { .. }, Outcome::Revoked(_)) => ControlReply::Revoked,
        (ControlCall::Clock, Outcome::Clock(reply)) => {
            ControlReply::Clock { reading: HybridTime::from_bits(reply.reading) }
        }
        (ControlCall::Raise { .. }, Outcome::Raised(reply)) => {
            ControlReply::Raised { known: HybridTime::from_bits(reply.known) }
        }
        (ControlCall::Marks { .. }, Outcome::Marks(reply)) => {
            ControlReply::Marks { marks: marks::parse(&reply)?, next_page: marks::parse_page(&reply)? }
        }
        (ControlCall::Lock(LockCall::Acquire { .. }), Outcome::LockAcquired(reply)) => {
            ControlReply::Lock(LockReply::Acquired(reply.granted.map(locks::parse_granted).transpose()?))
        }
        (ControlCall::Lock(LockCall::Renew { .. }), Outcome::LockRenewed(reply)) => {
            ControlReply::Lock(LockReply::Renewed(reply.ttl_ms.map(locks::parse_ttl).transpose()?))
        }
        (ControlCall::Lock(LockCall::Release { .. }), Outcome::LockReleased(reply)) => {
            ControlReply::Lock(LockReply::Released(reply.was_held))
        }
        (ControlCall::Ticket(_), Outcome::Ticket(reply)) => ControlReply::Ticket(reply.id.map(parse_version)),
        (ControlCall::Vouch { .. }, Outcome::Vouched(reply)) => ControlReply::Vouched(consent::parse_testimony(reply)?),
        (ControlCall::TakeOver { .. }, Outcome::Consent(reply)) => ControlReply::Consent(consent::parse(reply)?),
        (ControlCall::Edit(_), Outcome::Edited(reply)) => ControlReply::Edit(reply.results),
        (ControlCall::Scan(_), Outcome::Scanned(reply)) => ControlReply::Scan(scans::parse_page(reply)?),
        (ControlCall::Roll(_), Outcome::Roll(reply)) => ControlReply::Roll(members::parse_roll(reply)?),
        (ControlCall::Feed { .. }, Outcome::Feed(proto::Feed { is_candidate, lag_ms })) => {
            ControlReply::Feed(FeedStatus { is_candidate, lag: lag_ms.map(Duration::from_millis) })
        }
        (ControlCall::Backup { op, .. }, outcome) => ControlReply::Backup(backups::parse_reply(op, outcome)?),
        (ControlCall::BackupStatus, Outcome::BackupStatus(status)) => {
            ControlReply::BackupStatus(backups::parse_status(status))
        }
        (ControlCall::Journals, Outcome::Journals(reply)) => ControlReply::Journals(members::parse_journals(reply)?),
        (ControlCall::LockSlots, Outcome::LockSlots(reply)) => {
            ControlReply::LockSlots(parse_optional_slots(&reply.slots)?)
        }
        (ControlCall::Watch(_), Outcome::LockReport(reply)) => {
            ControlReply::Watch(Box::new(locks::parse_report(reply)?))
        }
        (ControlCall::Stopping, Outcome::Stopping(proto::Stopping { is_stopping, is_warming_up })) => {
            ControlReply::Stopping { is_stopping, is_warming_up }
        }
        (ControlCall::Report(_), Outcome::Report(reply)) => ControlReply::Report(reply.json),
        (ControlCall::Records(_), Outcome::RecordsDone(_)) => ControlReply::Records(RecordsReply::Done),
        (ControlCall::Records(_), Outcome::RecordsPage(reply)) => {
            let (records, marks, missing, horizon) = records::parse_records(reply.records, &reply.group.into())?;
            ControlReply::Records(RecordsReply::Page { records, marks, missing, horizon })
        }
        (ControlCall::Records(_), Outcome::RecordPiece(reply)) => {
            ControlReply::Records(RecordsReply::Piece(records::parse_piece(reply.data)?))
        }
        (ControlCall::Replicas { .. }, Outcome::Replicas(reply)) => {
            ControlReply::Replicas { slots: parse_optional_slots(&reply.slots)? }
        }
        _ => return Err(invalid("the response does not match the request")),
    })
}
