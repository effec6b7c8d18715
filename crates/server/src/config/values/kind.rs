//! The types of configuration values. Each [`ValueKind`] parses a value and describes the input it expects.

use std::{
    any::TypeId,
    fmt,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use super::{
    indirect,
    units::{self, DurationError},
};
use crate::config::{
    Secret,
    difference::Differences,
    document::{RawEntry, RawValue},
    effective::HIDDEN,
    error::{ValidationErrors, nearest},
    section::KeyDefinition,
};

/// Describes a value type for error messages and the generated reference.
pub(crate) trait Describe {
    /// Returns a phrase that completes "expected …".
    fn expected(&self) -> String;

    /// Returns the reference's column "type". The format of a string belongs in its key's doc comment.
    fn type_and_range(&self) -> String {
        "string".to_owned()
    }

    /// Returns the nested tables, if this type has any.
    fn tables(&self) -> Vec<SubTable> {
        Vec::new()
    }
}

/// The description of a nested table, for the generated reference.
pub(crate) struct SubTable {
    /// Appended to the parent key's path to form the table's path.
    pub(crate) suffix: &'static str,
    /// The origin kind, which distinguishes tables that share a path.
    pub(crate) variant: Option<&'static str>,
    pub(crate) about: &'static [&'static str],
    pub(crate) keys: &'static [KeyDefinition],
}

/// The type of a configuration value, with its parser.
pub(crate) trait ValueKind: Describe {
    /// The parsed value.
    type Output: PartialEq + Clone;

    /// Parses `entry` and records any errors.
    fn read(&self, path: &str, entry: &RawEntry, errors: &mut ValidationErrors) -> Option<Self::Output>;

    /// Renders a value that [`read`](Self::read) has accepted, with its defaults and without its secrets.
    fn show(&self, value: &RawValue) -> toml::Value;

    /// Records how `new` differs from `old` and applies the reloadable changes. By default, compares the value as a
    /// whole.
    fn take_live(&self, old: &mut Self::Output, new: &Self::Output, differences: &mut Differences<'_>) {
        differences.compare_and_apply(old, new);
    }
}

/// A type that holds a single value, which may be given as an `env:` or `file:` reference.
pub(crate) trait ScalarKind: Describe {
    /// The parsed value.
    type Value: PartialEq + Clone + 'static;

    /// Validates and converts a typed TOML value.
    fn parse(&self, value: &RawValue) -> Result<Self::Value, ValueError>;

    /// Returns whether the text is a literal value even though it looks like a reference.
    fn is_literal(&self, _text: &str) -> bool {
        false
    }

    /// Returns what may be shown of a valid text. By default, that is nothing of a [`Secret`] and all of anything else.
    fn redact(&self, text: &str) -> String {
        let is_secret = TypeId::of::<Self::Value>() == TypeId::of::<Secret>() && !text.is_empty();
        if is_secret { HIDDEN } else { text }.to_owned()
    }
}

/// The reason why a value was rejected.
pub(crate) enum ValueError {
    /// The value does not match the type. Reported as "expected …, but found …".
    Unexpected,
    /// Reported with this message.
    Custom(String),
}

impl<S: ScalarKind> ValueKind for S {
    type Output = S::Value;

    fn read(&self, path: &str, entry: &RawEntry, errors: &mut ValidationErrors) -> Option<S::Value> {
        let resolved = match &entry.value {
            RawValue::Text(text) | RawValue::Plain(text) if self.is_literal(text) => Ok(None),
            value => indirect::resolve(value),
        };
        let fetched = match resolved {
            Ok(fetched) => fetched,
            Err(message) => {
                errors.add(entry.location, path, message);
                return None;
            }
        };
        let value = fetched.as_ref().unwrap_or(&entry.value);
        let parsed = match value {
            RawValue::Plain(text) | RawValue::Fetched { text, .. } => parse_untyped(self, text),
            value => self.parse(value),
        };
        match parsed {
            Ok(parsed) => Some(parsed),
            Err(ValueError::Custom(reason)) if fetched.is_none() => {
                errors.add(entry.location, path, reason);
                None
            }
            // Do not use a custom message for a referenced value, because it might quote a secret.
            Err(_) => {
                let expected = self.expected();
                match unquoted(self, value) {
                    Some(text) => {
                        let message =
                            format!("expected {expected}, but found {value}: write {text} without quotation marks");
                        errors.add(entry.location, path, message);
                    }
                    None => errors.add_mismatch(entry.location, path, &expected, value),
                }
                None
            }
        }
    }

