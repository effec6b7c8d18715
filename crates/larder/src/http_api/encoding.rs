//! Decodes text files saved as UTF-8 or UTF-16, with or without a byte order mark.
//!
//! Other encodings are rejected. A code page such as Windows-1252 could only be guessed, and a wrong guess would
//! corrupt passwords.

use std::char::{REPLACEMENT_CHARACTER, decode_utf16};

/// The error for bytes that are not valid text.
#[derive(PartialEq, Eq, Debug)]
pub struct DecodeError {
    /// The text decoded before the invalid bytes.
    pub before: String,
    /// The problem and its fix, worded to follow "expected UTF-8 text, but".
    pub why: String,
}

/// Decodes `bytes` and strips any byte order mark. Accepts LF, CRLF and CR line endings.
pub fn decode(bytes: Vec<u8>) -> Result<String, DecodeError> {
    let text = match *bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            let why = "found UTF-32: save the file as UTF-8".to_owned();
            return Err(DecodeError { before: String::new(), why });
        }
        [0xff, 0xfe, ..] => utf16(&bytes[2..], u16::from_le_bytes)?,
        [0xfe, 0xff, ..] => utf16(&bytes[2..], u16::from_be_bytes)?,
        // TOML, JSON and secrets start with an ASCII character, so a zero in the first two bytes means UTF-16.
        [1..=0xff, 0, ..] => utf16(&bytes, u16::from_le_bytes)?,
        [0, 1..=0xff, ..] => utf16(&bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    // Convert classic Mac OS line endings (CR only).
    Ok(if text.contains('\r') && !text.contains('\n') { text.replace('\r', "\n") } else { text })
}

fn utf8(bytes: Vec<u8>) -> Result<String, DecodeError> {
    let text = String::from_utf8(bytes).map_err(|error| {
        let (valid, rest) = error.as_bytes().split_at(error.utf8_error().valid_up_to());
        let before = String::from_utf8_lossy(valid).into_owned();
        let why = format!("found the byte 0x{:02X}: save the file as UTF-8", rest.first().copied().unwrap_or_default());
        DecodeError { before, why }
    })?;
    Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, DecodeError> {
    let (pairs, odd) = bytes.as_chunks();
    let mut text = String::with_capacity(pairs.len());
    let units = pairs.iter().map(|pair| unit(*pair));
    // Treat a trailing odd byte as an invalid character.
    let end = (!odd.is_empty()).then_some(REPLACEMENT_CHARACTER);
    for ch in decode_utf16(units).map(|ch| ch.unwrap_or(REPLACEMENT_CHARACTER)).chain(end) {
        if ch == REPLACEMENT_CHARACTER {
            let why = "found UTF-16 that is cut off or damaged: save the file as UTF-8".to_owned();
            return Err(DecodeError { before: text, why });
        }
        text.push(ch);
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn supported_encodings_decode_to_the_same_text() {
        let text = "[node]\r\nzone = 'süd 🦀'\r\n";
        let with_bom = format!("\u{feff}{text}");
        for bytes in [
            text.into(),
            with_bom.clone().into_bytes(),
            encode_utf16(&with_bom, u16::to_le_bytes),
            encode_utf16(&with_bom, u16::to_be_bytes),
            encode_utf16(text, u16::to_le_bytes),
            encode_utf16(text, u16::to_be_bytes),
        ] {
            assert_eq!(decode(bytes).unwrap(), text);
        }
        assert_eq!(decode(b"a = 1\rb = 2\r".into()).unwrap(), "a = 1\nb = 2\n");
        assert_eq!(decode(Vec::new()).unwrap(), "");
    }

    #[test]
    fn unknown_encoding_is_rejected_with_its_position() {
        let refused = |bytes: &[u8]| decode(bytes.into()).unwrap_err();
        let found = refused(b"a = 1\nb = 's\xfcd'");
        assert_eq!(found.before, "a = 1\nb = 's");
        assert_eq!(found.why, "found the byte 0xFC: save the file as UTF-8");
        assert_eq!(refused(b"\xff\xfea\0\x00\xd8b\0").before, "a");
        assert_eq!(refused(b"\xff\xfea\0b").before, "a");
        assert!(refused(b"\xff\xfe\0\0a\0\0\0").why.contains("UTF-32"));
    }
}
