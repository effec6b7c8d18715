//! [`IncomingValues`] joins the pieces in which a previous owner pushes a large value.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::{
    Error, ErrorKind, Key, Moment, Version,
    message::{PUSH_TIMEOUT, PushedEntry, PushedPiece},
    support::RandomState,
};

/// The maximum bytes of a group's incomplete values, unless there is only one. Each sender has one at a time, so this
/// is enough for 64 senders of 1 MiB values. Further senders try again later.
const PARTIAL_LEN_MAX: usize = 64 << 20;

/// The values of which some pieces have arrived. A version always has the same bytes, so it does not matter which
/// attempt a piece belongs to.
#[derive(Default)]
pub(super) struct IncomingValues(Mutex<HashMap<(Key, Version), IncomingValue, RandomState>>);

struct IncomingValue {
    bytes: Vec<u8>,
    len: usize,
    /// When the sender has given up, unless another piece arrives.
    abandoned_at: Moment,
}

impl IncomingValues {
    /// Adds a piece, and returns the entry if its value is now complete. After an error, the sender starts again.
    pub(super) fn add(&self, piece: PushedPiece, now: Moment) -> Result<Option<PushedEntry>, Error> {
        let PushedPiece { entry, offset, value_len: len } = piece;
        let Some(value) = entry.value.as_ref().filter(|value| offset > 0 || value.len() < len) else {
            return Ok(Some(entry));
        };
        let (mut values, id) = (self.0.lock(), (entry.key.clone(), entry.meta.version));
        if offset == 0 && !values.contains_key(&id) {
            values.retain(|_, partial| now < partial.abandoned_at);
            if values.is_empty() || values.values().map(|partial| partial.len).sum::<usize>() + len <= PARTIAL_LEN_MAX {
                values.insert(id.clone(), IncomingValue { bytes: Vec::with_capacity(len), len, abandoned_at: now });
            }
        }
        let fits = |partial: &&mut IncomingValue| partial.len == len && offset <= partial.bytes.len();
        let Some(partial) = values.get_mut(&id).filter(fits) else {
            return Err(Error::new(ErrorKind::Overloaded, "this node has no room for the value yet: send it again"));
        };
        partial.abandoned_at = now + 2 * PUSH_TIMEOUT;
        partial.bytes.extend_from_slice(value.get(partial.bytes.len() - offset..).unwrap_or_default());
        if partial.bytes.len() < len {
            return Ok(None);
        }
        let value = values.remove(&id).map(|partial| value.with_bytes(partial.bytes.into()));
        Ok(Some(PushedEntry { value, ..entry }))
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Value, message::PeerMeta};

    fn piece(key: &str, bytes: &'static str, offset: usize, value_len: usize) -> PushedPiece {
        let meta =
            PeerMeta { version: Version::ZERO, age: Duration::ZERO, ttl_left: None, load_start: Default::default() };
        let (key, value) = (Key::copy_from(key.as_bytes()).unwrap(), Some(Value::from(bytes).with_validator("e")));
        PushedPiece {
            entry: PushedEntry { key, value, meta, stale_for: Duration::ZERO, rank: None },
            offset,
            value_len,
        }
    }

    #[test]
    fn repeated_pieces_are_skipped_and_a_gap_is_an_error() {
        let values = IncomingValues::default();
        let add = |bytes, offset| values.add(piece("k", bytes, offset, 6), Moment::default());
        assert!(add("cd", 2).is_err());
        assert_eq!((add("ab", 0).unwrap(), add("ab", 0).unwrap()), (None, None));
        assert!(add("ef", 4).is_err());
        assert_eq!(add("cd", 2).unwrap(), None);
        assert_eq!(add("ef", 4).unwrap(), Some(piece("k", "abcdef", 0, 6).entry));
        assert!(add("ef", 4).is_err());
    }

    #[test]
    fn value_waits_for_room_until_another_is_abandoned() {
        let (values, start) = (IncomingValues::default(), Moment::default());
        assert!(values.add(piece("first", "a", 0, PARTIAL_LEN_MAX + 1), start).is_ok());
        assert!(values.add(piece("second", "a", 0, 2), start + PUSH_TIMEOUT).is_err());
        assert!(values.add(piece("second", "a", 0, 2), start + 2 * PUSH_TIMEOUT).is_ok());
    }
}
