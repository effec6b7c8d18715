//! [`FrameBuilder`]: the requests of the frame that is put together.

use std::{collections::HashMap, sync::Arc};

use bytes::{Bytes, BytesMut};
use larder_core::peer::{PeerGet, PeerWrite, WriteOp};
use prost::Message;
use tokio::time::Instant;

use super::{
    chunks, convert, limits,
    pending::EncodedSlotCall,
    proto::{self, Frame, Request, request::Op},
    wire,
};

/// The requests of a frame, as they are sent. What does not fit follows in chunks.
#[derive(Default)]
pub(super) struct FrameBuilder {
    groups: GroupNames,
    message: BytesMut,
    count: usize,
    /// Values too long for a frame, each with its request's id.
    pub(super) large_values: Vec<(u64, Bytes)>,
    now: Option<Instant>,
}

impl FrameBuilder {
    /// Writes into `buffer`, which is empty.
    pub(super) fn new(buffer: BytesMut) -> Self {
        Self { message: buffer, ..Self::default() }
    }

    /// What it writes into, if it was not used.
    pub(super) fn into_buffer(self) -> BytesMut {
        self.message
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Whether it takes nothing more.
    pub(super) fn is_full(&self) -> bool {
        self.message.len() + self.groups.len >= limits::FRAME_LEN || self.count >= limits::FRAME_COUNT_MAX
    }

    pub(super) fn push_get(&mut self, id: u64, get: &PeerGet, deadline: Instant) {
        let PeerGet { group, key, role, value_len_max, .. } = get;
        let op = convert::encode_get(*role, *value_len_max);
        let (group, left_ms) = self.begin_request(Some(group), deadline);
        wire::write_get(&mut self.message, id, group, key.as_bytes(), left_ms, op);
    }

    pub(super) fn push_write(&mut self, id: u64, write: PeerWrite) {
        let condition = convert::encode_condition(write.condition);
        let op = match write.op {
            WriteOp::Delete => Op::Delete(proto::Delete { condition }),
            WriteOp::Invalidate { ends_guard } => Op::Invalidate(proto::Invalidate { ends_guard }),
            WriteOp::Put { value, ttl } => {
                let tags = convert::encode_tags(value.tags());
                let content_type = value.content_type().map(str::to_owned).unwrap_or_default();
                let (mut value, mut chunked_len) = (value.into_bytes(), 0);
                if chunks::needs_chunking(value.len()) {
                    chunked_len = value.len() as u64;
                    self.large_values.push((id, std::mem::take(&mut value)));
                }
                let ttl_ms = ttl.map(convert::millis);
                Op::Put(proto::Put { value, content_type, ttl_ms, condition, chunked_len, tags })
            }
        };
        let idempotency_key = write.idempotency_key.map(|key| key.to_string()).unwrap_or_default();
        self.push_with_idempotency_key(
            id,
            Some(&write.group),
            write.key.as_bytes(),
            write.deadline,
            op,
            idempotency_key,
        );
    }

    pub(super) fn push_slot_call(&mut self, id: u64, call: EncodedSlotCall, deadline: Instant) {
        self.push(id, call.group.as_ref(), call.key.as_ref().map_or(b"", |key| key.as_bytes()), deadline, call.op);
    }

    pub(super) fn push_ping(&mut self, id: u64, deadline: Instant) {
        self.push(id, None, b"", deadline, Op::Ping(proto::Ping {}));
    }

    fn push(&mut self, id: u64, group: Option<&Arc<str>>, key: &[u8], deadline: Instant, op: Op) {
        self.push_with_idempotency_key(id, group, key, deadline, op, String::new());
    }

    fn push_with_idempotency_key(
        &mut self,
        id: u64,
        group: Option<&Arc<str>>,
        key: &[u8],
        deadline: Instant,
        op: Op,
        idempotency_key: String,
    ) {
        let (group, left_ms) = self.begin_request(group, deadline);
        let request = Request { id, group, key: Bytes::copy_from_slice(key), left_ms, op: Some(op), idempotency_key };
        wire::write_request(&mut self.message, &request);
    }

    /// Counts a request. Says which of the frame's groups it is of, and how many milliseconds it has left.
    fn begin_request(&mut self, group: Option<&Arc<str>>, deadline: Instant) -> (u32, u64) {
        let now = *self.now.get_or_insert_with(Instant::now);
        self.count += 1;
        let group = group.map_or(0, |group| self.groups.index_of(group));
        (group, convert::millis(deadline.saturating_duration_since(now)))
    }

    /// The whole frame, with what else is in it.
    pub(super) fn into_message(self, mut frame: Frame) -> BytesMut {
        frame.groups = self.groups.names.iter().map(|group| group.to_string()).collect();
        let mut message = self.message;
        message.reserve(frame.encoded_len());
        // The order of fields is of no account.
        frame.encode_raw(&mut message);
        message
    }
}

/// How many bytes of a frame a write takes, but for numbers: all that has a length of its own, and travels with its request.
pub(super) fn write_len(write: &PeerWrite) -> usize {
    let value_len = match &write.op {
        WriteOp::Put { value, .. } => {
            let inline_len = if chunks::needs_chunking(value.len()) { 0 } else { value.len() };
            inline_len + value.content_type().map_or(0, str::len)
        }
        WriteOp::Delete | WriteOp::Invalidate { .. } => 0,
    };
    value_len + write.key.as_bytes().len() + write.idempotency_key.as_ref().map_or(0, |key| key.len())
}

/// The names of the groups that a frame's requests are of. Most frames name one; some have requests of a thousand.
#[derive(Default)]
struct GroupNames {
    names: Vec<Arc<str>>,
    /// How many bytes they take.
    len: usize,
    /// The place of the last request's group.
    last: u32,
    /// Where each name stands, once there are several.
    indexes: HashMap<Arc<str>, u32>,
}

impl GroupNames {
    /// The place of a group's name, which is added if it is new.
    fn index_of(&mut self, group: &Arc<str>) -> u32 {
        match self.names.get(self.last as usize) {
            Some(last) if Arc::ptr_eq(last, group) => return self.last,
            Some(first) if self.indexes.is_empty() => drop(self.indexes.insert(first.clone(), 0)),
            Some(_) => {}
            None => {
                self.add(group);
                return 0;
            }
        }
        let new = u32::try_from(self.names.len()).unwrap_or(u32::MAX);
        self.last = *self.indexes.entry(group.clone()).or_insert(new);
        if self.last == new {
            self.add(group);
        }
        self.last
    }

    fn add(&mut self, group: &Arc<str>) {
        // With the field's number, and a length of one byte or two.
        self.len += group.len() + 3;
        self.names.push(group.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_names_are_deduplicated() {
        let mut names = GroupNames::default();
        for round in 0..3 {
            for number in 0..1_000_u32 {
                // Not the same allocation each time.
                let group: Arc<str> = format!("group {number}").into();
                assert_eq!(names.index_of(&group), number, "round {round}");
                assert_eq!(names.index_of(&group), number);
            }
        }
        assert_eq!(names.names.len(), 1_000);
    }
}
