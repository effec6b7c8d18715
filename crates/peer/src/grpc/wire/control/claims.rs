//! Claims, their outcomes, and the state that moves with released slots.

use std::sync::Arc;

use larder_core::{
    Error, Key, Version,
    claim::{ClaimResponse, ClaimWaiver, GUARDS_MAX, PastWrite, REMEMBERED_MAX, ReleasedState, SlotsClaim},
    lock::CARRIED_LOCKS_MAX,
    peer::IDEMPOTENCY_KEY_LEN_MAX,
    placement::SlotSet,
};

use super::{
    fields::{
        AtMost, Counted, Millis, Required, RequiredText, Slots, SlotsOrEmpty, Text, TextOrNone, VersionOrZero, invalid,
    },
    mapping::{Format, message, oneof},
};
use crate::grpc::{
    limits::CLAIM_ANSWERS_MAX,
    proto::{self, claim_response::Decision},
    wire::convert::{encode_version, parse_version},
};

impl Format for proto::Claim {
    type Core = SlotsClaim;
    type Wire = Self;

    fn encode(SlotsClaim { term, last_active_term, redirected_by, is_polite, slots }: &SlotsClaim) -> Self {
        Self {
            term: Required::<Version>::encode(term),
            last_active_term: VersionOrZero::encode(last_active_term),
            redirected_by: redirected_by.as_ref().map(|(name, _)| name.to_string()).unwrap_or_default(),
            waiver: redirected_by.as_ref().map(|(_, waiver)| proto::ClaimWaiver::encode(waiver)),
            is_polite: *is_polite,
            slots: Slots::encode(slots),
        }
    }

    fn parse(claim: Self) -> Result<SlotsClaim, Error> {
        let Self { term, last_active_term, redirected_by, waiver, is_polite, slots } = claim;
        let redirected_by = match (TextOrNone::parse(redirected_by)?, waiver) {
            (Some(name), Some(waiver)) => Some((name, proto::ClaimWaiver::parse(waiver)?)),
            (None, None) => None,
            _ => return Err(invalid("redirected_by and waiver must be set together")),
        };
        Ok(SlotsClaim {
            term: Required::<Version>::parse(term)?,
            last_active_term: VersionOrZero::parse(last_active_term)?,
            redirected_by,
            is_polite,
            slots: Slots::parse(slots)?,
        })
    }
}

message! { ClaimWaiver <=> ClaimWaiver { until: VersionOrZero, last_active_term: VersionOrZero } }

impl Format for proto::ClaimResponses {
    type Core = Vec<(SlotSet, ClaimResponse)>;
    type Wire = Self;

    fn encode(responses: &Self::Core) -> Self {
        let responses = responses.iter().take(CLAIM_ANSWERS_MAX).map(|(slots, response)| proto::ClaimResponse {
            slots: Slots::encode(slots),
            decision: Some(encode_decision(response)),
        });
        Self { responses: responses.collect() }
    }

    fn parse(list: Self) -> Result<Self::Core, Error> {
        let mut responses = Vec::new();
        for proto::ClaimResponse { slots, decision } in list.responses {
            // A decision that this version does not know is absent.
            if let Some(decision) = decision {
                responses.push((Slots::parse(slots)?, parse_decision(decision)?));
            }
        }
        Ok(responses)
    }
}

oneof! {
    ClaimResponse <=> Decision {
        Released { was_active } <=> Released { was_active: bool };
        Refused { known, owner } <=> Refused { known: VersionOrZero, owner: TextOrNone };
        Redirect { at, waiver } <=> Redirect { at: RequiredText, waiver: Required<proto::ClaimWaiver> };
    }

    fn encode_decision(response: &ClaimResponse) {}

    fn parse_decision(decision: Decision) {}
}

message! {
    ReleasedState <=> ReleasedState {
        proven: SlotsOrEmpty,
        proof_left as proof_left_ms: Millis,
        distrusted: SlotsOrEmpty,
        leased: SlotsOrEmpty,
        leases_left as leases_left_ms: Millis,
        guards: AtMost<GUARDS_MAX, proto::GroupKey>,
        write_outcomes: AtMost<REMEMBERED_MAX, proto::PastWrite>,
        locks: Option<Counted<CARRIED_LOCKS_MAX, proto::CarriedLocks>>,
        has_changes: bool,
    }
}

message! { (group, key): (Arc<str>, Key) <=> GroupKey { group: Text, key: Key } }

impl Format for proto::PastWrite {
    type Core = PastWrite;
    type Wire = Self;

    fn encode(PastWrite { group, key, idempotency_key, version, fingerprint, age }: &PastWrite) -> Self {
        Self {
            of: Some(proto::GroupKey { group: group.to_string(), key: key.to_bytes() }),
            idempotency_key: idempotency_key.to_string(),
            version: version.map(encode_version),
            age_ms: Millis::encode(age),
            fingerprint: *fingerprint,
        }
    }

    fn parse(Self { of, idempotency_key, version, age_ms, fingerprint }: Self) -> Result<PastWrite, Error> {
        let (group, key) = Required::<proto::GroupKey>::parse(of)?;
        if idempotency_key.len() > IDEMPOTENCY_KEY_LEN_MAX {
            return Err(invalid("an idempotency key is too long"));
        }
        Ok(PastWrite {
            group,
            key,
            idempotency_key: idempotency_key.into(),
            version: version.map(parse_version),
            fingerprint,
            age: Millis::parse(age_ms)?,
        })
    }
}
