//! Decides what a failed write means: whether it may have been applied, and whether it may succeed later.

use larder_core::UpdateError;
use tokio_postgres::{
    Error,
    error::{DbError, Severity, SqlState},
};

use super::{sqlstate, statement::SqlStatements};
use crate::root_cause;

/// Why the server rejected a write without applying it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RejectionCause {
    /// The key or value is invalid, so retrying won't help.
    InvalidWrite,
    /// The write may be valid once other rows have changed.
    OtherRows,
    /// Contention, a policy or the schema. This write may succeed later, and others may succeed now.
    Transient,
    /// The server currently accepts no writes.
    Server,
}

/// Returns the cause if the error proves that the write was rolled back or never sent. Returns `None` if the outcome is
/// unknown.
pub(super) fn rejection_cause(error: &Error) -> Option<RejectionCause> {
    let Some(detail) = error.as_db_error() else {
        // A serialization error occurs before anything is sent.
        return error.to_string().starts_with("error serializing parameter").then_some(RejectionCause::InvalidWrite);
    };
    let fault = || match detail.routine() {
        // A stale cached plan has the same SQLSTATE as an unsupported feature, and a missing privilege on the table the
        // same as a denied row.
        Some("RevalidateCachedQuery" | "aclcheck_error" | "aclcheck_error_col") => Some(RejectionCause::Server),
        // A missing partition has the SQLSTATE of a failed check.
        Some("ExecFindPartition") => Some(RejectionCause::Transient),
        _ => classify_sqlstate(detail.code().code()),
    };
    (detail.parsed_severity() == Some(Severity::Error)).then(fault).flatten()
}

/// Classifies an SQLSTATE. Returns `None` if the write's outcome is unknown.
fn classify_sqlstate(code: &str) -> Option<RejectionCause> {
    Some(match (code, code.get(..2)?) {
        // Statement completion unknown.
        ("40003", _) => return None,
        // A read-only server or an aborted transaction; a statement's name behind a pooler; authorization; resources.
        ("25006" | "25P02" | "42P05", _) | (_, "26" | "28" | "53") => RejectionCause::Server,
        // A cancelled query; an exhausted sequence; conflicts between transactions; locks.
        ("57014" | "2200H", _) | (_, "40" | "55") => RejectionCause::Transient,
        // The statement does not fit the schema or its privileges, as during a migration.
        (_, "0A" | "25" | "2B" | "2D" | "34" | "3D" | "3F" | "42") => RejectionCause::Transient,
        // NOT NULL and CHECK; a function's verdict; bad data; a view's check; size limits.
        ("23502" | "23514" | "P0001" | "P0004", _) | (_, "22" | "44" | "54") => RejectionCause::InvalidWrite,
        // Foreign keys, uniqueness and subqueries, also within a function.
        (_, "20" | "21" | "23" | "27" | "P0") => RejectionCause::OtherRows,
        // An outdated snapshot; the server's configuration.
        (_, "72" | "F0") => RejectionCause::Transient,
        // A function's verdict under a code of its own.
        _ if is_raised_by_function(code) => RejectionCause::InvalidWrite,
        _ => return None,
    })
}

/// Returns whether an SQLSTATE is outside the classes in which PostgreSQL itself reports anything but a function's
/// failure. Triggers raise such codes, as in `45000` or `U0001`.
pub(super) fn is_raised_by_function(code: &str) -> bool {
    const SERVER_CLASSES: [&str; 36] = [
        "03", "08", "0A", "0B", "0F", "0L", "0P", "0Z", "20", "21", "22", "23", "24", "25", "26", "27", "28", "2B",
        "2D", "34", "3B", "3D", "3F", "40", "42", "44", "53", "54", "55", "57", "58", "72", "F0", "HV", "P0", "XX",
    ];
    code.len() == 5 && code.bytes().all(|byte| byte.is_ascii_alphanumeric()) && !SERVER_CLASSES.contains(&&code[..2])
}

/// Returns whether a column that `upsert` does not name needs a value, as midway through a migration.
fn lacks_default(error: &DbError, sql: &SqlStatements) -> bool {
    let mut words =
        sql.upsert.as_deref().unwrap_or_default().split(|char: char| !char.is_alphanumeric() && char != '_');
    *error.code() == SqlState::NOT_NULL_VIOLATION
        && error.column().is_some_and(|column| !words.any(|word| word.eq_ignore_ascii_case(column)))
}

/// Converts a write's error for the caller. The server's message may contain sensitive data, so only the log gets it.
pub(super) fn to_update_error(error: &Error, sql: &SqlStatements) -> UpdateError {
    let describe = |what: &str| {
        let with_detail =
            |detail| larder_core::Error::origin(format!("the PostgreSQL origin {what} ({detail}): see its log"));
        let Some(error) = error.as_db_error() else { return with_detail(root_cause(error)) };
        let error = with_detail(format!("SQLSTATE {}", sqlstate(error))).with_reason(error.message());
        // A procedure may have committed before it failed.
        if sql.has_call() { error.withdrawing_key() } else { error }
    };
    match rejection_cause(error) {
        Some(RejectionCause::InvalidWrite) if !error.as_db_error().is_some_and(|error| lacks_default(error, sql)) => {
            UpdateError::Refused(describe("refused the change").into())
        }
        Some(RejectionCause::InvalidWrite | RejectionCause::OtherRows) => {
            UpdateError::premature(describe("refused the change"))
        }
        Some(RejectionCause::Transient | RejectionCause::Server) => {
            UpdateError::Unreached(describe("did not accept the change").into())
        }
        None => UpdateError::Unknown(describe("failed in the middle of a change").into()),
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
            ("42P01", Some(RejectionCause::Transient)),
            ("23503", Some(RejectionCause::OtherRows)),
            ("23505", Some(RejectionCause::OtherRows)),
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
            ("45000", Some(RejectionCause::InvalidWrite)),
            ("U0001", Some(RejectionCause::InvalidWrite)),
            ("08006", None),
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
