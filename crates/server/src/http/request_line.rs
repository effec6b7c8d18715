//! Percent-encodes the characters that hyper refuses in a request's target, such as those of `?filter={"a":1}`.
//!
//! Scripts and older clients send them as they are, and other web servers accept that. Browsers encode them, so an
//! application understands both spellings.

use bytes::{BufMut, BytesMut};
use percent_encoding::percent_encode_byte;

/// Returns whether the first line of `input` may have such characters.
pub(super) fn needs_escaping(input: &[u8]) -> bool {
    input.iter().take_while(|byte| **byte != b'\n').any(|byte| matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..))
}

/// Escapes the target in the first line of `input`, and returns by how many bytes that has grown.
pub(super) fn escape(input: &mut BytesMut) -> usize {
    let line = input[..].split(|byte| *byte == b'\n').next().unwrap_or_default();
    let method_len = line.iter().position(|byte| *byte == b' ').unwrap_or(line.len());
    let is_utf8 = str::from_utf8(line).is_ok();
    let mut escaped = BytesMut::from(&line[..method_len]);
    let mut is_in_query = false;
    for &byte in &line[method_len..] {
        is_in_query |= byte == b'?';
        let is_refused = match byte {
            b'<' | b'>' => true,
            b'"' => is_in_query,
            b'`' => !is_in_query,
            0x80.. => !is_utf8,
            _ => false,
        };
        if is_refused {
            escaped.put_slice(percent_encode_byte(byte).as_bytes());
        } else {
            escaped.put_u8(byte);
        }
    }
    let growth = escaped.len() - line.len();
    escaped.put_slice(&input[line.len()..]);
    *input = escaped;
    growth
}
