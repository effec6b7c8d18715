//! Conversions between the core's slot calls (claims, handoff, leases and invalidation marks) and peer protocol
//! messages.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Error, ErrorKind, Key, Version,
    behind::RecordsCall,
    claim::{
        ClaimResponse, ClaimWaiver, GUARDS_MAX, MARKS_MAX, PUSH_ENTRIES_MAX, PUSH_VALUE_LEN_MAX, PastWrite,
        PushedEntry, REMEMBERED_MAX, ReleasedState, SlotCall, SlotReply, SlotsClaim,
    },
    lock::{CARRIED_LOCKS_MAX, LockCall, LockReply},
    peer::{IDEMPOTENCY_KEY_LEN_MAX, PeerMeta},
    placement::SlotSet,
    store::{Mark, Tag},
    version::HybridTime,
};
use prost::Message;

use super::{
    codec::count_fields,
    convert::{self, encode_version, millis, parse_version},
    limits::CLAIM_ANSWERS_MAX,
    lock_messages,
    proto::{self, answer::Outcome, claim_answer::Says, request::Op},
    record_messages,
};

/// Returns whether `encode_op` is a slot operation. These do not wait for a membership refresh, because a node must
/// release claimed slots even if it has not seen the claimer's view (C2).
pub(super) fn is_slot_op(op: Option<&Op>) -> bool {
    matches!(
        op,
        Some(
            Op::Claim(_)
                | Op::Push(_)
                | Op::Confirm(_)
                | Op::Recall(_)
                | Op::GiveBack(_)
                | Op::AskHeld(_)
                | Op::HandedOver(_)
                | Op::Revoke(_)
                | Op::Clock(_)
                | Op::Raise(_)
                | Op::Marks(_)
                | Op::KeepRecords(_)
                | Op::KeepPiece(_)
                | Op::TellRecords(_)
                | Op::TellPiece(_)
                | Op::ForgetRecords(_)
                | Op::TakeBackRecord(_)
                | Op::AskCopies(_)
        )
    )
}

/// Returns whether `encode_op` is a lock operation. Lock ownership depends on the view, so these wait for a membership
/// refresh if the sender's view is unknown (W1).
pub(super) fn is_lock_op(op: Option<&Op>) -> bool {
    matches!(op, Some(Op::AcquireLock(_) | Op::RenewLock(_) | Op::ReleaseLock(_)))
}

/// Encodes a slot call as the group, key and operation of a request.
pub(super) fn encode_op(call: &SlotCall) -> (Option<Arc<str>>, Option<Key>, Op) {
    let (group, op) = match call {
        SlotCall::Claim(claim) => (None, Op::Claim(encode_claim(claim))),
        SlotCall::Confirm { term, slots } => {
            (None, Op::Confirm(proto::Confirm { term: Some(encode_version(*term)), slots: slots.to_bytes().into() }))
        }
        SlotCall::Reconcile { served_your_slots: has_yours, is_starting: begins } => {
            (None, Op::Recall(proto::Recall { has_yours: *has_yours, begins: *begins }))
        }
        SlotCall::GiveBack { address, last_active_term: acted, slots } => {
            let (address, acted) = (address.to_string(), Some(encode_version(*acted)));
            (None, Op::GiveBack(proto::GiveBack { address, acted, slots: slots.to_bytes().into() }))
        }
        SlotCall::Held => (None, Op::AskHeld(proto::AskHeld {})),
        SlotCall::HandedOver { term, slots } => (
            None,
            Op::HandedOver(proto::HandedOver { term: Some(encode_version(*term)), slots: slots.to_bytes().into() }),
        ),
        SlotCall::Push { term, group, entries } => {
            let entries = proto::Entries { entries: entries.iter().map(encode_entry).collect() };
            let entries = entries.encode_to_vec().into();
            (Some(group), Op::Push(proto::Push { term: Some(encode_version(*term)), entries }))
        }
        SlotCall::Revoke { group, key } => {
            return (Some(group.clone()), Some(key.clone()), Op::Revoke(proto::Revoke {}));
        }
        SlotCall::Clock => (None, Op::Clock(proto::AskClock {})),
        // Lock names have the same length limit as keys, so the conversion cannot fail.
        SlotCall::Lock(call) => {
            return (None, Key::copy_from(call.name().as_bytes()).ok(), lock_messages::encode_op(call));
        }
        SlotCall::Raise { group, marks, to } => {
            let marks = marks.iter().map(|mark| mark_number(*mark)).collect();
            (Some(group), Op::Raise(proto::Raise { marks, to: to.to_bits() }))
        }
        SlotCall::Marks { group, marks } => (Some(group), Op::Marks(encode_marks(marks))),
        SlotCall::Records(call) => (Some(&call.group), record_messages::encode_op(call)),
        SlotCall::Copies { view, dropped } => {
            (None, Op::AskCopies(proto::AskCopies { view: *view, dropped: encode_optional_slots(dropped) }))
        }
    };
    (group.cloned(), None, op)
}

