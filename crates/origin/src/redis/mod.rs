//! An origin that stores each key as a string in Redis or Valkey.

pub(crate) mod changes;
mod cluster;
mod servers;

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, Once},
    time::Duration,
};

use futures_util::future::{BoxFuture, join, join_all};
use larder_core::{
    Change, Error, Excerpt, Key, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError, Value,
};
use parking_lot::Mutex;
use redis::{Cmd, FromRedisValue, RedisError};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

pub use self::changes::RedisChanges;
use self::servers::{RedisConnection, RedisServers};
use crate::{ConfigError, definition::Definition, describe_unreached, renewal::RenewalTimer, root_cause, too_large};

/// How long a connection may be idle before it is pinged ahead of a write. Servers close idle connections (Redis after
/// one second at the earliest), and a write that races with the close has an unknown outcome.
const PING_AFTER_IDLE: Duration = Duration::from_millis(500);

/// How long an idle connection has to answer before it is replaced. A firewall drops such connections silently.
const WAKE_TIME_MAX: Duration = Duration::from_secs(1);

/// A longer TTL is written as none, because Redis rejects an expiry that overflows its clock.
const EXPIRY_MAX: Duration = Duration::from_secs(1 << 40);

/// The maximum number of keys per batch. Their commands are pipelined.
const BATCH_LEN_MAX: usize = 100;

/// Configuration for a [`RedisOrigin`].
///
/// # Examples
///
/// ```
/// use larder_origin::{RedisConfig, RedisOrigin};
///
/// let origin = RedisOrigin::new(RedisConfig::new("redis://:secret@127.0.0.1:6379/2").prefix("users:"))?;
/// # Ok::<(), larder_origin::ConfigError>(())
/// ```
#[derive(Clone)]
pub struct RedisConfig {
    url: String,
    prefix: String,
    is_cluster: bool,
    writes_ttl: bool,
    sentinel: Option<String>,
    sentinel_password: Option<String>,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
}

impl RedisConfig {
    /// Creates a configuration for `redis://user:password@host:port/database` or `unix:///path/of/socket`. Use
    /// `rediss://` for TLS.
    ///
    /// With [`cluster`](Self::cluster) or [`sentinel`](Self::sentinel), the URL may list several servers, as in
    /// `redis://user:password@a:6379,b:6379/0`. Only one has to be reachable.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            prefix: String::new(),
            is_cluster: false,
            writes_ttl: false,
            sentinel: None,
            sentinel_password: None,
            ca_file: None,
            cert_file: None,
            key_file: None,
        }
    }

    /// Sets a prefix that is prepended to every key in Redis. Empty by default.
    #[must_use]
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets whether a put with a TTL of its own makes the key expire in Redis too. Defaults to `false`.
    #[must_use]
    pub const fn write_ttl(mut self, is_on: bool) -> Self {
        self.writes_ttl = is_on;
        self
    }

    /// Treats the servers as seeds of a Redis Cluster. The other nodes are discovered, and each command goes to the
    /// node that owns its key.
    #[must_use]
    pub const fn cluster(mut self) -> Self {
        self.is_cluster = true;
        self
    }

    /// Treats the servers as Sentinels and connects to the primary named `name`. The URL's user, password and database
    /// apply to the primary. The default port is 26379.
    #[must_use]
    pub fn sentinel(mut self, name: impl Into<String>) -> Self {
        self.sentinel = Some(name.into());
        self
    }

    /// Sets the password for connecting to the Sentinels.
    #[must_use]
    pub fn sentinel_password(mut self, password: impl Into<String>) -> Self {
        self.sentinel_password = Some(password.into());
        self
    }

    /// Trusts the CA certificates in this PEM file instead of the system's.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Sets the PEM file with the client certificate and its chain. Requires [`key_file`](Self::key_file).
    #[must_use]
    pub fn cert_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.cert_file = Some(path.into());
        self
    }

    /// Sets the PEM file with the client certificate's private key.
    #[must_use]
    pub fn key_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.key_file = Some(path.into());
        self
    }

    /// Validates the settings without reading files or connecting.
    ///
    /// # Errors
    ///
    /// Returns an error if `url` or `sentinel` is invalid.
    pub fn check(&self) -> Result<(), ConfigError> {
        RedisServers::from_config(&Self { ca_file: None, cert_file: None, key_file: None, ..self.clone() }).map(drop)
    }
}

