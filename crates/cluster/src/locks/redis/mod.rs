//! Locks backed by Redis 5 or later, or a compatible server that runs Lua scripts.
//!
//! A lock is a key that holds the owner's token and has a TTL. Each operation is one atomic script. Each new holder
//! gets a higher number, its *fence*. All locks share one fence counter, so released locks leave no keys behind. The
//! counter never falls below the server's wall clock (milliseconds since 2025, times 4,096). Fences therefore keep
//! increasing after data loss, unless the clock also moves backwards. Even then, the counter never falls below the
//! highest fence of the node that acquires the lock.
//!
//! Waiters are served in order of arrival. Each keeps renewing its queue entry, which expires soon after the waiter
//! crashes. Each node has one subscription for release notifications. Expiry sends no notification, so waiters also set
//! a timer for the remaining TTL.
//!
//! # Why these locks are advisory
//!
//! Redis responds before a write is durable, so a crash or failover can lose a lock. TTLs use the server's wall clock,
//! which may jump. Clients cannot detect either case. A single server that syncs every write (`appendonly yes`,
//! `appendfsync always`) loses nothing, but the protected resource must still check the fence. A quorum of servers
//! ("Redlock") would not change that: see Martin Kleppmann, "How to do distributed locking" (2016).

mod connector;
mod notifier;
mod scripts;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, future::BoxFuture};
use larder_core::{
    Clock, Error, LockService,
    lock::{Acquired, FENCE_MAX, Grant, Hold, LockName, LockRequest, LockToken},
};
use larder_net::causes::certificate_advice;
use parking_lot::Mutex;
use redis::{
    AsyncConnectionConfig, Client, Cmd, ErrorKind, FromRedisValue, RedisError, ServerErrorKind,
    aio::{MultiplexedConnection, PubSub},
};
use tokio::{
    sync::{Mutex as AsyncMutex, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use self::{
    connector::RedisConnector,
    notifier::ReleaseNotifier,
    scripts::{ACQUIRE, CANCEL, RELEASE, RENEW},
};
use super::{
    Acquisitions, Backoffs, Cleanups, LockDriver, REQUEST_TIME_MAX, WaitLimit, refused_error, unavailable_error,
};
use crate::TlsFiles;

/// The maximum number of concurrent acquisitions per node. Each costs a few hundred bytes, and all waiters of a lock
/// retry when it is released.
const ACQUISITIONS_MAX: usize = 1024;

/// The minimum wait for a lock to expire. Avoids a busy loop when its remaining TTL is close to zero.
const EXPIRY_WAIT_MIN: Duration = Duration::from_millis(10);

/// How long a queue entry lasts without renewal. A crashed waiter blocks the queue for at most this long.
const QUEUE_ENTRY_TTL: Duration = Duration::from_secs(6);

/// How many times a waiter renews its queue entry per TTL.
const QUEUE_RENEWALS_PER_TTL: u32 = 3;

/// How often to ping an idle connection. While a subscription is broken, waiters notice releases only when their timers
/// fire.
const PING_INTERVAL: Duration = Duration::from_secs(5);

/// How long to wait before subscribing again after a permission error. Waiters poll in the meantime.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// How long Redis keeps the note that a lock's holder leaves for the next holder. An older note is out of date.
const NOTE_TTL: Duration = Duration::from_secs(60);

/// The backend's name in error messages.
const REDIS: &str = "Redis";

/// Configuration for [`RedisLocks`].
///
/// ```
/// use larder_cluster::locks::RedisConfig;
///
/// let config = RedisConfig::new("redis://127.0.0.1:6379");
/// assert_eq!(config.prefix, "larder:");
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct RedisConfig {
    /// `redis://[user:password@]host:port[/database]`, or `rediss://` for TLS. [`RedisLocks::with_tls`] takes a private CA and a client certificate.
    pub url: String,
    /// The key prefix that separates this cluster from others in the same Redis.
    pub prefix: String,
}

impl RedisConfig {
    /// Creates a configuration with the prefix `larder:`.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), prefix: "larder:".into() }
    }

    /// Validates the URL without connecting.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`](larder_core::ErrorKind::Invalid) if it is not a valid Redis URL.
    pub fn check(&self) -> Result<(), Error> {
        self.client().map(drop)
    }

    /// Creates a Redis client without connecting.
    fn client(&self) -> Result<Client, Error> {
        // Discard the parse error, because it could reveal a password in the URL.
        Client::open(self.url.as_str()).map_err(|_| {
            let message = "invalid Redis URL: expected one such as \"redis://127.0.0.1:6379\"";
            Error::new(larder_core::ErrorKind::Invalid, message)
        })
    }
}

/// Omits the URL, which may contain a password.
impl std::fmt::Debug for RedisConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedisConfig").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

/// Advisory locks backed by Redis. Waiters are served in order of arrival.
///
/// ```no_run
/// use larder_cluster::locks::{RedisConfig, RedisLocks};
/// use larder_core::Locks;
/// # #[derive(Clone, Copy)] struct Clock;
/// # impl larder_core::Clock for Clock {
/// #     fn now(&self) -> larder_core::Moment { larder_core::Moment::default() }
/// #     fn wall_ms(&self) -> u64 { 0 }
/// # }
/// # async fn work(clock: Clock, seed: u64) -> Result<(), larder_core::Error> {
/// let locks = Locks::new(RedisLocks::new(RedisConfig::new("redis://127.0.0.1:6379"), clock, seed)?, clock);
/// let guard = locks.lock("nightly-job").acquire().await?;
/// println!("the fence is {}", guard.fence());
/// # Ok(()) }
/// ```
pub struct RedisLocks {
    redis: Arc<RedisLockDriver>,
    acquisitions: Acquisitions,
    tasks: JoinSet<()>,
}

impl RedisLocks {
    /// Creates a lock service without waiting for Redis. Must be called within a tokio runtime.
    ///
    /// `clock` measures lock validity. `seed` seeds the lock tokens and retry jitter, and must be different on every
    /// node.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`](larder_core::ErrorKind::Invalid) if the URL is invalid.
    pub fn new(config: RedisConfig, clock: impl Clock, seed: u64) -> Result<Self, Error> {
        Self::with_tls(config, TlsFiles::default(), clock, seed)
    }

    /// Like [`new`](Self::new), with a private CA or a client certificate for a `rediss://` URL. The files are reloaded
    /// for each connection.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`](larder_core::ErrorKind::Invalid) if the URL or a file is invalid, or if files are
    /// given for a URL without TLS.
    pub fn with_tls(config: RedisConfig, tls: TlsFiles, clock: impl Clock, seed: u64) -> Result<Self, Error> {
        let redis = Arc::new(RedisLockDriver {
            connector: RedisConnector::new(config.client()?, tls)?,
            connection: AsyncMutex::default(),
            prefix: config.prefix,
            clock: Arc::new(clock),
            rng: Mutex::new(fastrand::Rng::with_seed(seed)),
            backoffs: Backoffs { seed: seed.into() },
            highest_fence: AtomicU64::new(0),
            notifier: ReleaseNotifier::default(),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(redis.clone().listen());
        Ok(Self { redis, acquisitions: Acquisitions::new(ACQUISITIONS_MAX), tasks })
    }

    /// Pings Redis from now on, and follows why the last ping failed, if it did.
    #[doc(hidden)]
    pub fn watch_server(&mut self) -> watch::Receiver<Option<String>> {
        let (redis, (failure, latest)) = (self.redis.clone(), watch::channel(None));
        self.tasks.spawn(async move {
            loop {
                let pong = redis.query::<()>(&redis::cmd("PING")).await;
                failure.send_replace(pong.err().map(|error| error.message().to_owned()));
                sleep(PING_INTERVAL).await;
            }
        });
        latest
    }
}

impl LockService for RedisLocks {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        self.acquisitions.acquire(self.redis.clone(), request)
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        Box::pin(async {
            let Some(ttl) = parse_token_ttl(token) else { return Ok(None) };
            let sent = self.redis.clock.now();
            let mut command = script(RENEW, &[&self.redis.key("lock", name)]);
            command.arg(token.as_str()).arg(millis(ttl));
            let is_held: bool = self.redis.query(&command).await?;
            Ok(is_held.then_some(Hold { sent, ttl }))
        })
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(self.redis.release(name, token))
    }
}

/// Implements the lock operations with Redis scripts.
struct RedisLockDriver {
    connector: RedisConnector,
    /// A generation counter, incremented on each reconnect, and the current connection.
    connection: AsyncMutex<(u64, Option<MultiplexedConnection>)>,
    prefix: String,
    clock: Arc<dyn Clock>,
    rng: Mutex<fastrand::Rng>,
    backoffs: Backoffs,
    highest_fence: AtomicU64,
    notifier: ReleaseNotifier,
}

/// The outcome of one attempt to acquire a lock.
enum RedisAttempt {
    Granted(Grant),
    /// The lock is held or another waiter is ahead. Contains the time until that holder or waiter expires.
    Busy(Duration),
}

impl LockDriver for RedisLockDriver {
    async fn acquire(
        self: &Arc<Self>,
        request: &LockRequest,
        wait_limit: &mut WaitLimit<'_>,
        cleanups: &Cleanups,
    ) -> Result<Acquired, Error> {
        let nonce = self.rng.lock().u128(..);
        let token_prefix = format!("{nonce:032x}.{}.", millis(request.ttl()));
        let attempt = self.wait_for_lock(&token_prefix, request, wait_limit).await;
        let needs_cleanup = match &attempt {
            Ok(Acquired::Granted(_)) => false,
            Ok(Acquired::Held) => !request.wait().is_zero(),
            Err(_) => true,
        };
        if needs_cleanup {
            let name = request.name();
            let mut command =
                script(CANCEL, &[&self.key("lock", name), &self.key("queue", name), &self.key("places", name)]);
            command.arg(&token_prefix).arg(self.channel()).arg(name.as_bytes());
            let this = self.clone();
            let cancel = move || {
                let (this, command) = (this.clone(), command.clone());
                async move { this.query::<bool>(&command).await.map(drop) }
            };
            cleanups.run(request.ttl(), cancel).await;
        }
        attempt
    }

    async fn release(&self, name: &LockName, token: &LockToken) -> Result<bool, Error> {
        let mut command = script(RELEASE, &[&self.key("lock", name)]);
        command.arg(token.as_str()).arg(self.channel()).arg(name.as_bytes());
        let first = match self.query_once(&command).await {
            Err(error) if is_stale_connection(&error) => error,
            result => return result.map_err(|error| to_lock_error(&error)),
        };
        match self.query_once(&command).await {
            Ok(true) => Ok(true),
            // The first attempt may have released the lock, so "not held" could be wrong. Report the error instead.
            _ => Err(to_lock_error(&first)),
        }
    }
}

impl RedisLockDriver {
    /// Tries to acquire the lock with the given token prefix until the wait limit is reached.
    async fn wait_for_lock(
        &self,
        token_prefix: &str,
        request: &LockRequest,
        wait_limit: &mut WaitLimit<'_>,
    ) -> Result<Acquired, Error> {
        let mut listener = self.notifier.register(request.name());
        // Fail fast if the first attempt fails. Later errors are retried until the wait limit.
        let mut attempt = Ok(self.try_acquire(token_prefix, request).await?);
        let mut backoff = self.backoffs.create();
        loop {
            let delay = match &attempt {
                Ok(RedisAttempt::Busy(time)) => {
                    backoff.reset();
                    (*time).clamp(EXPIRY_WAIT_MIN, QUEUE_ENTRY_TTL / QUEUE_RENEWALS_PER_TTL)
                }
                _ => backoff.next(),
            };
            match attempt {
                Ok(RedisAttempt::Granted(grant)) => return Ok(Acquired::Granted(grant)),
                Ok(RedisAttempt::Busy(_)) if wait_limit.is_reached() => return Ok(Acquired::Held),
                Err(error) if wait_limit.is_reached() => return Err(error),
                Ok(RedisAttempt::Busy(_)) | Err(_) => {}
            }
            tokio::select! {
                () = listener.notified() => {}
                () = sleep(delay) => {}
                () = wait_limit.reached() => {}
            }
            attempt = self.try_acquire(token_prefix, request).await;
        }
    }

    async fn try_acquire(&self, token_prefix: &str, request: &LockRequest) -> Result<RedisAttempt, Error> {
        let (name, ttl) = (request.name(), request.ttl());
        let [lock, queue, places, note] = ["lock", "queue", "places", "note"].map(|kind| self.key(kind, name));
        let mut command = script(ACQUIRE, &[&lock, &self.fence_key(), &queue, &places, &note]);
        let entry_ttl = if request.wait().is_zero() { Duration::ZERO } else { QUEUE_ENTRY_TTL };
        command
            .arg(token_prefix)
            .arg(millis(ttl))
            .arg(millis(entry_ttl))
            .arg(&request.note()[..])
            .arg(millis(NOTE_TTL))
            .arg(self.highest_fence.load(Ordering::Relaxed));
        let sent = self.clock.now();
        let attempt = parse_attempt(self.query(&command).await?, token_prefix, Hold { sent, ttl })?;
        if let RedisAttempt::Granted(grant) = &attempt {
            self.highest_fence.fetch_max(grant.fence, Ordering::Relaxed);
        }
        Ok(attempt)
    }

    /// Runs a command, retrying once on a new connection if the current one is stale. The command must be idempotent.
    async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, Error> {
        let result = match self.query_once(command).await {
            Err(error) if is_stale_connection(&error) => self.query_once(command).await,
            result => result,
        };
        result.map_err(|error| to_lock_error(&error))
    }

    async fn query_once<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, RedisError> {
        let (number, mut connection) = self.connection().await?;
        let result = command.query_async(&mut connection).await;
        result.inspect_err(|error: &RedisError| {
            let is_broken = error.is_timeout() || error.is_io_error() || error.is_unrecoverable_error();
            // Only a new connection uses the credentials that a reload has brought.
            let is_refused = error.code() == Some("NOAUTH") || is_permission_denied(error);
            if is_broken || is_refused || is_replica(error) {
                self.discard_connection(number);
            }
        })
    }

    /// Returns the current connection and its generation, connecting if necessary.
    async fn connection(&self) -> Result<(u64, MultiplexedConnection), RedisError> {
        let mut current = self.connection.lock().await;
        if let (number, Some(connection)) = &*current {
            return Ok((*number, connection.clone()));
        }
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(REQUEST_TIME_MAX))
            .set_response_timeout(Some(REQUEST_TIME_MAX));
        let connection = self.connector.client().get_multiplexed_async_connection_with_config(&config).await?;
        *current = (current.0 + 1, Some(connection.clone()));
        Ok((current.0, connection))
    }

    /// Drops the connection with this generation, unless it has already been replaced.
    fn discard_connection(&self, number: u64) {
        // If the mutex is held, another task is already reconnecting.
        if let Ok(mut current) = self.connection.try_lock()
            && current.0 == number
        {
            current.1 = None;
        }
    }

    /// Subscribes to release notifications and wakes the local waiters. Resubscribes only when there are waiters.
    async fn listen(self: Arc<Self>) {
        let mut backoff = self.backoffs.create();
        loop {
            self.notifier.wait_for_waiters().await;
            match self.subscribe().await {
                Ok(subscription) => {
                    backoff.reset();
                    // Releases from before the subscription were missed, so make every waiter retry.
                    self.notifier.notify_all();
                    self.forward_releases(subscription).await;
                }
                Err(error) if is_permission_denied(&error) => sleep(DENIED_RETRY_DELAY).await,
                Err(_) => {}
            }
            sleep(backoff.next()).await;
        }
    }

    async fn subscribe(&self) -> Result<PubSub, RedisError> {
        let subscribed = async {
            let mut subscription = self.connector.client().get_async_pubsub().await?;
            subscription.subscribe(self.channel()).await?;
            Ok(subscription)
        };
        timeout(REQUEST_TIME_MAX, subscribed)
            .await
            .unwrap_or_else(|_| Err(RedisError::from((ErrorKind::Io, "timed out subscribing"))))
    }

    /// Wakes the waiters of each released lock until the subscription ends.
    async fn forward_releases(&self, subscription: PubSub) {
        let (mut sink, mut messages) = subscription.split();
        loop {
            tokio::select! {
                message = messages.next() => match message {
                    Some(message) => self.notifier.notify(message.get_payload_bytes()),
                    None => return,
                },
                () = sleep(PING_INTERVAL) => {
                    if !matches!(timeout(REQUEST_TIME_MAX, sink.ping::<redis::Value>()).await, Ok(Ok(_))) {
                        return;
                    }
                }
            }
        }
    }

    /// Builds one of a lock's keys: `{prefix}{kind}:{name}`.
    fn key(&self, kind: &str, name: &LockName) -> Vec<u8> {
        [self.prefix.as_bytes(), kind.as_bytes(), b":", name.as_bytes()].concat()
    }

    fn fence_key(&self) -> Vec<u8> {
        [self.prefix.as_bytes(), b"fence"].concat()
    }

    fn channel(&self) -> String {
        format!("{}freed", self.prefix)
    }
}

/// Builds an `EVAL` command. Redis caches the compiled script.
fn script(text: &str, keys: &[&[u8]]) -> Cmd {
    let mut command = redis::cmd("EVAL");
    command.arg(text).arg(keys.len());
    for key in keys {
        command.arg(*key);
    }
    command
}

/// Interprets the reply of the [`ACQUIRE`] script.
fn parse_attempt(reply: (bool, i64, Vec<u8>), token_prefix: &str, hold: Hold) -> Result<RedisAttempt, Error> {
    let (is_granted, number, note_before) = reply;
    if !is_granted {
        // A negative TTL means a key without expiry, which Larder did not create.
        return Ok(RedisAttempt::Busy(u64::try_from(number).map_or(QUEUE_ENTRY_TTL, Duration::from_millis)));
    }
    let fence = u64::try_from(number).ok().filter(|fence| (1..=FENCE_MAX).contains(fence));
    let fence = fence.ok_or_else(|| unavailable_error(REDIS, "its counter is out of range for a fencing token"))?;
    let token = LockToken::new(format!("{token_prefix}{fence}"))?;
    Ok(RedisAttempt::Granted(Grant { token, fence, hold, note_before: note_before.into() }))
}

/// Returns the TTL encoded in a token, or `None` if the token is malformed.
fn parse_token_ttl(token: &LockToken) -> Option<Duration> {
    let millis = token.as_str().split('.').nth(1)?.parse().ok()?;
    Some(Duration::from_millis(millis))
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns whether the connection was closed (for example, for being idle) or leads to a demoted primary.
fn is_stale_connection(error: &RedisError) -> bool {
    error.is_connection_dropped() || is_replica(error)
}

/// Returns whether the server has become a replica. Before Redis 7, the error code is nested inside a script error.
fn is_replica(error: &RedisError) -> bool {
    let has_code =
        |code: &str| error.code() == Some(code) || error.detail().is_some_and(|detail| detail.contains(code));
    has_code("READONLY") || has_code("MASTERDOWN")
}

/// Returns whether the user lacks a permission, including for a command inside a script.
fn is_permission_denied(error: &RedisError) -> bool {
    const IN_SCRIPTS: [&str; 2] = ["ACL failure in script", "The user executing the script can't"];
    let is_in_script = |detail: &str| IN_SCRIPTS.iter().any(|text| detail.contains(text));
    error.kind() == ErrorKind::Server(ServerErrorKind::NoPerm) || error.detail().is_some_and(is_in_script)
}

/// Converts a Redis error. Includes server, socket and TLS messages, but not the client library's own, which may reveal
/// the URL's password.
fn to_lock_error(error: &RedisError) -> Error {
    // A server that does not know a command echoes its arguments, which may be the password or a lock's token.
    let detail = error.detail().and_then(|detail| detail.split(", with args beginning with").next());
    match error.kind() {
        ErrorKind::AuthenticationFailed => refused_error(REDIS, "wrong user or password"),
        _ if is_permission_denied(error) => refused_error(REDIS, detail.unwrap_or("NOPERM")),
        ErrorKind::Io => match certificate_advice(error, "redis_ca", "redis_cert") {
            Some(advice) => unavailable_error(REDIS, advice),
            None => unavailable_error(REDIS, error),
        },
        _ => unavailable_error(REDIS, detail.unwrap_or(error.category())),
    }
}

#[cfg(test)]
mod tests {
    use redis::make_extension_error;

    use super::*;

    /// The messages come from Redis 6 and 7.
    #[test]
    fn errors_nested_in_script_errors_are_recognized() {
        let script_error = |detail: &str| make_extension_error("ERR".to_owned(), Some(detail.to_owned()));
        let replica = "Error running script (call to f_1): @user_script:1: @user_script: 1: -READONLY You can't write against a read only replica.";
        assert!(
            is_replica(&script_error(replica))
                && is_stale_connection(&script_error(replica))
                && !is_permission_denied(&script_error(replica))
        );
        for refusal in [
            "ACL failure in script: User larder has no permissions to run the 'set' command script: 1, on @user_script:1.",
            "The user executing the script can't run this command or subcommand script: 1, on @user_script:1.",
        ] {
            assert!(is_permission_denied(&script_error(refusal)) && !is_stale_connection(&script_error(refusal)));
        }
    }

    fn to_attempt(reply: &[u8]) -> Result<RedisAttempt, Error> {
        let value = redis::parse_redis_value(reply).and_then(redis::Value::extract_error);
        let reply =
            value.and_then(|value| Ok(redis::from_redis_value(value)?)).map_err(|error| to_lock_error(&error))?;
        parse_attempt(reply, "a.1000.", Hold { sent: larder_core::Moment::default(), ttl: Duration::from_secs(1) })
    }

    #[test]
    fn error_omits_the_arguments_that_the_server_echoes() {
        let reply = b"-ERR unknown command 'HELLO', with args beginning with: '3' 'AUTH' 'me' 'hunter2'\r\n";
        let message = to_attempt(reply).err().unwrap().to_string();
        assert!(message.ends_with("unknown command 'HELLO'"), "{message}");
    }

    #[test]
    fn fuzz_replies() {
        use larder_core::testing::fuzz::{assert_printable, cases};
        let corpus =
            ["*3\r\n:1\r\n:4096\r\n$4\r\nnote\r\n", "*3\r\n:0\r\n$3\r\n250\r\n$0\r\n\r\n", "-NOPERM no access\r\n"];
        for case in cases(&corpus, 2_000) {
            match to_attempt(&case.bytes) {
                Ok(RedisAttempt::Granted(grant)) => assert!((1..=FENCE_MAX).contains(&grant.fence)),
                Ok(RedisAttempt::Busy(_)) => assert!(!case.is_intact || case.entry == 1),
                Err(error) => {
                    assert!(!case.is_intact || case.entry == 2, "{error}");
                    assert_printable(error);
                }
            }
        }
    }
}
