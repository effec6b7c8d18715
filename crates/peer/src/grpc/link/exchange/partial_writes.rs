//! Reassembles writes whose values arrive in chunks.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use larder_core::{peer::WriteOp, store::TagList};
use tokio::time::Instant;

use crate::grpc::{
    limits,
    link::traced_write::TracedWrite,
    wire::{chunks::ChunkAssembler, convert},
};

/// The incomplete chunked writes of one connection, limited to [`limits::PARTIAL_COUNT_MAX`] writes and
/// [`limits::PARTIAL_LEN_MAX`] bytes.
#[derive(Default)]
pub(super) struct PartialWrites {
    writes: HashMap<u64, PartialWrite>,
    /// The write IDs ordered by deadline. At the limit, every new write checks for expired ones, so that check must be
    /// cheap.
    deadlines: BTreeSet<(Instant, u64)>,
    /// The sum of the announced value sizes.
    len: usize,
}

struct PartialWrite {
    traced: TracedWrite,
    content_type: String,
    tags: TagList,
    value: ChunkAssembler,
}

impl PartialWrites {
    pub(super) fn contains(&self, id: u64) -> bool {
        self.writes.contains_key(&id)
    }

    /// Starts a write with a value of `len` bytes, dropping expired writes if necessary. Returns `false` if there is no
    /// space.
    pub(super) fn begin(&mut self, id: u64, traced: TracedWrite, metadata: (String, TagList), len: usize) -> bool {
        if !self.has_room(len) {
            self.drop_expired(Instant::now());
        }
        if !self.has_room(len) {
            return false;
        }
        self.len += len;
        self.deadlines.insert((traced.write.deadline, id));
        let (content_type, tags) = metadata;
        self.writes.insert(id, PartialWrite { traced, content_type, tags, value: ChunkAssembler::new(len) });
        true
    }

    fn has_room(&self, len: usize) -> bool {
        self.writes.len() < limits::PARTIAL_COUNT_MAX && self.len + len <= limits::PARTIAL_LEN_MAX
    }

    /// Drops writes whose deadline has passed. Returns the number of entries examined.
    fn drop_expired(&mut self, now: Instant) -> usize {
        let mut visited = 0;
        while let Some((deadline, id)) = self.deadlines.first().copied() {
            visited += 1;
            if deadline > now {
                break;
            }
            self.remove(id);
        }
        visited
    }

    /// Discards a write that the requester has cancelled.
    pub(super) fn cancel(&mut self, id: u64) {
        self.remove(id);
    }

    fn remove(&mut self, id: u64) -> Option<PartialWrite> {
        let partial = self.writes.remove(&id)?;
        self.deadlines.remove(&(partial.traced.write.deadline, id));
        self.len -= partial.value.len();
        Some(partial)
    }

    /// Adds a chunk and returns the write once its value is complete. Ignores chunks of unknown or rejected writes.
    ///
    /// # Errors
    ///
    /// Fails if the chunk has an invalid size.
    pub(super) fn add(&mut self, id: u64, chunk: &[u8]) -> Result<Option<TracedWrite>, &'static str> {
        let Some(partial) = self.writes.get_mut(&id) else { return Ok(None) };
        let Some(bytes) = partial.value.add(chunk)? else { return Ok(None) };
        Ok(self.remove(id).map(|partial| partial.into_write(bytes)))
    }
}

impl PartialWrite {
    fn into_write(self, bytes: Bytes) -> TracedWrite {
        let Self { mut traced, content_type, tags, .. } = self;
        if let WriteOp::Put { value, .. } = &mut traced.write.op {
            *value = convert::parse_value(bytes, content_type).with_tag_list(tags);
        }
        traced
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use larder_core::{
        Key, Value,
        peer::{Condition, PeerWrite},
    };

    use super::*;

    fn write(deadline: Instant) -> TracedWrite {
        let op = WriteOp::Put { value: Value::new(Bytes::new()), ttl: None };
        let key = Key::new("k").unwrap();
        TracedWrite::in_current_trace(PeerWrite {
            group: "g".into(),
            key,
            op,
            condition: Condition::Always,
            idempotency_key: None,
            deadline,
            trace: None,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn full_table_drops_expired_writes_without_a_scan() {
        let (now, mut partial) = (Instant::now(), PartialWrites::default());
        let mut begin = |id: usize, seconds| {
            let deadline = now + Duration::from_secs(seconds);
            partial.begin(id as u64, write(deadline), Default::default(), 1)
        };
        assert!((0..limits::PARTIAL_COUNT_MAX).all(|id| begin(id, if id == 500 { 1 } else { 60 })));
        assert!(!begin(usize::MAX, 60), "there is no room for another");
        assert_eq!(partial.drop_expired(now), 1);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(partial.begin(u64::MAX, write(now + Duration::from_secs(60)), Default::default(), 1));
        assert!(!partial.contains(500) && partial.contains(499));
        assert_eq!(partial.len, limits::PARTIAL_COUNT_MAX);
    }
}
