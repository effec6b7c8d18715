//! Consents to a takeover, and reports of past consents.

use std::sync::Arc;

use bytes::Bytes;
use larder_core::{
    Error,
    claim::Consent,
    internal::{Coverage, LinkReport, LogPosition, Testimony},
    membership::MEMBERS_MAX,
};

use super::{
    fields::{Counted, Required, SlotsOrEmpty, Text},
    mapping::{Format, message},
};
use crate::grpc::proto;

/// Allows for a restart of every member.
const RUNS_MAX: usize = 2 * MEMBERS_MAX;

message! {
    Consent <=> Consent {
        incarnation: u32,
        in_use: SlotsOrEmpty,
        vouched_for: Counted<RUNS_MAX, proto::NodeRuns>,
        is_complete: bool,
        is_unsaved: bool,
    }
}

message! {
    LinkReport <=> LinkReport {
        unreachable: Counted<RUNS_MAX, proto::NodeRuns>,
        excluded: Counted<RUNS_MAX, proto::NodeRuns>,
    }
}

message! { runs: Vec<(Arc<str>, u32)> <=> NodeRuns { runs: Vec<proto::NodeRun> } }

message! { (name, incarnation): (Arc<str>, u32) <=> NodeRun { name: Text, incarnation: u32 } }

message! { LogPosition <=> LogPosition { id: u64, number: u64 } }

type AbsentLogs = Counted<RUNS_MAX, proto::NodeLogs>;

impl Format for proto::Vouched {
    type Core = Testimony;
    type Wire = Self;

    fn encode(Testimony { consented, coverage, position, absent, links }: &Testimony) -> Self {
        let consented = SlotsOrEmpty::encode(consented);
        let (taken, restart) = match coverage {
            Coverage::Memory => (consented, None),
            Coverage::Log | Coverage::Partial => {
                (Bytes::new(), Some(proto::Restart { consented, is_logged: *coverage == Coverage::Log }))
            }
        };
        let position = position.as_ref().map(proto::LogPosition::encode);
        Self {
            taken,
            restart,
            position,
            absent: AbsentLogs::encode(absent),
            links: links.as_ref().map(proto::LinkReport::encode),
        }
    }

    fn parse(Self { taken, restart, position, absent, links }: Self) -> Result<Testimony, Error> {
        let (consented, coverage) = match restart {
            None => (taken, Coverage::Memory),
            Some(proto::Restart { consented, is_logged: true }) => (consented, Coverage::Log),
            Some(proto::Restart { consented, is_logged: false }) => (consented, Coverage::Partial),
        };
        Ok(Testimony {
            consented: SlotsOrEmpty::parse(consented)?,
            coverage,
            position: position.map(proto::LogPosition::parse).transpose()?,
            absent: AbsentLogs::parse(absent)?,
            links: links.map(proto::LinkReport::parse).transpose()?,
        })
    }
}

/// The receiver skips a log without a position.
impl Format for proto::NodeLogs {
    type Core = Vec<(Arc<str>, LogPosition)>;
    type Wire = Self;

    fn encode(logs: &Self::Core) -> Self {
        Self { logs: logs.iter().map(proto::NodeLog::encode).collect() }
    }

    fn parse(Self { logs }: Self) -> Result<Self::Core, Error> {
        logs.into_iter().filter(|log| log.position.is_some()).map(proto::NodeLog::parse).collect()
    }
}

message! {
    (name, position): (Arc<str>, LogPosition) <=> NodeLog {
        name: Text,
        position: Required<proto::LogPosition>,
    }
}
