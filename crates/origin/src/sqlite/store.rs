//! Single and batched writes to SQLite.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use larder_core::{
    Change, Key, Store, Update, UpdateError,
    internal::{Applied, Halves},
};
use rusqlite::{Connection, ErrorCode, ffi, types::ValueRef};

use super::{
    SelectStatement, SqliteConfig, SqliteOrigin,
    key::KeyColumn,
    read_pool::error_message,
    statement::{WriteParameters, WriteStatement},
    writer::{SqliteWriter, TransactionError},
};
use crate::{
    ConfigError, SqlFormat,
    sql::{Unchanged, WriteShape, no_row_error, no_upsert_error, skipped_error},
};

/// The write connection and its statements.
pub(super) struct SqliteWriteContext {
    writer: SqliteWriter,
    statements: Arc<SqliteStatements>,
}

struct SqliteStatements {
    /// Used to distinguish a conflict from a missing row.
    select: Arc<SelectStatement>,
    upsert: Option<WriteStatement>,
    delete: Option<WriteStatement>,
    upsert_many: Option<WriteStatement>,
    upsert_shape: WriteShape,
    delete_shape: WriteShape,
}

/// The outcome of a write that caused no database error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SqliteWriteOutcome {
    Done,
    /// No changed row was reported, which the statement may intend.
    Unconfirmed,
    /// A trigger has made SQLite pass over the row.
    Skipped,
    Conflict,
    NoRow,
    NoStatement(&'static str),
}

impl From<SqliteWriteOutcome> for Result<Applied, UpdateError> {
    fn from(outcome: SqliteWriteOutcome) -> Self {
        match outcome {
            SqliteWriteOutcome::Done => Ok(Applied::Confirmed),
            SqliteWriteOutcome::Unconfirmed => Ok(Applied::Unconfirmed),
            SqliteWriteOutcome::Skipped => Err(skipped_error("SQLite", "the table's triggers")),
            SqliteWriteOutcome::Conflict => Err(UpdateError::Conflict),
            SqliteWriteOutcome::NoRow => Err(no_row_error("SQLite")),
            SqliteWriteOutcome::NoStatement(setting) => Err(UpdateError::refused(format_args!(
                "the SQLite origin has no statement for such a change: set its {setting}"
            ))),
        }
    }
}

impl SqliteWriteContext {
    /// Opens the write connection. Returns `None` if no write statement is configured.
    pub(super) fn open(config: &SqliteConfig, select: &Arc<SelectStatement>) -> Result<Option<Self>, ConfigError> {
        let SqliteConfig { upsert, delete, upsert_many, .. } = config;
        if upsert.is_none() && upsert_many.is_some() {
            return Err(no_upsert_error());
        }
        if upsert.is_none() && delete.is_none() {
            return Ok(None);
        }
        let open_error = |error| config.open_error("writing", &error);
        let writer = SqliteWriter::open(config.database()).map_err(open_error)?;
        let is_read_only = writer.database.run_blocking(|connection| connection.is_readonly("main"));
        if is_read_only.map_err(open_error)?.is_ok_and(|is_read_only| is_read_only) {
            return Err(ConfigError::new("url", format!("{} is read-only", config.database())));
        }
        let shape = |sql: &Option<String>| WriteShape::new(&config.select, sql.as_deref().unwrap_or_default());
        let statements = SqliteStatements {
            upsert_shape: if config.format == SqlFormat::Row { shape(upsert).for_rows() } else { shape(upsert) },
            delete_shape: shape(delete),
            select: Arc::clone(select),
            upsert: upsert.as_deref().map(WriteStatement::new),
            delete: delete.as_deref().map(WriteStatement::new),
            upsert_many: upsert_many.as_deref().map(WriteStatement::new),
        };
        Ok(Some(Self { writer, statements: statements.into() }))
    }
}

impl SqliteStatements {
    fn all(&self) -> impl Iterator<Item = &WriteStatement> {
        [&self.upsert, &self.delete, &self.upsert_many].into_iter().flatten()
    }

