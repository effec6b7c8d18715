//! Lists of facts about members: their announcements and their journals.

use larder_core::{Error, behind::JournalIds, membership::MEMBERS_MAX, roll_call::RollEntry};
use prost::Message;

use super::fields::{parse_counted, parse_term};
use crate::grpc::{
    proto,
    wire::convert::{encode_state, encode_version, parse_state},
};

pub(super) fn encode_roll(entries: &[RollEntry]) -> proto::Roll {
    let entries = entries.iter().map(|RollEntry { name, number, state }| proto::RollEntry {
        name: name.to_string(),
        number: *number,
        state: state.map(|state| encode_state(state).into()),
    });
    proto::Roll { entries: proto::RollEntries { entries: entries.collect() }.encode_to_vec().into() }
}

pub(super) fn parse_roll(roll: proto::Roll) -> Result<Vec<RollEntry>, Error> {
    let proto::RollEntries { entries } = parse_counted(roll.entries, MEMBERS_MAX)?;
    let parse = |entry: proto::RollEntry| RollEntry {
        state: entry.state.map(|_| parse_state(entry.state())),
        name: entry.name.into(),
        number: entry.number,
    };
    Ok(entries.into_iter().map(parse).collect())
}

pub(super) fn encode_journals(ids: &JournalIds) -> proto::Journals {
    let journals = ids
        .members
        .iter()
        .map(|(name, id)| proto::NamedJournal { name: name.to_string(), id: Some(encode_version(*id)) });
    let members = proto::NamedJournals { journals: journals.collect() }.encode_to_vec().into();
    proto::Journals { own: Some(encode_version(ids.own)), members }
}

pub(super) fn parse_journals(reply: proto::Journals) -> Result<JournalIds, Error> {
    let proto::NamedJournals { journals } = parse_counted(reply.members, MEMBERS_MAX)?;
    let members = journals.into_iter().map(|journal| Ok((journal.name.into(), parse_term(journal.id)?)));
    Ok(JournalIds { own: parse_term(reply.own)?, members: members.collect::<Result<_, Error>>()? })
}
