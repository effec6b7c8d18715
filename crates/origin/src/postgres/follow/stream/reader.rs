//! [`StreamReader`]: reads a database's commits, reports them once they are visible, and confirms that it is current.

use std::{
    collections::{HashMap, HashSet},
    io,
    time::Duration,
};

use futures_util::{
    FutureExt, TryFutureExt,
    future::{join_all, try_join},
};
use larder_core::{LogLimit, internal::CONFIRMATION_INTERVAL};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::types::Type;

use super::{
    READ_SETTINGS, Subscribers,
    old_rows::OldRows,
    pgoutput::{Decoder, Message},
    row::RowChange,
    slot,
    subscriber::Subscriber,
    visibility::wait_until_visible,
    wire::{Replication, Streamed},
};
use crate::postgres::{
    follow::{
        FollowError,
        analysis::{Needs, merge_needs},
        server::{DirectConnection, check_settings},
    },
    servers::CONNECT_TIME_MAX,
    tls::PostgresTls,
    watch::{CatalogWatch, Fingerprint, Fingerprinter},
};

/// A barrier must not wait for a standby.
const BARRIER_SETTINGS: &str = "SET synchronous_commit = local";

/// How many changes wait for their old rows at most, and how much memory they may take. One statement reads all of them.
const BATCH_LEN_MAX: usize = 500;
const BATCH_SIZE_MAX: usize = 1 << 20;

/// The least time between two reports. Each costs queries and a round of calls to all members, however much it covers.
const REPORT_INTERVAL: Duration = Duration::from_millis(8);

/// How long the server may send nothing while a message is awaited. It sends keepalives every 30 s by default.
const SILENCE_MAX: Duration = Duration::from_secs(90);

pub(super) struct StreamReader<'feed> {
    control: &'feed DirectConnection,
    subscribers: &'feed mut Subscribers,
    replication: Replication,
    decoder: Decoder,
    /// What the subscribers need of each table's rows.
    needs: Needs,
    /// The changes that have been read, but not given to the subscribers yet, and the memory that they take.
    batch: Vec<RowChange>,
    batch_size: usize,
    old_rows: OldRows<'feed>,
    fingerprinter: Fingerprinter,
    /// Covers the queries of all subscribers, as of their last check.
    fingerprint: Option<Fingerprint>,
    is_in_transaction: bool,
    /// The transactions that have been read, but may not be visible yet.
    unseen: Vec<u32>,
    /// The content of the barrier that has not come back yet.
    barrier: Option<String>,
    has_looked_up: bool,
    lookup_warnings: LogLimit,
    /// The positions in the WAL up to which the stream has been read, and up to which the server has been told so.
    received: u64,
    confirmed: u64,
}

/// What a reader does next.
enum Step {
    Renew,
    Confirm,
    Read,
}

impl<'feed> StreamReader<'feed> {
    pub(super) async fn start(
        control: &'feed DirectConnection,
        tls: PostgresTls,
        subscribers: &'feed mut Subscribers,
    ) -> Result<Self, FollowError> {
        control.client().batch_execute(&format!("{BARRIER_SETTINGS}; {READ_SETTINGS}")).await?;
        let connecting = Replication::connect(&control.address, tls.clone(), &control.server);
        let mut replication = timeout(CONNECT_TIME_MAX, connecting).await.map_err(io::Error::from)??;
        let (slot, feed) = (slot::name_for(control), subscribers.feed.clone());
        subscribers.is_copy_unproven = tokio::select! {
            is_copy = slot::acquire(&mut replication, &slot, control, &feed) => is_copy?,
            () = subscribers.wait_until_empty() => {
                slot::cancel(&slot, control).await?;
                return Err(FollowError::StreamClosed);
            }
        };
        feed.obstacle.clear();
        replication.start(&slot).await?;
        Ok(Self {
            control,
            subscribers,
            replication,
            decoder: Decoder::default(),
            needs: Needs::new(),
            batch: Vec::new(),
            batch_size: 0,
            old_rows: OldRows::new(control, tls),
            fingerprinter: Fingerprinter::with_publication(control.client()).await?,
            fingerprint: None,
            is_in_transaction: false,
            unseen: Vec::new(),
            barrier: None,
            has_looked_up: false,
            lookup_warnings: LogLimit::default(),
            received: 0,
            confirmed: 0,
        })
    }

