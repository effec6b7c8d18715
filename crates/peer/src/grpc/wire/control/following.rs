//! The messages about followed queries.

use std::sync::Arc;

use larder_core::{
    Error, GROUPS_MAX,
    claim::MARKS_MAX,
    internal::{ChangeReport, FollowAnswer, FollowQuestion, ListenerRole, MarkBatch, QueryStatus},
    membership::MEMBERS_MAX,
    version::HybridTime,
};

use super::{
    fields::{Counted, MillisCeil, Text},
    mapping::{Format, message},
    marks,
};
use crate::grpc::proto;

type FollowedGroups = Counted<GROUPS_MAX, proto::Names>;
type MemberNames = Counted<MEMBERS_MAX, proto::Names>;

/// The roles have the same numbers in the core and on the wire.
const ROLES: [ListenerRole; 6] = [
    ListenerRole::Unable,
    ListenerRole::Candidate,
    ListenerRole::Subscribing,
    ListenerRole::Standby,
    ListenerRole::Stalled,
    ListenerRole::Decoder,
];

type Name = Arc<str>;

message! { names: Vec<Name> <=> Names { names: Vec<Text> } }

message! { FollowQuestion <=> AskFollowing { groups: FollowedGroups, syncs: bool, unreached: MemberNames } }

message! { FollowAnswer <=> Following { queries: Counted<GROUPS_MAX, proto::QueryStatuses>, up_to_date: MemberNames } }

message! { statuses: Vec<QueryStatus> <=> QueryStatuses { statuses: Vec<proto::QueryStatus> } }

message! {
    QueryStatus <=> QueryStatus {
        query: Option<u64>,
        role: ListenerRole,
        rank: u32,
        server: u64,
        confirmed as confirmed_ms: Option<MillisCeil>,
        settled as settled_ms: Option<MillisCeil>,
        position: u64,
        may_serve: bool,
        is_synced: bool,
    }
}

/// A node with a role that this version does not know is not relied on.
impl Format for ListenerRole {
    type Core = Self;
    type Wire = i32;

    fn encode(role: &Self) -> i32 {
        *role as i32
    }

    fn parse(number: i32) -> Result<Self, Error> {
        Ok(ROLES.into_iter().find(|role| *role as i32 == number).unwrap_or_default())
    }
}

message! { ChangeReport <=> ReportChanges { batches: Counted<MARKS_MAX, proto::MarkBatches>, gaps: FollowedGroups } }

message! { batches: Vec<MarkBatch> <=> MarkBatches { batches: Vec<proto::MarkBatch> } }

impl Format for proto::MarkBatch {
    type Core = MarkBatch;
    type Wire = Self;

    fn encode(batch: &MarkBatch) -> Self {
        let (marks, fingerprints) = marks::encode_list(batch.marks.iter().copied());
        Self {
            group: Text::encode(&batch.group),
            marks,
            fingerprints,
            to: batch.to.to_bits(),
            is_repeat: batch.is_repeat,
            table: batch.table.as_ref().map(Text::encode),
        }
    }

    fn parse(batch: Self) -> Result<MarkBatch, Error> {
        Ok(MarkBatch {
            group: Text::parse(batch.group)?,
            marks: marks::parse_list(&batch.marks, &batch.fingerprints)?,
            to: HybridTime::from_bits(batch.to),
            is_repeat: batch.is_repeat,
            table: batch.table.map(Text::parse).transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use larder_core::store::{Mark, Tag};

    use super::*;

    #[test]
    fn messages_keep_all_their_fields() {
        let names = vec![Name::from("a"), Name::from("ü")];
        let question = FollowQuestion { groups: names.clone(), syncs: true, unreached: vec!["c".into()] };
        assert_eq!(proto::AskFollowing::parse(proto::AskFollowing::encode(&question)).unwrap(), question);

        let queries = Vec::from_iter(ROLES.map(|role| QueryStatus {
            query: Some(0),
            role,
            rank: 2,
            server: 3,
            confirmed: Some(Duration::ZERO),
            settled: Some(Duration::from_millis(4)),
            position: 5,
            may_serve: true,
            is_synced: role == ListenerRole::Decoder,
        }));
        let answer = FollowAnswer { queries, up_to_date: names.clone() };
        assert_eq!(proto::Following::parse(proto::Following::encode(&answer)).unwrap(), answer);

        let (marks, to) = (vec![Mark::All, Mark::Tag(Tag::of(b"k"))], HybridTime::from_bits(6));
        let batch = MarkBatch { group: "g".into(), marks, to, is_repeat: true, table: Some("t".into()) };
        let report = ChangeReport { batches: vec![batch], gaps: names };
        assert_eq!(proto::ReportChanges::parse(proto::ReportChanges::encode(&report)).unwrap(), report);
    }
}
