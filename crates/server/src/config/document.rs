//! [`Document`], the unvalidated configuration with the source location of each value.
//!
//! It merges the file with variables and flags, and does not know which keys are valid.

use std::{collections::BTreeMap, fmt, ops::Range};

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    error::{Location, ValidationErrors},
    typography,
};

/// The maximum nesting depth. The deepest valid key has depth 5 (`groups.users.origin.headers.accept`).
const DEPTH_MAX: usize = 8;

/// The maximum number of characters of an invalid value to quote in an error.
const SHOWN_CHARS_MAX: usize = 60;

/// A table of values.
pub(super) type Table = BTreeMap<String, RawEntry>;

/// A value and its source location.
#[derive(Clone, Debug)]
pub(super) struct RawEntry {
    pub(super) location: Location,
    pub(super) value: RawValue,
}

/// A raw, unvalidated value.
#[derive(Clone, Debug)]
pub(super) enum RawValue {
    Table(Table),
    Array(Vec<RawEntry>),
    Text(String),
    /// Unquoted text from a flag, a variable or a default. Its type depends on the key.
    Plain(String),
    /// Unquoted text read from the environment variable or file in `source`. Never displayed, since it may be a secret.
    Fetched {
        text: String,
        source: String,
    },
    Integer(i64),
    Float(f64),
    Boolean(bool),
    /// A value that no key accepts, such as a date or an integer beyond 64 bits.
    Other(&'static str),
}

impl RawValue {
    /// Parses untyped text as a TOML value, if it is one.
    pub(super) fn parse_toml(text: &str) -> Option<Self> {
        let value = DeValue::parse(text).ok()?;
        Some(convert(value.get_ref(), &|_| Location::Unwritten, 0))
    }

    /// Reads the text of a flag, a variable or a default. Unless it is a table or an array, the key decides its type.
    pub(super) fn untyped(text: &str) -> Self {
        match Self::parse_toml(text) {
            Some(value @ (Self::Table(_) | Self::Array(_))) => value,
            _ => Self::Plain(text.to_owned()),
        }
    }

    pub(super) fn as_table(&self) -> Option<&Table> {
        if let Self::Table(table) = self { Some(table) } else { None }
    }

    /// Returns what to quote if this value stands in place of a table with secrets.
    pub(super) fn without_text(&self) -> &Self {
        if matches!(self, Self::Text(_) | Self::Plain(_)) { &Self::Other("text") } else { self }
    }
}

/// Describes the value for an error message.
impl fmt::Display for RawValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table(_) => f.write_str("a table"),
            Self::Array(_) => f.write_str("an array"),
            Self::Text(text) | Self::Plain(text) => {
                let text = without_credentials(text);
                let prefix: String = text.chars().take(SHOWN_CHARS_MAX).collect();
                let dots = if prefix.len() < text.len() { "…" } else { "" };
                write!(f, "{prefix:?}{dots}")
            }
            Self::Fetched { source, .. } => write!(f, "something else in {source}"),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Float(number) => write!(f, "{number:?}"),
            Self::Boolean(flag) => write!(f, "{flag}"),
            Self::Other(what) => f.write_str(what),
        }
    }
}

/// Replaces the parts of a URL that may hold a secret: the user with the password, and the query.
pub(crate) fn without_credentials(text: &str) -> String {
    let start = text.find("://").filter(|&at| !text[..at].contains(['@', ':'])).map_or(0, |at| at + "://".len());
    let (scheme, rest) = text.split_at(start);
    let (address, query) = match rest.split_once('?') {
        // The `?` is in the password, or the `@` is in the query.
        Some((_, query)) if query.contains('@') => ("…", ""),
        Some((address, query)) if !scheme.is_empty() || query.contains('=') => (address, "?…"),
        _ => (rest, ""),
    };
    match address.rsplit_once('@') {
        Some((_, host)) => format!("{scheme}…@{host}{query}"),
        None => format!("{scheme}{address}{query}"),
    }
}

/// A configuration value set by a command-line flag.
#[derive(Clone, PartialEq, Eq)]
pub struct Override {
    pub(super) flag: &'static str,
    pub(super) key: String,
    pub(super) value: String,
}

