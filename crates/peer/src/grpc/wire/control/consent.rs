//! The consent to a takeover, to and from its protocol form.

use larder_core::{Error, claim::Consent, membership::MEMBERS_MAX};
use prost::Message;

use super::fields::{encode_optional_slots, parse_counted, parse_optional_slots};
use crate::grpc::proto;

/// Allows for a restart of every member.
const RUNS_MAX: usize = 2 * MEMBERS_MAX;

pub(super) fn encode(Consent { incarnation, in_use, vouched_for, is_complete }: Consent) -> proto::Consent {
    let runs =
        vouched_for.into_iter().map(|(name, incarnation)| proto::NodeRun { name: name.to_string(), incarnation });
    let vouched_for = proto::NodeRuns { runs: runs.collect() }.encode_to_vec().into();
    proto::Consent { incarnation, in_use: encode_optional_slots(&in_use), vouched_for, is_complete }
}

pub(super) fn parse(
    proto::Consent { incarnation, in_use, vouched_for, is_complete }: proto::Consent,
) -> Result<Consent, Error> {
    let proto::NodeRuns { runs } = parse_counted(vouched_for, RUNS_MAX)?;
    let vouched_for = runs.into_iter().map(|run| (run.name.into(), run.incarnation)).collect();
    Ok(Consent { incarnation, in_use: parse_optional_slots(&in_use)?, vouched_for, is_complete })
}
