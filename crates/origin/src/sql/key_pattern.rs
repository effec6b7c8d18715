//! [`KeyPattern`]: splits a key such as `7:EUR:0` into the parameters of a statement.
//!
//! Each part also gives the key a tag, such as `category:7`.

use std::{borrow::Cow, sync::Arc};

use larder_core::{Key, internal::KeyTags};

use crate::ConfigError;

/// Each part has tags that a hit must check, so their number is limited.
const PARTS_MAX: usize = 8;

/// The only key of a statement without parameters.
const ONLY_KEY: &str = "all";

/// Makes the next byte part of a value, although it is the first of a separator.
const ESCAPE: u8 = b'\\';

/// The parts of a key, without their escapes.
pub(crate) type KeyParts<'key> = Vec<Cow<'key, [u8]>>;

/// The form of a group's keys, such as `{category}:{currency}:{page}`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeyPattern {
    prefix: String,
    parts: Vec<Part>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Part {
    name: String,
    /// The text after the part. Only the last one may have none.
    suffix: String,
}

impl KeyPattern {
    /// Without a pattern, the whole key is the only part, if the statement has a parameter for that.
    pub(crate) fn parse(pattern: Option<&str>, has_parameter: bool) -> Result<Arc<Self>, ConfigError> {
        match (pattern, has_parameter) {
            (None, false) => return Ok(Arc::new(Self { prefix: ONLY_KEY.to_owned(), parts: Vec::new() })),
            (Some(_), false) => {
                let message =
                    format!("needs parameters in select: add them, or remove this and get the key {ONLY_KEY}");
                return Err(ConfigError::new("key", message));
            }
            (_, true) => {}
        }
        let invalid = |problem: &str| ConfigError::new("key", format!("{problem}, as in \"{{category}}:{{page}}\""));
        let mut pieces = pattern.unwrap_or("{key}").split('{');
        let prefix = pieces.next().unwrap_or_default().to_owned();
        let mut parts = Vec::<Part>::new();
        for piece in pieces {
            let (name, suffix) = piece.split_once('}').ok_or_else(|| invalid("must close each brace"))?;
            if name.is_empty() || !name.chars().all(|char| char.is_alphanumeric() || char == '_') {
                return Err(invalid("must name each part with letters, digits and underscores"));
            }
            if parts.iter().any(|part| part.name == name) {
                return Err(invalid("must give each part a name of its own"));
            }
            if parts.last().is_some_and(|last| last.suffix.bytes().next().is_none_or(|first| first == ESCAPE)) {
                return Err(invalid("needs a separator other than a backslash between two parts"));
            }
            parts.push(Part { name: name.to_owned(), suffix: suffix.to_owned() });
        }
        if !(1..=PARTS_MAX).contains(&parts.len()) {
            return Err(invalid(&format!("must have 1 to {PARTS_MAX} parts in braces")));
        }
        if prefix.contains('}') || parts.iter().any(|part| part.suffix.contains('}')) {
            return Err(invalid("must open each brace"));
        }
        Ok(Arc::new(Self { prefix, parts }))
    }

    pub(crate) fn len(&self) -> usize {
        self.parts.len()
    }

    /// Returns whether the whole key is the only part.
    pub(crate) fn is_plain(&self) -> bool {
        self.prefix.is_empty() && matches!(&self.parts[..], [only] if only.suffix.is_empty())
    }

    /// Returns `None` if the key does not have this form. No two keys have the same parts.
    pub(crate) fn split<'key>(&self, key: &'key [u8]) -> Option<KeyParts<'key>> {
        let Some((last, others)) = self.parts.split_last() else {
            return (key == self.prefix.as_bytes()).then(Vec::new);
        };
        let mut rest = key.strip_prefix(self.prefix.as_bytes())?.strip_suffix(last.suffix.as_bytes())?;
        let mut values = Vec::with_capacity(self.len());
        for part in others {
            values.push(take_value(&mut rest, part.suffix.as_bytes())?);
        }
        values.push(rest.into());
        Some(values)
    }

    /// The inverse of [`split`](Self::split).
    pub(crate) fn join(&self, values: &[impl AsRef<[u8]>]) -> Vec<u8> {
        let mut key = self.prefix.clone().into_bytes();
        for (place, (part, value)) in self.parts.iter().zip(values).enumerate() {
            let has_escapes = place + 1 < self.len();
            for byte in value.as_ref() {
                if has_escapes && (*byte == ESCAPE || part.suffix.as_bytes().first() == Some(byte)) {
                    key.push(ESCAPE);
                }
                key.push(*byte);
            }
            key.extend(part.suffix.bytes());
        }
        key
    }

    /// Returns the key in which each part has its `canonical` spelling, if that is another key.
    pub(crate) fn respell(&self, key: &Key, canonical: impl Fn(usize, &[u8]) -> Option<Vec<u8>>) -> Option<Key> {
        let mut values = self.split(key.as_bytes())?;
        let mut has_changed = false;
        for (place, value) in values.iter_mut().enumerate() {
            if let Some(canonical) = canonical(place, value).filter(|canonical| *canonical != **value) {
                (*value, has_changed) = (canonical.into(), true);
            }
        }
        has_changed.then(|| Key::new(self.join(&values)).ok())?
    }

    /// Returns the tag of a part with each of the `spellings` of its value.
    pub(crate) fn respell_tag(&self, tag: &[u8], spellings: fn(&[u8]) -> Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let Some(value) = self.value_in_tag(tag) else { return Vec::new() };
        let name = &tag[..tag.len() - value.len()];
        spellings(value).into_iter().map(|value| [name, &value].concat()).collect()
    }

    /// Returns what follows the name in the tag of a part, or `None` if no key can have this tag.
    pub(crate) fn value_in_tag<'tag>(&self, tag: &'tag [u8]) -> Option<&'tag [u8]> {
        let value_of = |part: &Part| tag.strip_prefix(part.name.as_bytes())?.strip_prefix(b":");
        self.parts.iter().find_map(value_of).filter(|_| !self.is_plain())
    }

    /// Appends a part's name and value to a tag.
    pub(crate) fn extend_tag(&self, tag: &mut Vec<u8>, place: usize, value: &[u8]) {
        if !tag.is_empty() {
            tag.push(b',');
        }
        tag.extend_from_slice(self.parts[place].name.as_bytes());
        tag.push(b':');
        tag.extend_from_slice(value);
    }
}

