//! Writes: a statement a change, or one for many.

use futures_util::future::{BoxFuture, join_all};
use larder_core::{Change, Key, Store, Update, UpdateError, halves::Halves};
use tokio_postgres::{Client, Error, error::Severity};

use super::{
    PostgresOrigin,
    pool::PooledConnection,
    select_one,
    statement::{PreparedStatements, PreparedWrite, is_stale_statement, is_statement_name_error},
};
use crate::root_cause;

/// What became of a change, if no error did.
#[derive(Clone, Copy)]
enum PostgresWriteOutcome {
    Done,
    Conflict,
    /// The server was not asked, for this reason.
    Refused(&'static str),
}

fn unreachable_error() -> UpdateError {
    UpdateError::unreached("the PostgreSQL origin can't be reached: see that it runs")
}

impl PostgresOrigin {
    async fn write(&self, update: Update) -> Result<(), UpdateError> {
        let mut connection = self.pool.acquire().await?;
        refresh_types_for_updates(&mut connection, std::slice::from_ref(&update)).await;
        if connection.is_poisoned() {
            // What its columns can have is not known any more.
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
            // The transaction may still be open: PostgreSQL would refuse the next write over this connection.
            connection.close_after_error(&error);
            let not_sent = || Err(UpdateError::unreached("the PostgreSQL origin was not asked, as it failed before"));
            return results.into_iter().map(|result| result.unwrap_or_else(not_sent)).collect();
        }
        // Each is a transaction of its own, and all of them are on their way at once.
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
        // What broke the connection broke it for all of them.
        let errors = outcome.iter().filter_map(|outcome| outcome.as_ref().err());
        release_connection(connection, errors.max_by_key(|error| error.as_db_error().is_none()));
        let mut outcome = outcome.iter().map(to_update_result);
        results.into_iter().filter_map(|result| result.or_else(|| outcome.next())).collect()
    }
}

/// Makes many changes with few statements. What has no answer then is to be made one by one, unless there is an error: after that the
/// connection is in no known state.
async fn apply_in_batches(
    connection: &PooledConnection,
    updates: &[Update],
    results: &mut [Option<Result<(), UpdateError>>],
) -> Result<(), Error> {
    let Some(write) = &connection.prepared().upsert_many else { return Ok(()) };
    // Those of them that one statement can make.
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
            // One of them held up the others, and nothing changed.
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
            Some(error) if rejection_cause(&error).is_none() || is_statement_name_error(&error) => return Err(error),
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

/// Makes one change, in a transaction of its own.
async fn apply_update(connection: &PooledConnection, update: &Update) -> Result<PostgresWriteOutcome, Error> {
    let Some(write) = statement_for(connection.prepared(), &update.change) else {
        return Ok(PostgresWriteOutcome::Refused(match update.change {
            Change::Put(_) => "has no statement that puts: set its upsert",
            Change::Delete => "has no statement that deletes: set its delete",
        }));
    };
    let value: &[u8] = if let Change::Put(value) = &update.change { value } else { &[] };
    match type_mismatch(write, &update.key, &update.change) {
        // No row can have such a key.
        Some(_) if update.change == Change::Delete => return Ok(PostgresWriteOutcome::Done),
        Some(reason) => return Ok(PostgresWriteOutcome::Refused(reason)),
        None => {}
    }
    let changed = write.run(connection.client(), update.key.as_bytes(), value, update.version).await?;
    if changed > 0 || write.version_type.is_none() {
        return Ok(PostgresWriteOutcome::Done);
    }
    // That there is nothing to delete is no conflict. Whatever happened between the two statements: if nothing is there now, the
    // key is as a deletion leaves it.
    let is_absent = update.change == Change::Delete && select_one(connection, &update.key).await?.is_none();
    Ok(if is_absent { PostgresWriteOutcome::Done } else { PostgresWriteOutcome::Conflict })
}

/// What makes such a change.
const fn statement_for<'prepared>(
    prepared: &'prepared PreparedStatements,
    change: &Change,
) -> Option<&'prepared PreparedWrite> {
    match change {
        Change::Put(_) => prepared.upsert.as_ref(),
        Change::Delete => prepared.delete.as_ref(),
    }
}

/// Where a column can't have one of the keys or values, sees whether it can by now.
async fn refresh_types_for_updates(connection: &mut PooledConnection, updates: &[Update]) {
    let has_type_mismatch = |update: &Update| {
        let write = statement_for(connection.prepared(), &update.change);
        write.is_some_and(|write| type_mismatch(write, &update.key, &update.change).is_some())
    };
    if updates.iter().any(has_type_mismatch) {
        // If it can't be seen, they are refused, as before.
        let _renewed = connection.reprepare(None).await;
    }
}

