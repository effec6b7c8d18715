//! Encodes outgoing requests into a frame.

use std::{collections::HashMap, sync::Arc};

use bytes::{Bytes, BytesMut};
use larder_core::{
    peer::{PeerGet, PeerWrite, WriteOp},
    trace::TraceHeaders,
};
use prost::Message;
use tokio::time::Instant;

use crate::grpc::{
    limits,
    link::traced_write::TracedWrite,
    proto::{self, Frame, Request, request::Op},
    wire::{chunks, control::OutgoingControl, convert, fast_path, tags},
};

/// A request frame under construction. Large values are set aside to be sent in chunks.
#[derive(Default)]
pub(crate) struct FrameBuilder {
    groups: GroupNames,
    message: BytesMut,
    count: usize,
    /// Values to send in chunks, each with the ID of its request.
    pub(crate) large_values: Vec<(u64, Bytes)>,
    now: Option<Instant>,
}

impl FrameBuilder {
    /// Creates a builder that encodes into `buffer`, which must be empty.
    pub(crate) fn new(buffer: BytesMut) -> Self {
        Self { message: buffer, ..Self::default() }
    }

    /// Returns the buffer of an unused builder for reuse.
    pub(crate) fn into_buffer(self) -> BytesMut {
        self.message
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns whether the frame has reached its size or request limit.
    pub(crate) fn is_full(&self) -> bool {
        self.message.len() + self.groups.len >= limits::FRAME_LEN || self.count >= limits::FRAME_COUNT_MAX
    }

    pub(crate) fn push_get(&mut self, id: u64, get: &PeerGet, trace: Option<TraceHeaders>, deadline: Instant) {
        let PeerGet { group, key, role, value_len_max, .. } = get;
        let op = convert::encode_get(*role, *value_len_max);
        if trace.is_some() {
            let request = Request { op: Some(Op::Get(op)), trace: convert::encode_trace(trace), ..Request::default() };
            return self.push_request(id, Some(group), key.as_bytes(), deadline, request);
        }
        let (group, left_ms) = self.begin_request(Some(group), deadline);
        fast_path::write_get(&mut self.message, id, group, key.as_bytes(), left_ms, op);
    }

    pub(crate) fn push_write(&mut self, id: u64, TracedWrite { write, trace }: TracedWrite) {
        let condition = convert::encode_condition(write.condition);
        let op = match write.op {
            WriteOp::Delete => Op::Delete(proto::Delete { condition }),
            WriteOp::Invalidate { ends_guard } => Op::Invalidate(proto::Invalidate { ends_guard }),
            WriteOp::Put { value, ttl } => {
                let tags = tags::encode(&value);
                let content_type = value.marked_content_type().map(str::to_owned).unwrap_or_default();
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
        let trace = convert::encode_trace(trace);
        let request = Request { op: Some(op), idempotency_key, trace, ..Request::default() };
        self.push_request(id, Some(&write.group), write.key.as_bytes(), write.deadline, request);
    }

    pub(crate) fn push_control(
        &mut self,
        id: u64,
        OutgoingControl { request, body }: OutgoingControl,
        deadline: Instant,
    ) {
        self.push(id, request.group.as_ref(), &request.key, deadline, request.op);
        if !body.is_empty() {
            self.large_values.push((id, body));
        }
    }

    pub(crate) fn push_ping(&mut self, id: u64, deadline: Instant) {
        self.push(id, None, b"", deadline, Op::Ping(proto::Ping {}));
    }

    fn push(&mut self, id: u64, group: Option<&Arc<str>>, key: &[u8], deadline: Instant, op: Op) {
        self.push_request(id, group, key, deadline, Request { op: Some(op), ..Request::default() });
    }

    /// Completes `request` with the fields that all requests have, and appends it.
    fn push_request(&mut self, id: u64, group: Option<&Arc<str>>, key: &[u8], deadline: Instant, request: Request) {
        let (group, left_ms) = self.begin_request(group, deadline);
        let request = Request { id, group, key: Bytes::copy_from_slice(key), left_ms, ..request };
        fast_path::write_request(&mut self.message, &request);
    }

    /// Counts a new request. Returns its group index and the milliseconds until its deadline.
    fn begin_request(&mut self, group: Option<&Arc<str>>, deadline: Instant) -> (u32, u64) {
        let now = *self.now.get_or_insert_with(Instant::now);
        self.count += 1;
        let group = group.map_or(0, |group| self.groups.index_of(group));
        (group, convert::millis(deadline.saturating_duration_since(now)))
    }

    /// Appends the fields of `frame` to the encoded requests and returns the complete message.
    pub(crate) fn into_message(self, mut frame: Frame) -> BytesMut {
        frame.groups = self.groups.names.iter().map(|group| group.to_string()).collect();
        let mut message = self.message;
        message.reserve(frame.encoded_len());
        // Protobuf allows fields in any order.
        frame.encode_raw(&mut message);
        message
    }
}

/// Returns the total size of a write's variable-length fields, excluding a value that is sent in chunks.
pub(crate) fn write_len(write: &PeerWrite) -> usize {
    let value_len = match &write.op {
        WriteOp::Put { value, .. } => {
            let inline_len = if chunks::needs_chunking(value.len()) { 0 } else { value.len() };
            inline_len + value.marked_content_type().map_or(0, str::len) + size_of_val(value.tag_list())
        }
        WriteOp::Delete | WriteOp::Invalidate { .. } => 0,
    };
    value_len + write.key.as_bytes().len() + write.idempotency_key.as_ref().map_or(0, |key| key.len())
}

/// The group names used by a frame's requests. Usually there is one, but there can be a thousand.
#[derive(Default)]
struct GroupNames {
    names: Vec<Arc<str>>,
    /// The encoded size of the names, in bytes.
    len: usize,
    /// The index of the most recently used name.
    last: u32,
    /// Maps names to indexes. Stays empty while all requests use the same name.
    indexes: HashMap<Arc<str>, u32>,
}

impl GroupNames {
    /// Returns the index of a group name, adding the name if it is new.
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
        // Allow one byte for the field tag and up to two for the length.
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
                // Use a new allocation each time, to bypass the pointer comparison.
                let group: Arc<str> = format!("group {number}").into();
                assert_eq!(names.index_of(&group), number, "round {round}");
                assert_eq!(names.index_of(&group), number);
            }
        }
        assert_eq!(names.names.len(), 1_000);
    }
}
