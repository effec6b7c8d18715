//! The [`section!`] macro, which defines a table of configuration keys.
//!
//! One definition generates the struct, its parser, its defaults and its entry in `docs/reference/configuration.md`. Each key's
//! type is a [`ValueKind`].

use super::{
    difference::Differences,
    document::{RawEntry, RawValue, Table},
    error::{Location, ValidationErrors, nearest},
    reference,
    values::kind::{Describe, ValueKind},
};

/// A key's metadata, used for error messages and the generated reference.
#[derive(Clone, Copy)]
pub(super) struct KeyDefinition {
    pub(super) name: &'static str,
    /// The lines of the key's doc comment.
    pub(super) meaning: &'static [&'static str],
    pub(super) kind: &'static dyn Describe,
    pub(super) shown: DefaultColumn,
    /// The kind's [`ValueKind::show`].
    pub(super) show: fn(&RawValue) -> toml::Value,
    /// Whether the key can be reloaded without a restart.
    pub(super) live: bool,
}

/// The contents of the "default" column in the generated reference.
#[derive(Clone, Copy)]
pub(super) enum DefaultColumn {
    Default(&'static str),
    SoftDefault(&'static str),
    Absent(&'static str),
    Mandatory,
}

/// Determines how a missing key is handled.
pub(super) trait KeyPresence<K: ValueKind> {
    /// The type of the struct field.
    type Field;

    /// Reads the field. Returns `None` if a required key is missing or invalid.
    fn take(&self, kind: &K, name: &str, reader: &mut Reader<'_>) -> Option<Self::Field>;

    /// Records how `new` differs from `old` and applies the reloadable changes.
    fn take_live(&self, kind: &K, old: &mut Self::Field, new: &Self::Field, found: &mut Differences<'_>);
}

/// A key with a default value, written as for `--set`.
pub(super) struct Default(pub(super) &'static str);

impl Default {
    pub(super) const fn shown(&self) -> DefaultColumn {
        DefaultColumn::Default(self.0)
    }
}

impl<K: ValueKind> KeyPresence<K> for Default {
    type Field = K::Output;

    fn take(&self, kind: &K, name: &str, reader: &mut Reader<'_>) -> Option<K::Output> {
        reader.read(kind, name).or_else(|| {
            let value = RawValue::untyped(self.0);
            kind.read(&reader.path_of(name), &RawEntry { location: Location::Unwritten, value }, reader.errors)
        })
    }

    fn take_live(&self, kind: &K, old: &mut K::Output, new: &K::Output, found: &mut Differences<'_>) {
        kind.take_live(old, new, found);
    }
}

/// Like [`Default`], for a key that is a stricter limit when it is written out, even with the same value.
pub(super) struct SoftDefault(pub(super) &'static str);

/// The value of a key with a [`SoftDefault`].
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct MaybeStated<T> {
    pub(crate) value: T,
    pub(crate) is_stated: bool,
}

impl SoftDefault {
    pub(super) const fn shown(&self) -> DefaultColumn {
        DefaultColumn::SoftDefault(self.0)
    }
}

impl<K: ValueKind> KeyPresence<K> for SoftDefault {
    type Field = MaybeStated<K::Output>;

    fn take(&self, kind: &K, name: &str, reader: &mut Reader<'_>) -> Option<Self::Field> {
        let value = Default(self.0).take(kind, name, reader)?;
        Some(MaybeStated { value, is_stated: reader.table.contains_key(name) })
    }

    fn take_live(&self, _kind: &K, old: &mut Self::Field, new: &Self::Field, found: &mut Differences<'_>) {
        found.compare_and_apply(old, new);
    }
}

/// An optional key. The text documents the behaviour when it is absent.
pub(super) struct Optional(pub(super) &'static str);

impl Optional {
    pub(super) const fn shown(&self) -> DefaultColumn {
        DefaultColumn::Absent(self.0)
    }
}

impl<K: ValueKind> KeyPresence<K> for Optional {
    type Field = Option<K::Output>;

    fn take(&self, kind: &K, name: &str, reader: &mut Reader<'_>) -> Option<Self::Field> {
        Some(reader.read(kind, name))
    }

    fn take_live(&self, _kind: &K, old: &mut Self::Field, new: &Self::Field, found: &mut Differences<'_>) {
        found.compare_and_apply(old, new);
    }
}

/// A key that must be present.
pub(super) struct Mandatory;

impl Mandatory {
    pub(super) const fn shown(&self) -> DefaultColumn {
        DefaultColumn::Mandatory
    }
}

impl<K: ValueKind> KeyPresence<K> for Mandatory {
    type Field = K::Output;

    fn take(&self, kind: &K, name: &str, reader: &mut Reader<'_>) -> Option<K::Output> {
        if !reader.table.contains_key(name) {
            let path = reader.path_of(name);
            reader.errors.add_missing(reader.location, path, &kind.expected());
        }
        reader.read(kind, name)
    }

    fn take_live(&self, kind: &K, old: &mut K::Output, new: &K::Output, found: &mut Differences<'_>) {
        kind.take_live(old, new, found);
    }
}

/// A struct that is parsed from a configuration table.
pub(super) trait Section: Clone + PartialEq {
    /// The lines of the struct's doc comment.
    const ABOUT: &'static [&'static str];

    /// The section's keys, in field order.
    const KEYS: &'static [KeyDefinition];

    /// Reads every key. Returns `None` only if a required key is missing or invalid.
    fn read(reader: &mut Reader<'_>) -> Option<Self>;

    /// Records how `new` differs and applies the reloadable changes.
    fn take_live(&mut self, new: &Self, found: &mut Differences<'_>);
}

/// Returns what an empty table means. The section must have no required key.
#[expect(clippy::expect_used, reason = "the defaults are constants, and the tests parse all of them")]
pub(super) fn defaults<S: Section>() -> S {
    Reader::section("", Location::Unwritten, &Table::new(), &mut ValidationErrors::default()).expect("valid defaults")
}

/// Reads one table into a [`Section`].
pub(super) struct Reader<'a> {
    path: &'a str,
    location: Location,
    table: &'a Table,
    errors: &'a mut ValidationErrors,
}

impl<'a> Reader<'a> {
    /// Parses the table at `path` into a section and reports any unknown keys.
    pub(super) fn section<S: Section>(
        path: &'a str,
        location: Location,
        table: &'a Table,
        errors: &'a mut ValidationErrors,
    ) -> Option<S> {
        let mut reader = Self { path, location, table, errors };
        reader.reject_unknown_keys(S::KEYS);
        S::read(&mut reader)
    }

    /// Reports every key in `table` as unknown.
    pub(super) fn expect_empty(path: &'a str, location: Location, table: &'a Table, errors: &'a mut ValidationErrors) {
        Self { path, location, table, errors }.reject_unknown_keys(&[]);
    }

    fn path_of(&self, name: &str) -> String {
        if self.path.is_empty() { name.to_owned() } else { format!("{}.{name}", self.path) }
    }

    fn read<K: ValueKind>(&mut self, kind: &K, name: &str) -> Option<K::Output> {
        let entry = self.table.get(name)?;
        kind.read(&self.path_of(name), entry, self.errors)
    }

    /// Reports each key in the table that is not in `keys`.
    fn reject_unknown_keys(&mut self, keys: &[KeyDefinition]) {
        for (name, entry) in self.table {
            if !keys.iter().any(|key| key.name == name) {
                self.errors.add(entry.location, self.path_of(name), no_such_key(self.path, name, keys));
            }
        }
    }
}

fn no_such_key(path: &str, name: &str, keys: &[KeyDefinition]) -> String {
    let suggestion = match nearest(name, keys.iter().map(|key| key.name)) {
        Some(near) if path.is_empty() => Some(near.to_owned()),
        Some(near) => Some(format!("{path}.{near}")),
        None => reference::path_of_key(name),
    };
    match suggestion {
        Some(suggestion) => format!("there is no such key; did you mean {suggestion}?"),
        None if keys.is_empty() => "there is no such key; this table has none".to_owned(),
        None => format!(
            "there is no such key; see docs/reference/configuration.md for those that {} has",
            table_label(path)
        ),
    }
}

fn table_label(path: &str) -> String {
    if path.is_empty() { "the file".to_owned() } else { format!("[{path}]") }
}

/// Defines a [`Section`]. Write each key as a doc comment followed by `key: Type = kind, presence;`. Append `, live` if
/// the key can be reloaded without a restart.
///
/// The fields after `and` are not keys: they start with their `Default`, and the caller fills and compares them.
macro_rules! section {
    (
        $(#[doc = $about:literal])+
        $vis:vis struct $section:ident {
            $($(#[doc = $meaning:literal])+ $key:ident: $type:ty = $kind:expr, $presence:expr $(, $live:ident)?;)*
        }
        $(and { $($(#[doc = $purpose:literal])* $field_vis:vis $field:ident: $field_type:ty,)+ })?
    ) => {
        $(#[doc = $about])+
        #[derive(Clone, PartialEq, Debug)]
        $vis struct $section {
            $($(#[doc = $meaning])+ pub(crate) $key: $type,)*
            $($($(#[doc = $purpose])* $field_vis $field: $field_type,)+)?
        }

        impl Section for $section {
            const ABOUT: &'static [&'static str] = &[$($about),+];

            const KEYS: &'static [KeyDefinition] = &[$(KeyDefinition {
                name: stringify!($key),
                meaning: &[$($meaning),+],
                kind: &$kind,
                shown: $presence.shown(),
                show: |value| $crate::config::values::kind::ValueKind::show(&$kind, value),
                live: section!(@live $($live)?),
            },)*];

            fn read(reader: &mut Reader<'_>) -> Option<Self> {
                // Read all keys before returning early, so that every error is reported.
                $(let $key = $presence.take(&$kind, stringify!($key), reader);)*
                Some(Self {
                    $($key: $key?,)*
                    $($($field: std::default::Default::default(),)+)?
                })
            }

            fn take_live(&mut self, new: &Self, found: &mut Differences<'_>) {
                $($presence.take_live(&$kind, &mut self.$key, &new.$key, &mut found.at(stringify!($key), section!(@live $($live)?)));)*
            }
        }
    };
    (@live) => { false };
    (@live live) => { true };
}
pub(super) use section;