/// Why the server need not be asked.
fn type_mismatch(write: &PreparedWrite, key: &Key, change: &Change) -> Option<&'static str> {
    match change {
        _ if !write.key_type.can_hold(key.as_bytes()) => Some("can't have such a key in a column of its type"),
        Change::Put(value) if !write.value_type.can_hold(value) => {
            Some("can't have such a value in a column of its type")
        }
        _ => None,
    }
}

/// Changes that one statement makes.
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

    /// Makes all of them or none, and says whether it did, if one of them may be to blame. After an error that is nobody's fault among them
    /// nothing changed; any other leaves it unknown.
    async fn apply(&self, client: &Client, write: &PreparedWrite) -> Result<bool, Error> {
        let run = || write.run_many(client, &self.keys, &self.values, &self.versions);
        if write.version_type.is_none() {
            return none_if_rejected(run().await).map(|changed| changed.is_some());
        }
        // Only the number of rows tells that there was a conflict, and then those that were none must not be made twice.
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

/// The result of a statement, `None` if it proves that nothing changed and one of the changes may be to blame.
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

/// What is to blame where nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RejectionCause {
    /// The change: it would fare no better later.
    InvalidWrite,
    /// What others do to the same rows, or how busy the server is: it may be made later, and others may be made now.
    Transient,
    /// The server, which takes no change now.
    Server,
}

/// Why a statement that ended so has changed nothing, if that is certain: the server refused it and lives on, so that its transaction
/// is undone.
fn rejection_cause(error: &Error) -> Option<RejectionCause> {
    let Some(detail) = error.as_db_error() else {
        // The server was not asked.
        return error.to_string().starts_with("error serializing parameter").then_some(RejectionCause::InvalidWrite);
    };
    // Of a plan whose types have changed it says no more than of what it can't do.
    let is_outdated = detail.routine() == Some("RevalidateCachedQuery");
    let fault = || if is_outdated { Some(RejectionCause::Server) } else { classify_sqlstate(detail.code().code()) };
    (detail.parsed_severity() == Some(Severity::Error)).then(fault).flatten()
}

/// What an SQLSTATE blames.
fn classify_sqlstate(code: &str) -> Option<RejectionCause> {
    match code {
        // A transaction of which the server doesn't know how it ended.
        "40003" => None,
        // A query that is cancelled, as by the server's limit of its time.
        "57014" => Some(RejectionCause::Transient),
        // A server that only reads, as one does that waits to take over; and one that doesn't let us in.
        "25006" | "42501" => Some(RejectionCause::Server),
        // Names of statements that a pooler's session doesn't know, or has from others.
        "26000" | "42P05" => Some(RejectionCause::Server),
        _ => match code.get(..2)? {
            // Conflicts between transactions; locks.
            "40" | "55" => Some(RejectionCause::Transient),
            // Disk, memory, connections; who may come in.
            "53" | "28" => Some(RejectionCause::Server),
            // 0A what can't be done, 20 to 2D data, constraints and states of transactions, 3x and 42 names and syntax, 44 views, 54
            // limits, P0 what functions raise.
            "0A" | "20" | "21" | "22" | "23" | "25" | "26" | "27" | "2B" | "2D" | "34" | "3D" | "3F" | "42" | "44"
            | "54" | "P0" => Some(RejectionCause::InvalidWrite),
            // 08 connections, 58 and XX what fails below the database, and all others.
            _ => None,
        },
    }
}

/// What is told of a change. The server's words may hold anything: its log has them.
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
        error.as_db_error().map_or_else(|| root_cause(error), |detail| format!("SQLSTATE {}", detail.code().code()));
    Err(match rejection_cause(error) {
        Some(RejectionCause::InvalidWrite) => {
            UpdateError::refused(format_args!("the PostgreSQL origin refused the change ({detail}): see its log"))
        }
        Some(RejectionCause::Transient | RejectionCause::Server) => UpdateError::unreached(format_args!(
            "the PostgreSQL origin did not take the change ({detail}): see its log"
        )),
        None => UpdateError::unknown(format_args!(
            "the PostgreSQL origin broke off in the middle of a change ({detail}): see its log"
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

    /// Else a server that is full, or reads only for a while, would make a dead letter of every write behind.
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
            ("42501", Some(RejectionCause::Server)),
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
