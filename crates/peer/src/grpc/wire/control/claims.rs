//! Claims, their outcomes, and the state that moves with released slots.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Error, Key,
    claim::{
        ClaimResponse, ClaimWaiver, ControlReply, GUARDS_MAX, PastWrite, REMEMBERED_MAX, ReleasedState, SlotsClaim,
    },
    lock::CARRIED_LOCKS_MAX,
    peer::IDEMPOTENCY_KEY_LEN_MAX,
    placement::SlotSet,
};
use prost::Message;

use super::{
    fields::{
        encode_optional_slots, encode_optional_version, encode_slots, invalid, parse_counted, parse_optional_slots,
        parse_optional_version, parse_slots, parse_term,
    },
    locks,
};
use crate::grpc::{
    limits::CLAIM_ANSWERS_MAX,
    proto::{self, claim_response::Decision},
    wire::convert::{encode_version, millis, parse_version},
};

pub(super) fn encode_claim(claim: &SlotsClaim) -> proto::Claim {
    let SlotsClaim { term, last_active_term, redirected_by, is_polite, slots } = claim;
    proto::Claim {
        term: Some(encode_version(*term)),
        last_active_term: encode_optional_version(*last_active_term),
        redirected_by: redirected_by.as_ref().map(|(name, _)| name.to_string()).unwrap_or_default(),
        waiver: redirected_by.as_ref().map(|(_, waiver)| encode_waiver(*waiver)),
        is_polite: *is_polite,
        slots: encode_slots(slots),
    }
}

pub(super) fn parse_claim(claim: proto::Claim) -> Result<SlotsClaim, Error> {
    let proto::Claim { term, last_active_term, redirected_by, waiver, is_polite, slots } = claim;
    let redirected_by = match waiver {
        Some(waiver) if !redirected_by.is_empty() => Some((redirected_by.into(), parse_waiver(waiver))),
        None if redirected_by.is_empty() => None,
        _ => return Err(invalid("redirected_by and waiver must be set together")),
    };
    let last_active_term = parse_optional_version(last_active_term);
    Ok(SlotsClaim { term: parse_term(term)?, last_active_term, redirected_by, is_polite, slots: parse_slots(&slots)? })
}

pub(super) fn encode_claimed(responses: Vec<(SlotSet, ClaimResponse)>, released: &ReleasedState) -> proto::Claimed {
    let responses = responses.into_iter().take(CLAIM_ANSWERS_MAX).map(encode_claim_outcome).collect();
    proto::Claimed {
        responses: proto::ClaimResponses { responses }.encode_to_vec().into(),
        carried: encode_carried(released),
    }
}

pub(super) fn parse_claimed(claimed: proto::Claimed) -> Result<ControlReply, Error> {
    let proto::ClaimResponses { responses } = parse_counted(claimed.responses, CLAIM_ANSWERS_MAX)?;
    let responses = responses.into_iter().filter_map(|response| parse_claim_outcome(response).transpose());
    Ok(ControlReply::Claimed(responses.collect::<Result<_, Error>>()?, parse_carried(claimed.carried)?))
}

fn encode_claim_outcome((slots, response): (SlotSet, ClaimResponse)) -> proto::ClaimResponse {
    let outcome = match response {
        ClaimResponse::Released { was_active } => Decision::Released(proto::Released { was_active }),
        ClaimResponse::Refused { known, owner } => {
            let owner = owner.map(|owner| owner.to_string()).unwrap_or_default();
            Decision::Refused(proto::Refused { known: encode_optional_version(known), owner })
        }
        ClaimResponse::Redirect { at, waiver } => {
            Decision::Redirect(proto::Redirect { at: at.to_string(), waiver: Some(encode_waiver(waiver)) })
        }
    };
    proto::ClaimResponse { slots: encode_slots(&slots), decision: Some(outcome) }
}

/// Returns `Ok(None)` for an outcome that this version does not know.
fn parse_claim_outcome(response: proto::ClaimResponse) -> Result<Option<(SlotSet, ClaimResponse)>, Error> {
    let Some(outcome) = response.decision else { return Ok(None) };
    let outcome = match outcome {
        Decision::Released(released) => ClaimResponse::Released { was_active: released.was_active },
        Decision::Refused(proto::Refused { known, owner }) => {
            let owner = if owner.is_empty() { None } else { Some(owner.into()) };
            ClaimResponse::Refused { known: parse_optional_version(known), owner }
        }
        Decision::Redirect(proto::Redirect { at, waiver: Some(waiver) }) if !at.is_empty() => {
            ClaimResponse::Redirect { at: at.into(), waiver: parse_waiver(waiver) }
        }
        Decision::Redirect(_) => return Err(invalid("a claim redirect must set both at and waiver")),
    };
    Ok(Some((parse_slots(&response.slots)?, outcome)))
}

