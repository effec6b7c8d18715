//! Maps errors to gRPC statuses for clients. This is the only place that assigns status codes to error kinds.
//!
//! Peer requests are not separate gRPC calls, so their errors are sent inside frames instead.

use std::{collections::HashMap, time::Duration};

use larder_core::{Error, ErrorKind};
use tonic::{
    Code, Status,
    metadata::{MetadataMap, MetadataValue},
};
use tonic_types::{ErrorDetails, StatusExt};

use crate::http::headers::{LOCK_HELD, LOCK_LOST, NOT_FOUND};

/// The `domain` in every `google.rpc.ErrorInfo` that Larder returns.
pub const DOMAIN: &str = "larder";

/// The trailer that carries the error type, for clients that do not parse `google.rpc.ErrorInfo`.
pub const ERROR: &str = "larder-error";

/// The `google.rpc.ErrorInfo` metadata key that holds the `Cache-Status` of a not-found error.
pub const CACHE_STATUS: &str = "cache_status";

/// The default retry delay for `UNAVAILABLE`. It is long enough for a full queue to drain or a view to settle, and
/// short enough that clients will wait.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Returns the gRPC status code for an error kind. A missing key has no error kind and is reported as
/// [`Code::NotFound`].
///
/// ```
/// use larder_core::ErrorKind;
/// use larder_peer::grpc::status;
///
/// assert_eq!(status::code(ErrorKind::Overloaded), tonic::Code::Unavailable);
/// ```
#[must_use]
pub const fn code(kind: ErrorKind) -> Code {
    use ErrorKind as E;
    match kind {
        E::Invalid => Code::InvalidArgument,
        E::Unauthenticated => Code::Unauthenticated,
        E::Forbidden => Code::PermissionDenied,
        E::UnknownGroup => Code::NotFound,
        // Reusing an idempotency key for a different write is invalid regardless of the key's state.
        E::IdempotencyKeyReused => Code::InvalidArgument,
        E::ReadOnly => Code::FailedPrecondition,
        // gRPC recommends `ABORTED` for a failed test-and-set: the client should read again and retry.
        E::VersionMismatch => Code::Aborted,
        // gRPC libraries use this code for oversized messages.
        E::TooLarge => Code::ResourceExhausted,
        E::Overloaded | E::OwnerUnreachable | E::NoAuthority | E::Draining => Code::Unavailable,
        // gRPC specifies that the operation may have completed despite this code.
        E::TimedOut | E::Indeterminate => Code::DeadlineExceeded,
        // Origin errors and unknown kinds come from upstream, so they are not internal errors of this node.
        E::Origin | _ => Code::Unknown,
    }
}

/// Converts an error to the status of a failed call.
#[expect(clippy::needless_pass_by_value, reason = "designed for use with map_err")]
pub(super) fn from_error(error: Error) -> Status {
    let code = code(error.kind());
    let default_retry_after = (code == Code::Unavailable).then_some(RETRY_AFTER);
    let info = error.is_refused().then(|| ("refused".to_owned(), "true".to_owned()));
    build_status(
        code,
        error.kind().slug(),
        error.message(),
        HashMap::from_iter(info),
        error.retry_after().or(default_retry_after),
    )
}

/// Returns the status for a missing key, with `cache_status` in its error details.
pub(super) fn not_found(cache_status: &str) -> Status {
    let info = HashMap::from([(CACHE_STATUS.to_owned(), cache_status.to_owned())]);
    build_status(Code::NotFound, NOT_FOUND, "there is no such key: check it, or put a value there", info, None)
}

/// The status codes and error types of the client errors that have no [`ErrorKind`].
pub const CLIENT_ONLY_ERRORS: [(Code, &str); 3] =
    // A held lock may be free on a retry, but retrying cannot restore a lost lock.
    [(Code::NotFound, NOT_FOUND), (Code::Aborted, LOCK_HELD), (Code::FailedPrecondition, LOCK_LOST)];

/// Returns the status for a lock that stayed held for the whole wait.
pub(super) fn lock_held() -> Status {
    let message = "the lock is held by another client: increase wait_ms, or try again later";
    build_status(Code::Aborted, LOCK_HELD, message, HashMap::new(), None)
}

/// Returns the status for a token that does not hold the lock.
pub(super) fn lock_lost() -> Status {
    let message =
        "the lock expired, was released, or was never held with this token: stop the protected work and reacquire it";
    build_status(Code::FailedPrecondition, LOCK_LOST, message, HashMap::new(), None)
}

fn build_status(
    code: Code,
    slug: &'static str,
    message: &str,
    info: HashMap<String, String>,
    retry_after: Option<Duration>,
) -> Status {
    let mut details = ErrorDetails::with_error_info(slug, DOMAIN, info);
    if retry_after.is_some() {
        details.set_retry_info(retry_after);
    }
    let mut metadata = MetadataMap::new();
    metadata.insert(ERROR, MetadataValue::from_static(slug));
    Status::with_error_details_and_metadata(code, message, details, metadata)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kinds_map_to_the_expected_codes() {
        let codes = ErrorKind::ALL.map(|kind| (kind.slug(), code(kind)));
        let expected = [
            ("bad-request", Code::InvalidArgument),
            ("unknown-group", Code::NotFound),
            ("read-only", Code::FailedPrecondition),
            ("version-mismatch", Code::Aborted),
            ("idempotency-key-reused", Code::InvalidArgument),
            ("too-large", Code::ResourceExhausted),
            ("origin-failed", Code::Unknown),
            ("overloaded", Code::Unavailable),
            ("owner-unreachable", Code::Unavailable),
            ("no-authority", Code::Unavailable),
            ("draining", Code::Unavailable),
            ("timed-out", Code::DeadlineExceeded),
            ("indeterminate", Code::DeadlineExceeded),
        ];
        assert_eq!(codes, expected);
    }

    #[test]
    fn status_carries_the_kind_message_and_retry_delay() {
        for kind in ErrorKind::ALL {
            let status = from_error(Error::new(kind, "it went wrong: größer"));
            assert_eq!((status.code(), status.message()), (code(kind), "it went wrong: größer"));
            assert_eq!(status.metadata().get(ERROR).unwrap(), kind.slug());
            let info = status.get_details_error_info().unwrap();
            assert_eq!((info.reason.as_str(), info.domain.as_str()), (kind.slug(), DOMAIN));
            let retries = status.get_details_retry_info().and_then(|info| info.retry_delay);
            assert_eq!(retries, (code(kind) == Code::Unavailable).then_some(RETRY_AFTER), "{kind:?}");
        }
        let later =
            from_error(Error::new(ErrorKind::Overloaded, "later").with_retry_after(Duration::from_millis(2_500)));
        let retries = later.get_details_retry_info().unwrap();
        assert_eq!(retries.retry_delay, Some(Duration::from_millis(2_500)));
    }

    #[test]
    fn not_found_includes_the_cache_status() {
        let status = not_found("larder; hit; detail=negative");
        assert_eq!(status.code(), Code::NotFound);
        assert_eq!(status.metadata().get(ERROR).unwrap(), "not-found");
        let info = status.get_details_error_info().unwrap();
        assert_eq!(info.reason, "not-found");
        assert_eq!(info.metadata[CACHE_STATUS], "larder; hit; detail=negative");
    }
}
