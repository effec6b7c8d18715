//! What is left of a request's body once its answer is known.
//!
//! Many clients send a body right behind its head, in a packet of its own, and a refusal needs the head alone. What comes then stands where the
//! client's next request would: either somebody reads it, or the connection ends with the answer, which the listener says.

use std::time::Duration;

use http::{header, request::Parts};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use larder_core::ErrorKind;
use tokio::time::timeout;

use super::problem::ProblemKind;

/// The most bytes that are read for nothing. To send more of them takes a client longer than a new connection does.
const LEN_MAX: u64 = 64 << 10;

/// How long they are waited for, which keeps the answer waiting too: some round trips.
const TIME_MAX: Duration = Duration::from_millis(250);

/// Reads the rest of a request's body and drops it, if that is little and comes soon. `error_kind` says why the request was, if it was.
pub(super) async fn discard(parts: &Parts, body: Incoming, error_kind: Option<ProblemKind>) {
    if !body.is_end_stream() {
        // In a box, as requests mostly have no body, or have had it read.
        Box::pin(read_rest(parts, body, error_kind)).await;
    }
}

async fn read_rest(parts: &Parts, mut body: Incoming, error_kind: Option<ProblemKind>) {
    let is_short = body.size_hint().exact().is_some_and(|len| len <= LEN_MAX);
    // Who waits to be asked for the body need not send it.
    let is_in_transit = !parts.headers.contains_key(header::EXPECT);
    // Who sent it too slowly has had its time.
    let is_late = error_kind == Some(ErrorKind::TimedOut.into());
    if is_short && is_in_transit && !is_late {
        let read = async { while let Some(Ok(_)) = body.frame().await {} };
        // If it does not come, the listener sees that it has not.
        let _ = timeout(TIME_MAX, read).await;
    }
}
