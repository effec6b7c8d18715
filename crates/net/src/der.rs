//! Reads DER (ITU-T X.690), for the few fields of certificates and keys that rustls does not reveal.

/// The tag of a sequence.
pub const SEQUENCE: u8 = 0x30;

/// Removes the first DER value from `input`, and returns its tag and its contents.
pub fn take_value<'a>(input: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (&[tag, first], rest) = input.split_first_chunk()?;
    let (len, rest) = match first {
        0..=0x7f => (usize::from(first), rest),
        0x81.. => {
            let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            (digits.iter().try_fold(0_usize, |len, digit| Some(len.checked_mul(256)? | usize::from(*digit)))?, rest)
        }
        0x80 => return None,
    };
    let (contents, rest) = rest.split_at_checked(len)?;
    *input = rest;
    Some((tag, contents))
}

/// Like [`take_value`], for a value that must be a sequence.
pub fn take_sequence<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    take_value(input).and_then(|(tag, contents)| (tag == SEQUENCE).then_some(contents))
}
