//! Encodes the entries of a page straight from their values, and decodes them without copying.
//!
//! Every write to a group with copies travels as such an entry. Nearly all have only bytes, a content type and times,
//! and the others are left to prost.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use larder_core::{Key, Reuse, Value, internal::PeerEntry, peer::PeerMeta, version::HybridTime};
use prost::Message;

use super::{FIXED64, FieldBuffer, FieldReader, LEN, VARINT, key, put_varint, read_version, varint_len};
use crate::grpc::{
    proto,
    wire::convert::{encode_version, millis, millis_ceil, parse_value, parse_version},
};

/// The field of `Entries`.
const ENTRIES: u64 = key(1, LEN);

/// The fields of an `Entry`.
const KEY: u64 = key(1, LEN);
const VALUE: u64 = key(2, LEN);
const CONTENT_TYPE: u64 = key(3, LEN);
const VERSION: u64 = key(5, LEN);
const AGE_MS: u64 = key(6, VARINT);
const TTL_LEFT_MS: u64 = key(7, VARINT);
const LOAD_START: u64 = key(10, FIXED64);

/// Appends an entry to an encoded list. `to_message` is called only for an entry that needs prost.
pub(crate) fn write_entry(out: &mut BytesMut, entry: &PeerEntry, to_message: fn(&PeerEntry) -> proto::Entry) {
    put_varint(out, ENTRIES);
    let is_ordinary = entry.rank.is_none() && entry.stale_for.is_zero();
    let Some(value) = entry.value.as_ref().filter(|value| is_ordinary && is_plain(value)) else {
        // This cannot fail, because `BytesMut` grows as needed.
        let _infallible = to_message(entry).encode_length_delimited(out);
        return;
    };
    let PeerMeta { version, age, ttl_left, load_start } = entry.meta;
    let mut tail = FieldBuffer::default();
    tail.version_field(VERSION, encode_version(version));
    tail.varint_field(AGE_MS, millis(age));
    if let Some(ttl_left) = ttl_left {
        tail.varint(TTL_LEFT_MS);
        tail.varint(millis_ceil(ttl_left));
    }
    tail.varint(LOAD_START);
    tail.fixed(load_start.to_bits().to_le_bytes());

    let content_type = value.shaped_content_type().unwrap_or_default().as_bytes();
    let fields = [(KEY, entry.key.as_bytes()), (VALUE, &value[..]), (CONTENT_TYPE, content_type)];
    let fields = if content_type.is_empty() { &fields[..2] } else { &fields[..] };
    let fields_len: usize = fields.iter().map(|(_, bytes)| 1 + varint_len(bytes.len() as u64) + bytes.len()).sum();
    put_varint(out, (fields_len + tail.len) as u64);
    for (key, bytes) in fields {
        let mut head = FieldBuffer::default();
        head.varint(*key);
        head.varint(bytes.len() as u64);
        out.put_slice(head.bytes());
        out.put_slice(bytes);
    }
    out.put_slice(tail.bytes());
}

fn is_plain(value: &Value) -> bool {
    let has_no_directives = || value.reuse() == Reuse::default() && value.max_age_seconds().is_none();
    let has_no_headers = || value.validator().is_none() && value.header_lines().is_empty();
    value.overhead() == 0 || (value.tag_list().is_empty() && has_no_directives() && has_no_headers())
}

/// Decodes a list of `count` entries, whose values share its buffer. Returns `None` if the caller must fall back to
/// prost.
pub(crate) fn read_entries(list: &Bytes, count: usize) -> Option<Vec<PeerEntry>> {
    let mut entries = Vec::with_capacity(count);
    FieldReader::new(list).for_each_field(|key, reader| {
        if key != ENTRIES || entries.len() == count {
            return None;
        }
        entries.push(read_entry(reader.nested()?)?);
        Some(())
    })?;
    Some(entries)
}

#[inline]
fn read_entry(reader: FieldReader<'_>) -> Option<PeerEntry> {
    let (mut key, mut value, mut content_type) = (None, None, "");
    let (mut version, mut age_ms, mut ttl_left_ms, mut load_start) = (None, 0, None, 0);
    reader.for_each_field(|field, reader| {
        match field {
            KEY => key = Some(reader.length_delimited()?),
            VALUE => value = Some(reader.bytes()?),
            CONTENT_TYPE => content_type = str::from_utf8(reader.length_delimited()?).ok()?,
            VERSION if version.is_none() => version = Some(read_version(reader.nested()?)?),
            AGE_MS => age_ms = reader.varint()?,
            TTL_LEFT_MS => ttl_left_ms = Some(reader.varint()?),
            LOAD_START => load_start = reader.fixed64()?,
            _ => return None,
        }
        Some(())
    })?;
    let meta = PeerMeta {
        version: parse_version(version?),
        age: Duration::from_millis(age_ms),
        ttl_left: ttl_left_ms.map(Duration::from_millis),
        load_start: HybridTime::from_bits(load_start),
    };
    let value = value.map(|bytes| parse_value(bytes, content_type.to_owned()));
    Some(PeerEntry { key: Key::copy_from(key?).ok()?, value, meta, stale_for: Duration::ZERO, rank: None })
}