impl Override {
    /// Sets the dotted path `key` to `value`, which may be TOML or plain text. Errors are attributed to `flag`.
    pub(crate) fn new(flag: &'static str, key: impl Into<String>, value: impl Into<String>) -> Self {
        Self { flag, key: key.into(), value: value.into() }
    }
}

/// Leaves out the value, which may be a secret.
impl fmt::Debug for Override {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Override").field("flag", &self.flag).field("key", &self.key).finish_non_exhaustive()
    }
}

/// Parses the `KEY=VALUE` argument of `--set`.
impl std::str::FromStr for Override {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((key, value)) if !key.trim().is_empty() => Ok(Self::new("--set", key.trim(), value)),
            _ => Err(format!("expected KEY=VALUE, such as node.workers=2, but found {:?}", without_credentials(text))),
        }
    }
}

/// A parsed but unvalidated configuration.
#[derive(Clone, Debug)]
pub(super) struct Document {
    pub(super) root: RawEntry,
}

impl Document {
    /// Parses TOML, recovering as much as possible after syntax errors.
    pub(super) fn parse(text: &str, mistakes: &mut ValidationErrors) -> Self {
        let lines = LineIndex::new(text);
        let (table, errors) = DeTable::parse_recoverable(text);
        for error in errors {
            let span = error.span().unwrap_or_default();
            let line = lines.line(span.start);
            mistakes
                .add_syntax_error(line, || paste_hint(text, line, &span).unwrap_or_else(|| error.message().to_owned()));
        }
        let location = |span: Range<usize>| Location::Line(lines.line(span.start));
        let root = RawEntry { location: Location::Unwritten, value: convert_table(table.get_ref(), &location, 0) };
        Self { root }
    }

    /// Applies a flag or a variable.
    pub(super) fn set(&mut self, flag: &Override, errors: &mut ValidationErrors) {
        let location = Location::Flag(flag.flag);
        let names: Vec<&str> = flag.key.split('.').collect();
        if names.len() > DEPTH_MAX || names.iter().any(|name| name.is_empty()) {
            errors.add(location, flag.key.as_str(), "this is not a key: expected a dotted path such as node.workers");
            return;
        }
        let value = RawValue::untyped(&flag.value);
        let mut entry = &mut self.root;
        for name in &names {
            if !matches!(entry.value, RawValue::Table(_)) {
                *entry = RawEntry { location, value: RawValue::Table(Table::new()) };
            }
            let RawValue::Table(table) = &mut entry.value else { return };
            let empty = || RawEntry { location, value: RawValue::Table(Table::new()) };
            entry = table.entry((*name).to_owned()).or_insert_with(empty);
        }
        *entry = RawEntry { location, value };
        entry.set_location(location);
    }

    /// Sets the dotted path `key` to `text`, unless it has a value.
    pub(super) fn set_default(&mut self, key: &str, text: &str) {
        if self.get(key).is_some() {
            return;
        }
        let empty = || RawEntry { location: Location::Unwritten, value: RawValue::Table(Table::new()) };
        let mut entry = &mut self.root;
        for name in key.split('.') {
            let RawValue::Table(table) = &mut entry.value else { return };
            entry = table.entry(name.to_owned()).or_insert_with(empty);
        }
        entry.value = RawValue::untyped(text);
    }

    /// Adds an empty group called `name` if no group is configured.
    pub(super) fn add_group_if_none(&mut self, name: &str) {
        if self.get("groups").and_then(|groups| groups.value.as_table()).is_none_or(Table::is_empty) {
            self.set_default(&format!("groups.{name}"), "{}");
        }
    }

    /// Returns the entry at the dotted path `key`.
    pub(super) fn get(&self, key: &str) -> Option<&RawEntry> {
        key.split('.').try_fold(&self.root, |entry, name| entry.value.as_table()?.get(name))
    }

