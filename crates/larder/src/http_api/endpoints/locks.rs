//! The `/v1/locks/{name}` endpoints, for clients that hold locks over HTTP.
//!
//! The endpoints are stateless: the token alone renews or releases a lock, through any node. They must therefore detect
//! a client that disconnects while waiting, because a lock granted to it would never be released.

use std::{collections::HashSet, future::Future, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use http::request::Parts;
use larder_core::{
    Error, ErrorKind, Locks, Node,
    lock::{DEFAULT_TTL, DEFAULT_WAIT, HeldLock, LockName, LockRequest, LockToken},
};
use larder_peer::http::headers;
use larder_peer::security::Caller;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use crate::{
    clock::millis,
    http_api::{
        Response,
        api::no_content,
        body::{Body, BodyLimit, RequestBody, UploadLimiter},
        client_eof::ClientEof,
        json::{Millis, json, json_response, parse},
        problem::{Problem, ProblemKind},
        route,
    },
};

/// The maximum request body size, ample for a token and a few fields.
const REQUEST_LEN_MAX: usize = 4 * 1024;

/// The maximum number of locks in a listing, which is meant for humans.
const HELD_SHOWN_MAX: usize = 1_000;

/// Handles requests to acquire, renew and release locks.
pub(crate) struct LockApi {
    pub(crate) locks: Locks,
    pub(crate) draining: watch::Receiver<bool>,
}

/// The JSON body of a request to acquire a lock.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AcquireRequest {
    ttl_ms: Option<Millis>,
    wait_ms: Option<Millis>,
}

/// The JSON body of a request to renew a lock.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RenewRequest {
    token: String,
}

