//! Replicates records and flush marks to peers (B1, B5). `peer_requests.rs` is the receiving side.
//!
//! A record is written to the owner's journal and a peer's concurrently. A write therefore waits for one sync instead
//! of two, and twice as many writes share each sync. If the local append fails, the replica is rolled back; if that
//! fails too, the write is indeterminate.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt, TryFutureExt, TryStreamExt,
    future::{join, join_all},
    stream,
};
use smallvec::SmallVec;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    Holder, Mark, Record, RecordId, ReplicaTracker,
    coverage::slots_by_stand_in,
    message::{PIECE_LEN, RECORDS_LEN, RECORDS_MAX, RecordsCall, RecordsOp, RecordsReply},
    pieces::{disk_time, record_len, split_for_sending, take_replica_batch},
};
use crate::{
    Error, ErrorKind, Node, Version, View,
    claim::{SlotCall, SlotReply},
    peer::PeerError,
    placement::{Slot, SlotSet},
    rules::{Rule, is_enabled},
};

/// How long a member may take to persist replicas. This normally takes milliseconds.
const REPLICATE_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for sending one piece of a large value.
const PIECE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a piece is offered again to a member that had no room for it.
const PIECE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The maximum number of members to try for one replica.
const REPLICATE_ATTEMPTS_MAX: usize = 3;

/// The maximum number of flush mark messages in flight to one member.
const MARK_MESSAGES_MAX: usize = 8;

/// How durable a record is after it was appended locally.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordDurability {
    /// The record is on the required number of disks.
    Safe,
    /// It is unknown whether a replica was stored.
    Unknown,
}

/// The outcome of replicating a record.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ReplicaOutcome {
    /// The named member persisted the replica.
    Stored(Arc<str>),
    /// There is no other member.
    Alone,
    /// No member stored the replica.
    NotStored,
    /// A member may have stored the replica without confirming it.
    Unknown,
}

/// The result of replicating a record under one view.
struct ReplicationAttempt {
    outcome: ReplicaOutcome,
    /// Whether a member that did not respond may also have a replica.
    has_unconfirmed: bool,
    /// The view's number.
    view: u64,
}

impl ReplicationAttempt {
    fn skipped(outcome: ReplicaOutcome) -> Self {
        Self { outcome, has_unconfirmed: false, view: 0 }
    }
}

impl Node {
    /// Returns the members that can store replicas of `slot`, best first. The stand-in leads if it is reachable.
    fn replica_candidates(&self, tracker: &ReplicaTracker, view: &View, slot: Slot) -> Vec<Arc<str>> {
        let members = view.members();
        let first = view.stand_in(slot, &[]).and_then(|member| members.position(&member.name)).unwrap_or(0);
        let rotated = (0..members.len()).map(|place| &members[(first + place) % members.len()]);
        let mut others: Vec<_> = rotated.filter(|member| member.name != *self.name()).collect();
        let is_unavailable =
            |name: &str| tracker.is_suspect(name) || view.peer(name).is_none_or(|peer| !peer.is_admitted());
        others.sort_by_key(|member| (is_unavailable(&member.name), !member.takes_keys()));
        others.into_iter().map(|member| member.name.clone()).collect()
    }

    /// Persists a record of an active slot in the local journal and on one peer (B1).
    ///
    /// # Errors
    ///
    /// [`Indeterminate`](ErrorKind::Indeterminate) if the record may have been stored. Any other [`Error`] means that
    /// it was not.
    pub(crate) async fn persist_record(&self, record: &Record, deadline: Instant) -> Result<RecordDurability, Error> {
        let Some(tracker) = self.replica_tracker() else { return Err(no_replica_target_error()) };
        let slot = record.id.place.slot;
        let persisted = self.append_and_replicate(tracker, record, deadline).await;
        // Record which member has the copy, because a concurrent transfer of the whole slot may have missed this write.
        // This must happen after the append and before the write is acknowledged.
        match &persisted {
            Ok((RecordDurability::Safe, Some(name))) => tracker.coverage.note_replica(slot, name),
            Ok((RecordDurability::Safe, None)) => {}
            Ok((RecordDurability::Unknown, _)) | Err(_) => tracker.coverage.note_unknown_replica(slot),
        }
        persisted.map(|(persisted, _)| persisted)
    }

