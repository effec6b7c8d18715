//! Fast-path protobuf encoding and decoding for gets, their responses and the entries of pages.
//!
//! A frame can carry hundreds of gets, and prost would build a tree of structs for each. This module handles the common
//! messages of `proto/larder/peer/v1/peer.proto` directly. Other messages and malformed input fall back to prost.
//! Property tests check that both paths agree.

mod entries;
mod gets;
mod responses;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

pub(crate) use self::{
    entries::{read_entries, write_entry},
    gets::GetFrame,
    responses::ResponseFrame,
};
use crate::grpc::{
    limits::FIELDS_MAX,
    proto::{Answer, Chunk, Found, Frame, Get, Request, Reuse, Version, answer::Outcome, request::Op},
};

/// Builds a protobuf field key from a field number and a wire type.
const fn key(number: u64, wire_type: u64) -> u64 {
    number << 3 | wire_type
}

const VARINT: u64 = 0;
const FIXED64: u64 = 1;
const LEN: u64 = 2;
const FIXED32: u64 = 5;

mod frame {
    pub(super) const CLOCK: u64 = super::key(1, super::FIXED64);
    pub(super) const VIEW: u64 = super::key(2, super::FIXED64);
    pub(super) const GROUPS: u64 = super::key(4, super::LEN);
    pub(super) const REQUESTS: u64 = super::key(5, super::LEN);
    pub(super) const ANSWERS: u64 = super::key(6, super::LEN);
    pub(super) const CHUNKS: u64 = super::key(7, super::LEN);
    pub(super) const RESPONDER_TIME: u64 = super::key(9, super::FIXED64);
}

mod request {
    pub(super) const ID: u64 = super::key(1, super::FIXED64);
    pub(super) const GROUP: u64 = super::key(2, super::VARINT);
    pub(super) const KEY: u64 = super::key(3, super::LEN);
    pub(super) const LEFT_MS: u64 = super::key(4, super::VARINT);
    pub(super) const GET: u64 = super::key(5, super::LEN);
}

mod get {
    pub(super) const ASKED_AS: u64 = super::key(1, super::VARINT);
    pub(super) const VALUE_LEN_MAX: u64 = super::key(2, super::VARINT);
}

mod answer {
    pub(super) const ID: u64 = super::key(1, super::FIXED64);
    pub(super) const FOUND: u64 = super::key(2, super::LEN);
}

mod found {
    pub(super) const VALUE: u64 = super::key(1, super::LEN);
    pub(super) const CHUNKED_LEN: u64 = super::key(2, super::VARINT);
    pub(super) const CONTENT_TYPE: u64 = super::key(3, super::LEN);
    pub(super) const VERSION: u64 = super::key(4, super::LEN);
    pub(super) const AGE_MS: u64 = super::key(5, super::VARINT);
    pub(super) const TTL_LEFT_MS: u64 = super::key(6, super::VARINT);
    pub(super) const LEASE_MS: u64 = super::key(7, super::VARINT);
    pub(super) const TAGS: u64 = super::key(8, super::LEN);
    pub(super) const REUSE: u64 = super::key(9, super::LEN);
    pub(super) const LOAD_START: u64 = super::key(10, super::FIXED64);
    pub(super) const HEADER_LINES: u64 = super::key(11, super::LEN);
}

mod chunk {
    pub(super) const ID: u64 = super::key(1, super::FIXED64);
    pub(super) const DATA: u64 = super::key(2, super::LEN);
}

mod version {
    pub(super) const READING: u64 = super::key(1, super::FIXED64);
    pub(super) const INCARNATION: u64 = super::key(2, super::FIXED32);
}

/// Reads a message field by field.
#[derive(Clone, Copy)]
struct FieldReader<'a> {
    /// The whole frame. Decoded values share its buffer.
    frame: &'a Bytes,
    /// The unread bytes of the current message.
    rest: &'a [u8],
}

impl<'a> FieldReader<'a> {
    fn new(frame: &'a Bytes) -> Self {
        Self { frame, rest: frame }
    }

