//! Aliases: keys that the origin treats as another spelling of a *canonical* key, such as an uppercase UUID (G9).
//!
//! Two entries for one row would have different owners, and a write would reach only one of them. So only the canonical
//! key is cached. The owner of an *alias* passes its gets and writes on to the canonical key.
//!
//! The node that first receives a request does not translate it. All requests in one spelling must meet at one owner,
//! because that owner may run an older release, or have unflushed writes under the alias.

use std::{fmt::Write, time::Duration};

use crate::{Key, Value, message::WriteOp};

/// Ends the media type of a put, followed by the writer's spelling of the key in hexadecimal. As a parameter, it passes
/// through every link and journal format.
const SPELLING_MARK: &str = ";larder-key=";

/// Precedes that mark if the put has no media type.
const NO_MEDIA_TYPE: &str = "application/octet-stream;larder=none";

/// Follows that mark on the way to the canonical key's owner, with the put's ttl in milliseconds, or nothing for none.
/// The put itself then has a ttl of zero, so an older release, which would serve the marks, does not cache it.
const TTL_MARK: &str = ";larder-ttl=";

/// Returns a put as it is passed on to the canonical key, with the spelling in `key`.
pub(super) fn marked_put(value: Value, ttl: Option<Duration>, key: &Key) -> WriteOp {
    let mut marked = [value.marked_content_type().unwrap_or(NO_MEDIA_TYPE), SPELLING_MARK].concat();
    for byte in key.as_bytes() {
        // Writing to a string cannot fail.
        let _ = write!(marked, "{byte:02x}");
    }
    let ms = ttl.map(|ttl| ttl.as_nanos().div_ceil(1_000_000).min(u64::MAX.into()).to_string()).unwrap_or_default();
    WriteOp::Put { value: value.with_content_type([&marked, TTL_MARK, &ms].concat()), ttl: Some(Duration::ZERO) }
}

/// Gives a put that has been passed on its own ttl again.
pub(super) fn restore_ttl(op: &mut WriteOp) {
    if let WriteOp::Put { value, ttl: ttl @ Some(Duration::ZERO) } = op
        && let Some((marked, ms)) = value.marked_content_type().and_then(|marked| marked.rsplit_once(TTL_MARK))
    {
        *ttl = ms.parse().ok().map(Duration::from_millis);
        *value = value.clone().with_content_type(marked);
    }
}

/// Returns a put's value as its writer sent it, and the writer's spelling of the key if it has been passed on.
pub(super) fn take_spelling(value: Value) -> (Value, Option<Key>) {
    let Some((media_type, hex)) = value.marked_content_type().and_then(|marked| marked.rsplit_once(SPELLING_MARK))
    else {
        return (value, None);
    };
    // An older release has kept the ttl's mark in its record.
    let hex = hex.split_once(TTL_MARK).map_or(hex, |(hex, _)| hex);
    let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
    let key = bytes.collect::<Option<Vec<u8>>>().and_then(|bytes| Key::new(bytes).ok());
    let media_type = (media_type != NO_MEDIA_TYPE).then(|| Box::from(media_type));
    (value.with_optional_content_type(media_type), key)
}

/// Returns `op` as the cache should apply it.
pub(super) fn without_spelling(op: &WriteOp) -> WriteOp {
    match op {
        WriteOp::Put { value, ttl } => WriteOp::Put { value: take_spelling(value.clone()).0, ttl: *ttl },
        op => op.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_owner_that_knows_the_marks_caches_a_put_that_is_passed_on() {
        let (key, put) = (Key::new("Ada").unwrap(), Value::from("v").with_content_type("text/plain"));
        for own_ttl in [None, Some(Duration::ZERO), Some(Duration::from_millis(1_500))] {
            let mut op = marked_put(put.clone(), own_ttl, &key);
            for expected in [Some(Duration::ZERO), own_ttl] {
                let WriteOp::Put { value, ttl } = op.clone() else { panic!("{op:?}") };
                let (value, spelled) = take_spelling(value);
                assert_eq!((ttl, value.content_type(), spelled), (expected, Some("text/plain"), Some(key.clone())));
                restore_ttl(&mut op);
            }
        }
    }
}
