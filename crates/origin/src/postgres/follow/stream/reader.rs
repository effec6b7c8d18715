//! [`StreamReader`]: reads a database's commits, reports them once they are visible, and confirms that it is current.

use std::{io, time::Duration};

use futures_util::{FutureExt, future::join_all};
use larder_core::{LogLimit, internal::CONFIRMATION_INTERVAL};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::{Error, types::Type};

use super::{
    catalog::CatalogCheck,
    lookups::{FoundKeys, Lookups},
    old_rows::OldRows,
    pgoutput::{Decoder, Message},
    row::RowChange,
    subscriber::Subscriber,
    subscribers::Subscribers,
    visibility::{Snapshot, forget_visible, wait_until_visible},
    wire::{Replication, Streamed},
};
use crate::{
    postgres::follow::{FollowError, server::DirectConnection},
    root_cause,
};

/// How many changes wait for their old rows at most, and how much memory they may take. One statement reads all of them.
const BATCH_LEN_MAX: usize = 500;
const BATCH_SIZE_MAX: usize = 1 << 20;

/// The time between two reports of a sustained stream. Each costs queries and a call to each member, however much it
/// covers. So the more commits it has had, the longer the next one waits.
const REPORT_INTERVAL: Duration = Duration::from_millis(3);
const REPORT_INTERVAL_PER_COMMIT: Duration = Duration::from_millis(2);
const REPORT_INTERVAL_MAX: Duration = Duration::from_millis(32);

/// After a lull, this many reports need not wait, so that a few commits which follow each other closely are not delayed.
const REPORT_BURST: u32 = 16;

/// How long the stream may take to reach a new snapshot by itself, before a barrier makes the server flush its WAL.
const SUCCESSOR_WAIT: Duration = Duration::from_millis(40);

/// How long the server may send nothing while a message is awaited. It sends keepalives every 30 s by default.
const SILENCE_MAX: Duration = Duration::from_secs(90);

/// Where a stream begins to decode.
pub(super) struct StreamStart {
    pub(super) position: u64,
    /// Another node has reported the commits that this shows, also those after `position`.
    pub(super) reported: Option<Snapshot>,
}

pub(super) struct StreamReader<'stream, 'feed> {
    direct: &'feed DirectConnection,
    subscribers: &'stream mut Subscribers,
    replication: &'stream mut Replication,
    decoder: Decoder,
    catalog: CatalogCheck<'feed>,
    lookups: Lookups<'feed>,
    /// [`StreamStart::reported`], until the stream has caught up.
    reported: Option<Snapshot>,
    /// The changes that have been read, but not given to the subscribers yet, and the memory that they take.
    batch: Vec<RowChange>,
    batch_size: usize,
    old_rows: OldRows<'feed>,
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

impl<'stream, 'feed> StreamReader<'stream, 'feed> {
    pub(super) fn new(
        direct: &'feed DirectConnection,
        subscribers: &'stream mut Subscribers,
        replication: &'stream mut Replication,
        (catalog, old_rows): (CatalogCheck<'feed>, OldRows<'feed>),
        start: StreamStart,
    ) -> Self {
        Self {
            direct,
            subscribers,
            replication,
            decoder: Decoder::default(),
            catalog,
            lookups: Lookups::new(direct.client()),
            reported: start.reported,
            batch: Vec::new(),
            batch_size: 0,
            old_rows,
            is_in_transaction: false,
            unseen: Vec::new(),
            barrier: None,
            has_looked_up: false,
            lookup_warnings: LogLimit::default(),
            received: start.position,
            confirmed: 0,
        }
    }

    /// Runs until no subscriber is left.
    pub(super) async fn run(mut self) -> Result<(), FollowError> {
        self.old_rows.begin_reading();
        let mut step = Step::Confirm;
        let (mut confirm_at, mut report_at) = (Instant::now(), Instant::now());
        while !self.subscribers.have_left() {
            match step {
                Step::Renew if self.old_rows.has_successor() => self.pass_barrier().await?,
                Step::Renew => self.take_successor().await?,
                Step::Confirm => {
                    confirm_at = Instant::now() + CONFIRMATION_INTERVAL;
                    self.confirm().await?;
                }
                Step::Read => {
                    let now = Instant::now();
                    let saved_up = now.checked_sub(REPORT_INTERVAL * REPORT_BURST).unwrap_or(now);
                    let known = self.unseen.len();
                    self.read_what_has_arrived(now + REPORT_INTERVAL).await?;
                    let commits = u32::try_from(self.unseen.len() - known).unwrap_or(u32::MAX);
                    let interval = (REPORT_INTERVAL_PER_COMMIT * commits).clamp(REPORT_INTERVAL, REPORT_INTERVAL_MAX);
                    report_at = report_at.max(saved_up) + interval;
                    if self.subscribers.active.iter().any(|subscriber| !subscriber.affected.is_empty()) {
                        self.report().await?;
                    }
                }
            }
            if self.unseen.is_empty() {
                self.subscribers.control.pass(self.received);
            }
            self.old_rows.advance_to(self.received).await;
            step = self.next_step(confirm_at, report_at).await?;
        }
        Ok(())
    }

