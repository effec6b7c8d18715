//! [`PostgresChanges`]: a feed of external row changes, reported by `NOTIFY`. `notification.rs` parses the payloads.
//!
//! The feed uses a dedicated connection and pings it regularly, because a dead connection looks the same as a table
//! that never changes.

mod notification;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, poll_fn},
    stream,
};
use larder_core::{
    Error, Excerpt, LoadError, LogLimit,
    changes::{ChangeFeed, Changed, Changes, SILENCE_MAX},
    internal::FeedServer,
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_postgres::{AsyncMessage, Client, Config, Notification};

use self::notification::Notified;
use super::{
    pool::{ConnectError, connect_error},
    pooler::{is_direct_connection, query_text},
    role::ServerRole,
    servers::{CLOSE_TIME_MAX, Opened, PostgresServers, describe_address},
    tls::PostgresTls,
    url::PostgresUrl,
};
use crate::{
    ConfigError, PostgresConfig,
    renewal::feed::{FeedPlace, FeedSource, FeedSubscription, listen_to},
    root_cause,
};

/// The interval between pings, and the timeout of each.
const PING_INTERVAL: Duration = Duration::from_millis(2_400);

const _: () = assert!(2 * PING_INTERVAL.as_millis() <= SILENCE_MAX.as_millis());

/// The error for a transaction pooler, which doesn't forward notifications.
const POOLER_ERROR: &str =
    "the URL points to a transaction pooler, which does not forward notifications: set listen_url to the server itself";

/// The channel on which the feed tests whether a pooler forwards notifications.
const PROBE_CHANNEL: &str = "larder_probe";

/// How long that test waits for its notification.
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);

/// Tells one run of a server from all others, and needs no privilege by default.
const SERVER_QUERY: &str = "SELECT extract(epoch FROM pg_postmaster_start_time())";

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
/// use larder_core::Group;
/// use larder_origin::{PostgresChanges, PostgresConfig};
///
/// # async fn example(users: Group) -> Result<(), larder_origin::ConfigError> {
/// let config = PostgresConfig::new("postgres://larder@127.0.0.1/app", "SELECT body FROM users WHERE id = $1");
/// let changes = PostgresChanges::new(&config, "users_changed")?;
/// tokio::spawn(users.follow_feed(Arc::new(changes)));
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct PostgresChanges {
    servers: Arc<PostgresServers>,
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

fn parse_servers(url: &str, ca_file: Option<&Path>) -> Result<Arc<PostgresServers>, ConfigError> {
    let target = PostgresUrl::parse(url)?;
    let tls = PostgresTls::new(&target.security, ca_file)?;
    Ok(Arc::new(PostgresServers::new(target, tls)))
}

impl std::fmt::Debug for PostgresChanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresChanges").field("channel", &self.channel).finish_non_exhaustive()
    }
}

impl ChangeFeed for PostgresChanges {
    fn listen(&self) -> BoxFuture<'_, Result<Changes, LoadError>> {
        Box::pin(async { Ok(self.listen_at_server().await?.0) })
    }

    fn listen_at_server(&self) -> BoxFuture<'_, Result<(Changes, FeedServer), LoadError>> {
        listen_to(Arc::new(self.clone())).boxed()
    }
}

impl FeedSource for PostgresChanges {
    fn subscribe(&self) -> BoxFuture<'_, Result<FeedSubscription, LoadError>> {
        Box::pin(async move {
            // A standby refuses LISTEN, so a host counts only once it has accepted that.
            let subscribed =
                self.servers.connect_to_any(|address, role| self.subscribe_at(address, role).boxed()).await;
            subscribed.map_err(|error| {
                let error = Error::from(error);
                error.reason().map_or_else(|| error.to_string(), |reason| format!("{error} ({reason})")).into()
            })
        })
    }
}

