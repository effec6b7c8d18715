//! The keys and values of the benchmark. Both are derived from the key's index, so the client can verify responses.

/// The size of the data that a server holds.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct Dataset {
    /// The number of keys.
    #[arg(long)]
    pub(crate) keys: u64,
    /// The value size in bytes.
    #[arg(long)]
    pub(crate) value_len: usize,
}

pub(crate) const KEY_LEN: usize = 16;

/// One in this many responses is compared in full. For the rest, only the length and prefix are checked, because
/// comparing 4 KiB would distort the measurement.
const FULL_CHECK_ONE_IN: u64 = 64;

/// Returns `key:` followed by twelve digits, the format that redis-benchmark uses.
pub(crate) fn key(index: u64) -> [u8; KEY_LEN] {
    let mut key = *b"key:000000000000";
    let mut rest = index;
    for digit in key.iter_mut().rev() {
        if rest == 0 {
            break;
        }
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    key
}

/// Returns the key as a string, for APIs that require one.
pub(crate) fn text(key: &[u8; KEY_LEN]) -> &str {
    str::from_utf8(key).unwrap_or_default()
}

/// Parses the index from a key made by [`key`].
pub(crate) fn index(key: &[u8]) -> Option<u64> {
    str::from_utf8(key.strip_prefix(b"key:")?).ok()?.parse().ok()
}

/// Returns a key's value: the key repeated to fill `len` bytes.
pub(crate) fn value(index: u64, len: usize) -> Vec<u8> {
    key(index).into_iter().cycle().take(len).collect()
}

/// Returns whether a response is the correct value for the key at `index`.
pub(crate) fn is_expected_value(index: u64, len: usize, response: &[u8]) -> bool {
    let prefix_matches =
        response.len() == len && response.iter().zip(key(index)).all(|(actual, expected)| *actual == expected);
    prefix_matches && (!index.is_multiple_of(FULL_CHECK_ONE_IN) || response == value(index, len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_round_trips_through_key() {
        for number in [0, 7, 42, 99_999] {
            assert_eq!(index(&key(number)), Some(number));
        }
        assert_eq!(&key(42), b"key:000000000042");
    }

    #[test]
    fn value_with_wrong_key_length_or_content_is_detected() {
        assert!(is_expected_value(64, 100, &value(64, 100)));
        assert!(!is_expected_value(64, 100, &value(65, 100)));
        assert!(!is_expected_value(64, 100, &value(64, 99)));
        let mut corrupted = value(64, 100);
        corrupted[99] ^= 1;
        assert!(!is_expected_value(64, 100, &corrupted));
    }
}