    /// Appends and replicates a record concurrently. Also returns the member that stores the replica.
    async fn append_and_replicate(
        &self,
        tracker: &ReplicaTracker,
        record: &Record,
        deadline: Instant,
    ) -> Result<(RecordDurability, Option<Arc<str>>), Error> {
        let held_term = || self.ownership().held_term(record.id.place.slot);
        let term = held_term();
        let mut local = tracker.records.append(vec![record.clone()]);
        // Poll once, so that no replica is sent if the journal rejects the record outright.
        let immediate = (&mut local).now_or_never().transpose()?;
        let replicate = async {
            if is_enabled(Rule::B1) {
                self.replicate_record(tracker, record, deadline).await
            } else {
                ReplicationAttempt::skipped(ReplicaOutcome::Alone)
            }
        };
        let (local, mut replicas) = match immediate {
            Some(_) => (Ok(()), replicate.await),
            None => join(local.map_ok(drop), replicate).await,
        };
        if let Err(error) = local {
            return Err(self.roll_back_replica(record, replicas, error).await);
        }
        // Copy the record again if the view changed. The member with the copy may have left, and a later owner would
        // not ask it. The bulk transfer for the new view may also have missed this record.
        let is_safe = |outcome: &ReplicaOutcome| matches!(outcome, ReplicaOutcome::Stored(_) | ReplicaOutcome::Alone);
        while is_enabled(Rule::B1) && is_safe(&replicas.outcome) && replicas.view != self.peek_view().number() {
            let retry = if Instant::now() < deadline {
                self.replicate_record(tracker, record, deadline).await
            } else {
                ReplicationAttempt::skipped(ReplicaOutcome::Unknown)
            };
            replicas =
                if is_safe(&retry.outcome) { retry } else { ReplicationAttempt::skipped(ReplicaOutcome::Unknown) };
        }
        match replicas.outcome {
            ReplicaOutcome::Stored(name) => Ok((RecordDurability::Safe, Some(name))),
            ReplicaOutcome::Alone => Ok((RecordDurability::Safe, None)),
            ReplicaOutcome::Unknown => Ok((RecordDurability::Unknown, None)),
            // A later owner may have fetched the record, and rely on this copy.
            ReplicaOutcome::NotStored if held_term() != term => Ok((RecordDurability::Unknown, None)),
            ReplicaOutcome::NotStored => match tracker.records.discard(vec![record.id.clone()]).await {
                Ok(()) => {
                    let message =
                        "no other member can be reached to keep a second copy of the write: nothing was written";
                    Err(Error::new(ErrorKind::OwnerUnreachable, message))
                }
                Err(error) if error.kind() == ErrorKind::Indeterminate => Err(unconfirmed_replica_error()),
                // The record stays and decides conditions, so gets and the origin must see it too.
                Err(_) => Ok((RecordDurability::Unknown, None)),
            },
        }
    }

    /// Rolls back the replica after the local append failed. Returns the error to report to the writer.
    async fn roll_back_replica(&self, record: &Record, replicas: ReplicationAttempt, error: Error) -> Error {
        match replicas.outcome {
            // The local append may have succeeded, so a rollback would not settle the outcome.
            _ if error.kind() == ErrorKind::Indeterminate => error,
            ReplicaOutcome::Alone | ReplicaOutcome::NotStored => error,
            ReplicaOutcome::Stored(name) if !replicas.has_unconfirmed => {
                let op = RecordsOp::RollBack { id: record.id.clone() };
                let until = Instant::now() + REPLICATE_TIMEOUT;
                let rolled_back = self.send_records_op(&name, &record.id.place.group, op, until).await;
                if rolled_back.is_ok() { error } else { unconfirmed_replica_error() }
            }
            ReplicaOutcome::Stored(_) | ReplicaOutcome::Unknown => unconfirmed_replica_error(),
        }
    }

