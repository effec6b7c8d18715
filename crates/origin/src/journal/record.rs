//! The on-disk encoding of records, flush marks and dead letters.
//!
//! A table key consists of the group, slot, key length and key, plus the version for records. The encoding preserves
//! sort order. Every stored value ends with a CRC-32 of its table key and contents, which is verified on each read.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Change, Key, Value, Version,
    behind::{Holder, Mark, Record, RecordId, RecordKey},
    placement::Slot,
    store::{TAGS_MAX, Tag, TagList},
    version::HybridTime,
};

/// The bytes charged per record for its entries in the file's pages and the in-memory index.
pub const RECORD_OVERHEAD: u64 = 256;

/// The maximum length of a content type, idempotency key, name or reason, in bytes. Ample for normal use.
pub const TEXT_LEN_MAX: usize = 4096;

/// The version of the basic encoding.
const ENCODING: u8 = 1;

/// The encoding version for records with a ttl or tags. Older releases reject it, instead of misreading those fields as
/// part of the value.
const ENCODING_EXTENDED: u8 = 2;

/// The encoding version for records with more than [`TAGS_MAX`] tags. Older releases would keep only some of the tags.
const ENCODING_MANY_TAGS: u8 = 3;

/// The encoded sizes of a version and a checksum, in bytes.
const VERSION_LEN: usize = 12;
const CHECKSUM_LEN: usize = 4;

/// Returns the name of the first text field that exceeds [`TEXT_LEN_MAX`], if any.
pub(super) fn find_oversized_field(record: &Record) -> Option<&'static str> {
    let content_type = match &record.change {
        Change::Put(value) => value.marked_content_type(),
        Change::Delete => None,
    };
    let holder = match &record.holder {
        Holder::CopyFor(name) => Some(&**name),
        Holder::Owner => None,
    };
    let texts = [("content type", content_type), ("idempotency key", record.idempotency_key.as_deref())];
    let mut texts = texts.into_iter().chain([("holder's name", holder)]);
    texts.find(|(_, text)| text.is_some_and(|text| text.len() > TEXT_LEN_MAX)).map(|(what, _)| what)
}

/// An abandoned write, retained so that an operator can retry or drop it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadLetter {
    /// A unique ID that is never reused.
    pub id: u64,
    /// The abandoned record.
    pub record: Record,
    /// Why the write was abandoned.
    pub reason: Arc<str>,
    /// When the write was abandoned, in Unix milliseconds.
    pub buried_ms: u64,
}

/// The order-preserving encoding of table keys.
pub(super) mod table_keys {
    use super::*;

    /// Returns the prefix of a group's table keys. Group names never contain a zero byte.
    pub(in super::super) fn group(group: &str) -> Vec<u8> {
        [group.as_bytes(), &[0]].concat()
    }

    /// Returns the prefix of the table keys in one slot of a group.
    pub(in super::super) fn slot(name: &str, slot: Slot) -> Vec<u8> {
        let mut bytes = group(name);
        bytes.extend_from_slice(&slot.number().to_be_bytes());
        bytes
    }

    /// Returns the table key of a key's flush mark, which is also the prefix of its records.
    pub(in super::super) fn key(place: &RecordKey) -> Vec<u8> {
        let mut bytes = slot(&place.group, place.slot);
        let key = place.key.as_bytes();
        // Keys are at most 1,024 bytes long.
        bytes.extend_from_slice(&u16::try_from(key.len()).unwrap_or(u16::MAX).to_be_bytes());
        bytes.extend_from_slice(key);
        bytes
    }

    /// Strips the version from a record's table key.
    pub(in super::super) fn strip_version(record: &[u8]) -> &[u8] {
        &record[..record.len() - VERSION_LEN]
    }

    /// Returns the table key of a record.
    pub(in super::super) fn record(id: &RecordId) -> Vec<u8> {
        let mut bytes = key(&id.place);
        push_version(id.version, &mut bytes);
        bytes
    }

