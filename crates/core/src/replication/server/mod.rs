//! Handles the write-behind requests of peers: stores their replicas, reports records to a recovering owner, and drops
//! the records that it has taken over (B1, B4, B5).

mod stand_in;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use self::stand_in::CoverageReports;
use super::{batches::take_batch, drain::successors_digest, recovery::Recoverer, replica_tracker::ReplicaTracker};
use crate::{
    Error, ErrorKind, Version, View,
    cluster::Cluster,
    group::GroupRegistry,
    message::{
        Appended, FetchCursor, Holder, Mark, RECORDS_LEN, RECORDS_MAX, Record, RecordId, RecordKey, RecordsCall,
        RecordsOp, RecordsPage, RecordsReply,
    },
    ownership::SlotOwnership,
    placement::{Slot, SlotSet},
};

/// The time, beyond the origin's timeout, that flushes in flight get to persist their results.
const RELEASE_GRACE: Duration = Duration::from_secs(1);

/// How long to wait for flushes in flight if the group is not open, so that its timeout is unknown.
const RELEASE_WAIT: Duration = Duration::from_secs(10);

/// How long a member holds back its reply while it is still replicating, so that the requester learns of completion
/// immediately.
const REPLICATION_WAIT: Duration = Duration::from_millis(500);

/// How long a member holds back its reply while it is still recovering.
const RECOVERY_WAIT: Duration = Duration::from_millis(500);

/// Keeps peers' replicas, and serves the records of slots that this node has given up.
pub(crate) struct ReplicaServer {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    groups: Arc<GroupRegistry>,
    tracker: Arc<ReplicaTracker>,
    recoverer: Arc<Recoverer>,
    reports: CoverageReports,
    /// Whether this node is about to exit, and so reports records without waiting for their flushes.
    has_abandoned_flushes: watch::Sender<bool>,
}

