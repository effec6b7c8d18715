//! Reads a part of a key that is an array, such as `{1,2,3}`.

use std::borrow::Cow;

/// Returns the elements as PostgreSQL would read them. Returns `None` for anything but one dimension without NULL.
pub(in crate::postgres) fn array_elements(text: &[u8]) -> Option<Vec<Cow<'_, [u8]>>> {
    let mut rest = text.strip_prefix(b"{")?.strip_suffix(b"}")?;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        if !elements.is_empty() {
            rest = rest.strip_prefix(b",")?;
        }
        rest = rest.trim_ascii_start();
        elements.push(if rest.starts_with(b"\"") { take_quoted(&mut rest)? } else { take_plain(&mut rest)? });
    }
    Some(elements)
}

fn take_plain<'text>(rest: &mut &'text [u8]) -> Option<Cow<'text, [u8]>> {
    let element;
    (element, *rest) = rest.split_at(rest.iter().position(|byte| *byte == b',').unwrap_or(rest.len()));
    let element = element.trim_ascii_end();
    let needs_quotes = element.iter().any(|byte| b"{}\"\\".contains(byte) || byte.is_ascii_control());
    (!element.is_empty() && !needs_quotes && !element.eq_ignore_ascii_case(b"null")).then_some(element.into())
}

fn take_quoted<'text>(rest: &mut &'text [u8]) -> Option<Cow<'text, [u8]>> {
    let (mut element, mut inner) = (Vec::new(), &rest[1..]);
    loop {
        match inner {
            [b'"', after @ ..] => {
                *rest = after.trim_ascii_start();
                return Some(element.into());
            }
            [b'\\', byte, after @ ..] | [byte, after @ ..] => {
                element.push(*byte);
                inner = after;
            }
            [] => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flat_array_without_null_is_read() {
        let read = |text: &str| array_elements(text.as_bytes()).map(|elements| elements.join(&b'|'));
        for (text, expected) in [("{}", ""), ("{1, 2 ,3}", "1|2|3"), (r#"{a b,"c,\"\\" ,"NULL"}"#, r#"a b|c,"\|NULL"#)]
        {
            assert_eq!(read(text).as_deref(), Some(expected.as_bytes()), "{text}");
        }
        for text in
            ["1,2", "{ }", "{1,}", "{,1}", "{{1},{2}}", "{1,null}", "[1:1]={1}", r#"{"a"b}"#, r#"{"a}"#, r"{a\,b}"]
        {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
