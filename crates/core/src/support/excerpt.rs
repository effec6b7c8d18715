//! [`Excerpt`]: quotes text from another program in an error or a log line.

use std::fmt::{self, Write};

use super::{Escaped, disrupts_line};

/// The most characters that an excerpt shows. Enough for a server's error message with its causes.
const CHARS_MAX: usize = 1_024;

/// Displays untrusted text on one line and at a limited length.
///
/// Control characters and changes of direction are escaped, so the text can neither forge a log line nor send commands
/// to a terminal. Text beyond 1,024 characters is replaced by `…`.
///
/// ```
/// use larder_core::Excerpt;
///
/// assert_eq!(Excerpt("no \"é\"\n\u{1b}[2J").to_string(), r#"no "é"\n\u{1b}[2J"#);
/// assert_eq!(Excerpt("é".repeat(5_000)).to_string(), "é".repeat(1_024) + "…");
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Excerpt<T>(pub T);

impl<T: fmt::Display> fmt::Display for Excerpt<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.to_string();
        let mut chars = text.chars();
        for ch in chars.by_ref().take(CHARS_MAX) {
            if disrupts_line(ch) { write!(f, "{}", ch.escape_default()) } else { f.write_char(ch) }?;
        }
        if chars.next().is_some() { f.write_char('…') } else { Ok(()) }
    }
}

/// The most bytes that a [`QuotedKey`] shows. Even if all are escaped, an excerpt has room for the error after it.
const KEY_BYTES_MAX: usize = 128;

/// Displays the start of a key in quotes. Quotes, invisible characters and invalid UTF-8 are escaped.
#[derive(Clone, Copy)]
pub(crate) struct QuotedKey<'a>(pub(crate) &'a [u8]);

impl fmt::Display for QuotedKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (shown, rest) = self.0.split_at(self.0.len().min(KEY_BYTES_MAX));
        write!(f, "\"{}\"{}", Escaped(shown), if rest.is_empty() { "" } else { "…" })
    }
}
