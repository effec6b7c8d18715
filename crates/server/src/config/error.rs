//! [`ValidationErrors`] collects all errors in a configuration in one pass.
//!
//! Each error gives the key, its location and the expected value. It never quotes a value that was read with `env:` or
//! `file:`, which may be a secret.

use std::{cmp::Ordering, fmt};

use super::{document::RawValue, typography};

/// The maximum number of errors reported, so that an unrelated file cannot flood memory or the screen.
pub(crate) const ERRORS_MAX: usize = 200;

/// The source location of a configuration value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Location {
    /// A command-line flag, such as `--set`, or a variable, such as `LARDER_NODE_LISTEN`.
    Flag(&'static str),
    /// A line of the configuration file, starting at 1.
    Line(usize),
    /// No location: the value is a default, or the error concerns the whole file.
    Unwritten,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(flag) => f.write_str(flag),
            Self::Line(line) => write!(f, "line {line}"),
            Self::Unwritten => Ok(()),
        }
    }
}

/// One error in a configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ValidationError {
    /// The flag or line that caused the error.
    pub(crate) place: Location,
    /// The key's dotted path, or empty if the error is not about a key.
    pub(crate) key: String,
    /// A description of the problem and the expected value.
    pub(crate) message: String,
}

impl fmt::Display for ValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.place != Location::Unwritten {
            write!(f, "{}: ", self.place)?;
        }
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.message)
    }
}

/// All errors in a configuration: those in flags first, then by line. Never empty when returned in an `Err`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ValidationErrors {
    errors: Vec<ValidationError>,
    /// Lines with TOML syntax errors. Further errors on these lines, and all missing-key errors, are suppressed because
    /// they may be spurious.
    syntax_error_lines: Vec<usize>,
}

impl ValidationErrors {
    /// Creates a list with one error that is not about a specific key.
    pub(crate) fn single(place: Location, message: impl Into<String>) -> Self {
        let mut errors = Self::default();
        errors.push(place, String::new(), message.into());
        errors
    }

    /// Records a syntax error. Keeps only the first on each line, since later ones usually follow from it.
    pub(super) fn add_syntax_error(&mut self, line: usize, message: impl FnOnce() -> String) {
        if !self.syntax_error_lines.contains(&line) && self.syntax_error_lines.len() < ERRORS_MAX {
            self.syntax_error_lines.push(line);
            self.push(Location::Line(line), String::new(), format!("this is not TOML: {}", message()));
        }
    }

    pub(super) fn has_syntax_errors(&self) -> bool {
        !self.syntax_error_lines.is_empty()
    }

    pub(super) fn add(&mut self, place: Location, key: impl Into<String>, message: impl Into<String>) {
        if !matches!(place, Location::Line(line) if self.syntax_error_lines.contains(&line)) {
            self.push(place, key.into(), message.into());
        }
    }

    /// Records that a required key is missing, unless a syntax error may have hidden it.
    pub(super) fn add_missing(&mut self, place: Location, key: String, expected: &str) {
        if self.syntax_error_lines.is_empty() {
            self.push(place, key, format!("this key is missing: expected {expected}"));
        }
    }

    pub(super) fn append(&mut self, others: Self) {
        others.errors.into_iter().for_each(|error| self.push(error.place, error.key, error.message));
    }

    fn push(&mut self, place: Location, key: String, message: String) {
        if self.errors.len() < ERRORS_MAX {
            self.errors.push(ValidationError { place, key, message });
        }
    }

    /// Records an "expected …, but found …" error for `key`.
    pub(super) fn add_mismatch(&mut self, place: Location, key: &str, expected: &str, found: &RawValue) {
        // Give no hint for referenced values, since it could reveal part of a secret.
        let hint = match found {
            RawValue::Text(text) | RawValue::Plain(text) => typography::first_lookalike_hint(text),
            _ => None,
        };
        let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
        self.add(place, key, format!("expected {expected}, but found {found}{hint}"));
    }

    /// Returns whether there is an error in `key`, one of its descendants or one of its ancestors.
    pub(super) fn affects(&self, key: &str) -> bool {
        let within = |inner: &str, outer: &str| {
            inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        };
        self.errors.iter().any(|error| within(&error.key, key) || within(key, &error.key))
    }

    pub(super) fn sort(&mut self) {
        self.errors.sort_by(|one, other| match one.place.cmp(&other.place) {
            Ordering::Equal => one.key.cmp(&other.key),
            order => order,
        });
    }

    /// Iterates over the errors.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &ValidationError> {
        self.errors.iter()
    }

    /// Returns whether there are no errors.
    pub(crate) fn is_empty(&self) -> bool {
        self.errors.is_empty()
    }

    /// Returns whether every error comes from a flag or a variable rather than the file.
    pub(crate) fn are_all_in_flags(&self) -> bool {
        self.errors.iter().all(|error| matches!(error.place, Location::Flag(_)))
    }
}

impl fmt::Display for ValidationErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.errors.iter().enumerate() {
            let separator = if index == 0 { "" } else { "\n" };
            write!(f, "{separator}{error}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ValidationErrors {}

/// Returns the candidate closest to `name` by edit distance, if it is close enough to suggest a typo.
pub(super) fn nearest<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let allowed = (name.chars().count() / 3).max(1);
    candidates
        .map(|candidate| (strsim::osa_distance(&name.to_lowercase(), candidate), candidate))
        .filter(|(distance, _)| *distance <= allowed)
        .min()
        .map(|(_, candidate)| candidate)
}