    /// Sends a replica of `record` to the first candidate that accepts it.
    async fn replicate_record(
        &self,
        tracker: &ReplicaTracker,
        record: &Record,
        deadline: Instant,
    ) -> ReplicationAttempt {
        let (slot, view) = (record.id.place.slot, self.view());
        let mut replicas =
            ReplicationAttempt { outcome: ReplicaOutcome::NotStored, has_unconfirmed: false, view: view.number() };
        if view.peers().next().is_none() {
            replicas.outcome = ReplicaOutcome::Alone;
            return replicas;
        }
        for name in self.replica_candidates(tracker, &view, slot).into_iter().take(REPLICATE_ATTEMPTS_MAX) {
            match self.send_replicas(tracker, &name, &record.id.place.group, vec![record.clone()], deadline).await {
                Ok(()) => {
                    tracker.add_replica_holder(slot, &name);
                    replicas.outcome = ReplicaOutcome::Stored(name);
                    break;
                }
                Err(error) => {
                    tracing::debug!(to = %name, %error, "failed to replicate a write to a member");
                    tracker.mark_suspect(&name);
                    if may_have_applied(&error) {
                        tracker.add_replica_holder(slot, &name);
                        (replicas.outcome, replicas.has_unconfirmed) = (ReplicaOutcome::Unknown, true);
                    }
                }
            }
        }
        replicas
    }

    /// Sends records to member `name`, and waits until it has persisted them.
    async fn send_replicas(
        &self,
        tracker: &ReplicaTracker,
        name: &Arc<str>,
        group: &Arc<str>,
        records: Vec<Record>,
        deadline: Instant,
    ) -> Result<(), PeerError> {
        let (mut ready, mut timeout) = (Vec::with_capacity(records.len()), REPLICATE_TIMEOUT);
        let mut turns = Vec::new();
        for record in records {
            let (sent, large_value) = split_for_sending(record);
            if let Some(value) = large_value {
                let turn = timeout_at(deadline, tracker.turns.take(name, &sent.record.id)).await;
                turns.push(turn.map_err(|_| PeerError::not_sent("the value is still being sent to this member"))?);
                // Pieces have no effect without their record, so this failure counts as "not sent".
                let result = self.send_pieces(name, &sent.record.id, &value, deadline).await;
                result.map_err(|error| PeerError::not_sent(error.to_string()))?;
                timeout += disk_time(value.len() as u64);
            }
            ready.push(sent);
        }
        let op = RecordsOp::Replicate { records: ready, marks: Vec::new(), horizon: Version::ZERO };
        self.send_records_op(name, group, op, deadline.min(Instant::now() + timeout)).await.map(drop)
    }