impl PostgresChanges {
    async fn subscribe_at(&self, address: Config, role: ServerRole) -> Opened<FeedSubscription> {
        let failed = |error| connect_error(&error);
        let (client, mut inbox) = self.connect(&address).await.map_err(failed)?;
        if !role.is_held_by(&client).await.map_err(failed)? {
            return Ok(None);
        }
        if !is_direct_connection(&client).await.map_err(failed)?
            && !self.is_notified(&address, &client, &mut inbox).await.map_err(failed)?
        {
            return Err(ConnectError::NotReady(Error::origin(POOLER_ERROR)));
        }
        let server = match query_text(&client, SERVER_QUERY).await {
            Err(refusal) if refusal.as_db_error().is_some() => None,
            server => server.map_err(failed)?,
        };
        let place = FeedPlace { address: describe_address(&address), server_ids: Vec::from_iter(server) };
        client.batch_execute(&format!("LISTEN \"{}\"", self.channel.replace('"', "\"\""))).await.map_err(failed)?;

        let (channel, log_limit) = (self.channel.clone(), LogLimit::default());
        let notices = stream::unfold(inbox, |mut inbox| async move { Some((inbox.recv().await?, inbox)) });
        let changes = notices.flat_map(move |notice| {
            stream::iter(match notice {
                Ok(notice) if notice.channel() == channel => {
                    read_changes(&notice, &log_limit).into_iter().map(Ok).collect()
                }
                Ok(_) => Vec::new(),
                Err(error) => vec![Err(error.into())],
            })
        });
        let changes = stream::select(changes, stream::once(ping_until_failure(client, role)).map(Err)).boxed();
        Ok(Some(FeedSubscription { changes, place: Some(place) }))
    }

    async fn connect(&self, address: &Config) -> Result<(Client, NoticeInbox), tokio_postgres::Error> {
        let (client, mut connection) = address.connect(self.servers.tls()).await?;
        let (sender, inbox) = mpsc::channel(QUEUED_NOTIFICATIONS_MAX);
        tokio::spawn(async move {
            let reading = async {
                let close_reason = loop {
                    match poll_fn(|context| connection.poll_message(context)).await {
                        // Sending fails only if the inbox was dropped.
                        Some(Ok(AsyncMessage::Notification(notice))) => drop(sender.send(Ok(notice)).await),
                        Some(Ok(_)) => {}
                        Some(Err(error)) => break root_cause(&error),
                        None => break "the server has closed the connection".to_owned(),
                    }
                };
                drop(sender.send(Err(close_reason)).await);
            };
            tokio::select! {
                () = reading => {}
                () = sender.closed().then(|()| sleep(CLOSE_TIME_MAX)) => {}
            }
        });
        Ok((client, inbox))
    }

    /// Returns whether `client` hears another connection while it is idle. Behind a pooler, only session mode allows
    /// that.
    async fn is_notified(
        &self,
        address: &Config,
        client: &Client,
        inbox: &mut NoticeInbox,
    ) -> Result<bool, tokio_postgres::Error> {
        client.batch_execute(&format!("LISTEN {PROBE_CHANNEL}")).await?;
        let (other, _its_inbox) = self.connect(address).await?;
        let token =
            query_text(&other, &format!("SELECT now()::text, pg_notify('{PROBE_CHANNEL}', now()::text)")).await?;
        let arrival = async {
            while let Some(Ok(notice)) = inbox.recv().await {
                if Some(notice.payload()) == token.as_deref() {
                    return true;
                }
            }
            false
        };
        let has_arrived = timeout(PROBE_TIME_MAX, arrival).await.unwrap_or(false);
        client.batch_execute(&format!("UNLISTEN {PROBE_CHANNEL}")).await?;
        Ok(has_arrived)
    }
}

fn read_changes(notice: &Notification, log_limit: &LogLimit) -> Vec<Changed> {
    let Notified { changes, is_understood } = notification::parse(notice.payload());
    if !is_understood && let Some(skipped) = log_limit.admit(()) {
        let (channel, payload) = (notice.channel(), Excerpt(notice.payload()));
        tracing::warn!(channel, %payload, skipped, "a notification is not understood: send a key, or an object with keys, tags or all");
    }
    changes
}

/// A connection's notifications, and finally the reason why it closed. Dropping this closes it.
type NoticeInbox = mpsc::Receiver<Result<Notification, String>>;

/// Pings the server until it stops responding, then returns the error.
async fn ping_until_failure(client: Client, role: ServerRole) -> LoadError {
    loop {
        sleep(PING_INTERVAL).await;
        match timeout(PING_INTERVAL, role.ping(&client)).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => return "the server is no longer the primary".into(),
            Ok(Err(error)) => return root_cause(&error).into(),
            Err(_) => return "the server does not answer any more".into(),
        }
    }
}