/// Parses a peer's slot call. Copies its data, so the result does not keep the frame in memory.
pub(super) fn parse_op(op: Op, group: Option<&Arc<str>>, key: &[u8]) -> Result<SlotCall, Error> {
    let require_group = || group.cloned().ok_or_else(|| invalid("the request has no group"));
    match op {
        Op::Claim(claim) => parse_claim(claim).map(SlotCall::Claim),
        Op::Confirm(confirm) => {
            Ok(SlotCall::Confirm { term: parse_term(confirm.term)?, slots: parse_slots(&confirm.slots)? })
        }
        Op::Recall(proto::Recall { has_yours, begins }) => {
            Ok(SlotCall::Reconcile { served_your_slots: has_yours, is_starting: begins })
        }
        Op::GiveBack(back) if back.address.is_empty() => Err(invalid("the sender's address is missing")),
        Op::GiveBack(back) => Ok(SlotCall::GiveBack {
            address: back.address.into(),
            last_active_term: parse_term(back.acted)?,
            slots: parse_slots(&back.slots)?,
        }),
        Op::AskHeld(_) => Ok(SlotCall::Held),
        Op::HandedOver(end) => {
            Ok(SlotCall::HandedOver { term: parse_term(end.term)?, slots: parse_slots(&end.slots)? })
        }
        Op::Push(push) => {
            let entries: proto::Entries = parse_counted(push.entries, PUSH_ENTRIES_MAX)?;
            let entries = entries.entries.into_iter().map(parse_entry).collect::<Result<Vec<_>, Error>>()?;
            if entries.len() > PUSH_ENTRIES_MAX {
                return Err(invalid("a push has too many entries"));
            }
            Ok(SlotCall::Push { term: parse_term(push.term)?, group: require_group()?, entries })
        }
        Op::Revoke(_) => Ok(SlotCall::Revoke { group: require_group()?, key: Key::copy_from(key)? }),
        Op::Clock(_) => Ok(SlotCall::Clock),
        Op::Raise(raise) => {
            if raise.marks.len() > MARKS_MAX {
                return Err(invalid("the request has too many marks"));
            }
            let marks = raise.marks.iter().map(|number| parse_mark(*number)).collect::<Result<_, Error>>()?;
            Ok(SlotCall::Raise { group: require_group()?, marks, to: HybridTime::from_bits(raise.to) })
        }
        Op::Marks(marks) => Ok(SlotCall::Marks { group: require_group()?, marks: parse_marks(&marks)? }),
        Op::AskCopies(ask) => Ok(SlotCall::Copies { view: ask.view, dropped: parse_optional_slots(&ask.dropped)? }),
        Op::AcquireLock(_) | Op::RenewLock(_) | Op::ReleaseLock(_) => {
            lock_messages::parse_op(op, key).map(SlotCall::Lock)
        }
        op => {
            let group = require_group()?;
            let about = record_messages::parse_op(op, &group).ok_or_else(|| invalid("expected a slot request"))??;
            Ok(SlotCall::Records(RecordsCall { group, op: about }))
        }
    }
}