    fn apply(&self, connection: &Connection, update: &Update) -> rusqlite::Result<SqliteWriteOutcome> {
        let (write, value) = match &update.change {
            Change::Put(value) => (self.upsert.as_ref().ok_or("upsert"), to_sql_value(value)),
            Change::Delete => (self.delete.as_ref().ok_or("delete"), ValueRef::Null),
        };
        let write = match write {
            Ok(write) => write,
            Err(setting) => return Ok(SqliteWriteOutcome::NoStatement(setting)),
        };
        let version = update.version.to_string();
        let run = |key| write.run(connection, &WriteParameters { key, value, version: &version });
        let forms = self.stored_representations(connection, &update.key)?;
        // A delete must remove both the blob row and the text row, or loads would fall back to the other one.
        let len = if update.change == Change::Delete { forms.len() } else { 1 };
        // Unlike `changed`, this counts what the triggers of a view do.
        let total_before = connection.total_changes();
        let changed = forms.into_iter().take(len).try_fold(0, |changed, key| run(key).map(|more| changed + more))?;
        if changed > 0 {
            return Ok(SqliteWriteOutcome::Done);
        }
        let has_other_effects = connection.total_changes() != total_before;
        Ok(match self.judge_unchanged(connection, update)? {
            // Deleting a missing row is not a conflict.
            SqliteWriteOutcome::Done if update.change == Change::Delete => SqliteWriteOutcome::Done,
            _ if write.fences => SqliteWriteOutcome::Conflict,
            SqliteWriteOutcome::NoRow | SqliteWriteOutcome::Skipped if has_other_effects => {
                SqliteWriteOutcome::Unconfirmed
            }
            outcome => outcome,
        })
    }

    /// Judges a write that has reported no changed row, by what `select` finds afterwards.
    fn judge_unchanged(&self, connection: &Connection, update: &Update) -> rusqlite::Result<SqliteWriteOutcome> {
        let is_put = update.change != Change::Delete;
        let shape = if is_put { self.upsert_shape } else { self.delete_shape };
        Ok(match self.stored_value(connection, &update.key)?.map(|stored| shape.judge(&update.change, &stored)) {
            None if is_put => SqliteWriteOutcome::NoRow,
            None | Some(Unchanged::AsWritten) => SqliteWriteOutcome::Done,
            Some(Unchanged::Skipped) => SqliteWriteOutcome::Skipped,
            Some(Unchanged::Unexplained) => SqliteWriteOutcome::Unconfirmed,
        })
    }

    /// Returns the representations of `key` that have rows, or the default if none do. A blob column may hold text
    /// keys, and adding a second row would hide the first from some statements.
    fn stored_representations<'key>(
        &self,
        connection: &Connection,
        key: &'key Key,
    ) -> rusqlite::Result<Vec<ValueRef<'key>>> {
        let mut forms: Vec<_> = self.select.inspection()?.key_column().representations(key.as_bytes()).collect();
        if forms.len() > 1 {
            let mut select = connection.prepare_cached(&self.select.config.select)?;
            let mut found = Vec::new();
            for form in &forms {
                if select.exists([*form])? {
                    found.push(*form);
                }
            }
            if found.is_empty() {
                forms.truncate(1);
            } else {
                forms = found;
            }
        }
        Ok(forms)
    }

    fn stored_value(&self, connection: &Connection, key: &Key) -> rusqlite::Result<Option<Bytes>> {
        Ok(self.select.run(connection, key, usize::MAX).map_err(|failed| failed.error)?.first)
    }

    /// Applies a batch. Returns `None` if the updates must be applied separately, for example to find a conflict.
    fn apply_batch(
        &self,
        connection: &Connection,
        updates: &[Update],
    ) -> rusqlite::Result<Option<Vec<SqliteWriteOutcome>>> {
        let Some(upsert_many) = &self.upsert_many else { return Ok(None) };
        let mut outcome = vec![SqliteWriteOutcome::Done; updates.len()];
        let (mut keys, mut values, mut versions, mut batched) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let key_column = self.select.inspection()?.key_column();
        for (index, (outcome, update)) in outcome.iter_mut().zip(updates).enumerate() {
            match as_json_strings(update).filter(|_| key_column == KeyColumn::Text) {
                Some((key, value)) => {
                    batched.push(index);
                    keys.push(key);
                    values.push(value);
                    versions.push(update.version.to_string());
                }
                None => *outcome = self.apply(connection, update)?,
            }
        }
        if keys.is_empty() {
            return Ok(Some(outcome));
        }
        let array = |texts: Vec<&str>| serde_json::Value::from(texts).to_string();
        let (keys, values, versions) = (array(keys), array(values), serde_json::Value::from(versions).to_string());
        let (key, value) = (ValueRef::Text(keys.as_bytes()), ValueRef::Text(values.as_bytes()));
        let changed = upsert_many.run(connection, &WriteParameters { key, value, version: &versions })?;
        if changed == batched.len() || upsert_many.fences {
            return Ok((changed == batched.len()).then_some(outcome));
        }
        for index in batched {
            outcome[index] = self.judge_unchanged(connection, &updates[index])?;
            if matches!(outcome[index], SqliteWriteOutcome::NoRow | SqliteWriteOutcome::Skipped) {
                return Ok(None);
            }
        }
        Ok(Some(outcome))
    }

    /// Gives `error` the code of a schema change if a statement no longer compiles. SQLite reports a missing column
    /// with the same code as malformed JSON.
    fn blame_schema(&self, connection: &Connection, error: rusqlite::Error) -> rusqlite::Error {
        let mut statements = self.all().map(|write| &*write.sql).chain([&*self.select.config.select]);
        if matches!(error.sqlite_error_code(), None | Some(ErrorCode::Unknown))
            && statements.any(|sql| connection.prepare(sql).is_err())
        {
            return rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_SCHEMA), Some(error_message(&error)));
        }
        error
    }
}

