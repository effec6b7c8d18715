//! [`ConsulLocks`]: locks by Consul's sessions.
//!
//! A lock is the key `{service}/locks/{name}` while a session has it. The fence is the key's `ModifyIndex` as of the transaction in
//! which it was locked: an index of Consul's log, which grows also where the key was deleted in between, as `LockIndex` doesn't.
//! Who waits asks with blocking queries until nobody has the key, and then tries to lock it; of several, one gets it.
//!
//! Names of locks are escaped with letters, digits, `-` and `_`, because agents of Consul 1.21.5 take no others in requests for a
//! key. Nodes of earlier versions escape with `%`. To exclude each other with them, a lock whose name has two forms is both keys, taken
//! and freed in one transaction, where agents take any key.
//!
//! A note to the next holder is a key of its own, `{service}/locks/note/{name}/`, which a session of the node's notes has, so that it goes
//! away by itself. Whoever has the lock takes it down and puts its own in its place.
//!
//! # What a session promises, and what is made of it
//!
//! - A session's ttl is 10 s at least, and Consul may take twice as long to end it. It ends none sooner; a new leader begins all
//!   ttls anew.
//! - Sessions are also ended out of turn: by operators, or with the machine that they were made at. Consul then keeps the key from
//!   everybody for the session's *lock-delay*. Here that is as long as the ttl, so that whatever ended the session, its holder has
//!   given the lock up by its own clock before another gets it. A lock that is released is free at once.
//! - Without being told otherwise, Consul ends a session when its agent seems to be gone. These have no checks: that a machine
//!   seems to be gone to others must not free what a live process holds.
//!
//! A renewal is answered by who believes to lead. One that is no leader any more believes so for some seconds at most, and the ttl
//! counts double; the `consistent` read that follows shows that the session has the key.

use std::{
    fmt::Write,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, StatusCode};
use larder_core::{
    Clock, Error, ErrorKind, LockService, Moment,
    lock::{Acquired, FENCE_MAX, Grant, Hold, LOCK_TTL_MAX, LockName, LockRequest, LockToken},
};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{sync::Mutex, time::sleep};

use super::{
    Acquisitions, BACKOFF_MAX, LockDriver, REQUEST_TIME_MAX, WaitLimit, keep_alive::renew_until_expired, refused_error,
    unavailable_error,
};
use crate::{
    backoff::Backoff,
    consul::{
        ConsulConfig, ConsulScope,
        client::{ConsulClient, ConsulResponse},
    },
    registry::{RegistryError, tls_config},
};

/// The shortest ttl of a session that agents take unless they are told another, as `session_ttl_min`.
pub const SESSION_TTL_MIN: Duration = Duration::from_secs(10);

/// The most acquisitions under way at one node. Each that waits is a connection to the agent, which takes 200 from one address.
const ACQUISITIONS_MAX: usize = 128;

/// How long a blocking query waits.
const QUERY_TIME_MAX: Duration = Duration::from_secs(30);

/// Consul adds up to a sixteenth to the time that a query asks for, so that not all end at once.
const WAIT_JITTER_DIVISOR: u32 = 16;

/// How often a key is tried whose end wakes nobody: one that a lock-delay keeps from everybody, after a holder that did not release its
/// lock, and one that a node of an earlier version has, which agents may not let be waited for.
const DELAYED_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// For how long a session has notes put under it. They last for so long at least after that: what they tell of has changed by then.
const NOTE_SESSION_REUSE_TIME: Duration = Duration::from_secs(60);

/// How people call it in messages.
const CONSUL: &str = "Consul";

/// Locks by Consul. Of those who wait, any may be the next; fences are indexes of Consul.
///
/// A ttl that is shorter than agents take (10 s, as they come) is made as long as that, and the [`Hold`] says what was
/// granted. A lock that was not released is free after one to two ttls and a lock-delay, which is a ttl too.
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
}

impl ConsulLocks {
    /// Locks by the agent of this configuration, under the name of its service; its `lease_ttl` is the membership's and not used
    /// here. `session_ttl_min` is the shortest ttl that the agents take. Holds are counted on `clock`; `seed` is the start of what chance
    /// decides.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the URL can't be one, a file can't be read, or the shortest ttl is longer than 60 s.
    /// Whether Consul answers is not waited for.
    pub fn new(config: ConsulConfig, session_ttl_min: Duration, clock: impl Clock, seed: u64) -> Result<Self, Error> {
        Self::in_scope(config, ConsulScope::default(), session_ttl_min, clock, seed)
    }