    #[inline]
    fn varint(&mut self) -> Option<u64> {
        let (first, rest) = self.rest.split_first()?;
        if *first < 0x80 {
            self.rest = rest;
            return Some((*first).into());
        }
        let mut value = 0;
        // Leave ten-byte varints to prost, which checks them for overflow.
        for (at, byte) in self.rest.iter().take(9).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * at);
            if *byte < 0x80 {
                self.rest = &self.rest[at + 1..];
                return Some(value);
            }
        }
        None
    }

    #[inline]
    fn fixed<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (fixed, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*fixed)
    }

    #[inline]
    fn fixed64(&mut self) -> Option<u64> {
        self.fixed().map(u64::from_le_bytes)
    }

    /// Reads a length-delimited field.
    #[inline]
    fn length_delimited(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.varint()?).ok()?;
        let (part, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(part)
    }

    /// Returns a reader for a nested message.
    #[inline]
    fn nested(&mut self) -> Option<Self> {
        Some(Self { rest: self.length_delimited()?, ..*self })
    }

    fn bytes(&mut self) -> Option<Bytes> {
        self.length_delimited().map(|part| self.frame.slice_ref(part))
    }

    /// Calls `field` for each field of the message. Returns `None` if a key is malformed or `field` returns `None`.
    #[inline]
    fn for_each_field(mut self, mut field: impl FnMut(u64, &mut Self) -> Option<()>) -> Option<()> {
        while !self.rest.is_empty() {
            let key = self.varint()?;
            field(key, &mut self)?;
        }
        Some(())
    }

    /// Decodes one element with `read`, falling back to prost, and appends it to `list`. `count` is the capacity to
    /// reserve.
    fn push_element<T: Message + Default>(
        &mut self,
        list: &mut Vec<T>,
        count: usize,
        read: impl FnOnce(Self, &mut T) -> Option<()>,
    ) -> Option<()> {
        let element = self.nested()?;
        if list.is_empty() {
            list.reserve_exact(count);
        }
        // Decode in place, because the element is large and would otherwise be moved several times.
        list.resize_with(list.len() + 1, T::default);
        let added = list.last_mut()?;
        if read(element, added).is_none() {
            *added = T::decode(self.frame.slice_ref(element.rest)).ok()?;
        }
        Some(())
    }
}

/// Decodes a frame, using its field count as a capacity hint. Returns `None` if the caller must fall back to prost.
pub(crate) fn read_frame(message: &Bytes, fields: usize) -> Option<Frame> {
    let mut frame = Frame::default();
    FieldReader::new(message).for_each_field(|key, reader| {
        match key {
            frame::CLOCK => frame.clock = reader.fixed64()?,
            frame::VIEW => frame.view = reader.fixed64()?,
            frame::RESPONDER_TIME => frame.responder_time = reader.fixed64()?,
            frame::GROUPS => frame.groups.push(str::from_utf8(reader.length_delimited()?).ok()?.to_owned()),
            frame::REQUESTS => reader.push_element(&mut frame.requests, fields, read_request)?,
            frame::ANSWERS => reader.push_element(&mut frame.answers, fields, read_response)?,
            _ => return None,
        }
        Some(())
    })?;
    Some(frame)
}

fn read_request(reader: FieldReader<'_>, request: &mut Request) -> Option<()> {
    reader.for_each_field(|key, reader| {
        match key {
            request::ID => request.id = reader.fixed64()?,
            // Truncate to 32 bits, as prost does.
            request::GROUP => request.group = reader.varint()? as u32,
            request::KEY => request.key = reader.bytes()?,
            request::LEFT_MS => request.left_ms = reader.varint()?,
            request::GET if request.op.is_none() => {
                let mut get = Get::default();
                read_get(reader.nested()?, &mut get)?;
                request.op = Some(Op::Get(get));
            }
            _ => return None,
        }
        Some(())
    })
}

fn read_get(reader: FieldReader<'_>, get: &mut Get) -> Option<()> {
    reader.for_each_field(|key, reader| {
        match key {
            get::ASKED_AS => get.asked_as = reader.varint()? as i32,
            get::VALUE_LEN_MAX => get.value_len_max = reader.varint()?,
            _ => return None,
        }
        Some(())
    })
}

fn read_response(reader: FieldReader<'_>, answer: &mut Answer) -> Option<()> {
    reader.for_each_field(|key, reader| {
        match key {
            answer::ID => answer.id = reader.fixed64()?,
            answer::FOUND if answer.outcome.is_none() => {
                let found = answer.outcome.insert(Outcome::Found(Found::default()));
                let Outcome::Found(found) = found else { return None };
                read_found(reader.nested()?, found)?;
            }
            _ => return None,
        }
        Some(())
    })
}

