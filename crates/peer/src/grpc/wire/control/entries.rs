//! The cached entries of a handoff.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use larder_core::{
    self, Error, Key, Value,
    internal::{EvictionRank, PAGE_ENTRIES_MAX, PeerEntry},
    peer::PeerMeta,
    version::HybridTime,
};

use super::{
    fields::{invalid, parse_counted},
    mapping::Format,
};
use crate::grpc::{
    proto,
    wire::{
        codec::count_fields,
        convert::{self, encode_version, millis, millis_ceil, parse_version},
        fast_path, tags,
    },
};

/// Enough for the fields of an ordinary entry, apart from its key and value.
const ENTRY_OVERHEAD_LEN: usize = 96;

/// Up to [`PAGE_ENTRIES_MAX`] entries, as an encoded message. An empty list, which is common, skips the codec.
pub(super) struct Entries;

impl Format for Entries {
    type Core = Vec<PeerEntry>;
    type Wire = Bytes;

    fn encode(entries: &Self::Core) -> Bytes {
        if entries.is_empty() { Bytes::new() } else { encode(entries) }
    }

    fn parse(bytes: Bytes) -> Result<Self::Core, Error> {
        if bytes.is_empty() { Ok(Vec::new()) } else { parse(bytes) }
    }
}

fn encode(entries: &[PeerEntry]) -> Bytes {
    let len_of =
        |it: &PeerEntry| it.key.as_bytes().len() + it.value.as_ref().map_or(0, Value::len) + ENTRY_OVERHEAD_LEN;
    let mut list = BytesMut::with_capacity(entries.iter().map(len_of).sum());
    for entry in entries {
        fast_path::write_entry(&mut list, entry, encode_entry);
    }
    list.freeze()
}

fn parse(list: Bytes) -> Result<Vec<PeerEntry>, Error> {
    fast_path::read_entries(&list, count_fields(&list).min(PAGE_ENTRIES_MAX)).map_or_else(|| parse_any(list), Ok)
}

fn parse_any(entries: Bytes) -> Result<Vec<PeerEntry>, Error> {
    let proto::Entries { entries } = parse_counted(entries, PAGE_ENTRIES_MAX)?;
    if entries.len() > PAGE_ENTRIES_MAX {
        return Err(invalid("a page has too many entries"));
    }
    entries.into_iter().map(parse_entry).collect()
}

fn encode_entry(entry: &PeerEntry) -> proto::Entry {
    let PeerEntry { key, value, meta: PeerMeta { version, age, ttl_left, load_start }, stale_for, rank } = entry;
    let (idle_ms, heat, is_in_main, is_active_put) = match *rank {
        Some(EvictionRank::Lru { idle }) => (Some(millis_ceil(idle)), None, false, None),
        Some(EvictionRank::S3Fifo { is_in_main, heat }) => (None, Some(heat), is_in_main, None),
        Some(EvictionRank::Put { is_active, heat }) => (None, Some(heat), true, Some(is_active)),
        None => (None, None, false, None),
    };
    let text = |text: Option<&str>| text.map(str::to_owned).unwrap_or_default();
    proto::Entry {
        key: key.to_bytes(),
        value: value.as_ref().map(Value::to_bytes),
        content_type: text(value.as_ref().and_then(Value::shaped_content_type)),
        validator: text(value.as_ref().and_then(Value::validator)),
        version: Some(encode_version(*version)),
        age_ms: millis(*age),
        ttl_left_ms: ttl_left.map(millis_ceil),
        load_start: load_start.to_bits(),
        tags: value.as_ref().map(tags::encode).unwrap_or_default(),
        reuse: value.as_ref().and_then(convert::encode_reuse),
        header_lines: value.as_ref().map(|value| Bytes::copy_from_slice(value.header_lines())).unwrap_or_default(),
        max_age_seconds: value.as_ref().and_then(Value::max_age_seconds),
        stale_ms: millis_ceil(*stale_for),
        idle_ms,
        heat,
        is_in_main,
        is_active_put,
    }
}

