//! The rows that `select` and `select_many` return. In the [row format](crate::SqlFormat::Row), the server builds the
//! JSON, so that every column type works.

use bytes::Bytes;
use serde_json::{Deserializer, Value as Json};
use tokio_postgres::{Client, Column, Statement, types::Type};

use super::statement::{PrepareError, SqlStatements, prepare};
pub(super) use crate::sql::unterminated;
use crate::{
    SqlFormat,
    sql::{check_column_names, find_batch_flaw, has_extra_key_column},
};

/// What the columns of `select_many` say about its use.
#[derive(Default)]
pub(super) struct BatchColumns {
    /// Set in the row format.
    pub(super) row_key: Option<RowKey>,
    /// Why the statement must not be used.
    pub(super) flaw: Option<&'static str>,
}

/// Checks the columns of `select` if rows become JSON, and compares `select_many` with that statement.
pub(super) async fn check_columns(client: &Client, sql: &SqlStatements) -> Result<BatchColumns, PrepareError> {
    let mut select = None;
    if sql.format != SqlFormat::Value {
        let select = select.insert(prepare(client, "select", &sql.select, &[]).await?);
        check_column_names(column_names(select)).map_err(PrepareError::Invalid)?;
    }
    let Some(many_sql) = &sql.select_many else { return Ok(BatchColumns::default()) };
    let many = prepare(client, "select_many", many_sql, &[]).await?;
    let key = many.columns().first();
    let flaw = find_batch_flaw(&sql.select, many_sql, key.map_or("", Column::name));
    let Some(select) = select else { return Ok(BatchColumns { row_key: None, flaw }) };
    let is_extra = has_extra_key_column(&sql.select, &column_names(&select), &column_names(&many))
        .map_err(PrepareError::Invalid)?;
    let is_bytea = key.is_some_and(|key| *key.type_() == Type::BYTEA);
    Ok(BatchColumns { row_key: Some(RowKey { is_extra, is_bytea }), flaw })
}

fn column_names(statement: &Statement) -> Vec<&str> {
    statement.columns().iter().map(Column::name).collect()
}

/// Wraps a query so that it returns each row as one JSON column.
pub(super) fn as_json(sql: &str) -> String {
    format!("WITH larder_row AS ({}) SELECT row_to_json(larder_row.*) FROM larder_row", unterminated(sql))
}

/// Wraps a query for keys and values so that the server converts the keys to text.
pub(super) fn with_key_as_text(sql: &str) -> String {
    format!("WITH larder_row (key, value) AS ({}) SELECT key::text, value FROM larder_row", unterminated(sql))
}

/// Describes the first member of a row from `select_many`, which is the key.
#[derive(Clone, Copy)]
pub(super) struct RowKey {
    /// Whether the member is no part of the value.
    pub(super) is_extra: bool,
    pub(super) is_bytea: bool,
}

impl RowKey {
    /// Returns a row's key and its value. Returns `None` if the first member can't be a key.
    pub(super) fn split(self, row: &Bytes) -> Option<(Bytes, Bytes)> {
        let (_name, rest) = take_json(row.strip_prefix(b"{")?)?;
        let member = rest.strip_prefix(b":")?;
        let (key, rest) = take_json(member)?;
        let key = match key {
            Json::String(hex) if self.is_bytea => {
                data_encoding::HEXLOWER.decode(hex.strip_prefix("\\x")?.as_bytes()).ok()?.into()
            }
            Json::String(text) => text.into(),
            // The parsed number may have lost digits.
            Json::Number(_) => row.slice_ref(&member[..member.len() - rest.len()]),
            _ => return None,
        };
        Some((key, if self.is_extra { [b"{", rest.strip_prefix(b",")?].concat().into() } else { row.clone() }))
    }
}

/// Parses the JSON value at the start of `text`, and returns it with the rest.
fn take_json(text: &[u8]) -> Option<(Json, &[u8])> {
    let mut values = Deserializer::from_slice(text).into_iter();
    Some((values.next()?.ok()?, &text[values.byte_offset()..]))
}
