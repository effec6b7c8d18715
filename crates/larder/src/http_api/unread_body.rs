//! Discards request bodies that the handler did not read.
//!
//! A request can be rejected from its headers alone, while its body is still in transit. That body must be consumed
//! before the next request can be read. Otherwise the listener has to respond with `Connection: close`.

use std::time::Duration;

use http::{Request, Version, header, request::Parts};
use http_body_util::BodyExt;
use larder_core::ErrorKind;
use tokio::time::timeout;

use super::{
    Response,
    body::RequestBody,
    problem::{Problem, ProblemKind},
};

/// The largest body worth discarding. Beyond this, reconnecting is faster for the client than sending the rest.
const LEN_MAX: u64 = 64 << 10;

/// How long to wait for the body: a few round trips, since this delays the response.
const TIME_MAX: Duration = Duration::from_millis(250);

/// How long the body of an HTTP/2 request is still accepted after the response. Dropping it resets the stream, and curl
/// then reports that instead of the response.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);

/// Reads and discards the rest of a body if it is small and arrives promptly. `error_kind` is the request's error, if
/// any.
pub async fn discard(parts: &Parts, body: impl RequestBody, error_kind: Option<ProblemKind>) {
    if !body.is_end_stream() {
        // Boxed to keep the future small, since most requests have no unread body.
        Box::pin(read_rest(parts, body, error_kind)).await;
    }
}

/// Answers `request` with `problem`, without handling it.
pub async fn refuse(request: Request<impl RequestBody>, problem: Problem) -> Response {
    let (parts, body) = request.into_parts();
    discard(&parts, body, Some(problem.kind())).await;
    problem.into()
}

async fn read_rest(parts: &Parts, mut body: impl RequestBody, error_kind: Option<ProblemKind>) {
    let is_short = body.size_hint().exact().is_some_and(|len| len <= LEN_MAX);
    // A client that sent `Expect` waits for permission, so it does not need to send the body.
    let is_in_transit = !parts.headers.contains_key(header::EXPECT);
    // Do not wait again for a body that has already timed out.
    let is_late = error_kind == Some(ErrorKind::TimedOut.into());
    let read = async move { while let Some(Ok(_)) = body.frame().await {} };
    if parts.version == Version::HTTP_2 && !is_short {
        tokio::spawn(timeout(LINGER_TIME_MAX, read));
    } else if is_short && is_in_transit && !is_late {
        // On timeout, the listener sees the incomplete body and closes the connection.
        let _ = timeout(TIME_MAX, read).await;
    }
}
