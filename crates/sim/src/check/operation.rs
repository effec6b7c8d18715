//! What the checkers read and report: the [`Operation`]s on one key, their [`Allowances`], and a [`Violation`].

use std::{collections::HashMap, fmt, ops::Range, time::Duration};

/// How many writes, and how many reads, a trace shows before a violation.
const TRACE_LEN: usize = 8;

/// The value of a write, unique within a run.
pub type WriteId = u64;

/// A version as a number. Later versions are greater.
pub type Version = u128;

/// A period, counted from the start of the run.
pub type Period = Range<Duration>;

/// What a client asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpKind {
    /// A read.
    Get,
    /// An unconditional put.
    Put(WriteId),
    /// A put that requires the key to have this version.
    PutIf(Version, WriteId),
    /// A put that requires the key to be missing.
    PutIfAbsent(WriteId),
    /// A delete, or an invalidation in a group without an origin.
    Delete,
    /// An invalidation that leaves the value at the origin.
    Invalidate,
    /// An increment by this amount.
    Increment(u64),
    /// The tenure of a lock or a fill ticket: from its grant until the holder gave it up.
    Hold,
    /// A node's request to the origin for the key.
    Load,
}

impl OpKind {
    /// Returns the key's value after a put or a delete.
    pub fn written_value(self) -> Option<Option<WriteId>> {
        match self {
            Self::Put(id) | Self::PutIf(_, id) | Self::PutIfAbsent(id) => Some(Some(id)),
            Self::Delete => Some(None),
            Self::Get | Self::Invalidate | Self::Increment(_) | Self::Hold | Self::Load => None,
        }
    }
}

/// What a client was told.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// A get's value.
    Found(WriteId, Version),
    /// A get found nothing.
    NotFound,
    /// A write was acknowledged, with its version if the response had one.
    Acknowledged(Option<Version>),
    /// A counter's value, which is 0 if it is missing.
    Sum(u64),
    /// A lock was granted with this fence, or a ticket without one.
    Granted(Option<u64>),
    /// A write's condition was not met.
    ConditionFailed,
    /// The request had no effect.
    Failed,
    /// A write may take effect until this time, or never.
    Unknown(Duration),
}

/// One recorded request and its outcome.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The name of the node that the request was sent to.
    pub node: String,
    /// The request.
    pub op: OpKind,
    /// The time just before sending.
    pub began: Duration,
    /// The time at which the response arrived.
    pub ended: Duration,
    /// The response.
    pub outcome: Outcome,
    /// The error or the value's source, for traces.
    pub summary: String,
}

impl Operation {
    /// Returns whether this is an acknowledged put or delete.
    pub fn is_acknowledged(&self) -> bool {
        self.op.written_value().is_some() && matches!(self.outcome, Outcome::Acknowledged(_))
    }

    /// Returns whether this is a put or delete that may have taken effect.
    pub(super) fn may_have_applied(&self) -> bool {
        self.op.written_value().is_some() && matches!(self.outcome, Outcome::Acknowledged(_) | Outcome::Unknown(_))
    }

    /// Returns the period in which the operation can take effect.
    pub fn period(&self) -> Period {
        self.began..if let Outcome::Unknown(bound) = self.outcome { bound } else { self.ended }
    }

    /// Returns the version of an acknowledged write.
    pub(super) fn version(&self) -> Option<Version> {
        if let Outcome::Acknowledged(version) = self.outcome { version } else { None }
    }

    /// Returns the version and value that the response paired.
    pub(super) fn versioned_value(&self) -> Option<(Version, WriteId)> {
        match self.outcome {
            Outcome::Found(id, version) => Some((version, id)),
            _ => self.version().zip(self.op.written_value()?),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, op, ended, outcome, summary, .. } = self;
        write!(f, "{node}: {op:x?} → {outcome:.3x?} at {ended:.3?}  {summary}")
    }
}

/// The exceptions that apply to a key. The default allows nothing.
#[derive(Clone, Debug, Default)]
pub struct Allowances {
    /// When gets may be stale, each with the age up to which they may miss a write.
    pub staleness: Vec<(Period, Duration)>,
    /// When the value may disappear without a delete.
    pub losses: Vec<Period>,
    /// When a node may lack the value, although another still has it.
    pub absences: Vec<Period>,
    /// When two nodes may each act as the owner.
    pub splits: Vec<Period>,
    /// Whether an origin has the value. A reload may give it a new version, and a merge cannot undo a write.
    pub has_origin: bool,
    /// The least and the most time for which a put's value lasts, if it expires and no origin has it.
    pub ttl: Option<Range<Duration>>,
    /// When the value may move to another node, each with the time in transit that this may add to its ttl.
    pub transits: Vec<(Period, Duration)>,
}

