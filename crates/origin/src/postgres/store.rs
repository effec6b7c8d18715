//! Single and batched writes to PostgreSQL.

use futures_util::future::{BoxFuture, join_all};
use larder_core::{Change, Key, Store, Update, UpdateError, halves::Halves};
use tokio_postgres::{Client, Error};

use super::{
    PostgresOrigin,
    pool::PooledConnection,
    rejection::{RejectionCause, rejection_cause, to_update_error},
    select_one,
    statement::{
        PreparedStatements, PreparedWrite, SqlStatements, is_read_only, is_stale_statement, is_statement_name_error,
    },
};
use crate::sql::no_row_error;

/// The outcome of a write that caused no database error.
#[derive(Clone, Copy)]
enum PostgresWriteOutcome {
    Done,
    Conflict,
    /// A put changed no row and left none.
    NoRow,
    /// A put reported no changed row, and looking for its row failed.
    Unverified,
    /// Refused locally, without being sent to the server.
    Refused(&'static str),
}

fn unreachable_error() -> UpdateError {
    UpdateError::unreached("the PostgreSQL origin can't be reached, or its schema has changed: see its log")
}

impl PostgresOrigin {
    async fn write(&self, update: Update) -> Result<(), UpdateError> {
        let mut connection = self.pool.acquire().await?;
        if !refresh_types_for_updates(&mut connection, std::slice::from_ref(&update)).await {
            // The column types could not be refreshed, so the write can't be validated.
            return Err(unreachable_error());
        }
        let mut outcome = apply_update(&connection, &update).await;
        if let Err(error) = &outcome
            && is_stale_statement(error)
            && connection.reprepare(Some(error)).await
        {
            outcome = apply_update(&connection, &update).await;
        }
        connection.release_after(outcome.as_ref().err());
        to_update_result(&outcome, &self.sql)
    }