    /// The same in a datacenter, a partition or a namespace.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn in_scope(
        config: ConsulConfig,
        scope: ConsulScope,
        session_ttl_min: Duration,
        clock: impl Clock,
        seed: u64,
    ) -> Result<Self, Error> {
        if session_ttl_min > LOCK_TTL_MAX {
            let message = "Consul's shortest ttl of a session is longer than locks may be: take 60 s or less";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let ConsulConfig { url, service, token, tls, lease_ttl: _ } = config;
        let tls = tls_config(url.starts_with("https:"), &tls)?;
        let consul = ConsulLockDriver {
            client: ConsulClient::new(&url, token.as_deref(), &scope, tls, REQUEST_TIME_MAX)?,
            scope,
            prefix: format!("{service}/locks/"),
            session_ttl_min,
            clock: Arc::new(clock),
            seed: AtomicU64::new(seed),
            note_session: Mutex::default(),
        };
        Ok(Self { consul: Arc::new(consul), acquisitions: Acquisitions::new(ACQUISITIONS_MAX) })
    }
}

impl LockService for ConsulLocks {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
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

/// Sessions and the keys that they have.
struct ConsulLockDriver {
    client: ConsulClient,
    scope: ConsulScope,
    /// What the keys of all locks begin with.
    prefix: String,
    session_ttl_min: Duration,
    clock: Arc<dyn Clock>,
    seed: AtomicU64,
    /// The session of this node's notes, and since when it is.
    note_session: Mutex<Option<(String, Moment)>>,
}

/// The keys of one lock.
struct LockKeys {
    key: String,
    /// The one by which nodes of earlier versions know it, if that is another.
    legacy: Option<String>,
}

impl LockKeys {
    fn all(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&*self.key).chain(self.legacy.as_deref())
    }
}

/// What became of an attempt to lock a key.
enum ConsulAttempt {
    /// It is this session's, since this index.
    Granted(u64),
    /// Another session has it, or had it a moment ago.
    HeldByOther,
    /// Nobody has it, nor may anybody, because its last session ended out of turn; or a node of an earlier version has it.
    Delayed,
    /// This session is gone.
    SessionLost,
}

impl LockDriver for ConsulLockDriver {
    async fn acquire(&self, request: &LockRequest, wait_limit: &mut WaitLimit<'_>) -> Result<Acquired, Error> {
        let keys = self.keys(request.name());
        let ttl = request.ttl().max(self.session_ttl_min);
        loop {
            let sent = self.clock.now();
            let session = self.create_session(ttl, ttl).await.map_err(to_lock_error)?;
            let attempt = self.wait_for_lock(&keys, &session, ttl, wait_limit).await;
            let granted = match attempt {
                Ok(ConsulAttempt::Granted(index)) => self.build_grant(&keys, &session, index, Hold { sent, ttl }).await,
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
                // The session ended, because Consul was away for longer.
                Ok(None) if !wait_limit.is_reached() => {}
                Ok(None) => return Err(unavailable_error(CONSUL, "the session ended while the lock was waited for")),
                Err(error) => {
                    // What was sent may have been done. Where this fails too, the session ends by itself.
                    let _unlocked = self.unlock(keys.all(), &session).await;
                    self.destroy_session(&session).await;
                    return Err(to_lock_error(error));
                }
            }
        }
    }

    async fn release(&self, name: &LockName, token: &LockToken) -> Result<bool, Error> {
        let Some(session) = parse_session_id(token) else { return Ok(false) };
        let keys = self.keys(name);
        let mut was_held = self.unlock(keys.all(), session).await.map_err(to_lock_error)?;
        if !was_held && let Some(legacy) = &keys.legacy {
            // A node of an earlier version may have taken it.
            was_held = self.unlock([legacy.as_str()], session).await.map_err(to_lock_error)?;
        }
        if was_held {
            self.destroy_session(session).await;
        }
        Ok(was_held)
    }
}

/// A session, as Consul tells of it.
#[derive(Deserialize)]
struct SessionInfo {
    #[serde(rename = "ID", default)]
    id: String,
    #[serde(rename = "TTL", default)]
    ttl: String,
}

/// A key, as Consul tells of it.
#[derive(Deserialize)]
struct KvEntry {
    #[serde(rename = "Session", default)]
    session: Option<String>,
}