impl Allowances {
    /// Returns whether a value that was written at the start of `period` may be gone at its end.
    pub(super) fn may_lose(&self, period: &Period) -> bool {
        self.losses.iter().any(|loss| overlap(loss, period)) || self.may_expire(period)
    }

    pub(super) fn may_expire(&self, period: &Period) -> bool {
        self.ttl.as_ref().is_some_and(|ttl| period.start + ttl.start <= period.end)
    }

    /// Returns the age up to which `read` may miss a write.
    pub(super) fn allowed_age(&self, read: &Operation) -> Duration {
        let applies = |period: &Period| read.op == OpKind::Get && overlap(period, &read.period());
        let ages = self.staleness.iter().filter(|(period, _)| applies(period)).map(|(_, age)| *age);
        ages.max().unwrap_or_default()
    }

    pub(super) fn is_split(&self, period: &Period) -> bool {
        self.splits.iter().any(|split| overlap(split, period))
    }
}

/// An operation that breaks a promise.
#[derive(Debug)]
pub struct Violation {
    /// The operation's index.
    pub(super) at: usize,
    /// What is wrong with it.
    pub message: String,
}

impl Violation {
    /// Creates a violation by the operation with the index `at`.
    pub fn new(at: usize, message: impl Into<String>) -> Self {
        Self { at, message: message.into() }
    }

    /// Returns the message, followed by a short trace of the checked `operations`.
    pub fn report(&self, operations: &[Operation]) -> String {
        let lines = self.trace(operations).into_iter().map(|(began, line)| format!("\n{began:10.3?} {line}"));
        self.message.clone() + &lines.collect::<String>()
    }

    /// Returns the wrong operation with the latest writes and reads before it, by their starts.
    pub fn trace(&self, operations: &[Operation]) -> Vec<(Duration, String)> {
        let wrong = &operations[self.at];
        let latest = |is_read: bool| {
            let others = operations[..self.at].iter().chain(&operations[self.at + 1..]).rev();
            let earlier = others.filter(|it| it.began <= wrong.ended && it.outcome != Outcome::Failed);
            earlier.filter(move |it| (it.op == OpKind::Get) == is_read).take(TRACE_LEN)
        };
        let mut lines: Vec<_> = latest(true).chain(latest(false)).map(|it| (it.began, format!("  {it}"))).collect();
        lines.push((wrong.began, format!("▶ {wrong}")));
        lines.sort();
        lines
    }
}

/// Returns whether two periods share a moment, their ends included.
pub fn overlap(a: &Period, b: &Period) -> bool {
    a.start <= b.end && b.start <= a.end
}

/// Maps each version seen in a response to its value.
pub(super) fn ids_by_version(operations: &[Operation]) -> HashMap<Version, WriteId> {
    operations.iter().filter_map(Operation::versioned_value).collect()
}

/// Constructors for the example histories in the checkers' tests.
#[cfg(test)]
pub(crate) mod fixtures {
    use super::*;

    pub(crate) const UNKNOWN: Outcome = Outcome::Unknown(Duration::MAX);

    pub(crate) fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Creates an operation. The times are in milliseconds.
    pub(crate) fn op(began: u64, ended: u64, op: OpKind, outcome: Outcome) -> Operation {
        let (began, ended) = (ms(began), ms(ended));
        Operation { node: "a".into(), op, began, ended, outcome, summary: String::new() }
    }

    pub(crate) fn put(began: u64, ended: u64, id: WriteId) -> Operation {
        op(began, ended, OpKind::Put(id), Outcome::Acknowledged(Some(id.into())))
    }

    pub(crate) fn get_found(began: u64, ended: u64, id: WriteId) -> Operation {
        op(began, ended, OpKind::Get, Outcome::Found(id, id.into()))
    }

    pub(crate) fn get_not_found(began: u64, ended: u64) -> Operation {
        op(began, ended, OpKind::Get, Outcome::NotFound)
    }

    pub(crate) fn deleted(began: u64, ended: u64) -> Operation {
        op(began, ended, OpKind::Delete, Outcome::Acknowledged(None))
    }
}
