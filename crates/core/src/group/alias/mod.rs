//! Aliases: keys that the origin treats as another spelling of a *canonical* key, such as an uppercase UUID (G9).
//!
//! Two entries for one row would have different owners, and a write would reach only one of them. So only the canonical
//! key is cached. The owner of an *alias* passes its gets and writes on to the canonical key.
//!
//! The node that first receives a request does not translate it. All requests in one spelling must meet at one owner,
//! because that owner may have unflushed writes under the alias.

pub(super) mod previous_release;

use std::fmt::Write;

use crate::{Key, Value, message::WriteOp};

/// Ends the media type of a put, followed by the writer's spelling of the key in hexadecimal. As a parameter, it passes
/// through every link and journal format.
const SPELLING_MARK: &str = ";larder-key=";

/// Precedes that mark if the put has no media type.
const NO_MEDIA_TYPE: &str = "application/octet-stream;larder=none";

/// Follows that mark in a put that 0.2.0 passes on, and in the records of some older journals.
const TTL_MARK: &str = ";larder-ttl=";

/// Returns a put's value as it is passed on to the canonical key, with the spelling in `key`.
pub(super) fn with_spelling(value: Value, key: &Key) -> Value {
    let mut marked = [value.marked_content_type().unwrap_or(NO_MEDIA_TYPE), SPELLING_MARK].concat();
    for byte in key.as_bytes() {
        // Writing to a string cannot fail.
        let _ = write!(marked, "{byte:02x}");
    }
    value.with_content_type(marked)
}

/// Returns a put's value as its writer sent it, and the writer's spelling of the key if it has been passed on.
pub(super) fn take_spelling(value: Value) -> (Value, Option<Key>) {
    let Some((media_type, hex)) = value.marked_content_type().and_then(|marked| marked.rsplit_once(SPELLING_MARK))
    else {
        return (value, None);
    };
    // An older journal may have kept the ttl's mark in its record.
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
    fn spelling_is_read_from_every_form_of_the_marks() {
        let (key, put) = (Key::new("Ada").unwrap(), Value::from("v").with_content_type("text/plain"));
        let older_record = put.clone().with_content_type("text/plain;larder-key=416461;larder-ttl=1500");
        for marked in [with_spelling(put, &key), older_record] {
            let (value, spelled) = take_spelling(marked);
            assert_eq!((value.content_type(), spelled), (Some("text/plain"), Some(key.clone())));
        }
    }
}
