//! The bytes of a snapshot, as `docs/internals/snapshot.md` describes them. Every later release must read all versions.

use std::{fs::File, io::Read, path::Path, time::Duration};

use bytes::{Buf, BufMut, Bytes};
use larder_core::{
    Key, Reuse, Value, Version,
    internal::{EvictionRank, SavedEntry, crc_32},
    store::{Tag, TagList},
    version::HybridTime,
};

const MAGIC: [u8; 8] = *b"LARDERWR";

/// Stands in place of a group's name in the block with a member's record. No group can have this name.
pub(super) const MEMBER_BLOCK: &str = "/member";

pub(super) const HEADER_LEN: usize = 48;

/// A block starts with the length and the checksum of its body.
const FRAME_LEN: usize = 8;

/// Enough of a block to find its group, whose name has at most 64 bytes.
pub(super) const BLOCK_HEAD_LEN: usize = FRAME_LEN + 1 + 64;

/// Stands in place of a block after the last one.
pub(super) const END_MARK: [u8; 4] = [0xff; 4];

/// A longer value is left out, so that its block's length fits in 32 bits. It is the daemon's limit for `max_value`.
const VALUE_LEN_MAX: usize = 1 << 30;

const HAS_VALUE: u8 = 1;
const HAS_METADATA: u8 = 2;
const HAS_LOAD_START: u8 = 4;
const HAS_EXPIRY: u8 = 8;

/// Who has written a file. The file of a member starts with its record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SnapshotVersion {
    SingleNode = 1,
    /// A member of a static list, with Larder 0.2.0.
    ListedMember = 2,
    Member = 3,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct SnapshotHeader {
    pub(super) version: SnapshotVersion,
    /// Identifies the run that wrote the file.
    pub(super) run_id: u128,
    pub(super) saved_at_ms: u64,
    /// No timestamp that the run reserved in its journal is later.
    pub(super) clock_limit_ms: u64,
}

impl SnapshotHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u32_le(self.version as u32);
        out.put_u128_le(self.run_id);
        out.put_u64_le(self.saved_at_ms);
        out.put_u64_le(self.clock_limit_ms);
        out.put_u32_le(crc_32(&out));
        out
    }

    pub(super) fn decode(bytes: &[u8; HEADER_LEN]) -> Result<Self, &'static str> {
        let mut rest = bytes.strip_prefix(&MAGIC).ok_or("it is not a snapshot")?;
        let version = match rest.get_u32_le() {
            1 => SnapshotVersion::SingleNode,
            2 => SnapshotVersion::ListedMember,
            3 => SnapshotVersion::Member,
            _ => return Err("it has a version that this release does not know"),
        };
        let header = Self {
            version,
            run_id: rest.get_u128_le(),
            saved_at_ms: rest.get_u64_le(),
            clock_limit_ms: rest.get_u64_le(),
        };
        if header.encode() == bytes { Ok(header) } else { Err("its header is damaged") }
    }

    /// The run's ID keeps a block of an earlier file, which a disk may show after a power cut, from passing.
    fn checksum(&self, body: &[u8]) -> u32 {
        crc_32(body) ^ self.run_id as u32
    }

    /// Fills in the length and the checksum of a block that [`start_block`] began.
    pub(super) fn finish_block(&self, block: &mut [u8]) {
        let (mut frame, body) = block.split_at_mut(FRAME_LEN);
        frame.put_u32_le(body.len() as u32);
        frame.put_u32_le(self.checksum(body));
    }

    /// Returns the origin and the entries of a block, unless it is damaged.
    pub(super) fn open_block<'a>(
        &self,
        block: &'a Bytes,
    ) -> Option<(&'a [u8], impl Iterator<Item = SavedEntry<'a>> + use<'a>)> {
        let mut rest = block.get(size_of::<u32>()..)?;
        if rest.try_get_u32_le().ok()? != self.checksum(rest) {
            return None;
        }
        take_name(&mut rest)?;
        let origin = take_bytes(&mut rest)?;
        Some((origin, std::iter::from_fn(move || take_entry(&mut rest, block))))
    }
}

