//! Second copies: where they are, how they get there, and what this node keeps for others (rules B1 and B5).
//!
//! A record goes to the owner's disk and to the other's at the same time: a write waits for one sync, and twice as many share each. If the
//! owner's own disk turns out to have no room, the copy is taken back; where that can't be, whether it was written is in doubt.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt, TryFutureExt, TryStreamExt,
    future::{join, join_all},
    stream,
};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{
    Appended, Holder, Mark, Record, RecordId, ReplicaTracker,
    coverage::{replica_owner, slots_by_stand_in},
    message::{FetchCursor, PIECE_LEN, RECORDS_LEN, RECORDS_MAX, RecordsCall, RecordsOp, RecordsReply, SentRecord},
    pieces::{split_for_sending, take_message, take_replica_batch},
};
use crate::{
    Change, Error, ErrorKind, Node, Version, View,
    claim::{SlotCall, SlotReply},
    peer::PeerError,
    placement::{Slot, SlotSet},
    rules::{Rule, is_enabled},
};

/// How long a member may take to take records down: its disk takes milliseconds.
const REPLICATE_TIMEOUT: Duration = Duration::from_secs(1);

/// The same for each piece of a long value.
const PIECE_TIMEOUT: Duration = Duration::from_secs(1);

/// How many members are asked to keep a copy.
const REPLICATE_ATTEMPTS_MAX: usize = 3;

/// Messages with marks that are on their way to one member at once.
const MARK_MESSAGES_MAX: usize = 8;

/// How long flushes that are under way may take to end beyond the time that the origin has: what came of them has to be taken down.
const RELEASE_GRACE: Duration = Duration::from_secs(1);

/// The same where the group is not open.
const RELEASE_WAIT: Duration = Duration::from_secs(10);

/// Where a record is that was taken down here.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordDurability {
    /// On as many disks as it has to be.
    Safe,
    /// A second copy may be somewhere.
    Unknown,
}

/// What became of the second copy of a record.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ReplicaOutcome {
    /// It is on the disk of this one.
    Stored(Arc<str>),
    /// There is no other member.
    Alone,
    /// It is nowhere.
    NotStored,
    /// It may be somewhere.
    Unknown,
}

/// What became of second copies under a view.
struct ReplicationAttempt {
    outcome: ReplicaOutcome,
    /// Besides, there may be one with a member that did not answer.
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
    /// Who may keep copies of a slot's records: the stand-in first.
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

    /// Takes a record of a slot that this node acts for down, here and at another member (rule B1).
    ///
    /// # Errors
    ///
    /// [`Error`] if nothing was, or, of the kind [`Indeterminate`](ErrorKind::Indeterminate), if that is not known.
    pub(crate) async fn persist_record(&self, record: &Record, deadline: Instant) -> Result<RecordDurability, Error> {
        let Some(tracker) = self.replica_tracker() else { return Err(no_replica_target_error()) };
        let slot = record.id.place.slot;
        let persisted = self.append_and_replicate(tracker, record, deadline).await;
        // Before it is acknowledged, and once it is here: what is brought to a member meanwhile may be without it.
        match &persisted {
            Ok((RecordDurability::Safe, Some(name))) => tracker.coverage.note_replica(slot, name),
            Ok((RecordDurability::Safe, None)) => {}
            Ok((RecordDurability::Unknown, _)) | Err(_) => tracker.coverage.note_unknown_replica(slot),
        }
        persisted.map(|(persisted, _)| persisted)
    }

    /// Gives back who has the second copy, too.
    async fn append_and_replicate(
        &self,
        tracker: &ReplicaTracker,
        record: &Record,
        deadline: Instant,
    ) -> Result<(RecordDurability, Option<Arc<str>>), Error> {
        let mut local = tracker.records.append(vec![record.clone()]);
        // What is refused without its being tried costs nobody a copy.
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
        // Who has left may not be asked by those who look for records; and what was brought to others under a new view was what was here by
        // then.
        while matches!(replicas.outcome, ReplicaOutcome::Stored(_)) && replicas.view != self.peek_view().number() {
            let retry = if Instant::now() < deadline {
                self.replicate_record(tracker, record, deadline).await
            } else {
                ReplicationAttempt::skipped(ReplicaOutcome::Unknown)
            };
            let is_safe = matches!(retry.outcome, ReplicaOutcome::Stored(_) | ReplicaOutcome::Alone);
            replicas = if is_safe { retry } else { ReplicationAttempt::skipped(ReplicaOutcome::Unknown) };
        }
        match replicas.outcome {
            ReplicaOutcome::Stored(name) => Ok((RecordDurability::Safe, Some(name))),
            ReplicaOutcome::Alone => Ok((RecordDurability::Safe, None)),
            ReplicaOutcome::Unknown => Ok((RecordDurability::Unknown, None)),
            ReplicaOutcome::NotStored => {
                tracker.records.discard(vec![record.id.clone()]).await.map_err(|_| unconfirmed_replica_error())?;
                let message = "no other member can be reached to keep a second copy of the write: nothing was written";
                Err(Error::new(ErrorKind::OwnerUnreachable, message))
            }
        }
    }