    async fn next_step(&mut self, confirm_at: Instant, report_at: Instant) -> io::Result<Step> {
        let (renew_at, control) = (self.old_rows.renew_at(), self.subscribers.control.clone());
        let readable = async {
            // Meanwhile the changes gather in the socket, where they cost nothing.
            if Instant::now() < report_at {
                self.replication.raw_socket.park()?;
                sleep_until(report_at).await;
            }
            self.replication.readable().await
        };
        tokio::select! {
            biased;
            () = sleep_until(renew_at.unwrap_or(confirm_at)), if renew_at.is_some() => Ok(Step::Renew),
            () = sleep_until(confirm_at) => Ok(Step::Confirm),
            () = self.subscribers.wait_for_change() => Ok(Step::Confirm),
            () = control.hasten.notified() => Ok(Step::Confirm),
            readable = readable => readable.map(|()| Step::Read),
        }
    }

    /// Reports every commit from before this call, and tells the subscribers so.
    async fn confirm(&mut self) -> Result<(), FollowError> {
        let as_of = Instant::now();
        let position = self.received;
        if self.catalog.run(self.subscribers).await? {
            self.lookups.forget_statements();
            self.old_rows.track(&self.catalog.needs);
            // The held snapshot and the remembered rows may be from before a migration. Their successor takes over at the
            // barrier, and until then a changed query invalidates everything, and a new one has nothing to invalidate.
            self.take_successor().await?;
        }
        self.subscribers.active.iter_mut().for_each(Subscriber::account_for_migration);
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
        self.reported = None;
        self.subscribers.control.pass(self.received);
        self.subscribers.active.iter_mut().for_each(|subscriber| subscriber.confirm(Some(as_of)));
        self.subscribers.is_copy_unproven = false;
        // This position is from before the check of the settings, so it can't stand in for a synchronous standby's. All
        // commits before it are visible by now, so a listener that copies the slot need not know of them.
        self.confirmed = position;
        Ok(self.replication.confirm(position).await?)
    }

    async fn take_successor(&mut self) -> Result<(), FollowError> {
        if self.old_rows.renew_at().is_some() {
            wait_until_visible(self.direct.client(), &mut self.unseen).await?;
            self.old_rows.take_successor(self.received, SUCCESSOR_WAIT).await;
        }
        Ok(())
    }

    /// Commits a message, and reports everything that comes before it in the stream. A position in the WAL would not do,
    /// because asynchronous commits are visible before the server sends them.
    async fn pass_barrier(&mut self) -> Result<(), FollowError> {
        // The stream has other listeners' barriers too, but only one of this session is under way at a time.
        let content = self.direct.server.process.to_string();
        emit_barrier(self.direct, &content).await?;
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
        self.replication.raw_socket.park()?;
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
            Message::Row(change) if self.reported.as_ref().is_some_and(|it| it.shows(change.transaction)) => {}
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
            Streamed::Data(mut data) => return self.decoder.decode(&mut data, &self.catalog.needs).await,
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
        self.old_rows.complete(&mut self.batch, &self.catalog.needs).await;
        for change in self.batch.drain(..) {
            for subscriber in &mut self.subscribers.active {
                subscriber.affected.add_change(&subscriber.query, &change);
            }
        }
        self.batch_size = 0;
    }

    async fn report(&mut self) -> Result<(), FollowError> {
        let client = self.direct.client();
        let subscribers = &mut self.subscribers.active;
        // The commits are nearly always visible by now, so the lookups follow that question without waiting for its answer.
        let (checked, mut found) =
            tokio::join!(biased; forget_visible(client, &mut self.unseen), look_up(&self.lookups, subscribers));
        checked?;
        if !self.unseen.is_empty() {
            wait_until_visible(client, &mut self.unseen).await?;
            found = look_up(&self.lookups, subscribers).await;
        }
        self.has_looked_up |= !found.is_empty();
        for (subscriber, found) in subscribers.iter_mut().filter(|it| it.affected.has_lookups()).zip(found) {
            if let Err(error) = &found
                && let Some(skipped) = self.lookup_warnings.admit(())
            {
                let error = root_cause(error);
                tracing::warn!(
                    error,
                    skipped,
                    "a lookup has failed, so its group is reloaded: see `larder explain` for indexes"
                );
            }
            subscriber.affected.add_found(found.ok(), &subscriber.query.rules);
        }
        subscribers
            .iter_mut()
            .filter(|it| it.affected.changes > 0 || !it.affected.is_empty())
            .for_each(Subscriber::report);
        Ok(())
    }
}

/// Returns a result for each subscriber that has lookups.
async fn look_up(lookups: &Lookups<'_>, subscribers: &[Subscriber]) -> Vec<Result<FoundKeys, Error>> {
    let waiting = subscribers.iter().filter(|subscriber| subscriber.affected.has_lookups());
    join_all(waiting.map(|subscriber| lookups.run(&subscriber.affected, &subscriber.query.rules))).await
}

/// Commits a message that comes back through the stream, after all earlier commits.
pub(super) async fn emit_barrier(direct: &DirectConnection, content: &str) -> Result<(), Error> {
    let emit = "SELECT pg_logical_emit_message(true, 'larder', $1)";
    direct.client().execute_typed(emit, &[(&content, Type::TEXT)]).await.map(drop)
}
