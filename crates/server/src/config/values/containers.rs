//! The types of configuration values that hold other values: arrays and tables.

use std::{collections::BTreeMap, marker::PhantomData};

use super::{
    indirect,
    kind::{CheckedText, Describe, SubTable, ValueKind},
};
use crate::config::{
    difference::Differences,
    document::{RawEntry, RawValue},
    effective::show_table,
    error::ValidationErrors,
    section::{Reader, Section},
};

/// An array whose elements all have the same type.
pub(crate) struct List<K> {
    pub(crate) element: K,
    pub(crate) len_max: usize,
}

impl<K: Describe> Describe for List<K> {
    fn expected(&self) -> String {
        format!("an array, each element {}", self.element.expected())
    }

    fn type_and_range(&self) -> String {
        format!("array of {}", self.element.type_and_range())
    }

    fn tables(&self) -> Vec<SubTable> {
        self.element.tables()
    }
}

impl<K: ValueKind> ValueKind for List<K> {
    type Output = Vec<K::Output>;

    fn read(&self, path: &str, entry: &RawEntry, errors: &mut ValidationErrors) -> Option<Self::Output> {
        let fetched = match indirect::resolve(&entry.value) {
            Ok(fetched) => fetched,
            Err(message) => {
                errors.add(entry.location, path, message);
                return None;
            }
        };
        let mut entry = RawEntry { location: entry.location, value: fetched.unwrap_or_else(|| entry.value.clone()) };
        if let RawValue::Plain(text) | RawValue::Fetched { text, .. } = &entry.value
            && let Some(RawValue::Array(mut elements)) = RawValue::parse_toml(text)
        {
            elements.iter_mut().for_each(|element| element.inherit_source(&entry));
            entry.value = RawValue::Array(elements);
        } else if let Some(values) = comma_separated(&entry.value) {
            entry.value =
                RawValue::Array(values.into_iter().map(|value| RawEntry { location: entry.location, value }).collect());
        }
        let RawValue::Array(entries) = &entry.value else {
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

    fn show(&self, value: &RawValue) -> toml::Value {
        let elements = match (indirect::as_reference(value), value) {
            (Some(reference), _) => return reference.into(),
            (None, RawValue::Array(elements)) => elements.iter().map(|element| element.value.clone()).collect(),
            (None, value) => comma_separated(value).unwrap_or_default(),
        };
        Vec::from_iter(elements.iter().map(|element| self.element.show(element))).into()
    }
}

/// Splits the `a, b` of a flag or a variable. Text with quotation marks is more likely a mistyped array, and a
/// comma before an `@` may be part of a password.
fn comma_separated(value: &RawValue) -> Option<Vec<RawValue>> {
    let RawValue::Plain(text) = value else { return None };
    (!text.contains(['"', '\'', '@'])).then(|| {
        text.strip_suffix(',').unwrap_or(text).split(',').map(|word| RawValue::Plain(word.trim().to_owned())).collect()
    })
}

/// A table that is parsed into a [`Section`].
pub(crate) struct Nested<S>(PhantomData<S>);

impl<S> Nested<S> {
    pub(crate) const fn new() -> Self {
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

    fn read(&self, path: &str, entry: &RawEntry, errors: &mut ValidationErrors) -> Option<S> {
        let RawValue::Table(table) = &entry.value else {
            errors.add_mismatch(entry.location, path, &self.expected(), &entry.value);
            return None;
        };
        Reader::section(path, entry.location, table, errors)
    }

    fn take_live(&self, old: &mut S, new: &S, differences: &mut Differences<'_>) {
        old.take_live(new, differences);
    }

    fn show(&self, value: &RawValue) -> toml::Value {
        show_table(S::KEYS, value).into()
    }
}

/// A table with user-chosen keys, whose values all have the same type.
pub(crate) struct NameMap<K> {
    /// The placeholder for the name in the generated reference.
    pub(crate) suffix: &'static str,
    pub(crate) names: CheckedText,
    pub(crate) values: K,
    pub(crate) len_max: usize,
}

impl<K: Describe> Describe for NameMap<K> {
    fn expected(&self) -> String {
        format!("a table of names, each with {}", self.values.expected())
    }

    fn type_and_range(&self) -> String {
        format!("table of {}", self.values.type_and_range())
    }

    fn tables(&self) -> Vec<SubTable> {
        self.values.tables().into_iter().map(|table| SubTable { suffix: self.suffix, ..table }).collect()
    }
}

impl<K: ValueKind> ValueKind for NameMap<K> {
    type Output = BTreeMap<String, K::Output>;

    fn read(&self, path: &str, entry: &RawEntry, errors: &mut ValidationErrors) -> Option<Self::Output> {
        let RawValue::Table(table) = &entry.value else {
            errors.add_mismatch(entry.location, path, &self.expected(), entry.value.without_text());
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
                let name = RawValue::Text(name.clone());
                errors.add_mismatch(entry.location, &path, self.names.expected, &name);
            }
            read.extend(self.values.read(&path, entry, errors).map(|value| (name.clone(), value)));
        }
        Some(read)
    }

    fn take_live(&self, old: &mut Self::Output, new: &Self::Output, differences: &mut Differences<'_>) {
        if differences.is_live() {
            return differences.compare_and_apply(old, new);
        }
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

    fn show(&self, value: &RawValue) -> toml::Value {
        let entries = value.as_table().into_iter().flatten();
        toml::Value::Table(entries.map(|(name, entry)| (name.clone(), self.values.show(&entry.value))).collect())
    }
}
