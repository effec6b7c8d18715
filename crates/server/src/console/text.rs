//! How keys and lock names are shown: escaped, or masked.

use std::fmt::Write as _;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use larder_core::internal::is_visible;

/// The bytes of a digest that a mask shows. They tell a few thousand keys apart.
const MASK_LEN: usize = 6;

/// Returns `bytes` as text that is safe in a terminal and reads as it is stored.
///
/// A backslash is doubled. Invalid UTF-8 becomes `\xNN`, as do the bytes of control characters and invisible ones, such
/// as those that change the direction of text. Different keys therefore give different texts.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let push_bytes = |text: &mut String, bytes: &[u8]| {
        // Writing to a String does not fail.
        let _ = bytes.iter().try_for_each(|byte| write!(text, "\\x{byte:02x}"));
    };
    for chunk in bytes.utf8_chunks() {
        for ch in chunk.valid().chars() {
            match ch {
                '\\' => text.push_str("\\\\"),
                _ if is_visible(ch) => text.push(ch),
                _ => push_bytes(&mut text, ch.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        push_bytes(&mut text, chunk.invalid());
    }
    text
}

/// Replaces an escaped key by a digest that is the same on every node, so that its counts can still be added up.
pub(super) fn mask(escaped: &str) -> String {
    format!("#{}", HEXLOWER.encode(&digest(&SHA256, escaped.as_bytes()).as_ref()[..MASK_LEN]))
}

pub(super) fn show(bytes: &[u8], is_masked: bool) -> String {
    if is_masked { mask(&escape(bytes)) } else { escape(bytes) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_leaves_only_visible_characters() {
        assert_eq!(escape("user:\"é\" 日本".as_bytes()), "user:\"é\" 日本");
        assert_eq!(escape(b"\x1b[2J\n\xff"), r"\x1b[2J\x0a\xff");
        assert_eq!(escape("a\u{202e}b\u{9b}".as_bytes()), r"a\xe2\x80\xaeb\xc2\x9b");
        assert_eq!(escape("नमस्ते สวัสดี".as_bytes()), "नमस्ते สวัสดี");
        assert_ne!(escape(br"\xff"), escape(b"\xff"));
    }
}
