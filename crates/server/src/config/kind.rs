//! [`ValueKind`]: what a key may hold, how it is read, and how it is described to people.

use std::{
    collections::BTreeMap,
    fmt,
    marker::PhantomData,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use super::{
    difference::Differences,
    document::{Entry, Value},
    error::{ValidationErrors, nearest},
    indirect,
    section::{Key, Reader, Section},
    units::{self, DurationError},
};

/// What messages and the reference say of a kind.
pub(super) trait Describe {
    /// The end of "expected …".
    fn expected(&self) -> String;

    /// The tables of keys below it, each with the rest of its path and its comment.
    fn tables(&self) -> Vec<SubTable> {
        Vec::new()
    }
}

/// A table of keys below a key.
pub(super) struct SubTable {
    /// What follows the key's path in the table's path.
    pub(super) suffix: &'static str,
    /// What tells it from other tables of the same path: the origin's kind.
    pub(super) variant: Option<&'static str>,
    pub(super) about: &'static [&'static str],
    pub(super) keys: &'static [Key],
}

/// What a key may hold.
pub(super) trait ValueKind: Describe {
    /// What it is read into.
    type Output: PartialEq + Clone;

    /// Reads it, or names the mistakes.
    fn read(&self, path: &str, entry: &Entry, errors: &mut ValidationErrors) -> Option<Self::Output>;

    /// Notes where `new` differs from `old`, as a whole unless it has keys of its own, and takes over what may change while the
    /// node runs.
    fn take_live(&self, old: &mut Self::Output, new: &Self::Output, differences: &mut Differences<'_>) {
        differences.compare_and_apply(old, new);
    }
}

/// A kind that is one value: it may stand elsewhere (`env:`, `file:`).
pub(super) trait Scalar: Describe {
    /// What it is read into.
    type Value: PartialEq + Clone;

    /// Takes a value of TOML's own types.
    fn parse(&self, value: &Value) -> Result<Self::Value, ValueError>;

    /// Whether this text is the value itself, though it begins as one that stands elsewhere.
    fn is_literal(&self, _text: &str) -> bool {
        false
    }
}

/// Why a value was not taken.
pub(super) enum ValueError {
    /// It is not what the kind describes.
    Unexpected,
    /// For the reason that the sentence gives.
    Custom(String),
}

impl<S: Scalar> ValueKind for S {
    type Output = S::Value;

    fn read(&self, path: &str, entry: &Entry, errors: &mut ValidationErrors) -> Option<S::Value> {
        let resolved = match &entry.value {
            Value::Text(text) | Value::Plain(text) if self.is_literal(text) => Ok(None),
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
            Value::Plain(text) | Value::Fetched { text, .. } => parse_untyped(self, text),
            value => self.parse(value),
        };
        match parsed {
            Ok(parsed) => Some(parsed),
            Err(ValueError::Custom(reason)) if fetched.is_none() => {
                errors.add(entry.location, path, reason);
                None
            }
            // The reason may repeat the value, which may be a secret.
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
}

/// Takes text without TOML's types as whichever of them the kind wants.
fn parse_untyped<S: Scalar>(kind: &S, text: &str) -> Result<S::Value, ValueError> {
    if let Some(typed) = Value::parse_toml(text)
        && let Ok(parsed) = kind.parse(&typed)
    {
        return Ok(parsed);
    }
    kind.parse(&Value::Text(text.to_owned()))
}

/// The text of a value that would be right if it stood in the file without quotation marks.
fn unquoted<'a, S: Scalar>(kind: &S, value: &'a Value) -> Option<&'a str> {
    let Value::Text(text) = value else { return None };
    let typed = Value::parse_toml(text).filter(|typed| !matches!(typed, Value::Text(_)))?;
    kind.parse(&typed).is_ok().then_some(text)
}

/// `true` or `false`.
pub(super) struct Boolean;

impl Describe for Boolean {
    fn expected(&self) -> String {
        "true or false".to_owned()
    }
}

impl Scalar for Boolean {
    type Value = bool;

    fn parse(&self, value: &Value) -> Result<bool, ValueError> {
        match value {
            Value::Boolean(flag) => Ok(*flag),
            _ => Err(ValueError::Unexpected),
        }
    }
}

/// A whole number within limits.
pub(super) struct IntegerRange<T> {
    pub(super) min: T,
    pub(super) max: T,
}

impl<T: fmt::Display> Describe for IntegerRange<T> {
    fn expected(&self) -> String {
        format!("a whole number from {} to {}", self.min, self.max)
    }
}

impl<T: Clone + TryFrom<i64> + PartialOrd + fmt::Display> Scalar for IntegerRange<T> {
    type Value = T;

    fn parse(&self, value: &Value) -> Result<T, ValueError> {
        let Value::Integer(number) = value else { return Err(ValueError::Unexpected) };
        let number = T::try_from(*number).map_err(|_| ValueError::Unexpected)?;
        if (&self.min..=&self.max).contains(&&number) { Ok(number) } else { Err(ValueError::Unexpected) }
    }
}