fn encode_carried(carried: &ReleasedState) -> Bytes {
    let ReleasedState {
        proven,
        proof_left,
        distrusted,
        leased,
        leases_left,
        guards,
        write_outcomes,
        locks,
        has_changes,
    } = carried;
    let group_key = |group: &Arc<str>, key: &Key| proto::GroupKey { group: group.to_string(), key: key.to_bytes() };
    let write_outcomes =
        write_outcomes.iter().map(|PastWrite { group, key, idempotency_key, version, fingerprint, age }| {
            proto::PastWrite {
                of: Some(group_key(group, key)),
                idempotency_key: idempotency_key.to_string(),
                version: version.map(encode_version),
                age_ms: millis(*age),
                fingerprint: *fingerprint,
            }
        });
    let carried = proto::ReleasedState {
        proven: encode_optional_slots(proven),
        proof_left_ms: millis(*proof_left),
        distrusted: encode_optional_slots(distrusted),
        has_changes: *has_changes,
        leased: encode_optional_slots(leased),
        leases_left_ms: millis(*leases_left),
        guards: guards.iter().map(|(group, key)| group_key(group, key)).collect(),
        write_outcomes: write_outcomes.collect(),
        locks: locks.as_ref().map(|carried| locks::encode_carried(carried).encode_to_vec().into()),
    };
    carried.encode_to_vec().into()
}

fn parse_carried(carried: Bytes) -> Result<ReleasedState, Error> {
    let carried: proto::ReleasedState = parse_counted(carried, GUARDS_MAX + REMEMBERED_MAX)?;
    let proto::ReleasedState {
        proven,
        proof_left_ms,
        distrusted,
        has_changes,
        leased,
        leases_left_ms,
        guards,
        write_outcomes,
        locks,
    } = carried;
    if guards.len() > GUARDS_MAX || write_outcomes.len() > REMEMBERED_MAX {
        return Err(invalid("released slots carry too many write guards or results"));
    }
    let group_key = |source: proto::GroupKey| Ok::<_, Error>((Arc::from(source.group), Key::copy_from(&source.key)?));
    let write_outcomes = write_outcomes.into_iter().map(|write| {
        let proto::PastWrite { of: source, idempotency_key, version, age_ms, fingerprint } = write;
        let (group, key) = group_key(source.ok_or_else(|| invalid("a write result has no key"))?)?;
        if idempotency_key.len() > IDEMPOTENCY_KEY_LEN_MAX {
            return Err(invalid("an idempotency key is too long"));
        }
        let (version, age) = (version.map(parse_version), Duration::from_millis(age_ms));
        Ok(PastWrite { group, key, idempotency_key: idempotency_key.into(), version, fingerprint, age })
    });
    Ok(ReleasedState {
        proven: parse_optional_slots(&proven)?,
        proof_left: Duration::from_millis(proof_left_ms),
        distrusted: parse_optional_slots(&distrusted)?,
        has_changes,
        leased: parse_optional_slots(&leased)?,
        leases_left: Duration::from_millis(leases_left_ms),
        guards: guards.into_iter().map(group_key).collect::<Result<_, Error>>()?,
        write_outcomes: write_outcomes.collect::<Result<_, Error>>()?,
        locks: locks.map(|locks| locks::parse_carried(parse_counted(locks, CARRIED_LOCKS_MAX)?)).transpose()?,
    })
}

fn encode_waiver(ClaimWaiver { until, last_active_term }: ClaimWaiver) -> proto::ClaimWaiver {
    proto::ClaimWaiver {
        until: encode_optional_version(until),
        last_active_term: encode_optional_version(last_active_term),
    }
}

fn parse_waiver(proto::ClaimWaiver { until, last_active_term }: proto::ClaimWaiver) -> ClaimWaiver {
    ClaimWaiver { until: parse_optional_version(until), last_active_term: parse_optional_version(last_active_term) }
}
