//! [`Standby`]: keeps a stream ready to take over from another node's, at a fraction of the cost of decoding.
//!
//! It holds a slot and a snapshot for old rows, as a reader does. Both move on only as far as the other node has reported
//! the commits, so that this one can report all later ones.

use std::time::Duration;

use larder_core::internal::CONFIRMATION_INTERVAL;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tokio_postgres::types::PgLsn;

use super::{
    catalog::CatalogCheck,
    old_rows::OldRows,
    reader::{StreamStart, emit_barrier},
    subscribers::Subscribers,
    wire::Replication,
};
use crate::postgres::follow::{FollowError, server::DirectConnection};

/// How long the other node may take to reach a new snapshot, before a barrier makes the server flush its WAL.
const SUCCESSOR_WAIT: Duration = Duration::from_millis(200);

/// Each advance of a slot reads the WAL again, from the start of the oldest transaction that was open at some recent
/// time. The pause is therefore this many times as long as the last advance has taken, within the limits below.
const ADVANCE_PAUSE_FACTOR: u32 = 100;
const ADVANCE_PAUSE_MIN: Duration = Duration::from_secs(2);
const ADVANCE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// How long the other node may report no progress. The slot retains WAL meanwhile, so the stream then ends.
const STANDSTILL_MAX: Duration = Duration::from_secs(60);

/// `wal_sender_timeout` applies only while the server streams. This ends the slot of a node that is paused or cut off.
const SESSION_SETTINGS: &str = "SET idle_session_timeout = '60s'; SET statement_timeout = 0";

pub(super) struct Standby<'stream, 'feed> {
    direct: &'feed DirectConnection,
    subscribers: &'stream mut Subscribers,
    catalog: &'stream mut CatalogCheck<'feed>,
    old_rows: &'stream mut OldRows<'feed>,
    /// The position before which the other node has reported all commits, for all queries.
    skipped: u64,
}

impl<'stream, 'feed> Standby<'stream, 'feed> {
    pub(super) const fn new(
        direct: &'feed DirectConnection,
        subscribers: &'stream mut Subscribers,
        catalog: &'stream mut CatalogCheck<'feed>,
        old_rows: &'stream mut OldRows<'feed>,
    ) -> Self {
        Self { direct, subscribers, catalog, old_rows, skipped: 0 }
    }

    /// Returns where to start once the stream has to decode, or `None` once no subscriber is left.
    pub(super) async fn run(
        self,
        replication: &mut Replication,
        slot: &str,
    ) -> Result<Option<StreamStart>, FollowError> {
        replication.run(SESSION_SETTINGS).await??;
        let (sender, receiver) = watch::channel(0);
        let (start, ()) = tokio::try_join!(self.follow_decoder(sender), keep_advancing(replication, slot, receiver))?;
        Ok(start)
    }

    async fn follow_decoder(mut self, slot_position: watch::Sender<u64>) -> Result<Option<StreamStart>, FollowError> {
        let control = self.subscribers.control.clone();
        let (mut check_at, mut moved_at) = (Instant::now(), Instant::now());
        while !self.subscribers.have_left() {
            let start = self.skip().await;
            if control.is_decoding() {
                return Ok(Some(start));
            }
            if slot_position.send_replace(start.position) < start.position {
                moved_at = Instant::now();
            } else if moved_at.elapsed() > STANDSTILL_MAX {
                return Err(FollowError::DecoderTimeout(STANDSTILL_MAX));
            }
            let renew_at = self.old_rows.renew_at();
            tokio::select! {
                biased;
                () = sleep_until(check_at) => {
                    check_at = Instant::now() + CONFIRMATION_INTERVAL;
                    self.check_catalog().await?;
                }
                () = self.subscribers.wait_for_change() => check_at = Instant::now(),
                () = sleep_until(renew_at.unwrap_or(check_at)), if renew_at.is_some() => self.renew().await?,
                () = control.has_news.notified() => {}
            }
        }
        Ok(None)
    }

    async fn skip(&mut self) -> StreamStart {
        let positions = self.subscribers.active.iter().map(|it| it.share.skipped.lock().map_or(0, |it| it.position));
        self.skipped = self.skipped.max(positions.min().unwrap_or(0));
        self.old_rows.advance_to(self.skipped).await;
        // The old row of a change is known only if every earlier change since the snapshot has been read.
        let position = self.old_rows.oldest_start().unwrap_or(self.skipped);
        StreamStart { position, reported: self.old_rows.held_visibility() }
    }

    async fn check_catalog(&mut self) -> Result<(), FollowError> {
        if self.catalog.run(self.subscribers).await? {
            self.old_rows.track(&self.catalog.needs);
            self.old_rows.take_successor(self.skipped, SUCCESSOR_WAIT).await;
        }
        self.subscribers.active.iter_mut().for_each(|subscriber| subscriber.confirm(None));
        Ok(())
    }

    async fn renew(&mut self) -> Result<(), FollowError> {
        if !self.old_rows.has_successor() {
            self.old_rows.take_successor(self.skipped, SUCCESSOR_WAIT).await;
        } else if self.old_rows.wait_until_expiry() {
            emit_barrier(self.direct, "").await?;
        }
        Ok(())
    }
}

/// Lets the server remove the WAL before `position`, until that has no sender any more.
async fn keep_advancing(
    replication: &mut Replication,
    slot: &str,
    mut position: watch::Receiver<u64>,
) -> Result<(), FollowError> {
    let mut pause = ADVANCE_PAUSE_MIN;
    loop {
        tokio::select! {
            biased;
            _ = position.wait_for(|_| false) => return Ok(()),
            // The server says nothing by itself, unless it ends the session.
            readable = replication.readable() => readable?,
            () = sleep(pause) => {}
        }
        let (began, to) = (Instant::now(), PgLsn::from(*position.borrow()));
        let advance = format!(
            "SELECT pg_replication_slot_advance(slot_name, '{to}') FROM pg_replication_slots
            WHERE slot_name = '{slot}' AND confirmed_flush_lsn < '{to}'"
        );
        replication.run(&advance).await??;
        pause = (began.elapsed() * ADVANCE_PAUSE_FACTOR).clamp(ADVANCE_PAUSE_MIN, ADVANCE_PAUSE_MAX);
    }
}
