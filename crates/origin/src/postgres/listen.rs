//! [`PostgresChanges`]: rows that others change, as the database tells them by `NOTIFY`. What a notification says is in `notification.rs`.
//!
//! They come over a connection of its own, which is asked all the time whether it is alive: one that has gone silent would look like a table
//! that nobody changes.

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

/// How often the connection is asked whether it is alive, and how long the answer may take.
const PING_INTERVAL: Duration = Duration::from_millis(2_400);

const _: () = assert!(2 * PING_INTERVAL.as_millis() <= SILENCE_MAX.as_millis());

/// What to do about a pooler, which passes on no notifications.
const POOLER_ERROR: &str = "the URL leads to a pooler that lends connections for a transaction each, and so tells no changes: set listen_url to the server itself";

/// How many notifications may wait to be looked at. While more do, the server keeps them.
const QUEUED_NOTIFICATIONS_MAX: usize = 4_096;

/// The longest name of a channel, in bytes: PostgreSQL cuts longer ones.
const CHANNEL_LEN_MAX: usize = 63;

/// The notifications of one channel of a PostgreSQL database: each names what was changed. One without a text: everything; an object such as
/// `{"keys":["42"],"tags":["team:red"]}`: these; any other text: that key.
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
    /// Those of `channel` at the database of this configuration. `channel` is its exact name, as `pg_notify` is given it; PostgreSQL makes names in
    /// `NOTIFY` and `LISTEN` statements lower-case unless they stand in quotes.
    ///
    /// # Errors
    ///
    /// Of the settings `url`, `ca_file` and `listen`.
    pub fn new(config: &PostgresConfig, channel: impl Into<String>) -> Result<Self, ConfigError> {
        let channel = channel.into();
        Self::check(&channel, None)?;
        let ca_file = config.ca_file.clone();
        Ok(Self { servers: parse_servers(&config.url, ca_file.as_deref())?, ca_file, channel })
    }

    /// Whether a channel can be heard at `url`, as far as the settings say it themselves: no file is read, and nobody is asked.
    ///
    /// # Errors
    ///
    /// Of the settings `listen` and `listen_url`.
    pub fn check(channel: &str, url: Option<&str>) -> Result<(), ConfigError> {
        if channel.is_empty() || channel.len() > CHANNEL_LEN_MAX || channel.contains('\0') {
            return Err(ConfigError::new("listen", "must be the name of a channel, 1 to 63 bytes long"));
        }
        url.map_or(Ok(()), |url| PostgresUrl::parse(url).map(drop).map_err(|error| listen_url_error(&error)))
    }

    /// The same, heard at another URL: that of the server itself, where the configuration's leads to a pooler.
    ///
    /// # Errors
    ///
    /// Of the setting `listen_url`.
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
                // Nobody listens any more where that can't be told.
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

/// Reads a connection until it is dropped.
struct ReaderGuard(AbortHandle);

impl Drop for ReaderGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Ends when the server does not answer any more.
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