    pub(in super::super) fn push_version(version: Version, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&version.reading().to_bits().to_be_bytes());
        bytes.extend_from_slice(&version.incarnation().to_be_bytes());
    }

    /// Returns the exclusive upper bound of the table keys that start with `prefix`, or `None` if they are unbounded.
    pub(in super::super) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
        let mut end = prefix.to_vec();
        while let Some(last) = end.pop() {
            if last < u8::MAX {
                end.push(last + 1);
                return Some(end);
            }
        }
        None
    }

    /// Decodes the group name from a table key.
    pub(in super::super) fn read_group(bytes: &[u8]) -> Option<&str> {
        let end = bytes.iter().position(|byte| *byte == 0)?;
        std::str::from_utf8(&bytes[..end]).ok()
    }

    pub(in super::super) fn read_key(bytes: &[u8]) -> Option<RecordKey> {
        let mut fields = FieldReader(bytes);
        let place = fields.group_key()?;
        fields.0.is_empty().then_some(place)
    }

    pub(in super::super) fn read_record(bytes: &[u8]) -> Option<RecordId> {
        let mut fields = FieldReader(bytes);
        let id = fields.group_key()?.at(fields.version()?);
        fields.0.is_empty().then_some(id)
    }
}

const PUT: u8 = 1;
const HAS_CONTENT_TYPE: u8 = 2;
const HAS_IDEMPOTENCY_KEY: u8 = 4;
const IS_COPY: u8 = 8;
const HAS_TTL: u8 = 16;
const HAS_TAGS: u8 = 32;
/// Replaces [`HAS_TAGS`]. Each tag's number is followed by its fingerprint, or by zero if it has none. Without
/// fingerprints, a value with 1,000 tags would be dropped by every fifth invalidation of an unrelated tag.
const HAS_MANY_TAGS: u8 = 64;

/// Returns the oldest encoding version that can express a record with these flags.
const fn encoding_for(flags: u8) -> u8 {
    if flags & HAS_MANY_TAGS != 0 {
        ENCODING_MANY_TAGS
    } else if flags & (HAS_TTL | HAS_TAGS) != 0 {
        ENCODING_EXTENDED
    } else {
        ENCODING
    }
}

/// Encodes a record for storage under the given table key.
pub(super) fn encode(place: &[u8], record: &Record) -> Vec<u8> {
    let (value, content_type) = match &record.change {
        Change::Put(value) => (Some(value), value.marked_content_type()),
        Change::Delete => (None, None),
    };
    let holder = match &record.holder {
        Holder::CopyFor(name) => Some(&**name),
        Holder::Owner => None,
    };
    let texts =
        [(HAS_CONTENT_TYPE, content_type), (HAS_IDEMPOTENCY_KEY, record.idempotency_key.as_deref()), (IS_COPY, holder)];
    let mut flags = if value.is_some() { PUT } else { 0 };
    for (flag, text) in texts {
        flags |= text.map_or(0, |_| flag);
    }
    let tags = value.map(Value::tag_list).unwrap_or_default();
    flags |= record.ttl.map_or(0, |_| HAS_TTL);
    flags |= match tags.len() {
        0 => 0,
        1..=TAGS_MAX => HAS_TAGS,
        _ => HAS_MANY_TAGS,
    };
    let mut bytes = Vec::with_capacity(64 + value.map_or(0, |value| value.len()));
    bytes.extend_from_slice(&[encoding_for(flags), flags]);
    bytes.extend_from_slice(&record.written_ms.to_be_bytes());
    for text in texts.into_iter().filter_map(|(_, text)| text) {
        push_text(text, &mut bytes);
    }
    if let Some(ttl) = record.ttl {
        bytes.extend_from_slice(&u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX).to_be_bytes());
    }
    if !tags.is_empty() {
        push_bytes(&encode_tags(tags, flags), &mut bytes);
    }
    if let Some(value) = value {
        bytes.extend_from_slice(value);
    }
    append_checksum(place, bytes)
}

