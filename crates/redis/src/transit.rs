//! [`Transit`] limits the memory that large requests take on their way to the owners of their keys.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use larder_core::Group;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

use crate::{
    server::{FREE_LEN_MAX, Shared},
    wire::Result,
};

/// Requests in transit may take this fraction of the node's buffers.
const BUFFER_PARTS: usize = 8;

/// Besides the client's request, a forwarded write exists as a value, as a message and as frames.
const COPIES_IN_TRANSIT: usize = 3;

/// The room is counted in units of this many bytes.
const UNIT_LEN: usize = 1 << 10;

pub(crate) struct Transit {
    units: Semaphore,
    units_max: u32,
}

/// The room of one request, which counts among the node's buffered bytes.
pub(crate) struct TransitRoom<'a> {
    _units: SemaphorePermit<'a>,
    buffered_len: &'a AtomicUsize,
    len: usize,
}

impl Transit {
    pub(crate) fn new(buffered_bytes_max: usize) -> Self {
        let units_max = (buffered_bytes_max / BUFFER_PARTS / UNIT_LEN).clamp(1, u32::MAX as usize >> 3);
        Self { units: Semaphore::new(units_max), units_max: units_max as u32 }
    }
}

/// Waits for the turn of a request with `request_len` bytes, if it is large and another node owns `key`. A request that
/// is larger than all the room goes alone.
pub(crate) async fn wait_for_room<'a>(
    server: &'a Shared,
    (group, key): (&Group, &[u8]),
    request_len: usize,
) -> Result<Option<TransitRoom<'a>>> {
    if request_len <= FREE_LEN_MAX || !group.cache().is_forwarded(key) {
        return Ok(None);
    }
    let Transit { units, units_max } = &server.transit;
    let count = (COPIES_IN_TRANSIT * request_len / UNIT_LEN).min(*units_max as usize);
    let Ok(Ok(units)) = Box::pin(timeout(group.default_timeout(), units.acquire_many(count as u32))).await else {
        return Err("ERR overloaded: too many large writes wait for other nodes: nothing was written, try again".into());
    };
    let (buffered_len, len) = (&server.counters.buffered_len, count * UNIT_LEN);
    buffered_len.fetch_add(len, Relaxed);
    Ok(Some(TransitRoom { _units: units, buffered_len, len }))
}

impl Drop for TransitRoom<'_> {
    fn drop(&mut self) {
        self.buffered_len.fetch_sub(self.len, Relaxed);
    }
}
