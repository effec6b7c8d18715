//! [`DatabaseFeed`]: one stream of a database's changes, which all followed queries of a node share.
//!
//! A server has only a few replication slots, and decodes its whole WAL for each. The slot is temporary, so a node that
//! has died retains no WAL. In return, a stream that has failed can't be resumed.

mod affected;
mod old_rows;
mod open_transactions;
mod pgoutput;
mod reader;
mod row;
mod slot;
mod subscriber;
mod visibility;
mod wire;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_postgres::Client;

use self::{
    reader::StreamReader,
    slot::SlotObstacle,
    subscriber::{Events, Subscriber},
};
use super::{
    FollowError,
    analysis::{Analyser, Analysis, AnalysisTurns},
    probe::UrlProbe,
    server::{DirectConnection, check_settings},
};
use crate::{
    postgres::{servers::PostgresServers, url::PostgresUrl},
    shared::SharedByKey,
};

const PING_INTERVAL: Duration = Duration::from_secs(1);

/// A ping may wait behind slow lookups. A group stops serving from its cache sooner than this.
const PING_TIME_MAX: Duration = Duration::from_secs(8);

/// A read of the feed must not hold up the stream, and must fail if rows are hidden from it.
const READ_SETTINGS: &str =
    "SET statement_timeout = '2s'; SET lock_timeout = '1s'; SET row_security = off; SET jit = off";

#[derive(Default)]
pub(super) struct DatabaseFeed {
    /// Asks the stream to confirm without delay that it is current.
    pub(super) hasten: Arc<Notify>,
    pub(super) analysis_turns: Arc<AnalysisTurns>,
    pub(super) obstacle: SlotObstacle,
    /// Whether the last stream has failed on a copied slot, before it was current. That slot may be stuck at WAL which
    /// can't be decoded, and the listeners must not keep it alive by copying it from each other.
    has_copy_failed: AtomicBool,
    /// One for each URL of the feed's queries.
    pub(super) probes: SharedByKey<PostgresUrl, UrlProbe>,
    /// Leads to the task that runs the stream, until that ends. Each group has at most one subscriber in it.
    newcomers: Mutex<Option<mpsc::UnboundedSender<Subscriber>>>,
}

/// The subscribers of a stream, and those that wait to join it.
struct Subscribers {
    active: Vec<Subscriber>,
    pending: mpsc::UnboundedReceiver<Subscriber>,
    /// Those whose queries are being analysed again after a migration, and those that are ready to rejoin.
    analysing: JoinSet<Subscriber>,
    analysed: Vec<Subscriber>,
    /// Whether the stream has a copied slot, and has not been current yet.
    is_copy_unproven: bool,
    feed: Arc<DatabaseFeed>,
}

impl DatabaseFeed {
    /// Adds a query to the stream, and starts that if none is running.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        analyser: Arc<Analyser>,
        analysis: Analysis,
    ) -> Result<Events, FollowError> {
        let (subscriber, events) = Subscriber::new(analyser.clone(), analysis)?;
        let mut newcomers = self.newcomers.lock();
        let first = match &*newcomers {
            Some(running) => running.send(subscriber).err().map(|unsent| unsent.0),
            None => Some(subscriber),
        };
        if let Some(first) = first {
            let (sender, receiver) = mpsc::unbounded_channel();
            *newcomers = Some(sender);
            let subscribers = Subscribers {
                active: vec![first],
                pending: receiver,
                analysing: JoinSet::new(),
                analysed: Vec::new(),
                is_copy_unproven: false,
                feed: self.clone(),
            };
            tokio::spawn(async move { subscribers.serve(&analyser.servers).await });
        }
        self.hasten.notify_one();
        Ok(events)
    }
}

impl Subscribers {
    /// Admits the pending subscribers, and forgets those that have left. Returns whether any has joined or left.
    fn update(&mut self) -> bool {
        let len = self.active.len();
        self.active.extend(std::iter::from_fn(|| self.pending.try_recv().ok()));
        self.active.append(&mut self.analysed);
        self.active.extend(std::iter::from_fn(|| self.analysing.try_join_next()).flatten());
        let has_newcomer = self.active.len() > len;
        self.active.retain(|subscriber| !subscriber.has_ended());
        has_newcomer || self.active.len() < len
    }

    fn is_empty(&self) -> bool {
        self.active.is_empty() && self.analysing.is_empty() && self.analysed.is_empty()
    }

    /// Takes the outdated subscribers out of the stream, until their queries have been analysed again. They
    /// confirm nothing meanwhile, and the others need not wait.
    fn analyse_again(&mut self, is_outdated: impl FnMut(&mut Subscriber) -> bool) {
        for subscriber in self.active.extract_if(.., is_outdated) {
            self.analysing.spawn(subscriber.analyse_again());
        }
    }

    /// Waits until no analysis is left. Nothing is lost if this is cancelled.
    async fn finish_analyses(&mut self) {
        while let Some(analysed) = self.analysing.join_next().await {
            // A subscriber that was dropped has ended its subscription.
            self.analysed.extend(analysed.ok());
        }
    }

    async fn wait_until_empty(&mut self) {
        while !self.is_empty() {
            sleep(PING_INTERVAL / 4).await;
            self.update();
        }
    }

    /// Runs the stream until it fails or has no subscribers.
    async fn serve(mut self, servers: &PostgresServers) {
        let error = self.stream(servers).await.err();
        self.feed.obstacle.clear();
        self.feed.has_copy_failed.store(error.is_some() && self.is_copy_unproven, Relaxed);
        let error = error.unwrap_or(FollowError::StreamClosed);
        self.pending.close();
        while let Some(newcomer) = self.pending.recv().await {
            self.active.push(newcomer);
        }
        for subscriber in self.active.iter_mut().chain(&mut self.analysed) {
            subscriber.end(error.clone()).await;
        }
    }

    async fn stream(&mut self, servers: &PostgresServers) -> Result<(), FollowError> {
        let control = DirectConnection::open(servers).await?;
        control.server.check()?;
        tokio::select! {
            ended = async { StreamReader::start(&control, servers.tls(), self).await?.run().await } => ended,
            Err(error) = keep_pinging(control.client()) => Err(error),
        }
    }
}

/// The stream may be silent for good reasons, so another connection has to show that the server is alive. It also
/// watches the standbys while the stream is busy with a large transaction.
async fn keep_pinging(client: &Client) -> Result<!, FollowError> {
    loop {
        sleep(PING_INTERVAL).await;
        timeout(PING_TIME_MAX, check_settings(client)).await.map_err(|_| FollowError::PingTimeout)??;
    }
}