    /// Runs until no subscriber is left.
    pub(super) async fn run(mut self) -> Result<(), FollowError> {
        let mut confirm_at = Instant::now();
        let mut report_at = Instant::now();
        loop {
            match self.next_step(confirm_at, report_at).await? {
                Step::Renew if self.old_rows.has_successor() => self.pass_barrier().await?,
                Step::Renew => self.take_successor().await?,
                Step::Confirm => {
                    self.update_subscribers()?;
                    if self.subscribers.is_empty() {
                        return Ok(self.replication.close().await?);
                    }
                    confirm_at = Instant::now() + CONFIRMATION_INTERVAL;
                    self.confirm().await?;
                }
                Step::Read => {
                    report_at = Instant::now() + REPORT_INTERVAL;
                    self.read_what_has_arrived(report_at).await?;
                    if self.subscribers.active.iter().any(|subscriber| !subscriber.affected.is_empty()) {
                        self.report().await?;
                    }
                }
            }
            self.old_rows.advance_to(self.received).await;
        }
    }

    async fn next_step(&mut self, confirm_at: Instant, report_at: Instant) -> io::Result<Step> {
        let (renew_at, feed) = (self.old_rows.renew_at(), self.subscribers.feed.clone());
        let is_analysing = !self.subscribers.analysing.is_empty();
        let readable = async {
            // Meanwhile the changes gather in the socket, where they cost nothing.
            if Instant::now() < report_at {
                sleep_until(report_at).await;
            }
            self.replication.readable().await
        };
        tokio::select! {
            biased;
            () = sleep_until(renew_at.unwrap_or(confirm_at)), if renew_at.is_some() => Ok(Step::Renew),
            () = sleep_until(confirm_at) => Ok(Step::Confirm),
            () = self.subscribers.finish_analyses(), if is_analysing => Ok(Step::Confirm),
            () = feed.hasten.notified() => Ok(Step::Confirm),
            readable = readable => readable.map(|()| Step::Read),
        }
    }

    fn update_subscribers(&mut self) -> Result<(), FollowError> {
        if self.subscribers.update() {
            self.fingerprint = None;
        }
        let subscribers = &self.subscribers.active;
        let has_moved = subscribers.iter().any(|subscriber| subscriber.analysis.server.id != self.control.server.id);
        if has_moved { Err(FollowError::Moved) } else { Ok(()) }
    }

    /// Reports every commit from before this call, and tells the subscribers so.
    async fn confirm(&mut self) -> Result<(), FollowError> {
        let as_of = Instant::now();
        let position = self.received;
        self.check_catalog().await?;
        // A lookup may see a row that a later commit has moved, and so miss the keys that the row had before. That commit
        // covers them, so it is needed too, and its own lookups are shorter by one table.
        let depth = self.subscribers.active.iter().map(Subscriber::lookup_depth).max().unwrap_or(0);
        for _ in 0..=depth {
            self.has_looked_up = false;
            self.pass_barrier().await?;
            if !self.has_looked_up {
                break;
            }
        }
        for subscriber in &mut self.subscribers.active {
            subscriber.confirm(as_of).await;
        }
        self.subscribers.is_copy_unproven = false;
        // This position is from before the check of the settings, so it can't stand in for a synchronous standby's. All
        // commits before it are visible by now, so a listener that copies the slot need not know of them.
        self.confirmed = position;
        Ok(self.replication.confirm(position).await?)
    }

    async fn check_catalog(&mut self) -> Result<(), FollowError> {
        let client = self.control.client();
        let all = CatalogWatch::union(self.subscribers.active.iter().map(|it| &*it.analysis.watch));
        let ((), fingerprint) =
            try_join(check_settings(client), self.fingerprinter.take(client, &all).err_into()).await?;
        if self.fingerprint.as_ref() == Some(&fingerprint) {
            return Ok(());
        }
        let mut fingerprints = HashMap::new();
        for watch in HashSet::<_>::from_iter(self.subscribers.active.iter().map(|it| it.analysis.watch.clone())) {
            fingerprints.insert(watch.clone(), self.fingerprinter.take(client, &watch).await?);
        }
        let len = self.subscribers.active.len();
        self.subscribers.analyse_again(|it| fingerprints.get(&it.analysis.watch) != Some(&it.analysis.fingerprint));
        self.fingerprint = (self.subscribers.active.len() == len).then_some(fingerprint);
        self.needs = merge_needs(self.subscribers.active.iter().map(|subscriber| &subscriber.query.needs));
        self.old_rows.track(&self.needs);
        // The held snapshot and the remembered rows may be from before a migration. Their successor takes over at the next
        // barrier, and until then a query that rejoins invalidates everything, and a new one has nothing to invalidate.
        self.take_successor().await
    }

