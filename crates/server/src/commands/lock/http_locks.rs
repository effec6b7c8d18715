//! A lock service backed by a node's client HTTP API.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, StatusCode};
use larder::setup::SystemClock;
use larder_core::{
    Clock, Error, ErrorKind, LockService, Moment,
    lock::{Acquired, Grant, Hold, LockName, LockRequest, LockToken},
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::commands::{
    Exit, NodeUrl,
    client::{NodeClient, RESPONSE_TIMEOUT, lock_path, read_body, read_problem, wrong_port_advice},
};

/// The timeout for a renewal. Nodes normally respond in milliseconds, and a timeout must leave room for a retry.
const RENEWAL_TIME_MAX: Duration = Duration::from_secs(1);

/// The delay before retrying a node that temporarily cannot grant locks.
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// After this many tenths of the TTL without a renewal, the lock counts as lost. The remaining time is for terminating
/// the command.
const LOST_AFTER_TENTHS: u32 = 7;

/// How many tenths of the TTL a holder may rely on its lock. All holders use this margin.
const HELD_TENTHS: u32 = 9;

/// Acquires and renews a single lock through a node's HTTP API.
pub(super) struct HttpLocks {
    client: NodeClient,
    renewal_time_max: Duration,
    /// The time until which the lock is guaranteed to be held.
    held_until: Mutex<Moment>,
}

/// The response body of a successful acquisition.
#[derive(Deserialize)]
struct GrantResponse {
    token: String,
    fence: u64,
    ttl_ms: u64,
}

/// The response body of a successful renewal.
#[derive(Deserialize)]
struct RenewalResponse {
    ttl_ms: u64,
}

/// A node's response to a lock request.
enum LockResponse {
    Done(Bytes),
    /// Another client holds the lock, or this client has lost it.
    Conflict,
}

impl HttpLocks {
    pub(super) fn new(node: NodeUrl, ttl: Duration) -> Self {
        let renewal_time_max = RENEWAL_TIME_MAX.min(ttl / 3);
        Self { client: NodeClient::new(node), renewal_time_max, held_until: Mutex::new(Moment::default()) }
    }

    /// Returns the time until which no other client can acquire the lock, even if renewals fail.
    pub(super) fn held_until(&self) -> Moment {
        *self.held_until.lock()
    }

    /// Records a grant or renewal whose request was sent at `sent`. Returns a shortened TTL, so that the guard reports
    /// a loss while there is still time to stop the command.
    fn record_grant(&self, sent: Moment, ttl_ms: u64) -> Hold {
        let ttl = Duration::from_millis(ttl_ms);
        let mut held_until = self.held_until.lock();
        *held_until = (*held_until).max(sent + ttl * HELD_TENTHS / 10);
        Hold { sent, ttl: ttl * LOST_AFTER_TENTHS / HELD_TENTHS }
    }

    async fn acquire_with_retries(&self, request: LockRequest) -> Result<Acquired, Error> {
        let deadline = Instant::now() + request.wait();
        let mut has_answered = false;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let error = match self.acquire_once(&request, remaining).await {
                Ok(acquired) => return Ok(acquired),
                Err(error) => error,
            };
            // Fail immediately if the node has never been reachable.
            has_answered |= error.kind() != ErrorKind::OwnerUnreachable;
            let remaining = deadline.saturating_duration_since(Instant::now());
            if !has_answered || !is_retryable(error.kind()) || remaining < RETRY_BACKOFF {
                return Err(error);
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn acquire_once(&self, request: &LockRequest, wait: Duration) -> Result<Acquired, Error> {
        let (sent, path) = (SystemClock.now(), lock_path(request.name()));
        let body = json!({ "ttl_ms": millis(request.ttl()), "wait_ms": millis(wait) }).to_string();
        let LockResponse::Done(body) = self.send(Method::POST, &path, body, wait + RESPONSE_TIMEOUT).await? else {
            return Ok(Acquired::Held);
        };
        let GrantResponse { token, fence, ttl_ms } = parse(&body)?;
        let (token, hold) = (LockToken::new(token)?, self.record_grant(sent, ttl_ms));
        if SystemClock.now() < hold.sent + hold.ttl / 3 {
            return Ok(Acquired::Granted(Grant { token, fence, hold, note_before: Bytes::new() }));
        }
        // After a long wait, it is unknown when the TTL started. Renew to get a known start time.
        match self.renew(request.name(), &token).await {
            Ok(Some(hold)) => Ok(Acquired::Granted(Grant { token, fence, hold, note_before: Bytes::new() })),
            Ok(None) => Ok(Acquired::Held),
            Err(error) => {
                // If the release fails, the lock expires with its TTL.
                let _released = timeout(self.renewal_time_max, self.release(request.name(), &token)).await;
                Err(error)
            }
        }
    }

    async fn send(&self, method: Method, path: &str, body: String, time_max: Duration) -> Result<LockResponse, Error> {
        let unreachable = |message: &str| Error::new(ErrorKind::OwnerUnreachable, message.to_owned());
        let response = match timeout(time_max, self.client.send(method, path, body.into())).await {
            Ok(response) => response.map_err(|failure| match failure.exit() {
                Exit::Unreachable => unreachable(&failure.to_string()),
                _ => Error::new(ErrorKind::Invalid, failure.to_string()),
            })?,
            Err(_) => return Err(unreachable("the node did not answer in time: it may be overloaded or paused")),
        };
        let status = response.status();
        if status.is_success() {
            return read_body(response)
                .await
                .map(LockResponse::Done)
                .map_err(|failure| unreachable(&failure.to_string()));
        }
        let Some(problem) = read_problem(response).await else {
            let message = format!("unexpected response {status}: check that the address is that of a Larder node");
            return Err(Error::new(ErrorKind::Origin, message));
        };
        if status == StatusCode::CONFLICT {
            return Ok(LockResponse::Conflict);
        }
        let kind = match ErrorKind::from_slug(&problem.r#type) {
            // The node is reachable but the lock's owner is not, so do not report the node as unreachable.
            Some(ErrorKind::OwnerUnreachable) => ErrorKind::NoAuthority,
            Some(kind) => kind,
            None if problem.r#type == "unknown-path" => {
                return Err(Error::new(ErrorKind::Origin, wrong_port_advice("--node")));
            }
            None => ErrorKind::Origin,
        };
        Err(Error::new(kind, problem.into_message()))
    }
}

impl LockService for HttpLocks {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        Box::pin(self.acquire_with_retries(request))
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        Box::pin(async {
            let (sent, body) = (SystemClock.now(), json!({ "token": token.as_str() }).to_string());
            Ok(match self.send(Method::PUT, &lock_path(name), body, self.renewal_time_max).await? {
                LockResponse::Done(body) => Some(self.record_grant(sent, parse::<RenewalResponse>(&body)?.ttl_ms)),
                LockResponse::Conflict => None,
            })
        })
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async {
            let path = format!("{}?token={}", lock_path(name), token.as_str());
            let response = self.send(Method::DELETE, &path, String::new(), RESPONSE_TIMEOUT).await?;
            Ok(matches!(response, LockResponse::Done(_)))
        })
    }
}

fn is_retryable(kind: ErrorKind) -> bool {
    use ErrorKind as E;
    matches!(kind, E::Overloaded | E::OwnerUnreachable | E::NoAuthority | E::Draining | E::TimedOut)
}

fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Error> {
    let parse_error =
        |error| Error::new(ErrorKind::Origin, format!("the node does not answer as a Larder node does: {error}"));
    serde_json::from_slice(body).map_err(parse_error)
}

/// Converts to milliseconds, rounding up so that a very short wait does not become zero.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
