//! Locks backed by Consul sessions.
//!
//! A lock is the key `{service}/locks/{name}`, held by a session. The fence is the key's `ModifyIndex` from the
//! transaction that locked it. Unlike `LockIndex`, that index keeps increasing after the key is deleted. Waiters use
//! blocking queries until the key is free, then race to lock it. Once Consul has lost data, an offset is added to the
//! fence (`../fences.rs`).
//!
//! Lock names are escaped to letters, digits, `-` and `_`, because Consul 1.21.5 restricts the characters in KV
//! requests. The [previous release](previous_release) needs a second key, which is used only in transactions, where
//! Consul accepts any key.
//!
//! The note for the next holder is stored under `{service}/locks/note/{name}/`. It belongs to a separate per-node
//! session, so it expires automatically. A new holder reads the note and replaces it with its own.
//!
//! # Session guarantees
//!
//! - A session's TTL is at least 10 s by default. Consul never expires a session early, but may take twice the TTL. A
//!   new leader restarts all TTLs.
//! - A session can also be destroyed by an operator, or along with its machine. Consul then blocks the key for the
//!   session's *lock-delay*. Larder sets that delay to the TTL, so the old holder's lock expires locally before another
//!   client can acquire it. A released lock is free immediately.
//! - Consul checks the lock-delay before it appends a request to its log. A request for a held key can therefore pass
//!   the check, follow the session's end in the log, and succeed at once. So Larder tries only keys that it has just
//!   seen free.
//! - By default, Consul destroys a session when its agent appears to be down. Larder's sessions have no health checks,
//!   so a false alarm cannot free a lock that a live process holds.
//!
//! A deposed leader may still acknowledge a renewal, but only for a few seconds, which the doubled TTL covers. A
//! `consistent` read after each renewal confirms that the session still holds the key.

mod names;
mod offset;
mod previous_release;