/// Omits the URL, which may contain secrets.
impl std::fmt::Debug for RedisConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedisConfig").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

/// An origin that loads each key from Redis with GET, and its [expiry](Value::with_expiry) with PTTL.
///
/// A missing key is reported as not found, and a key of another type than string is an error. Oversized values are
/// rejected after they are received. Requires a tokio runtime with time and I/O enabled.
///
/// All requests share one lazily opened connection. It is replaced if it breaks, a request on it is cancelled, or the
/// server becomes a replica. The connection to a single server is also replaced every minute. A load is retried once if
/// its connection breaks. A cluster's client reconnects by itself.
///
/// As a [`Store`], it sends SET and DEL, which the Redis user must be allowed to run, preceded by PING on an idle
/// connection. If the connection breaks, the write's outcome is unknown, and it is not sent again.
/// Writes are not fenced: a delayed write from a paused node may overwrite a newer one.
///
/// # Examples
///
/// ```no_run
/// use larder_core::{Found, Key, LoadRequest, Loader};
/// use larder_origin::{RedisConfig, RedisOrigin};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// let origin = RedisOrigin::new(RedisConfig::new("redis://127.0.0.1").prefix("users:"))?;
/// let request = LoadRequest {
///     key: Key::new("42")?, // GET users:42
///     previous: None,
///     value_len_max: 8 << 20,
///     deadline: tokio::time::Instant::now() + std::time::Duration::from_secs(10),
/// };
/// if let Found::Value(value) = origin.load(request).await?.found {
///     println!("{} bytes", value.len());
/// }
/// # Ok(())
/// # }
/// ```
pub struct RedisOrigin {
    prefix: Box<str>,
    address: Box<str>,
    writes_ttl: bool,
    pttl_warning: Once,
    connection: Arc<Mutex<SharedRedisConnection>>,
    /// Locked while connecting, so that concurrent callers wait for the same attempt.
    servers: Arc<tokio::sync::Mutex<RedisServers>>,
    /// `None` with Sentinels or a cluster, which announce their new servers.
    renewal: Option<RenewalTimer>,
    definition: String,
    source: String,
}

// The compiler can't infer this trait for the Redis clients inside.
impl std::panic::UnwindSafe for RedisOrigin {}

/// The shared connection and a generation counter that increases on each reconnect.
#[derive(Default)]
struct SharedRedisConnection {
    generation: u64,
    current: Option<RedisConnection>,
    /// When the connection was opened or last returned a response.
    last_response: Option<Instant>,
}

impl SharedRedisConnection {
    /// Commands in flight finish on the previous connection.
    fn replace(&mut self, opened: RedisConnection) {
        self.generation += 1;
        self.current = Some(opened);
        self.last_response = Some(Instant::now());
    }
}

/// The stage at which a Redis command failed.
enum RedisCommandError {
    /// Connecting failed, so the command was not sent.
    Connect(RedisError),
    /// The server returned an error or did not respond.
    Execute(RedisError),
}