impl ReplicaServer {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        ownership: &Arc<SlotOwnership>,
        groups: &Arc<GroupRegistry>,
        tracker: &Arc<ReplicaTracker>,
        recoverer: &Arc<Recoverer>,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            ownership: ownership.clone(),
            groups: groups.clone(),
            tracker: tracker.clone(),
            recoverer: recoverer.clone(),
            reports: CoverageReports::default(),
            has_abandoned_flushes: watch::Sender::new(false),
        }
    }

    /// Stops holding back records whose flushes are in flight. The node's exit abandons those flushes anyway, and the
    /// new owners could not recover the slots afterwards (H3).
    pub(crate) fn abandon_flushes(&self) {
        self.has_abandoned_flushes.send_replace(true);
    }

    /// Handles a peer's replication or recovery request.
    pub(crate) async fn handle_records_call(&self, from: &Arc<str>, call: RecordsCall) -> Result<RecordsReply, Error> {
        let RecordsCall { group, op } = call;
        match op {
            RecordsOp::Replicate { records, marks, horizon } => {
                if horizon > self.tracker.records.horizon(&group) {
                    self.tracker.records.raise_horizon(group, horizon).await?;
                }
                self.store_replicas(from, records, marks).await
            }
            RecordsOp::Fetch { slots, .. } if slots.is_empty() => {
                let missing = self.members_relied_on().await;
                Ok(RecordsReply::Page(RecordsPage {
                    records: Vec::new(),
                    marks: Vec::new(),
                    missing,
                    horizon: Version::ZERO,
                }))
            }
            RecordsOp::Fetch { slots, after } => self.read_records_page(group, slots, after).await,
            RecordsOp::RollBack { id } => self.drop_replica(from, id).await,
            RecordsOp::AwaitRecovery { successors } => self.confirm_recovery_without(from, successors).await,
            RecordsOp::Forget { slots } => {
                self.forget_records(from, group, slots).await?;
                self.tracker.changed.send_replace(());
                Ok(RecordsReply::Done)
            }
        }
    }

    async fn store_replicas(
        &self,
        from: &Arc<str>,
        records: Vec<Record>,
        marks: Vec<Mark>,
    ) -> Result<RecordsReply, Error> {
        let records: Vec<_> = records.into_iter().map(|record| record.held_as(Holder::CopyFor(from.clone()))).collect();
        let slots: Vec<Slot> = records.iter().map(|record| record.id.place.slot).collect();
        let appended = async {
            if self.ownership.slots().is_active_for_any(&slots.iter().copied().collect()) {
                return Err(slot_active_error());
            }
            for RecordKey { group, slot, .. } in records.iter().map(|record| &record.id.place) {
                self.tracker.senders.note(group, *slot, from);
            }
            // The age of a replica is checked only when it is taken over.
            let appended =
                if records.is_empty() { Vec::new() } else { self.tracker.records.append_of_any_age(records).await? };
            let buried = slots.into_iter().zip(appended).filter(|(_, outcome)| *outcome == Appended::Buried);
            self.reports.note_dropped(buried.map(|(slot, _)| (slot, from.clone())));
            Ok(())
        };
        let settled = async { if marks.is_empty() { Ok(()) } else { self.tracker.records.settle(marks).await } };
        // In order with a recovery of the slots, whose adopted records a later append would turn back into replicas.
        let (appended, settled) = tokio::join!(self.tracker.call_journal_in_order(appended), settled);
        appended.and(settled)?;
        Ok(RecordsReply::Done)
    }

    /// Drops a replica that this node stores for `owner`.
    async fn drop_replica(&self, owner: &Arc<str>, id: RecordId) -> Result<RecordsReply, Error> {
        if self.ownership.holds(id.place.slot) {
            return Err(slot_active_error());
        }
        self.tracker.records.discard_if_held(vec![(id, Holder::CopyFor(owner.clone()))]).await?;
        Ok(RecordsReply::Done)
    }

    /// Stops flushing `slots` and returns the next page of their records or flush marks. Fails if any of them is active
    /// here (C2, B4).
    async fn read_records_page(
        &self,
        group: Arc<str>,
        slots: SlotSet,
        after: FetchCursor,
    ) -> Result<RecordsReply, Error> {
        if self.ownership.slots().is_active_for_any(&slots) {
            return Err(slot_active_error());
        }
        let slots = Arc::new(slots);
        if after == FetchCursor::Start {
            let wait =
                self.groups.get(&group).map_or(RELEASE_WAIT, |group| group.config().hard_timeout + RELEASE_GRACE);
            let release = || self.tracker.records.release(slots.clone(), Instant::now() + wait);
            let mut abandoned = self.has_abandoned_flushes.subscribe();
            tokio::select! {
                // The first poll of the release stops new flushes, so it must come first.
                biased;
                released = self.unless_active(&slots, release) => released?,
                _ = abandoned.wait_for(|is_abandoned| *is_abandoned) => {}
            }
        }
        let mut missing = self.recoverer.missing_members_for(&group, &slots);
        let after_mark = match after {
            FetchCursor::Mark(place) => Some(place),
            FetchCursor::Start | FetchCursor::Record(_) => {
                let after = if let FetchCursor::Record(id) = after { Some(id) } else { None };
                let page = self.tracker.records.records(group.clone(), slots.clone(), after, RECORDS_LEN).await?;
                if let Some(first) = page.first() {
                    // A replica may have arrived after the release, from a node that was replaced long ago.
                    let is_known_pending = |record: &Record| {
                        let slot = record.id.place.slot;
                        record.holder == Holder::Owner
                            && self.tracker.is_recovered(&group, slot, self.ownership.last_active_term(slot))
                    };
                    let is_pending = is_known_pending(first);
                    if !is_pending {
                        missing.push(self.cluster.name().clone());
                    }
                    // The status applies to the whole page, so end the page where it changes.
                    let page = page.into_iter().take_while(|record| is_known_pending(record) == is_pending);
                    let records = take_batch(&mut page.peekable());
                    return Ok(RecordsReply::Page(RecordsPage {
                        records,
                        marks: Vec::new(),
                        missing,
                        horizon: Version::ZERO,
                    }));
                }
                None
            }
        };
        let mut marks = self.tracker.records.marks(group.clone(), slots.clone(), after_mark).await?;
        marks.truncate(RECORDS_MAX);
        // Read the version up to which marks were dropped last, so that it includes any dropped during the read above.
        let horizon = self.tracker.records.horizon(&group);
        let was_not_recovered = |slot| {
            let term = self.ownership.last_active_term(slot);
            term != Version::ZERO && !self.tracker.is_recovered(&group, slot, term)
        };
        if marks.is_empty() && slots.iter().any(was_not_recovered) {
            missing.push(self.cluster.name().clone());
        }
        Ok(RecordsReply::Page(RecordsPage { records: Vec::new(), marks, missing, horizon }))
    }

    /// Drops the records in `slots` after `owner` has recovered them, except replicas stored for that owner.
    async fn forget_records(&self, owner: &Arc<str>, group: Arc<str>, slots: SlotSet) -> Result<(), Error> {
        // Before any refusal below, because the owner reports its recovery only once.
        self.recoverer.mark_recovered_elsewhere(&group, &slots.difference(&self.tracker.active_slots()));
        let (slots, replica) = (Arc::new(slots), Holder::CopyFor(owner.clone()));
        let mut after: Option<RecordId> = None;
        loop {
            let page = self.tracker.records.records(group.clone(), slots.clone(), after, RECORDS_LEN).await?;
            // Check on every page: if the slots returned during the disk read, this node owns their records again.
            if self.ownership.slots().is_active_for_any(&slots) {
                return Err(slot_active_error());
            }
            let Some(last) = page.last() else {
                self.tracker.senders.clear(&group, |slot| slots.contains(slot));
                return Ok(());
            };
            after = Some(last.id.clone());
            let (mut ids, mut replicas) = (Vec::new(), Vec::new());
            for Record { id, holder, .. } in page.into_iter().filter(|record| record.holder != replica) {
                if holder != Holder::Owner && self.tracker.senders.was_overtaken(&group, id.place.slot, owner) {
                    // The owner may count on this copy. The report makes it send the slot again, which mends the label.
                    replicas.push((id.place.slot, Arc::clone(owner)));
                    continue;
                }
                replicas.extend(replica_owner(&holder).map(|owner| (id.place.slot, owner)));
                ids.push((id, holder));
            }
            self.reports.note_dropped(replicas);
            if !ids.is_empty() {
                self.unless_active(&slots, || self.tracker.records.discard_if_held(ids)).await??;
            }
        }
    }

    /// Makes a journal `call` if none of `slots` is active. If they become active, their recovery is queued after it.
    async fn unless_active<F: Future>(&self, slots: &SlotSet, call: impl FnOnce() -> F) -> Result<F::Output, Error> {
        let checked = async {
            if self.ownership.slots().is_active_for_any(slots) { Err(slot_active_error()) } else { Ok(call().await) }
        };
        self.tracker.call_journal_in_order(checked).await
    }

    /// Returns the members that may hold one of the two copies of any record in this node's slots.
    pub(super) async fn members_relied_on(&self) -> Vec<Arc<str>> {
        let is_done = |view: &View| self.groups.writing_behind().is_empty() || self.tracker.is_replicated(view);
        let is_in_time =
            timeout(REPLICATION_WAIT, self.tracker.wait_for_records(|| is_done(&self.cluster.view()))).await.is_ok();
        let view = self.cluster.view();
        let mut members: BTreeSet<Arc<str>> = view.members().iter().map(|member| member.name.clone()).collect();
        if !(is_in_time && is_done(&view)) {
            members.extend(self.tracker.records.members().into_iter().flatten());
        }
        members.into_iter().collect()
    }

    /// Answers the draining member `leaver`, which asks whether it may leave.
    async fn confirm_recovery_without(&self, leaver: &str, successors: Option<u64>) -> Result<RecordsReply, Error> {
        let is_done = || {
            let view = self.cluster.view();
            let has_stand_in = !self.cluster.serving_peers(&view).is_empty();
            let is_safe =
                if has_stand_in { self.tracker.is_replicated(&view) } else { self.tracker.has_all_records(&view) };
            self.groups.writing_behind().is_empty() || (!view.members().lists_as_serving(leaver) && is_safe)
        };
        match timeout(RECOVERY_WAIT, self.tracker.wait_for_records(is_done)).await {
            Ok(()) if successors.is_some_and(|theirs| theirs != successors_digest(&self.cluster.view(), leaver)) => {
                Err(Error::new(ErrorKind::Overloaded, "other members serve in this node's view"))
            }
            Ok(()) => Ok(RecordsReply::Done),
            Err(_) => Err(Error::new(ErrorKind::Overloaded, "this node is still taking over write-behind records")),
        }
    }

    /// Answers a [poll](Self::poll_coverage) with the slots for which `requester` has all of this node's unflushed
    /// writes. `view` is the digest of the requester's view.
    pub(crate) fn handle_coverage_poll(&self, requester: &Arc<str>, view: u64, dropped: &SlotSet) -> SlotSet {
        self.tracker.coverage.note_dropped(dropped, requester);
        // As for any response as owner, first check that this node was not paused and replaced (A1).
        let is_sure =
            self.cluster.contact().is_confirmed(|| self.cluster.now()) && self.cluster.peek_view().digest() == view;
        if !is_sure {
            return SlotSet::default();
        }
        // Read the recovered slots first. Recovery forgets which member has a slot's replicas before it marks the slot
        // as recovered, so this order never reports an outdated replica node.
        let recovered = self.ownership.slots().recovered();
        self.tracker.coverage.covered_by(requester).intersection(&recovered)
    }
}

fn slot_active_error() -> Error {
    Error::new(ErrorKind::OwnerUnreachable, "the receiving node still serves the slot: claim it first")
}

/// Returns the owner of a replica, or `None` if this node owns the record.
pub(super) fn replica_owner(holder: &Holder) -> Option<Arc<str>> {
    match holder {
        Holder::Owner => None,
        Holder::CopyFor(owner) => Some(owner.clone()),
    }
}