/// Encodes this node's reply to a slot call.
pub(super) fn encode_outcome(reply: SlotReply) -> Outcome {
    match reply {
        SlotReply::Claimed(answers, carried) => {
            let answers = answers.into_iter().take(CLAIM_ANSWERS_MAX).map(encode_claim_outcome).collect();
            let carried = if carried == ReleasedState::default() { Bytes::new() } else { encode_carried(&carried) };
            Outcome::Claimed(proto::Claimed { answers: proto::Answers { answers }.encode_to_vec().into(), carried })
        }
        SlotReply::Confirmed => Outcome::Confirmed(proto::Confirmed {}),
        SlotReply::Reconciled { member_for, slots, claimed, earlier_locks, incarnation } => {
            let (member_for_ms, earlier_locks_ms) = (member_for.map(millis), earlier_locks.map(millis));
            let (slots, claimed) = (slots.to_bytes().into(), encode_optional_slots(&claimed));
            Outcome::Recalled(proto::Recalled { member_for_ms, slots, claimed, earlier_locks_ms, incarnation })
        }
        SlotReply::Pushed { wants_more } => Outcome::Pushed(proto::Pushed { wants_more }),
        SlotReply::Held { slots, in_transit } => Outcome::Held(proto::Held {
            slots: encode_optional_slots(&slots),
            in_transit: encode_optional_slots(&in_transit),
        }),
        SlotReply::Revoked => Outcome::Revoked(proto::Revoked {}),
        SlotReply::Clock { reading } => Outcome::Clock(proto::Clock { reading: reading.to_bits() }),
        SlotReply::Raised { known } => Outcome::Raised(proto::Raised { known: known.to_bits() }),
        SlotReply::Marks { marks } => Outcome::Marks(encode_marks(&marks)),
        SlotReply::Records(reply) => record_messages::encode_outcome(&reply),
        SlotReply::Copies { slots } => Outcome::Copies(proto::Copies { slots: encode_optional_slots(&slots) }),
        SlotReply::Lock(reply) => lock_messages::encode_outcome(reply),
    }
}

/// Parses a peer's reply to a slot call.
pub(super) fn parse_outcome(outcome: Outcome) -> Result<SlotReply, Error> {
    match outcome {
        Outcome::Claimed(claimed) => {
            let answers: proto::Answers = parse_counted(claimed.answers, CLAIM_ANSWERS_MAX)?;
            let parsed = answers.answers.into_iter().filter_map(|answer| parse_claim_outcome(answer).transpose());
            let parsed = parsed.collect::<Result<_, Error>>()?;
            Ok(SlotReply::Claimed(parsed, parse_carried(claimed.carried)?))
        }
        Outcome::Confirmed(_) => Ok(SlotReply::Confirmed),
        Outcome::Recalled(recalled) => {
            let member_for = recalled.member_for_ms.map(Duration::from_millis);
            let earlier_locks = recalled.earlier_locks_ms.map(Duration::from_millis);
            let (slots, incarnation) = (parse_slots(&recalled.slots)?, recalled.incarnation);
            let claimed = parse_optional_slots(&recalled.claimed)?;
            Ok(SlotReply::Reconciled { member_for, slots, claimed, earlier_locks, incarnation })
        }
        Outcome::Pushed(pushed) => Ok(SlotReply::Pushed { wants_more: pushed.wants_more }),
        Outcome::Held(held) => Ok(SlotReply::Held {
            slots: parse_optional_slots(&held.slots)?,
            in_transit: parse_optional_slots(&held.in_transit)?,
        }),
        Outcome::Revoked(_) => Ok(SlotReply::Revoked),
        Outcome::Clock(clock) => Ok(SlotReply::Clock { reading: HybridTime::from_bits(clock.reading) }),
        Outcome::Raised(raised) => Ok(SlotReply::Raised { known: HybridTime::from_bits(raised.known) }),
        Outcome::Marks(marks) => Ok(SlotReply::Marks { marks: parse_marks(&marks)? }),
        Outcome::Copies(copies) => Ok(SlotReply::Copies { slots: parse_optional_slots(&copies.slots)? }),
        Outcome::LockAcquired(_) | Outcome::LockRenewed(_) | Outcome::LockReleased(_) => {
            lock_messages::parse_outcome(&outcome).map(SlotReply::Lock)
        }
        outcome => {
            let reply = record_messages::parse_outcome(outcome);
            Ok(SlotReply::Records(reply.ok_or_else(|| invalid("expected a slot response"))??))
        }
    }
}

/// Returns whether `reply` has the type that `call` expects.
pub(super) fn is_matching_reply(call: &SlotCall, reply: &SlotReply) -> bool {
    matches!(
        (call, reply),
        (SlotCall::Claim(_), SlotReply::Claimed(..))
            | (SlotCall::Confirm { .. }, SlotReply::Confirmed)
            | (SlotCall::Reconcile { .. }, SlotReply::Reconciled { .. })
            | (SlotCall::GiveBack { .. } | SlotCall::HandedOver { .. }, SlotReply::Confirmed)
            | (SlotCall::Held, SlotReply::Held { .. })
            | (SlotCall::Push { .. }, SlotReply::Pushed { .. })
            | (SlotCall::Revoke { .. }, SlotReply::Revoked)
            | (SlotCall::Clock, SlotReply::Clock { .. })
            | (SlotCall::Raise { .. }, SlotReply::Raised { .. })
            | (SlotCall::Marks { .. }, SlotReply::Marks { .. })
            | (SlotCall::Records(_), SlotReply::Records(_))
            | (SlotCall::Copies { .. }, SlotReply::Copies { .. })
            | (SlotCall::Lock(LockCall::Acquire { .. }), SlotReply::Lock(LockReply::Acquired(_)))
            | (SlotCall::Lock(LockCall::Renew { .. }), SlotReply::Lock(LockReply::Renewed(_)))
            | (SlotCall::Lock(LockCall::Release { .. }), SlotReply::Lock(LockReply::Released(_)))
    )
}

