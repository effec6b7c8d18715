//! Decides which characters are safe to show, for every message, log line, command and page.
//!
//! Prose escapes only what [`disrupts_line`]. A key or a name must also be told apart from its neighbours, so it escapes
//! all that is not [`is_visible`].

use std::fmt::{self, Write};

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// Returns whether `ch` is a control character, or changes the direction of text (Unicode's `Bidi_Control`).
#[must_use]
pub fn disrupts_line(ch: char) -> bool {
    ch.is_control()
        || matches!(ch, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns whether `ch` is a space or draws something. Combining marks do, such as the vowel signs of Indic scripts.
#[must_use]
pub fn is_visible(ch: char) -> bool {
    match ch {
        ' '..='~' => true,
        // Unicode counts these as marks or letters, but they draw nothing: joiners, fillers and variation selectors.
        '\u{34f}'
        | '\u{115f}'..='\u{1160}'
        | '\u{17b4}'..='\u{17b5}'
        | '\u{180b}'..='\u{180f}'
        | '\u{3164}'
        | '\u{fe00}'..='\u{fe0f}'
        | '\u{ffa0}'
        | '\u{e0100}'..='\u{e01ef}' => false,
        _ => !matches!(ch.general_category_group(), GeneralCategoryGroup::Other | GeneralCategoryGroup::Separator),
    }
}

/// Displays a key or a name. Double quotes, backslashes, invisible characters and invalid UTF-8 are escaped as in Rust.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<'a>(pub &'a [u8]);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            for ch in chunk.valid().chars() {
                if ch.is_ascii() && ch != '\'' {
                    write!(f, "{}", ch.escape_debug())?;
                } else if is_visible(ch) {
                    f.write_char(ch)?;
                } else {
                    write!(f, "{}", ch.escape_unicode())?;
                }
            }
            write!(f, "{}", chunk.invalid().escape_ascii())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Excerpt, lock::LockName};

    #[test]
    fn combining_marks_are_text() {
        for word in ["नमस्ते", "สวัสดี", "নমস্কার", "வணக்கம்", "e\u{301}", "l'e\u{301}te\u{301}"]
        {
            assert_eq!(Escaped(word.as_bytes()).to_string(), word);
            assert_eq!(format!("{:?}", LockName::new(word).unwrap()), format!("\"{word}\""));
        }
    }

    #[test]
    fn changes_of_direction_are_escaped_in_keys_and_in_prose() {
        for ch in
            "\u{61c}\u{200e}\u{200f}\u{202a}\u{202b}\u{202c}\u{202d}\u{202e}\u{2066}\u{2067}\u{2068}\u{2069}".chars()
        {
            assert_eq!(Escaped(ch.to_string().as_bytes()).to_string(), ch.escape_unicode().to_string());
            assert_eq!(Excerpt(ch).to_string(), ch.escape_unicode().to_string());
        }
    }

    #[test]
    fn invisible_characters_and_invalid_bytes_are_escaped_in_keys() {
        let key = ["é\u{200b}\u{fe0f}\u{a0}\n\\".as_bytes(), b"\xff"].concat();
        assert_eq!(Escaped(&key).to_string(), r"é\u{200b}\u{fe0f}\u{a0}\n\\\xff");
    }
}