    fn show(&self, value: &RawValue) -> toml::Value {
        if let Some(reference) = indirect::as_reference(value).filter(|text| !self.is_literal(text)) {
            return reference.into();
        }
        match value {
            RawValue::Plain(text) => match RawValue::parse_toml(text).filter(|typed| self.parse(typed).is_ok()) {
                Some(typed) => self.show(&typed),
                None => self.redact(text).into(),
            },
            RawValue::Text(text) => self.redact(text).into(),
            RawValue::Integer(number) => (*number).into(),
            RawValue::Float(number) => (*number).into(),
            RawValue::Boolean(flag) => (*flag).into(),
            RawValue::Array(elements) => Vec::from_iter(elements.iter().map(|it| self.show(&it.value))).into(),
            RawValue::Table(_) | RawValue::Fetched { .. } | RawValue::Other(_) => HIDDEN.into(),
        }
    }
}

/// Parses untyped text as a TOML value first, and as a string if that fails.
fn parse_untyped<S: ScalarKind>(kind: &S, text: &str) -> Result<S::Value, ValueError> {
    if let Some(typed) = RawValue::parse_toml(text)
        && let Ok(parsed) = kind.parse(&typed)
    {
        return Ok(parsed);
    }
    kind.parse(&RawValue::Text(text.to_owned()))
}

/// Returns a string's contents if they would be valid without the quotation marks.
fn unquoted<'a, S: ScalarKind>(kind: &S, value: &'a RawValue) -> Option<&'a str> {
    let RawValue::Text(text) = value else { return None };
    let typed = RawValue::parse_toml(text).filter(|typed| !matches!(typed, RawValue::Text(_)))?;
    kind.parse(&typed).is_ok().then_some(text)
}

/// `true` or `false`.
pub(crate) struct Boolean;

impl Describe for Boolean {
    fn expected(&self) -> String {
        "true or false".to_owned()
    }

    fn type_and_range(&self) -> String {
        "boolean".to_owned()
    }
}

impl ScalarKind for Boolean {
    type Value = bool;

    fn parse(&self, value: &RawValue) -> Result<bool, ValueError> {
        match value {
            RawValue::Boolean(flag) => Ok(*flag),
            _ => Err(ValueError::Unexpected),
        }
    }
}

/// An integer in an inclusive range.
pub(crate) struct IntegerRange<T> {
    pub(crate) min: T,
    pub(crate) max: T,
}

impl<T: fmt::Display> Describe for IntegerRange<T> {
    fn expected(&self) -> String {
        format!("a whole number from {} to {}", self.min, self.max)
    }

    fn type_and_range(&self) -> String {
        format!("integer, {} to {}", self.min, self.max)
    }
}

impl<T: Clone + TryFrom<i64> + PartialOrd + fmt::Display + 'static> ScalarKind for IntegerRange<T> {
    type Value = T;

    fn parse(&self, value: &RawValue) -> Result<T, ValueError> {
        let RawValue::Integer(number) = value else { return Err(ValueError::Unexpected) };
        let number = T::try_from(*number).map_err(|_| ValueError::Unexpected)?;
        if (&self.min..=&self.max).contains(&&number) { Ok(number) } else { Err(ValueError::Unexpected) }
    }
}

/// A fraction from 0 to `max`.
pub(crate) struct Fraction {
    pub(crate) max: f64,
}

impl Describe for Fraction {
    fn expected(&self) -> String {
        format!("a number from 0.0 to {:?}", self.max)
    }

    fn type_and_range(&self) -> String {
        format!("number, 0.0 to {:?}", self.max)
    }
}

impl ScalarKind for Fraction {
    type Value = f64;

    fn parse(&self, value: &RawValue) -> Result<f64, ValueError> {
        let number = match value {
            RawValue::Float(number) => *number,
            RawValue::Integer(0) => 0.0,
            RawValue::Integer(1) => 1.0,
            RawValue::Integer(percent @ 2..=100) => {
                let share = *percent as f64 / 100.0;
                return Err(ValueError::Custom(format!(
                    "expected {}, but found {value}; {value}% is {share:?}",
                    self.expected()
                )));
            }
            _ => return Err(ValueError::Unexpected),
        };
        if (0.0..=self.max).contains(&number) { Ok(number) } else { Err(ValueError::Unexpected) }
    }
}

/// A duration such as `5m`, in an inclusive range.
pub(crate) struct DurationRange {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

impl Describe for DurationRange {
    fn expected(&self) -> String {
        let mut text = r#"a duration such as "250ms" or "5m""#.to_owned();
        if self.min > Duration::ZERO {
            text += &format!(", at least {}", humantime::format_duration(self.min));
        }
        if self.max < Duration::MAX {
            text += &format!(", at most {}", humantime::format_duration(self.max));
        }
        text
    }

    fn type_and_range(&self) -> String {
        let (min, max) = (humantime::format_duration(self.min), humantime::format_duration(self.max));
        if self.max < Duration::MAX { format!("duration, {min} to {max}") } else { format!("duration, from {min}") }
    }
}

impl ScalarKind for DurationRange {
    type Value = Duration;