impl RedisOrigin {
    /// Creates the origin without connecting.
    ///
    /// # Errors
    ///
    /// Returns an error if `url`, `sentinel`, `ca_file`, `cert_file` or `key_file` is invalid.
    pub fn new(config: RedisConfig) -> Result<Self, ConfigError> {
        let servers = RedisServers::from_config(&config)?;
        let login = servers::login(&config.url);
        let definition = Definition::of("redis")
            .with("database", login.as_ref().map(|login| login.db()))
            .with("user", login.as_ref().and_then(|login| login.username()))
            .with("prefix", [&config.prefix]);
        let address = servers::describe(&config.url);
        let hosts = BTreeSet::from_iter(address.split(','));
        let source = Definition::of("redis").with("host", hosts).with("sentinel", &config.sentinel);
        Ok(Self {
            definition: definition.into_text(),
            source: source.into_text(),
            renewal: matches!(servers, RedisServers::Standalone(_)).then(RenewalTimer::default),
            servers: Arc::new(servers.into()),
            address,
            writes_ttl: config.writes_ttl,
            pttl_warning: Once::new(),
            prefix: config.prefix.into(),
            connection: Arc::default(),
        })
    }

    /// Returns the shared connection and its generation, connecting if necessary.
    async fn ensure_connected(&self) -> Result<(RedisConnection, u64), RedisError> {
        let current = || {
            let connection = self.connection.lock();
            connection.current.clone().map(|current| (current, connection.generation))
        };
        if let Some(current) = current() {
            return Ok(current);
        }
        let mut servers = self.servers.lock().await;
        if let Some(current) = current() {
            return Ok(current);
        }
        let opened = servers.connect().await?;
        let mut connection = self.connection.lock();
        connection.replace(opened.clone());
        Ok((opened, connection.generation))
    }

    async fn renew_if_due(&self) {
        if let Some(renewal) = &self.renewal {
            renewal.renew_if_due(|| self.renew()).await;
        }
    }

    /// Replaces the connection if a new one can load. A server accepts connections while it reads its snapshot, for
    /// example. Does nothing if another connection is being opened.
    fn renew(&self) -> impl Future<Output = ()> + Send + use<> {
        let (servers, connection, prefix) = (self.servers.clone(), self.connection.clone(), self.prefix.clone());
        async move {
            let Ok(mut servers) = servers.try_lock() else { return };
            match servers.connect_and_read(&prefix).await {
                Ok(opened) => connection.lock().replace(opened),
                Err(error) => {
                    let error = connect_error_message(&error);
                    tracing::warn!(%error, "the connection to an origin can't be renewed, so the old one stays in use");
                }
            }
        }
    }

    /// Sends a read-only command, retrying once if the connection broke or leads to a replica.
    async fn send_read<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, RedisCommandError> {
        self.renew_if_due().await;
        let first = if self.has_been_idle() {
            timeout(WAKE_TIME_MAX, self.read_once(command)).await
        } else {
            Ok(self.read_once(command).await)
        };
        match first {
            Ok(Err(RedisCommandError::Execute(error))) if !is_server_reply(&error) || is_replica(&error) => {}
            Ok(result) => return result,
            Err(_elapsed) => {}
        }
        self.read_once(command).await
    }

    /// Sends a write command. Retries only if a replica rejected it, which proves that it was not applied.
    async fn send_write(&self, command: &Cmd) -> Result<(), RedisCommandError> {
        self.renew_if_due().await;
        if self.has_been_idle() {
            // Ignore the result. If the connection is broken, the PING discards it and the write opens a new one.
            let _ping = timeout(WAKE_TIME_MAX, self.write_once(&redis::cmd("PING"))).await;
        }
        match self.write_once(command).await {
            Err(RedisCommandError::Execute(error)) if is_replica(&error) => self.write_once(command).await,
            result => result,
        }
    }

    fn has_been_idle(&self) -> bool {
        let connection = self.connection.lock();
        connection.current.is_some()
            && connection.last_response.is_none_or(|answered| answered.elapsed() >= PING_AFTER_IDLE)
    }

    async fn read_once<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, RedisCommandError> {
        self.execute(|connection| connection.read(command)).await
    }

    async fn write_once(&self, command: &Cmd) -> Result<(), RedisCommandError> {
        self.execute(|connection| connection.write(command)).await
    }