    async fn write_many(&self, updates: Vec<Update>) -> Vec<Result<(), UpdateError>> {
        let mut connection = match self.pool.acquire().await {
            Ok(connection) => connection,
            Err(connect_error) => {
                let error = larder_core::Error::from(connect_error);
                return updates.iter().map(|_| Err(UpdateError::Unreached(error.clone().into()))).collect();
            }
        };
        if !refresh_types_for_updates(&mut connection, &updates).await {
            return updates.iter().map(|_| Err(unreachable_error())).collect();
        }
        let mut results: Vec<Option<Result<(), UpdateError>>> = updates.iter().map(|_| None).collect();
        if let Err(error) = apply_in_batches(&connection, &self.sql, &updates, &mut results).await {
            // The transaction may still be open, which would make the next write on this connection fail.
            connection.close_after_error(&error);
            let not_sent = || {
                Err(UpdateError::unreached(
                    "the write was not sent, because the PostgreSQL origin failed earlier in the batch",
                ))
            };
            return results.into_iter().map(|result| result.unwrap_or_else(not_sent)).collect();
        }
        // Pipeline the remaining writes, each in its own transaction.
        let others = updates.iter().zip(&results).filter(|(_, result)| result.is_none());
        let others: Vec<&Update> = others.map(|(update, _)| update).collect();
        let mut outcome = join_all(others.iter().map(|update| apply_update(&connection, update))).await;
        let outdated =
            outcome.iter().filter_map(|outcome| outcome.as_ref().err()).find(|error| is_stale_statement(error));
        if let Some(error) = outdated
            && connection.reprepare(Some(error)).await
        {
            let retries =
                others.iter().zip(&mut outcome).filter(|(_, outcome)| outcome.as_ref().is_err_and(is_stale_statement));
            join_all(retries.map(async |(update, outcome)| *outcome = apply_update(&connection, update).await)).await;
        }
        // Prefer a connection error, since any one of those makes the connection unusable.
        let errors = outcome.iter().filter_map(|outcome| outcome.as_ref().err());
        connection.release_after(errors.max_by_key(|error| error.as_db_error().is_none()));
        let mut outcome = outcome.iter().map(|outcome| to_update_result(outcome, &self.sql));
        results.into_iter().filter_map(|result| result.or_else(|| outcome.next())).collect()
    }
}

/// Applies updates in batches and fills in their results. The caller must apply the rest individually, unless this
/// returns an error, which leaves the connection in an unknown state.
async fn apply_in_batches(
    connection: &PooledConnection,
    sql: &SqlStatements,
    updates: &[Update],
    results: &mut [Option<Result<(), UpdateError>>],
) -> Result<(), Error> {
    let Some(write) = &connection.prepared().upsert_many else { return Ok(()) };
    // Only puts that fit the column types can be batched.
    let fits = |update: &Update| {
        matches!(update.change, Change::Put(_)) && type_mismatch(write, &update.key, &update.change).is_none()
    };
    let indices: Vec<usize> = (0..updates.len()).filter(|&index| fits(&updates[index])).collect();
    let mut halves = Halves::of(indices.len());
    while let Some(part) = halves.next() {
        let indices = &indices[part.clone()];
        let batch = UpsertBatch::from_updates(indices.iter().map(|&index| &updates[index]));
        match batch.apply(connection.client(), write).await {
            Ok(Some(changed)) if write.is_call || changed >= indices.len() as u64 => {
                indices.iter().for_each(|&index| results[index] = Some(Ok(())));
            }
            Ok(Some(_)) => {
                let outcomes = join_all(indices.iter().map(|&index| verify_put(connection, &updates[index].key))).await;
                for (&index, outcome) in indices.iter().zip(outcomes) {
                    results[index] = Some(to_update_result(&Ok(outcome), sql));
                }
            }
            // One update failed and the batch was rolled back. Split it and retry.
            Ok(None) => halves.failed(part),
            Err(error) => {
                indices.iter().for_each(|&index| results[index] = Some(Err(to_update_error(&error, sql))));
                // Any other cause is unknown, or has made `BEGIN` or `ROLLBACK` itself fail.
                if rejection_cause(&error) != Some(RejectionCause::Server)
                    || is_statement_name_error(&error)
                    || is_read_only(&error)
                {
                    return Err(error);
                }
            }
        }
    }
    Ok(())
}

/// Applies one update in its own transaction.
async fn apply_update(connection: &PooledConnection, update: &Update) -> Result<PostgresWriteOutcome, Error> {
    let Some(write) = statement_for(connection.prepared(), &update.change) else {
        return Ok(PostgresWriteOutcome::Refused(match update.change {
            Change::Put(_) => "has no statement for puts: set its upsert",
            Change::Delete => "has no statement for deletes: set its delete",
        }));
    };
    let value: &[u8] = if let Change::Put(value) = &update.change { value } else { &[] };
    match type_mismatch(write, &update.key, &update.change) {
        // No row can have this key, so there is nothing to delete.
        Some(_) if update.change == Change::Delete => return Ok(PostgresWriteOutcome::Done),
        Some(reason) => return Ok(PostgresWriteOutcome::Refused(reason)),
        None => {}
    }
    let changed = write.run(connection.client(), update.key.as_bytes(), value, update.version).await?;
    if changed == 0 && !write.is_call && write.version_type.is_none() && update.change != Change::Delete {
        return Ok(verify_put(connection, &update.key).await);
    }
    if changed > 0 || write.version_type.is_none() {
        return Ok(PostgresWriteOutcome::Done);
    }
    // Deleting a missing row is not a conflict. A race between the two statements is harmless: if the key is absent
    // now, the delete's goal is met.
    let is_absent = update.change == Change::Delete && select_one(connection, &update.key).await?.is_none();
    Ok(if is_absent { PostgresWriteOutcome::Done } else { PostgresWriteOutcome::Conflict })
}

const fn statement_for<'prepared>(
    prepared: &'prepared PreparedStatements,
    change: &Change,
) -> Option<&'prepared PreparedWrite> {
    match change {
        Change::Put(_) => prepared.upsert.as_ref(),
        Change::Delete => prepared.delete.as_ref(),
    }
}

/// Prepares the statements again if a key or value doesn't fit its column, in case the column was widened. Returns
/// false if that fails.
async fn refresh_types_for_updates(connection: &mut PooledConnection, updates: &[Update]) -> bool {
    let has_type_mismatch = |update: &Update| {
        let write = statement_for(connection.prepared(), &update.change);
        write.is_some_and(|write| type_mismatch(write, &update.key, &update.change).is_some())
    };
    !updates.iter().any(has_type_mismatch) || connection.reprepare(None).await
}

