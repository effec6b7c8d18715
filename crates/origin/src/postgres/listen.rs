//! [`PostgresChanges`]: a feed of external row changes, reported by `NOTIFY`. `notification.rs` parses the payloads.
//!
//! The feed uses a dedicated connection and pings it regularly, because a dead connection looks the same as a table
//! that never changes.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, poll_fn},
    stream,
};
use larder_core::{
    LoadError,
    changes::{ChangeFeed, Changes, SILENCE_MAX},
};
use tokio::{
    sync::mpsc,
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_postgres::{AsyncMessage, Client, Config};

use super::{
    notification,
    pool::connect_error,
    pooler::is_direct_connection,
    servers::{CONNECT_TIME_MAX, PostgresServers},
    tls::PostgresTls,
    url::PostgresUrl,
};
use crate::{ConfigError, PostgresConfig, root_cause};

/// The interval between pings, and the timeout of each.
const PING_INTERVAL: Duration = Duration::from_millis(2_400);

const _: () = assert!(2 * PING_INTERVAL.as_millis() <= SILENCE_MAX.as_millis());

/// The error for a transaction pooler, which doesn't forward notifications.
const POOLER_ERROR: &str =
    "the URL points to a transaction pooler, which does not forward notifications: set listen_url to the server itself";

/// The maximum number of queued notifications. Beyond this, the server buffers them.
const QUEUED_NOTIFICATIONS_MAX: usize = 4_096;

/// The maximum length of a channel name, in bytes. PostgreSQL truncates longer names.
const CHANNEL_LEN_MAX: usize = 63;

/// A change feed that listens on a PostgreSQL notification channel.
///
/// An empty payload invalidates the whole group. A JSON object such as `{"keys":["42"],"tags":["team:red"]}`
/// invalidates those keys and tags. Any other payload is treated as a single key.
///
/// # Examples
///
/// ```no_run
/// use std::sync::Arc;
///
/// use larder_core::{Group, Locks};
/// use larder_origin::{PostgresChanges, PostgresConfig};
///
/// # async fn example(users: Group, locks: Locks) -> Result<(), larder_origin::ConfigError> {
/// let config = PostgresConfig::new("postgres://larder@127.0.0.1/app", "SELECT body FROM users WHERE id = $1");
/// let changes = PostgresChanges::new(&config, "users_changed")?;
/// tokio::spawn(users.follow_changes(Arc::new(changes), locks));
/// # Ok(())
/// # }
/// ```
pub struct PostgresChanges {
    servers: PostgresServers,
    ca_file: Option<PathBuf>,
    channel: String,
}

impl PostgresChanges {
    /// Creates a feed for `channel` in the configured database. The name is case-sensitive, as in `pg_notify`. Note
    /// that `NOTIFY` and `LISTEN` statements lowercase unquoted names.
    ///
    /// # Errors
    ///
    /// Fails if `url`, `ca_file` or `listen` is invalid.
    pub fn new(config: &PostgresConfig, channel: impl Into<String>) -> Result<Self, ConfigError> {
        let channel = channel.into();
        Self::check(&channel, None)?;
        let ca_file = config.ca_file.clone();
        Ok(Self { servers: parse_servers(&config.url, ca_file.as_deref())?, ca_file, channel })
    }

    /// Validates a channel name and URL without accessing files or the network.
    ///
    /// # Errors
    ///
    /// Fails if `listen` or `listen_url` is invalid.
    pub fn check(channel: &str, url: Option<&str>) -> Result<(), ConfigError> {
        if channel.is_empty() || channel.len() > CHANNEL_LEN_MAX || channel.contains('\0') {
            return Err(ConfigError::new("listen", "must be the name of a channel, 1 to 63 bytes long"));
        }
        url.map_or(Ok(()), |url| PostgresUrl::parse(url).map(drop).map_err(|error| listen_url_error(&error)))
    }

    /// Listens at a different URL. Use this to connect directly to the server when the configured URL is a pooler.
    ///
    /// # Errors
    ///
    /// Fails if `listen_url` is invalid.
    pub fn at(self, url: &str) -> Result<Self, ConfigError> {
        let servers = parse_servers(url, self.ca_file.as_deref()).map_err(|error| listen_url_error(&error))?;
        Ok(Self { servers, ..self })
    }
}

fn listen_url_error(error: &ConfigError) -> ConfigError {
    ConfigError::new("listen_url", error.message())
}

fn parse_servers(url: &str, ca_file: Option<&Path>) -> Result<PostgresServers, ConfigError> {
    let target = PostgresUrl::parse(url)?;
    let tls = PostgresTls::new(&target.security, ca_file)?;
    Ok(PostgresServers::new(target, tls))
}

impl std::fmt::Debug for PostgresChanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresChanges").field("channel", &self.channel).finish_non_exhaustive()
    }
}

impl ChangeFeed for PostgresChanges {
    fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
        Box::pin(async move {
            let open = |address: Config| {
                let tls = self.servers.tls();
                async move { address.connect(tls).await.map_err(|error| connect_error(&error)) }.boxed()
            };
            let (client, mut connection) =
                self.servers.connect_to_any(open).await.map_err(|error| error.client_message())?;
            let (sender, payloads) = mpsc::channel(QUEUED_NOTIFICATIONS_MAX);
            let reader = tokio::spawn(async move {
                let close_reason = loop {
                    match poll_fn(|context| connection.poll_message(context)).await {
                        Some(Ok(AsyncMessage::Notification(notice))) => {
                            if sender.send(Ok(notice.payload().to_owned())).await.is_err() {
                                return;
                            }
                        }
                        Some(Ok(_)) => {}
                        Some(Err(error)) => break root_cause(&error),
                        None => break "the server has closed the connection".to_owned(),
                    }
                };
                // Sending fails only if the stream was dropped.
                drop(sender.send(Err(close_reason)).await);
            });
            let reader = ReaderGuard(reader.abort_handle());
            let subscribe = async {
                let failed = |error: tokio_postgres::Error| LoadError::from(root_cause(&error));
                if !is_direct_connection(&client).await.map_err(failed)? {
                    return Err(POOLER_ERROR.into());
                }
                let channel = self.channel.replace('"', "\"\"");
                client.batch_execute(&format!("LISTEN \"{channel}\"")).await.map_err(failed)
            };
            timeout(CONNECT_TIME_MAX, subscribe).await.map_err(|_| "the server does not answer")??;
            let payloads = stream::unfold((payloads, reader), |(mut payloads, reader)| async move {
                Some((payloads.recv().await?, (payloads, reader)))
            });
            let changes = payloads.flat_map(|notice| match notice {
                Ok(text) => stream::iter(notification::parse(&text).into_iter().map(Ok).collect::<Vec<_>>()),
                Err(error) => stream::iter(vec![Err(error.into())]),
            });
            Ok(stream::select(changes, stream::once(ping_until_failure(client)).map(Err)).boxed())
        })
    }
}

/// Aborts the connection's reader task when dropped.
struct ReaderGuard(AbortHandle);

impl Drop for ReaderGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Pings the server until it stops responding, then returns the error.
async fn ping_until_failure(client: Client) -> LoadError {
    loop {
        sleep(PING_INTERVAL).await;
        match timeout(PING_INTERVAL, client.simple_query("")).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return root_cause(&error).into(),
            Err(_) => return "the server does not answer any more".into(),
        }
    }
}