/// Verifies and decodes a stored record.
pub(super) fn decode(place: &[u8], bytes: &[u8]) -> Result<Record, Corruption> {
    let id = table_keys::read_record(place).ok_or(Corruption::TableKey)?;
    let mut fields = FieldReader(verify_checksum(place, bytes)?);
    let record = (|| {
        let [encoding, flags] = fields.array()?;
        if encoding != encoding_for(flags) {
            return None;
        }
        let written_ms = fields.u64()?;
        let mut text = |flag| if flags & flag == 0 { Some(None) } else { fields.text().map(Some) };
        let (content_type, idempotency_key) = (text(HAS_CONTENT_TYPE)?, text(HAS_IDEMPOTENCY_KEY)?);
        let holder = text(IS_COPY)?.map_or(Holder::Owner, |name| Holder::CopyFor(name.into()));
        let ttl = if flags & HAS_TTL == 0 { None } else { Some(Duration::from_nanos(fields.u64()?)) };
        let tags = if flags & (HAS_TAGS | HAS_MANY_TAGS) == 0 {
            TagList::default()
        } else {
            read_tags(fields.bytes()?, flags)?
        };
        let change = if flags & PUT == 0 {
            Change::Delete
        } else {
            let value = Value::new(Bytes::copy_from_slice(fields.0)).with_tag_list(tags);
            Change::Put(content_type.map_or(value.clone(), |content_type| value.with_content_type(content_type)))
        };
        Some(Record { id, change, ttl, idempotency_key: idempotency_key.map(Arc::from), holder, written_ms })
    })();
    record.ok_or(Corruption::Content)
}

/// Returns whether a file that holds `record` needs the [newer format](super::database::FORMAT_MANY_TAGS).
pub(super) fn has_many_tags(record: &Record) -> bool {
    matches!(&record.change, Change::Put(value) if value.tag_list().len() > TAGS_MAX)
}

fn encode_tags(tags: &[Tag], flags: u8) -> Vec<u8> {
    let mut bytes = Vec::new();
    for tag in tags {
        bytes.extend_from_slice(&tag.number().to_be_bytes());
        if flags & HAS_MANY_TAGS != 0 {
            bytes.extend_from_slice(&tag.fingerprint().unwrap_or_default().to_be_bytes());
        }
    }
    bytes
}

fn read_tags(bytes: &[u8], flags: u8) -> Option<TagList> {
    let (mut fields, mut tags) = (FieldReader(bytes), Vec::new());
    while !fields.0.is_empty() {
        let tag = Tag::new(u16::from_be_bytes(fields.array()?))?;
        let fingerprint = if flags & HAS_MANY_TAGS == 0 { 0 } else { u32::from_be_bytes(fields.array()?) };
        tags.push(tag.with_fingerprint(fingerprint));
    }
    TagList::from_tags(tags)
}

/// The fields needed to remove a record from the index, without decoding its value.
pub(super) struct RecordHeader {
    pub(super) is_owned: bool,
    pub(super) written_ms: u64,
}

/// Verifies a stored record and decodes only its header.
pub(super) fn decode_header(place: &[u8], bytes: &[u8]) -> Result<RecordHeader, Corruption> {
    let mut fields = FieldReader(verify_checksum(place, bytes)?);
    let header = (|| {
        let [encoding, flags] = fields.array()?;
        let is_known = matches!(encoding, ENCODING | ENCODING_EXTENDED | ENCODING_MANY_TAGS);
        is_known.then_some(RecordHeader { is_owned: flags & IS_COPY == 0, written_ms: fields.u64()? })
    })();
    header.ok_or(Corruption::Content)
}

/// Encodes a flush mark for storage under the given table key.
pub(super) fn encode_mark(place: &[u8], version: Version, written_ms: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(2 + 8 + VERSION_LEN + CHECKSUM_LEN);
    bytes.extend_from_slice(&[ENCODING, 0]);
    bytes.extend_from_slice(&written_ms.to_be_bytes());
    table_keys::push_version(version, &mut bytes);
    append_checksum(place, bytes)
}

/// Verifies and decodes a stored flush mark.
pub(super) fn decode_mark(place: &[u8], bytes: &[u8]) -> Result<Mark, Corruption> {
    let MarkValue { version, written_ms } = decode_mark_value(place, bytes)?;
    let place = table_keys::read_key(place).ok_or(Corruption::TableKey)?;
    Ok(Mark { place, version, written_ms })
}

/// A flush mark without its key.
#[derive(Clone, Copy)]
pub(super) struct MarkValue {
    pub(super) version: Version,
    pub(super) written_ms: u64,
}

/// Verifies a stored flush mark and decodes its version and write time.
pub(super) fn decode_mark_value(place: &[u8], bytes: &[u8]) -> Result<MarkValue, Corruption> {
    let mut fields = FieldReader(verify_checksum(place, bytes)?);
    let mark_value = (|| {
        fields.header()?;
        Some(MarkValue { written_ms: fields.u64()?, version: fields.version()? })
    })();
    mark_value.ok_or(Corruption::Content)
}

