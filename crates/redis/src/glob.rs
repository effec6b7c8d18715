//! The patterns of `KEYS` and `SCAN`, and the other options of a scan.

use crate::wire::{Args, ReplyError, Result, integer, lower};

/// The size limit of a pattern: twice that of a key with every byte escaped. Matching takes up to the product of both
/// lengths.
const PATTERN_LEN_MAX: usize = 4 * larder_core::KEY_LEN_MAX;

/// A pattern with `*`, `?`, `[a-z]`, `[^a]` and `\`. Unlike those for paths, it matches bytes and is never malformed.
#[derive(Clone, Copy)]
pub(crate) struct Glob<'a>(&'a [u8]);

impl<'a> Glob<'a> {
    pub(crate) fn new(pattern: &'a [u8]) -> Result<Self> {
        if pattern.len() > PATTERN_LEN_MAX {
            return Err(format!("ERR the pattern is too long: the limit is {PATTERN_LEN_MAX} bytes").into());
        }
        Ok(Self(pattern))
    }

    /// Returns the bytes with which every match begins.
    pub(crate) fn prefix(self) -> Vec<u8> {
        let (mut pattern, mut prefix) = (self.0, Vec::new());
        while !matches!(pattern, [b'*' | b'?' | b'[', ..])
            && let [b'\\', byte, rest @ ..] | [byte, rest @ ..] = pattern
        {
            prefix.push(*byte);
            pattern = rest;
        }
        prefix
    }

    /// Returns the most steps that matching `text_len` bytes takes.
    pub(crate) fn cost(self, text_len: usize) -> usize {
        self.0.len().saturating_mul(text_len)
    }

    /// Backtracks only to the last star (Russ Cox, "Glob matching can be simple and fast too", 2017).
    pub(crate) fn matches(self, mut text: &[u8]) -> bool {
        let (mut pattern, mut restart) = (self.0, None);
        while let Some((byte, text_rest)) = text.split_first() {
            if let [b'*', rest @ ..] = pattern {
                (pattern, restart) = (rest, Some((pattern, text_rest)));
            } else if let Some(next) = match_byte(pattern, *byte).map(|rest| (rest, text_rest)).or(restart) {
                (pattern, text) = next;
            } else {
                return false;
            }
        }
        pattern.iter().all(|byte| *byte == b'*')
    }
}

/// Returns the rest of `pattern` if its first element matches `byte`.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (mut class, is_negated) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (class, true),
        [b'[', class @ ..] => (class, false),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => return (*literal == byte).then_some(rest),
    };
    let mut is_member = false;
    loop {
        let (from, to, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return (is_member != is_negated).then_some(rest),
            [b'\\', one, rest @ ..] => (one, one, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [one, rest @ ..] => (one, one, rest),
        };
        is_member |= (*from..=*to).contains(&byte);
        class = rest;
    }
}

/// The arguments of `SCAN` and `HSCAN`.
pub(crate) struct ScanArgs<'a> {
    pub(crate) cursor: u64,
    pub(crate) glob: Glob<'a>,
    pub(crate) count: usize,
    pub(crate) type_name: Option<&'a [u8]>,
}

impl<'a> ScanArgs<'a> {
    pub(crate) fn parse(args: Args<'a>) -> Result<Self> {
        let cursor = String::from_utf8_lossy(args[0]).parse().map_err(|_| "ERR invalid cursor")?;
        let mut scan = Self { cursor, glob: Glob(b"*"), count: 10, type_name: None };
        for option in args[1..].chunks(2) {
            match (&*lower(option[0]), &option[1..]) {
                (b"match", [pattern]) => scan.glob = Glob::new(pattern)?,
                (b"type", [name]) => scan.type_name = Some(name),
                (b"count", [count]) => {
                    scan.count =
                        integer(count)?.try_into().ok().filter(|count| *count > 0).ok_or(ReplyError::SYNTAX)?;
                }
                _ => return Err(ReplyError::SYNTAX),
            }
        }
        Ok(scan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, prefix, matching, other) in [
            ("a*b*c", "a", "abxbcc", "abxbcx"),
            ("a?", "a", "a/", "a"),
            ("[c-a]x[^0-9]", "", "bxy", "bx1"),
            (r"a\*[\]]*", "a*", "a*]", "ab]"),
            ("a[bc", "a", "ac", "a["),
            ("a\\", "a\\", "a\\", "a"),
            (&("a*".repeat(50) + "b"), "a", &("a".repeat(100) + "b"), &"a".repeat(100)),
        ] {
            let glob = Glob(pattern.as_bytes());
            assert!(glob.matches(matching.as_bytes()) && !glob.matches(other.as_bytes()), "{pattern}");
            assert_eq!(glob.prefix(), prefix.as_bytes());
        }
    }
}
