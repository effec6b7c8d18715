//! [`RedisOrigin`]: a string a key, in Redis or Valkey.

mod changes;
mod servers;

use std::{path::PathBuf, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use larder_core::{Change, Error, Key, LoadError, LoadRequest, Loaded, Loader, Store, Update, UpdateError};
use parking_lot::Mutex;
use redis::{Cmd, FromRedisValue, RedisError};
use tokio::time::Instant;

pub use self::changes::RedisChanges;
use self::servers::{RedisConnection, RedisServers};
use crate::{ConfigError, root_cause, too_large};

/// After how long without an answer a connection is tried before a change is sent over it. Servers close what is idle, Redis itself after a
/// second at the earliest (`timeout 1`), and of a change that meets the closing nobody knows what became of it.
const PING_AFTER_IDLE: Duration = Duration::from_millis(500);

/// Keys in one batch: as many questions as are on their way at once.
const BATCH_LEN_MAX: usize = 100;

/// Where a [`RedisOrigin`] looks.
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
    sentinel: Option<String>,
    sentinel_password: Option<String>,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
}

impl RedisConfig {
    /// `url` is that of a server, `redis://user:password@host:port/database` or `unix:///path/of/socket`; `rediss://` is TLS. With
    /// [`cluster`](Self::cluster) and [`sentinel`](Self::sentinel) it may name several, `redis://user:password@a:6379,b:6379/0`, of which one
    /// that answers is enough.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            prefix: String::new(),
            is_cluster: false,
            sentinel: None,
            sentinel_password: None,
            ca_file: None,
            cert_file: None,
            key_file: None,
        }
    }

    /// What stands before each key at the server; nothing unless set.
    #[must_use]
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// The servers are nodes of a Redis Cluster: each key is asked for where it is, and the other nodes are found by those that are named.
    #[must_use]
    pub const fn cluster(mut self) -> Self {
        self.is_cluster = true;
        self
    }

    /// The servers are Sentinels, which say where the primary is that they call `name`. The URL's user, password and database are the
    /// primary's; a port that it leaves out is 26379.
    #[must_use]
    pub fn sentinel(mut self, name: impl Into<String>) -> Self {
        self.sentinel = Some(name.into());
        self
    }

    /// The password of the Sentinels themselves, if they have one.
    #[must_use]
    pub fn sentinel_password(mut self, password: impl Into<String>) -> Self {
        self.sentinel_password = Some(password.into());
        self
    }

    /// A PEM file with the certificates that servers are trusted by, in place of the system's.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// A PEM file with the certificate that is shown to servers, and its chain. It needs a [`key_file`](Self::key_file).
    #[must_use]
    pub fn cert_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.cert_file = Some(path.into());
        self
    }

    /// A PEM file with the key of the certificate that is shown to servers.
    #[must_use]
    pub fn key_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.key_file = Some(path.into());
        self
    }

    /// Whether an origin can be made of these settings, as far as they say it themselves: no file is read, and nobody is asked.
    ///
    /// # Errors
    ///
    /// Of the settings `url` and `sentinel`.
    pub fn check(&self) -> Result<(), ConfigError> {
        RedisServers::from_config(&Self { ca_file: None, cert_file: None, key_file: None, ..self.clone() }).map(drop)
    }
}

/// The URL may hold secrets: it is not shown.
impl std::fmt::Debug for RedisConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedisConfig").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

/// A Redis server that is asked for each key with GET.
///
/// A key that isn't there is nothing; one that holds no string is a failure. All share one connection, which is made when it is first
/// needed, and anew once it broke, somebody gave up waiting for it, or the server has become a replica. A load whose connection breaks is sent
/// once more. A value over the limit is refused once it has come. Needs a tokio runtime with time and I/O.
///
/// As a [`Store`] it sends SET and DEL, for which its user needs the rights, and over a connection that was idle a PING before. What became of
/// a change is unknown if the connection breaks; in a cluster it is sent again, as long as it is waited for. It doesn't fence: a write of a
/// node that stood still may undo a later one.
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
    connection: Mutex<SharedRedisConnection>,
    /// One connects at a time, and the others wait for what comes of it.
    servers: tokio::sync::Mutex<RedisServers>,
}

/// The connection that there is, and how many there were before it.
#[derive(Default)]
struct SharedRedisConnection {
    generation: u64,
    current: Option<RedisConnection>,
    /// When it last answered.
    last_response: Option<Instant>,
}

/// Why a command was not answered as it should be.
enum RedisCommandError {
    /// There was no connection to send it over.
    Connect(RedisError),
    /// The server answered with an error, or none came.
    Execute(RedisError),
}

impl RedisOrigin {
    /// Sets the origin up, without asking it anything yet.
    ///
    /// # Errors
    ///
    /// Of the settings `url`, `sentinel`, `ca_file`, `cert_file` and `key_file`.
    pub fn new(config: RedisConfig) -> Result<Self, ConfigError> {
        let servers = tokio::sync::Mutex::new(RedisServers::from_config(&config)?);
        Ok(Self { servers, prefix: config.prefix.into(), connection: Mutex::default() })
    }