/// A share of the whole, from 0 to `max`.
pub(super) struct Fraction {
    pub(super) max: f64,
}

impl Describe for Fraction {
    fn expected(&self) -> String {
        format!("a number from 0.0 to {:?}", self.max)
    }
}

impl Scalar for Fraction {
    type Value = f64;

    fn parse(&self, value: &Value) -> Result<f64, ValueError> {
        let number = match value {
            Value::Float(number) => *number,
            Value::Integer(0) => 0.0,
            Value::Integer(1) => 1.0,
            Value::Integer(percent @ 2..=100) => {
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

/// A length of time within limits, written as people write it.
pub(super) struct DurationRange {
    pub(super) min: Duration,
    pub(super) max: Duration,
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
}

impl Scalar for DurationRange {
    type Value = Duration;

    fn parse(&self, value: &Value) -> Result<Duration, ValueError> {
        let Value::Text(text) = value else { return Err(ValueError::Unexpected) };
        let duration = units::parse_duration(text).map_err(|error| match error {
            DurationError::Ambiguous(reason) => ValueError::Custom(format!("{value} can't be told: {reason}")),
            DurationError::Invalid => ValueError::Unexpected,
        })?;
        if (self.min..=self.max).contains(&duration) { Ok(duration) } else { Err(ValueError::Unexpected) }
    }
}

/// A number of bytes within limits, written as people write it.
pub(super) struct SizeRange<T> {
    pub(super) min: T,
    pub(super) max: T,
}

impl<T: Copy + TryInto<u64>> Describe for SizeRange<T> {
    fn expected(&self) -> String {
        let shown = |bytes: T| bytesize::ByteSize(bytes.try_into().unwrap_or(u64::MAX));
        format!(r#"a size such as "64KiB" or "256MiB", from {} to {}"#, shown(self.min), shown(self.max))
    }
}

impl<T: Copy + PartialOrd + TryFrom<u64> + TryInto<u64>> Scalar for SizeRange<T> {
    type Value = T;

    fn parse(&self, value: &Value) -> Result<T, ValueError> {
        let Value::Text(text) = value else { return Err(ValueError::Unexpected) };
        let size: bytesize::ByteSize = text.parse().map_err(|_| ValueError::Unexpected)?;
        let size = T::try_from(size.0).map_err(|_| ValueError::Unexpected)?;
        if (self.min..=self.max).contains(&size) { Ok(size) } else { Err(ValueError::Unexpected) }
    }
}

/// Text of a certain shape.
pub(super) struct Text {
    pub(super) expected: &'static str,
    pub(super) is_valid: fn(&str) -> bool,
}

impl Describe for Text {
    fn expected(&self) -> String {
        self.expected.to_owned()
    }
}

impl Scalar for Text {
    type Value = String;

    fn parse(&self, value: &Value) -> Result<String, ValueError> {
        match value {
            Value::Text(text) if (self.is_valid)(text) => Ok(text.clone()),
            _ => Err(ValueError::Unexpected),
        }
    }
}

/// The address of a listener.
pub(super) struct ListenAddress;

impl Describe for ListenAddress {
    fn expected(&self) -> String {
        r#"an IP address and a port such as "127.0.0.1:5273" or "[::1]:0""#.to_owned()
    }
}

impl Scalar for ListenAddress {
    type Value = SocketAddr;

    fn parse(&self, value: &Value) -> Result<SocketAddr, ValueError> {
        let Value::Text(text) = value else { return Err(ValueError::Unexpected) };
        match text.strip_prefix("localhost:") {
            Some(port) => {
                port.parse().map(|port| (Ipv4Addr::LOCALHOST, port).into()).map_err(|_| ValueError::Unexpected)
            }
            None => text.parse().map_err(|_| ValueError::Unexpected),
        }
    }
}

/// One of a few words.
pub(super) struct Choice<T: 'static>(pub(super) &'static [Keyword<T>]);

/// A word of a [`Choice`], and what it stands for.
pub(super) struct Keyword<T>(pub(super) &'static str, pub(super) T);

impl<T> Choice<T> {
    fn keywords(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().map(|Keyword(text, _)| *text)
    }
}

impl<T> Describe for Choice<T> {
    fn expected(&self) -> String {
        one_of(self.keywords())
    }
}

impl<T: Copy + PartialEq> Scalar for Choice<T> {
    type Value = T;

    fn parse(&self, value: &Value) -> Result<T, ValueError> {
        let Value::Text(text) = value else { return Err(ValueError::Unexpected) };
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

/// `"a"`, `"a" or "b"`, `"a", "b" or "c"`.
pub(super) fn one_of(words: impl Iterator<Item = &'static str>) -> String {
    let quoted: Vec<String> = words.map(|word| format!("{word:?}")).collect();
    match quoted.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} or {last}", others.join(", ")),
        None => "nothing".to_owned(),
    }
}

/// An array, each element of one kind.
pub(super) struct List<K> {
    pub(super) element: K,
    pub(super) len_max: usize,
}

impl<K: Describe> Describe for List<K> {
    fn expected(&self) -> String {
        format!("an array, each element {}", self.element.expected())
    }
}

impl<K: ValueKind> ValueKind for List<K> {
    type Output = Vec<K::Output>;

    fn read(&self, path: &str, entry: &Entry, errors: &mut ValidationErrors) -> Option<Self::Output> {
        let fetched = match indirect::resolve(&entry.value) {
            Ok(fetched) => fetched,
            Err(message) => {
                errors.add(entry.location, path, message);
                return None;
            }
        };
        let mut entry = Entry { location: entry.location, value: fetched.unwrap_or_else(|| entry.value.clone()) };
        if let Value::Plain(text) | Value::Fetched { text, .. } = &entry.value
            && let Some(Value::Array(mut elements)) = Value::parse_toml(text)
        {
            elements.iter_mut().for_each(|element| element.inherit_source(&entry));
            entry.value = Value::Array(elements);
        }
        let Value::Array(entries) = &entry.value else {
            errors.add_mismatch(entry.location, path, &self.expected(), &entry.value);
            return None;
        };
        if entries.len() > self.len_max {
            let (len, len_max) = (entries.len(), self.len_max);
            errors.add(entry.location, path, format!("expected at most {len_max} elements, but found {len}"));
            return None;
        }
        let mut read = Vec::with_capacity(entries.len());
        for (index, element) in entries.iter().enumerate() {
            read.extend(self.element.read(&format!("{path}[{index}]"), element, errors));
        }
        (read.len() == entries.len()).then_some(read)
    }
}

/// A table of keys that make a [`Section`].
pub(super) struct Nested<S>(PhantomData<S>);

impl<S> Nested<S> {
    pub(super) const fn new() -> Self {
        Self(PhantomData)
    }
}

impl<S: Section> Describe for Nested<S> {
    fn expected(&self) -> String {
        "a table".to_owned()
    }

    fn tables(&self) -> Vec<SubTable> {
        vec![SubTable { suffix: "", variant: None, about: S::ABOUT, keys: S::KEYS }]
    }
}

impl<S: Section> ValueKind for Nested<S> {
    type Output = S;

    fn read(&self, path: &str, entry: &Entry, errors: &mut ValidationErrors) -> Option<S> {
        let Value::Table(table) = &entry.value else {
            errors.add_mismatch(entry.location, path, &self.expected(), &entry.value);
            return None;
        };
        Reader::section(path, entry.location, table, errors)
    }

    fn take_live(&self, old: &mut S, new: &S, differences: &mut Differences<'_>) {
        old.take_live(new, differences);
    }
}

/// A table whose keys are names that the user gives, each with a value of one kind.
pub(super) struct NameMap<K> {
    /// What stands for the name in the reference.
    pub(super) suffix: &'static str,
    pub(super) names: Text,
    pub(super) values: K,
    pub(super) len_max: usize,
}

impl<K: Describe> Describe for NameMap<K> {
    fn expected(&self) -> String {
        format!("a table of names, each with {}", self.values.expected())
    }

    fn tables(&self) -> Vec<SubTable> {
        self.values.tables().into_iter().map(|table| SubTable { suffix: self.suffix, ..table }).collect()
    }
}

impl<K: ValueKind> ValueKind for NameMap<K> {
    type Output = BTreeMap<String, K::Output>;

    fn read(&self, path: &str, entry: &Entry, errors: &mut ValidationErrors) -> Option<Self::Output> {
        let Value::Table(table) = &entry.value else {
            errors.add_mismatch(entry.location, path, &self.expected(), &entry.value);
            return None;
        };
        if table.len() > self.len_max {
            let (len, len_max) = (table.len(), self.len_max);
            errors.add(entry.location, path, format!("expected at most {len_max} names, but found {len}"));
            return None;
        }
        let mut read = BTreeMap::new();
        for (name, entry) in table {
            let path = format!("{path}.{name}");
            if !(self.names.is_valid)(name) {
                let name = Value::Text(name.clone());
                errors.add_mismatch(entry.location, &path, self.names.expected, &name);
            }
            read.extend(self.values.read(&path, entry, errors).map(|value| (name.clone(), value)));
        }
        Some(read)
    }

    fn take_live(&self, old: &mut Self::Output, new: &Self::Output, differences: &mut Differences<'_>) {
        for (name, old) in old.iter_mut() {
            let mut differences = differences.at(name, false);
            match new.get(name) {
                Some(new) => self.values.take_live(old, new, &mut differences),
                None => differences.record(),
            }
        }
        for name in new.keys().filter(|name| !old.contains_key(*name)) {
            differences.at(name, false).record();
        }
    }
}
