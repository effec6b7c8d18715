//! Single and batched writes to PostgreSQL.

use std::{slice, sync::atomic::Ordering, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use larder_core::{
    Change, Key, Store, Update, UpdateError,
    internal::{Applied, Halves, OriginScope},
};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::Error;

use super::{
    PostgresOrigin,
    lock_wait::{PATIENT_LOCK_WAIT, WriteSession, is_lock_timeout},
    pool::PooledConnection,
    procedure::{CallSchedule, is_refused_commit},
    quota::Purpose,
    rejection::{RejectionCause, rejection_cause, to_update_error},
    select::is_unknown_label,
    select_one,
    statement::{
        PreparedStatements, PreparedWrite, SqlStatements, is_read_only, is_stale_write, is_statement_name_error,
        may_rewrite,
    },
};
use crate::sql::{Unchanged, no_row_error, skipped_error};

/// The pause before a write-through tries a locked row again. Its connection serves others meanwhile.
const LOCK_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A write stops waiting for a lock this long before its deadline, so that it can still report that nothing changed.
const LOCK_REPORT_TIME: Duration = Duration::from_millis(250);

type WriteResult = Result<Applied, UpdateError>;

/// The outcome of a write that caused no database error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PostgresWriteOutcome {
    Done,
    /// No changed row was reported, which the statement may intend.
    Unconfirmed,
    Conflict,
    /// A put changed no row and left none.
    NoRow,
    /// The server passed over the row.
    Skipped,
    /// A put reported no changed row, and looking for its row failed.
    Unverified,
    /// Refused locally, without being sent to the server.
    Refused(&'static str),
    /// Not sent, because the batch has run out of time.
    Postponed,
    /// Still running when the batch had to report its results.
    CutOff,
}

/// The results of one attempt to apply some updates.
struct WriteAttempt {
    results: Vec<WriteResult>,
    /// The positions of the updates that gave up on a lock without any effect.
    locked: Vec<usize>,
    /// How long the session itself lets a write wait for a lock.
    lock_timeout: Duration,
}

impl WriteAttempt {
    fn unreached(len: usize, error: &larder_core::Error) -> Self {
        let results = (0..len).map(|_| Err(UpdateError::Unreached(error.clone().into()))).collect();
        Self { results, locked: Vec::new(), lock_timeout: Duration::MAX }
    }

    /// Fails the updates that have no result yet.
    fn ended_early(results: Vec<Option<WriteResult>>, error: impl Fn() -> UpdateError) -> Self {
        let results = results.into_iter().map(|result| result.unwrap_or_else(|| Err(error()))).collect();
        Self { results, locked: Vec::new(), lock_timeout: Duration::MAX }
    }
}

impl PostgresOrigin {
    /// Applies one update. While its row is locked, it is tried again for as long as one statement would have waited.
    async fn write(&self, update: Update) -> WriteResult {
        let started = Instant::now();
        loop {
            let WriteAttempt { mut results, locked, lock_timeout } = self.attempt(slice::from_ref(&update)).await;
            if locked.is_empty() || !has_time_to_retry(&update) || started.elapsed() >= lock_timeout {
                return results.pop().unwrap_or_else(|| Err(UpdateError::unknown("no response")));
            }
            sleep(LOCK_RETRY_PAUSE).await;
        }
    }

    /// Applies a flush. A batch waits too briefly for a row for which other transactions queue all the time, so its
    /// locked rows get another attempt on their own, until one stays locked or one patient wait has passed.
    async fn flush(&self, updates: &[Update]) -> Vec<WriteResult> {
        let WriteAttempt { mut results, mut locked, .. } = self.attempt(updates).await;
        // Otherwise a row that stays locked would come first in every retry.
        fastrand::shuffle(&mut locked);
        let started = Instant::now();
        for index in locked {
            let update = &updates[index];
            if updates.len() == 1 || started.elapsed() >= PATIENT_LOCK_WAIT || !has_time_to_retry(update) {
                break;
            }
            // The wait for a connection must not cost the batch its other results.
            let retry = timeout_at(update.deadline - LOCK_REPORT_TIME / 2, self.attempt(slice::from_ref(update))).await;
            let is_free = retry.as_ref().is_ok_and(|retry| retry.locked.is_empty());
            let result = retry.ok().and_then(|mut retry| retry.results.pop());
            results[index] = result.unwrap_or_else(|| Err(UpdateError::unknown("no response")));
            if !is_free {
                break;
            }
        }
        results
    }

    async fn attempt(&self, updates: &[Update]) -> WriteAttempt {
        let turn = self.write_turns.acquire(updates.len()).await;
        let mut connection = match self.access().pool.acquire(Purpose::Write).await {
            Ok(connection) => connection,
            Err(error) => return WriteAttempt::unreached(updates.len(), &error.into()),
        };
        if !refresh_types_for_updates(&mut connection, updates).await {
            // The column types could not be refreshed, so the writes can't be validated.
            let message = "the PostgreSQL origin can't be reached, or its schema has changed: see its log";
            return WriteAttempt::unreached(updates.len(), &larder_core::Error::origin(message));
        }
        let lock_timeout = connection.prepared().lock_timeout;
        let time_left = |update: &Update| update.deadline.saturating_duration_since(Instant::now() + LOCK_REPORT_TIME);
        let lock_wait = updates.iter().map(time_left).fold(turn.lock_wait.min(lock_timeout), Duration::min);
        let session = WriteSession { connection: &connection, lock_wait };
        let schedule = match updates.iter().map(|update| update.deadline).min() {
            Some(deadline) if updates.len() > 1 && self.sql.has_call() => CallSchedule::until(deadline),
            _ => CallSchedule::default(),
        };

        let mut results: Vec<Option<WriteResult>> = updates.iter().map(|_| None).collect();
        match schedule.run(apply_in_batches(session, schedule, &self.sql, updates, &mut results)).await {
            Some(Ok(())) if schedule.may_start() => {}
            Some(Err(error)) => {
                // The transaction may still be open, which would make the next write on this connection fail.
                connection.close_after_error(&error);
                let message = "the write was not sent, because the PostgreSQL origin failed earlier in the batch";
                return WriteAttempt::ended_early(results, || UpdateError::unreached(message));
            }
            // An unknown outcome makes the flusher split the batch, which may be too large for its time.
            Some(Ok(())) | None => return WriteAttempt::ended_early(results, cut_off_error),
        }
        let others: Vec<usize> = (0..updates.len()).filter(|&index| results[index].is_none()).collect();
        let singles: Vec<&Update> = others.iter().map(|&index| &updates[index]).collect();
        let mut outcome = apply_singly(session, schedule, &self.sql, &singles).await;
        let outdated = outcome.iter().filter_map(|outcome| outcome.as_ref().err()).find(|error| is_stale_write(error));
        if let Some(error) = outdated
            && schedule.may_start()
            && connection.reprepare(Some(error)).await
        {
            let session = WriteSession { connection: &connection, lock_wait };
            let write_of = |at: usize| statement_for(connection.prepared(), &singles[at].change);
            let is_stale = |at: &usize| outcome[*at].as_ref().is_err_and(|error| may_rewrite(write_of(*at), error));
            let stale: Vec<usize> = (0..singles.len()).filter(is_stale).collect();
            let retries: Vec<&Update> = stale.iter().map(|&at| singles[at]).collect();
            for (at, retried) in stale.into_iter().zip(apply_singly(session, schedule, &self.sql, &retries).await) {
                outcome[at] = retried;
            }
        }
        let mut locked = Vec::new();
        for (&index, outcome) in others.iter().zip(&outcome) {
            let write = statement_for(connection.prepared(), &updates[index].change);
            if outcome.as_ref().is_err_and(is_lock_timeout) && write.is_some_and(|write| !write.is_call) {
                locked.push(index);
            }
        }
        if outcome.iter().any(|outcome| matches!(outcome, Ok(PostgresWriteOutcome::CutOff))) {
            // This cancels the call.
            drop(connection);
        } else {
            let errors = outcome.iter().filter_map(|outcome| outcome.as_ref().err());
            // Prefer a connection error, since any one of those makes the connection unusable.
            connection.release_after(errors.max_by_key(|error| error.as_db_error().is_none()));
        }
        let mut outcome = outcome.iter().map(|outcome| to_update_result(outcome, &self.sql));
        let results = results.into_iter().filter_map(|result| result.or_else(|| outcome.next())).collect();
        WriteAttempt { results, locked, lock_timeout }
    }
}

fn has_time_to_retry(update: &Update) -> bool {
    Instant::now() + LOCK_RETRY_PAUSE + LOCK_REPORT_TIME < update.deadline
}

/// Applies updates in batches and fills in their results. The caller must apply the rest individually, unless this
/// returns an error, which leaves the connection in an unknown state.
async fn apply_in_batches(
    session: WriteSession<'_>,
    schedule: CallSchedule,
    sql: &SqlStatements,
    updates: &[Update],
    results: &mut [Option<WriteResult>],
) -> Result<(), Error> {
    let Some(write) = &session.connection.prepared().upsert_many else { return Ok(()) };
    // Only puts that fit the column types can be batched.
    let fits = |update: &Update| {
        matches!(update.change, Change::Put(_)) && type_mismatch(write, &update.key, &update.change).is_none()
    };
    let indices: Vec<usize> = (0..updates.len()).filter(|&index| fits(&updates[index])).collect();
    let mut halves = Halves::of(indices.len());
    while let Some(part) = halves.next()
        && schedule.may_start()
        && !write.commits.load(Ordering::Relaxed)
    {
        let indices = &indices[part.clone()];
        let batch = UpsertBatch::from_updates(indices.iter().map(|&index| &updates[index]));
        match batch.apply(session, write).await {
            Ok(Some(_)) if write.is_call => {
                // These are committed, even if looking for their rows is cut off.
                indices.iter().for_each(|&index| results[index] = Some(Ok(Applied::Unconfirmed)));
                let judge = |&index: &usize| judge_unchanged(session.connection, sql, write, &updates[index]);
                for (&index, outcome) in indices.iter().zip(join_all(indices.iter().map(judge)).await) {
                    results[index] = Some(to_update_result(&Ok(outcome), sql));
                }
            }
            // Neither half would report a changed row.
            Ok(Some(0)) => {}
            Ok(Some(_)) => indices.iter().for_each(|&index| results[index] = Some(Ok(Applied::Confirmed))),
            // One update failed or changed no row, and the batch was rolled back. Split it and retry.
            Ok(None) => halves.failed(part),
            // Each half with a locked row would wait for it again.
            Err(error) if is_lock_timeout(&error) => {}
            Err(error) if is_refused_commit(&error) => write.commits.store(true, Ordering::Relaxed),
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

/// Applies each update in its own transaction. They are pipelined unless the schedule has limits, because a statement
/// that has been sent can't be held back.
async fn apply_singly(
    session: WriteSession<'_>,
    schedule: CallSchedule,
    sql: &SqlStatements,
    updates: &[&Update],
) -> Vec<Result<PostgresWriteOutcome, Error>> {
    if !schedule.is_limited() {
        return join_all(updates.iter().map(|update| apply_update(session, sql, update))).await;
    }
    let mut outcomes = Vec::with_capacity(updates.len());
    for update in updates {
        if !schedule.may_start() {
            break;
        }
        let outcome = schedule.run(apply_update(session, sql, update)).await;
        outcomes.push(outcome.unwrap_or(Ok(PostgresWriteOutcome::CutOff)));
    }
    outcomes.resize_with(updates.len(), || Ok(PostgresWriteOutcome::Postponed));
    outcomes
}

/// Applies one update in its own transaction.
async fn apply_update(
    session: WriteSession<'_>,
    sql: &SqlStatements,
    update: &Update,
) -> Result<PostgresWriteOutcome, Error> {
    let connection = session.connection;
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
    let run = || write.run(connection.client(), update.key.as_bytes(), value, update.version);
    // A procedure may commit, which a transaction block forbids.
    match if write.is_call { run().await } else { session.commit(run()).await } {
        Err(error) if update.change == Change::Delete && is_unknown_label(&error) => {
            return Ok(PostgresWriteOutcome::Done);
        }
        Err(error) => return Err(error),
        Ok(1..) => return Ok(PostgresWriteOutcome::Done),
        Ok(0) => {}
    }
    let outcome = judge_unchanged(connection, sql, write, update).await;
    if !write.shape.needs_row || matches!(outcome, PostgresWriteOutcome::Done | PostgresWriteOutcome::NoRow) {
        return Ok(outcome);
    }
    // Another writer may have inserted the row after the statement had looked for it. Rehearse the statement before
    // repeating it, because a trigger that reports no row may still have effects.
    match session.rehearse(run()).await {
        Ok(0) => Ok(outcome),
        Ok(_) if session.commit(run()).await? > 0 => Ok(PostgresWriteOutcome::Done),
        Ok(_) => Ok(judge_unchanged(connection, sql, write, update).await),
        // Such a trigger may reject the repetition of what it has just done.
        Err(error) if rejection_cause(&error) == Some(RejectionCause::OtherRows) => Ok(outcome),
        Err(error) => Err(error),
    }
}

/// Judges a write that has reported no changed row, by what `select` finds afterwards.
async fn judge_unchanged(
    connection: &PooledConnection,
    sql: &SqlStatements,
    write: &PreparedWrite,
    update: &Update,
) -> PostgresWriteOutcome {
    let is_put = update.change != Change::Delete;
    let stored = match select_one(connection, &update.key, usize::MAX).await.map(|rows| rows.first) {
        // The delete's goal is met, even if another writer has met it.
        Ok(None) if !is_put => return PostgresWriteOutcome::Done,
        Ok(Some(stored)) => stored,
        _ if write.reports_conflicts() => return PostgresWriteOutcome::Conflict,
        _ if write.is_call || !is_put => return PostgresWriteOutcome::Unconfirmed,
        Ok(None) => return PostgresWriteOutcome::NoRow,
        Err(_) => return PostgresWriteOutcome::Unverified,
    };
    let outcome = match write.shape.judge(&update.change, &stored) {
        _ if write.reports_conflicts() => PostgresWriteOutcome::Conflict,
        Unchanged::AsWritten => return PostgresWriteOutcome::Done,
        Unchanged::Skipped => return PostgresWriteOutcome::Skipped,
        Unchanged::Unexplained => PostgresWriteOutcome::Unconfirmed,
    };
    let (select, key) = (&connection.prepared().select, update.key.as_bytes());
    // A failed query proves nothing, and the row may merely be locked.
    let is_hidden = write.shape.updates_selected_table
        && select.is_hidden_from_updates(connection.client(), &sql.select, key).await.unwrap_or(false);
    if is_hidden { PostgresWriteOutcome::Skipped } else { outcome }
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
        Change::Put(_) if write.would_round(key.as_bytes()) => {
            Some("can't store this key: its column would round or shorten it, so write it with the column's precision")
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

    /// Applies the batch atomically and returns the number of changed rows. Unless it is a `CALL`, it is rolled back if
    /// it misses a row. The result is then 0 if it missed all, or `None` if a single update may be the cause. After an
    /// error, the outcome is unknown unless [`rejection_cause`] classifies the error.
    async fn apply(&self, session: WriteSession<'_>, write: &PreparedWrite) -> Result<Option<u64>, Error> {
        let client = session.connection.client();
        let run = || write.run_many(client, &self.keys, &self.values, &self.versions);
        // The row count does not tell which rows were missed, nor an error which rows a procedure has committed. Use a
        // transaction so that the other rows can be rolled back and aren't written twice.
        client.batch_execute(&session.begin()).await?;
        let changed = match none_if_rejected(run().await) {
            Err(error) if rejection_cause(&error).is_some() => {
                client.batch_execute("ROLLBACK").await?;
                return Err(error);
            }
            changed => changed?,
        };
        let len = self.keys.len() as u64;
        let is_complete = match changed {
            None => false,
            Some(_) if write.is_call => true,
            Some(changed) => changed == len || changed > len && !write.reports_conflicts(),
        };
        if is_complete {
            return none_if_rejected(client.batch_execute("COMMIT").await).map(|outcome| outcome.and(changed));
        }
        client.batch_execute("ROLLBACK").await?;
        Ok(changed.filter(|changed| *changed == 0))
    }
}

/// Maps an error to `Ok(None)` if it proves that nothing changed and splitting the batch may isolate its cause.
fn none_if_rejected<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Ok(result) => Ok(Some(result)),
        Err(error) if is_lock_timeout(&error) || is_refused_commit(&error) => Err(error),
        Err(error) if rejection_cause(&error).is_some_and(|cause| cause != RejectionCause::Server) => Ok(None),
        Err(error) => Err(error),
    }
}

fn to_update_result(outcome: &Result<PostgresWriteOutcome, Error>, sql: &SqlStatements) -> WriteResult {
    Err(match outcome {
        Ok(PostgresWriteOutcome::Done) => return Ok(Applied::Confirmed),
        Ok(PostgresWriteOutcome::Unconfirmed) => return Ok(Applied::Unconfirmed),
        Ok(PostgresWriteOutcome::Skipped) => {
            skipped_error("PostgreSQL", "the table's row security, triggers and rules")
        }
        Ok(PostgresWriteOutcome::Conflict) => UpdateError::Conflict,
        Ok(PostgresWriteOutcome::NoRow) => no_row_error("PostgreSQL"),
        Ok(PostgresWriteOutcome::Unverified) => {
            UpdateError::unknown("the PostgreSQL origin reported no changed row, and its select failed: see its log")
        }
        Ok(PostgresWriteOutcome::Refused(reason)) => {
            UpdateError::refused(format_args!("the PostgreSQL origin {reason}"))
        }
        Ok(PostgresWriteOutcome::Postponed) => UpdateError::unreached(
            "the write was not sent, because the PostgreSQL origin was slow earlier in the batch",
        ),
        Ok(PostgresWriteOutcome::CutOff) => cut_off_error(),
        Err(error) => to_update_error(error, sql),
    })
}

fn cut_off_error() -> UpdateError {
    UpdateError::unknown("the PostgreSQL origin did not finish the write in time: see pg_locks, or raise hard_timeout")
}

impl Store for PostgresOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async { self.write(update).await.map(drop) })
    }

    fn attach_store(&self, scope: &OriginScope) {
        self.attach(scope);
    }

    fn update_and_confirm(&self, update: Update) -> BoxFuture<'_, WriteResult> {
        Box::pin(self.write(update))
    }

    fn update_batch_len_max(&self) -> usize {
        if self.sql.upsert_many.is_some() { self.batch_len_max } else { 1 }
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(async { self.flush_and_confirm(updates).await.into_iter().map(|result| result.map(drop)).collect() })
    }

    fn flush_and_confirm(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<WriteResult>> {
        Box::pin(async move { self.flush(&updates).await })
    }

    fn reads_back(&self) -> bool {
        self.reads_back
    }

    fn fences(&self) -> bool {
        self.sql.fences()
    }
}