fn encode_claim(claim: &SlotsClaim) -> proto::Claim {
    let SlotsClaim { term, last_active_term: acted, redirected_by: gave_up, is_polite, slots } = claim;
    proto::Claim {
        term: Some(encode_version(*term)),
        acted: encode_optional_version(*acted),
        sent_by: gave_up.as_ref().map(|(name, _)| name.to_string()).unwrap_or_default(),
        given_up: gave_up.as_ref().map(|(_, given_up)| encode_given_up(*given_up)),
        is_polite: *is_polite,
        slots: slots.to_bytes().into(),
    }
}

fn parse_claim(claim: proto::Claim) -> Result<SlotsClaim, Error> {
    let proto::Claim { term, acted, sent_by, given_up, is_polite, slots } = claim;
    let gave_up = match given_up {
        Some(given_up) if !sent_by.is_empty() => Some((sent_by.into(), parse_given_up(given_up))),
        None if sent_by.is_empty() => None,
        _ => return Err(invalid("sent_by and given_up must be set together")),
    };
    let acted = parse_optional_version(acted);
    Ok(SlotsClaim {
        term: parse_term(term)?,
        last_active_term: acted,
        redirected_by: gave_up,
        is_polite,
        slots: parse_slots(&slots)?,
    })
}

fn encode_entry(entry: &PushedEntry) -> proto::Entry {
    let PushedEntry { key, value, meta: PeerMeta { version: source, age, ttl_left, load_start } } = entry;
    let text = |text: Option<&str>| text.map(str::to_owned).unwrap_or_default();
    proto::Entry {
        key: key.to_bytes(),
        value: value.as_ref().map(larder_core::Value::to_bytes),
        content_type: text(value.as_ref().and_then(larder_core::Value::content_type)),
        validator: text(value.as_ref().and_then(larder_core::Value::validator)),
        version: Some(encode_version(*source)),
        age_ms: millis(*age),
        ttl_left_ms: ttl_left.map(millis),
        load_start: load_start.to_bits(),
        tags: value.as_ref().map(|value| convert::encode_tags(value.tags())).unwrap_or_default(),
        reuse: value.as_ref().and_then(convert::encode_reuse),
    }
}

fn parse_entry(entry: proto::Entry) -> Result<PushedEntry, Error> {
    let proto::Entry { key, value, content_type, validator, version, age_ms, ttl_left_ms, tags, reuse, load_start } =
        entry;
    let key = Key::copy_from(&key).map_err(|error| invalid(error.message()))?;
    if value.as_ref().is_some_and(|value| value.len() > PUSH_VALUE_LEN_MAX) {
        return Err(invalid("a pushed value is too long"));
    }
    let value = value.map(|bytes| {
        let value =
            convert::parse_value(Bytes::copy_from_slice(&bytes), content_type).with_tags(convert::parse_tags(&tags));
        let value = value.with_reuse(convert::parse_reuse(reuse));
        if validator.is_empty() { value } else { value.with_validator(validator) }
    });
    let version = parse_version(version.ok_or_else(|| invalid("a pushed entry has no version"))?);
    let meta = PeerMeta {
        version,
        age: Duration::from_millis(age_ms),
        ttl_left: ttl_left_ms.map(Duration::from_millis),
        load_start: HybridTime::from_bits(load_start),
    };
    Ok(PushedEntry { key, value, meta })
}

fn encode_claim_outcome((slots, answer): (SlotSet, ClaimResponse)) -> proto::ClaimAnswer {
    let outcome = match answer {
        ClaimResponse::Released { was_active: had } => Says::Released(proto::Released { had }),
        ClaimResponse::Refused { known, owner } => {
            let owner = owner.map(|owner| owner.to_string()).unwrap_or_default();
            Says::Refused(proto::Refused { known: encode_optional_version(known), owner })
        }
        ClaimResponse::Redirect { at, waiver: given_up } => {
            Says::Elsewhere(proto::Elsewhere { at: at.to_string(), given_up: Some(encode_given_up(given_up)) })
        }
    };
    proto::ClaimAnswer { slots: slots.to_bytes().into(), says: Some(outcome) }
}