fn read_found(reader: FieldReader<'_>, found: &mut Found) -> Option<()> {
    reader.for_each_field(|key, reader| {
        match key {
            found::VALUE => found.value = Some(reader.bytes()?),
            found::VERSION if found.version.is_none() => found.version = Some(read_version(reader.nested()?)?),
            found::LOAD_START => found.load_start = reader.fixed64()?,
            found::AGE_MS => found.age_ms = reader.varint()?,
            found::TTL_LEFT_MS => found.ttl_left_ms = Some(reader.varint()?),
            found::LEASE_MS => found.lease_ms = Some(reader.varint()?),
            found::CONTENT_TYPE => found.content_type = str::from_utf8(reader.length_delimited()?).ok()?.to_owned(),
            found::REUSE if found.reuse.is_none() => {
                found.reuse = Some(Reuse::decode(reader.length_delimited()?).ok()?);
            }
            _ => return None,
        }
        Some(())
    })
}

fn read_version(reader: FieldReader<'_>) -> Option<Version> {
    let mut version = Version::default();
    reader.for_each_field(|key, reader| {
        match key {
            version::READING => version.reading = reader.fixed64()?,
            version::INCARNATION => version.incarnation = reader.fixed().map(u32::from_le_bytes)?,
            _ => return None,
        }
        Some(())
    })?;
    Some(version)
}

/// Appends a get to an encoded frame.
pub(crate) fn write_get(out: &mut BytesMut, id: u64, group: u32, key_bytes: &[u8], left_ms: u64, get: Get) {
    let Get { asked_as, value_len_max } = get;
    let asked_as = u64::try_from(asked_as).unwrap_or_default();
    let get_len = varint_field_len(asked_as) + varint_field_len(value_len_max);
    let (group, key_len) = (u64::from(group), key_bytes.len() as u64);
    let len = 9
        + varint_field_len(group)
        + 1
        + varint_len(key_len)
        + key_bytes.len()
        + varint_field_len(left_ms)
        + 2
        + get_len;
    out.reserve(len + 4);
    let mut buffer = FieldBuffer::default();
    buffer.varint(frame::REQUESTS);
    buffer.varint(len as u64);
    buffer.varint(request::ID);
    buffer.fixed(id.to_le_bytes());
    buffer.varint_field(request::GROUP, group);
    buffer.varint(request::KEY);
    buffer.varint(key_len);
    out.put_slice(buffer.bytes());
    out.put_slice(key_bytes);
    let mut buffer = FieldBuffer::default();
    buffer.varint_field(request::LEFT_MS, left_ms);
    buffer.varint(request::GET);
    buffer.varint(get_len as u64);
    buffer.varint_field(get::ASKED_AS, asked_as);
    buffer.varint_field(get::VALUE_LEN_MAX, value_len_max);
    out.put_slice(buffer.bytes());
}

/// Appends any request to an encoded frame, using prost.
pub(crate) fn write_request(out: &mut BytesMut, request: &Request) {
    put_varint(out, frame::REQUESTS);
    // This cannot fail, because `BytesMut` grows as needed.
    let _infallible = request.encode_length_delimited(out);
}

/// A borrowed form of [`Found`], for encoding a response without copying its fields first.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct FoundRef<'a> {
    pub(crate) value: Option<&'a [u8]>,
    pub(crate) chunked_len: u64,
    pub(crate) content_type: &'a str,
    pub(crate) version: Option<Version>,
    pub(crate) age_ms: u64,
    pub(crate) ttl_left_ms: Option<u64>,
    pub(crate) lease_ms: Option<u64>,
    pub(crate) tags: &'a [u32],
    pub(crate) reuse: Option<Reuse>,
    pub(crate) load_start: u64,
    pub(crate) header_lines: &'a [u8],
}

