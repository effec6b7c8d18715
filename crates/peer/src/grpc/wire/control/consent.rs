//! Converts consents to a takeover, and reports of past consents, to and from protobuf.

use std::sync::Arc;

use larder_core::{
    Error,
    claim::Consent,
    internal::{Coverage, LogPosition, Testimony},
    membership::MEMBERS_MAX,
    placement::Slot,
};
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

pub(super) fn encode_testimony(Testimony { consented, coverage, position, absent }: Testimony) -> proto::Vouched {
    let consented = encode_optional_slots(&consented);
    // An older requester reads only `taken`, and asks for no log.
    let (taken, restart) = match coverage {
        Coverage::Memory => (consented, None),
        Coverage::Log | Coverage::Partial => (
            encode_optional_slots(&Slot::all().collect()),
            Some(proto::Restart { consented, is_logged: coverage == Coverage::Log }),
        ),
    };
    let log =
        |(name, at): (Arc<str>, _)| proto::NodeLog { name: name.to_string(), position: Some(encode_position(at)) };
    let absent = proto::NodeLogs { logs: absent.into_iter().map(log).collect() }.encode_to_vec().into();
    proto::Vouched { taken, restart, position: position.map(encode_position), absent }
}

pub(super) fn parse_testimony(
    proto::Vouched { taken, restart, position, absent }: proto::Vouched,
) -> Result<Testimony, Error> {
    let (consented, coverage) = match restart {
        None => (taken, Coverage::Memory),
        Some(proto::Restart { consented, is_logged: true }) => (consented, Coverage::Log),
        Some(proto::Restart { consented, is_logged: false }) => (consented, Coverage::Partial),
    };
    let proto::NodeLogs { logs } = parse_counted(absent, RUNS_MAX)?;
    let absent = logs.into_iter().filter_map(|log| Some((log.name.into(), parse_position(log.position?)))).collect();
    Ok(Testimony {
        consented: parse_optional_slots(&consented)?,
        coverage,
        position: position.map(parse_position),
        absent,
    })
}

pub(super) fn encode_position(LogPosition { id, number }: LogPosition) -> proto::LogPosition {
    proto::LogPosition { id, number }
}

pub(super) fn parse_position(proto::LogPosition { id, number }: proto::LogPosition) -> LogPosition {
    LogPosition { id, number }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_build_and_this_one_take_each_others_restart_for_a_takeover_of_all_slots() {
        let restarted = encode_testimony(Testimony { coverage: Coverage::Partial, ..Testimony::default() });
        let older = parse_testimony(proto::Vouched { taken: restarted.taken, ..Default::default() }).unwrap();
        assert_eq!(older, Testimony { consented: Slot::all().collect(), ..Testimony::default() });
    }
}
