//! [`QueryFollower`]: keeps the results of a query current from PostgreSQL's logical replication.
//!
//! | Module | Job |
//! |---|---|
//! | `analysis/` | asks the server what a query reads, and whether that can be followed |
//! | `rules/` | derives from the query's plan which keys a changed row can affect, without a server |
//! | `stream/` | reads the changes of a database, and applies the rules of each of its queries |
//! | `tags.rs` | names the tags of keys, and the one that a change raises |
//! | `server.rs` | opens direct connections, and checks that the server allows all this |
//! | `probe.rs` | notices that a URL has come to lead to another server |
//! | `loads.rs` | keeps loads on the server, and on the schema, that are followed |
//! | `lifetimes.rs` | gets them the statement that limits a value if the query reads the clock |
//! | `error.rs` | says why a query is not followed |
//! | `explain.rs` | describes the rules |
//! | `setup.rs` | writes the statements that publish the tables |
//!
//! `docs/internals/following.md` explains why no change is missed.

mod analysis;
mod error;
mod explain;
mod lifetimes;
mod loads;
mod probe;
mod rules;
mod server;
mod setup;
mod stream;
mod tags;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use larder_core::{
    LoadError,
    internal::{FeedSink, OriginScope, QueryFeed, QuerySubscription},
};

pub use self::explain::Explanation;
use self::{
    analysis::{ANALYSIS_TIME_MAX, Analyser},
    error::FollowError,
    loads::LoadGuard,
    probe::MoveWatch,
    stream::DatabaseFeed,
};
pub(super) use self::{loads::LoadTerms, tags::QueryTags};
use super::{
    pool::{ConnectError, PooledConnection, PostgresPool},
    servers::{self, Endpoint},
    url::PostgresUrl,
};
use crate::ConfigError;

pub(super) struct QueryFollower {
    analyser: Arc<Analyser>,
    feed: Arc<DatabaseFeed>,
    database: String,
    moves: Arc<MoveWatch>,
    loads: LoadGuard,
}

impl QueryFollower {
    /// The changes come from `endpoint`, and the loads go through `pool` to `load_url`.
    pub(super) fn new(
        scope: &OriginScope,
        endpoint: &Endpoint,
        load_url: &PostgresUrl,
        pool: &PostgresPool,
        select: &str,
    ) -> Self {
        let name = endpoint.url.hosts.first().and_then(|login| login.get_dbname()).unwrap_or_default();
        let database = format!("{}/{name}", servers::identify(&endpoint.url));
        let feed = endpoint.shared::<DatabaseFeed>(scope);
        let of_loads = feed.probes.get(load_url.clone());
        let of_stream = feed.probes.get(endpoint.url.clone());
        let analyser = Analyser::new(endpoint.servers(), pool.clone(), select.into(), feed.analysis_turns.clone());
        let analyser = Arc::new(analyser);
        let moves = Arc::new(MoveWatch { analyser: analyser.clone(), of_loads, of_stream });
        Self { loads: LoadGuard::new(&analyser), analyser, feed, database, moves }
    }

    /// Fails if the query is known to be one that can't be followed.
    pub(super) async fn check_settings(&self) -> Result<(), ConfigError> {
        match self.analyser.analyse(ANALYSIS_TIME_MAX).await.and_then(|analysis| analysis.query) {
            Err(FollowError::Refused(error)) => Err(error),
            // The listeners report the rest, and keep trying.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    pub(super) async fn explain(&self) -> Result<Explanation, LoadError> {
        let analysis = self.analyser.analyse(ANALYSIS_TIME_MAX).await?;
        Ok(Explanation::new(&*analysis.query.clone()?, &analysis.server, self.analyser.pattern()))
    }

    /// Returns a connection for a load.
    pub(super) async fn acquire(&self) -> Result<(PooledConnection, LoadTerms), ConnectError> {
        let terms = self.loads.terms().await;
        Ok((self.loads.acquire(&terms).await?, terms))
    }

    /// Returns whether a value that was loaded on this connection may be cached.
    pub(super) async fn allows_caching(&self, connection: &PooledConnection, terms: &LoadTerms) -> bool {
        self.loads.allows_caching(connection, terms).await
    }
}

impl QueryFeed for QueryFollower {
    fn database(&self) -> &str {
        &self.database
    }

    fn check(&self) -> BoxFuture<'_, Result<(), LoadError>> {
        Box::pin(async { Ok(self.analyser.analyse(ANALYSIS_TIME_MAX).await?.followable().map(drop)?) })
    }

    fn subscribe(&self, sink: FeedSink) -> BoxFuture<'_, Result<QuerySubscription, LoadError>> {
        Box::pin(async {
            let analysis = self.analyser.analyse(ANALYSIS_TIME_MAX).await?;
            let (session, server) = (analysis.session, analysis.server.id);
            self.moves.check(server).await?;
            let (stream, end) = self.feed.subscribe(self.analyser.clone(), analysis, sink).await?;
            let moved = self.moves.clone().wait_for_move(server, session);
            let end = async move {
                tokio::select! {
                    error = end => error.into(),
                    error = moved => error.into(),
                }
            };
            Ok(QuerySubscription { stream, end: Box::pin(end) })
        })
    }

    fn obstacle(&self) -> Option<String> {
        self.feed.obstacle.get()
    }

    fn cache_only_from(&self, server: u64) {
        self.loads.follow(server);
    }

    fn begin_load(&self, generation: u64) {
        self.loads.enter_generation(generation);
    }
}
