//! [`PostgresChanges`]: a feed of external row changes, reported by `NOTIFY`. `notification.rs` parses the payloads.
//!
//! The feed uses a dedicated connection and pings it regularly, because a dead connection looks the same as a table
//! that never changes. With each ping, it also looks for a change of the schema (`schema.rs`).

mod notification;
mod schema;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use larder_core::{
    Error, Excerpt, LoadError, LogLimit,
    changes::{ChangeFeed, Changed, Changes, SILENCE_MAX},
    internal::FeedServer,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{Client, Config, Notification};

use self::{
    notification::Notified,
    schema::{LostTriggers, SchemaGuard},
};
use super::{
    pool::{ConnectError, connect_error},
    pooler::{is_direct_connection, query_text},
    role::ServerRole,
    servers::{Opened, PostgresServers, describe_address},
    tls::PostgresTls,
    url::PostgresUrl,
    watch::{FeedConnection, NoticeInbox},
};
use crate::{
    ConfigError, PostgresConfig,
    renewal::feed::{FeedPlace, FeedSource, FeedSubscription, listen_to},
    root_cause,
    sql::KeyPattern,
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

/// How long a tag that no key can have counts as a problem.
const STRAY_TAG_NOTICE_TIME: Duration = Duration::from_secs(600);

/// The maximum length of a channel name, in bytes. PostgreSQL truncates longer names.
const CHANNEL_LEN_MAX: usize = 63;

/// A change feed that listens on a PostgreSQL notification channel.
///
/// An empty payload invalidates the whole group. A JSON object such as `{"keys":["42"],"tags":["team:red"]}`
/// invalidates those keys and tags. Any other payload is treated as a single key. A change to the schema that the
/// configured `select` depends on invalidates the whole group too.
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
    select: Box<str>,
    pattern: Arc<KeyPattern>,
    lost_triggers: LostTriggers,
    /// The latest tag that no key can have, and when it arrived.
    stray_tag: Arc<Mutex<Option<(String, Instant)>>>,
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
        Ok(Self {
            servers: servers_of(config.parse_listen_url()?, config.ca_file.as_deref())?,
            ca_file: config.ca_file.clone(),
            channel,
            select: config.sql.select.clone(),
            pattern: config.parse_key()?,
            lost_triggers: LostTriggers::default(),
            stray_tag: Arc::default(),
        })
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
        let servers = PostgresUrl::parse(url).and_then(|target| servers_of(target, self.ca_file.as_deref()));
        Ok(Self { servers: servers.map_err(|error| listen_url_error(&error))?, ..self })
    }
}

fn listen_url_error(error: &ConfigError) -> ConfigError {
    ConfigError::new("listen_url", error.message())
}

fn servers_of(target: PostgresUrl, ca_file: Option<&Path>) -> Result<Arc<PostgresServers>, ConfigError> {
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

    fn blind_spot(&self) -> Option<String> {
        FeedSource::blind_spot(self)
    }
}

impl FeedSource for PostgresChanges {
    fn subscribe(&self) -> BoxFuture<'_, Result<FeedSubscription, LoadError>> {
        Box::pin(async move {
            // A standby refuses LISTEN, so a host counts only once it has accepted that.
            let subscribed =
                self.servers.connect_to_any(|address, role| self.subscribe_at(address, role).boxed()).await;
            subscribed.map_err(|error| error.describe().into())
        })
    }

    fn blind_spot(&self) -> Option<String> {
        if let Some((table, _)) = self.lost_triggers.lock().iter().find(|(_, is_lost)| **is_lost) {
            return Some(format!("the table {} has lost its trigger: create or enable it again", Excerpt(table)));
        }
        let (tag, _) = self.stray_tag.lock().clone().filter(|(_, at)| at.elapsed() < STRAY_TAG_NOTICE_TIME)?;
        Some(format!(
            "a notification has named the tag {tag}, which no row has: send keys, or NAME:VALUE for a part of key"
        ))
    }
}

