//! [`CommandClock`]: the time that `TIME` returns.

use std::sync::Arc;

use larder_core::{Moment, NodeIdentity};
use parking_lot::Mutex;

use crate::wire::Reply;

/// If the wall clock is set back by more microseconds than this, the time follows it instead of waiting for it.
const LEAD_MAX: u64 = 1_000_000;

/// Rate limiters use the time as the name of a request, so no two readings are the same.
pub(crate) struct CommandClock {
    node: Arc<NodeIdentity>,
    /// The last reading in microseconds since the Unix epoch, and when it was taken.
    last: Mutex<(u64, Moment)>,
}

impl CommandClock {
    pub(super) fn new(node: Arc<NodeIdentity>) -> Self {
        Self { last: Mutex::new((0, node.moment())), node }
    }

    pub(super) fn wall_ms(&self) -> i64 {
        self.node.wall_ms().cast_signed()
    }

    /// Runs `TIME`. The node's wall clock has only milliseconds, so the monotonic clock supplies the rest.
    pub(crate) fn time(&self) -> Reply {
        let (last, read_at) = &mut *self.last.lock();
        let now = self.node.moment();
        let earliest = self.node.wall_ms() * 1_000;
        let estimate = (*last + now.since(*read_at).as_micros() as u64).clamp(earliest, earliest + 999);
        *last = if *last < estimate + LEAD_MAX { estimate.max(*last + 1) } else { estimate };
        *read_at = now;
        Reply::Array([*last / 1_000_000, *last % 1_000_000].map(|part| Reply::bulk(part.to_string())).into())
    }
}
