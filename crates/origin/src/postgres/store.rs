//! Single and batched writes to PostgreSQL.

use futures_util::future::{BoxFuture, join_all};
use larder_core::{Change, Key, Store, Update, UpdateError, halves::Halves};
use tokio_postgres::{Client, Error, error::Severity};

use super::{
    PostgresOrigin,
    pool::PooledConnection,
    select_one, sqlstate,
    statement::{PreparedStatements, PreparedWrite, is_stale_statement, is_statement_name_error},
};
use crate::root_cause;

/// The outcome of a write that caused no database error.
#[derive(Clone, Copy)]
enum PostgresWriteOutcome {
    Done,
    Conflict,
    /// Refused locally, without being sent to the server.
    Refused(&'static str),
}

fn unreachable_error() -> UpdateError {
    UpdateError::unreached("the PostgreSQL origin can't be reached: check that it is running")
}

impl PostgresOrigin {
    async fn write(&self, update: Update) -> Result<(), UpdateError> {
        let mut connection = self.pool.acquire().await?;
        refresh_types_for_updates(&mut connection, std::slice::from_ref(&update)).await;
        if connection.is_poisoned() {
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
        release_connection(connection, outcome.as_ref().err());
        to_update_result(&outcome)
    }

    async fn write_many(&self, updates: Vec<Update>) -> Vec<Result<(), UpdateError>> {
        let mut connection = match self.pool.acquire().await {
            Ok(connection) => connection,
            Err(connect_error) => {
                let reason = UpdateError::from(connect_error).to_string();
                return updates.iter().map(|_| Err(UpdateError::unreached(&reason))).collect();
            }
        };
        refresh_types_for_updates(&mut connection, &updates).await;
        if connection.is_poisoned() {
            return updates.iter().map(|_| Err(unreachable_error())).collect();
        }
        let mut results: Vec<Option<Result<(), UpdateError>>> = updates.iter().map(|_| None).collect();
        if let Err(error) = apply_in_batches(&connection, &updates, &mut results).await {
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
        release_connection(connection, errors.max_by_key(|error| error.as_db_error().is_none()));
        let mut outcome = outcome.iter().map(to_update_result);
        results.into_iter().filter_map(|result| result.or_else(|| outcome.next())).collect()
    }
}

/// Applies updates in batches and fills in their results. The caller must apply the rest individually, unless this
/// returns an error, which leaves the connection in an unknown state.
async fn apply_in_batches(
    connection: &PooledConnection,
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
        let error = match batch.apply(connection.client(), write).await {
            Ok(true) => None,
            // One update failed and the batch was rolled back. Split it and retry.
            Ok(false) => {
                halves.failed(part);
                continue;
            }
            Err(error) => Some(error),
        };
        for &index in indices {
            results[index] = Some(error.as_ref().map_or(Ok(()), |error| to_update_result(&Err(error))));
        }
        match error {
            // Any other cause is unknown, or has made `BEGIN` or `ROLLBACK` itself fail.
            Some(error)
                if rejection_cause(&error) != Some(RejectionCause::Server) || is_statement_name_error(&error) =>
            {
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(())
}

fn release_connection(connection: PooledConnection, error: Option<&Error>) {
    match error {
        None => connection.release(),
        Some(error) => connection.release_after_error(error),
    }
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

/// Prepares the statements again if a key or value doesn't fit its column, in case the column was widened.
async fn refresh_types_for_updates(connection: &mut PooledConnection, updates: &[Update]) {
    let has_type_mismatch = |update: &Update| {
        let write = statement_for(connection.prepared(), &update.change);
        write.is_some_and(|write| type_mismatch(write, &update.key, &update.change).is_some())
    };
    if updates.iter().any(has_type_mismatch) {
        // If this fails, the updates that don't fit are still refused.
        let _renewed = connection.reprepare(None).await;
    }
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

    /// Applies the batch atomically. Returns false if it was rolled back and a single update may be the cause. After an
    /// error, the outcome is unknown unless [`rejection_cause`] classifies the error.
    async fn apply(&self, client: &Client, write: &PreparedWrite) -> Result<bool, Error> {
        let run = || write.run_many(client, &self.keys, &self.values, &self.versions);
        if write.version_type.is_none() {
            return none_if_rejected(run().await).map(|changed| changed.is_some());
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
            return none_if_rejected(client.batch_execute("COMMIT").await).map(|outcome| outcome.is_some());
        }
        client.batch_execute("ROLLBACK").await?;
        Ok(false)
    }
}

/// Maps an error to `Ok(None)` if it proves that nothing changed and a single update may have caused it.
fn none_if_rejected<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Ok(result) => Ok(Some(result)),
        Err(error)
            if matches!(rejection_cause(&error), Some(RejectionCause::InvalidWrite | RejectionCause::Transient)) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Why the server rejected a write without applying it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RejectionCause {
    /// The write is invalid, so retrying won't help.
    InvalidWrite,
    /// Contention, load or a policy. This write may succeed later, and others may succeed now.
    Transient,
    /// The server currently accepts no writes.
    Server,
}

/// Returns the cause if the error proves that the write was rolled back or never sent. Returns `None` if the outcome is
/// unknown.
fn rejection_cause(error: &Error) -> Option<RejectionCause> {
    let Some(detail) = error.as_db_error() else {
        // A serialization error occurs before anything is sent.
        return error.to_string().starts_with("error serializing parameter").then_some(RejectionCause::InvalidWrite);
    };
    let fault = || match detail.routine() {
        // A stale cached plan has the same SQLSTATE as an unsupported feature, and a missing privilege on the table the
        // same as a denied row.
        Some("RevalidateCachedQuery" | "aclcheck_error" | "aclcheck_error_col") => Some(RejectionCause::Server),
        _ => classify_sqlstate(detail.code().code()),
    };
    (detail.parsed_severity() == Some(Severity::Error)).then(fault).flatten()
}

/// Classifies an SQLSTATE. Returns `None` if the write's outcome is unknown.
fn classify_sqlstate(code: &str) -> Option<RejectionCause> {
    match code {
        // Statement completion unknown.
        "40003" => None,
        // Query cancelled, for example by `statement_timeout`; a row that a policy or a trigger denies.
        "57014" | "42501" => Some(RejectionCause::Transient),
        // A read-only server, such as a standby; a transaction that an earlier statement has aborted.
        "25006" | "25P02" => Some(RejectionCause::Server),
        // A missing or duplicate statement name behind a pooler.
        "26000" | "42P05" => Some(RejectionCause::Server),
        _ => match code.get(..2)? {
            // Conflicts between transactions; locks.
            "40" | "55" => Some(RejectionCause::Transient),
            // Insufficient resources; failed authorization.
            "53" | "28" => Some(RejectionCause::Server),
            // 0A: unsupported features; 20 to 2D: data, constraints and transaction state; 3x and 42: names and syntax;
            // 44: views; 54: limits; P0: errors raised by functions.
            "0A" | "20" | "21" | "22" | "23" | "25" | "26" | "27" | "2B" | "2D" | "34" | "3D" | "3F" | "42" | "44"
            | "54" | "P0" => Some(RejectionCause::InvalidWrite),
            // 08 (connection errors), 58 and XX (system and internal errors), and all other classes.
            _ => None,
        },
    }
}

/// Converts a write's outcome for the caller. Omits the server's message, which may contain sensitive data and is in
/// the server's log.
fn to_update_result(
    outcome: &Result<PostgresWriteOutcome, impl std::borrow::Borrow<Error>>,
) -> Result<(), UpdateError> {
    let error = match outcome {
        Ok(PostgresWriteOutcome::Done) => return Ok(()),
        Ok(PostgresWriteOutcome::Conflict) => return Err(UpdateError::Conflict),
        Ok(PostgresWriteOutcome::Refused(reason)) => {
            return Err(UpdateError::refused(format_args!("the PostgreSQL origin {reason}")));
        }
        Err(error) => error.borrow(),
    };
    let detail =
        error.as_db_error().map_or_else(|| root_cause(error), |detail| format!("SQLSTATE {}", sqlstate(detail)));
    Err(match rejection_cause(error) {
        Some(RejectionCause::InvalidWrite) => {
            UpdateError::refused(format_args!("the PostgreSQL origin refused the change ({detail}): see its log"))
        }
        Some(RejectionCause::Transient | RejectionCause::Server) => UpdateError::unreached(format_args!(
            "the PostgreSQL origin did not accept the change ({detail}): see its log"
        )),
        None => UpdateError::unknown(format_args!(
            "the PostgreSQL origin failed in the middle of a change ({detail}): see its log"
        )),
    })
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

    fn fences(&self) -> bool {
        self.sql.fences()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a full or temporarily read-only server would turn every write-behind record into a dead letter.
    #[test]
    fn sqlstates_are_classified_as_invalid_transient_or_server_errors() {
        for (code, expected) in [
            ("23514", Some(RejectionCause::InvalidWrite)),
            ("22P02", Some(RejectionCause::InvalidWrite)),
            ("42P01", Some(RejectionCause::InvalidWrite)),
            ("P0001", Some(RejectionCause::InvalidWrite)),
            ("40P01", Some(RejectionCause::Transient)),
            ("55P03", Some(RejectionCause::Transient)),
            ("57014", Some(RejectionCause::Transient)),
            ("53100", Some(RejectionCause::Server)),
            ("25006", Some(RejectionCause::Server)),
            ("25P02", Some(RejectionCause::Server)),
            ("42501", Some(RejectionCause::Transient)),
            ("26000", Some(RejectionCause::Server)),
            ("42P05", Some(RejectionCause::Server)),
            ("40003", None),
            ("57P01", None),
            ("58030", None),
            ("XX001", None),
            ("", None),
        ] {
            assert_eq!(classify_sqlstate(code), expected, "{code}");
        }
    }
}
