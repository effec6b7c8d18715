//! Splits large values and control messages into chunks, and reassembles them.
//!
//! A request or a response announces the length, and its chunks follow one in each frame. Other requests and responses
//! therefore wait for at most one chunk.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use crate::grpc::{
    limits::{CHUNK_LEN, PARTIAL_COUNT_MAX, PARTIAL_LEN_MAX},
    proto::Chunk,
};

/// Returns whether a value of `len` bytes is sent in chunks.
pub(crate) const fn needs_chunking(len: usize) -> bool {
    len > CHUNK_LEN
}

/// The large values being sent. Their chunks are interleaved round-robin.
#[derive(Default)]
pub(crate) struct ChunkSender {
    values: VecDeque<OutgoingValue>,
    /// The total size of the values, including chunks already sent.
    len: usize,
}

struct OutgoingValue {
    id: u64,
    len: usize,
    rest: Bytes,
}

impl ChunkSender {
    /// Queues a value. It must be announced no later than the frame with its first chunk.
    pub(crate) fn send(&mut self, id: u64, value: Bytes) {
        self.len += value.len();
        self.values.push_back(OutgoingValue { id, len: value.len(), rest: value });
    }

    /// Returns whether the peer has space for another chunked request of `len` bytes. One that exceeds the space is
    /// sent alone.
    pub(crate) fn can_announce(&self, len: usize) -> bool {
        let has_space = self.values.len() < PARTIAL_COUNT_MAX && self.len + len <= PARTIAL_LEN_MAX;
        has_space || self.values.is_empty()
    }

    /// Returns the next chunk. Drops values that are no longer `wanted` and reports their IDs as cancelled.
    pub(crate) fn next_chunk(&mut self, wanted: impl Fn(u64) -> bool, cancelled: &mut Vec<u64>) -> Option<Chunk> {
        loop {
            let OutgoingValue { id, len, mut rest } = self.values.pop_front()?;
            if !wanted(id) {
                self.len -= len;
                cancelled.push(id);
                continue;
            }
            let data = rest.split_to(CHUNK_LEN.min(rest.len()));
            if rest.is_empty() {
                self.len -= len;
            } else {
                self.values.push_back(OutgoingValue { id, len, rest });
            }
            return Some(Chunk { id, data });
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Reassembles a value from its chunks. Allocates as chunks arrive instead of trusting the announced size.
pub(crate) struct ChunkAssembler {
    len: usize,
    bytes: BytesMut,
}

impl ChunkAssembler {
    pub(crate) fn new(len: usize) -> Self {
        Self { len, bytes: BytesMut::new() }
    }

    /// Returns the announced size of the value.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Appends a chunk and returns the value once it is complete.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is empty, is larger than [`CHUNK_LEN`] or overruns the announced size.
    pub(crate) fn add(&mut self, chunk: &[u8]) -> Result<Option<Bytes>, &'static str> {
        if chunk.is_empty() || chunk.len() > CHUNK_LEN || chunk.len() > self.len - self.bytes.len() {
            return Err("a chunk is empty, too long, or more than was announced");
        }
        self.bytes.extend_from_slice(chunk);
        Ok((self.bytes.len() == self.len).then(|| self.bytes.split().freeze()))
    }
}