pub(super) fn encode_dead_letter(letter: &DeadLetter) -> Vec<u8> {
    let place = table_keys::record(&letter.record.id);
    let mut bytes = vec![ENCODING, 0];
    bytes.extend_from_slice(&letter.buried_ms.to_be_bytes());
    push_text(&letter.reason, &mut bytes);
    push_bytes(&place, &mut bytes);
    bytes.extend_from_slice(&encode(&place, &letter.record));
    append_checksum(&letter.id.to_be_bytes(), bytes)
}

/// Verifies and decodes the dead letter stored under `id`.
pub(super) fn decode_dead_letter(id: u64, bytes: &[u8]) -> Result<DeadLetter, Corruption> {
    let mut fields = FieldReader(verify_checksum(&id.to_be_bytes(), bytes)?);
    let header = (|| {
        fields.header()?;
        Some((fields.u64()?, fields.text()?, fields.bytes()?))
    })();
    let (buried_ms, reason, place) = header.ok_or(Corruption::Content)?;
    Ok(DeadLetter { id, record: decode(place, fields.0)?, reason: reason.into(), buried_ms })
}

/// Appends a checksum that covers both the table key and `bytes`.
pub(super) fn append_checksum(place: &[u8], mut bytes: Vec<u8>) -> Vec<u8> {
    let checksum = checksum(place, &bytes);
    bytes.extend_from_slice(&checksum.to_be_bytes());
    bytes
}

/// Verifies the trailing checksum and returns the bytes before it.
pub(super) fn verify_checksum<'a>(place: &[u8], bytes: &'a [u8]) -> Result<&'a [u8], Corruption> {
    let (bytes, stored) = bytes.split_last_chunk().ok_or(Corruption::Content)?;
    if checksum(place, bytes) == u32::from_be_bytes(*stored) { Ok(bytes) } else { Err(Corruption::Checksum) }
}

fn checksum(place: &[u8], bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(place);
    hasher.update(bytes);
    hasher.finalize()
}

/// Why a stored entry could not be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Corruption {
    #[error("its key is invalid")]
    TableKey,
    #[error("its checksum is wrong")]
    Checksum,
    #[error("it can't be read")]
    Content,
}

pub(super) fn push_text(text: &str, bytes: &mut Vec<u8>) {
    push_bytes(text.as_bytes(), bytes);
}

/// Appends length-prefixed bytes, truncated to fit a `u16` length. Only a dead letter's reason could be that long.
fn push_bytes(text: &[u8], bytes: &mut Vec<u8>) {
    let len = u16::try_from(text.len()).unwrap_or(u16::MAX);
    bytes.extend_from_slice(&len.to_be_bytes());
    bytes.extend_from_slice(&text[..usize::from(len)]);
}

/// A cursor that reads fields from encoded bytes.
pub(super) struct FieldReader<'a>(pub(super) &'a [u8]);