    /// Returns the location of `key`, or of its nearest enclosing table if the key is absent.
    pub(super) fn location_of(&self, key: &str) -> Location {
        match (self.get(key), key.rsplit_once('.')) {
            (Some(entry), _) => entry.location,
            (None, Some((outer, _))) => self.location_of(outer),
            (None, None) => Location::Unwritten,
        }
    }
}

impl RawEntry {
    /// Sets the location of this entry and all its descendants.
    pub(super) fn set_location(&mut self, location: Location) {
        self.location = location;
        match &mut self.value {
            RawValue::Table(table) => table.values_mut().for_each(|entry| entry.set_location(location)),
            RawValue::Array(entries) => entries.iter_mut().for_each(|entry| entry.set_location(location)),
            _ => {}
        }
    }
}

impl RawEntry {
    /// Gives an array element the location and source of the text it was parsed from, so that secrets stay hidden.
    pub(super) fn inherit_source(&mut self, array: &Self) {
        self.set_location(array.location);
        if let (RawValue::Text(text), RawValue::Fetched { source, .. }) = (&self.value, &array.value) {
            self.value = RawValue::Fetched { text: text.clone(), source: source.clone() };
        }
    }
}

/// Returns a hint if a syntax error looks like a copy-and-paste artifact.
fn paste_hint(text: &str, line: usize, span: &Range<usize>) -> Option<String> {
    let trimmed = text.lines().nth(line - 1)?.trim_start_matches([' ', '\t']);
    if trimmed.starts_with("```") {
        return Some("this line is a Markdown code fence, not TOML: delete it".to_owned());
    }
    // The parser reports a leading invisible character at a later position, so check the start of the line too.
    let first = trimmed.chars().next();
    typography::first_lookalike_hint(span_text(text, span)).or_else(|| first.and_then(typography::lookalike_hint))
}

/// Returns the text in `span`, or the character at its start if the span is empty.
fn span_text<'a>(text: &'a str, span: &Range<usize>) -> &'a str {
    let rest = text.get(span.start..).unwrap_or_default();
    let first = rest.chars().next().map_or(0, char::len_utf8);
    rest.get(..span.len().max(first)).unwrap_or(&rest[..first])
}

fn convert_table(table: &DeTable<'_>, location: &dyn Fn(Range<usize>) -> Location, depth: usize) -> RawValue {
    let convert_entry = |(key, value): (&Spanned<_>, &Spanned<DeValue<'_>>)| {
        let key: &Spanned<std::borrow::Cow<'_, str>> = key;
        // Use the key's span, because a table's own span may point at a different header.
        let entry = RawEntry { location: location(key.span()), value: convert(value.get_ref(), location, depth + 1) };
        (key.get_ref().to_string(), entry)
    };
    RawValue::Table(table.iter().map(convert_entry).collect())
}

fn convert(value: &DeValue<'_>, location: &dyn Fn(Range<usize>) -> Location, depth: usize) -> RawValue {
    if depth > DEPTH_MAX {
        return RawValue::Other("more nested tables or arrays than any key has");
    }
    match value {
        DeValue::String(text) => RawValue::Text(text.to_string()),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map_or(RawValue::Other("an integer beyond 64 bits"), RawValue::Integer),
        DeValue::Float(number) => number.as_str().parse().map_or(RawValue::Other("not a number"), RawValue::Float),
        DeValue::Boolean(flag) => RawValue::Boolean(*flag),
        DeValue::Datetime(_) => RawValue::Other("a date or time"),
        DeValue::Array(array) => {
            let convert_entry = |value: &Spanned<DeValue<'_>>| RawEntry {
                location: location(value.span()),
                value: convert(value.get_ref(), location, depth + 1),
            };
            RawValue::Array(array.iter().map(convert_entry).collect())
        }
        DeValue::Table(table) => convert_table(table, location, depth),
    }
}

/// The byte offset of the start of each line.
pub(super) struct LineIndex(Vec<usize>);

impl LineIndex {
    pub(super) fn new(text: &str) -> Self {
        Self(std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect())
    }

    /// Returns the 1-based number of the line that contains `offset`.
    pub(super) fn line(&self, offset: usize) -> usize {
        self.0.partition_point(|start| *start <= offset).max(1)
    }
}
