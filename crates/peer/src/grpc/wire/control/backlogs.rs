//! The invalidations that a node has not delivered, and its record for a node that has restarted.

use bytes::Bytes;
use larder_core::{
    Error, Key,
    internal::{INVALIDATION_BACKLOG_MAX, InvalidationTarget, PendingInvalidation, ServiceReport},
    version::HybridTime,
};

use super::{
    fields::{Counted, Millis, invalid},
    mapping::{Format, message},
    marks,
};
use crate::grpc::proto;

/// A backlog can exceed its limit by the one that it has taken over, and by the invalidations that are under way.
pub(super) type PendingList = Counted<{ 2 * INVALIDATION_BACKLOG_MAX }, proto::PendingInvalidations>;

message! {
    invalidations: Vec<PendingInvalidation> <=> PendingInvalidations { invalidations: Vec<proto::PendingInvalidation> }
}

impl Format for proto::PendingInvalidation {
    type Core = PendingInvalidation;
    type Wire = Self;

    fn encode(pending: &PendingInvalidation) -> Self {
        let times = Self {
            cutoff: pending.cutoff.to_bits(),
            cutoff_max: pending.cutoff_max.to_bits(),
            age_ms: Millis::encode(&pending.age),
            ..Self::default()
        };
        match &pending.target {
            InvalidationTarget::Key(key) => Self { key: key.to_bytes(), ..times },
            InvalidationTarget::Marks(marks) => {
                let (marks, fingerprints) = marks::encode_list(marks.iter().copied());
                Self { marks, fingerprints, ..times }
            }
        }
    }

    fn parse(message: Self) -> Result<PendingInvalidation, Error> {
        let target = if message.marks.is_empty() {
            InvalidationTarget::Key(Key::copy_from(&message.key)?)
        } else {
            InvalidationTarget::Marks(marks::parse_list(&message.marks, &message.fingerprints)?)
        };
        Ok(PendingInvalidation {
            target,
            cutoff: HybridTime::from_bits(message.cutoff),
            cutoff_max: HybridTime::from_bits(message.cutoff_max),
            age: Millis::parse(message.age_ms)?,
        })
    }
}

/// Snapshots hold the same records, so the core encodes them.
impl Format for ServiceReport {
    type Core = Option<Box<Self>>;
    type Wire = Bytes;

    fn encode(report: &Self::Core) -> Bytes {
        report.as_deref().map(Self::encode).unwrap_or_default().into()
    }

    fn parse(bytes: Bytes) -> Result<Self::Core, Error> {
        let decode = || Self::decode(&bytes).map(Box::new).ok_or_else(|| invalid("the record is malformed"));
        (!bytes.is_empty()).then(decode).transpose()
    }
}
