//! RESP, the encoding of requests and replies. This module knows no command.

mod inline;
mod output;
mod reply;
mod request;

pub(crate) use self::{
    output::Output,
    reply::{MemberSet, Protocol, Reply, ReplyError, Result, excerpt},
    request::{Args, Parser, ProtocolError, Requests, encode_request},
};

/// Parses an integer as strictly as Redis: without a plus, spaces or leading zeros.
pub(crate) fn integer(text: &[u8]) -> Result<i64> {
    let is_canonical = matches!(text, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let number = str::from_utf8(text).ok().filter(|_| is_canonical).and_then(|text| text.parse().ok());
    number.ok_or_else(|| "ERR value is not an integer or out of range".into())
}

/// The start of an option or a subcommand in lower case, for a `match`.
pub(crate) struct LowerWord([u8; 16], usize);

impl std::ops::Deref for LowerWord {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0[..self.1]
    }
}

pub(crate) fn lower(word: &[u8]) -> LowerWord {
    let mut bytes = [0; 16];
    bytes.iter_mut().zip(word).for_each(|(to, from)| *to = from.to_ascii_lowercase());
    LowerWord(bytes, word.len().min(bytes.len()))
}

/// Formats a float as C's `%g` does, with so many significant `digits`, or else with as many as it needs.
pub(crate) fn format_float(number: f64, digits: Option<usize>) -> String {
    let rounded = digits.and_then(|digits| format!("{number:.*e}", digits - 1).parse().ok()).unwrap_or(number);
    let scientific = format!("{rounded:e}");
    match scientific.split_once('e').and_then(|(mantissa, exponent)| Some((mantissa, exponent.parse::<i32>().ok()?))) {
        Some((mantissa, exponent)) if exponent < -4 || exponent >= digits.unwrap_or(17) as i32 => {
            format!("{mantissa}e{exponent:+03}")
        }
        _ => rounded.to_string().to_lowercase(),
    }
}

/// Appends a line such as `*3` or `:-1`. Most numbers are short lengths, whose line takes a single copy.
#[inline]
fn put_number(buffer: &mut Vec<u8>, mark: u8, number: impl itoa::Integer + TryInto<u16>) {
    let digit = |number: u16| b'0' + (number % 10) as u8;
    match number.try_into() {
        Ok(small @ 0..10) => buffer.extend_from_slice(&[mark, digit(small), b'\r', b'\n']),
        Ok(small @ 10..100) => buffer.extend_from_slice(&[mark, digit(small / 10), digit(small), b'\r', b'\n']),
        Ok(small @ 100..1_000) => {
            buffer.extend_from_slice(&[mark, digit(small / 100), digit(small / 10), digit(small), b'\r', b'\n']);
        }
        _ => {
            buffer.push(mark);
            buffer.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
            buffer.extend_from_slice(b"\r\n");
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbers_of_any_length_are_written_in_decimal() {
        for number in (-10..1_100).chain([65_536, i64::MIN]) {
            let mut line = Vec::new();
            super::put_number(&mut line, b':', number);
            assert_eq!(line, format!(":{number}\r\n").as_bytes());
        }
    }
}