/// Returns whether the file starts like a snapshot of any version.
pub(super) fn has_magic(path: &Path) -> bool {
    let mut start = [0; MAGIC.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == MAGIC
}

/// Returns the length and the group of the block that starts with `head`.
pub(super) fn peek_block(mut head: &[u8]) -> Option<(usize, &str)> {
    let len = FRAME_LEN.checked_add(head.try_get_u32_le().ok()? as usize)?;
    head.try_get_u32_le().ok()?;
    Some((len, take_name(&mut head)?))
}

/// Returns the length of a block of `group` that has neither an origin nor entries.
pub(super) fn empty_block_len(group: &str) -> usize {
    FRAME_LEN + 1 + group.len() + size_of::<u32>()
}

/// Empties `block` and begins one for the entries of `group`.
pub(super) fn start_block(block: &mut Vec<u8>, group: &str, origin: &[u8]) {
    block.clear();
    block.put_bytes(0, FRAME_LEN);
    block.put_u8(group.len() as u8);
    block.put_slice(group.as_bytes());
    put_bytes(block, origin);
}

/// Appends an entry to a block. Returns `false` if it is too large.
pub(super) fn put_entry(out: &mut Vec<u8>, entry: &SavedEntry<'_>) -> bool {
    let SavedEntry { key, value, version, load_start, expiry_ms, rank } = entry;
    if value.as_ref().is_some_and(|value| value.len() > VALUE_LEN_MAX) {
        return false;
    }
    let described = value.as_ref().filter(|value| value.overhead() > 0);
    let load_start = Some(load_start).filter(|start| **start != version.reading());
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.put_u8(
        flag(value.is_some(), HAS_VALUE)
            | flag(described.is_some(), HAS_METADATA)
            | flag(load_start.is_some(), HAS_LOAD_START)
            | flag(expiry_ms.is_some(), HAS_EXPIRY),
    );
    out.put_u16_le(key.len() as u16);
    out.put_slice(key);
    out.put_u64_le(version.reading().to_bits());
    out.put_u32_le(version.incarnation());
    let (queue, usage) = match *rank {
        // Rounding down would move an entry to the store's next tick.
        EvictionRank::Lru { idle } => (0, u32::try_from(idle.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)),
        EvictionRank::S3Fifo { is_in_main, heat } => (1 + u8::from(is_in_main), heat),
        EvictionRank::Put { is_active, heat } => (3 + u8::from(is_active), heat),
    };
    out.put_u8(queue);
    out.put_u32_le(usage);
    if let Some(load_start) = load_start {
        out.put_u64_le(load_start.to_bits());
    }
    if let Some((fresh_until, keep_until)) = *expiry_ms {
        out.put_u64_le(fresh_until);
        out.put_u64_le(keep_until);
    }
    if let Some(value) = value {
        put_bytes(out, value);
    }
    if let Some(value) = described {
        put_metadata(out, value);
    }
    true
}

/// Reads the entry at the start of `rest`, which is a part of `block`.
fn take_entry<'a>(rest: &mut &'a [u8], block: &Bytes) -> Option<SavedEntry<'a>> {
    let flags = rest.try_get_u8().ok()?;
    let has = |flag: u8| flags & flag != 0;
    let key_len = rest.try_get_u16_le().ok()?;
    let key = rest.split_off(..usize::from(key_len)).filter(|key| Key::check(key).is_ok())?;
    let version = Version::new(HybridTime::from_bits(rest.try_get_u64_le().ok()?), rest.try_get_u32_le().ok()?);
    let rank = match (rest.try_get_u8().ok()?, rest.try_get_u32_le().ok()?) {
        (0, idle_ms) => EvictionRank::Lru { idle: Duration::from_millis(idle_ms.into()) },
        (queue @ (1 | 2), heat) => EvictionRank::S3Fifo { is_in_main: queue == 2, heat },
        (queue @ (3 | 4), heat) => EvictionRank::Put { is_active: queue == 4, heat },
        _ => return None,
    };
    let mut entry = SavedEntry { key, value: None, version, load_start: version.reading(), expiry_ms: None, rank };
    if has(HAS_LOAD_START) {
        entry.load_start = HybridTime::from_bits(rest.try_get_u64_le().ok()?);
    }
    if has(HAS_EXPIRY) {
        entry.expiry_ms = Some((rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?));
    }
    if has(HAS_VALUE) {
        let value = Value::new(block.slice_ref(take_bytes(rest)?));
        entry.value = Some(if has(HAS_METADATA) { take_metadata(rest, value)? } else { value });
    }
    Some(entry)
}