use std::{iter, pin::pin, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::StatusCode;
use larder_core::{
    Clock, Error, ErrorKind, LockService, Moment,
    lock::{Acquired, Grant, Hold, LOCK_TTL_MAX, LockName, LockRequest, LockToken},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};

use self::names::{escape_name, is_session_id, parse_session_id};
use super::{
    Acquisitions, Backoffs, Cleanups, LockDriver, REQUEST_TIME_MAX, WaitLimit,
    fences::{FenceRollback, OffsetPoller, RisingFences, fence_for},
    keep_alive::renew_until_expired,
    refused_error, unavailable_error,
};
use crate::{
    consul::{
        ConsulConfig, ConsulScope,
        client::{ConsulClient, ConsulResponse},
    },
    registry::RegistryError,
};

/// The default of Consul's `session_ttl_min` setting, the shortest session TTL it accepts.
pub const SESSION_TTL_MIN: Duration = Duration::from_secs(10);

/// The maximum number of concurrent acquisitions per node. Each waiter uses one connection, and an agent accepts 200
/// per address.
const ACQUISITIONS_MAX: usize = 128;

/// How long a blocking query waits.
const QUERY_TIME_MAX: Duration = Duration::from_secs(30);

/// The retry interval when a blocking query cannot detect the release: during a lock-delay, or while only the second
/// key is held.
const DELAYED_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long one session is used for new notes. Each note lives at least this long, after which it is out of date
/// anyway.
const NOTE_SESSION_REUSE_TIME: Duration = Duration::from_secs(60);

/// The backend's name in error messages.
const CONSUL: &str = "Consul";

/// Locks backed by Consul. Waiters are served in no particular order, and fences follow Consul's index.
///
/// TTLs below Consul's minimum (10 s by default) are raised to it; the [`Hold`] reports the granted TTL. An abandoned
/// lock becomes free after one to two TTLs, plus a lock-delay of one more TTL.
///
/// ```no_run
/// use larder_cluster::{ConsulConfig, locks::{CONSUL_SESSION_TTL_MIN, ConsulLocks}};
/// use larder_core::Locks;
/// # #[derive(Clone, Copy)] struct Clock;
/// # impl larder_core::Clock for Clock {
/// #     fn now(&self) -> larder_core::Moment { larder_core::Moment::default() }
/// #     fn wall_ms(&self) -> u64 { 0 }
/// # }
/// # async fn work(clock: Clock) -> Result<(), larder_core::Error> {
/// let config = ConsulConfig::new("http://127.0.0.1:8500");
/// let locks = Locks::new(ConsulLocks::new(config, CONSUL_SESSION_TTL_MIN, clock, 42)?, clock);
/// let guard = locks.lock("nightly-job").acquire().await?;
/// println!("the fence is {}", guard.fence());
/// # Ok(()) }
/// ```
pub struct ConsulLocks {
    consul: Arc<ConsulLockDriver>,
    acquisitions: Acquisitions,
    poller: OffsetPoller,
}

impl ConsulLocks {
    /// Creates a lock service without waiting for Consul. Keys are prefixed with the configured service name, and
    /// `lease_ttl` is ignored.
    ///
    /// `session_ttl_min` is the shortest session TTL that Consul accepts. `clock` measures lock validity and `seed`
    /// seeds the retry jitter.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if the URL is invalid, a TLS file cannot be read, or `session_ttl_min` exceeds 60
    /// s.
    pub fn new(config: ConsulConfig, session_ttl_min: Duration, clock: impl Clock, seed: u64) -> Result<Self, Error> {
        Self::in_scope(config, ConsulScope::default(), session_ttl_min, clock, seed)
    }

    /// Like [`new`](Self::new), but in a specific datacenter, partition or namespace.
    ///
    /// # Errors
    ///
    /// Same as [`new`](Self::new).
    pub fn in_scope(
        config: ConsulConfig,
        scope: ConsulScope,
        session_ttl_min: Duration,
        clock: impl Clock,
        seed: u64,
    ) -> Result<Self, Error> {
        if session_ttl_min > LOCK_TTL_MAX {
            let message = "Consul's minimum session ttl exceeds the maximum lock ttl: use 60 s or less";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let consul = ConsulLockDriver {
            client: ConsulClient::new(&config, &scope, REQUEST_TIME_MAX)?,
            scope,
            prefix: config.service + "/locks/",
            session_ttl_min,
            clock: Arc::new(clock),
            backoffs: Backoffs { seed: seed.into() },
            fences: RisingFences::default(),
            note_session: Mutex::default(),
        };
        let consul = Arc::new(consul);
        let poller = OffsetPoller::default();
        poller.ensure_started(&consul);
        Ok(Self { consul, acquisitions: Acquisitions::new(ACQUISITIONS_MAX), poller })
    }

    /// Follows the latest loss of data in Consul that this node has noticed. Fences keep rising, but locks may be lost.
    #[must_use]
    pub fn rollbacks(&self) -> watch::Receiver<Option<FenceRollback>> {
        self.consul.fences.rollback.subscribe()
    }

    /// Follows why the last periodic read of Consul failed, if it did.
    #[doc(hidden)]
    #[must_use]
    pub fn read_failure(&self) -> watch::Receiver<Option<String>> {
        self.consul.fences.read_failure.subscribe()
    }

    /// Changes to the token of `config`, and reads its TLS files again.
    ///
    /// # Errors
    ///
    /// Fails, and keeps the present ones, if they are unusable.
    pub fn set_credentials(&self, config: &ConsulConfig) -> Result<(), Error> {
        self.consul.client.set_credentials(config)
    }
}

impl LockService for ConsulLocks {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        self.poller.ensure_started(&self.consul);
        self.acquisitions.acquire(self.consul.clone(), request)
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        Box::pin(async {
            let Some(session) = parse_session_id(token) else { return Ok(None) };
            self.consul.renew(&self.consul.keys(name), session).await.map_err(to_lock_error)
        })
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(self.consul.release(name, token))
    }
}

/// Implements the lock operations with Consul's session and KV APIs.
struct ConsulLockDriver {
    client: ConsulClient,
    scope: ConsulScope,
    /// The prefix of all lock keys.
    prefix: String,
    session_ttl_min: Duration,
    clock: Arc<dyn Clock>,
    backoffs: Backoffs,
    fences: RisingFences,
    /// The ID and creation time of the session that holds this node's notes.
    note_session: Mutex<Option<(String, Moment)>>,
}

/// The Consul keys that represent one lock.
struct LockKeys {
    key: String,
    /// See [`previous_release`].
    second: Option<String>,
}

impl LockKeys {
    fn all(&self) -> impl Iterator<Item = &str> {
        iter::once(&*self.key).chain(self.second.as_deref())
    }
}

/// The outcome of an attempt to lock a key.
enum ConsulAttempt {
    /// This session acquired the key at the given index.
    Granted(u64),
    /// Another session held the key.
    HeldByOther,
    /// The key is in its lock-delay, or only the second key is held.
    Delayed,
    /// This session no longer exists.
    SessionLost,
}

impl LockDriver for ConsulLockDriver {
    async fn acquire(
        self: &Arc<Self>,
        request: &LockRequest,
        wait_limit: &mut WaitLimit<'_>,
        cleanups: &Cleanups,
    ) -> Result<Acquired, Error> {
        let keys = self.keys(request.name());
        let ttl = request.ttl().max(self.session_ttl_min);
        loop {
            let sent = self.clock.now();
            let floor = self.fences.highest();
            let (session, read) = tokio::join!(self.create_session(ttl, ttl), self.read_key(&keys.key, "consistent"));
            let session = session.map_err(to_lock_error)?;
            let attempt = match read {
                Ok((entry, _)) => {
                    let is_held = entry.is_some_and(|entry| entry.session.is_some());
                    self.wait_for_lock(&keys, &session, ttl, is_held, wait_limit).await
                }
                Err(failure) => Err(failure),
            };
            let granted = match attempt {
                Ok(ConsulAttempt::Granted(index)) => {
                    self.build_grant(&keys, &session, index, floor, Hold { sent, ttl }).await
                }
                Ok(ConsulAttempt::SessionLost) => Ok(None),
                Ok(ConsulAttempt::HeldByOther | ConsulAttempt::Delayed) => {
                    self.destroy_session(&session).await;
                    return Ok(Acquired::Held);
                }
                Err(failure) => Err(failure),
            };
            match granted {
                Ok(Some(grant)) => {
                    let note_before = self.swap_note(request).await;
                    return Ok(Acquired::Granted(Grant { note_before, ..grant }));
                }
                // The session expired during a Consul outage. Retry with a new one.
                Ok(None) if !wait_limit.is_reached() => {}
                Ok(None) => return Err(unavailable_error(CONSUL, "the session expired while waiting for the lock")),
                Err(error) => {
                    // The lock request may have succeeded, so undo it.
                    let (this, name) = (self.clone(), request.name().clone());
                    let undo = move || this.clone().undo_acquisition(name.clone(), session.clone());
                    cleanups.run(ttl, undo).await;
                    return Err(to_lock_error(error));
                }
            }
        }
    }

    async fn release(&self, name: &LockName, token: &LockToken) -> Result<bool, Error> {
        let Some(session) = parse_session_id(token) else { return Ok(false) };
        let keys = self.keys(name);
        let was_held = self.unlock(&keys, session).await.map_err(to_lock_error)?;
        if was_held {
            self.destroy_session(session).await;
        }
        Ok(was_held)
    }
}

/// A session in a Consul API response.
#[derive(Deserialize)]
struct SessionInfo {
    #[serde(rename = "ID", default)]
    id: String,
    #[serde(rename = "TTL", default)]
    ttl: String,
}

/// A key in a Consul API response.
#[derive(Deserialize)]
struct KvEntry {
    #[serde(rename = "Session", default)]
    session: Option<String>,
    /// In base64.
    #[serde(rename = "Value", default)]
    value: Option<String>,
    #[serde(rename = "ModifyIndex", default)]
    modify_index: u64,
}

impl ConsulLockDriver {
    /// Creates a session and returns its ID.
    async fn create_session(&self, ttl: Duration, lock_delay: Duration) -> Result<String, RegistryError> {
        let [ttl, lock_delay] = [ttl, lock_delay].map(|time| format!("{}ms", time.as_millis()));
        let body = json!({
            "Name": "Larder lock",
            "TTL": ttl,
            "LockDelay": lock_delay,
            // Delete the key with the session, so that locks leave no garbage.
            "Behavior": "delete",
            "Checks": [],
            "NodeChecks": [],
            "ServiceChecks": [],
        });
        let response = self.client.put("/v1/session/create", Some(body)).await?.error_for_status()?;
        let session = Some(parse_response::<SessionInfo>(&response)?.id).filter(|id| is_session_id(id));
        session.ok_or_else(|| RegistryError::Unavailable("Consul returned an invalid session ID".to_owned()))
    }

    /// Unlocks first, because a lock whose session is destroyed stays unavailable for its lock-delay.
    async fn undo_acquisition(self: Arc<Self>, name: LockName, session: String) -> Result<(), Error> {
        self.unlock(&self.keys(&name), &session).await.map_err(to_lock_error)?;
        self.destroy_session(&session).await;
        Ok(())
    }

    /// Destroys a session. Best effort: otherwise it expires on its own.
    async fn destroy_session(&self, session: &str) {
        let _ended = self.client.put(&format!("/v1/session/destroy/{session}"), None).await;
    }

    /// Tries to lock the keys until it succeeds or the wait limit is reached. Errors after the first attempt are
    /// retried, so that a Consul leader election does not fail all waiters.
    async fn wait_for_lock(
        &self,
        keys: &LockKeys,
        session: &str,
        ttl: Duration,
        is_held: bool,
        wait_limit: &mut WaitLimit<'_>,
    ) -> Result<ConsulAttempt, RegistryError> {
        let mut attempt = Ok(if is_held { ConsulAttempt::HeldByOther } else { self.try_lock(keys, session).await? });
        let renew = || async { self.renew_session(session).await.ok().map(|ttl| ttl.is_some()) };
        let mut keep_alive = pin!(renew_until_expired(ttl, renew));
        let mut backoff = self.backoffs.create();
        while !matches!(attempt, Ok(ConsulAttempt::Granted(_) | ConsulAttempt::SessionLost)) && !wait_limit.is_reached()
        {
            let retry_is_due = async {
                match attempt {
                    // The attempt may have succeeded. Repeating it is safe, because a session can lock its own keys.
                    Err(_) => sleep(backoff.next()).await,
                    Ok(ConsulAttempt::Delayed) => sleep(DELAYED_RETRY_INTERVAL).await,
                    Ok(_) => {}
                }
                while let Err(_unavailable) = self.wait_until_free(&keys.key, session).await {
                    sleep(backoff.next()).await;
                }
            };
            tokio::select! {
                () = retry_is_due => {}
                () = &mut keep_alive => return Ok(ConsulAttempt::SessionLost),
                () = wait_limit.reached() => break,
            }
            attempt = self.try_lock(keys, session).await;
        }
        attempt
    }

    /// Locks all keys atomically, unless another session holds any of them.
    async fn try_lock(&self, keys: &LockKeys, session: &str) -> Result<ConsulAttempt, RegistryError> {
        let response = self.transact(keys.all().map(|key| self.operation("lock", key, Some((session, ""))))).await?;
        if response.status == StatusCode::CONFLICT {
            let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
            let mut refused = body["Errors"].as_array().into_iter().flatten();
            return Ok(if response.is_error_containing("invalid session") {
                ConsulAttempt::SessionLost
            } else if response.is_error_containing("lock delay") || refused.all(|operation| operation["OpIndex"] == 1) {
                ConsulAttempt::Delayed
            } else {
                ConsulAttempt::HeldByOther
            });
        }
        let response: Value = parse_response(&response.error_for_status()?)?;
        let index = response["Results"][0]["KV"]["ModifyIndex"].as_u64();
        index
            .map(ConsulAttempt::Granted)
            .ok_or_else(|| RegistryError::Unavailable("Consul returned no index for the lock key".to_owned()))
    }

    /// Releases the lock and deletes its keys if this session holds it. Returns whether it did. The second key may be
    /// missing, because a later version's node does not lock it.
    async fn unlock(&self, keys: &LockKeys, session: &str) -> Result<bool, RegistryError> {
        // Use one transaction, or another client could lock the key just before the delete.
        let unlock = self.operation("unlock", &keys.key, Some((session, "")));
        let deletes = keys.all().map(|key| self.operation("delete", key, None));
        let response = self.transact(iter::once(unlock).chain(deletes)).await?;
        if response.status == StatusCode::CONFLICT {
            return Ok(false);
        }
        response.error_for_status().map(|_| true)
    }

    /// Builds one KV operation of a transaction. `held` is a session ID and a base64-encoded value.
    fn operation(&self, verb: &str, key: &str, held: Option<(&str, &str)>) -> Value {
        let mut operation = json!({ "Verb": verb, "Key": key });
        if let Some((session, value)) = held {
            (operation["Session"], operation["Value"]) = (session.into(), value.into());
        }
        // Transactions take the namespace and partition per operation, not per request.
        for (name, value) in [("Namespace", &self.scope.namespace), ("Partition", &self.scope.partition)] {
            if let Some(value) = value {
                operation[name] = value.as_str().into();
            }
        }
        json!({ "KV": operation })
    }

    async fn transact(&self, operations: impl Iterator<Item = Value>) -> Result<ConsulResponse, RegistryError> {
        self.client.put("/v1/txn?consistent", Some(operations.collect())).await
    }

    /// Waits until no other session holds `key`. `session` itself may hold it, if a timed-out attempt arrived late.
    async fn wait_until_free(&self, key: &str, session: &str) -> Result<(), RegistryError> {
        let mut query = "consistent".to_owned();
        loop {
            let (entry, index) = self.read_key(key, &query).await?;
            if entry.and_then(|entry| entry.session).is_none_or(|holder| holder == session) {
                return Ok(());
            }
            // A query with index 0 would not block.
            query = format!("index={}&wait={}s", index.max(1), QUERY_TIME_MAX.as_secs());
        }
    }

    /// Reads a key. Returns its entry, if any, and the Consul index of the read.
    async fn read_key(&self, key: &str, query: &str) -> Result<(Option<KvEntry>, u64), RegistryError> {
        let path = format!("/v1/kv/{key}?{query}");
        let response = if query.contains("wait=") {
            self.client.get_blocking(&path, QUERY_TIME_MAX).await?
        } else {
            self.client.get(&path).await?
        };
        if response.status == StatusCode::NOT_FOUND {
            return Ok((None, response.index));
        }
        let response = response.error_for_status()?;
        Ok((Some(parse_response(&response)?), response.index))
    }

    /// Builds the grant for a locked key. If a tenth of the TTL or more has passed, renews the session first so that
    /// the hold starts fresh. Returns `None` if the lock was lost.
    async fn build_grant(
        &self,
        keys: &LockKeys,
        session: &str,
        index: u64,
        floor: u64,
        first: Hold,
    ) -> Result<Option<Grant>, RegistryError> {
        let fence = fence_for(self, index, floor).await?;
        let is_fresh = self.clock.now().since(first.sent) < first.ttl / 10;
        let hold = if is_fresh { Some(first) } else { self.renew(keys, session).await? };
        let Some(hold) = hold else { return Ok(None) };
        let token = LockToken::new(session).map_err(|error| RegistryError::Unavailable(error.message().to_owned()))?;
        Ok(Some(Grant { token, fence, hold, note_before: Bytes::new() }))
    }

    /// Renews a session and verifies that it still holds the lock. Returns `None` if it does not.
    async fn renew(&self, keys: &LockKeys, session: &str) -> Result<Option<Hold>, RegistryError> {
        let sent = self.clock.now();
        let Some(ttl) = self.renew_session(session).await? else { return Ok(None) };
        let (entry, _) = self.read_key(&keys.key, "consistent").await?;
        let is_held = entry.is_some_and(|entry| entry.session.as_deref() == Some(session));
        Ok(is_held.then_some(Hold { sent, ttl }))
    }

    /// Renews a session and returns its TTL, or `None` if it no longer exists.
    async fn renew_session(&self, session: &str) -> Result<Option<Duration>, RegistryError> {
        let response = self.client.put(&format!("/v1/session/renew/{session}"), None).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let ttl = parse_response::<SessionInfo>(&response.error_for_status()?)?.ttl;
        let millis = ttl.strip_suffix("ms").and_then(|millis| millis.parse().ok());
        let unknown =
            || RegistryError::Unavailable(format!("a session in Consul has the ttl {ttl:?}: it is not Larder's"));
        millis.map(|millis| Some(Duration::from_millis(millis))).ok_or_else(unknown)
    }

    /// Stores the request's note and returns the previous holder's. Best effort: an error yields an empty note instead
    /// of failing the acquisition.
    async fn swap_note(&self, request: &LockRequest) -> Bytes {
        if request.note().is_empty() {
            return Bytes::new();
        }
        self.try_swap_note(request.name(), request.note()).await.ok().flatten().unwrap_or_default()
    }

    async fn try_swap_note(&self, name: &LockName, note: &Bytes) -> Result<Option<Bytes>, RegistryError> {
        let (session, key) = (self.ensure_note_session().await?, self.note_key(name));
        let value = STANDARD.encode(note);
        let exchange = [
            self.operation("get-tree", &key, None),
            // Delete the key first, because another session may hold it.
            self.operation("delete", &key, None),
            self.operation("lock", &key, Some((session.as_str(), value.as_str()))),
        ];
        let response = self.transact(exchange.into_iter()).await?;
        if response.status == StatusCode::CONFLICT {
            // The session was destroyed. The next call creates a new one.
            self.note_session.lock().await.take_if(|(id, _)| *id == session);
            return Ok(None);
        }
        let response: Value = parse_response(&response.error_for_status()?)?;
        // Results of writes omit the value, so any value found is the previous note.
        let mut entries = response["Results"].as_array().into_iter().flatten();
        let previous = entries.find_map(|entry| entry["KV"]["Value"].as_str());
        Ok(previous.and_then(|value| STANDARD.decode(value).ok()).map(Bytes::from))
    }

    async fn ensure_note_session(&self) -> Result<String, RegistryError> {
        let mut notes = self.note_session.lock().await;
        let now = self.clock.now();
        if let Some((session, since)) = &*notes
            && now.since(*since) < NOTE_SESSION_REUSE_TIME
        {
            return Ok(session.clone());
        }
        // No lock-delay: the next lock holder must be able to replace the note at any time.
        let session = self.create_session(NOTE_SESSION_REUSE_TIME * 2, Duration::ZERO).await?;
        *notes = Some((session.clone(), now));
        Ok(session)
    }

    fn keys(&self, name: &LockName) -> LockKeys {
        let key = format!("{}{}", self.prefix, escape_name(name.as_bytes()));
        let second = previous_release::second_key(&self.prefix, name, &key);
        LockKeys { key, second }
    }

    /// Returns the key of a lock's note. Escaped names contain no `/`, so this is neither a lock key nor a prefix of
    /// another key.
    fn note_key(&self, name: &LockName) -> String {
        format!("{}note/{}/", self.prefix, escape_name(name.as_bytes()))
    }
}

/// Parses a JSON response. Some endpoints wrap a single object in an array, so this unwraps the first element.
fn parse_response<T: for<'a> Deserialize<'a>>(response: &ConsulResponse) -> Result<T, RegistryError> {
    let invalid =
        |error: serde_json::Error| RegistryError::Unavailable(format!("can't parse Consul's response: {error}"));
    let parsed = match serde_json::from_slice::<Value>(&response.body).map_err(invalid)? {
        Value::Array(list) => list.into_iter().next().unwrap_or_default(),
        value => value,
    };
    serde_json::from_value(parsed).map_err(invalid)
}

fn to_lock_error(failure: RegistryError) -> Error {
    match failure {
        RegistryError::Unavailable(cause) => unavailable_error(CONSUL, cause),
        RegistryError::Refused(cause) => refused_error(CONSUL, cause),
    }
}