#[cfg(feature = "postgres")]
impl KeyPattern {
    pub(crate) fn name(&self, place: usize) -> &str {
        &self.parts[place].name
    }
}

impl KeyTags for KeyPattern {
    fn any(&self, key: &[u8], is_match: &dyn Fn(&[u8]) -> bool) -> bool {
        let mut tag = Vec::new();
        self.split(key).into_iter().flatten().enumerate().any(|(place, value)| {
            tag.clear();
            self.extend_tag(&mut tag, place, &fold_uuid(&value));
            is_match(&tag)
        })
    }
}

/// Takes the value before `separator`, and that, from `rest`.
fn take_value<'key>(rest: &mut &'key [u8], separator: &[u8]) -> Option<Cow<'key, [u8]>> {
    let is_special = |byte: &u8| *byte == ESCAPE || separator.first() == Some(byte);
    let mut unescaped = Vec::new();
    loop {
        let (plain, tail) = rest.split_at(rest.iter().position(is_special)?);
        if let [ESCAPE, escaped, tail @ ..] = tail {
            unescaped.extend(plain.iter().chain([Some(escaped).filter(|byte| is_special(byte))?]));
            *rest = tail;
            continue;
        }
        *rest = tail.strip_prefix(separator)?;
        return Some(if unescaped.is_empty() { plain.into() } else { [&unescaped, plain].concat().into() });
    }
}

/// Gives both cases of a UUID the same tags. A node may have cached one in capitals, as when its column was still text.
pub(crate) fn fold_uuid(value: &[u8]) -> Cow<'_, [u8]> {
    const UUID_LEN: usize = 36;
    let has_capitals = value.len() == UUID_LEN && value[8] == b'-' && value.iter().any(u8::is_ascii_uppercase);
    if has_capitals { value.to_ascii_lowercase().into() } else { value.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> Arc<KeyPattern> {
        KeyPattern::parse(Some(text), true).unwrap()
    }

    #[test]
    fn separator_is_escaped_in_all_parts_but_the_last() {
        for (form, key, expected) in [
            ("{a}:{b}", "1:2", Some("1|2")),
            ("{a}:{b}", r"x\:y\\:p:q\", Some(r"x:y\|p:q\")),
            ("{a}:{b}", ":", Some("|")),
            ("shop/{a}--{b}.json", r"shop/\-1--2.json", Some("-1|2")),
            ("{a}:{b}", "1", None),
            ("{a}:{b}", r"\1:2", None),
            ("{a}--{b}", "1-2--3", None),
            ("shop/{a}", "7", None),
        ] {
            let parts = pattern(form).split(key.as_bytes()).map(|parts| parts.join(&b'|'));
            assert_eq!(parts.as_deref(), expected.map(str::as_bytes), "{key}");
        }
    }

    /// Otherwise a change would leave the other spelling stale.
    #[test]
    fn fuzz_parts_have_only_one_key() {
        let pattern = pattern("p{a}:{b}--{c}.");
        let mut valid = 0;
        for case in larder_core::testing::fuzz::cases(&[r"p1\::\-\\--:\.", "p:--."], 3_000) {
            let Some(parts) = pattern.split(&case.bytes) else { continue };
            assert_eq!(pattern.join(&parts), case.bytes);
            valid += 1;
        }
        assert!(valid > 100, "{valid}");
    }

    #[test]
    fn invalid_pattern_is_explained() {
        for (text, expected) in [
            ("id", "1 to 8 parts"),
            ("{a}{b}", "separator"),
            (r"{a}\{b}", "separator"),
            ("{a}:{a}", "of its own"),
            ("{a", "close"),
            ("{a}}", "open"),
            ("{ a }", "letters"),
        ] {
            let error = KeyPattern::parse(Some(text), true).unwrap_err();
            assert!(error.message().contains(expected), "{text}: {error}");
        }
    }
}
