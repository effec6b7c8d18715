//! [`QueryFollower`]: keeps the results of a query current from PostgreSQL's logical replication.
//!
//! | Module | Job |
//! |---|---|
//! | `analysis/` | asks the server what a query reads, and whether that can be followed |
//! | `rules/` | derives from the query's plan which keys a changed row can affect, without a server |
//! | `stream/` | reads the changes of a database, and applies the rules of each of its queries |
//! | `server.rs` | opens direct connections, and checks that the server allows all this |
//! | `explain.rs` | describes the rules, and writes the statements that an administrator runs |
//!
//! `docs/internals/following.md` explains why no change is missed.

mod analysis;
mod explain;
mod rules;
mod server;
mod stream;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use futures_util::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture};
use larder_core::{
    Excerpt, LoadError,
    internal::{QueryFeed, QuerySubscription},
};

pub use self::explain::Explanation;
use self::{
    analysis::{ANALYSIS_TIME_MAX, Analyser},
    server::session_id,
    stream::{DatabaseFeed, moved_error},
};
use super::{
    PostgresConfig,
    pool::{ConnectError, PooledConnection, PostgresPool},
    servers::{self, PostgresServers},
    tls::PostgresTls,
};
use crate::{ConfigError, root_cause};

/// Why a query is not followed. Operators see these messages.
#[derive(Clone, Debug, thiserror::Error)]
enum FollowError {
    /// The configuration has to change.
    #[error(transparent)]
    Refused(#[from] ConfigError),
    /// This may pass, or an administrator can cure it while the nodes run.
    #[error("{0}")]
    Unavailable(String),
}

impl FollowError {
    /// `cause` completes "it …", and `remedy` is an instruction.
    fn refusal(cause: impl std::fmt::Display, remedy: &str) -> Self {
        ConfigError::new("select", format!("can't be followed, because it {}: {remedy}", Excerpt(cause))).into()
    }
}

impl From<tokio_postgres::Error> for FollowError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Unavailable(format!("a query of the feed has failed: {}", root_cause(&error)))
    }
}

impl From<ConnectError> for FollowError {
    fn from(error: ConnectError) -> Self {
        Self::Unavailable(error.describe())
    }
}

pub(super) struct QueryFollower {
    analyser: Arc<Analyser>,
    feed: Arc<DatabaseFeed>,
    database: String,
    /// The [session](session_id) for which the query is followed, or zero before it has been.
    followed_session: AtomicU64,
}

impl QueryFollower {
    pub(super) fn new(config: &PostgresConfig, pool: &PostgresPool) -> Result<Self, ConfigError> {
        let target = config.parse_listen_url()?;
        let tls = PostgresTls::new(&target.security, config.ca_file.as_deref())?;
        let name = target.hosts.first().and_then(|login| login.get_dbname()).unwrap_or_default();
        let database = format!("{}/{name}", servers::identify(&target));
        let feed = DatabaseFeed::of(&target, config.ca_file.as_deref());
        let servers = PostgresServers::new(target, tls);
        let analyser = Analyser::new(servers, pool.clone(), config.sql.select.clone(), feed.analysis_turns.clone());
        Ok(Self { analyser: Arc::new(analyser), feed, database, followed_session: AtomicU64::default() })
    }

    /// Fails if the query is known to be one that can't be followed.
    pub(super) async fn check_settings(&self) -> Result<(), ConfigError> {
        match self.analyser.analyse(ANALYSIS_TIME_MAX).await.and_then(|analysis| analysis.query) {
            Err(FollowError::Refused(error)) => Err(error),
            // The listeners report the rest, and keep trying.
            Ok(_) | Err(FollowError::Unavailable(_)) => Ok(()),
        }
    }

    pub(super) async fn explain(&self) -> Result<Explanation, LoadError> {
        let analysis = self.analyser.analyse(ANALYSIS_TIME_MAX).await?;
        Ok(Explanation::new(&*analysis.query.clone()?, &analysis.server, self.analyser.pattern()))
    }

    /// Returns `false` if a load's connection has another server or other settings than are followed, as just after a move.
    pub(super) async fn hears_of_changes_at(&self, connection: &PooledConnection) -> bool {
        let followed = self.followed_session.load(Relaxed);
        if followed == 0 || connection.session_id().load(Relaxed) == followed {
            return true;
        }
        // Behind a pooler, the same connection may lead to another server by now.
        let Ok(id) = session_id(connection.client()).await else { return false };
        connection.session_id().store(id, Relaxed);
        id == followed
    }
}

impl QueryFeed for QueryFollower {
    fn database(&self) -> &str {
        &self.database
    }

    fn check(&self) -> BoxFuture<'_, Result<(), LoadError>> {
        Box::pin(async { Ok(self.analyser.analyse(ANALYSIS_TIME_MAX).await?.followable().map(drop)?) })
    }

    fn subscribe(&self) -> BoxFuture<'_, Result<QuerySubscription, LoadError>> {
        Box::pin(async {
            let analysis = self.analyser.analyse(ANALYSIS_TIME_MAX).await?;
            let (server, analyser) = (analysis.session, self.analyser.clone());
            let mut events = self.feed.subscribe(self.analyser.clone(), analysis)?;
            // The first event shows that the stream serves this query. It covers only commits that are visible already.
            events.recv().await.ok_or("the feed has ended")??;
            let events = futures_util::stream::poll_fn(move |context| events.poll_recv(context));
            let change = async move { analyser.wait_for_other_session(server).await }.map(|()| Err(moved_error()));
            let events = futures_util::stream::select(events, change.into_stream()).err_into().boxed();
            Ok(QuerySubscription { events, server, hasten: self.feed.hasten.clone() })
        })
    }

    fn cache_only_from(&self, server: u64) {
        self.followed_session.store(server, Relaxed);
    }
}