impl PostgresChanges {
    async fn subscribe_at(&self, address: Config, role: ServerRole) -> Opened<FeedSubscription> {
        let failed = |error| connect_error(&error);
        let (connection, mut inbox) = FeedConnection::open(&address, self.servers.tls()).await.map_err(failed)?;
        let client = &connection.client;
        if !role.is_held_by(client).await.map_err(failed)? {
            return Ok(None);
        }
        if !is_direct_connection(client).await.map_err(failed)?
            && !self.is_notified(&address, client, &mut inbox).await.map_err(failed)?
        {
            return Err(ConnectError::NotReady(Error::origin(POOLER_ERROR)));
        }
        let server = match query_text(client, SERVER_QUERY).await {
            Err(refusal) if refusal.as_db_error().is_some() => None,
            server => server.map_err(failed)?,
        };
        let place = FeedPlace { address: describe_address(&address), server_ids: Vec::from_iter(server) };
        client.batch_execute(&format!("LISTEN \"{}\"", self.channel.replace('"', "\"\""))).await.map_err(failed)?;

        let (feed, log_limit) = (self.clone(), LogLimit::default());
        let notices = stream::unfold(inbox, |mut inbox| async move { Some((inbox.recv().await?, inbox)) });
        let changes = notices.flat_map(move |notice| {
            stream::iter(match notice {
                Ok(notice) if notice.channel() == feed.channel => {
                    feed.read_changes(&notice, &log_limit).into_iter().map(Ok).collect()
                }
                Ok(_) => Vec::new(),
                Err(error) => vec![Err(error.into())],
            })
        });
        let guard = SchemaGuard::new(self.select.clone(), self.lost_triggers.clone());
        let changes = stream::select(changes, watch_server(connection, role, guard)).boxed();
        Ok(Some(FeedSubscription { changes, place: Some(place) }))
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
        let (other, _its_inbox) = FeedConnection::open(address, self.servers.tls()).await?;
        let token =
            query_text(&other.client, &format!("SELECT now()::text, pg_notify('{PROBE_CHANNEL}', now()::text)"))
                .await?;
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

    fn read_changes(&self, notice: &Notification, log_limit: &LogLimit) -> Vec<Changed> {
        let Notified { changes, is_understood } = notification::parse(notice.payload());
        if !is_understood && let Some(skipped) = log_limit.admit(()) {
            let (channel, payload) = (notice.channel(), Excerpt(notice.payload()));
            tracing::warn!(channel, %payload, skipped, "a notification is not understood: send a key, or an object with keys, tags or all");
        }
        for change in &changes {
            if let Changed::Tag(tag) = change
                && self.pattern.value_in_tag(tag).is_none()
            {
                *self.stray_tag.lock() = Some((Excerpt(String::from_utf8_lossy(tag)).to_string(), Instant::now()));
            }
        }
        changes
    }
}

/// Pings the server, and reports changes of the schema, until the server stops responding.
fn watch_server(connection: FeedConnection, role: ServerRole, guard: SchemaGuard) -> Changes {
    let changes =
        stream::try_unfold((connection, guard, Duration::ZERO), move |(connection, mut guard, mut pause)| async move {
            loop {
                sleep(std::mem::replace(&mut pause, PING_INTERVAL)).await;
                let check = async { Ok((role.ping(&connection.client).await?, guard.has_changed(&connection).await?)) };
                let checked = timeout(PING_INTERVAL, check).await.or(Err("the server does not answer any more"))?;
                match checked.map_err(|error: tokio_postgres::Error| root_cause(&error))? {
                    (false, _) => return Err("the server is no longer the primary".into()),
                    (true, true) => return Ok(Some((Changed::Everything, (connection, guard, pause)))),
                    (true, false) => {}
                }
            }
        });
    changes.boxed()
}
