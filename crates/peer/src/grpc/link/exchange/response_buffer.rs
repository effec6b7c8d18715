//! Buffers outgoing responses as encoded frames.
//!
//! A cached value is copied only once, from the store into its frame. The frame is then written to the socket
//! unchanged.

use std::{collections::VecDeque, mem, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use larder_core::{
    Error, ErrorKind, NodeIdentity, Value,
    peer::{PeerMeta, PeerResponse},
};
use prost::Message;

use crate::grpc::{
    limits,
    proto::{Answer, Chunked, answer::Outcome},
    wire::{
        chunks::{self, ChunkSender},
        control,
        convert::{self, millis},
        fast_path::{self, FoundRef},
        tags,
    },
};

/// The minimum initial capacity of a frame, in bytes. A frame otherwise starts at the previous frame's size, because
/// growing the buffer would copy its values.
const BUFFER_LEN_MIN: usize = 1024;

/// The responses and chunks that are waiting to be sent on one connection.
#[derive(Default)]
pub(super) struct ResponseBuffer {
    small: FrameQueue,
    /// The responses whose values are large, but not chunked. The two queues take turns.
    large: FrameQueue,
    was_last_large: bool,
    /// Whether the next frame has waited for further responses.
    has_waited: bool,
    /// The number of unsent bytes in chunked values.
    chunked_len: usize,
    chunks: ChunkSender,
}

/// Encoded responses that are sent in order.
#[derive(Default)]
struct FrameQueue {
    /// Full frames, oldest first.
    full: VecDeque<BufferedFrame>,
    /// The frame that receives the next response. Its bytes are in `buffer`.
    open: BufferedFrame,
    buffer: BytesMut,
    /// The size of the last frame sent.
    last_len: usize,
    count: usize,
    /// The total size of the full frames.
    full_len: usize,
}

/// A response frame that has not been sent yet.
#[derive(Default)]
struct BufferedFrame {
    /// The encoded responses. Empty until the frame is closed.
    message: BytesMut,
    count: usize,
    /// Values to send in chunks, each with the ID of its response.
    large_values: Vec<(u64, Bytes)>,
}

/// The response was not added, because its value does not fit yet. Holds the size of the value.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct BufferFull(pub(super) usize);

impl ResponseBuffer {
    /// Returns the number of buffered responses.
    pub(super) fn count(&self) -> usize {
        self.small.count + self.large.count
    }

    /// Returns the number of buffered bytes, including chunked values.
    pub(super) fn len(&self) -> usize {
        self.small.len() + self.large.len() + self.chunked_len
    }

    /// Returns true once for each frame that is so short that sending it costs more than its responses.
    pub(super) fn wait_for_more(&mut self) -> bool {
        const SHORT_LEN_MAX: usize = 16 << 10;
        (1..=SHORT_LEN_MAX).contains(&self.len()) && !std::mem::replace(&mut self.has_waited, true)
    }

    /// Returns whether a new small response would wait behind a whole frame of others.
    pub(super) fn has_small_backlog(&self) -> bool {
        self.small.full_len > 0
    }

    /// Returns whether a value of `len` bytes fits. The open frames are not counted, so that a value of the maximum
    /// size fits in an otherwise empty buffer.
    pub(super) fn has_room(&self, len: usize) -> bool {
        let fits_reserve = len <= limits::SMALL_VALUE_LEN_MAX && self.small.full_len < limits::SMALL_RESERVE_LEN;
        fits_reserve || self.small.full_len + self.large.full_len + self.chunked_len + len <= limits::READY_LEN_MAX
    }

    /// Adds the response to a get, or fails if it does not fit yet.
    pub(super) fn push_get(
        &mut self,
        id: u64,
        response: Result<PeerResponse, Error>,
        value_len_max: usize,
    ) -> Result<(), BufferFull> {
        let outcome = match response {
            Ok(PeerResponse::Found { value, meta, lease }) => {
                let len = value.as_ref().map_or(0, |value| value.len());
                if len > value_len_max {
                    convert::encode_error(&convert::too_large(value_len_max))
                } else if len > limits::READY_LEN_MAX {
                    convert::encode_error(&value_too_large(limits::READY_LEN_MAX))
                } else if self.has_room(len) {
                    self.push_found(id, value, meta, lease);
                    return Ok(());
                } else {
                    return Err(BufferFull(len));
                }
            }
            // Each of these responses contains the whole member list, so they must respect the limit too.
            Ok(PeerResponse::NotOwner { .. }) if !self.has_room(0) => return Err(BufferFull(0)),
            Ok(PeerResponse::NotOwner { members, to }) => convert::not_owner(&members, to),
            Ok(PeerResponse::NotHeld) => convert::not_held(),
            Err(error) => convert::encode_error(&error),
        };
        self.push(id, outcome);
        Ok(())
    }

    fn push_found(&mut self, id: u64, value: Option<Value>, meta: Option<PeerMeta>, lease: Option<Duration>) {
        let mut found = FoundRef { lease_ms: lease.map(millis), ..FoundRef::default() };
        if let Some(PeerMeta { version, age, ttl_left, load_start }) = meta {
            found.load_start = load_start.to_bits();
            found.version = Some(convert::encode_version(version));
            found.age_ms = millis(age);
            found.ttl_left_ms = ttl_left.map(convert::millis_ceil);
        }
        let (tags, mut is_chunked) = (value.as_ref().map(tags::encode), false);
        let mut queue = &mut self.small;
        if let Some(value) = &value {
            found.content_type = value.shaped_content_type().unwrap_or_default();
            found.tags = tags.as_deref().unwrap_or_default();
            found.reuse = convert::encode_reuse(value);
            found.header_lines = value.header_lines();
            is_chunked = chunks::needs_chunking(value.len());
            if is_chunked {
                found.chunked_len = value.len() as u64;
            } else {
                found.value = Some(value);
                if value.len() > limits::SMALL_VALUE_LEN_MAX {
                    queue = &mut self.large;
                }
            }
        }
        let start = queue.begin_response();
        fast_path::write_found(&mut queue.buffer, id, &found);
        if queue.check_response(id, start)
            && is_chunked
            && let Some(value) = value
        {
            self.chunked_len += value.len();
            queue.open.large_values.push((id, value.into_bytes()));
        }
        queue.finish_response();
    }

    /// Adds a response without checking for space. Call [`has_room`](Self::has_room) first if it may be large.
    pub(super) fn push(&mut self, id: u64, outcome: Outcome) {
        let start = self.small.begin_response();
        fast_path::write_response(&mut self.small.buffer, &Answer { id, outcome: Some(outcome) });
        self.small.check_response(id, start);
        self.small.finish_response();
    }

    /// Like [`push`](Self::push), for the reply to a control message that follows in chunks.
    pub(super) fn push_chunked(&mut self, id: u64, outcome: Outcome) {
        if outcome.encoded_len() > limits::CONTROL_LEN_MAX {
            return self.push(id, convert::encode_error(&control::too_large()));
        }
        let body = Bytes::from(Answer { id: 0, outcome: Some(outcome) }.encode_to_vec());
        let chunked = Chunked { len: body.len() as u64 };
        self.chunked_len += body.len();
        self.small.open.large_values.push((id, body));
        self.push(id, Outcome::Chunked(chunked));
    }

    /// Returns the next frame in two parts: the encoded message, and trailing chunk data that is sent without copying.
    pub(super) fn next_frame(&mut self, identity: &NodeIdentity) -> Option<(Bytes, Bytes)> {
        let is_large_due = self.large.count > 0 && (self.small.count == 0 || !self.was_last_large);
        self.was_last_large = is_large_due;
        self.has_waited = false;
        let mut frame = if is_large_due { self.large.pop() } else { self.small.pop() };
        for (id, value) in frame.large_values {
            self.chunks.send(id, value);
        }
        // The chunk goes last, because a response in this frame may announce it.
        let chunk = self.chunks.next_chunk(|_| true, &mut Vec::new());
        if frame.message.is_empty() {
            chunk.as_ref()?;
            frame.message.put_slice(&[0; fast_path::HEADER_LEN]);
        }
        let data = chunk.map_or_else(Bytes::new, |chunk| {
            self.chunked_len -= chunk.data.len();
            fast_path::write_chunk_header(&mut frame.message, &chunk);
            chunk.data
        });
        fast_path::write_header(
            &mut frame.message,
            data.len(),
            identity.reading().to_bits(),
            identity.view_digest(),
            identity.moment().as_nanos(),
        );
        Some((frame.message.freeze(), data))
    }
}

impl FrameQueue {
    fn len(&self) -> usize {
        self.full_len + self.buffer.len()
    }

    /// Opens a frame if necessary, and returns the offset of the next response.
    fn begin_response(&mut self) -> usize {
        if self.buffer.is_empty() {
            self.buffer.reserve(self.last_len.max(BUFFER_LEN_MIN));
            self.buffer.put_slice(&[0; fast_path::HEADER_LEN]);
        }
        self.buffer.len()
    }

    /// Returns whether the response encoded at `start` fits in a frame, and replaces it with an error if not. An oversized
    /// frame would make the peer close the connection, failing all its other requests.
    #[inline]
    fn check_response(&mut self, id: u64, start: usize) -> bool {
        let fits = self.buffer.len() - start <= limits::ANSWER_LEN_MAX;
        if !fits {
            self.buffer.truncate(start);
            let outcome = Some(convert::encode_error(&metadata_too_large()));
            fast_path::write_response(&mut self.buffer, &Answer { id, outcome });
        }
        fits
    }

    /// Counts a response, and closes the frame if it is full.
    #[inline]
    fn finish_response(&mut self) {
        self.count += 1;
        self.open.count += 1;
        if self.open.count >= limits::FRAME_COUNT_MAX || self.buffer.len() >= limits::FRAME_LEN {
            let message = self.buffer.split();
            self.full_len += message.len();
            self.full.push_back(BufferedFrame { message, ..mem::take(&mut self.open) });
        }
    }

    /// Removes the oldest frame, which is empty if there are no responses.
    fn pop(&mut self) -> BufferedFrame {
        let frame = match self.full.pop_front() {
            Some(frame) => {
                self.full_len -= frame.message.len();
                frame
            }
            None => BufferedFrame { message: self.buffer.split(), ..mem::take(&mut self.open) },
        };
        self.last_len = frame.message.len();
        self.count -= frame.count;
        frame
    }
}

pub(super) fn value_too_large(len_max: usize) -> Error {
    let message =
        format!("the value is longer than the {len_max} bytes that can be sent between nodes: store it in parts");
    Error::new(ErrorKind::TooLarge, message)
}

fn metadata_too_large() -> Error {
    let message = "the value's metadata is too large to send to another node: use a shorter content type";
    Error::new(ErrorKind::TooLarge, message)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use larder_core::{Reuse, Version, testing::clock::TokioClock, version::HybridTime};
    use prost::Message;

    use super::*;
    use crate::grpc::proto::{self, Found, Frame};

    fn identity() -> NodeIdentity {
        NodeIdentity::new("a", 7, Arc::new(TokioClock::new()))
    }

    /// Checks the gRPC length prefix and decodes the frame with prost.
    fn decode_frame((message, tail): (Bytes, Bytes)) -> Frame {
        let whole = [&message[..], &tail[..]].concat();
        let len = u32::from_be_bytes([whole[1], whole[2], whole[3], whole[4]]) as usize;
        assert_eq!((whole[0], whole.len()), (0, 5 + len), "expected an uncompressed, length-prefixed message");
        Frame::decode(&whole[5..]).unwrap()
    }

    fn found(value: impl Into<Value>) -> Result<PeerResponse, Error> {
        Ok(larder_core::testing::peer::found(value))
    }

    fn value_of(outcome: Option<Outcome>) -> Option<Bytes> {
        match outcome {
            Some(Outcome::Found(found)) => found.value,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn responses_of_all_kinds_are_sent_in_order() {
        let (mut responses, identity) = (ResponseBuffer::default(), identity());
        let meta = PeerMeta {
            version: Version::new(HybridTime::from_bits(9), 8),
            age: Duration::from_millis(7),
            ttl_left: Some(Duration::ZERO),
            load_start: HybridTime::from_bits(6),
        };
        let reuse = Reuse { clients_keep: Some(Duration::from_secs(5)), ..Reuse::default() };
        let value = Value::from("v").with_content_type("text/plain").with_reuse(reuse);
        let response =
            PeerResponse::Found { value: Some(value), meta: Some(meta), lease: Some(Duration::from_secs(1)) };
        responses.push_get(1, Ok(response), 1).unwrap();
        responses.push_get(2, found("too long"), 1).unwrap();
        responses.push_get(3, Ok(PeerResponse::NotHeld), 1).unwrap();
        responses.push_get(4, Err(Error::new(ErrorKind::Origin, "it failed")), 1).unwrap();
        assert!(responses.count() == 4 && responses.len() > 0);
        let frame = decode_frame(responses.next_frame(&identity).unwrap());
        assert_eq!((frame.clock, frame.view), (identity.reading().to_bits(), identity.view_digest()));
        let expected = Found {
            value: Some("v".into()),
            content_type: "text/plain".into(),
            version: Some(convert::encode_version(meta.version)),
            age_ms: 7,
            load_start: 6,
            ttl_left_ms: Some(0),
            lease_ms: Some(1_000),
            reuse: Some(proto::Reuse { clients_keep_ms: Some(5_000), ..proto::Reuse::default() }),
            ..Found::default()
        };
        let outcomes: Vec<_> =
            frame.answers.into_iter().map(|response| (response.id, response.outcome.unwrap())).collect();
        let failed = convert::encode_error(&Error::new(ErrorKind::Origin, "it failed"));
        let too_large = convert::encode_error(&convert::too_large(1));
        assert_eq!(outcomes, [(1, Outcome::Found(expected)), (2, too_large), (3, convert::not_held()), (4, failed)]);
        assert!(responses.next_frame(&identity).is_none());
        assert_eq!((responses.count(), responses.len()), (0, 0));
    }

    /// A remaining TTL of zero would mark the value as stale.
    #[tokio::test]
    async fn remaining_ttl_is_rounded_up() {
        let (mut responses, identity) = (ResponseBuffer::default(), identity());
        let version = Version::new(HybridTime::from_bits(9), 8);
        let meta = PeerMeta {
            version,
            age: Duration::ZERO,
            ttl_left: Some(Duration::from_nanos(1)),
            load_start: Default::default(),
        };
        responses.push_get(1, Ok(PeerResponse::Found { value: None, meta: Some(meta), lease: None }), 1).unwrap();
        let frame = decode_frame(responses.next_frame(&identity).unwrap());
        let Some(Outcome::Found(found)) = &frame.answers[0].outcome else { panic!("{frame:?}") };
        assert_eq!(found.ttl_left_ms, Some(1));
    }

    #[tokio::test]
    async fn frames_are_limited_in_length_and_number() {
        let (mut responses, identity) = (ResponseBuffer::default(), identity());
        let count = 2 * limits::FRAME_COUNT_MAX + 1;
        assert!((0..count).all(|id| responses.push_get(id as u64 + 1, found("v"), 1).is_ok()));
        let large_value = vec![7; limits::FRAME_LEN / 2];
        assert!((0..3).all(|id| responses.push_get(id, found(large_value.clone()), large_value.len()).is_ok()));
        let frames: Vec<Frame> = std::iter::from_fn(|| responses.next_frame(&identity)).map(decode_frame).collect();
        let lens: Vec<usize> = frames.iter().map(|frame| frame.answers.len()).collect();
        assert_eq!(lens, [2, limits::FRAME_COUNT_MAX, 1, limits::FRAME_COUNT_MAX, 1], "large and small take turns");
        let values =
            frames.into_iter().flat_map(|frame| frame.answers).map(|response| value_of(response.outcome).unwrap());
        assert_eq!(values.map(|value| value.len()).sum::<usize>(), count + 3 * large_value.len());
    }

    #[tokio::test]
    async fn large_value_is_chunked_and_counted_until_it_is_sent() {
        let (mut responses, identity) = (ResponseBuffer::default(), identity());
        let large_value: Vec<u8> = (0..2 * limits::CHUNK_LEN + 5).map(|at| at as u8).collect();
        responses.push_get(1, found(large_value.clone()), large_value.len()).unwrap();
        responses.push_get(2, found("v"), 1).unwrap();
        let mut pieces = Vec::new();
        while let Some(frame) = responses.next_frame(&identity) {
            pieces.extend(decode_frame(frame).chunks.into_iter().flat_map(|chunk| chunk.data));
            assert_eq!(responses.len(), large_value.len() - pieces.len());
        }
        assert!(pieces == large_value);
    }

    #[tokio::test]
    async fn buffer_rejects_values_beyond_its_byte_limit() {
        let (mut responses, identity) = (ResponseBuffer::default(), identity());
        let (len, len_max) = (limits::READY_LEN_MAX / 4, usize::MAX);
        let large_value = Value::from(vec![0; len]);
        assert!((0..4).all(|id| responses.push_get(id, found(large_value.clone()), len_max).is_ok()));
        assert_eq!(responses.push_get(4, found(large_value.clone()), len_max), Err(BufferFull(len)));
        responses.push_get(4, Ok(PeerResponse::NotHeld), len_max).unwrap();
        while !responses.has_room(len) {
            assert!(responses.next_frame(&identity).is_some());
        }
        responses.push_get(5, found(large_value), len_max).unwrap();
    }

    #[tokio::test]
    async fn largest_value_fits_and_a_larger_one_is_rejected() {
        let (mut responses, identity) = (ResponseBuffer::default(), identity());
        let large_value = |len: usize| found(Bytes::from(vec![0; len]));
        responses.push_get(1, large_value(limits::READY_LEN_MAX + 1), usize::MAX).unwrap();
        responses.push_get(2, large_value(limits::READY_LEN_MAX), usize::MAX).unwrap();
        let outcomes: Vec<_> = decode_frame(responses.next_frame(&identity).unwrap()).answers.into_iter().collect();
        assert_eq!(outcomes[0].outcome, Some(convert::encode_error(&value_too_large(limits::READY_LEN_MAX))));
        assert!(matches!(&outcomes[1].outcome, Some(Outcome::Found(found)) if found.chunked_len > 0));
    }

    #[tokio::test]
    async fn frames_never_exceed_the_response_frame_limit() {
        let (mut responses, identity) = (ResponseBuffer::default(), identity());
        let typed = |value: Value, len: usize| found(value.with_content_type("t".repeat(len)));
        let large_value = Value::from(vec![7; limits::CHUNK_LEN + 1]);
        for id in 0..3 {
            // Nearly fill a frame, then add the largest possible response.
            responses.push_get(3 * id, typed("v".into(), limits::FRAME_LEN - 200), 1).unwrap();
            responses
                .push_get(3 * id + 1, typed(large_value.clone(), limits::ANSWER_LEN_MAX - 100), usize::MAX)
                .unwrap();
            responses.push_get(3 * id + 2, typed(large_value.clone(), limits::ANSWER_LEN_MAX), usize::MAX).unwrap();
            while let Some(frame) = responses.next_frame(&identity) {
                assert!(frame.0.len() + frame.1.len() <= limits::RESPONSE_FRAME_LEN_MAX);
                for response in decode_frame(frame).answers {
                    assert_eq!(
                        matches!(response.outcome, Some(Outcome::Failed(_))),
                        response.id % 3 == 2,
                        "{}",
                        response.id
                    );
                }
            }
        }
    }
}