fn parse_entry(entry: proto::Entry) -> Result<PeerEntry, Error> {
    let proto::Entry {
        key, value, content_type, validator, version, age_ms, ttl_left_ms, tags, reuse, load_start, ..
    } = entry;
    let key = Key::copy_from(&key).map_err(|error| invalid(error.message()))?;
    let tags = tags::parse(&tags)?;
    let value = value.map(|bytes| {
        let value = convert::parse_value(Bytes::copy_from_slice(&bytes), content_type).with_tag_list(tags);
        let value = value.with_reuse(convert::parse_reuse(reuse));
        let value = value.with_header_lines(&entry.header_lines).with_max_age_seconds(entry.max_age_seconds);
        if validator.is_empty() { value } else { value.with_validator(validator) }
    });
    let version = parse_version(version.ok_or_else(|| invalid("an entry has no version"))?);
    let meta = PeerMeta {
        version,
        age: Duration::from_millis(age_ms),
        ttl_left: ttl_left_ms.map(Duration::from_millis),
        load_start: HybridTime::from_bits(load_start),
    };
    let lru = entry.idle_ms.map(|idle| EvictionRank::Lru { idle: Duration::from_millis(idle) });
    let rank = lru.or(entry.heat.map(|heat| match entry.is_active_put {
        Some(is_active) => EvictionRank::Put { is_active, heat },
        None => EvictionRank::S3Fifo { is_in_main: entry.is_in_main, heat },
    }));
    Ok(PeerEntry { key, value, meta, stale_for: Duration::from_millis(entry.stale_ms), rank })
}

#[cfg(test)]
mod tests {
    use larder_core::Version;

    use larder_core::Reuse;
    use prost::Message;

    use super::*;

    #[test]
    fn pushed_entry_keeps_its_caching_directives() {
        let directives = Reuse {
            no_store: true,
            clients_keep: Some(Duration::from_secs(60)),
            stale_while_revalidate: Some(Duration::ZERO),
            stale_if_error: Some(Duration::from_millis(1_500)),
        };
        let meta =
            PeerMeta { version: Version::ZERO, age: Duration::ZERO, ttl_left: None, load_start: Default::default() };
        for reuse in [directives, Reuse::default()] {
            let value = Some(Value::from("v").with_reuse(reuse));
            let sent = encode_entry(&PeerEntry {
                key: Key::new("k").unwrap(),
                value,
                meta,
                stale_for: Duration::ZERO,
                rank: None,
            });
            assert_eq!(sent.reuse.is_some(), reuse == directives, "default directives are omitted");
            assert_eq!(parse_entry(sent).unwrap().value.unwrap().reuse(), reuse);
        }
    }

    #[test]
    fn ttl_is_rounded_up() {
        let entry = |ttl_left| {
            let meta =
                PeerMeta { version: Version::ZERO, age: Duration::ZERO, ttl_left, load_start: Default::default() };
            PeerEntry { key: Key::new("k").unwrap(), value: None, meta, stale_for: Duration::ZERO, rank: None }
        };
        let sent = [0, 1].map(|nanos| encode_entry(&entry(Some(Duration::from_nanos(nanos)))).ttl_left_ms);
        assert_eq!(sent, [Some(0), Some(1)]);
    }

    #[test]
    fn the_fast_path_agrees_with_prost() {
        let mut rng = fastrand::Rng::with_seed(1);
        let as_messages = |entries: Vec<PeerEntry>| Vec::from_iter(entries.iter().map(encode_entry));
        for _ in 0..2_000 {
            let entries = Vec::from_iter((0..rng.usize(1..4)).map(|_| random_entry(&mut rng)));
            let mut list = encode(&entries).to_vec();
            assert_eq!(proto::Entries::decode(&list[..]).unwrap().entries, as_messages(entries));
            if rng.bool() {
                let position = rng.usize(..list.len());
                list[position] = rng.u8(..);
            }
            let [fast, general] = [parse, parse_any].map(|parse| parse(list.clone().into()).ok().map(as_messages));
            assert_eq!(fast, general);
        }
    }

    fn random_entry(rng: &mut fastrand::Rng) -> PeerEntry {
        let [reading, incarnation, age, ttl, load_start] = [(); 5].map(|()| rng.u64(..) >> rng.u32(..64));
        let meta = PeerMeta {
            version: Version::new(HybridTime::from_bits(reading), incarnation as u32),
            age: Duration::from_millis(age),
            ttl_left: rng.bool().then_some(Duration::from_millis(ttl)),
            load_start: HybridTime::from_bits(load_start),
        };
        let value = Value::from(vec![7; rng.usize(..200)]);
        let value = match rng.u8(..16) {
            0 => None,
            1 => Some(value.with_validator("etag")),
            2 => Some(value.with_header_lines(b"a: b\n")),
            3 => Some(value.with_max_age_seconds(Some(5))),
            4 => Some(value.with_reuse(Reuse { no_store: true, ..Reuse::default() })),
            5 => Some(value.with_tag_list(tags::parse(&[1]).unwrap())),
            6..10 => Some(value.with_content_type("text/plain")),
            _ => Some(value),
        };
        let rank = (rng.u8(..16) == 0).then_some(EvictionRank::Put { is_active: true, heat: 1 });
        let stale_for = Duration::from_secs((rng.u8(..16) == 0).into());
        PeerEntry { key: Key::new(vec![1; rng.usize(1..200)]).unwrap(), value, meta, stale_for, rank }
    }
}