/// Appends a `Found` response, with or without a value, to an encoded frame.
pub(crate) fn write_found(out: &mut BytesMut, id: u64, found: &FoundRef<'_>) {
    let FoundRef {
        value,
        chunked_len,
        content_type,
        version,
        age_ms,
        ttl_left_ms,
        lease_ms,
        tags,
        reuse,
        load_start,
        header_lines,
    } = *found;
    // Encode the fields after the value first, because the length prefix depends on their size.
    let mut tail = FieldBuffer::default();
    if let Some(version) = version {
        tail.version_field(found::VERSION, version);
    }
    tail.varint_field(found::AGE_MS, age_ms);
    for (key, number) in [(found::TTL_LEFT_MS, ttl_left_ms), (found::LEASE_MS, lease_ms)] {
        if let Some(number) = number {
            tail.varint(key);
            tail.varint(number);
        }
    }
    let bytes_len = |len: usize| 1 + varint_len(len as u64) + len;
    let list_len = |len: usize| if len == 0 { 0 } else { bytes_len(len) };
    let tags_len = tags.iter().map(|tag| varint_len(u64::from(*tag))).sum();
    let found_len = value.map_or(0, |value| bytes_len(value.len()))
        + varint_field_len(chunked_len)
        + list_len(content_type.len())
        + tail.len
        + list_len(tags_len)
        + reuse.map_or(0, |reuse| bytes_len(reuse.encoded_len()))
        + 9 * usize::from(load_start != 0)
        + list_len(header_lines.len());
    let len = 9 * usize::from(id != 0) + bytes_len(found_len);
    out.reserve(bytes_len(len));
    let mut head = FieldBuffer::default();
    head.varint(frame::ANSWERS);
    head.varint(len as u64);
    if id != 0 {
        head.varint(answer::ID);
        head.fixed(id.to_le_bytes());
    }
    head.varint(answer::FOUND);
    head.varint(found_len as u64);
    if let Some(value) = value {
        head.varint(found::VALUE);
        head.varint(value.len() as u64);
    }
    out.put_slice(head.bytes());
    out.put_slice(value.unwrap_or_default());
    if chunked_len != 0 {
        put_varint(out, found::CHUNKED_LEN);
        put_varint(out, chunked_len);
    }
    if !content_type.is_empty() {
        put_varint(out, found::CONTENT_TYPE);
        put_varint(out, content_type.len() as u64);
        out.put_slice(content_type.as_bytes());
    }
    out.put_slice(tail.bytes());
    if !tags.is_empty() {
        put_varint(out, found::TAGS);
        put_varint(out, tags_len as u64);
        tags.iter().for_each(|tag| put_varint(out, u64::from(*tag)));
    }
    if let Some(reuse) = reuse {
        put_varint(out, found::REUSE);
        // This cannot fail, because `BytesMut` grows as needed.
        let _infallible = reuse.encode_length_delimited(out);
    }
    if load_start != 0 {
        let mut field = [found::LOAD_START as u8; 9];
        field[1..].copy_from_slice(&load_start.to_le_bytes());
        out.put_slice(&field);
    }
    if !header_lines.is_empty() {
        put_varint(out, found::HEADER_LINES);
        put_varint(out, header_lines.len() as u64);
        out.put_slice(header_lines);
    }
}

/// Appends any response to an encoded frame, using prost.
pub(crate) fn write_response(out: &mut BytesMut, answer: &Answer) {
    put_varint(out, frame::ANSWERS);
    // This cannot fail, because `BytesMut` grows as needed.
    let _infallible = answer.encode_length_delimited(out);
}

/// Appends a chunk without its data, which the caller must send immediately afterwards.
pub(crate) fn write_chunk_header(out: &mut BytesMut, Chunk { id, data }: &Chunk) {
    let data_len = data.len() as u64;
    put_varint(out, frame::CHUNKS);
    put_varint(out, 9 + 1 + varint_len(data_len) as u64 + data_len);
    put_varint(out, chunk::ID);
    out.put_u64_le(*id);
    put_varint(out, chunk::DATA);
    put_varint(out, data_len);
}

/// Bytes reserved at the start of a frame for fields that are filled in when it is sent: the gRPC prefix, the
/// timestamp, the view digest and the responder's time.
pub(crate) const HEADER_LEN: usize = 5 + 9 + 9 + 9;

/// Fills in the reserved header of an uncompressed frame. The length includes the tail that is sent after `message`.
pub(crate) fn write_header(message: &mut [u8], tail_len: usize, clock: u64, view: u64, now: u64) {
    // Frames are far smaller than `u32::MAX` bytes.
    let len = u32::try_from(message.len() - 5 + tail_len).unwrap_or(u32::MAX);
    let mut buffer = FieldBuffer::default();
    buffer.varint(0);
    buffer.fixed(len.to_be_bytes());
    buffer.varint(frame::CLOCK);
    buffer.fixed(clock.to_le_bytes());
    buffer.varint(frame::VIEW);
    buffer.fixed(view.to_le_bytes());
    buffer.varint(frame::RESPONDER_TIME);
    buffer.fixed(now.to_le_bytes());
    message[..HEADER_LEN].copy_from_slice(buffer.bytes());
}