    /// The connection, and its number.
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
        connection.generation += 1;
        connection.current = Some(opened.clone());
        connection.last_response = Some(Instant::now());
        Ok((opened, connection.generation))
    }

    /// Sends a command that may be sent again, because it changes nothing: once more if the connection turns out to be of no use.
    async fn send_read<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, RedisCommandError> {
        match self.execute(command).await {
            Err(RedisCommandError::Execute(error)) if !is_server_reply(&error) || is_replica(&error) => {
                self.execute(command).await
            }
            result => result,
        }
    }

    /// Sends a command that changes something: once more only if the first server was a replica, which takes none.
    async fn send_write(&self, command: &Cmd) -> Result<(), RedisCommandError> {
        if self.has_been_idle() {
            // Whatever comes of it, the next command goes over a connection that isn't known to be broken.
            let _ping = self.execute::<redis::Value>(&redis::cmd("PING")).await;
        }
        match self.execute::<redis::Value>(command).await {
            Err(RedisCommandError::Execute(error)) if is_replica(&error) => {
                self.execute::<redis::Value>(command).await.map(drop)
            }
            result => result.map(drop),
        }
    }

    fn has_been_idle(&self) -> bool {
        let connection = self.connection.lock();
        // A cluster's connections are tried and made anew by themselves.
        matches!(connection.current, Some(RedisConnection::Single(_)))
            && connection.last_response.is_none_or(|answered| answered.elapsed() >= PING_AFTER_IDLE)
    }

    async fn execute<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, RedisCommandError> {
        let (mut connection, generation) = self.ensure_connected().await.map_err(RedisCommandError::Connect)?;
        let mut guard = CommandGuard { origin: self, generation, has_response: false };
        let result = connection.query(command).await;
        guard.has_response =
            result.as_ref().map_or_else(|error| is_server_reply(error) && !is_replica(error), |_| true);
        result.map_err(RedisCommandError::Execute)
    }

    fn command(&self, name: &str, key: &Key) -> Cmd {
        let mut command = redis::cmd(name);
        command.arg([self.prefix.as_bytes(), key.as_bytes()].concat());
        command
    }

    async fn get(&self, request: LoadRequest) -> Result<Loaded, Error> {
        let found: Option<Vec<u8>> =
            self.send_read(&self.command("GET", &request.key)).await.map_err(|failure| match failure {
                RedisCommandError::Connect(error) => Error::origin(connect_error_message(&error)),
                RedisCommandError::Execute(error) => match error.code() {
                    Some("WRONGTYPE") => {
                        Error::origin("the key holds no string at the Redis origin (WRONGTYPE): delete it there")
                            .about_one_key()
                    }
                    Some(code) => {
                        Error::origin(format_args!("the Redis origin answered with an error ({code}): see its log"))
                    }
                    None => Error::origin(format_args!(
                        "the Redis origin broke off its answer ({}): see its log",
                        root_cause(&error)
                    )),
                },
            })?;
        match found {
            None => Ok(Loaded::nothing()),
            Some(value) if value.len() > request.value_len_max => Err(too_large(request.value_len_max)),
            Some(value) => Ok(Loaded::value(Bytes::from(value.into_boxed_slice()))),
        }
    }

    async fn write(&self, update: Update) -> Result<(), UpdateError> {
        let command = match &update.change {
            Change::Put(value) => {
                let mut command = self.command("SET", &update.key);
                command.arg(&value[..]);
                command
            }
            Change::Delete => self.command("DEL", &update.key),
        };
        self.send_write(&command).await.map_err(|failure| match failure {
            RedisCommandError::Connect(error) => UpdateError::unreached(connect_error_message(&error)),
            RedisCommandError::Execute(error) => match error.code() {
                Some(code) if is_retryable_code(code) => UpdateError::unreached(format_args!(
                    "the Redis origin did not take the change ({code}): see its log"
                )),
                Some(code) => {
                    UpdateError::refused(format_args!("the Redis origin refused the change ({code}): see its log"))
                }
                None => UpdateError::unknown(format_args!(
                    "the Redis origin did not say what became of a change ({}): see its log",
                    root_cause(&error)
                )),
            },
        })
    }
}

/// Whether an error came from the server, over a connection that lives on.
fn is_server_reply(error: &RedisError) -> bool {
    error.code().is_some()
}

/// Whether a server says that it is a replica. Where it was none before, its name or its Sentinels lead to another by now.
fn is_replica(error: &RedisError) -> bool {
    matches!(error.code(), Some("READONLY" | "MASTERDOWN"))
}

/// Whether an error says that the server takes no change now, whatever it is: it is full, loads, runs a script, lost its replicas or its
/// disk, is a replica itself, doesn't know us, or doesn't give us the right.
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
        Some(code) => format!("the Redis origin doesn't let us in ({code}): see its url and its log"),
        None => {
            format!("the Redis origin can't be reached ({}): see that it runs and that url names it", root_cause(error))
        }
    }
}

/// A command that is under way. If it ends without an answer, nobody trusts its connection any more.
struct CommandGuard<'origin> {
    origin: &'origin RedisOrigin,
    generation: u64,
    has_response: bool,
}

impl Drop for CommandGuard<'_> {
    fn drop(&mut self) {
        let mut connection = self.origin.connection.lock();
        if connection.generation != self.generation {
            return;
        }
        if self.has_response {
            connection.last_response = Some(Instant::now());
        } else {
            connection.current = None;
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

    fn batch_len_max(&self) -> usize {
        BATCH_LEN_MAX
    }

    /// As so many GETs, which go out together. MGET would take what holds no string for nothing.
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

    fn update_batch_len_max(&self) -> usize {
        BATCH_LEN_MAX
    }

    fn update_many(&self, updates: Vec<Update>) -> BoxFuture<'_, Vec<Result<(), UpdateError>>> {
        Box::pin(join_all(updates.into_iter().map(|update| self.update(update))))
    }
}
