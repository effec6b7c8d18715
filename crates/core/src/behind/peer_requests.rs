//! Handles the write-behind requests of peers: stores their replicas, reports records to a recovering owner, and drops
//! the records that it has taken over (B1, B4, B5).

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    Appended, Holder, Mark, Record, RecordId, RecordKey, ReplicaTracker,
    coverage::replica_owner,
    message::{FetchCursor, RECORDS_LEN, RECORDS_MAX, RecordsCall, RecordsOp, RecordsReply, SentRecord},
    pieces::{split_for_sending, take_message},
};
use crate::{
    Error, ErrorKind, Node, Version,
    placement::{Slot, SlotSet},
};

/// The time, beyond the origin's timeout, that flushes in flight get to persist their results.
const RELEASE_GRACE: Duration = Duration::from_secs(1);

/// How long to wait for flushes in flight if the group is not open, so that its timeout is unknown.
const RELEASE_WAIT: Duration = Duration::from_secs(10);

impl Node {
    /// Handles a peer's replication or recovery request.
    pub(crate) async fn handle_records_call(&self, from: &Arc<str>, call: RecordsCall) -> Result<RecordsReply, Error> {
        let Some(tracker) = self.replica_tracker() else {
            return Err(Error::new(
                ErrorKind::Invalid,
                "this node has no journal: configure one on every node of a write-behind group",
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
                let piece = tracker.outgoing.piece(&*tracker.records, id, offset, self.clock().now()).await?;
                Ok(RecordsReply::Piece(piece))
            }
            RecordsOp::RollBack { id } => self.drop_replica(tracker, from, id).await,
            RecordsOp::AwaitRecovery => self.confirm_recovery_without(tracker, from).await,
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
        let assemble =
            |sent| tracker.partial.assemble(from, sent).map(|record| record.held_as(Holder::CopyFor(from.clone())));
        let records = records.into_iter().map(assemble).collect::<Result<Vec<_>, Error>>()?;
        let slots: Vec<Slot> = records.iter().map(|record| record.id.place.slot).collect();
        let appended = async {
            if self.ownership().is_active_for_any(&slots.iter().copied().collect()) {
                return Err(slot_active_error());
            }
            for RecordKey { group, slot, .. } in records.iter().map(|record| &record.id.place) {
                tracker.senders.note(group, *slot, from);
            }
            // The age of a replica is checked only when it is taken over.
            let appended =
                if records.is_empty() { Vec::new() } else { tracker.records.append_of_any_age(records).await? };
            let buried = slots.into_iter().zip(appended).filter(|(_, outcome)| *outcome == Appended::Buried);
            tracker.reports.note_dropped(buried.map(|(slot, _)| (slot, from.clone())));
            Ok(())
        };
        let settled = async { if marks.is_empty() { Ok(()) } else { tracker.records.settle(marks).await } };
        // In order with a recovery of the slots, whose adopted records a later append would turn back into replicas.
        let (appended, settled) = tokio::join!(tracker.call_journal_in_order(appended), settled);
        appended.and(settled)?;
        Ok(RecordsReply::Done)
    }

    /// Drops a replica that this node stores for `owner`.
    async fn drop_replica(
        &self,
        tracker: &ReplicaTracker,
        owner: &Arc<str>,
        id: RecordId,
    ) -> Result<RecordsReply, Error> {
        if self.ownership().holds(id.place.slot) {
            return Err(slot_active_error());
        }
        tracker.records.discard_if_held(vec![(id, Holder::CopyFor(owner.clone()))]).await?;
        Ok(RecordsReply::Done)
    }

    /// Stops flushing `slots` and returns the next page of their records or flush marks. Fails if any of them is active
    /// here (C2, B4).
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
            let release = || tracker.records.release(slots.clone(), Instant::now() + wait);
            self.unless_active(tracker, &slots, release).await?;
        }
        let mut missing = tracker.missing_members_for(&group, &slots);
        let after_mark = match after {
            FetchCursor::Mark(place) => Some(place),
            FetchCursor::Start | FetchCursor::Record(_) => {
                let after = if let FetchCursor::Record(id) = after { Some(id) } else { None };
                let page = tracker.records.records(group.clone(), slots.clone(), after, RECORDS_LEN).await?;
                if let Some(first) = page.first() {
                    // A replica may have arrived after the release, from a node that was replaced long ago.
                    let is_known_pending = |record: &Record| {
                        let slot = record.id.place.slot;
                        record.holder == Holder::Owner
                            && tracker.is_recovered(&group, slot, self.ownership().last_active_term(slot))
                    };
                    let is_pending = is_known_pending(first);
                    if !is_pending {
                        missing.push(self.name().clone());
                    }
                    // The status applies to the whole page, so end the page where it changes.
                    let page = page.into_iter().take_while(|record| is_known_pending(record) == is_pending);
                    let records = take_message(&mut page.map(|record| split_for_sending(record).0).peekable());
                    return Ok(RecordsReply::Page { records, marks: Vec::new(), missing, horizon: Version::ZERO });
                }
                None
            }
        };
        let mut marks = tracker.records.marks(group.clone(), slots.clone(), after_mark).await?;
        marks.truncate(RECORDS_MAX);
        // Read the version up to which marks were dropped last, so that it includes any dropped during the read above.
        let horizon = tracker.records.horizon(&group);
        let was_not_recovered = |slot| {
            let term = self.ownership().last_active_term(slot);
            term != Version::ZERO && !tracker.is_recovered(&group, slot, term)
        };
        if marks.is_empty() && slots.iter().any(was_not_recovered) {
            missing.push(self.name().clone());
        }
        Ok(RecordsReply::Page { records: Vec::new(), marks, missing, horizon })
    }

    /// Drops the records in `slots` after `owner` has recovered them, except replicas stored for that owner.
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
            // Check on every page: if the slots returned during the disk read, this node owns their records again.
            if self.ownership().is_active_for_any(&slots) {
                return Err(slot_active_error());
            }
            let Some(last) = page.last() else {
                tracker.senders.clear(&group, |slot| slots.contains(slot));
                tracker.mark_recovered_elsewhere(&group, &slots);
                return Ok(());
            };
            after = Some(last.id.clone());
            let (mut ids, mut replicas) = (Vec::new(), Vec::new());
            for Record { id, holder, .. } in page.into_iter().filter(|record| record.holder != replica) {
                if holder != Holder::Owner && tracker.senders.was_overtaken(&group, id.place.slot, owner) {
                    // The owner may count on this copy. The report makes it send the slot again, which mends the label.
                    replicas.push((id.place.slot, Arc::clone(owner)));
                    continue;
                }
                replicas.extend(replica_owner(&holder).map(|owner| (id.place.slot, owner)));
                ids.push((id, holder));
            }
            tracker.reports.note_dropped(replicas);
            if !ids.is_empty() {
                self.unless_active(tracker, &slots, || tracker.records.discard_if_held(ids)).await??;
            }
        }
    }

    /// Makes a journal `call` if none of `slots` is active. If they become active, their recovery is queued after it.
    async fn unless_active<F: Future>(
        &self,
        tracker: &ReplicaTracker,
        slots: &SlotSet,
        call: impl FnOnce() -> F,
    ) -> Result<F::Output, Error> {
        let checked = async {
            if self.ownership().is_active_for_any(slots) { Err(slot_active_error()) } else { Ok(call().await) }
        };
        tracker.call_journal_in_order(checked).await
    }
}

fn slot_active_error() -> Error {
    Error::new(ErrorKind::OwnerUnreachable, "the receiving node still serves the slot: claim it first")
}