    /// Sends a large value ahead of its record, and waits while the member has no room for it.
    async fn send_pieces(&self, to: &str, id: &RecordId, value: &Bytes, deadline: Instant) -> Result<(), PeerError> {
        let mut offset = 0;
        while offset < value.len() {
            let bytes = value.slice(offset..value.len().min(offset + PIECE_LEN));
            let op = RecordsOp::Piece { id: id.clone(), offset: offset as u64, bytes };
            match self.send_records_op(to, &id.place.group, op, deadline.min(Instant::now() + PIECE_TIMEOUT)).await {
                Ok(_) => offset += PIECE_LEN,
                Err(PeerError::Remote(error))
                    if error.kind() == ErrorKind::Overloaded && Instant::now() + PIECE_RETRY_DELAY < deadline =>
                {
                    sleep(PIECE_RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(super) async fn send_records_op(
        &self,
        to: &str,
        group: &Arc<str>,
        op: RecordsOp,
        deadline: Instant,
    ) -> Result<RecordsReply, PeerError> {
        let call = SlotCall::Records(RecordsCall { group: group.clone(), op });
        match self.call_peer(to, call, deadline).await? {
            SlotReply::Records(reply) => Ok(reply),
            _ => Err(PeerError::interrupted("unexpected reply type")),
        }
    }

    /// Tells the members that hold replicas which writes have reached the origin, so that they can drop them. Each of
    /// these flush marks must reach at least one peer (B5).
    pub(crate) async fn replicate_flush_marks(&self, group: &Arc<str>, marks: &[Mark]) -> Result<(), Error> {
        let Some(tracker) = self.replica_tracker() else { return Ok(()) };
        let view = self.view();
        if view.peers().next().is_none() {
            tracker.forget_replicas(&marks.iter().map(|mark| mark.place.slot).collect());
            return Ok(());
        }
        let mut by_holder: BTreeMap<Arc<str>, Vec<usize>> = BTreeMap::new();
        for (index, mark) in marks.iter().enumerate() {
            for name in self.flush_mark_recipients(tracker, &view, mark.place.slot) {
                by_holder.entry(name).or_default().push(index);
            }
        }
        let requests = by_holder.into_iter().map(|(name, indexes)| {
            let batch: Vec<Mark> = indexes.iter().map(|index| marks[*index].clone()).collect();
            let (node, group) = (self.clone(), group.clone());
            async move {
                let is_stored = node.send_flush_marks(&name, &group, &batch).await.is_ok();
                (name, indexes, is_stored)
            }
        });
        let mut stored_by: Vec<SmallVec<[Arc<str>; 2]>> = vec![SmallVec::new(); marks.len()];
        for (name, indexes, is_stored) in join_all(requests).await {
            if !is_stored {
                tracker.mark_suspect(&name);
                continue;
            }
            indexes.into_iter().for_each(|index| stored_by[index].push(name.clone()));
        }
        tracker.coverage.note_flush_mark_holders(
            marks.iter().zip(&stored_by).map(|(mark, stored_by)| (mark.place.slot, &stored_by[..])),
        );
        let if_unreplicated = |(mark, stored_by): (&Mark, SmallVec<_>)| stored_by.is_empty().then(|| mark.clone());
        let unreplicated: Vec<Mark> = marks.iter().zip(stored_by).filter_map(if_unreplicated).collect();
        let Some(first) = unreplicated.first() else { return Ok(()) };
        for name in self.replica_candidates(tracker, &view, first.place.slot).into_iter().take(REPLICATE_ATTEMPTS_MAX) {
            match self.send_flush_marks(&name, group, &unreplicated).await {
                Ok(()) => return Ok(()),
                Err(_) => tracker.mark_suspect(&name),
            }
        }
        Err(no_replica_target_error())
    }

    /// Returns the members to send a slot's flush marks to, preferring its responsive replica holders.
    fn flush_mark_recipients(&self, tracker: &ReplicaTracker, view: &View, slot: Slot) -> Vec<Arc<str>> {
        let target = tracker.coverage.target(slot);
        let holders: BTreeSet<Arc<str>> = tracker.holders(slot).into_iter().chain(target).collect();
        let holders = holders.into_iter().filter(|name| view.peer(name).is_some());
        let (suspect, responsive): (Vec<_>, Vec<_>) = holders.partition(|name| tracker.is_suspect(name));
        match (responsive.is_empty(), suspect.is_empty()) {
            (false, _) => responsive,
            (true, false) => suspect,
            (true, true) => self.replica_candidates(tracker, view, slot).into_iter().take(1).collect(),
        }
    }

    async fn send_flush_marks(&self, name: &Arc<str>, group: &Arc<str>, marks: &[Mark]) -> Result<(), PeerError> {
        let messages: Vec<Vec<Mark>> = marks.chunks(RECORDS_MAX).map(<[Mark]>::to_vec).collect();
        let requests = messages.into_iter().map(|marks| {
            let (node, name, group) = (self.clone(), name.clone(), group.clone());
            let op = RecordsOp::Replicate { records: Vec::new(), marks, horizon: Version::ZERO };
            async move { node.send_records_op(&name, &group, op, Instant::now() + REPLICATE_TIMEOUT).await.map(drop) }
        });
        // Send concurrently, so that the messages share journal commits on the peer.
        stream::iter(requests).buffer_unordered(MARK_MESSAGES_MAX).try_collect().await
    }

    /// Ensures that every owned record and every flush mark has a replica on a member of `view`.
    pub(super) async fn restore_replicas(&self, tracker: &ReplicaTracker, view: &Arc<View>) -> Result<(), Error> {
        let held = self.ownership().unclaimed();
        if view.peers().next().is_none() {
            // A peer that returns with its replicas has missed the writes and flushes from now on.
            tracker.forget_replicas(&Slot::all().collect());
            return Ok(());
        }
        if held.is_empty() {
            return Ok(());
        }
        let Some(stand_ins) = slots_by_stand_in(view, held).await else { return Err(no_replica_target_error()) };
        for (stand_in, slots) in stand_ins {
            let is_missing = |slot: &Slot| !tracker.is_replicated_to(*slot, stand_in.as_deref(), view);
            let slots: SlotSet = slots.iter().filter(is_missing).collect();
            let Some(first) = slots.iter().next() else { continue };
            let mut is_done = false;
            for name in self.replica_candidates(tracker, view, first).into_iter().take(REPLICATE_ATTEMPTS_MAX) {
                tracker.start_transfer(&slots);
                match self.replicate_slots(tracker, &name, &slots).await {
                    Ok(()) => {
                        tracker.finish_transfer(&name, view);
                        is_done = true;
                        break;
                    }
                    Err(error) => {
                        tracing::debug!(to = %name, %error, "failed to restore replicas on a member");
                        tracker.mark_suspect(&name);
                    }
                }
            }
            if !is_done {
                return Err(no_replica_target_error());
            }
        }
        Ok(())
    }

    /// Sends this node's unflushed writes and flush marks in `slots` to member `name`, then records that the member has
    /// a complete set.
    pub(super) async fn replicate_slots(
        &self,
        tracker: &ReplicaTracker,
        name: &Arc<str>,
        slots: &SlotSet,
    ) -> Result<(), Error> {
        let transfer = tracker.coverage.start_transfer(slots, name);
        self.send_slot_records(tracker, name, slots).await?;
        tracker.coverage.finish_transfer(slots, name, transfer);
        Ok(())
    }

    async fn send_slot_records(&self, tracker: &ReplicaTracker, name: &Arc<str>, slots: &SlotSet) -> Result<(), Error> {
        let (slots, records) = (Arc::new(slots.clone()), &tracker.records);
        let to_error = |error: PeerError| Error::new(ErrorKind::OwnerUnreachable, error.to_string());
        for group in &*self.write_behind_groups() {
            let group = group.name();
            let mut after = None;
            loop {
                let page = records.records(group.clone(), slots.clone(), after, RECORDS_LEN).await?;
                let Some(last) = page.last() else { break };
                after = Some(last.id.clone());
                // A record that has not been recovered may be stale.
                let is_pending =
                    |it: &Record| it.holder == Holder::Owner && self.has_recovered_slot(group, it.id.place.slot);
                let mut owned = page.into_iter().filter(is_pending).peekable();
                while owned.peek().is_some() {
                    let batch = take_replica_batch(&mut owned);
                    let pieces = batch.iter().map(record_len).sum::<usize>() / PIECE_LEN;
                    let deadline = Instant::now() + 2 * REPLICATE_TIMEOUT + PIECE_TIMEOUT * pieces as u32;
                    self.send_replicas(tracker, name, group, batch, deadline).await.map_err(to_error)?;
                }
            }
            let mut after = None;
            loop {
                let page = records.marks(group.clone(), slots.clone(), after).await?;
                let Some(last) = page.last() else { break };
                after = Some(last.place.clone());
                self.send_flush_marks(name, group, &page).await.map_err(to_error)?;
            }
            // Send the version up to which marks were dropped last, so that it includes any dropped during the
            // transfer.
            let horizon = records.horizon(group);
            if horizon > Version::ZERO {
                let op = RecordsOp::Replicate { records: Vec::new(), marks: Vec::new(), horizon };
                self.send_records_op(name, group, op, Instant::now() + REPLICATE_TIMEOUT).await.map_err(to_error)?;
            }
        }
        Ok(())
    }
}

/// Returns whether the peer may have applied the request despite `error`.
fn may_have_applied(error: &PeerError) -> bool {
    match error {
        PeerError::Unreachable { sent, .. } => *sent,
        PeerError::TimedOut => true,
        PeerError::Remote(error) | PeerError::Unexplained(error) => error.kind() == ErrorKind::Indeterminate,
    }
}

pub(crate) fn unconfirmed_replica_error() -> Error {
    let message = "no member confirmed the second copy of the write: read the key to see whether the write took effect";
    Error::new(ErrorKind::Indeterminate, message)
}

fn no_replica_target_error() -> Error {
    let message = "no other member can be reached to store second copies of writes: restart one";
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}
