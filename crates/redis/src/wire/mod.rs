//! RESP, the encoding of requests and replies. This module knows no command.

mod inline;
mod output;
mod reply;
mod request;

pub(crate) use self::{
    output::Output,
    reply::{Protocol, Reply, ReplyError, Result, excerpt},
    request::{Args, Parser, ProtocolError, Requests, encode_request},
};

/// Parses an integer as strictly as Redis: without a plus, spaces or leading zeros.
pub(crate) fn integer(text: &[u8]) -> Result<i64> {
    let is_canonical = matches!(text, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let number = str::from_utf8(text).ok().filter(|_| is_canonical).and_then(|text| text.parse().ok());
    number.ok_or_else(|| "ERR value is not an integer or out of range".into())
}

/// Returns an option or subcommand in lower case, for a `match`.
pub(crate) fn lower(word: &[u8]) -> smallvec::SmallVec<[u8; 16]> {
    word.iter().take(16).map(u8::to_ascii_lowercase).collect()
}

/// Appends a line such as `*3` or `:-1`.
#[inline]
fn put_number(buffer: &mut Vec<u8>, mark: u8, number: impl itoa::Integer) {
    buffer.push(mark);
    buffer.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
    buffer.extend_from_slice(b"\r\n");
}