impl ConsulLockDriver {
    /// A new session, which has nothing yet.
    async fn create_session(&self, ttl: Duration, lock_delay: Duration) -> Result<String, RegistryError> {
        let [ttl, lock_delay] = [ttl, lock_delay].map(|time| format!("{}ms", time.as_millis()));
        let body = json!({
            "Name": "Larder lock",
            "TTL": ttl,
            "LockDelay": lock_delay,
            // The key goes with the session, so that no lock leaves anything behind.
            "Behavior": "delete",
            "Checks": [],
            "NodeChecks": [],
            "ServiceChecks": [],
        });
        let response = self.request(Method::PUT, "/v1/session/create", Some(body)).await?.error_for_status()?;
        Ok(parse_response::<SessionInfo>(&response)?.id)
    }

    /// Ends a session. Where that fails, it ends by itself.
    async fn destroy_session(&self, session: &str) {
        let _ended = self.request(Method::PUT, &format!("/v1/session/destroy/{session}"), None).await;
    }

    /// Tries to lock a key until it is done, or patience is over. A look that fails is made again as long as patience lasts:
    /// Consul elects a leader now and then, and that must not send all waiters away.
    async fn wait_for_lock(
        &self,
        keys: &LockKeys,
        session: &str,
        ttl: Duration,
        wait_limit: &mut WaitLimit<'_>,
    ) -> Result<ConsulAttempt, RegistryError> {
        let mut attempt = self.try_lock(keys, session).await?;
        let renew = || async { self.renew_session(session).await.ok().map(|ttl| ttl.is_some()) };
        let mut keep_alive = pin!(renew_until_expired(ttl, renew));
        let mut backoff = self.backoff();
        while matches!(attempt, ConsulAttempt::HeldByOther | ConsulAttempt::Delayed) && !wait_limit.is_reached() {
            let is_free = async {
                if matches!(attempt, ConsulAttempt::Delayed) {
                    sleep(DELAYED_RETRY_INTERVAL).await;
                    return;
                }
                while let Err(_unavailable) = self.wait_until_free(&keys.key).await {
                    sleep(backoff.next()).await;
                }
            };
            tokio::select! {
                () = is_free => {}
                () = &mut keep_alive => return Ok(ConsulAttempt::SessionLost),
                () = wait_limit.reached() => return Ok(attempt),
            }
            // What a failure leaves open is seen next time.
            attempt = match self.try_lock(keys, session).await {
                Ok(attempt) => attempt,
                Err(failure) if wait_limit.is_reached() => return Err(failure),
                Err(_) => ConsulAttempt::HeldByOther,
            };
        }
        Ok(attempt)
    }

