//! Turns a row into the bytes of a value.

use std::borrow::Cow;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use rusqlite::{Connection, Row, types::ValueRef};
use serde_json::Value as Json;

use crate::SqlFormat;

/// Reads the value that starts at the column `first`. Returns `None` for NULL.
pub(super) fn read_value(
    connection: &Connection,
    format: SqlFormat,
    row: &Row<'_>,
    first: usize,
) -> rusqlite::Result<Option<Bytes>> {
    if format == SqlFormat::Value {
        return Ok(column_bytes(connection, row.get_ref(first)?)?.map(|bytes| Bytes::copy_from_slice(&bytes)));
    }
    let names = row.as_ref().column_names().enumerate().skip(first);
    let members = names.map(|(index, name)| Ok(format!("{}:{}", Json::from(name), to_json(row.get_ref(index)?))));
    Ok(Some(format!("{{{}}}", members.collect::<rusqlite::Result<Vec<_>>>()?.join(",")).into()))
}

/// Writes blobs and infinities as PostgreSQL does.
fn to_json(column: ValueRef<'_>) -> Json {
    match column {
        ValueRef::Null => Json::Null,
        ValueRef::Integer(number) => number.into(),
        ValueRef::Real(f64::INFINITY) => "Infinity".into(),
        ValueRef::Real(f64::NEG_INFINITY) => "-Infinity".into(),
        ValueRef::Real(number) => number.into(),
        ValueRef::Text(text) => String::from_utf8_lossy(text).into(),
        ValueRef::Blob(bytes) => format!("\\x{}", HEXLOWER.encode(bytes)).into(),
    }
}

/// Returns a column's bytes, or `None` for NULL.
pub(super) fn column_bytes<'row>(
    connection: &Connection,
    column: ValueRef<'row>,
) -> rusqlite::Result<Option<Cow<'row, [u8]>>> {
    Ok(match column {
        ValueRef::Null => None,
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(bytes.into()),
        ValueRef::Integer(number) => Some(number.to_string().into_bytes().into()),
        ValueRef::Real(number) => {
            // Let SQLite format the number, because Rust formats floats differently.
            let text: String = connection.query_row("SELECT CAST(?1 AS TEXT)", [number], |row| row.get(0))?;
            Some(text.into_bytes().into())
        }
    })
}
