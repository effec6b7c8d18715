//! [`StreamReader`]: reads a database's commits, reports them once they are visible, and confirms that it is current.

use std::{io, time::Duration};

use futures_util::{
    FutureExt, TryFutureExt,
    future::{join_all, try_join},
};
use larder_core::{
    Excerpt,
    internal::{CONFIRMATION_INTERVAL, FeedEvent},
};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::types::Type;

use super::{
    Audience, closed_error, moved_error,
    pgoutput::{Decoder, Message},
    subscriber::Subscriber,
    visibility::wait_until_visible,
    wire::{Replication, Streamed},
};
use crate::postgres::{
    follow::{
        FollowError,
        server::{DirectConnection, check_standbys},
    },
    servers::CONNECT_TIME_MAX,
    tls::PostgresTls,
    watch::{CatalogWatch, Fingerprint, Fingerprinter},
};

/// A barrier must not wait for a standby. A lookup must not hold up the stream, and must fail if rows are hidden from it.
const SESSION_SETTINGS: &str = "SET synchronous_commit = local; SET statement_timeout = '2s'; SET lock_timeout = '1s';
    SET row_security = off; SET jit = off";

/// The least time between two reports. Each costs queries and a round of calls to all members, however much it covers.
const REPORT_INTERVAL: Duration = Duration::from_millis(8);

/// How long the server may send nothing while a message is awaited. It sends keepalives every 30 s by default.
const SILENCE_MAX: Duration = Duration::from_secs(90);

pub(super) struct StreamReader<'feed> {
    control: &'feed DirectConnection,
    audience: &'feed mut Audience,
    replication: Replication,
    decoder: Decoder,
    fingerprinter: Fingerprinter,
    /// Covers the queries of all subscribers, as of their last check.
    fingerprint: Option<Fingerprint>,
    /// The transaction whose changes are being read.
    open: Option<u32>,
    /// The transactions that have been read, but may not be visible yet.
    unseen: Vec<u32>,
    /// The content of the barrier that has not come back yet.
    barrier: Option<String>,
    has_looked_up: bool,
    /// The positions in the WAL up to which the stream has been read, and up to which the server has been told so.
    received: u64,
    confirmed: u64,
}

impl From<io::Error> for FollowError {
    fn from(error: io::Error) -> Self {
        let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
        let remedy = if is_denied { ": run ALTER ROLE … REPLICATION for Larder's user" } else { "" };
        Self::Unavailable(format!("the replication stream has failed ({}){remedy}", Excerpt(error)))
    }
}

impl<'feed> StreamReader<'feed> {
    pub(super) async fn start(
        control: &'feed DirectConnection,
        tls: PostgresTls,
        audience: &'feed mut Audience,
    ) -> Result<Self, FollowError> {
        control.client().batch_execute(SESSION_SETTINGS).await?;
        let connecting = Replication::connect(&control.address, tls, &control.server);
        let mut replication = timeout(CONNECT_TIME_MAX, connecting).await.map_err(io::Error::from)??;
        let slot = format!("larder_{}", control.server.process);
        tokio::select! {
            started = replication.start(&slot) => started?,
            () = audience.wait_until_empty() => {
                // While it waits for a transaction, the server does not notice that its client has gone.
                let cancel = "SELECT pg_cancel_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1";
                control.client().execute_typed(cancel, &[(&slot, Type::TEXT)]).await?;
                return Err(closed_error());
            }
        }
        Ok(Self {
            control,
            audience,
            replication,
            decoder: Decoder::default(),
            fingerprinter: Fingerprinter::with_publication(control.client()).await?,
            fingerprint: None,
            open: None,
            unseen: Vec::new(),
            barrier: None,
            has_looked_up: false,
            received: 0,
            confirmed: 0,
        })
    }

    /// Runs until no subscriber is left.
    pub(super) async fn run(mut self) -> Result<(), FollowError> {
        let (mut confirm_at, mut report_at) = (Instant::now(), Instant::now());
        loop {
            let replication = &mut self.replication;
            let next = async {
                // Meanwhile the changes gather in the socket, where they cost nothing.
                if Instant::now() < report_at {
                    sleep_until(report_at).await;
                }
                replication.next().await
            };
            let streamed = tokio::select! {
                biased;
                () = sleep_until(confirm_at) => None,
                () = self.audience.feed.hasten.notified() => None,
                streamed = next => Some(streamed?),
            };
            if let Some(streamed) = streamed {
                report_at = Instant::now() + REPORT_INTERVAL;
                self.take_in(streamed).await?;
                self.read_what_has_arrived(report_at).await?;
                if self.audience.subscribers.iter().any(|subscriber| !subscriber.affected.is_empty()) {
                    self.report().await?;
                }
                continue;
            }
            self.update_audience()?;
            if self.audience.subscribers.is_empty() {
                return Ok(self.replication.close().await?);
            }
            confirm_at = Instant::now() + CONFIRMATION_INTERVAL;
            self.confirm().await?;
        }
    }

