//! Decides whether to bind a key as text or as a blob, since SQLite never considers the two equal. Also determines
//! which spellings of a key SQLite does consider equal, such as `7` and `007` in a numeric column.

use std::sync::Arc;

use larder_core::{Key, internal::KeySpelling};
use parking_lot::Mutex;
use rusqlite::{
    Connection, OptionalExtension,
    hooks::{AuthAction, AuthContext, Authorization},
    types::ValueRef,
};

use crate::sql::{KeyPattern, KeyUse, find_key_column, qualifying_table};

/// Below this, every whole number is exact as a float, and so has only one canonical spelling.
const EXACT_FLOAT_MAX: f64 = 1e15;

/// The type of the column that keys are compared with.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum KeyColumn {
    /// Text, or a type that SQLite converts text to, such as integer. Only non-UTF-8 keys are bound as blobs.
    #[default]
    Text,
    /// Declared as `BLOB`, although rows may still contain text.
    Blob,
}

impl KeyColumn {
    /// Detects the type of the column that `select` compares the key with. For an expression, assumes text and leaves
    /// conversion to the statement.
    pub(super) fn detect(connection: &mut Connection, select: &str) -> rusqlite::Result<Self> {
        let Some(column) = find_key_column(select) else { return Ok(Self::Text) };
        let tables = tables_with_column(connection, select, &column)?;
        let mut column_type =
            connection.prepare("SELECT type FROM pragma_table_info(?1) WHERE name = ?2 COLLATE NOCASE")?;
        let mut is_blob = !tables.is_empty();
        for table in tables {
            let declared: Option<String> = column_type.query_row([&table, &column], |row| row.get(0)).optional()?;
            is_blob &= declared.is_some_and(|declared| declared.to_ascii_uppercase().contains("BLOB"));
        }
        Ok(if is_blob { Self::Blob } else { Self::Text })
    }

    /// Returns the representations of a key to try, in order. New rows use the first.
    pub(super) fn representations(self, bytes: &[u8]) -> impl Iterator<Item = ValueRef<'_>> {
        let is_text = str::from_utf8(bytes).is_ok();
        let blob = (self == Self::Blob || !is_text).then_some(ValueRef::Blob(bytes));
        blob.into_iter().chain(is_text.then_some(ValueRef::Text(bytes)))
    }
}

/// How SQLite compares a key with its column.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct KeyComparison {
    /// Whether the column's affinity turns text such as `007` into a number.
    is_numeric: bool,
    collation: KeyCollation,
    /// Why several spellings may match one row by a rule that is not known.
    pub(super) unknown_rule: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum KeyCollation {
    #[default]
    Binary,
    NoCase,
    Rtrim,
}

impl KeyComparison {
    /// Detects how `select` compares the key. If it may match several spellings by an unknown rule, or by another than
    /// `delete`, which would get the canonical one, this takes keys as they are.
    pub(super) fn detect(connection: &mut Connection, select: &str, delete: Option<&str>) -> rusqlite::Result<Self> {
        let reason = match (Self::of(connection, select)?, delete) {
            (Ok(rule), Some(delete)) if rule != Self::default() && Self::of(connection, delete)? != Ok(rule) => {
                "delete does not compare the key as this statement does"
            }
            (Ok(rule), _) => return Ok(rule),
            (Err(reason), _) => reason,
        };
        Ok(Self { unknown_rule: Some(reason), ..Self::default() })
    }