impl<'a> FieldReader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    /// Reads the encoding version and flags. Returns the flags if the encoding is the basic one.
    fn header(&mut self) -> Option<u8> {
        let [encoding, flags] = self.array()?;
        (encoding == ENCODING).then_some(flags)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = u16::from_be_bytes(self.array()?);
        self.take(len.into())
    }

    pub(super) fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    pub(super) fn version(&mut self) -> Option<Version> {
        let reading = HybridTime::from_bits(self.u64()?);
        Some(Version::new(reading, u32::from_be_bytes(self.array()?)))
    }

    fn group_key(&mut self) -> Option<RecordKey> {
        let end = self.0.iter().position(|byte| *byte == 0)?;
        let group = Arc::from(std::str::from_utf8(self.take(end)?).ok()?);
        self.take(1)?;
        let slot = Slot::new(u16::from_be_bytes(self.array()?))?;
        let key = Key::copy_from(self.bytes()?).ok()?;
        Some(RecordKey { group, slot, key })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn place(group: &str, key: &[u8]) -> RecordKey {
        RecordKey::new(group, Key::copy_from(key).unwrap())
    }

    fn version(bits: u64, incarnation: u32) -> Version {
        Version::new(HybridTime::from_bits(bits), incarnation)
    }

    prop_compose! {
        fn a_record()(
            key in proptest::collection::vec(any::<u8>(), 1..50),
            (bits, incarnation, written_ms) in any::<(u64, u32, u64)>(),
            value in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..50)),
            content_type in proptest::option::of("[a-z/]{0,9}"),
            idempotency_key in proptest::option::of("[a-z]{0,9}"),
            holder in proptest::option::of("[a-z]{1,9}"),
            ttl in proptest::option::of(any::<u64>()),
            tags in proptest::collection::vec(0..4096_u16, 0..20),
        ) -> Record {
            let change = value.map_or(Change::Delete, |value| {
                let tags = TagList::from_tags(tags.into_iter().filter_map(Tag::new)).unwrap();
                let value = Value::new(value).with_tag_list(tags);
                Change::Put(content_type.map_or(value.clone(), |content_type| value.with_content_type(content_type)))
            });
            Record {
                id: place("users", &key).at(version(bits, incarnation)),
                change,
                ttl: ttl.map(Duration::from_nanos),
                idempotency_key: idempotency_key.map(Arc::from),
                holder: holder.map_or(Holder::Owner, |name| Holder::CopyFor(name.into())),
                written_ms,
            }
        }
    }

    proptest! {
        #[test]
        fn record_round_trips_and_any_bit_flip_is_detected(record in a_record(), flip in any::<prop::sample::Index>()) {
            let place = table_keys::record(&record.id);
            let mut bytes = encode(&place, &record);
            prop_assert_eq!(decode(&place, &bytes).unwrap(), record);
            let bit = flip.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(decode(&place, &bytes).is_err());
        }

        #[test]
        fn table_keys_sort_by_group_slot_key_and_version(left in a_record(), right in a_record()) {
            let sort = |record: &Record| {
                let key = record.id.place.key.as_bytes();
                (record.id.place.slot, key.len(), key.to_vec(), record.id.version)
            };
            prop_assert_eq!(table_keys::record(&left.id).cmp(&table_keys::record(&right.id)), sort(&left).cmp(&sort(&right)));
        }
    }

    /// Older releases know versions 1 and 2. These bytes must stay readable in every later release.
    #[test]
    fn only_a_record_with_many_tags_has_the_third_encoding() {
        let encoded = |count| {
            let tag = Tag::new(7).unwrap().with_fingerprint(0x8000_0009);
            let value = Value::from("v").with_tag_list(TagList::from_tags(vec![tag; count]).unwrap());
            let record = Record::new(place("users", b"a").at(Version::ZERO), Change::Put(value));
            let table_key = table_keys::record(&record.id);
            verify_checksum(&table_key, &encode(&table_key, &record)).unwrap().to_vec()
        };
        assert_eq!(encoded(15), [&[2, 33][..], &[0; 8], &[0, 30], &[0, 7].repeat(15), b"v"].concat());
        assert_eq!(encoded(16), [&[3, 65][..], &[0; 8], &[0, 96], &[0, 7, 0x80, 0, 0, 9].repeat(16), b"v"].concat());
    }

    #[test]
    fn record_under_a_different_key_fails_its_checksum() {
        let record = Record::new(place("users", b"a").at(Version::ZERO), Change::Delete);
        let bytes = encode(&table_keys::record(&record.id), &record);
        let other = table_keys::record(&place("users", b"a").at(version(1, 1)));
        assert_eq!(decode(&other, &bytes), Err(Corruption::Checksum));
    }

    #[test]
    fn dead_letters_and_marks_round_trip() {
        let record = Record::new(place("users", b"a").at(version(7, 1)), Change::Put("x".into()));
        let letter = DeadLetter { id: 3, record, reason: "too long".into(), buried_ms: 9 };
        assert_eq!(decode_dead_letter(3, &encode_dead_letter(&letter)).unwrap(), letter);
        assert_eq!(decode_dead_letter(4, &encode_dead_letter(&letter)), Err(Corruption::Checksum));
        let mark = Mark { place: place("users", b"a"), version: version(7, 1), written_ms: 5 };
        let table_key = table_keys::key(&mark.place);
        assert_eq!(decode_mark(&table_key, &encode_mark(&table_key, mark.version, mark.written_ms)).unwrap(), mark);
    }

    #[test]
    fn prefix_end_sorts_after_all_keys_with_the_prefix() {
        assert_eq!(table_keys::prefix_end(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(table_keys::prefix_end(&[1, 255]), Some(vec![2]));
        assert_eq!(table_keys::prefix_end(&[255]), None);
    }
}
