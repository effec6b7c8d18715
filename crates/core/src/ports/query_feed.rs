//! The [`QueryFeed`] trait, through which an origin keeps the results of its query current.
//!
//! A [`ChangeFeed`](super::change_feed::ChangeFeed) only reports changes, and its group goes on serving while it is
//! down. A query feed also confirms that it has missed nothing, and its group serves from the cache only while it does.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::change_feed::Changed;
use crate::LoadError;

/// How often a feed reports that it is [current](FeedEvent::Current).
pub const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(1);

/// What a subscription reports.
#[derive(Debug)]
pub enum FeedEvent {
    /// Changes that a load can see by now.
    Changes {
        /// How many changes of the origin, such as rows, these stand for.
        count: u64,
        /// The values that they may affect.
        scopes: Vec<Changed>,
        /// The table whose changes affect all values, if that is the cause.
        table: Option<Arc<str>>,
    },
    /// Every commit from before this time has been reported.
    Current(Instant),
    /// Replaces the hazards that were reported before.
    Hazards(Vec<QueryHazard>),
}

/// Receives the events of a subscription, in the task of its stream.
pub type FeedSink = Arc<dyn Fn(FeedEvent) + Send + Sync>;

/// What an operator has to cure although the query is followed. Each has its cause and its remedy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueryHazard {
    /// The database refuses the application's updates of a table that the query reads.
    UpdatesRefused(String),
    /// The database hides all rows of such a table from the loader.
    RowsHidden(String),
}

/// How far the changes of a query have been reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FeedProgress {
    /// The time of the last [`FeedEvent::Current`].
    pub as_of: Instant,
    /// The [position](QueryStream::position) in the database's log, which may be later.
    pub position: u64,
}

/// A live subscription to the changes that affect one query.
pub struct QuerySubscription {
    /// The query's share of its node's stream.
    pub stream: Arc<dyn QueryStream>,
    /// Returns why the query can't be followed any more. Dropping it ends the subscription.
    pub end: BoxFuture<'static, LoadError>,
}

/// A stream of a database's commits, which all subscriptions of a node share.
///
/// A new stream *stands by*: it reports no changes, and only keeps its place in the database's log. Once it *decodes*, it
/// reports every commit since the subscription that it has not been told to skip.
pub trait QueryStream: Send + Sync {
    /// Identifies the database, the run of its server, and whatever else all nodes must agree on to cache the query's results.
    fn server(&self) -> u64;

    /// Makes the stream decode from now on, for all its queries.
    fn decode(&self);

    /// Returns whether any of its queries has asked for that.
    fn is_decoding(&self) -> bool;

    /// Asks for a [`FeedEvent::Current`] without delay.
    fn hasten(&self);

    /// Returns the position in the database's log before which all commits have been reported.
    fn position(&self) -> u64;

    /// Tells a stream that stands by how far another node has reported the query's changes.
    fn skip_to(&self, progress: FeedProgress);
}

/// A source of the changes that affect a loader's query. The loader's [key tags](crate::Loader::key_tags) must include
/// the key itself.
pub trait QueryFeed: Send + Sync + 'static {
    /// Names the database. The same nodes listen for all of its groups, so that those share a stream.
    fn database(&self) -> &str;

    /// Fails if a subscription would, as far as that is known without taking up any of the database's resources.
    fn check(&self) -> BoxFuture<'_, Result<(), LoadError>>;

    /// Subscribes to the commits from now on. Errors are shown to operators, so they must not contain secrets.
    fn subscribe(&self, sink: FeedSink) -> BoxFuture<'_, Result<QuerySubscription, LoadError>>;

    /// Says what a pending subscription is waiting for, if it has been held up.
    fn obstacle(&self) -> Option<String>;

    /// Names the [server](QueryStream::server) whose changes are followed. The loader must not let a value from
    /// another one be cached.
    fn cache_only_from(&self, server: u64);

    /// Is called before each load, with a number that rises whenever the whole group is invalidated. The loader must not
    /// rely on what it knew of the origin in an earlier generation, because a migration may have been the cause.
    fn begin_load(&self, generation: u64);
}