    /// Returns the rule of one statement, or why it is unknown.
    fn of(connection: &mut Connection, statement: &str) -> rusqlite::Result<Result<Self, &'static str>> {
        let (mut affinities, mut collations) = (Vec::new(), Vec::new());
        if let Some(column) = find_key_column(statement).as_deref() {
            for table in tables_with_column(connection, statement, column)? {
                let sql = "SELECT type FROM pragma_table_xinfo(?1) WHERE name = ?2 COLLATE NOCASE";
                let declared: Option<String> =
                    connection.query_row(sql, [&*table, column], |row| row.get(0)).optional()?;
                // Only the rowid is not listed.
                affinities.push(declared.is_none_or(|declared| has_numeric_affinity(&declared)));
                // This fails for a view, whose tables are listed too.
                if let Ok((_, Some(name), ..)) = connection.column_metadata(None, &*table, column) {
                    collations.push(KeyCollation::named(&name.to_string_lossy()));
                } else if is_computed(connection, &table, column) {
                    collations.push(KeyCollation::Binary);
                }
            }
        }
        let key_use = KeyUse::of(statement);
        if let KeyUse::Compared { collation: Some(name) } = &key_use {
            collations = vec![KeyCollation::named(name)];
        }
        let is_exact = !affinities.contains(&true) && collations.iter().all(|it| *it == KeyCollation::Binary);
        affinities.dedup();
        collations.dedup();
        Ok(match key_use {
            KeyUse::Compared { .. } if affinities.len() <= 1 && collations.len() <= 1 => Ok(Self {
                is_numeric: affinities == [true],
                collation: collations.pop().unwrap_or_default(),
                unknown_rule: None,
            }),
            KeyUse::Folded => Ok(Self { collation: KeyCollation::NoCase, ..Self::default() }),
            KeyUse::Converted => Err("the statement converts the key or its column"),
            _ if is_exact => Ok(Self::default()),
            _ => Err("the statement does more than compare the key with one column"),
        })
    }

    /// Returns the spelling under which a key is cached, if the column has several.
    pub(super) fn canonical(self, key: &[u8]) -> Option<Vec<u8>> {
        // Other keys are bound as blobs, and text ends at a NUL.
        let text = str::from_utf8(key).ok().filter(|text| !text.contains('\0'))?;
        let canonical = self.as_number(key).or_else(|| match self.collation {
            KeyCollation::Binary => None,
            KeyCollation::NoCase => Some(text.to_ascii_lowercase()),
            KeyCollation::Rtrim => Some(text.trim_end_matches(' ').to_owned()),
        });
        canonical.map(String::into_bytes)
    }

    fn each_rule() -> [Self; 3] {
        let rules = [(true, KeyCollation::Binary), (false, KeyCollation::NoCase), (false, KeyCollation::Rtrim)];
        rules.map(|(is_numeric, collation)| Self { is_numeric, collation, unknown_rule: None })
    }

    /// Returns the canonical spellings that a part of a key has under any comparison.
    pub(super) fn possible_spellings(part: &[u8]) -> Vec<Vec<u8>> {
        Self::each_rule().into_iter().filter_map(|rule| rule.canonical(part)).collect()
    }

    /// Returns what can be said about a key under any comparison.
    pub(super) fn guess_spelling(pattern: &KeyPattern, key: &Key) -> KeySpelling {
        let respell = |rule: Self| pattern.respell(key, |_, part| rule.canonical(part));
        let candidates = Vec::from_iter(Self::each_rule().into_iter().filter_map(respell));
        if candidates.is_empty() { KeySpelling::Canonical } else { KeySpelling::Unknown(candidates) }
    }

    /// Returns whether a new row keeps the writer's spelling of its key.
    pub(super) fn is_stored_as_spelled(self, key: &[u8]) -> bool {
        self.collation != KeyCollation::Binary && self.as_number(key).is_none()
    }

    fn as_number(self, key: &[u8]) -> Option<String> {
        canonical_number(str::from_utf8(key).ok().filter(|_| self.is_numeric)?)
    }
}

impl KeyCollation {
    fn named(name: &str) -> Self {
        match &*name.to_ascii_lowercase() {
            "nocase" => Self::NoCase,
            "rtrim" => Self::Rtrim,
            _ => Self::Binary,
        }
    }
}

/// Returns whether the column of a view may be an expression, which need not have the collation of its table's column.
/// Only the columns of tables have a declared type.
fn is_computed(connection: &Connection, view: &str, column: &str) -> bool {
    let [view, column] = [view, column].map(|name| name.replace('`', "``"));
    let statement = connection.prepare(&format!("SELECT `{column}` FROM `{view}`"));
    !statement.is_ok_and(|statement| statement.columns().any(|column| column.decl_type().is_some()))
}