/// Returns `Ok(None)` for an outcome that this version does not know.
fn parse_claim_outcome(answer: proto::ClaimAnswer) -> Result<Option<(SlotSet, ClaimResponse)>, Error> {
    let Some(outcome) = answer.says else { return Ok(None) };
    let outcome = match outcome {
        Says::Released(released) => ClaimResponse::Released { was_active: released.had },
        Says::Refused(proto::Refused { known, owner }) => {
            let owner = if owner.is_empty() { None } else { Some(owner.into()) };
            ClaimResponse::Refused { known: parse_optional_version(known), owner }
        }
        Says::Elsewhere(proto::Elsewhere { at, given_up: Some(given_up) }) if !at.is_empty() => {
            ClaimResponse::Redirect { at: at.into(), waiver: parse_given_up(given_up) }
        }
        Says::Elsewhere(_) => return Err(invalid("a claim redirect must set both at and given_up")),
    };
    Ok(Some((parse_slots(&answer.slots)?, outcome)))
}

/// Encodes an invalidation mark: 0 for the whole group, otherwise the tag number plus one.
fn mark_number(mark: Mark) -> u32 {
    match mark {
        Mark::All => 0,
        Mark::Tag(tag) => u32::from(tag.number()) + 1,
    }
}

fn parse_mark(number: u32) -> Result<Mark, Error> {
    let Some(tag) = number.checked_sub(1) else { return Ok(Mark::All) };
    let tag = u16::try_from(tag).ok().and_then(Tag::new).ok_or_else(|| invalid("there is no such mark"))?;
    Ok(Mark::Tag(tag))
}

fn encode_marks(marks: &[(Mark, HybridTime)]) -> proto::Marks {
    proto::Marks {
        marks: marks.iter().map(|(mark, _)| mark_number(*mark)).collect(),
        readings: marks.iter().map(|(_, reading)| reading.to_bits()).collect(),
    }
}

fn parse_marks(marks: &proto::Marks) -> Result<Vec<(Mark, HybridTime)>, Error> {
    let proto::Marks { marks, readings } = marks;
    if marks.len() != readings.len() || marks.len() > MARKS_MAX {
        return Err(invalid("too many marks, or not exactly one timestamp per mark"));
    }
    let marks = marks.iter().zip(readings);
    marks.map(|(mark, reading)| Ok((parse_mark(*mark)?, HybridTime::from_bits(*reading)))).collect()
}

fn encode_carried(carried: &ReleasedState) -> Bytes {
    let ReleasedState { proven: vouched, leased, leases_left, guards, write_outcomes: remembered, locks } = carried;
    let some_slots = |slots: &SlotSet| if slots.is_empty() { Bytes::new() } else { slots.to_bytes().into() };
    let group_key = |group: &Arc<str>, key: &Key| proto::GroupKey { group: group.to_string(), key: key.to_bytes() };
    let remembered =
        remembered.iter().map(|PastWrite { group, key, idempotency_key, version: result, fingerprint, age }| {
            proto::Remembered {
                of: Some(group_key(group, key)),
                idempotency_key: idempotency_key.to_string(),
                version: result.map(encode_version),
                age_ms: millis(*age),
                fingerprint: *fingerprint,
            }
        });
    let carried = proto::Carried {
        vouched: some_slots(vouched),
        leased: some_slots(leased),
        leases_left_ms: millis(*leases_left),
        guards: guards.iter().map(|(group, key)| group_key(group, key)).collect(),
        remembered: remembered.collect(),
        locks: locks.as_ref().map(|carried| lock_messages::encode_carried(carried).encode_to_vec().into()),
    };
    carried.encode_to_vec().into()
}