    /// This node could not take a record down, of which there may be copies. Gives back what the writer is told.
    async fn roll_back_replica(&self, record: &Record, replicas: ReplicationAttempt, error: Error) -> Error {
        match replicas.outcome {
            // Whether it is here is not known either.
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

    /// Has another member keep a copy of a record.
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
            match self.send_replicas(&name, &record.id.place.group, vec![record.clone()], Vec::new(), deadline).await {
                Ok(()) => {
                    tracker.add_holder(slot, &name);
                    replicas.outcome = ReplicaOutcome::Stored(name);
                    break;
                }
                Err(error) => {
                    tracing::debug!(to = %name, %error, "a member does not keep a copy of a write");
                    tracker.mark_suspect(&name);
                    if may_have_applied(&error) {
                        tracker.add_holder(slot, &name);
                        (replicas.outcome, replicas.has_unconfirmed) = (ReplicaOutcome::Unknown, true);
                    }
                }
            }
        }
        replicas
    }

    /// Has a member keep copies.
    async fn send_replicas(
        &self,
        name: &Arc<str>,
        group: &Arc<str>,
        records: Vec<Record>,
        marks: Vec<Mark>,
        deadline: Instant,
    ) -> Result<(), PeerError> {
        let mut ready = Vec::with_capacity(records.len());
        for record in records {
            let id = record.id.clone();
            let (record, bytes) = split_for_sending(record);
            let pieces: Vec<bytes::Bytes> = match &bytes {
                Some(bytes) => bytes.chunks(PIECE_LEN).map(|piece| bytes.slice_ref(piece)).collect(),
                None => Vec::new(),
            };
            let mut offset = 0;
            for bytes in pieces {
                let op = RecordsOp::Piece { id: id.clone(), offset, bytes };
                let result = self.send_records_op(name, group, op, deadline.min(Instant::now() + PIECE_TIMEOUT)).await;
                // Without its record it is nothing yet.
                result.map_err(|error| PeerError::not_sent(error.to_string()))?;
                offset += PIECE_LEN as u64;
            }
            ready.push(record);
        }
        let op = RecordsOp::Replicate { records: ready, marks, horizon: Version::ZERO };
        self.send_records_op(name, group, op, deadline.min(Instant::now() + REPLICATE_TIMEOUT)).await.map(drop)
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
            _ => Err(PeerError::interrupted("it answered something else than it was told")),
        }
    }

    /// Takes marks down where the copies are, so that those need not be kept any more: on one disk beside this node's (rule B5).
    pub(crate) async fn replicate_flush_marks(&self, group: &Arc<str>, marks: &[Mark]) -> Result<(), Error> {
        let Some(tracker) = self.replica_tracker() else { return Ok(()) };
        let view = self.view();
        if view.peers().next().is_none() {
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
        tracker
            .coverage
            .note_marks(marks.iter().zip(&stored_by).map(|(mark, stored_by)| (mark.place.slot, &stored_by[..])));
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

    /// Who is to take the marks of a slot: all that have copies of its records, and answer.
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
            async move { node.send_replicas(&name, &group, Vec::new(), marks, Instant::now() + REPLICATE_TIMEOUT).await }
        });
        // Several at once, so that they share commits there.
        stream::iter(requests).buffer_unordered(MARK_MESSAGES_MAX).try_collect().await
    }

    /// Sees to it that everything that this node is to flush, and every mark, has a second copy under a view.
    pub(super) async fn restore_replicas(&self, tracker: &ReplicaTracker, view: &Arc<View>) -> Result<(), Error> {
        let held = self.ownership().unclaimed();
        if view.peers().next().is_none() || held.is_empty() {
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
                        tracing::debug!(to = %name, %error, "copies of writes can't be brought to a member");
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

    /// Brings all that this node is to flush of these slots, and every mark, to a member.
    pub(super) async fn replicate_slots(
        &self,
        tracker: &ReplicaTracker,
        name: &Arc<str>,
        slots: &SlotSet,
    ) -> Result<(), Error> {
        tracker.coverage.start_transfer(slots, name);
        self.send_slot_records(tracker, name, slots).await?;
        tracker.coverage.finish_transfer(slots, name);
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
                let mut owned = page.into_iter().filter(|record| record.holder == Holder::Owner).peekable();
                while owned.peek().is_some() {
                    let deadline = Instant::now() + 2 * REPLICATE_TIMEOUT;
                    self.send_replicas(name, group, take_replica_batch(&mut owned), Vec::new(), deadline)
                        .await
                        .map_err(to_error)?;
                }
            }
            let mut after = None;
            loop {
                let page = records.marks(group.clone(), slots.clone(), after).await?;
                let Some(last) = page.last() else { break };
                after = Some(last.place.clone());
                self.send_flush_marks(name, group, &page).await.map_err(to_error)?;
            }
            // After the marks: what is forgotten meanwhile counts.
            let horizon = records.horizon(group);
            if horizon > Version::ZERO {
                let op = RecordsOp::Replicate { records: Vec::new(), marks: Vec::new(), horizon };
                self.send_records_op(name, group, op, Instant::now() + REPLICATE_TIMEOUT).await.map_err(to_error)?;
            }
        }
        Ok(())
    }

    /// Does what another node says about records.
    pub(crate) async fn handle_records_call(&self, from: &Arc<str>, call: RecordsCall) -> Result<RecordsReply, Error> {
        let Some(tracker) = self.replica_tracker() else {
            return Err(Error::new(
                ErrorKind::Invalid,
                "this node has no journal: give it one, as all nodes of the group have",
            ));
        };
        let RecordsCall { group, op } = call;
        match op {
            RecordsOp::Replicate { records, marks, horizon } => {
                if horizon > tracker.records.horizon(&group) {
                    tracker.records.raise_horizon(group, horizon).await?;
                }
                self.store_replicas(tracker, from, records, marks).await
            }
            RecordsOp::Piece { id, offset, bytes } => {
                tracker.partial.add(from, id, offset, &bytes, self.clock().now())?;
                Ok(RecordsReply::Done)
            }
            RecordsOp::Fetch { slots, .. } if slots.is_empty() => {
                let missing = self.members_relied_on(tracker).await;
                Ok(RecordsReply::Page { records: Vec::new(), marks: Vec::new(), missing, horizon: Version::ZERO })
            }
            RecordsOp::Fetch { slots, after } => self.read_records_page(tracker, group, slots, after).await,
            RecordsOp::FetchPiece { id, offset } => {
                let record = tracker.records.record(id).await?;
                let value = match record.map(|record| record.change) {
                    Some(Change::Put(value)) => value.into_bytes(),
                    _ => bytes::Bytes::new(),
                };
                let start = usize::try_from(offset).unwrap_or(usize::MAX).min(value.len());
                Ok(RecordsReply::Piece(value.slice(start..value.len().min(start + PIECE_LEN))))
            }
            RecordsOp::RollBack { id } => self.drop_replica(tracker, from, id).await,
            RecordsOp::Forget { slots } => {
                self.forget_records(tracker, from, group, slots).await?;
                tracker.changed.send_replace(());
                Ok(RecordsReply::Done)
            }
        }
    }

    async fn store_replicas(
        &self,
        tracker: &ReplicaTracker,
        from: &Arc<str>,
        records: Vec<SentRecord>,
        marks: Vec<Mark>,
    ) -> Result<RecordsReply, Error> {
        if records.iter().any(|sent| self.ownership().holds(sent.record.id.place.slot)) {
            return Err(slot_active_error());
        }
        let assemble =
            |sent| tracker.partial.assemble(from, sent).map(|record| record.held_as(Holder::CopyFor(from.clone())));
        let records = records.into_iter().map(assemble).collect::<Result<Vec<_>, Error>>()?;
        let slots: Vec<Slot> = records.iter().map(|record| record.id.place.slot).collect();
        let appended = async {
            // Copies are looked at when they are taken over.
            let appended =
                if records.is_empty() { Vec::new() } else { tracker.records.append_of_any_age(records).await? };
            let buried = slots.into_iter().zip(appended).filter(|(_, outcome)| *outcome == Appended::Buried);
            tracker.reports.note_dropped(buried.map(|(slot, _)| (slot, from.clone())));
            Ok(())
        };
        let settled = async { if marks.is_empty() { Ok(()) } else { tracker.records.settle(marks).await } };
        let (appended, settled) = tokio::join!(appended, settled);
        appended.and(settled)?;
        Ok(RecordsReply::Done)
    }

    /// Drops a copy that this node keeps for another.
    async fn drop_replica(
        &self,
        tracker: &ReplicaTracker,
        owner: &Arc<str>,
        id: RecordId,
    ) -> Result<RecordsReply, Error> {
        if self.ownership().holds(id.place.slot) {
            return Err(slot_active_error());
        }
        let replica = tracker.records.record(id.clone()).await?;
        if replica.is_some_and(|record| record.holder == Holder::CopyFor(owner.clone())) {
            tracker.records.discard(vec![id]).await?;
        }
        Ok(RecordsReply::Done)
    }

    /// Tells what this node has of slots that it has let go of. It flushes nothing of them any more (rules C2 and B4).
    async fn read_records_page(
        &self,
        tracker: &ReplicaTracker,
        group: Arc<str>,
        slots: SlotSet,
        after: FetchCursor,
    ) -> Result<RecordsReply, Error> {
        if self.ownership().is_active_for_any(&slots) {
            return Err(slot_active_error());
        }
        let slots = Arc::new(slots);
        if after == FetchCursor::Start {
            let wait = self.group(&group).map_or(RELEASE_WAIT, |group| group.config().hard_timeout + RELEASE_GRACE);
            tracker.records.release(slots.clone(), Instant::now() + wait).await;
        }
        let mut missing = tracker.missing_members_for(&group, &slots);
        let after_mark = match after {
            FetchCursor::Mark(place) => Some(place),
            FetchCursor::Start | FetchCursor::Record(_) => {
                let after = if let FetchCursor::Record(id) = after { Some(id) } else { None };
                let page = tracker.records.records(group.clone(), slots.clone(), after, RECORDS_LEN).await?;
                if let Some(first) = page.first() {
                    let has_all = |slot| tracker.is_recovered(&group, slot, self.ownership().last_active_term(slot));
                    let is_recovered = has_all(first.id.place.slot);
                    if !is_recovered {
                        missing.push(self.name().clone());
                    }
                    // One message says the same of all its records.
                    let page = page.into_iter().take_while(|record| has_all(record.id.place.slot) == is_recovered);
                    let records = take_message(&mut page.map(|record| split_for_sending(record).0).peekable());
                    return Ok(RecordsReply::Page { records, marks: Vec::new(), missing, horizon: Version::ZERO });
                }
                None
            }
        };
        let mut marks = tracker.records.marks(group.clone(), slots, after_mark).await?;
        marks.truncate(RECORDS_MAX);
        // After the marks: what is forgotten meanwhile counts.
        let horizon = tracker.records.horizon(&group);
        Ok(RecordsReply::Page { records: Vec::new(), marks, missing, horizon })
    }

    /// Drops what this node has of slots, but for second copies for `owner`, which has all of it.
    async fn forget_records(
        &self,
        tracker: &ReplicaTracker,
        owner: &Arc<str>,
        group: Arc<str>,
        slots: SlotSet,
    ) -> Result<(), Error> {
        let (slots, replica) = (Arc::new(slots), Holder::CopyFor(owner.clone()));
        let mut after: Option<RecordId> = None;
        loop {
            let page = tracker.records.records(group.clone(), slots.clone(), after, RECORDS_LEN).await?;
            // For each page: the slots may have come back while the disk was busy, and their records are this node's again.
            if self.ownership().is_active_for_any(&slots) {
                return Err(slot_active_error());
            }
            let Some(last) = page.last() else {
                tracker.mark_recovered_elsewhere(&group, &slots);
                return Ok(());
            };
            after = Some(last.id.clone());
            let (mut ids, mut replicas) = (Vec::new(), Vec::new());
            for Record { id, holder, .. } in page.into_iter().filter(|record| record.holder != replica) {
                replicas.extend(replica_owner(&holder).map(|owner| (id.place.slot, owner)));
                ids.push(id);
            }
            if !ids.is_empty() {
                tracker.reports.note_dropped(replicas);
                tracker.records.discard(ids).await?;
            }
        }
    }
}

/// Whether what was said may have been done though it was answered like this.
fn may_have_applied(error: &PeerError) -> bool {
    match error {
        PeerError::Unreachable { sent, .. } => *sent,
        PeerError::TimedOut => true,
        PeerError::Remote(error) | PeerError::Unexplained(error) => error.kind() == ErrorKind::Indeterminate,
    }
}

pub(crate) fn unconfirmed_replica_error() -> Error {
    let message = "whether a second copy of the write is kept is not known: read the key to see whether it was done";
    Error::new(ErrorKind::Indeterminate, message)
}

fn no_replica_target_error() -> Error {
    let message = "no other member can be reached that keeps second copies of writes: start one again";
    Error::new(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
}

fn slot_active_error() -> Error {
    Error::new(ErrorKind::OwnerUnreachable, "the node that was told acts for the slot itself: claim it first")
}