    /// Locks the keys of a lock, if nobody has any, or this session already.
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
            .ok_or_else(|| RegistryError::Unavailable("Consul told no index of a key".to_owned()))
    }

    /// Frees keys, if this session has them all.
    async fn unlock<'a>(&self, keys: impl IntoIterator<Item = &'a str>, session: &str) -> Result<bool, RegistryError> {
        // In one step, so that nobody gets a key between and loses it again.
        let free = |key| [self.operation("unlock", key, Some((session, ""))), self.operation("delete", key, None)];
        let response = self.transact(keys.into_iter().flat_map(free)).await?;
        if response.status == StatusCode::CONFLICT {
            return Ok(false);
        }
        response.error_for_status().map(|_| true)
    }

    /// A part of a transaction; `held` is a session and a value in base64.
    fn operation(&self, verb: &str, key: &str, held: Option<(&str, &str)>) -> Value {
        let mut operation = json!({ "Verb": verb, "Key": key });
        if let Some((session, value)) = held {
            (operation["Session"], operation["Value"]) = (session.into(), value.into());
        }
        // Here these are told with each key, and not with the request.
        for (name, value) in [("Namespace", &self.scope.namespace), ("Partition", &self.scope.partition)] {
            if let Some(value) = value {
                operation[name] = value.as_str().into();
            }
        }
        json!({ "KV": operation })
    }

    async fn transact(&self, operations: impl Iterator<Item = Value>) -> Result<ConsulResponse, RegistryError> {
        self.request(Method::PUT, "/v1/txn?consistent", Some(operations.collect())).await
    }

    /// Waits until no session has a key.
    async fn wait_until_free(&self, key: &str) -> Result<(), RegistryError> {
        let mut query = "consistent".to_owned();
        loop {
            let (entry, index) = self.read_key(key, &query).await?;
            if entry.is_none_or(|entry| entry.session.is_none()) {
                return Ok(());
            }
            // With the index 0 the query would not wait.
            query = format!("index={}&wait={}s", index.max(1), QUERY_TIME_MAX.as_secs());
        }
    }

    /// What is known of a key, and the index that this is as of.
    async fn read_key(&self, key: &str, query: &str) -> Result<(Option<KvEntry>, u64), RegistryError> {
        let path = format!("/v1/kv/{key}?{query}");
        let time_max = QUERY_TIME_MAX + QUERY_TIME_MAX / WAIT_JITTER_DIVISOR + REQUEST_TIME_MAX;
        let time_max = if query.contains("wait=") { time_max } else { REQUEST_TIME_MAX };
        let response = self.client.request(Method::GET, &path, None, time_max).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok((None, response.index));
        }
        let response = response.error_for_status()?;
        Ok((Some(parse_response(&response)?), response.index))
    }

    /// The grant of a key that has been locked. A session that was waited with has been renewed meanwhile, and its hold is that of
    /// one more renewal.
    async fn build_grant(
        &self,
        keys: &LockKeys,
        session: &str,
        index: u64,
        first: Hold,
    ) -> Result<Option<Grant>, RegistryError> {
        let is_fresh = self.clock.now().since(first.sent) < first.ttl / 10;
        let hold = if is_fresh { Some(first) } else { self.renew(keys, session).await? };
        let Some(hold) = hold else { return Ok(None) };
        if !(1..=FENCE_MAX).contains(&index) {
            return Err(RegistryError::Unavailable("Consul's indexes are greater than fences may be".to_owned()));
        }
        let token = LockToken::new(session).map_err(|error| RegistryError::Unavailable(error.message().to_owned()))?;
        Ok(Some(Grant { token, fence: index, hold, note_before: Bytes::new() }))
    }

    /// Renews a session, and sees that it has the key; `None`: it hasn't.
    async fn renew(&self, keys: &LockKeys, session: &str) -> Result<Option<Hold>, RegistryError> {
        let sent = self.clock.now();
        let Some(ttl) = self.renew_session(session).await? else { return Ok(None) };
        let (entry, _) = self.read_key(&keys.key, "consistent").await?;
        let mut is_held = entry.is_some_and(|entry| entry.session.as_deref() == Some(session));
        if !is_held && let Some(legacy) = &keys.legacy {
            // A node of an earlier version may have taken it.
            is_held = self.holder(legacy).await?.as_deref() == Some(session);
        }
        Ok(is_held.then_some(Hold { sent, ttl }))
    }

    /// The session that has a key, also one that agents take in transactions alone.
    async fn holder(&self, key: &str) -> Result<Option<String>, RegistryError> {
        let response = self.transact(std::iter::once(self.operation("get", key, None))).await?;
        if response.status == StatusCode::CONFLICT {
            // There is no such key.
            return Ok(None);
        }
        let response: Value = parse_response(&response.error_for_status()?)?;
        Ok(response["Results"][0]["KV"]["Session"].as_str().map(str::to_owned))
    }

    /// Has a session last for its ttl once more, which is told; `None`: it is gone.
    async fn renew_session(&self, session: &str) -> Result<Option<Duration>, RegistryError> {
        let response = self.request(Method::PUT, &format!("/v1/session/renew/{session}"), None).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let ttl = parse_response::<SessionInfo>(&response.error_for_status()?)?.ttl;
        let millis = ttl.strip_suffix("ms").and_then(|millis| millis.parse().ok());
        let unknown =
            || RegistryError::Unavailable(format!("a session in Consul has the ttl {ttl:?}: it is not Larder's"));
        millis.map(|millis| Some(Duration::from_millis(millis))).ok_or_else(unknown)
    }

    /// Leaves a note for the next holder, and tells what the one before had to say. The lock is worth more than that: what fails is as if there
    /// were none.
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
            // From whichever session has it.
            self.operation("delete", &key, None),
            self.operation("lock", &key, Some((session.as_str(), value.as_str()))),
        ];
        let response = self.transact(exchange.into_iter()).await?;
        if response.status == StatusCode::CONFLICT {
            // Somebody has ended the session.
            self.note_session.lock().await.take_if(|(id, _)| *id == session);
            return Ok(None);
        }
        let response: Value = parse_response(&response.error_for_status()?)?;
        // What was written comes without its value.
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
        // Whoever comes after it takes the keys from it, so that there is nothing to keep them from.
        let session = self.create_session(NOTE_SESSION_REUSE_TIME * 2, Duration::ZERO).await?;
        *notes = Some((session.clone(), now));
        Ok(session)
    }

    async fn request(&self, method: Method, path: &str, body: Option<Value>) -> Result<ConsulResponse, RegistryError> {
        let body = body.map(|body| body.to_string().into_bytes());
        self.client.request(method, path, body, REQUEST_TIME_MAX).await
    }

    fn keys(&self, name: &LockName) -> LockKeys {
        let [key, legacy] =
            [escape_name(name.as_bytes()), percent_encode(name.as_bytes(), NON_ALPHANUMERIC).to_string()]
                .map(|name| format!("{}{name}", self.prefix));
        LockKeys { legacy: Some(legacy).filter(|legacy| *legacy != key), key }
    }

    /// The key of the note to the next holder of a lock. No key of a lock has such letters, and no other begins with it.
    fn note_key(&self, name: &LockName) -> String {
        format!("{}note/{}/", self.prefix, escape_name(name.as_bytes()))
    }

    /// Waits for the next try, in each task from another start of chance.
    fn backoff(&self) -> Backoff {
        Backoff::new(BACKOFF_MAX, self.seed.fetch_add(1, Ordering::Relaxed))
    }
}