fn parse_carried(carried: Bytes) -> Result<ReleasedState, Error> {
    let carried: proto::Carried = parse_counted(carried, GUARDS_MAX + REMEMBERED_MAX)?;
    let proto::Carried { vouched, leased, leases_left_ms, guards, remembered, locks } = carried;
    let some_slots = |slots: &Bytes| if slots.is_empty() { Ok(SlotSet::default()) } else { parse_slots(slots) };
    if guards.len() > GUARDS_MAX || remembered.len() > REMEMBERED_MAX {
        return Err(invalid("released slots carry too many write guards or results"));
    }
    let group_key = |source: proto::GroupKey| Ok::<_, Error>((Arc::from(source.group), Key::copy_from(&source.key)?));
    let remembered = remembered.into_iter().map(|remembered| {
        let proto::Remembered { of: source, idempotency_key, version, age_ms, fingerprint } = remembered;
        let (group, key) = group_key(source.ok_or_else(|| invalid("a write result has no key"))?)?;
        if idempotency_key.len() > IDEMPOTENCY_KEY_LEN_MAX {
            return Err(invalid("an idempotency key is too long"));
        }
        let (result, age) = (version.map(parse_version), Duration::from_millis(age_ms));
        Ok(PastWrite { group, key, idempotency_key: idempotency_key.into(), version: result, fingerprint, age })
    });
    Ok(ReleasedState {
        proven: some_slots(&vouched)?,
        leased: some_slots(&leased)?,
        leases_left: Duration::from_millis(leases_left_ms),
        guards: guards.into_iter().map(group_key).collect::<Result<_, Error>>()?,
        write_outcomes: remembered.collect::<Result<_, Error>>()?,
        locks: locks.map(|locks| lock_messages::parse_carried(parse_counted(locks, CARRIED_LOCKS_MAX)?)).transpose()?,
    })
}

fn encode_given_up(ClaimWaiver { until, last_active_term: acted }: ClaimWaiver) -> proto::GivenUp {
    proto::GivenUp { until: encode_optional_version(until), acted: encode_optional_version(acted) }
}

fn parse_given_up(proto::GivenUp { until, acted }: proto::GivenUp) -> ClaimWaiver {
    ClaimWaiver { until: parse_optional_version(until), last_active_term: parse_optional_version(acted) }
}

/// Encodes a version, mapping [`Version::ZERO`] to an absent field.
fn encode_optional_version(source: Version) -> Option<proto::Version> {
    (source != Version::ZERO).then(|| encode_version(source))
}

fn parse_optional_version(version: Option<proto::Version>) -> Version {
    version.map_or(Version::ZERO, parse_version)
}

fn parse_term(term: Option<proto::Version>) -> Result<Version, Error> {
    term.map(parse_version).ok_or_else(|| invalid("the term is missing"))
}

pub(super) fn parse_slots(bytes: &[u8]) -> Result<SlotSet, Error> {
    SlotSet::from_bytes(bytes).ok_or_else(|| invalid("the slot bitmap has the wrong length"))
}

/// Encodes a set of slots that is usually empty, using zero bytes for the empty set.
fn encode_optional_slots(slots: &SlotSet) -> Bytes {
    if slots.is_empty() { Bytes::new() } else { slots.to_bytes().into() }
}

fn parse_optional_slots(bytes: &[u8]) -> Result<SlotSet, Error> {
    if bytes.is_empty() { Ok(SlotSet::default()) } else { parse_slots(bytes) }
}

/// Decodes a message with a list of up to `max` elements. The fields are counted first, because empty elements are
/// small on the wire but large in memory. Twice `max` fields are allowed, to leave room for fields from newer nodes.
pub(super) fn parse_counted<T: Message + Default>(list: Bytes, max: usize) -> Result<T, Error> {
    if count_fields(&list) > 2 * max {
        return Err(invalid("a list is too long"));
    }
    T::decode(list).map_err(|error| invalid(&error.to_string()))
}

pub(super) fn invalid(message: &str) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

#[cfg(test)]
mod tests {
    use larder_core::{Reuse, Value};

    use super::*;

    #[test]
    fn pushed_entry_keeps_its_caching_directives() {
        let directives = Reuse {
            no_store: true,
            clients_keep: Some(Duration::from_secs(60)),
            stale_while_revalidate: Some(Duration::ZERO),
            stale_if_error: Some(Duration::from_millis(1_500)),
        };
        let meta =
            PeerMeta { version: Version::ZERO, age: Duration::ZERO, ttl_left: None, load_start: Default::default() };
        for reuse in [directives, Reuse::default()] {
            let value = Some(Value::from("v").with_reuse(reuse));
            let sent = encode_entry(&PushedEntry { key: Key::new("k").unwrap(), value, meta });
            assert_eq!(sent.reuse.is_some(), reuse == directives, "default directives are omitted");
            assert_eq!(parse_entry(sent).unwrap().value.unwrap().reuse(), reuse);
        }
    }
}
