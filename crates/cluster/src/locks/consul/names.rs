//! Makes lock names and tokens safe to put into Consul's keys and URLs.

use std::fmt::Write;

use larder_core::lock::LockToken;

/// Escapes a lock name for use in a key. Every byte other than letters, digits and `-` becomes `_` and two hex digits.
pub(super) fn escape_name(name: &[u8]) -> String {
    let mut escaped = String::with_capacity(name.len());
    for byte in name {
        if byte.is_ascii_alphanumeric() || *byte == b'-' {
            escaped.push(char::from(*byte));
        } else {
            // Writing to a string doesn't fail.
            let _written = write!(escaped, "_{byte:02X}");
        }
    }
    escaped
}

pub(super) fn parse_session_id(token: &LockToken) -> Option<&str> {
    Some(token.as_str()).filter(|id| is_session_id(id))
}

/// Returns whether `id` is a UUID. Other text is unsafe to put in a URL path.
pub(super) fn is_session_id(id: &str) -> bool {
    const GROUPS: [usize; 5] = [8, 4, 4, 4, 12];
    let is_hex = |group: &str| group.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let groups: Vec<&str> = id.split('-').collect();
    groups.iter().map(|group| group.len()).eq(GROUPS) && groups.iter().all(|group| is_hex(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_that_is_not_a_session_id_is_rejected() {
        let session = |text: &str| parse_session_id(&LockToken::new(text).unwrap()).is_some();
        assert!(session("adf4238a-882b-9ddc-4a9d-5b6758e4159e"));
        for bad in [
            "a",
            "..",
            "adf4238a-882b-9ddc-4a9d-5b6758e4159e0",
            "adf4238a-882b-9ddc-4a9d-5b6758e4159",
            "adf4238g-882b-9ddc-4a9d-5b6758e4159e",
        ] {
            assert!(!session(bad), "{bad}");
        }
    }

    #[test]
    fn escaped_names_are_valid_keys_and_do_not_collide() {
        assert_eq!(escape_name(b"nightly-job"), "nightly-job");
        assert_eq!(escape_name("a_b/ü %".as_bytes()), "a_5Fb_2F_C3_BC_20_25");
        assert_ne!(escape_name(b"a/b"), escape_name(b"a_2Fb"));
    }
}
