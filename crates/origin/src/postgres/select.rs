//! Runs `select` and `select_many` on a pooled connection.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use futures_util::{TryStreamExt, future::try_join_all};
use larder_core::{Error, Key};
use tokio_postgres::{Row, error::SqlState};

use super::{
    column_type::{ColumnType, ColumnValue},
    key_type::array_elements,
    pool::PooledConnection,
    statement::PreparedSelect,
};
use crate::sql::{BatchRows, KeyParts, KeyRows, RowCollector};

pub(super) type QueryResult<T> = Result<T, tokio_postgres::Error>;

/// Returns whether the server has rejected a key as no label of its enum.
pub(super) fn is_unknown_label(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_some_and(|error| error.routine() == Some("enum_recv"))
}

/// Prepares the statements again if a key doesn't fit its column. This is the only way to notice that an `int` was
/// widened to `bigint`. Likewise, nothing would fail if a `char(n)` had become text, but the statement would still drop
/// the spaces at the end of a key.
pub(super) async fn refresh_types_for_keys(connection: &mut PooledConnection, keys: &[&Key]) -> Result<(), Error> {
    let mut parts = keys.iter().filter_map(|key| connection.pattern().split(key.as_bytes()));
    let select = &connection.prepared().select;
    if parts.any(|parts| !select.can_take(&parts) || select.drops_spaces_of(&parts)) {
        // If this fails, the keys that don't fit are still treated as not found.
        let _reprepared = connection.reprepare(None).await;
    }
    if connection.is_poisoned() {
        return Err(Error::origin("the PostgreSQL origin can't be reached: check that it is running"));
    }
    Ok(())
}

/// Runs `select` for `key`. Reads no further rows once the value is longer than `len_max`.
pub(super) async fn select_one(connection: &PooledConnection, key: &Key, len_max: usize) -> QueryResult<KeyRows> {
    let select = &connection.prepared().select;
    let Some(parts) = connection.pattern().split(key.as_bytes()).filter(|parts| select.can_take(parts)) else {
        return Ok(KeyRows::default());
    };
    let collect = async {
        let (mut found, mut is_json) = (RowCollector::new(select.format, len_max), false);
        let mut rows = pin!(select.run(connection.client(), &parts).await?);
        while let Some(row) = rows.try_next().await? {
            is_json = ends_with_json(&row);
            if !found.add(copy_column(&row, 0)?) {
                break;
            }
        }
        Ok(found.finish().of_json_column(is_json))
    };
    match collect.await {
        Err(error) if is_unknown_label(&error) || is_invalid_part(&error, &parts) || is_negative_count(&error) => {
            Ok(KeyRows::default())
        }
        found => found,
    }
}

/// Returns whether a part of the key, or an element of one, is no label of its enum or fails the check of its domain.
fn is_invalid_part(error: &tokio_postgres::Error, parts: &KeyParts<'_>) -> bool {
    let Some(error) = error.as_db_error() else { return false };
    let is_quoted = |value: &[u8]| error.message().ends_with(&format!("\"{}\"", String::from_utf8_lossy(value)));
    let is_named = |part: &[u8]| is_quoted(part) || array_elements(part).iter().flatten().any(|it| is_quoted(it));
    match error.routine() {
        Some("enum_in") => parts.iter().any(|part| is_named(part)),
        _ => {
            *error.code() == SqlState::CHECK_VIOLATION
                && error.where_().is_some_and(|it| it.starts_with("unnamed portal parameter $"))
        }
    }
}

/// Returns whether a part of the key has made a `LIMIT` or an `OFFSET` negative.
fn is_negative_count(error: &tokio_postgres::Error) -> bool {
    let states = [SqlState::INVALID_ROW_COUNT_IN_LIMIT_CLAUSE, SqlState::INVALID_ROW_COUNT_IN_RESULT_OFFSET_CLAUSE];
    error.code().is_some_and(|state| states.contains(state))
}

/// Looks at the row and not at its statement, because behind a pooler a column's type can change without an error.
fn ends_with_json(row: &Row) -> bool {
    let last = row.columns().last().and_then(|column| ColumnType::from_type(column.type_()));
    matches!(last, Some(ColumnType::Json | ColumnType::Jsonb))
}

/// Copies a column out of the connection's larger read buffer.
fn copy_column(row: &Row, index: usize) -> QueryResult<Option<Bytes>> {
    Ok(row.try_get::<_, Option<ColumnValue<'_>>>(index)?.map(|ColumnValue(value)| Bytes::copy_from_slice(&value)))
}

/// Returns the rows of `keys`, in order.
pub(super) async fn select_all(connection: &PooledConnection, keys: &[&Key]) -> QueryResult<Vec<KeyRows>> {
    let mut found = match &connection.prepared().select_many {
        Some(select_many) => match select_batch(connection, select_many, keys).await {
            Err(error) if is_unknown_label(&error) => vec![None; keys.len()],
            found => found?,
        },
        None => vec![None; keys.len()],
    };
    // Look up the keys that the batch missed, pipelining the queries.
    let missing = keys.iter().zip(&mut found).filter(|(_, found)| found.is_none());
    let lookups = missing.map(async |(key, found)| {
        *found = Some(select_one(connection, key, usize::MAX).await?);
        Ok::<_, tokio_postgres::Error>(())
    });
    try_join_all(lookups).await?;
    Ok(found.into_iter().map(Option::unwrap_or_default).collect())
}

/// Runs `select_many` and returns one result per key, which is `None` if the key has to be looked up with `select`.
async fn select_batch(
    connection: &PooledConnection,
    select_many: &PreparedSelect,
    keys: &[&Key],
) -> QueryResult<Vec<Option<KeyRows>>> {
    let key_type = select_many.key_types[0];
    let is_folded = connection.prepared().spellings[0].key_type == key_type;
    // A batch has the parsed keys, which may not stand for their other spellings.
    let parse = |key| key_type.parse(key).filter(|parsed| is_folded || **parsed == *key);
    let parsed: Vec<_> = keys.iter().map(|key| parse(key.as_bytes())).collect();
    let mut found = BatchRows::new(parsed.iter().flatten().map(|key| &**key));
    let (requested, mut is_json) = (found.keys(), false);
    if !requested.is_empty() {
        for row in select_many.run_many(connection.client(), &requested).await? {
            is_json = ends_with_json(&row);
            let first = copy_column(&row, 0)?.unwrap_or_default();
            let keyed = match select_many.row_key {
                None => Some((first, copy_column(&row, 1)?)),
                Some(row_key) => row_key.split(&first).map(|(key, value)| (key, Some(value))),
            };
            let Some((key, value)) = keyed else { continue };
            if let Some(key) = key_type.parse(&key) {
                found.add(&key, value);
            }
        }
    }
    Ok(parsed.iter().map(|key| Some(found.get(key.as_deref()?)?.of_json_column(is_json))).collect())
}

/// Returns how long the value of `key` holds by the clock, or `None` if for ever. It must be sent before the key's `select`.
pub(super) async fn select_lifetime(
    connection: &PooledConnection,
    sql: &str,
    key: &Key,
) -> QueryResult<Option<Duration>> {
    let select = &connection.prepared().select;
    let Some(parts) = connection.pattern().split(key.as_bytes()).filter(|parts| select.can_take(parts)) else {
        return Ok(None);
    };
    let seconds: Option<f64> = select.run_other(connection.client(), sql, &parts).await?.try_get(0)?;
    Ok(seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds.max(0.0)).ok()))
}