/// Encodes a complete frame, including the gRPC length prefix.
pub(crate) fn write_frame(frame: &Frame) -> Bytes {
    let len = frame.encoded_len();
    let mut message = BytesMut::with_capacity(5 + len);
    message.put_u8(0);
    message.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    frame.encode_raw(&mut message);
    message.freeze()
}

/// A stack buffer for a run of small fields. It avoids the capacity check that `BytesMut` makes on every write.
struct FieldBuffer {
    bytes: [u8; Self::LEN_MAX],
    len: usize,
}

impl Default for FieldBuffer {
    fn default() -> Self {
        Self { bytes: [0; Self::LEN_MAX], len: 0 }
    }
}

impl FieldBuffer {
    #[inline(always)]
    fn version_field(&mut self, key: u64, Version { reading, incarnation }: Version) {
        self.varint(key);
        self.varint(9 * u64::from(reading != 0) + 5 * u64::from(incarnation != 0));
        if reading != 0 {
            self.varint(version::READING);
            self.fixed(reading.to_le_bytes());
        }
        if incarnation != 0 {
            self.varint(version::INCARNATION);
            self.fixed(incarnation.to_le_bytes());
        }
    }

    /// Fits the longest run, which follows a response's value: three 11-byte numbers and a 16-byte version.
    const LEN_MAX: usize = 64;

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    // Most arguments are constant field keys, so inlining reduces the call to a single byte store.
    #[inline(always)]
    fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.fixed([number as u8 | 0x80]);
            number >>= 7;
        }
        self.fixed([number as u8]);
    }

    #[inline(always)]
    fn fixed<const N: usize>(&mut self, bytes: [u8; N]) {
        self.bytes[self.len..self.len + N].copy_from_slice(&bytes);
        self.len += N;
    }

    /// Writes a varint field, omitting it if it is zero.
    #[inline(always)]
    fn varint_field(&mut self, key: u64, number: u64) {
        if number != 0 {
            self.varint(key);
            self.varint(number);
        }
    }
}

/// Returns the encoded size of a varint field with a one-byte key, or 0 if the field is omitted.
fn varint_field_len(number: u64) -> usize {
    if number == 0 { 0 } else { 1 + varint_len(number) }
}

