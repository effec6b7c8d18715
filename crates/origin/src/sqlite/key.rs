//! Decides whether to bind keys as text or blobs. SQLite never considers the two equal.

use std::sync::Arc;

use larder_core::Key;
use parking_lot::Mutex;
use rusqlite::{
    Connection, OptionalExtension,
    hooks::{AuthAction, AuthContext, Authorization},
    types::ValueRef,
};

use crate::sql::find_key_column;

/// The type of the column that keys are compared with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeyColumn {
    /// Text, or a type that SQLite converts text to, such as integer. Only non-UTF-8 keys are bound as blobs.
    Text,
    /// Declared as `BLOB`, although rows may still contain text.
    Blob,
}

impl KeyColumn {
    /// Detects the type of the column that `select` compares the key with. For an expression, assumes text and leaves
    /// conversion to the statement.
    pub(super) fn detect(connection: &mut Connection, select: &str) -> rusqlite::Result<Self> {
        let Some(column) = find_key_column(select) else { return Ok(Self::Text) };
        let tables = tables_with_column(connection, select, column)?;
        let mut column_type =
            connection.prepare("SELECT type FROM pragma_table_info(?1) WHERE name = ?2 COLLATE NOCASE")?;
        let mut is_blob = !tables.is_empty();
        for table in tables {
            let declared: Option<String> = column_type.query_row([&*table, column], |row| row.get(0)).optional()?;
            is_blob &= declared.is_some_and(|declared| declared.to_ascii_uppercase().contains("BLOB"));
        }
        Ok(if is_blob { Self::Blob } else { Self::Text })
    }

    /// Returns the representations of `key` to try, in order. New rows use the first.
    pub(super) fn representations(self, key: &Key) -> impl Iterator<Item = ValueRef<'_>> {
        let bytes = key.as_bytes();
        let is_text = str::from_utf8(bytes).is_ok();
        let blob = (self == Self::Blob || !is_text).then_some(ValueRef::Blob(bytes));
        blob.into_iter().chain(is_text.then_some(ValueRef::Text(bytes)))
    }
}

/// Returns the tables from which `select` reads `column`, as reported by SQLite's authorizer.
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
            assert_eq!(find_key_column(select), expected, "{select}");
        }
    }
}
