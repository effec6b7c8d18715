//! [`QueryTags`]: the tags of a followed query's keys, and the one among them that a change raises.
//!
//! A key is a tag itself, and has one for each value of its parts and for some pairs of them. They don't depend on the
//! query's plan or types, because two nodes may have different plans, and a hit must not ask the database. So whatever looks
//! like an array also has tags for its elements, and a key also has all tags of its *loose spelling*.

use std::{borrow::Cow, cell::Cell, collections::BTreeMap, iter::once, ops::RangeInclusive, sync::Arc};

use larder_core::{Key, changes::Changed, internal::KeyTags};
use uuid::Uuid;

use crate::{
    postgres::key_type::{KeyType, array_elements},
    sql::{KeyPattern, fold_uuid},
};

/// A hit checks each tag of its key. So only this many parts form pairs with each other, and later ones only with the first.
const PAIRED_PARTS: usize = 4;

/// The scripts outside ASCII in which no locale has its own rules for case: Cyrillic, and most of those without case.
const PLAIN_SCRIPTS: [RangeInclusive<char>; 4] =
    ['\u{400}'..='\u{45f}', '\u{590}'..='\u{fff}', '\u{3040}'..='\u{9fff}', '\u{ac00}'..='\u{d7a3}'];

/// The known parts of some keys, by their places. It stands for all keys that have them.
pub(super) type KnownParts = BTreeMap<usize, PartValue>;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct PartValue {
    pub(super) text: String,
    /// Whether the part only has the same loose spelling.
    pub(super) is_loose: bool,
    /// Whether the part is an array that contains the value.
    pub(super) is_element: bool,
    /// Whether many keys are bound to have it.
    pub(super) is_coarse: bool,
}

pub(in crate::postgres) struct QueryTags(pub(in crate::postgres) Arc<KeyPattern>);

type Spelling = fn(&[u8]) -> Cow<'_, [u8]>;

/// Returns a scope that covers all keys with these parts.
pub(super) fn scope_of(parts: &KnownParts, pattern: &KeyPattern) -> Changed {
    let spell: Spelling = if parts.values().any(|value| value.is_loose) { loosen } else { fold_uuid };
    if parts.len() == pattern.len() && parts.values().all(|value| !value.is_element) {
        let name = pattern.join(&Vec::from_iter(parts.values().map(|value| spell(value.text.as_bytes()))));
        return Key::copy_from(&name).map_or_else(|_| Changed::Tag(name.into()), Changed::Key);
    }
    let mut by_preference = Vec::from_iter(parts);
    by_preference.sort_by_key(|(_, value)| value.is_coarse);
    let Some((&best, others)) = by_preference.split_first() else { return Changed::Everything };
    let mut pairs = others.iter().map(|&other| if other.0 < best.0 { [other, best] } else { [best, other] });
    let pair = pairs.find(|[(first, value), (second, _)]| !value.is_element && is_pair(**first, **second));
    let mut tag = Vec::new();
    for (place, value) in pair.map_or_else(|| vec![best], Vec::from) {
        pattern.extend_tag(&mut tag, *place, &spell(value.text.as_bytes()));
    }
    Changed::Tag(tag.into())
}

const fn is_pair(first: usize, second: usize) -> bool {
    first == 0 || second < PAIRED_PARTS
}

impl KeyTags for QueryTags {
    fn any(&self, key: &[u8], is_match: &dyn Fn(&[u8]) -> bool) -> bool {
        if self.0.is_plain() && !key.starts_with(b"{") {
            let (exact, loose) = (fold_uuid(key), loosen(key));
            return is_match(&exact) || loose != exact && is_match(&loose);
        }
        let Some(parts) = self.0.split(key) else { return false };
        let has_loose_spelling = Cell::new(false);
        let look_at = |value: &[u8], exact: &[u8]| has_loose_spelling.update(|has| has || *loosen(value) != *exact);
        self.any_as_spelled(&parts, fold_uuid, look_at, is_match)
            || has_loose_spelling.get() && self.any_as_spelled(&parts, loosen, |_, _| {}, is_match)
    }
}

