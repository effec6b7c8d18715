//! Inline requests: a line of words, as a person or a health check sends it.

use std::ops::Range;

use super::ProtocolError;

/// The size limit of a line, as in Redis.
const LINE_LEN_MAX: usize = 64 << 10;

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// Unquotes the line at `start` in place, and appends its words. Returns its end, or `None` if it is incomplete.
#[cold]
pub(super) fn parse(
    input: &mut [u8],
    start: usize,
    words: &mut Vec<Range<usize>>,
) -> Result<Option<usize>, ProtocolError> {
    let rest = &input[start..];
    if rest.first() == Some(&TLS_HANDSHAKE) {
        return Err(ProtocolError::Malformed("this port has no TLS"));
    }
    let Some(len) = rest.iter().take(LINE_LEN_MAX).position(|byte| *byte == b'\n') else {
        return if rest.len() < LINE_LEN_MAX {
            Ok(None)
        } else {
            Err(ProtocolError::Malformed("too big inline request"))
        };
    };
    let (mut line, mut unquoted) = (rest[..len].trim_ascii(), Vec::new());
    while !line.is_empty() {
        let (word, rest) = split_word(line).ok_or(ProtocolError::Malformed("unbalanced quotes in request"))?;
        unquoted.push(word);
        line = rest.trim_ascii_start();
    }
    if is_http(&unquoted) {
        return Err(ProtocolError::Http);
    }
    let mut position = start;
    for word in unquoted {
        let range = position..position + word.len();
        input[range.clone()].copy_from_slice(&word);
        position = range.end;
        words.push(range);
    }
    Ok(Some(start + len + 1))
}

fn is_http(words: &[Vec<u8>]) -> bool {
    match words {
        [first, ..] if first.eq_ignore_ascii_case(b"host:") || first.eq_ignore_ascii_case(b"post") => true,
        [_, target, version] => matches!(target.first(), Some(b'/' | b'*')) && version.starts_with(b"HTTP/"),
        _ => false,
    }
}

/// Returns the first word and the rest of the line, or `None` if a quote is open or ends within the word.
fn split_word(mut line: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (mut word, mut quote) = (Vec::new(), None);
    let is_at_end = |line: &[u8]| line.first().is_none_or(u8::is_ascii_whitespace);
    while quote.is_some() || !is_at_end(line) {
        let byte = *line.split_off_first()?;
        match (quote, byte) {
            (None, b'"' | b'\'') => quote = Some(byte),
            (Some(quote), _) if byte == quote => return is_at_end(line).then_some((word, line)),
            (Some(b'"'), b'\\') => word.push(unescape(&mut line)?),
            (Some(b'\''), b'\\') if line.starts_with(b"'") => word.push(*line.split_off_first()?),
            _ => word.push(byte),
        }
    }
    Some((word, line))
}

/// Consumes what follows a backslash.
fn unescape(line: &mut &[u8]) -> Option<u8> {
    if let [b'x', high, low, rest @ ..] = *line
        && let Ok(decoded) = data_encoding::HEXLOWER_PERMISSIVE.decode(&[*high, *low])
    {
        *line = rest;
        return decoded.first().copied();
    }
    Some(match *line.split_off_first()? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'a' => 0x07,
        b'b' => 0x08,
        other => other,
    })
}