    fn update_audience(&mut self) -> Result<(), FollowError> {
        if self.audience.update() {
            self.fingerprint = None;
        }
        let subscribers = &self.audience.subscribers;
        let has_moved = subscribers.iter().any(|subscriber| subscriber.analysis.server.id != self.control.server.id);
        if has_moved { Err(moved_error()) } else { Ok(()) }
    }

    /// Reports every commit from before this call, and tells the subscribers so.
    async fn confirm(&mut self) -> Result<(), FollowError> {
        let (as_of, position) = (Instant::now(), self.received);
        self.check_catalog().await?;
        // Only positions from before that check are confirmed, so none can stand in for a synchronous standby's.
        self.confirmed = position;
        self.replication.confirm(position).await?;
        // A lookup may see a row that a later commit has moved, and so miss the keys that the row had before. That commit
        // covers them, so it is needed too, and its own lookups are shorter by one table.
        let depth = self.audience.subscribers.iter().map(Subscriber::lookup_depth).max().unwrap_or(0);
        for _ in 0..=depth {
            self.has_looked_up = false;
            self.pass_barrier().await?;
            if !self.has_looked_up {
                break;
            }
        }
        for subscriber in &mut self.audience.subscribers {
            subscriber.send(FeedEvent::Current(as_of)).await;
        }
        Ok(())
    }

    async fn check_catalog(&mut self) -> Result<(), FollowError> {
        let client = self.control.client();
        let all = CatalogWatch::union(self.audience.subscribers.iter().map(|it| &*it.analysis.watch));
        let ((), fingerprint) =
            try_join(check_standbys(client), self.fingerprinter.take(client, &all).err_into()).await?;
        if self.fingerprint.as_ref() == Some(&fingerprint) {
            return Ok(());
        }
        self.fingerprint = Some(fingerprint);
        let mut outdated = Vec::new();
        for subscriber in &mut self.audience.subscribers {
            if self.fingerprinter.take(client, &subscriber.analysis.watch).await? != subscriber.analysis.fingerprint {
                outdated.push(subscriber.analyse_again());
                self.fingerprint = None;
            }
        }
        join_all(outdated).await;
        Ok(())
    }

    /// Commits a message, and reports everything that comes before it in the stream. A position in the WAL would not do,
    /// because asynchronous commits are visible before the server sends them.
    async fn pass_barrier(&mut self) -> Result<(), FollowError> {
        // The stream has the other listener's barriers too, but only one of this session is under way at a time.
        let content = self.control.server.process.to_string();
        let emit = "SELECT pg_logical_emit_message(true, 'larder', $1)";
        self.control.client().execute_typed(emit, &[(&content, Type::TEXT)]).await?;
        self.barrier = Some(content);
        while self.barrier.is_some() || self.open.is_some() {
            self.read_next().await?;
        }
        self.report().await
    }

    /// Stops only between two transactions, so that a large one becomes a single invalidation of the group.
    async fn read_what_has_arrived(&mut self, deadline: Instant) -> Result<(), FollowError> {
        loop {
            while self.open.is_some() {
                self.read_next().await?;
            }
            let arrived = (Instant::now() < deadline).then(|| self.replication.next().now_or_never());
            let Some(streamed) = arrived.flatten() else { return Ok(()) };
            self.take_in(streamed?).await?;
        }
    }

    async fn read_next(&mut self) -> Result<(), FollowError> {
        let streamed = timeout(SILENCE_MAX, self.replication.next()).await.map_err(io::Error::from)??;
        self.take_in(streamed).await
    }

    async fn take_in(&mut self, streamed: Streamed) -> Result<(), FollowError> {
        let data = match streamed {
            Streamed::Data(data) => data,
            Streamed::Keepalive { position, wants_reply } => {
                self.received = self.received.max(position);
                if wants_reply {
                    self.replication.confirm(self.confirmed).await?;
                }
                return Ok(());
            }
        };
        let subscribers = self.audience.subscribers.iter_mut();
        match self.decoder.decode(data)? {
            Message::Begin { transaction } => self.open = Some(transaction),
            Message::Commit { end } => {
                // Even a commit that no query needs is awaited in the end, because a newcomer's query may need it.
                self.unseen.extend(self.open.take());
                self.received = self.received.max(end);
            }
            Message::Row(change) => subscribers.for_each(|it| it.affected.add_change(&it.query.rules, &change)),
            Message::Truncate { tables } => {
                subscribers.for_each(|it| it.affected.add_truncation(&it.query.rules, &tables));
            }
            Message::Emitted(content) => drop(self.barrier.take_if(|barrier| content == *barrier)),
            Message::Other => {}
        }
        Ok(())
    }

    async fn report(&mut self) -> Result<(), FollowError> {
        let client = self.control.client();
        wait_until_visible(client, &mut self.unseen).await?;
        let subscribers = &mut self.audience.subscribers;
        self.has_looked_up |= subscribers.iter().any(|subscriber| subscriber.affected.has_lookups());
        join_all(subscribers.iter_mut().map(|subscriber| subscriber.report(client))).await;
        Ok(())
    }
}
