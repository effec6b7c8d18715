//! Detects lookalike characters that word processors, chat apps and web pages substitute for ASCII.

/// Returns advice for replacing a lookalike character, or `None` for any other character.
pub fn lookalike_hint(ch: char) -> Option<String> {
    let code = u32::from(ch);
    Some(match ch {
        '\u{201c}'..='\u{201f}' | '\u{ab}' | '\u{bb}' | '\u{2033}' | '\u{2036}' | '\u{ff02}' => {
            format!("{ch} is a typographic quotation mark: write \" in its place")
        }
        '\u{2018}'..='\u{201b}' | '\u{2039}' | '\u{203a}' | '\u{2032}' | '\u{2035}' | '\u{b4}' | '\u{ff07}' => {
            format!("{ch} is a typographic quotation mark: write ' in its place")
        }
        '\u{2010}'..='\u{2015}' | '\u{2212}' | '\u{ff0d}' => {
            format!("{ch} (U+{code:04X}) is a typographic dash: write - in its place")
        }
        '\u{a0}' | '\u{1680}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{205f}' | '\u{3000}' => {
            format!("there is a no-break or other special space (U+{code:04X}): write a plain one in its place")
        }
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2064}' | '\u{feff}' => {
            format!("there is an invisible character (U+{code:04X}): delete it, or retype the line")
        }
        '\u{ff01}'..='\u{ff5e}' => {
            let plain = char::from_u32(code - 0xff01 + u32::from('!')).unwrap_or(ch);
            format!("{ch} (U+{code:04X}) is a full-width character: write {plain} in its place")
        }
        _ => return None,
    })
}

/// Returns advice for the first lookalike character in `text`.
pub fn first_lookalike_hint(text: &str) -> Option<String> {
    text.chars().find_map(lookalike_hint)
}