impl QueryTags {
    /// `look_at` gets each value, and how it is spelled.
    fn any_as_spelled(
        &self,
        parts: &[Cow<'_, [u8]>],
        spell: Spelling,
        look_at: impl Fn(&[u8], &[u8]),
        is_match: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let wholes = Vec::from_iter(parts.iter().map(|part| spell(part)));
        let mut tag = self.0.join(&wholes);
        if is_match(&tag) {
            return true;
        }
        parts.iter().enumerate().any(|(place, part)| {
            let elements = array_elements(part).unwrap_or_default();
            once(part).chain(&elements).any(|value| {
                let spelled = spell(value);
                look_at(value, &spelled);
                let partners = (0..place).filter(|first| is_pair(*first, place));
                once(None).chain(partners.map(Some)).any(|first| {
                    tag.clear();
                    first.inspect(|first| self.0.extend_tag(&mut tag, *first, &wholes[*first]));
                    self.0.extend_tag(&mut tag, place, &spelled);
                    is_match(&tag)
                })
            })
        })
    }
}

/// Returns a spelling that two texts share if they are equal as `citext`, as `char(n)`, as dates or as UUIDs, or if one
/// is the result of `lower` or `upper` of the other in any locale.
fn loosen(value: &[u8]) -> Cow<'_, [u8]> {
    let value = value.trim_ascii_end();
    let folded: Cow<'_, [u8]> = if value.iter().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase()) {
        value.into()
    } else {
        fold_case(&String::from_utf8_lossy(value)).trim_ascii_end().as_bytes().to_vec().into()
    };
    let canonical = match *folded {
        [_, _, _, _, b'-', b'0'..=b'1', _, b'-', _, _] => None,
        [_, _, _, _, b'-', ..] if let Some(date) = KeyType::Date.parse(&folded) => Some(date.into_owned()),
        _ => respell_uuid(&folded),
    };
    canonical.map_or(folded, Cow::Owned)
}

/// Leaves out the letters whose case depends on the locale, or that a later version of Unicode may give one.
fn fold_case(text: &str) -> String {
    let folded = text.chars().flat_map(char::to_lowercase).flat_map(char::to_uppercase).flat_map(char::to_lowercase);
    // In Lithuanian, these capitals become an `i` with two marks.
    let folded = folded.map(|char| if matches!(char, 'ì' | 'í' | 'ĩ') { 'i' } else { char });
    folded.filter(|char| char.is_ascii() || PLAIN_SCRIPTS.iter().any(|script| script.contains(char))).collect()
}

/// A cast to `uuid` also accepts braces, and hyphens in other places.
fn respell_uuid(text: &[u8]) -> Option<Vec<u8>> {
    let is_canonical = text.len() == 36 && [8, 13, 18, 23].iter().all(|place| text[*place] == b'-');
    if is_canonical || !(32..=41).contains(&text.len()) {
        return None;
    }
    let digits = Vec::from_iter(text.iter().copied().filter(|byte| !b"{-}".contains(byte)));
    Some(Uuid::try_parse_ascii(&digits).ok()?.to_string().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "0193a5c8-e000-7000-8010-00000000002a";

    /// A value that begins with `~` is loose, and one that begins with `*` is an element.
    fn covers(pattern: &str, parts: &[(usize, &str)], key: &str) -> bool {
        let tags = QueryTags(KeyPattern::parse(Some(pattern), true).unwrap());
        let to_value = |text: &str| PartValue {
            text: text.trim_start_matches(['~', '*']).to_owned(),
            is_loose: text.starts_with('~'),
            is_element: text.contains('*'),
            is_coarse: false,
        };
        match scope_of(&parts.iter().map(|(place, text)| (*place, to_value(text))).collect(), &tags.0) {
            Changed::Key(name) => tags.any(key.as_bytes(), &|tag| tag == name.as_bytes()),
            Changed::Tag(name) => tags.any(key.as_bytes(), &|tag| *tag == *name),
            Changed::Everything => true,
        }
    }

    #[test]
    fn scope_covers_the_keys_with_any_of_its_parts_known() {
        let (pattern, key) = ("{a}:{b}:{c}:{d}:{e}:{f}", format!(r"x\::{}:{{1,2}}:É:5:{{6}}", UUID.to_uppercase()));
        for known in 1..64 {
            let parts = ["x:", UUID, "*2", "~é", "5", "*6"].into_iter().enumerate();
            let parts = Vec::from_iter(parts.filter(|(place, _)| known & 1 << place != 0));
            assert!(covers(pattern, &parts, &key), "{parts:?}");
            assert!(!covers(pattern, &parts, "w:w:{3}:w:w:{}"), "{parts:?}");
        }
        assert!(!covers(pattern, &[(0, "x:"), (5, "*7")], &key));
    }

    #[test]
    fn loose_value_covers_its_other_spellings() {
        for (row, key, is_covered) in [
            ("~Ada@Example.org", "ada@example.ORG", true),
            ("~STRASSE İSTANBUL", "straße ıstanbul", true),
            ("~Ìr ΟΔΟΣ", "i\u{307}\u{300}r οδός", true),
            ("~ЮЛЯ", "юля", true),
            ("~юля", "оля", false),
            ("~é", "É", true),
            ("~T1   ", "T1", true),
            ("~2025-03-04", "2025-3-4", true),
            ("~2025-03-04", "2025-4-3", false),
            (&format!("~{UUID}"), "{0193A5C8E000-7000801000000000002A}", true),
            ("~*Ab", r#"{x,"aB"}"#, true),
            ("ab", "AB", true),
            ("AB", "ab", false),
        ] {
            assert_eq!(covers("{key}", &[(0, row)], key), is_covered, "{row} {key}");
            assert_eq!(
                covers("{a}:{b}", &[(0, "Q"), (1, row)], &format!("Q:{key}")),
                is_covered && row != "ab",
                "{row} {key}"
            );
        }
    }
}
