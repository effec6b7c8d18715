//! The HTTP status of each [`ErrorKind`], for the HTTP API and for a program's own axum handlers.
//!
//! This is in the core because only the crate that defines [`Error`](super::Error) may implement axum's trait for it.

use super::ErrorKind;

#[doc(hidden)]
impl ErrorKind {
    /// Returns the HTTP status, and its title as an RFC 9457 problem.
    #[must_use]
    pub const fn http_status_and_title(self) -> (u16, &'static str) {
        match self {
            Self::Invalid => (400, "The key, the group, a header or the body is malformed."),
            Self::Unauthenticated => (401, "The request has no token, or an unknown one."),
            Self::Forbidden => (403, "The token may not do this, or not in this group."),
            Self::UnknownGroup => (404, "There is no such group."),
            Self::ReadOnly => (405, "The group has an origin and is read-only."),
            Self::VersionMismatch => (412, "The condition of If-Match or If-None-Match does not hold."),
            Self::IdempotencyKeyReused => {
                (422, "The Idempotency-Key was already used for a different write to the key.")
            }
            Self::TooLarge => (413, "The key or the value is over its limit."),
            Self::Overloaded => (503, "Too many requests are pending."),
            Self::OwnerUnreachable => (503, "No node that may serve the key is reachable."),
            Self::NoAuthority => (503, "The node can't confirm that it owns the key."),
            Self::Draining => (503, "The node is leaving."),
            Self::TimedOut => (504, "The deadline passed."),
            Self::Indeterminate => (504, "A write was sent and its outcome is unknown."),
            Self::Origin => (502, "The origin failed, or can't be reached."),
        }
    }
}

/// Answers with the status that the HTTP API has for the error's kind, and an RFC 9457 problem that names only that
/// kind. The message is left out, because it may quote a loader. A middleware that logs it finds the error in the
/// response's extensions.
#[cfg(feature = "axum")]
impl axum_core::response::IntoResponse for super::Error {
    fn into_response(self) -> axum_core::response::Response {
        use http::{StatusCode, header};

        let (slug, (status, title)) = (self.kind().slug(), self.kind().http_status_and_title());
        // Slugs and titles have no characters that JSON escapes.
        let body = format!(r#"{{"type":"{slug}","title":"{title}","status":{status}}}"#);
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
        let headers = [(header::CONTENT_TYPE, "application/problem+json"), (header::CACHE_CONTROL, "no-store")];
        let mut response = (status, headers, body).into_response();
        if let Some(after) = self.retry_after() {
            // Round up to whole seconds, so that the client never retries too early.
            let seconds = after.as_secs().saturating_add((after.subsec_nanos() > 0).into());
            response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
        }
        response.extensions_mut().insert(self);
        response
    }
}