/// A name in letters that agents take in keys: letters, digits and `-` are themselves, all else is `_` and two hexadecimal digits.
fn escape_name(name: &[u8]) -> String {
    let mut escaped = String::with_capacity(name.len());
    for byte in name {
        if byte.is_ascii_alphanumeric() || *byte == b'-' {
            escaped.push(char::from(*byte));
        } else {
            // Writing to a string doesn't fail.
            let _written = write!(escaped, "_{byte:02X}");
        }
    }
    escaped
}

/// The session that a token is; `None`: it is none, and must not become a part of a path.
fn parse_session_id(token: &LockToken) -> Option<&str> {
    const GROUPS: [usize; 5] = [8, 4, 4, 4, 12];
    let is_hex = |group: &str| group.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let groups: Vec<&str> = token.as_str().split('-').collect();
    let is_id = groups.iter().map(|group| group.len()).eq(GROUPS) && groups.iter().all(|group| is_hex(group));
    is_id.then_some(token.as_str())
}

/// Reads an answer: what Consul tells of one thing it puts into a list, or not.
fn parse_response<T: for<'a> Deserialize<'a>>(response: &ConsulResponse) -> Result<T, RegistryError> {
    let parsed = match serde_json::from_slice(&response.body) {
        Ok(Value::Array(list)) => list.into_iter().next().unwrap_or_default(),
        Ok(value) => value,
        Err(error) => return Err(RegistryError::Unavailable(format!("Consul's answer can't be read: {error}"))),
    };
    serde_json::from_value(parsed)
        .map_err(|error| RegistryError::Unavailable(format!("Consul's answer can't be read: {error}")))
}

fn to_lock_error(failure: RegistryError) -> Error {
    match failure {
        RegistryError::Unavailable(cause) => unavailable_error(CONSUL, cause),
        RegistryError::Refused(cause) => refused_error(CONSUL, cause),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_that_is_not_a_session_id_is_rejected() {
        let session = |text: &str| parse_session_id(&LockToken::new(text).unwrap()).is_some();
        assert!(session("adf4238a-882b-9ddc-4a9d-5b6758e4159e"));
        for bad in [
            "a",
            "..",
            "adf4238a-882b-9ddc-4a9d-5b6758e4159e0",
            "adf4238a-882b-9ddc-4a9d-5b6758e4159",
            "adf4238g-882b-9ddc-4a9d-5b6758e4159e",
        ] {
            assert!(!session(bad), "{bad}");
        }
    }

    #[test]
    fn escaped_names_are_valid_keys_and_do_not_collide() {
        assert_eq!(escape_name(b"nightly-job"), "nightly-job");
        assert_eq!(escape_name("a_b/ü %".as_bytes()), "a_5Fb_2F_C3_BC_20_25");
        assert_ne!(escape_name(b"a/b"), escape_name(b"a_2Fb"));
    }
}
