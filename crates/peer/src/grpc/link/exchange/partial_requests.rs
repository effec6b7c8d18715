//! Reassembles the requests that arrive in chunks.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use larder_core::store::TagList;
use tokio::time::Instant;

use crate::grpc::{limits, link::traced_write::TracedWrite, wire::chunks::ChunkAssembler};

/// The incomplete requests of one connection, limited to [`limits::PARTIAL_COUNT_MAX`] requests and
/// [`limits::PARTIAL_LEN_MAX`] bytes. A single request may have more.
#[derive(Default)]
pub(super) struct PartialRequests {
    requests: HashMap<u64, PartialRequest>,
    /// The request IDs ordered by deadline. At the limit, every new request checks for expired ones, so that check must
    /// be cheap.
    deadlines: BTreeSet<(Instant, u64)>,
    /// The sum of the announced sizes.
    len: usize,
}

/// What a request has said before its chunks.
pub(super) enum AnnouncedRequest {
    /// The chunks hold the value.
    Put { traced: Box<TracedWrite>, content_type: String, tags: TagList },
    /// The chunks hold the operation.
    Control { group: Option<Arc<str>>, key: Bytes, deadline: Instant },
}

impl AnnouncedRequest {
    fn deadline(&self) -> Instant {
        match self {
            Self::Put { traced, .. } => traced.write.deadline,
            Self::Control { deadline, .. } => *deadline,
        }
    }
}

struct PartialRequest {
    announced: AnnouncedRequest,
    chunks: ChunkAssembler,
}

impl PartialRequests {
    pub(super) fn contains(&self, id: u64) -> bool {
        self.requests.contains_key(&id)
    }

    /// Starts a request whose chunks have `len` bytes, dropping expired requests if necessary. Returns `false` if there
    /// is no space.
    pub(super) fn begin(&mut self, id: u64, announced: AnnouncedRequest, len: usize) -> bool {
        if !self.has_room(len) {
            self.drop_expired(Instant::now());
        }
        if !self.has_room(len) {
            return false;
        }
        self.len += len;
        self.deadlines.insert((announced.deadline(), id));
        self.requests.insert(id, PartialRequest { announced, chunks: ChunkAssembler::new(len) });
        true
    }

    fn has_room(&self, len: usize) -> bool {
        let has_space = self.requests.len() < limits::PARTIAL_COUNT_MAX && self.len + len <= limits::PARTIAL_LEN_MAX;
        has_space || self.requests.is_empty()
    }

    /// Drops requests whose deadline has passed. Returns the number of entries examined.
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

    /// Discards a request that the requester has cancelled.
    pub(super) fn cancel(&mut self, id: u64) {
        self.remove(id);
    }

    fn remove(&mut self, id: u64) -> Option<AnnouncedRequest> {
        let PartialRequest { announced, chunks } = self.requests.remove(&id)?;
        self.deadlines.remove(&(announced.deadline(), id));
        self.len -= chunks.len();
        Some(announced)
    }

    /// Adds a chunk, and returns the request with all its bytes after the last one. Ignores chunks of unknown or
    /// rejected requests.
    ///
    /// # Errors
    ///
    /// Fails if the chunk has an invalid size.
    pub(super) fn add(&mut self, id: u64, chunk: &[u8]) -> Result<Option<(AnnouncedRequest, Bytes)>, &'static str> {
        let Some(partial) = self.requests.get_mut(&id) else { return Ok(None) };
        let Some(bytes) = partial.chunks.add(chunk)? else { return Ok(None) };
        Ok(self.remove(id).map(|announced| (announced, bytes)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn request(deadline: Instant) -> AnnouncedRequest {
        AnnouncedRequest::Control { group: None, key: Bytes::new(), deadline }
    }

    #[tokio::test(start_paused = true)]
    async fn full_table_drops_expired_requests_without_a_scan() {
        let (now, mut partial) = (Instant::now(), PartialRequests::default());
        let mut begin = |id: usize, seconds| {
            let deadline = now + Duration::from_secs(seconds);
            partial.begin(id as u64, request(deadline), 1)
        };
        assert!((0..limits::PARTIAL_COUNT_MAX).all(|id| begin(id, if id == 500 { 1 } else { 60 })));
        assert!(!begin(usize::MAX, 60), "there is no room for another");
        assert_eq!(partial.drop_expired(now), 1);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(partial.begin(u64::MAX, request(now + Duration::from_secs(60)), 1));
        assert!(!partial.contains(500) && partial.contains(499));
        assert_eq!(partial.len, limits::PARTIAL_COUNT_MAX);
    }
}
