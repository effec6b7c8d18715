//! [`NamePatterns`]: lists of names in which `*` stands for any text.

use crate::layer::entry::KeyInput;

/// Which way a condition errs if a request can be read in more than one way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MatchWidth {
    /// A match keeps the request from the cache, so any reading is enough.
    Wide,
    /// A match lets the cache do more, so all readings must agree.
    Narrow,
}

impl MatchWidth {
    pub(super) fn opposite(self) -> Self {
        match self {
            Self::Wide => Self::Narrow,
            Self::Narrow => Self::Wide,
        }
    }

    /// People bring `.*` from regular expressions. Read as `*`, it matches all that either meaning would. The patterns
    /// for hidden files and for any extension stay as they are, because they would otherwise match a whole site.
    pub(super) fn apply(self, pattern: &str) -> String {
        let is_literal =
            self == Self::Narrow || matches!(pattern, ".*" | "/.*" | "*/.*" | "/.*/*") || pattern.contains("*.*");
        if is_literal { pattern.to_owned() } else { pattern.replace(".*", "*") }
    }
}

/// One pattern, as the pieces around its stars.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct StarPattern(Vec<Vec<u8>>);

impl StarPattern {
    pub(super) fn new(pattern: &str) -> Self {
        Self(pattern.split('*').map(Vec::from).collect())
    }

    pub(super) fn map_pieces(&self, change: impl Fn(&[u8]) -> Vec<u8>) -> Self {
        Self(self.0.iter().map(|piece| change(piece)).collect())
    }

    /// Returns the text before the first star and after the last.
    pub(super) fn ends(&self) -> (&[u8], &[u8]) {
        (&self.0[0], &self.0[self.0.len() - 1])
    }

    pub(super) fn matches(&self, name: &[u8]) -> bool {
        self.matches_with(name, |text, piece| text == piece)
    }

    pub(super) fn matches_in_any_case(&self, name: &[u8]) -> bool {
        self.matches_with(name, <[u8]>::eq_ignore_ascii_case)
    }

    #[inline]
    fn matches_with(&self, name: &[u8], is_equal: impl Fn(&[u8], &[u8]) -> bool) -> bool {
        let [first, inner @ .., last] = &*self.0 else { return is_equal(name, &self.0[0]) };
        let Some(middle_len) = name.len().checked_sub(first.len() + last.len()) else { return false };
        let (start, rest) = name.split_at(first.len());
        let (mut middle, end) = rest.split_at(middle_len);
        if !is_equal(start, first) || !is_equal(end, last) {
            return false;
        }
        for piece in inner.iter().filter(|piece| !piece.is_empty()) {
            let Some(at) = middle.windows(piece.len()).position(|window| is_equal(window, piece)) else { return false };
            middle = &middle[at + piece.len()..];
        }
        true
    }
}

/// Names in which `*` stands for any text.
#[derive(Clone, Default, Debug)]
pub struct NamePatterns {
    /// Whether there is a bare `*`.
    pub(super) has_catch_all: bool,
    others: Vec<StarPattern>,
}

impl<T: AsRef<str>> FromIterator<T> for NamePatterns {
    fn from_iter<I: IntoIterator<Item = T>>(patterns: I) -> Self {
        let mut all = Self::default();
        for pattern in patterns {
            match pattern.as_ref() {
                "*" => all.has_catch_all = true,
                pattern => all.others.push(StarPattern::new(pattern)),
            }
        }
        all
    }
}

impl NamePatterns {
    pub(in crate::layer) fn add(&mut self, more: &Self) {
        self.has_catch_all |= more.has_catch_all;
        self.others.extend_from_slice(&more.others);
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_catch_all && self.others.is_empty()
    }

    pub(super) fn matches(&self, name: &[u8]) -> bool {
        self.has_catch_all || self.matches_by_name(name)
    }

    /// Returns whether a pattern other than a bare `*` matches.
    pub(super) fn matches_by_name(&self, name: &[u8]) -> bool {
        self.others.iter().any(|pattern| pattern.matches(name))
    }

    pub(super) fn add_to_stamp(&self, stamp: &mut KeyInput) {
        stamp.add(&[self.has_catch_all.into()]);
        stamp.add_set(self.names());
    }

    /// Returns the patterns other than a bare `*`.
    pub(super) fn names(&self) -> impl Iterator<Item = Vec<u8>> {
        self.others.iter().map(|pattern| pattern.0.join(&b'*'))
    }
}

/// Returns whether `pattern` would match `name` in a setting such as `ignore_cookies`.
#[must_use]
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    StarPattern::new(pattern).matches(name.as_bytes())
}