fn put_varint(out: &mut BytesMut, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

fn varint_len(number: u64) -> usize {
    (64 - (number | 1).leading_zeros() as usize).div_ceil(7)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::{gets::GetRef, *};
    use crate::grpc::{
        proto::{Chunk, Confirm, Failed, NotHeld, Ping, Reconcile},
        wire::codec::count_fields,
    };

    prop_compose! {
        fn any_version()(reading: u64, incarnation: u32) -> Version {
            Version { reading, incarnation }
        }
    }

    prop_compose! {
        fn any_get()(
            asked_as in 0..5_i32,
            value_len_max: u64,
        ) -> Get {
            Get { asked_as, value_len_max }
        }
    }

    prop_compose! {
        fn any_reuse()(
            no_store: bool,
            clients_keep_ms: Option<u64>,
            stale_while_revalidate_ms: Option<u64>,
            stale_if_error_ms: Option<u64>,
        ) -> Reuse {
            Reuse { no_store, clients_keep_ms, stale_while_revalidate_ms, stale_if_error_ms }
        }
    }

    prop_compose! {
        fn any_found()(
            value in option::of(vec(any::<u8>(), 0..300)),
            version in option::of(any_version()),
            age_ms: u64,
            ttl_left_ms: Option<u64>,
            reuse in option::weighted(0.3, any_reuse()),
        ) -> Found {
            Found { value: value.map(Bytes::from), version, age_ms, ttl_left_ms, reuse, ..Found::default() }
        }
    }

    fn any_request() -> impl Strategy<Value = Request> {
        let op = prop_oneof![
            8 => any_get().prop_map(|get| Some(Op::Get(get))),
            1 => Just(Some(Op::Ping(Ping {}))),
            1 => any::<(bool, bool)>().prop_map(|(served_your_slots, is_starting)| {
                Some(Op::Reconcile(Reconcile { served_your_slots, is_starting }))
            }),
            1 => any_version().prop_map(|term| {
                Some(Op::Confirm(Confirm { term: Some(term), slots: "slots".into() }))
            }),
            1 => Just(None),
        ];
        (any::<u64>(), 0..3_u32, vec(any::<u8>(), 0..200), any::<u64>(), op).prop_map(
            |(id, group, key, left_ms, op)| Request { id, group, key: key.into(), left_ms, op, ..Request::default() },
        )
    }

    fn any_answer() -> impl Strategy<Value = Answer> {
        let failed = Failed {
            slug: "overloaded".into(),
            message: "later".into(),
            retry_after_ms: Some(1),
            causes: vec!["why".into()],
            refusal: "not-owner".into(),
            is_refused: true,
        };
        let outcome = prop_oneof![
            8 => any_found().prop_map(|found| Some(Outcome::Found(found))),
            1 => any_found().prop_map(|found| {
                Some(Outcome::Found(Found { content_type: "text/plain".into(), lease_ms: Some(7), load_start: 8, ..found }))
            }),
            1 => Just(Some(Outcome::Failed(failed))),
            1 => Just(Some(Outcome::NotHeld(NotHeld {}))),
            1 => Just(None),
        ];
        (any::<u64>(), outcome).prop_map(|(id, outcome)| Answer { id, outcome })
    }

    prop_compose! {
        fn any_frame()(
            clock: u64,
            view: u64,
            responder_time: u64,
            groups in vec("[a-zé]{0,9}", 0..3),
            requests in vec(any_request(), 0..5),
            answers in vec(any_answer(), 0..5),
            chunks in vec(any::<u64>(), 0..2),
        ) -> Frame {
            let chunks = chunks.into_iter().map(|id| Chunk { id, data: "piece".into() }).collect();
            Frame { clock, view, responder_time, groups, requests, answers, chunks, ..Frame::default() }
        }
    }

    fn found_ref(found: &Found) -> FoundRef<'_> {
        FoundRef {
            value: found.value.as_deref(),
            chunked_len: found.chunked_len,
            content_type: &found.content_type,
            version: found.version,
            age_ms: found.age_ms,
            ttl_left_ms: found.ttl_left_ms,
            lease_ms: found.lease_ms,
            tags: &found.tags,
            reuse: found.reuse,
            load_start: found.load_start,
            header_lines: &found.header_lines,
        }
    }

    /// Decodes a frame of gets through the fast path.
    fn read_get_frame(message: &Bytes) -> Option<Frame> {
        let get_frame = GetFrame::parse(message)?;
        let groups = get_frame.groups.iter().map(|name| (*name).to_owned()).collect();
        let GetFrame { clock, view, responder_time, .. } = get_frame;
        let mut frame = Frame { clock, view, responder_time, groups, ..Frame::default() };
        get_frame.try_for_each(|GetRef { id, group, key, left_ms, get }| {
            let (key, op) = (Bytes::copy_from_slice(key), Some(Op::Get(get)));
            frame.requests.push(Request { id, group, key, left_ms, op, ..Request::default() });
            Some(())
        })?;
        assert_eq!(get_frame.count, frame.requests.len());
        Some(frame)
    }

    /// Decodes a frame of responses, two at a time.
    fn read_response_frame(message: &Bytes) -> Option<Frame> {
        let (mut answers, mut next) = (ResponseFrame::parse(message)?, Vec::new());
        let ResponseFrame { clock, view, responder_time, .. } = answers;
        let mut frame = Frame { clock, view, responder_time, ..Frame::default() };
        while answers.unread > 0 {
            answers.read(&mut next, answers.unread.min(2))?;
            frame.answers.extend_from_slice(&next);
        }
        Some(frame)
    }

    fn check_matches_prost(bytes: Vec<u8>) -> Result<(), TestCaseError> {
        let message = Bytes::from(bytes);
        if let Some(frame) = read_get_frame(&message) {
            prop_assert_eq!(Ok(frame), Frame::decode(message.clone()));
        }
        if let Some(frame) = read_frame(&message, count_fields(&message)) {
            prop_assert_eq!(Ok(frame), Frame::decode(message));
        }
        Ok(())
    }

    proptest! {
        #[test]
        fn incremental_response_decoding_matches_prost(frame in any_frame(), at: prop::sample::Index, byte: u8) {
            let frame = Frame { clock: frame.clock | 1, view: frame.view, answers: frame.answers, ..Frame::default() };
            let mut bytes = frame.encode_to_vec();
            prop_assert_eq!(read_response_frame(&bytes.clone().into()), Some(frame));
            *at.get_mut(&mut bytes) = byte;
            let damaged = Bytes::from(bytes);
            if let Some(frame) = read_response_frame(&damaged) {
                prop_assert_eq!(Ok(frame), Frame::decode(damaged));
            }
        }

        #[test]
        fn frame_decoding_matches_prost(frame in any_frame()) {
            let message = Bytes::from(frame.encode_to_vec());
            let read = read_frame(&message, count_fields(&message));
            prop_assert_eq!(read.is_some(), frame.chunks.is_empty(), "only a rare frame is left to prost");
            check_matches_prost(message.into())?;
        }

        #[test]
        fn frame_of_gets_uses_the_fast_path(
            frame in any_frame(),
            gets in vec((any::<u64>(), any_get()), 0..5),
        ) {
            let plain = gets.into_iter().map(|(id, get)| {
                // Avoid ten-byte varints, which fall back to prost.
                let op = Some(Op::Get(Get {  value_len_max: get.value_len_max >> 1, ..get }));
                Request { id, key: "k".into(), op, ..Request::default() }
            });
            let (answers, chunks) = (Vec::new(), Vec::new());
            let frame = Frame { requests: plain.collect(), answers, chunks, ..frame };
            prop_assert_eq!(read_get_frame(&frame.encode_to_vec().into()), Some(frame));
        }

        #[test]
        fn found_encoding_matches_prost(
            id in prop_oneof![Just(0), any::<u64>()],
            found in any_found(),
            version in option::of((prop_oneof![Just(0), any::<u64>()], prop_oneof![Just(0), any::<u32>()])),
            chunked_len in prop_oneof![Just(0), any::<u64>()],
            content_type in prop_oneof![Just(String::new()), "[a-z/é]{1,200}"],
            lease_ms: Option<u64>,
            load_start in 0..2_u64,
            tags in vec(any::<u32>(), 0..16),
        ) {
            let version = version.map(|(reading, incarnation)| Version { reading, incarnation });
            let header_lines = "link: </2>\n".repeat(tags.len()).into();
            let found = Found { version, chunked_len, content_type, lease_ms, tags, load_start, header_lines, ..found };
            let mut written = BytesMut::new();
            write_found(&mut written, id, &found_ref(&found));
            let answers = vec![Answer { id, outcome: Some(Outcome::Found(found)) }];
            prop_assert_eq!(written.to_vec(), Frame { answers, ..Frame::default() }.encode_to_vec());
        }

        #[test]
        fn response_encoding_matches_prost(answer in any_answer()) {
            let mut written = BytesMut::new();
            write_response(&mut written, &answer);
            prop_assert_eq!(written.to_vec(), Frame { answers: vec![answer], ..Frame::default() }.encode_to_vec());
        }

        #[test]
        fn decoding_of_corrupt_frames_matches_prost(frame in any_frame(), at: prop::sample::Index, byte: u8, cut: bool) {
            let mut bytes = frame.encode_to_vec();
            if !bytes.is_empty() {
                let at = at.index(bytes.len());
                bytes[at] = byte;
                bytes.truncate(if cut { at + 1 } else { bytes.len() });
            }
            check_matches_prost(bytes)?;
        }

        #[test]
        fn decoding_of_duplicate_fields_matches_prost(one in any_answer(), other in any_answer(), request in any_request()) {
            let answer = [one.encode_to_vec(), other.encode_to_vec()].concat();
            let request = [request.encode_to_vec(), request.encode_to_vec()].concat();
            let mut bytes = BytesMut::new();
            for (key, element) in [(frame::ANSWERS, answer), (frame::REQUESTS, request)] {
                put_varint(&mut bytes, key);
                put_varint(&mut bytes, element.len() as u64);
                bytes.put_slice(&element);
            }
            check_matches_prost(bytes.to_vec())?;
        }

        #[test]
        fn encoded_requests_round_trip_through_prost(request in any_request(), other in any_request()) {
            let mut bytes = BytesMut::new();
            for Request { id, group, key, left_ms, op, .. } in [request.clone(), other.clone()] {
                match op {
                    Some(Op::Get(get)) => write_get(&mut bytes, id, group, &key, left_ms, get),
                    op => write_request(&mut bytes, &Request { id, group, key, left_ms, op, ..Request::default() }),
                }
            }
            prop_assert_eq!(Frame::decode(bytes.freeze()).unwrap().requests, [request, other]);
        }
    }
}