/// Returns an error message if the key or value doesn't fit its column's type.
fn type_mismatch(write: &PreparedWrite, key: &Key, change: &Change) -> Option<&'static str> {
    match change {
        _ if !write.key_type.can_hold(key.as_bytes()) => {
            Some("can't store this key: it is invalid for the column's type")
        }
        Change::Put(value) if !write.value_type.can_hold(value) => {
            Some("can't store this value: it is invalid for the column's type")
        }
        _ => None,
    }
}

/// The parameter arrays for one `upsert_many` statement.
#[derive(Default)]
struct UpsertBatch<'updates> {
    keys: Vec<&'updates [u8]>,
    values: Vec<&'updates [u8]>,
    versions: Vec<String>,
}

impl<'updates> UpsertBatch<'updates> {
    fn from_updates(updates: impl Iterator<Item = &'updates Update>) -> Self {
        let mut batch = Self::default();
        for Update { key, change, version, .. } in updates {
            if let Change::Put(value) = change {
                batch.keys.push(key.as_bytes());
                batch.values.push(value);
                batch.versions.push(version.to_string());
            }
        }
        batch
    }

    /// Applies the batch atomically and returns the number of changed rows, or `None` if it was rolled back and a
    /// single update may be the cause. After an error, the outcome is unknown unless [`rejection_cause`] classifies the
    /// error.
    async fn apply(&self, client: &Client, write: &PreparedWrite) -> Result<Option<u64>, Error> {
        let run = || write.run_many(client, &self.keys, &self.values, &self.versions);
        if write.version_type.is_none() {
            return none_if_rejected(run().await);
        }
        // Only the row count reveals a conflict. Use a transaction so that the other rows can be rolled back and aren't
        // written twice.
        client.batch_execute("BEGIN").await?;
        let changed = match none_if_rejected(run().await) {
            Err(error) if rejection_cause(&error).is_some() => {
                client.batch_execute("ROLLBACK").await?;
                return Err(error);
            }
            changed => changed?,
        };
        if changed == Some(self.keys.len() as u64) {
            return none_if_rejected(client.batch_execute("COMMIT").await).map(|outcome| outcome.and(changed));
        }
        client.batch_execute("ROLLBACK").await?;
        Ok(None)
    }
}

/// Maps an error to `Ok(None)` if it proves that nothing changed and a single update may have caused it.
fn none_if_rejected<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Ok(result) => Ok(Some(result)),
        Err(error) if rejection_cause(&error).is_some_and(|cause| cause != RejectionCause::Server) => Ok(None),
        Err(error) => Err(error),
    }
}

fn to_update_result(outcome: &Result<PostgresWriteOutcome, Error>, sql: &SqlStatements) -> Result<(), UpdateError> {
    Err(match outcome {
        Ok(PostgresWriteOutcome::Done) => return Ok(()),
        Ok(PostgresWriteOutcome::Conflict) => UpdateError::Conflict,
        Ok(PostgresWriteOutcome::NoRow) => no_row_error("PostgreSQL"),
        Ok(PostgresWriteOutcome::Unverified) => {
            UpdateError::unknown("the PostgreSQL origin reported no changed row, and its select failed: see its log")
        }
        Ok(PostgresWriteOutcome::Refused(reason)) => {
            UpdateError::refused(format_args!("the PostgreSQL origin {reason}"))
        }
        Err(error) => to_update_error(error, sql),
    })
}

/// Judges a put that may have changed no row by whether its key has one. An upsert that skips equal values
/// reports no change either.
async fn verify_put(connection: &PooledConnection, key: &Key) -> PostgresWriteOutcome {
    match select_one(connection, key).await {
        Ok(Some(_)) => PostgresWriteOutcome::Done,
        Ok(None) => PostgresWriteOutcome::NoRow,
        Err(_) => PostgresWriteOutcome::Unverified,
    }
}

impl Store for PostgresOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(self.write(update))
    }

    fn update_batch_len_max(&self) -> usize {
        if self.sql.upsert_many.is_some() { self.batch_len_max } else { 1 }
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(self.write_many(updates))
    }

    fn reads_back(&self) -> bool {
        self.reads_back
    }

    fn fences(&self) -> bool {
        self.sql.fences()
    }
}