    async fn take_successor(&mut self) -> Result<(), FollowError> {
        if self.old_rows.renew_at().is_some() {
            wait_until_visible(self.control.client(), &mut self.unseen).await?;
            self.old_rows.take_successor().await;
        }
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
        while self.barrier.is_some() || self.is_in_transaction {
            self.read_next().await?;
        }
        self.apply_batch().await;
        self.old_rows.advance_to(self.received).await;
        self.report().await
    }

    /// Stops only between two transactions, so that a large one becomes a single invalidation of the group.
    async fn read_what_has_arrived(&mut self, deadline: Instant) -> Result<(), FollowError> {
        self.read_next().await?;
        while self.is_in_transaction || Instant::now() < deadline && self.has_arrived()? {
            self.read_next().await?;
        }
        self.apply_batch().await;
        Ok(())
    }

    fn has_arrived(&mut self) -> io::Result<bool> {
        Ok(self.replication.readable().now_or_never().transpose()?.is_some())
    }

    async fn read_next(&mut self) -> Result<(), FollowError> {
        let message = timeout(SILENCE_MAX, self.read_message()).await.map_err(io::Error::from)??;
        self.take_in(message).await;
        while let Some(message) = self.decoder.next_committed() {
            self.take_in(message).await;
        }
        Ok(())
    }

    async fn take_in(&mut self, message: Message) {
        match message {
            Message::Begin => self.is_in_transaction = true,
            Message::Commit { end, writer } => {
                self.is_in_transaction = false;
                // Even a commit that no query needs is awaited in the end, because a newcomer's query may need it.
                self.unseen.extend(writer);
                self.received = self.received.max(end);
            }
            Message::Row(change) => {
                self.batch_size += change.size();
                self.batch.push(change);
                if self.batch.len() >= BATCH_LEN_MAX || self.batch_size >= BATCH_SIZE_MAX {
                    self.apply_batch().await;
                }
            }
            Message::Truncate { tables } => self.invalidate_tables(&tables),
            Message::UnknownRows { tables } => {
                self.apply_batch().await;
                self.old_rows.forget(&tables);
                self.invalidate_tables(&tables);
            }
            Message::Emitted(content) => drop(self.barrier.take_if(|barrier| *content == **barrier)),
            Message::Other => {}
        }
    }

    fn invalidate_tables(&mut self, tables: &[u32]) {
        for subscriber in &mut self.subscribers.active {
            subscriber.affected.add_tables(&subscriber.query, tables);
        }
    }

    async fn read_message(&mut self) -> io::Result<Message> {
        match self.replication.next().await? {
            Streamed::Data(mut data) => return self.decoder.decode(&mut data, &self.needs).await,
            Streamed::Keepalive { position, wants_reply } => {
                self.received = self.received.max(position);
                if wants_reply {
                    self.replication.confirm(self.confirmed).await?;
                }
            }
            Streamed::Other => {}
        }
        Ok(Message::Other)
    }

    /// Finds the old rows of the waiting changes, and applies the subscribers' rules to them.
    async fn apply_batch(&mut self) {
        self.old_rows.complete(&mut self.batch, &self.needs).await;
        for change in self.batch.drain(..) {
            for subscriber in &mut self.subscribers.active {
                subscriber.affected.add_change(&subscriber.query.rules, &change);
            }
        }
        self.batch_size = 0;
    }

    async fn report(&mut self) -> Result<(), FollowError> {
        let client = self.control.client();
        wait_until_visible(client, &mut self.unseen).await?;
        let subscribers = &mut self.subscribers.active;
        self.has_looked_up |= subscribers.iter().any(|subscriber| subscriber.affected.has_lookups());
        join_all(subscribers.iter_mut().map(|subscriber| subscriber.report(client, &self.lookup_warnings))).await;
        Ok(())
    }
}
