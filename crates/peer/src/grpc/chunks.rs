//! Long values in pieces: [`ChunkSender`] cuts them up, [`ChunkAssembler`] puts them together.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::{
    limits::{CHUNK_LEN, PARTIAL_COUNT_MAX, PARTIAL_LEN_MAX},
    proto::Chunk,
};

/// Whether a value of `len` bytes travels in pieces.
pub(super) const fn needs_chunking(len: usize) -> bool {
    len > CHUNK_LEN
}

/// Values that are being sent, a piece of each in turn.
#[derive(Default)]
pub(super) struct ChunkSender {
    values: VecDeque<OutgoingValue>,
    /// The lengths of these values, with what has left of them.
    len: usize,
}

struct OutgoingValue {
    id: u64,
    len: usize,
    rest: Bytes,
}

impl ChunkSender {
    /// Takes a value that was announced, or is about to be.
    pub(super) fn send(&mut self, id: u64, value: Bytes) {
        self.len += value.len();
        self.values.push_back(OutgoingValue { id, len: value.len(), rest: value });
    }

    /// Whether a node that is written to takes one more value of so many bytes now. One that it never takes it refuses itself.
    pub(super) fn can_announce(&self, len: usize) -> bool {
        let has_space = self.values.len() < PARTIAL_COUNT_MAX && self.len + len <= PARTIAL_LEN_MAX;
        has_space || self.values.is_empty()
    }

    /// The next piece of those values that are still `wanted`. The ids of the others go into `cancelled`.
    pub(super) fn next_chunk(&mut self, wanted: impl Fn(u64) -> bool, cancelled: &mut Vec<u64>) -> Option<Chunk> {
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

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

/// A value of which pieces arrive. It takes memory as they come, whatever was announced.
pub(super) struct ChunkAssembler {
    len: usize,
    bytes: BytesMut,
}

impl ChunkAssembler {
    pub(super) fn new(len: usize) -> Self {
        Self { len, bytes: BytesMut::new() }
    }

    /// The length that was announced.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a piece; gives the value once it is whole.
    ///
    /// # Errors
    ///
    /// What is wrong with the piece.
    pub(super) fn add(&mut self, chunk: &[u8]) -> Result<Option<Bytes>, &'static str> {
        if chunk.is_empty() || chunk.len() > CHUNK_LEN || chunk.len() > self.len - self.bytes.len() {
            return Err("a chunk is empty, too long, or more than was announced");
        }
        self.bytes.extend_from_slice(chunk);
        Ok((self.bytes.len() == self.len).then(|| self.bytes.split().freeze()))
    }
}
