//! [`DatabaseFeed`]: one stream of a database's changes, which all followed queries of a node share.
//!
//! A server has only a few replication slots, and decodes its whole WAL for each. The slot is temporary, so a node that
//! has died retains no WAL. In return, a stream that has failed can't be resumed.
//!
//! A stream first stands by (`standby.rs`), and decodes once its node is told to (`reader.rs`).

mod affected;
mod catalog;
mod control;
mod lookups;
mod old_rows;
mod open_transactions;
mod pgoutput;
mod reader;
mod row;
mod slot;
mod socket;
mod standby;
mod subscriber;
mod subscribers;
mod visibility;
mod wire;

use std::{
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::internal::{FeedSink, QueryStream};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_postgres::Client;

use self::{
    catalog::CatalogCheck, control::StreamControl, old_rows::OldRows, reader::StreamReader, slot::SlotObstacle,
    standby::Standby, subscriber::Subscriber, subscribers::Subscribers, wire::Replication,
};
use super::{
    FollowError,
    analysis::{Analyser, Analysis, AnalysisTurns},
    probe::UrlProbe,
    server::{DirectConnection, check_settings},
};
use crate::{
    postgres::{
        servers::{CONNECT_TIME_MAX, PostgresServers},
        url::PostgresUrl,
    },
    shared::SharedByKey,
};

const PING_INTERVAL: Duration = Duration::from_secs(1);

/// A ping may wait behind slow lookups. A group stops serving from its cache sooner than this.
const PING_TIME_MAX: Duration = Duration::from_secs(8);

/// A read of the feed must not hold up the stream, and must fail if rows are hidden from it. Planning it for each use
/// would take longer than running it.
const READ_SETTINGS: &str = "SET statement_timeout = '2s'; SET lock_timeout = '1s'; SET row_security = off; \
    SET jit = off; SET plan_cache_mode = force_generic_plan";

/// A barrier must not wait for a standby, and a lookup must spell a date as the stream does.
const CONTROL_SETTINGS: &str = "SET synchronous_commit = local; SET DateStyle = ISO";

#[derive(Default)]
pub(super) struct DatabaseFeed {
    pub(super) analysis_turns: Arc<AnalysisTurns>,
    pub(super) obstacle: SlotObstacle,
    /// Whether the last stream has failed on a copied slot, before it was current. That slot may be stuck at WAL which
    /// can't be decoded, and the listeners must not keep it alive by copying it from each other.
    has_copy_failed: AtomicBool,
    /// One for each URL of the feed's queries.
    pub(super) probes: SharedByKey<PostgresUrl, UrlProbe>,
    running: Mutex<Weak<StreamEntrance>>,
}

/// Leads to the task that runs a stream. The subscriptions hold it, and the stream ends with the last of them.
struct StreamEntrance {
    /// Each group has at most one subscriber in it.
    newcomers: mpsc::UnboundedSender<Subscriber>,
    control: Arc<StreamControl>,
}

impl DatabaseFeed {
    /// Adds a query to the stream, and starts that if none is running. Also returns the subscription's end.
    pub(super) async fn subscribe(
        self: &Arc<Self>,
        analyser: Arc<Analyser>,
        analysis: Analysis,
        sink: FeedSink,
    ) -> Result<(Arc<dyn QueryStream>, BoxFuture<'static, FollowError>), FollowError> {
        let entrance = self.enter(&analyser);
        let (subscriber, mut outcomes) = Subscriber::new(analyser, analysis, sink, entrance.control.clone())?;
        let share = subscriber.share.clone();
        entrance.newcomers.send(subscriber).map_err(|_| FollowError::StreamClosed)?;
        outcomes.recv().await.ok_or(FollowError::FeedEnded)??;
        let end = async move {
            let _entrance = entrance;
            outcomes.recv().await.and_then(Result::err).unwrap_or(FollowError::FeedEnded)
        };
        Ok((share, Box::pin(end)))
    }

    fn enter(self: &Arc<Self>, analyser: &Arc<Analyser>) -> Arc<StreamEntrance> {
        let mut running = self.running.lock();
        running.upgrade().filter(|entrance| !entrance.newcomers.is_closed()).unwrap_or_else(|| {
            let (newcomers, pending) = mpsc::unbounded_channel();
            let entrance = Arc::new(StreamEntrance { newcomers, control: Arc::default() });
            *running = Arc::downgrade(&entrance);
            tokio::spawn(self.clone().serve(Subscribers::new(pending, entrance.control.clone()), analyser.clone()));
            entrance
        })
    }

    /// Runs a stream until it fails or has no subscribers.
    async fn serve(self: Arc<Self>, mut subscribers: Subscribers, analyser: Arc<Analyser>) {
        let error = self.connect_and_stream(&mut subscribers, &analyser.servers).await.err();
        self.obstacle.clear();
        self.has_copy_failed.store(error.is_some() && subscribers.is_copy_unproven, Relaxed);
        subscribers.end_all(&error.unwrap_or(FollowError::StreamClosed)).await;
    }

    async fn connect_and_stream(
        &self,
        subscribers: &mut Subscribers,
        servers: &PostgresServers,
    ) -> Result<(), FollowError> {
        let direct = DirectConnection::open(servers).await?;
        direct.server.check()?;
        direct.client().batch_execute(&format!("{CONTROL_SETTINGS}; {READ_SETTINGS}")).await?;
        tokio::select! {
            ended = self.stream(subscribers, &direct, servers) => ended,
            Err(error) = keep_pinging(direct.client()) => Err(error),
        }
    }

    async fn stream(
        &self,
        subscribers: &mut Subscribers,
        direct: &DirectConnection,
        servers: &PostgresServers,
    ) -> Result<(), FollowError> {
        let connecting = Replication::connect(&direct.address, servers.tls(), &direct.server);
        let mut replication = timeout(CONNECT_TIME_MAX, connecting).await.map_err(io::Error::from)??;
        let slot = slot::name_for(direct);
        let is_copy = tokio::select! {
            is_copy = slot::acquire(&mut replication, &slot, direct, self) => is_copy?,
            () = subscribers.wait_until_left() => return slot::cancel(&slot, direct).await,
        };
        self.obstacle.clear();

        let mut catalog = CatalogCheck::new(direct).await?;
        let mut old_rows = OldRows::new(direct, servers.tls());
        let standby = Standby::new(direct, subscribers, &mut catalog, &mut old_rows);
        if let Some(start) = standby.run(&mut replication, &slot).await? {
            subscribers.is_copy_unproven = is_copy;
            replication.start(&slot, start.position).await?;
            StreamReader::new(direct, subscribers, &mut replication, (catalog, old_rows), start).run().await?;
        }
        Ok(replication.close().await?)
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
