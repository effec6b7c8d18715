//! [`QueryFollower`]: keeps the results of a query current from PostgreSQL's logical replication.
//!
//! | Module | Job |
//! |---|---|
//! | `analysis/` | asks the server what a query reads, and whether that can be followed |
//! | `rules/` | derives from the query's plan which keys a changed row can affect, without a server |
//! | `stream/` | reads the changes of a database, and applies the rules of each of its queries |
//! | `server.rs` | opens direct connections, and checks that the server allows all this |
//! | `probe.rs` | notices that a URL has come to lead to another server |
//! | `loads.rs` | keeps loads on the server, and on the schema, that are followed |
//! | `error.rs` | says why a query is not followed |
//! | `explain.rs` | describes the rules |
//! | `setup.rs` | writes the statements that publish the tables |
//!
//! `docs/internals/following.md` explains why no change is missed.

mod analysis;
mod error;
mod explain;
mod loads;
mod probe;
mod rules;
mod server;
mod setup;
mod stream;

use std::sync::Arc;

use futures_util::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture};
use larder_core::{
    LoadError,
    internal::{OriginScope, QueryFeed, QuerySubscription},
};

pub use self::explain::Explanation;
use self::{
    analysis::{ANALYSIS_TIME_MAX, Analyser},
    error::FollowError,
    loads::LoadGuard,
    probe::MoveWatch,
    stream::DatabaseFeed,
};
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
        Self { analyser, feed, database, moves, loads: LoadGuard::new(pool.clone()) }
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
    pub(super) async fn acquire(&self) -> Result<PooledConnection, ConnectError> {
        self.loads.acquire().await
    }

    /// Returns whether a value that was loaded on this connection may be cached.
    pub(super) async fn is_followed_at(&self, connection: &PooledConnection) -> bool {
        self.loads.is_followed_at(connection).await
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
            let (session, server) = (analysis.session, analysis.server.id);
            self.moves.check(server).await?;
            let mut events = self.feed.subscribe(self.analyser.clone(), analysis)?;
            // The first event shows that the stream serves this query. It covers only commits that are visible already.
            events.recv().await.ok_or(FollowError::FeedEnded)??;
            // A query that is being analysed again gets no error from a stream that fails.
            let end = futures_util::stream::iter([Err(FollowError::FeedEnded)]);
            let events = futures_util::stream::poll_fn(move |context| events.poll_recv(context)).chain(end);
            let change = self.moves.clone().wait_for_move(server, session).map(Err);
            let events = futures_util::stream::select(events, change.into_stream()).err_into().boxed();
            Ok(QuerySubscription { events, server: session, hasten: self.feed.hasten.clone() })
        })
    }

    fn obstacle(&self) -> Option<String> {
        self.feed.obstacle.get()
    }

    fn cache_only_from(&self, server: u64) {
        self.loads.follow_session(server);
    }

    fn begin_load(&self, generation: u64) {
        self.loads.enter_generation(generation);
    }
}