impl LockApi {
    /// Acquires a lock, waiting up to `wait_ms` if it is held.
    pub(crate) async fn acquire(
        &self,
        uploads: &UploadLimiter,
        name: &str,
        parts: &Parts,
        body: &mut impl RequestBody,
    ) -> Result<Response, Problem> {
        let (name, deadline) = parse_name_and_deadline(name, parts)?;
        let AcquireRequest { ttl_ms, wait_ms } =
            read_json(uploads, body, deadline, r#"{"ttl_ms":10000,"wait_ms":5000}"#).await?;
        let (ttl, wait) = (ttl_ms.map_or(DEFAULT_TTL, |ttl| ttl.0), wait_ms.map_or(DEFAULT_WAIT, |wait| wait.0));
        let request = LockRequest::new(name, ttl, wait)?;
        // An explicit timeout bounds the whole request. The default timeout is extended by the wait.
        let is_bounded = parts.headers.contains_key(headers::TIMEOUT_MS);
        let deadline = if is_bounded { deadline } else { deadline + wait };
        // Ignore EOF if the request does not wait, since the client may have half-closed and still be reading.
        let client_eof = parts.extensions.get::<ClientEof>().filter(|_| wait > Duration::ZERO).cloned();
        let mut draining = self.draining.clone();
        let acquired = tokio::select! {
            // Check for a disconnect first, so that a departed client is never granted the lock.
            biased;
            () = wait_for_eof(client_eof) => Err(Error::new(ErrorKind::TimedOut, "the client disconnected: keep the connection open while waiting")),
            acquired = with_deadline(deadline, self.locks.take_for_another(request)) => acquired,
            // This fails if the node was dropped, which ends the wait too.
            _ = draining.wait_for(|draining| *draining) => {
                Err(Error::new(ErrorKind::Draining, "the node is leaving: ask another one for the lock"))
            }
        };
        let Some(delivery) = acquired? else {
            let detail =
                "Another client held the lock for the whole wait: wait longer with wait_ms, or try again later.";
            return Err(Problem::new(ProblemKind::LockHeld, detail));
        };
        let grant = delivery.grant();
        let response = json!({ "token": grant.token.as_str(), "fence": grant.fence, "ttl_ms": millis(grant.hold.ttl) });
        Ok(json_response(Body::granted(response.to_string().into_bytes(), delivery)))
    }

    /// Restarts a lock's TTL.
    pub(crate) async fn renew(
        &self,
        uploads: &UploadLimiter,
        name: &str,
        parts: &Parts,
        body: &mut impl RequestBody,
    ) -> Result<Response, Problem> {
        let (name, deadline) = parse_name_and_deadline(name, parts)?;
        let RenewRequest { token } = read_json(uploads, body, deadline, r#"{"token":"…"}"#).await?;
        let token = parse_token(token)?;
        match with_deadline(deadline, self.locks.service().renew(&name, &token)).await? {
            Some(hold) => Ok(json(&json!({ "ttl_ms": millis(hold.ttl) }))),
            None => Err(lock_lost()),
        }
    }

    /// Releases the lock held by the token in `query`.
    pub(crate) async fn release(&self, name: &str, query: &str, parts: &Parts) -> Result<Response, Problem> {
        let (name, deadline) = parse_name_and_deadline(name, parts)?;
        let missing = || Problem::bad_request("Pass the lock's token: DELETE /v1/locks/NAME?token=TOKEN.");
        let token = query.strip_prefix("token=").filter(|token| !token.contains('&')).ok_or_else(missing)?;
        let token = String::from_utf8(route::decode(token)?.into_owned()).map_err(|_| lock_lost())?;
        let token = parse_token(token)?;
        match with_deadline(deadline, self.locks.service().release(&name, &token)).await? {
            true => Ok(no_content(None)),
            false => Err(lock_lost()),
        }
    }

    /// Builds the response to `GET /v1/locks`.
    pub(crate) fn list(&self, node: &Node, caller: &Caller) -> Value {
        // Start with the locks that this node manages, which include waiter counts. Then add any others acquired
        // through this node.
        let mut held = node.kept_locks();
        let managed: HashSet<(LockName, u64)> = held.iter().map(|lock| (lock.name.clone(), lock.fence)).collect();
        held.extend(self.locks.held().into_iter().filter(|lock| !managed.contains(&(lock.name.clone(), lock.fence))));
        held.retain(|lock| caller.covers_lock(lock.name.as_bytes()));
        held.sort_by(|one, other| (&one.name, one.fence).cmp(&(&other.name, other.fence)));
        let shown: Vec<Value> = held.iter().take(HELD_SHOWN_MAX).map(lock_json).collect();
        json!({ "locks": shown, "more": held.len() - shown.len() })
    }
}

/// Converts a lock to JSON. Omits the token, which would let any reader release the lock.
fn lock_json(lock: &HeldLock) -> Value {
    let HeldLock { name, holder, fence, ttl_left, waiters } = lock;
    // Like keys, names that are not UTF-8 are Base64-encoded.
    let (name, name_b64) = match str::from_utf8(name.as_bytes()) {
        Ok(name) => (Some(name), None),
        Err(_) => (None, Some(STANDARD.encode(name.as_bytes()))),
    };
    json!({
        "name": name,
        "name_b64": name_b64,
        "node": **holder,
        "fence": fence,
        "ttl_left_ms": millis(*ttl_left),
        "waiters": waiters,
    })
}

async fn wait_for_eof(client_eof: Option<ClientEof>) {
    match client_eof {
        Some(client_eof) => client_eof.wait().await,
        None => std::future::pending().await,
    }
}

async fn with_deadline<T>(deadline: Instant, future: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let message = "there was no answer by the deadline: allow more time with Larder-Timeout-Ms, or try again later";
    timeout_at(deadline, future).await.unwrap_or_else(|_| Err(Error::new(ErrorKind::TimedOut, message)))
}

/// Extracts the lock name and the deadline from a request.
fn parse_name_and_deadline(name: &str, parts: &Parts) -> Result<(LockName, Instant), Problem> {
    let name = LockName::new(route::decode(name)?.into_owned())?;
    Ok((name, Instant::now() + headers::timeout(&parts.headers)?))
}

/// Reads and parses a request's JSON body.
async fn read_json<T: DeserializeOwned>(
    uploads: &UploadLimiter,
    body: &mut impl RequestBody,
    deadline: Instant,
    example: &str,
) -> Result<T, Problem> {
    let body = uploads.read(body, BodyLimit::Fixed(REQUEST_LEN_MAX), deadline, async |body| Ok(body)).await?;
    parse(&body, example)
}

/// Parses a token. A malformed token is reported as a lost lock, just like an unknown one.
fn parse_token(token: String) -> Result<LockToken, Problem> {
    if token.is_empty() {
        return Err(Problem::bad_request("The token is empty: give the one that came with the lock."));
    }
    LockToken::new(token).map_err(|_| lock_lost())
}

fn lock_lost() -> Problem {
    let detail = "The lock expired, was released, or was never held with this token: stop the protected work and acquire it again.";
    Problem::new(ProblemKind::LockLost, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_milliseconds_may_be_written_as_a_float() {
        let parse = |text| serde_json::from_str(text).ok().map(|Millis(time)| time.as_millis());
        assert_eq!(["438", "438.0", "438.5", "-1"].map(parse), [Some(438), Some(438), None, None]);
    }

    #[test]
    fn malformed_lock_request_is_rejected() {
        for body in
            ["", "[]", "[1,2]", "{", r#"{"ttl":1}"#, r#"{"ttl_ms":-1}"#, r#"{"ttl_ms":1.5}"#, r#"{"wait_ms":"5s"}"#]
        {
            assert!(parse::<AcquireRequest>(body.as_bytes(), "…").is_err(), "{body}");
        }
        for body in ["{}", r#" {"ttl_ms":100}"#, r#"{"wait_ms":0,"ttl_ms":60000}"#] {
            assert!(parse::<AcquireRequest>(body.as_bytes(), "…").is_ok(), "{body}");
        }
        for body in ["", "{}", r#"{"token":1}"#, r#"{"token":"a","fence":1}"#] {
            assert!(parse::<RenewRequest>(body.as_bytes(), "…").is_err(), "{body}");
        }
    }

    #[test]
    fn malformed_token_is_reported_as_a_lost_lock() {
        assert_eq!(parse_token("a b".into()).unwrap_err().kind(), ProblemKind::LockLost);
        assert_eq!(parse_token(String::new()).unwrap_err().kind(), ErrorKind::Invalid.into());
        assert!(parse_token("abc-1".into()).is_ok());
    }
}
