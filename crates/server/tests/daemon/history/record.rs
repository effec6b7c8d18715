//! [`History`]: a log of client requests with their timing and outcomes.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The value of a write, unique within a run.
pub(crate) type WriteId = u64;

/// A version parsed from an `ETag`. Later versions are greater.
pub(crate) type Version = u128;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpKind {
    Get,
    Put(WriteId),
    /// A put that requires the key to have this version.
    PutIf(Version, WriteId),
    PutIfAbsent(WriteId),
    Delete,
}

impl OpKind {
    /// Returns the key's value after this operation: `Some(None)` for a delete, or `None` for a read.
    pub(crate) fn written_value(self) -> Option<Option<WriteId>> {
        match self {
            Self::Get => None,
            Self::Put(id) | Self::PutIf(_, id) | Self::PutIfAbsent(id) => Some(Some(id)),
            Self::Delete => Some(None),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// A get's value.
    Found(WriteId, Version),
    /// A get found nothing.
    NotFound,
    /// A write was acknowledged, with its version if the response had one.
    Acknowledged(Option<Version>),
    /// A write's condition was not met.
    ConditionFailed,
    /// A write was definitely not applied, or a get failed.
    Failed,
    /// A write may have been applied, or may still be applied later.
    Unknown,
}

/// One recorded request and its outcome.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    /// The name of the node that the request was sent to.
    pub(crate) node: String,
    pub(crate) key: Arc<str>,
    pub(crate) op: OpKind,
    /// The time just before sending, relative to the start of the history.
    pub(crate) began: Duration,
    /// The time at which the response arrived.
    pub(crate) ended: Duration,
    pub(crate) outcome: Outcome,
    /// The status with the error or `Cache-Status`, for diagnostics.
    pub(crate) summary: String,
}

impl Operation {
    /// Returns whether this is an acknowledged write.
    pub(crate) fn is_acknowledged(&self) -> bool {
        matches!(self.outcome, Outcome::Acknowledged(_))
    }

    /// Returns the latest time at which the operation can take effect. An unknown outcome has no bound.
    pub(crate) fn latest_effect_time(&self) -> Duration {
        if self.outcome == Outcome::Unknown { Duration::MAX } else { self.ended }
    }

    /// Returns whether this is a write that may have taken effect.
    pub(crate) fn may_have_applied(&self) -> bool {
        self.is_acknowledged() || self.outcome == Outcome::Unknown
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, node, key, op, began, ended, outcome, summary } = self;
        let ms = |time: &Duration| time.as_secs_f64() * 1e3;
        write!(f, "{:10.3} … {:10.3} ms  client {client:2} at {node}  {key}: ", ms(began), ms(ended))?;
        match op {
            OpKind::PutIf(version, id) => write!(f, "PutIf({version:024x}, {id})")?,
            op => write!(f, "{op:?}")?,
        }
        match outcome {
            Outcome::Found(id, version) => write!(f, " → {id} of version {version:024x}")?,
            Outcome::Acknowledged(Some(version)) => write!(f, " → done, version {version:024x}")?,
            outcome => write!(f, " → {outcome:?}")?,
        }
        write!(f, "  ({summary})")
    }
}

/// The operations recorded by all clients.
pub(crate) struct History {
    start: Instant,
    operations: Mutex<Vec<Operation>>,
}

impl History {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { start: Instant::now(), operations: Mutex::default() })
    }

    /// Returns the time since the history started. All clients share this clock.
    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn add(&self, operation: Operation) {
        self.operations.lock().push(operation);
    }

    pub(crate) fn len(&self) -> usize {
        self.operations.lock().len()
    }

    /// Groups the operations by key, sorted by start time.
    pub(crate) fn by_key(&self) -> BTreeMap<Arc<str>, Vec<Operation>> {
        let mut keys: BTreeMap<Arc<str>, Vec<Operation>> = BTreeMap::new();
        for operation in &*self.operations.lock() {
            keys.entry(operation.key.clone()).or_default().push(operation.clone());
        }
        keys.values_mut().for_each(|operations| operations.sort_by_key(|operation| operation.began));
        keys
    }
}

/// Constructors for the example histories in the checkers' tests.
#[cfg(test)]
pub(crate) mod fixtures {
    use super::*;

    /// Creates an operation of client 0. The times are in milliseconds.
    pub(crate) fn op(began: u64, ended: u64, op: OpKind, outcome: Outcome) -> Operation {
        let (began, ended) = (Duration::from_millis(began), Duration::from_millis(ended));
        Operation { client: 0, node: "a".into(), key: "k".into(), op, began, ended, outcome, summary: String::new() }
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
