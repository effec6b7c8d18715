//! The [`QueryFeed`] trait, through which an origin keeps the results of its query current.
//!
//! A [`ChangeFeed`](super::change_feed::ChangeFeed) only reports changes, and its group goes on serving while it is
//! down. A query feed also confirms that it has missed nothing, and its group serves from the cache only while it does.

use std::{sync::Arc, time::Duration};

use futures_util::{future::BoxFuture, stream::BoxStream};
use tokio::{sync::Notify, time::Instant};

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
    },
    /// Every commit from before this time has been reported.
    Current(Instant),
    /// Replaces the hazards that were reported before.
    Hazards(Vec<QueryHazard>),
}

/// What an operator has to cure although the query is followed. Each has its cause and its remedy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueryHazard {
    /// The database refuses the application's updates of a table that the query reads.
    UpdatesRefused(String),
    /// The database hides all rows of such a table from the loader.
    RowsHidden(String),
}

/// A live subscription to the changes that affect one query.
pub struct QuerySubscription {
    /// It ends with an error once the query can't be followed.
    pub events: BoxStream<'static, Result<FeedEvent, LoadError>>,
    /// Identifies the database, the run of its server, and the settings that the query's results depend on.
    pub server: u64,
    /// Asks for a [`FeedEvent::Current`] without delay.
    pub hasten: Arc<Notify>,
}

/// A source of the changes that affect a loader's query. The loader's [key tags](crate::Loader::key_tags) must include
/// the key itself.
pub trait QueryFeed: Send + Sync + 'static {
    /// Names the database alike on all nodes. The same nodes listen for all of its groups, so that those share a stream.
    fn database(&self) -> &str;

    /// Fails if a subscription would, as far as that is known without taking up any of the database's resources.
    fn check(&self) -> BoxFuture<'_, Result<(), LoadError>>;

    /// Subscribes to the commits from now on. Errors are shown to operators, so they must not contain secrets.
    fn subscribe(&self) -> BoxFuture<'_, Result<QuerySubscription, LoadError>>;

    /// Says what a pending subscription is waiting for, if it has been held up.
    fn obstacle(&self) -> Option<String>;

    /// Names the [server](QuerySubscription::server) whose changes are followed. The loader must not let a value from
    /// another one be cached.
    fn cache_only_from(&self, server: u64);

    /// Is called before each load, with a number that rises whenever the whole group is invalidated. The loader must not
    /// rely on what it knew of the origin in an earlier generation, because a migration may have been the cause.
    fn begin_load(&self, generation: u64);
}
