//! Lists of facts about members: their announcements and their journals.

use std::{collections::BTreeMap, sync::Arc};

use larder_core::{Error, MemberState, Version, behind::JournalIds, membership::MEMBERS_MAX, roll_call::RollEntry};

use super::{
    fields::{Counted, Required, Text},
    mapping::{Format, message},
};
use crate::grpc::{
    proto,
    wire::convert::{encode_state, parse_state},
};

message! { entries: Vec<RollEntry> <=> Roll { entries: Counted<MEMBERS_MAX, proto::RollEntries> } }

message! { entries: Vec<RollEntry> <=> RollEntries { entries: Vec<proto::RollEntry> } }

message! {
    RollEntry <=> RollEntry {
        name: Text,
        number: u64,
        state: Option<MemberState>,
    }
}

/// A state that this version does not know counts as serving.
impl Format for MemberState {
    type Core = Self;
    type Wire = i32;

    fn encode(state: &Self) -> i32 {
        encode_state(*state).into()
    }

    fn parse(number: i32) -> Result<Self, Error> {
        Ok(parse_state(number.try_into().unwrap_or_default()))
    }
}

message! { JournalIds <=> Journals { own: Required<Version>, members: Counted<MEMBERS_MAX, proto::NamedJournals> } }

impl Format for proto::NamedJournals {
    type Core = BTreeMap<Arc<str>, Version>;
    type Wire = Self;

    fn encode(ids: &Self::Core) -> Self {
        let journals = ids.iter().map(|(name, id)| proto::NamedJournal::encode(&(name.clone(), *id)));
        Self { journals: journals.collect() }
    }

    fn parse(list: Self) -> Result<Self::Core, Error> {
        list.journals.into_iter().map(proto::NamedJournal::parse).collect()
    }
}

message! { (name, id): (Arc<str>, Version) <=> NamedJournal { name: Text, id: Required<Version> } }
