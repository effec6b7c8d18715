//! [`NamePatterns`]: lists of names in which `*` stands for any text.

use larder_net::pattern::StarPattern;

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
        self.others.iter().map(StarPattern::text)
    }
}

/// Returns whether `pattern` would match `name` in a setting such as `ignore_cookies`.
#[must_use]
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    StarPattern::new(pattern).matches(name.as_bytes())
}