    async fn execute<T, F>(&self, send: impl FnOnce(RedisConnection) -> F) -> Result<T, RedisCommandError>
    where
        F: Future<Output = Result<T, RedisError>>,
    {
        let (connection, generation) = self.ensure_connected().await.map_err(RedisCommandError::Connect)?;
        let is_cluster = connection.is_cluster();
        let mut guard = CommandGuard { origin: self, generation, is_usable: false };
        let result = send(connection).await;
        // A cluster's client repairs itself after an error.
        guard.is_usable =
            is_cluster || result.as_ref().err().is_none_or(|error| is_server_reply(error) && !is_replica(error));
        result.map_err(RedisCommandError::Execute)
    }

    fn command(&self, name: &str, key: &Key) -> Cmd {
        let mut command = redis::cmd(name);
        command.arg([self.prefix.as_bytes(), key.as_bytes()].concat());
        command
    }

    async fn get(&self, request: LoadRequest) -> Result<Loaded, Error> {
        let (get, pttl) = (self.command("GET", &request.key), self.command("PTTL", &request.key));
        let (found, left_ms) = join(self.send_read::<Option<Vec<u8>>>(&get), self.send_read::<i64>(&pttl)).await;
        let Some(bytes) = found.map_err(load_error)? else { return Ok(Loaded::nothing()) };
        if bytes.len() > request.value_len_max {
            return Err(too_large(request.value_len_max));
        }
        let expiry = match left_ms {
            Ok(-1) => None,
            // -2 means that the key has just gone.
            Ok(left_ms) => Some(Duration::from_millis(left_ms.try_into().unwrap_or(0))),
            Err(RedisCommandError::Execute(error)) if matches!(error.code(), Some("NOPERM" | "ERR")) => {
                let (origin, reason) = (&self.address, Excerpt(&error));
                let message = "Redis refuses PTTL, so loaded values are not cached: allow +pttl";
                self.pttl_warning.call_once(|| tracing::warn!(%origin, %reason, "{message}"));
                // The key may expire at any moment.
                Some(Duration::ZERO)
            }
            Err(failure) => return Err(load_error(failure)),
        };
        Ok(Loaded::value(Value::new(bytes.into_boxed_slice()).with_expiry(expiry)))
    }

    async fn write(&self, update: Update) -> Result<(), UpdateError> {
        let command = match &update.change {
            Change::Put(value) => {
                let mut command = self.command("SET", &update.key);
                command.arg(&value[..]);
                if let Some(expiry) = value.expiry().filter(|expiry| self.writes_ttl && *expiry <= EXPIRY_MAX) {
                    command.arg("PX").arg(expiry.as_millis().max(1).to_string());
                }
                command
            }
            Change::Delete => self.command("DEL", &update.key),
        };
        self.send_write(&command).await.map_err(|failure| match failure {
            RedisCommandError::Connect(error) => UpdateError::unreached(connect_error_message(&error)),
            RedisCommandError::Execute(error) => match error.code() {
                Some(code) if is_retryable_code(code) => UpdateError::unreached(format_args!(
                    "the Redis origin can't accept writes now ({code}): see its log"
                )),
                // SET takes any bytes, so the value is hardly at fault.
                Some(code) => UpdateError::premature(Error::origin(format_args!(
                    "the Redis origin refused the change ({}): see its log",
                    Excerpt(code)
                ))),
                None if cluster::was_not_sent(&error) => UpdateError::unreached(connect_error_message(&error)),
                None => UpdateError::unknown(format_args!(
                    "the Redis origin did not confirm the write, so its outcome is unknown ({}): see its log",
                    root_cause(&error)
                )),
            },
        })
    }
}