    fn parse(&self, value: &RawValue) -> Result<Duration, ValueError> {
        let RawValue::Text(text) = value else { return Err(ValueError::Unexpected) };
        let duration = units::parse_duration(text).map_err(|error| match error {
            DurationError::Ambiguous(reason) => ValueError::Custom(format!("{value} is ambiguous: {reason}")),
            DurationError::Invalid => ValueError::Unexpected,
        })?;
        if (self.min..=self.max).contains(&duration) { Ok(duration) } else { Err(ValueError::Unexpected) }
    }
}

/// A byte size such as `64KiB`, in an inclusive range.
pub(crate) struct SizeRange<T> {
    pub(crate) min: T,
    pub(crate) max: T,
}

impl<T: Copy + TryInto<u64>> Describe for SizeRange<T> {
    fn expected(&self) -> String {
        format!(r#"a size such as "64KiB" or "256MiB", from {} to {}"#, byte_size(self.min), byte_size(self.max))
    }

    fn type_and_range(&self) -> String {
        format!("size, {} to {}", byte_size(self.min), byte_size(self.max))
    }
}

fn byte_size(bytes: impl TryInto<u64>) -> bytesize::ByteSize {
    bytesize::ByteSize(bytes.try_into().unwrap_or(u64::MAX))
}

impl<T: Copy + PartialOrd + TryFrom<u64> + TryInto<u64> + 'static> ScalarKind for SizeRange<T> {
    type Value = T;

    fn parse(&self, value: &RawValue) -> Result<T, ValueError> {
        let size = match value {
            // Text that was copied from a page often has a no-break space before the unit.
            RawValue::Text(text) => {
                text.replace(char::is_whitespace, " ").parse().map_err(|_| ValueError::Unexpected)?
            }
            // Zero is the same in every unit.
            RawValue::Integer(0) => bytesize::ByteSize(0),
            _ => return Err(ValueError::Unexpected),
        };
        let size = T::try_from(size.0).map_err(|_| ValueError::Unexpected)?;
        if (self.min..=self.max).contains(&size) { Ok(size) } else { Err(ValueError::Unexpected) }
    }
}

/// A string that is validated by a predicate.
pub(crate) struct CheckedText {
    pub(crate) expected: &'static str,
    pub(crate) is_valid: fn(&str) -> bool,
}

impl Describe for CheckedText {
    fn expected(&self) -> String {
        self.expected.to_owned()
    }
}

impl ScalarKind for CheckedText {
    type Value = String;

    fn parse(&self, value: &RawValue) -> Result<String, ValueError> {
        match value {
            RawValue::Text(text) if (self.is_valid)(text) => Ok(text.clone()),
            _ => Err(ValueError::Unexpected),
        }
    }
}

/// The address of a listener.
pub(crate) struct ListenAddress;

impl Describe for ListenAddress {
    fn expected(&self) -> String {
        r#"an IP address and a port such as "127.0.0.1:5273" or "[::1]:0""#.to_owned()
    }

    fn type_and_range(&self) -> String {
        "IP:port".to_owned()
    }
}

impl ScalarKind for ListenAddress {
    type Value = SocketAddr;

    fn parse(&self, value: &RawValue) -> Result<SocketAddr, ValueError> {
        let RawValue::Text(text) = value else { return Err(ValueError::Unexpected) };
        match text.strip_prefix("localhost:") {
            Some(port) => {
                port.parse().map(|port| (Ipv4Addr::LOCALHOST, port).into()).map_err(|_| ValueError::Unexpected)
            }
            None => text.parse().map_err(|_| ValueError::Unexpected),
        }
    }
}

/// One of a fixed set of keywords.
pub(crate) struct Choice<T: 'static>(pub(crate) &'static [Keyword<T>]);

/// A keyword of a [`Choice`] and the value it maps to.
pub(crate) struct Keyword<T>(pub(crate) &'static str, pub(crate) T);

impl<T> Choice<T> {
    fn keywords(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().map(|Keyword(text, _)| *text)
    }
}

impl<T> Describe for Choice<T> {
    fn expected(&self) -> String {
        one_of(self.keywords())
    }

    fn type_and_range(&self) -> String {
        self.expected()
    }
}

impl<T: Copy + PartialEq> ScalarKind for Choice<T> {
    type Value = T;

    fn parse(&self, value: &RawValue) -> Result<T, ValueError> {
        let RawValue::Text(text) = value else { return Err(ValueError::Unexpected) };
        if let Some(Keyword(_, chosen)) = self.0.iter().find(|Keyword(name, _)| name == text) {
            return Ok(*chosen);
        }
        match nearest(text, self.keywords()) {
            Some(near) => {
                let expected = self.expected();
                Err(ValueError::Custom(format!("expected {expected}, but found {value}; did you mean {near:?}?")))
            }
            None => Err(ValueError::Unexpected),
        }
    }
}

/// Formats a list of alternatives, such as `"a", "b" or "c"`.
pub(crate) fn one_of(words: impl Iterator<Item = &'static str>) -> String {
    let quoted: Vec<String> = words.map(|word| format!("{word:?}")).collect();
    match quoted.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} or {last}", others.join(", ")),
        None => "nothing".to_owned(),
    }
}
