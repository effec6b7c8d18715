//! [`History`]: what clients asked, when, and what they were answered.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// What is written: each write of a run has its own.
pub(crate) type WriteId = u64;

/// A version as its `ETag` shows it; later ones are greater.
pub(crate) type Version = u128;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpKind {
    Get,
    Put(WriteId),
    /// Only while the key has this version.
    PutIf(Version, WriteId),
    PutIfAbsent(WriteId),
    Delete,
}

impl OpKind {
    /// What it writes, if it does; `None` in it: nothing is there afterwards.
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
    /// A write was done; its version, where it is told.
    Acknowledged(Option<Version>),
    /// A write's condition was not met.
    ConditionFailed,
    /// The answer says that nothing was done, or a get got none.
    Failed,
    /// Nobody knows: a write may have been done, or may be yet.
    Unknown,
}

/// One request.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    /// Which node was asked.
    pub(crate) node: String,
    pub(crate) key: Arc<str>,
    pub(crate) op: OpKind,
    /// When it was about to be sent, since the history began.
    pub(crate) began: Duration,
    /// When its answer was there.
    pub(crate) ended: Duration,
    pub(crate) outcome: Outcome,
    /// How the node put it: status, kind of problem, where the value came from.
    pub(crate) summary: String,
}

impl Operation {
    /// A write that was acknowledged.
    pub(crate) fn is_acknowledged(&self) -> bool {
        matches!(self.outcome, Outcome::Acknowledged(_))
    }

    /// From when on it can't take effect any more. One of unknown outcome may do so at any time.
    pub(crate) fn latest_effect_time(&self) -> Duration {
        if self.outcome == Outcome::Unknown { Duration::MAX } else { self.ended }
    }

    /// Whether it may have taken effect.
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

/// What several clients write down.
pub(crate) struct History {
    start: Instant,
    operations: Mutex<Vec<Operation>>,
}

impl History {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { start: Instant::now(), operations: Mutex::default() })
    }

    /// Now, on the one clock that all clients go by.
    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn add(&self, operation: Operation) {
        self.operations.lock().push(operation);
    }

    pub(crate) fn len(&self) -> usize {
        self.operations.lock().len()
    }

    /// The operations of each key, by when they began.
    pub(crate) fn by_key(&self) -> BTreeMap<Arc<str>, Vec<Operation>> {
        let mut keys: BTreeMap<Arc<str>, Vec<Operation>> = BTreeMap::new();
        for operation in &*self.operations.lock() {
            keys.entry(operation.key.clone()).or_default().push(operation.clone());
        }
        keys.values_mut().for_each(|operations| operations.sort_by_key(|operation| operation.began));
        keys
    }
}

/// Histories that are written down by hand.
#[cfg(test)]
pub(crate) mod fixtures {
    use super::*;

    /// An operation of client 0 from one millisecond to another.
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