fn load_error(failure: RedisCommandError) -> Error {
    let error = match failure {
        RedisCommandError::Connect(error) => return Error::origin(connect_error_message(&error)).with_reason(error),
        RedisCommandError::Execute(error) => error,
    };
    let message = match error.code() {
        Some("WRONGTYPE") => "the key holds no string at the Redis origin (WRONGTYPE): delete it there".to_owned(),
        Some(code) => format!("the Redis origin answered with an error ({}): see its log", Excerpt(code)),
        None => format!("the Redis origin did not complete its response ({}): see its log", root_cause(&error)),
    };
    let failed = Error::origin(message).with_reason(&error);
    if is_about_one_key(&error) { failed.about_one_key() } else { failed }
}

fn is_about_one_key(error: &RedisError) -> bool {
    // NOPERM names either the command or the key.
    let is_denied_key = error.code() == Some("NOPERM") && error.detail().is_some_and(|text| text.contains("to access"));
    error.code() == Some("WRONGTYPE") || is_denied_key
}

/// Returns whether the server sent this error, which means that the connection still works.
fn is_server_reply(error: &RedisError) -> bool {
    error.code().is_some()
}

/// Returns whether the server reports being a replica. After a failover, reconnecting finds the new primary through DNS
/// or the Sentinels.
fn is_replica(error: &RedisError) -> bool {
    matches!(error.code(), Some("READONLY" | "MASTERDOWN"))
}

/// Returns whether the error reflects the server's state or permissions rather than this particular write, so that a
/// retry may succeed later.
fn is_retryable_code(code: &str) -> bool {
    const CODES: [&str; 13] = [
        "OOM",
        "LOADING",
        "BUSY",
        "NOREPLICAS",
        "MISCONF",
        "READONLY",
        "MASTERDOWN",
        "CLUSTERDOWN",
        "TRYAGAIN",
        "MOVED",
        "ASK",
        "NOAUTH",
        "NOPERM",
    ];
    CODES.contains(&code)
}

fn connect_error_message(error: &RedisError) -> String {
    match error.code() {
        Some(code) => {
            format!("the Redis origin rejected the connection ({}): check its url and its log", Excerpt(code))
        }
        None if error.kind() == redis::ErrorKind::AuthenticationFailed => {
            "the Redis origin rejected the login: check the user and password in its url".to_owned()
        }
        None => format!("the Redis origin {}", describe_unreached(error)),
    }
}

/// Guards an in-flight command. Discards the connection if it is dropped without a usable response.
struct CommandGuard<'origin> {
    origin: &'origin RedisOrigin,
    generation: u64,
    is_usable: bool,
}

impl Drop for CommandGuard<'_> {
    fn drop(&mut self) {
        let mut connection = self.origin.connection.lock();
        if connection.generation != self.generation {
            return;
        }
        if self.is_usable {
            connection.last_response = Some(Instant::now());
        } else if !connection.current.as_ref().is_some_and(RedisConnection::is_cluster) {
            connection.current = None;
        } else if let Ok(runtime) = Handle::try_current() {
            // The client would wait for ever for a primary that hangs, but it may be the only way to the other nodes.
            runtime.spawn(self.origin.renew());
        }
    }
}

impl std::fmt::Debug for RedisOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedisOrigin").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

impl Loader for RedisOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move { Ok(self.get(request).await?) })
    }

    fn definition(&self) -> Option<String> {
        Some(self.definition.clone())
    }

    fn source_id(&self, _salt: u64) -> Option<Vec<u8>> {
        Some(self.source.clone().into_bytes())
    }

    fn address(&self) -> Option<&str> {
        Some(&self.address)
    }

    fn batch_len_max(&self) -> usize {
        BATCH_LEN_MAX
    }

    /// Pipelines one GET per key. MGET would report keys of the wrong type as missing.
    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async move { Ok(join_all(requests.into_iter().map(|request| self.load(request))).await) })
    }
}

impl Store for RedisOrigin {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(self.write(update))
    }

    fn applies_expiry(&self) -> bool {
        self.writes_ttl
    }

    fn update_batch_len_max(&self) -> usize {
        BATCH_LEN_MAX
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(join_all(updates.into_iter().map(|update| self.update(update))))
    }
}