/// Applies the rules in section 3.1 of "Datatypes In SQLite". A strict table's `ANY` has no affinity.
fn has_numeric_affinity(declared: &str) -> bool {
    let declared = declared.to_ascii_uppercase();
    let is_other = ["CHAR", "CLOB", "TEXT", "BLOB"].iter().any(|part| declared.contains(part));
    declared.contains("INT") || !(is_other || declared.is_empty() || declared == "ANY")
}

fn canonical_number(text: &str) -> Option<String> {
    let text = text.trim_ascii();
    if let Ok(integer) = text.parse::<i64>() {
        return Some(integer.to_string());
    }
    // Adding zero turns -0 into 0.
    text.parse::<f64>().ok().filter(|real| real.abs() < EXACT_FLOAT_MAX).map(|real| (real + 0.0).to_string())
}

/// Returns the tables from which `select` may read the `column` that it compares with the key, as reported by SQLite's
/// authorizer.
fn tables_with_column(connection: &mut Connection, select: &str, column: &str) -> rusqlite::Result<Vec<String>> {
    let tables = Arc::new(Mutex::new(Vec::new()));
    let (found, name) = (Arc::clone(&tables), column.to_owned());
    connection.authorizer(Some(move |context: AuthContext<'_>| {
        if let AuthAction::Read { table_name, column_name } = context.action
            && column_name.eq_ignore_ascii_case(&name)
        {
            found.lock().push(table_name.to_owned());
        }
        Authorization::Allow
    }))?;
    let prepared = connection.prepare(select).map(drop);
    connection.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
    prepared?;
    let mut tables = std::mem::take(&mut *tables.lock());
    tables.sort();
    tables.dedup();
    // A view has no metadata, and its tables are listed too.
    if let Some(named) = qualifying_table(select)
        && connection.column_metadata(None, &*named, column).is_ok()
    {
        tables.retain(|table| table.to_lowercase() == named);
    }
    Ok(tables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_column_with_a_non_ascii_name_is_detected() {
        let mut connection = Connection::open_in_memory().unwrap();
        connection.execute_batch("CREATE TABLE users (schlüssel BLOB, 键 BLOB, body TEXT)").unwrap();
        for condition in ["schlüssel = $1", "$1 = schlüssel", "users.键=?", "$1 = \"键\""] {
            let select = format!("SELECT body FROM users WHERE {condition}");
            assert_eq!(KeyColumn::detect(&mut connection, &select).unwrap(), KeyColumn::Blob, "{select}");
        }
    }

    #[test]
    fn key_column_is_found_in_simple_comparisons() {
        for (select, expected) in [
            ("SELECT body FROM users WHERE id = $1", Some("id")),
            ("SELECT body FROM users WHERE id=?", Some("id")),
            ("SELECT body FROM users AS u WHERE u.id == ?1 AND x", Some("id")),
            ("SELECT body FROM users WHERE \"the id\" = :1", Some("the id")),
            ("SELECT body FROM users WHERE u.[the id] = $1", Some("the id")),
            ("SELECT body FROM users WHERE `id` = $1", Some("id")),
            ("SELECT body FROM users WHERE $1 = u.\"id\" AND x = 2", Some("id")),
            ("SELECT body FROM users WHERE $1 = id", Some("id")),
            ("SELECT body FROM users WHERE $1=lower(id)", None),
            ("SELECT body FROM users WHERE lower(id) = $1", None),
            ("SELECT body FROM users WHERE id = CAST($1 AS BLOB)", None),
            ("SELECT body FROM users WHERE id <= $1", None),
            ("SELECT body FROM users WHERE id IN ($1)", None),
            ("SELECT $1", None),
            ("=$1", None),
        ] {
            assert_eq!(find_key_column(select).as_deref(), expected, "{select}");
        }
    }
}
