//! [`FakeDatabase`]: a log of commits that groups can follow, as they follow PostgreSQL's.
//!
//! It has no rows. Those are in the loader that a [`DatabaseClient`] wraps.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::{
    Key, LoadError, LoadRequest, Loaded, Loader,
    changes::Changed,
    internal::{
        CONFIRMATION_INTERVAL, FeedEvent, FeedProgress, FeedSink, KeyTags, QueryFeed, QueryStream, QuerySubscription,
    },
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until},
};

/// The commits so far, each of which has changed one key of one group.
#[derive(Clone, Default)]
pub struct FakeDatabase(watch::Sender<Vec<(&'static str, Key)>>);

/// One node's connection to the database.
pub struct DatabaseClient {
    database: FakeDatabase,
    /// Returns how long the next answer takes, or `None` if the connection is broken.
    latency: Box<dyn Fn() -> Option<Duration> + Send + Sync>,
    /// Whether the stream decodes. It ends with its last subscription.
    stream: Mutex<Weak<watch::Sender<bool>>>,
}

#[derive(Clone)]
struct FakeQuery {
    client: Arc<DatabaseClient>,
    group: &'static str,
    rows: Arc<dyn Loader>,
}

struct FakeSubscription {
    is_decoding: Arc<watch::Sender<bool>>,
    /// The number of commits that have been reported or skipped.
    position: AtomicU64,
    hasten: Notify,
}

struct KeyAsTag;

impl FakeDatabase {
    /// Logs the change of a row, which loads must see by now.
    pub fn commit(&self, group: &'static str, key: Key) {
        self.0.send_modify(|commits| commits.push((group, key)));
    }

    /// `latency` returns how long the next answer takes, or `None` while the node can't reach the database.
    pub fn connect(&self, latency: impl Fn() -> Option<Duration> + Send + Sync + 'static) -> Arc<DatabaseClient> {
        Arc::new(DatabaseClient { database: self.clone(), latency: Box::new(latency), stream: Mutex::default() })
    }

    fn position(&self) -> u64 {
        self.0.borrow().len() as u64
    }
}

impl DatabaseClient {
    /// Returns a loader that loads from `rows`, and follows the commits for `group`.
    pub fn follow(self: &Arc<Self>, group: &'static str, rows: Arc<dyn Loader>) -> Arc<dyn Loader> {
        Arc::new(FakeQuery { client: self.clone(), group, rows })
    }

    async fn round_trip(&self) -> Result<(), LoadError> {
        let latency = (self.latency)().ok_or("the database can't be reached")?;
        // Simulated time stands still between two waits, and a commit of the same instant must come before a barrier.
        sleep(latency.max(Duration::from_millis(1))).await;
        Ok(())
    }

    fn stream(&self) -> Arc<watch::Sender<bool>> {
        let mut shared = self.stream.lock();
        let stream = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&stream);
        stream
    }
}

impl FakeQuery {
    async fn report(&self, subscription: &FakeSubscription, sink: FeedSink) -> Result<!, LoadError> {
        let (mut commits, mut roles) = (self.client.database.0.subscribe(), subscription.is_decoding.subscribe());
        let mut confirm_at = Instant::now() + CONFIRMATION_INTERVAL;
        loop {
            let is_decoding = *roles.borrow_and_update();
            let confirms = tokio::select! {
                biased;
                () = subscription.hasten.notified() => true,
                () = sleep_until(confirm_at) => true,
                _ = roles.changed() => true,
                _ = commits.changed(), if is_decoding => false,
            };
            let as_of = Instant::now();
            if confirms {
                confirm_at = as_of + CONFIRMATION_INTERVAL;
            }
            self.client.round_trip().await?;
            if !subscription.is_decoding() {
                continue;
            }
            let end = self.client.database.position();
            let start = subscription.position().min(end);
            let unreported = commits.borrow()[start as usize..end as usize].to_vec();
            for (_, key) in unreported.into_iter().filter(|(group, _)| *group == self.group) {
                sink(FeedEvent::Changes { count: 1, scopes: vec![Changed::Key(key)], table: None });
            }
            subscription.position.fetch_max(end, Relaxed);
            if confirms {
                sink(FeedEvent::Current(as_of));
            }
        }
    }
}

impl Loader for FakeQuery {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        self.rows.load(request)
    }

    fn key_tags(&self) -> Option<Arc<dyn KeyTags>> {
        Some(Arc::new(KeyAsTag))
    }

    fn query_feed(&self) -> Option<Arc<dyn QueryFeed>> {
        Some(Arc::new(self.clone()))
    }
}

impl QueryFeed for FakeQuery {
    fn database(&self) -> &'static str {
        "fake"
    }

    fn check(&self) -> BoxFuture<'_, Result<(), LoadError>> {
        Box::pin(self.client.round_trip())
    }

    fn subscribe(&self, sink: FeedSink) -> BoxFuture<'_, Result<QuerySubscription, LoadError>> {
        Box::pin(async move {
            self.client.round_trip().await?;
            let position = self.client.database.position().into();
            let stream =
                Arc::new(FakeSubscription { is_decoding: self.client.stream(), position, hasten: Notify::new() });
            let (query, subscription) = (self.clone(), stream.clone());
            let end = Box::pin(async move {
                let Err(error) = query.report(&subscription, sink).await;
                error
            });
            Ok(QuerySubscription { stream, end })
        })
    }

    fn obstacle(&self) -> Option<String> {
        None
    }

    fn cache_only_from(&self, _server: u64) {}

    fn begin_load(&self, _generation: u64) {}
}

impl QueryStream for FakeSubscription {
    fn server(&self) -> u64 {
        1
    }

    fn decode(&self) {
        self.is_decoding.send_replace(true);
    }

    fn is_decoding(&self) -> bool {
        *self.is_decoding.borrow()
    }

    fn hasten(&self) {
        self.hasten.notify_one();
    }

    fn position(&self) -> u64 {
        self.position.load(Relaxed)
    }

    fn skip_to(&self, progress: FeedProgress) {
        if !self.is_decoding() {
            self.position.fetch_max(progress.position, Relaxed);
        }
    }
}

impl KeyTags for KeyAsTag {
    fn any(&self, key: &[u8], is_match: &dyn Fn(&[u8]) -> bool) -> bool {
        is_match(key)
    }
}