/// Returns a put's key and value if both can be passed as JSON strings. NUL is excluded because SQLite treats it as the
/// end of text.
fn as_json_strings(update: &Update) -> Option<(&str, &str)> {
    let Change::Put(value) = &update.change else { return None };
    Some((as_text(update.key.as_bytes())?, as_text(value)?))
}

fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

fn to_sql_value(value: &[u8]) -> ValueRef<'_> {
    if as_text(value).is_some() { ValueRef::Text(value) } else { ValueRef::Blob(value) }
}

impl SqliteOrigin {
    fn writes(&self) -> Result<&SqliteWriteContext, UpdateError> {
        self.writes.as_ref().ok_or_else(|| UpdateError::refused("the SQLite origin is read-only: set its upsert"))
    }

    async fn write(&self, update: Update) -> Result<Applied, UpdateError> {
        let SqliteWriteContext { writer, statements } = self.writes()?;
        let statements = Arc::clone(statements);
        let apply = move |connection: &Connection| {
            // A conflict changes nothing, so committing it is harmless.
            statements.apply(connection, &update).map(Some).map_err(|error| statements.blame_schema(connection, error))
        };
        writer.transact(apply).await?.map_or(Ok(Applied::Confirmed), Result::from)
    }

    async fn write_many(&self, updates: Vec<Update>) -> Vec<Result<Applied, UpdateError>> {
        let mut results: Vec<Option<Result<Applied, UpdateError>>> = updates.iter().map(|_| None).collect();
        let mut halves = Halves::of(updates.len());
        while let Ok(SqliteWriteContext { writer, statements }) = self.writes()
            && let Some(part) = halves.next()
        {
            let (statements, batch) = (Arc::clone(statements), updates[part.clone()].to_vec());
            let apply = move |connection: &Connection| {
                statements.apply_batch(connection, &batch).map_err(|error| statements.blame_schema(connection, error))
            };
            match writer.transact(apply).await {
                Ok(Some(outcome)) => {
                    let outcome = outcome.into_iter().map(|outcome| Some(outcome.into()));
                    results[part].iter_mut().zip(outcome).for_each(|(result, outcome)| *result = outcome);
                }
                // One update was refused or conflicted, and the batch was rolled back. Split it and retry.
                Ok(None) | Err(TransactionError::Rejected { .. }) => halves.failed(part),
                // Don't split: either no write can succeed now, or the outcome is unknown and a retry would hide that.
                Err(failed) => results[part].fill_with(|| Some(Err(failed.clone().into()))),
            }
        }
        let mut outcome = Vec::with_capacity(updates.len());
        for (result, update) in results.into_iter().zip(updates) {
            outcome.push(match result {
                Some(result) => result,
                None => self.write(update).await,
            });
        }
        outcome
    }
}

impl Store for SqliteOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async { self.write(update).await.map(drop) })
    }

    fn update_and_confirm(&self, update: Update) -> BoxFuture<'_, Result<Applied, UpdateError>> {
        Box::pin(self.write(update))
    }

    fn update_batch_len_max(&self) -> usize {
        let is_batched = self.writes.as_ref().is_some_and(|writes| writes.statements.upsert_many.is_some());
        if is_batched { self.batch_len_max } else { 1 }
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(async { self.write_many(updates).await.into_iter().map(|result| result.map(drop)).collect() })
    }

    fn flush_and_confirm(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<Applied, UpdateError>>> {
        Box::pin(self.write_many(updates))
    }

    fn reads_back(&self) -> bool {
        self.reads_back
    }

    fn fences(&self) -> bool {
        self.writes.as_ref().is_some_and(|writes| writes.statements.all().all(|write| write.fences))
    }
}
