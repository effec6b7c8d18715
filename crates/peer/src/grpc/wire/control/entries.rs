//! The cached entries of a handoff.

use std::time::Duration;

use bytes::Bytes;
use larder_core::{
    Error, Key, Value,
    claim::{PUSH_ENTRIES_MAX, PUSH_VALUE_LEN_MAX, PushedEntry},
    peer::PeerMeta,
    version::HybridTime,
};
use prost::Message;

use super::fields::{invalid, parse_counted};
use crate::grpc::{
    proto,
    wire::convert::{self, encode_version, millis, parse_version},
};

pub(super) fn encode(entries: &[PushedEntry]) -> Bytes {
    proto::Entries { entries: entries.iter().map(encode_entry).collect() }.encode_to_vec().into()
}

pub(super) fn parse(entries: Bytes) -> Result<Vec<PushedEntry>, Error> {
    let proto::Entries { entries } = parse_counted(entries, PUSH_ENTRIES_MAX)?;
    if entries.len() > PUSH_ENTRIES_MAX {
        return Err(invalid("a push has too many entries"));
    }
    entries.into_iter().map(parse_entry).collect()
}

fn encode_entry(entry: &PushedEntry) -> proto::Entry {
    let PushedEntry { key, value, meta: PeerMeta { version, age, ttl_left, load_start } } = entry;
    let text = |text: Option<&str>| text.map(str::to_owned).unwrap_or_default();
    proto::Entry {
        key: key.to_bytes(),
        value: value.as_ref().map(Value::to_bytes),
        content_type: text(value.as_ref().and_then(Value::content_type)),
        validator: text(value.as_ref().and_then(Value::validator)),
        version: Some(encode_version(*version)),
        age_ms: millis(*age),
        ttl_left_ms: ttl_left.map(millis),
        load_start: load_start.to_bits(),
        tags: value.as_ref().map(convert::encode_tags).unwrap_or_default(),
        reuse: value.as_ref().and_then(convert::encode_reuse),
        header_lines: value.as_ref().map(|value| Bytes::copy_from_slice(value.header_lines())).unwrap_or_default(),
        max_age_seconds: value.as_ref().and_then(Value::max_age_seconds),
        knows_max_age: true,
    }
}

fn parse_entry(entry: proto::Entry) -> Result<PushedEntry, Error> {
    let proto::Entry {
        key, value, content_type, validator, version, age_ms, ttl_left_ms, tags, reuse, load_start, ..
    } = entry;
    let key = Key::copy_from(&key).map_err(|error| invalid(error.message()))?;
    if value.as_ref().is_some_and(|value| value.len() > PUSH_VALUE_LEN_MAX) {
        return Err(invalid("a pushed value is too long"));
    }
    let max_age_seconds = match entry.knows_max_age || validator.is_empty() {
        true => entry.max_age_seconds,
        false => ttl_left_ms.and_then(|left| left.saturating_add(age_ms).div_ceil(1000).try_into().ok()),
    };
    let value = value.map(|bytes| {
        let value =
            convert::parse_value(Bytes::copy_from_slice(&bytes), content_type).with_tags(convert::parse_tags(&tags));
        let value = value.with_reuse(convert::parse_reuse(reuse));
        let value = value.with_header_lines(&entry.header_lines).with_max_age_seconds(max_age_seconds);
        if validator.is_empty() { value } else { value.with_validator(validator) }
    });
    let version = parse_version(version.ok_or_else(|| invalid("a pushed entry has no version"))?);
    let meta = PeerMeta {
        version,
        age: Duration::from_millis(age_ms),
        ttl_left: ttl_left_ms.map(Duration::from_millis),
        load_start: HybridTime::from_bits(load_start),
    };
    Ok(PushedEntry { key, value, meta })
}

#[cfg(test)]
mod tests {
    use larder_core::{Reuse, Version};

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
            let sent = encode_entry(&PushedEntry { key: Key::new("k").unwrap(), value, meta });
            assert_eq!(sent.reuse.is_some(), reuse == directives, "default directives are omitted");
            assert_eq!(parse_entry(sent).unwrap().value.unwrap().reuse(), reuse);
        }
    }

    #[test]
    fn lifetime_is_inferred_only_for_a_sender_that_reports_none() {
        let max_age = |knows_max_age| {
            let entry = proto::Entry {
                key: "k".into(),
                value: Some("v".into()),
                validator: "e".into(),
                version: Some(encode_version(Version::ZERO)),
                age_ms: 4_000,
                ttl_left_ms: Some(5_900),
                knows_max_age,
                ..proto::Entry::default()
            };
            parse_entry(entry).unwrap().value.unwrap().max_age_seconds()
        };
        assert_eq!([true, false].map(max_age), [None, Some(10)]);
    }
}
