//! Tells the code of a statement from its comments and its quoted text.
//!
//! One set of rules serves both databases. They are PostgreSQL's, with SQLite's backticks. Square brackets are code.

use std::{iter, ops::Range};

use super::is_identifier_char;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PieceKind {
    /// A comment, or a character of white space.
    Blank,
    /// A string constant or a quoted name.
    Quoted,
    /// A word, a parameter such as `$1`, or any other character.
    Code,
}

/// Returns the kind and the length of the piece with which `rest` starts, unless it is empty.
pub(super) fn first_piece(rest: &str) -> Option<(PieceKind, usize)> {
    let first = rest.chars().next()?;
    let len_through = |from: usize, end: &str| rest[from..].find(end).map_or(rest.len(), |at| from + at + end.len());
    Some(match first {
        '-' if rest.starts_with("--") => (PieceKind::Blank, rest.find(['\n', '\r']).unwrap_or(rest.len())),
        // SQLite's comments don't nest, so one of them may have more openings than ends.
        '/' if rest.starts_with("/*") => (PieceKind::Blank, nested_len(rest).unwrap_or_else(|| len_through(2, "*/"))),
        '\'' | '"' | '`' => (PieceKind::Quoted, len_through(1, &rest[..1])),
        'e' | 'E' if rest[1..].starts_with('\'') => (PieceKind::Quoted, escape_string_len(rest)),
        '$' if let Some(tag) = dollar_tag(rest) => (PieceKind::Quoted, len_through(tag.len(), tag)),
        _ if is_word_char(first) => (PieceKind::Code, rest.find(|char| !is_word_char(char)).unwrap_or(rest.len())),
        _ if first.is_ascii_whitespace() => (PieceKind::Blank, 1),
        _ => (PieceKind::Code, 1),
    })
}

/// Returns the kind and the place of each piece of a statement.
pub(super) fn pieces(sql: &str) -> impl Iterator<Item = (PieceKind, Range<usize>)> {
    let mut end = 0;
    iter::from_fn(move || {
        let start = end;
        let (kind, len) = first_piece(&sql[start..])?;
        end += len;
        Some((kind, start..end))
    })
}

/// Turns the line ends CRLF and CR into LF, except in quotes. Nodes compare their statements as text, and an editor or
/// a checkout may have changed the line ends on one of them.
pub(crate) fn with_line_feeds(sql: &str) -> String {
    let mut unified = String::with_capacity(sql.len());
    for (kind, place) in pieces(sql) {
        for (at, char) in sql[place.clone()].char_indices() {
            if char != '\r' || kind == PieceKind::Quoted {
                unified.push(char);
            } else if !sql[place.start + at..].starts_with("\r\n") {
                unified.push('\n');
            }
        }
    }
    unified
}

/// Returns a statement with a space in place of each comment.
pub(super) fn without_comments(sql: &str) -> String {
    pieces(sql).map(|(kind, place)| if kind == PieceKind::Blank { " " } else { &sql[place] }).collect()
}

/// Returns a statement without the semicolons and comments at its end, so that it can be part of another.
#[cfg(feature = "postgres")]
pub(crate) fn unterminated(sql: &str) -> &str {
    let code = pieces(sql).filter(|(kind, place)| *kind != PieceKind::Blank && sql[place.clone()] != *";");
    &sql[..code.last().map_or(0, |(_, place)| place.end)]
}

fn is_word_char(char: char) -> bool {
    is_identifier_char(char) || char == '$'
}

/// Returns the length of a block comment, if each opening in it has an end.
fn nested_len(comment: &str) -> Option<usize> {
    let mut depth = 1;
    let mut len = 2;
    while depth > 0 {
        match comment.as_bytes().get(len..len + 2)? {
            b"/*" => depth += 1,
            b"*/" => depth -= 1,
            _ => {
                len += 1;
                continue;
            }
        }
        len += 2;
    }
    Some(len)
}

/// Returns the length of a constant such as `E'it\'s'`.
fn escape_string_len(constant: &str) -> usize {
    let mut len = 2;
    loop {
        match constant.as_bytes()[len..] {
            [b'\\', _, ..] | [b'\'', b'\'', ..] => len += 2,
            [b'\'', ..] => return len + 1,
            [_, ..] => len += 1,
            [] => return len,
        }
    }
}

/// Returns the `$$` or `$tag$` with which `rest` starts, if any.
fn dollar_tag(rest: &str) -> Option<&str> {
    let after_tag = rest[1..].trim_start_matches(is_identifier_char).strip_prefix('$')?;
    let is_parameter = rest[1..].starts_with(|char: char| char.is_ascii_digit());
    (!is_parameter).then(|| &rest[..rest.len() - after_tag.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "postgres")]
    #[test]
    fn only_what_follows_the_last_code_is_cut_off() {
        for code in ["SELECT ';--'", "SELECT $a$;--$a$", r"SELECT E'\';--'", "SELECT a$b$ /* ; */, \"--\""] {
            for end in ["", ";", " ; -- it's\n", "; /* a /* b */ ; */ ;", "; /* a /* b */", "--\r;"] {
                assert_eq!(unterminated(&format!("{code}{end}")), code);
            }
        }
    }

    #[test]
    fn fuzz_line_ends_are_unified_at_once() {
        let corpus = ["SELECT E'é\\'', $é$ $é$, `a` /* /* é */ */ -- é\r\n;"];
        for case in larder_core::testing::fuzz::cases(&corpus, 3_000) {
            let unified = with_line_feeds(&String::from_utf8_lossy(&case.bytes));
            assert_eq!(with_line_feeds(&unified), unified);
        }
    }
}