/// Writes a mask of the fields that the value has, and then those fields.
fn put_metadata(out: &mut Vec<u8>, value: &Value) {
    let Reuse { no_store, clients_keep, stale_while_revalidate, stale_if_error } = value.reuse();
    let header_lines = Some(value.header_lines()).filter(|lines| !lines.is_empty());
    let texts = [value.marked_content_type().map(str::as_bytes), value.validator().map(str::as_bytes), header_lines];
    let max_age = value.max_age_seconds().map(|seconds| Duration::from_secs(seconds.into()));
    let times = [clients_keep, stale_while_revalidate, stale_if_error, value.expiry(), max_age];
    let present = texts.iter().map(Option::is_some).chain(times.iter().map(Option::is_some)).chain([no_store]);
    out.put_u16_le(present.enumerate().map(|(bit, is_present)| u16::from(is_present) << bit).sum());
    texts.into_iter().flatten().for_each(|text| put_bytes(out, text));
    for time in times.into_iter().flatten() {
        out.put_u64_le(time.as_secs());
        out.put_u32_le(time.subsec_nanos());
    }
    out.put_u16_le(value.tag_list().len() as u16);
    for tag in value.tag_list() {
        out.put_u16_le(tag.number());
        out.put_u32_le(tag.fingerprint().unwrap_or(0));
    }
}

fn take_metadata(rest: &mut &[u8], mut value: Value) -> Option<Value> {
    let mask = rest.try_get_u16_le().ok()?;
    let has = |bit: usize| mask >> bit & 1 != 0;
    if has(0) {
        value = value.with_content_type(str::from_utf8(take_bytes(rest)?).ok()?);
    }
    if has(1) {
        value = value.with_validator(str::from_utf8(take_bytes(rest)?).ok()?);
    }
    if has(2) {
        value = value.with_header_lines(take_bytes(rest)?);
    }
    let mut times = [None; 5];
    for (_, time) in times.iter_mut().enumerate().filter(|(index, _)| has(3 + index)) {
        let (seconds, nanos) = (rest.try_get_u64_le().ok()?, rest.try_get_u32_le().ok()?);
        *time = Some(Duration::from_secs(seconds).checked_add(Duration::from_nanos(nanos.into()))?);
    }
    let [clients_keep, stale_while_revalidate, stale_if_error, expiry, max_age] = times;
    let tags = (0..rest.try_get_u16_le().ok()?)
        .map(|_| Some(Tag::new(rest.try_get_u16_le().ok()?)?.with_fingerprint(rest.try_get_u32_le().ok()?)));
    let tags = TagList::from_tags(tags.collect::<Option<Vec<_>>>()?)?;
    let value = value.with_reuse(Reuse { no_store: has(8), clients_keep, stale_while_revalidate, stale_if_error });
    Some(value.with_expiry(expiry).with_max_age_seconds(max_age.map(|age| age.as_secs() as u32)).with_tag_list(tags))
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = rest.try_get_u32_le().ok()?;
    rest.split_off(..len as usize)
}

fn take_name<'a>(rest: &mut &'a [u8]) -> Option<&'a str> {
    let len = rest.try_get_u8().ok()?;
    str::from_utf8(rest.split_off(..usize::from(len))?).ok().filter(|name| !name.is_empty())
}
