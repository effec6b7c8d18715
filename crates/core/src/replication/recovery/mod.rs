//! Recovery: a node that takes over slots fetches their unflushed writes from every member that may have any (B4, B6).
//!
//! The node normally waits for all members but one (`sources/`). After a restart it waits for all, because peers may
//! have taken over and flushed its records meanwhile. If the member list is static and matches the journal's, it skips
//! unreachable members instead. That is safe because a peer can only have taken over while this node was off the list,
//! and any such peer is on the current list. A group that is opened later runs its own startup recovery.
//!
//! A recovered record may be too old to flush. `horizon.rs` decides that after the members have responded (B5).

mod fetch;
mod sources;
pub(super) mod takeover;

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::sleep;

use self::sources::{RecordSources, SourceCandidates};
use super::{
    history::JournalHistory,
    horizon::{AgeCheck, OwnRecords},
    journal_ids::KnownJournals,
    replica_tracker::{ReplicaTracker, TermSlots, is_staying},
};
use crate::{
    Error, Group, Version, View,
    cluster::Cluster,
    group::GroupRegistry,
    message::{Holder, RECORDS_LEN, Record, RecordId, call},
    ownership::SlotOwnership,
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled},
    types::HybridTime,
};

/// The delay before retrying a failed journal write.
const JOURNAL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The dead letter reason for a recovered record that is too old to flush. Stored letters are recognized by this text.
pub const TOO_OLD_TO_FLUSH_REASON: &str = "the write came back late and may already have been flushed and overwritten: check the origin, then retry or drop it";

/// The timeout for asking a member to drop obsolete records. On failure it just keeps them longer.
const FORGET_TIMEOUT: Duration = Duration::from_secs(2);

/// The members that sent records in a finished recovery, with the groups and slots that it covered.
struct FinishedRecovery {
    sources: BTreeSet<Arc<str>>,
    groups: Arc<[Arc<str>]>,
    slots: TermSlots,
}

/// A recovery in progress for a set of slots and groups.
struct Recovery {
    id: u64,
    /// The groups being recovered. Stored by name, because a node does not keep its groups alive.
    groups: Arc<[Arc<str>]>,
    slots: TermSlots,
    sources: RecordSources,
    is_forced: bool,
    age_check: AgeCheck,
    /// Slots that a later owner has fully recovered, by group.
    recovered_elsewhere: HashMap<Arc<str>, SlotSet>,
}

/// Groups that can share a recovery, because they lack the same slots and have the same history.
struct RecoveryBatch {
    groups: Vec<Arc<str>>,
    slots: TermSlots,
    /// Whether this is the groups' startup recovery.
    is_startup: bool,
    /// When the groups' records from earlier runs were last known to be pending.
    pending_at: HybridTime,
}

impl Recovery {
    /// Returns whether every slot was recovered by a later owner or has moved to a later recovery.
    fn is_obsolete(&self) -> bool {
        let slots = self.slots.all();
        let is_passed_on =
            |group| self.recovered_elsewhere.get(group).is_some_and(|passed| slots.difference(passed).is_empty());
        slots.is_empty() || self.groups.iter().all(is_passed_on)
    }

    fn has_group(&self, group: &str) -> bool {
        self.groups.iter().any(|found| **found == *group)
    }

    /// Returns whether this recovery is for `group` and any of `slots`.
    fn covers(&self, group: &str, slots: &SlotSet) -> bool {
        self.has_group(group) && !self.slots.all().is_disjoint(slots)
    }
}

/// Runs the recoveries of a node.
pub(crate) struct Recoverer {
    cluster: Arc<Cluster>,
    ownership: Arc<SlotOwnership>,
    groups: Arc<GroupRegistry>,
    tracker: Arc<ReplicaTracker>,
    history: Arc<JournalHistory>,
    journals: Arc<KnownJournals>,
    recoveries: Mutex<Vec<Recovery>>,
    /// The next recovery ID. IDs are never reused, because the task of a replaced recovery may still be running.
    next_recovery_id: AtomicU64,
    /// The first peer that was the only one in a view. Its records may have no second copy (B1).
    lone_member: OnceLock<Arc<str>>,
    /// Finished recoveries whose sources can drop their records once this node has replicated them.
    pending_cleanup: Mutex<Vec<FinishedRecovery>>,
}

impl Recoverer {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        ownership: &Arc<SlotOwnership>,
        groups: &Arc<GroupRegistry>,
        tracker: &Arc<ReplicaTracker>,
        history: &Arc<JournalHistory>,
        journals: &Arc<KnownJournals>,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            ownership: ownership.clone(),
            groups: groups.clone(),
            tracker: tracker.clone(),
            history: history.clone(),
            journals: journals.clone(),
            recoveries: Mutex::default(),
            next_recovery_id: AtomicU64::new(0),
            lone_member: OnceLock::new(),
            pending_cleanup: Mutex::default(),
        }
    }

    /// Starts recovering the records of newly active slots. Returns one future per recovery for the caller to run.
    pub(super) fn start_recoveries(self: &Arc<Self>, view: &View) -> Vec<impl Future<Output = ()> + Send + use<>> {
        let mut peers = view.peers();
        if let (Some(only), None) = (peers.next(), peers.next()) {
            self.lone_member.get_or_init(|| only.member().name.clone());
        }
        let unrecovered = self.ownership.slots().unrecovered();
        let (held, groups) = (TermSlots::from_pairs(unrecovered), self.groups.writing_behind());
        // Recovery is per group, so it must wait until a group is open (B6).
        if held.is_empty() || groups.is_empty() {
            return Vec::new();
        }
        // A journal without a member list is new and may have replaced a lost one.
        let trusts_journal = self.history.has_same_static_peers(self.cluster.name(), view) || !is_enabled(Rule::B6);
        // A static node's slots arrive from their stand-ins at different times, but all belong to its startup.
        let from_start = if trusts_journal { self.ownership.slots().held_since_start() } else { SlotSet::default() };
        let mut recoveries = self.recoveries.lock();
        let batches = self.unrecovered_batches(&groups, &held, &from_start, &recoveries);
        self.publish_recovered_slots(held.clone());
        let plan = |batch| self.plan_recovery(view, batch, trusts_journal, &recoveries);
        let started: Vec<Recovery> = batches.into_iter().map(plan).collect();
        // A slot that this node lost and regained now has a new recovery, so remove it from the older ones.
        let restarted =
            started.iter().fold(SlotSet::default(), |restarted, recovery| restarted.union(&recovery.slots.all()));
        for recovery in recoveries.iter_mut() {
            let superseded = recovery.slots.difference(&held).intersection(&restarted);
            recovery.slots = recovery.slots.difference(&superseded);
        }
        recoveries.retain(|recovery| !recovery.is_obsolete());
        let mut tasks = Vec::with_capacity(started.len());
        for recovery in started {
            tasks.push(self.clone().run_recovery(recovery.id));
            recoveries.push(recovery);
        }
        tasks
    }

    /// Decides which members to ask for the records of `batch`, and whether this node trusts its own records.
    fn plan_recovery(&self, view: &View, batch: RecoveryBatch, trusts_journal: bool, running: &[Recovery]) -> Recovery {
        let RecoveryBatch { groups, slots, is_startup, pending_at } = batch;
        // The last run left this node off the stored list if it stopped while in doubt (`is_unconfirmed_member`).
        let was_listed = self.history.was_listed(self.cluster.name()) || !is_enabled(Rule::B6);
        let is_trusted_restart = is_startup && trusts_journal && was_listed;
        let has_new_journal = self.history.is_new();
        let departed = self.history.departed();
        // A journal without an ID cannot tell which of the names in it was this node's.
        let lists_former_name = !self.history.had_id() && !was_listed && !self.history.is_static();
        let releasers = self.ownership.claims().releasers(&slots.all());
        let mut candidates = SourceCandidates {
            present: member_names(view),
            remembered: self.tracker.records.members().into_iter().flatten().collect(),
            previous: self.history.unseen_members(),
            departed,
            releasers,
            required: BTreeSet::new(),
            named: BTreeSet::new(),
            missing_max: if is_trusted_restart {
                usize::MAX
            } else {
                usize::from(!is_startup || has_new_journal || lists_former_name)
            },
            is_startup,
            is_joiner: self.history.is_joiner(),
            is_static: self.history.is_static(),
        };
        if is_startup && !trusts_journal {
            candidates.remembered.extend(self.history.unseen_members());
        }
        if has_new_journal && groups.iter().any(|group| self.tracker.ever_recovered(group).is_empty()) {
            candidates.required.extend(self.lone_member.get().cloned());
        }
        // Also wait for the members that earlier recoveries of these slots were waiting for.
        for earlier in running.iter().filter(|earlier| groups.iter().any(|group| earlier.covers(group, &slots.all()))) {
            candidates.remembered.extend(earlier.sources.pending().iter().cloned());
            candidates.required.extend(earlier.sources.required().iter().cloned());
            candidates.named.extend(self.missing_in(earlier, view));
        }
        let mut sources = RecordSources::new(self.cluster.name(), candidates);
        sources.follow_journals(|name| self.journals.heir(view, name));
        let is_alone = sources.pending().is_empty();
        let own = if is_alone || is_trusted_restart { OwnRecords::PendingAt(pending_at) } else { OwnRecords::InDoubt };
        let mut age_check = AgeCheck::new(own);
        if !is_alone {
            // An interrupted start may have stored the horizon of a member that is unreachable now.
            groups.iter().for_each(|group| age_check.add_horizon(group, self.tracker.records.horizon(group)));
        }
        Recovery {
            id: self.next_recovery_id.fetch_add(1, Ordering::Relaxed),
            groups: groups.into(),
            slots,
            sources,
            is_forced: false,
            age_check,
            recovered_elsewhere: HashMap::new(),
        }
    }

    /// Marks the `slots` that every group has recovered in the claim state.
    fn publish_recovered_slots(&self, slots: TermSlots) {
        let (groups_opened, groups) = (self.tracker.groups_opened(), self.groups.writing_behind());
        let without =
            |slots: TermSlots, group: &Group| slots.difference(&self.tracker.unrecovered(group.name(), &slots).1);
        let recovered = groups.iter().fold(slots, without).pairs();
        self.ownership.slots().mark_recovered(&recovered);
        if self.tracker.groups_opened() != groups_opened {
            // A group was opened in the meantime and may still lack records.
            self.ownership.slots().reset_recovered();
            self.tracker.work.notify_one();
        }
    }

    /// Fetches records until the recovery is complete, then takes ownership of them.
    async fn run_recovery(self: Arc<Self>, id: u64) {
        let (mut fetches, mut last_view) = (FuturesUnordered::new(), None);
        loop {
            let (mut changed, mut claims) = (self.tracker.changed.subscribe(), self.ownership.signals.changes());
            let view = self.cluster.view();
            let next_step = |recovery: &mut Recovery| {
                let Recovery { sources, is_forced, .. } = recovery;
                if last_view.replace(view.number()) != Some(view.number()) {
                    sources.add_members(member_names(&view));
                }
                sources.follow_journals(|name| self.journals.heir(&view, name));
                sources.require_only(|name| self.history.is_static() || view.peer(name).is_some());
                if sources.has_known_releaser() {
                    self.history.note_known_releaser();
                }
                sources.dismiss_leavers(|name| is_staying(&view, name), self.history.has_known_releaser());
                (sources.take_members_to_query(), *is_forced || sources.is_complete())
            };
            let Some((to_query, is_complete)) = self.with_recovery(id, next_step) else { return };
            if is_complete {
                break;
            }
            if self.recovering_slots(id).is_empty() {
                // Leave the recovery registered, so that the next claimer learns which members are missing.
                return;
            }
            for name in to_query {
                let this = self.clone();
                fetches.push(async move { (name.clone(), this.fetch_records(id, &name).await) });
            }
            tokio::select! {
                Some((name, missing)) = fetches.next() => {
                    self.with_recovery(id, |recovery| recovery.sources.mark_responded(&name, missing));
                }
                // The senders live as long as the node.
                _ = changed.changed() => {}
                _ = claims.changed() => {}
            }
        }
        drop(fetches);
        let age_check = self.with_recovery(id, |recovery| std::mem::take(&mut recovery.age_check)).unwrap_or_default();
        while let Err(error) = self.finish_recovery(id, &age_check).await {
            tracing::warn!(%error, "failed to take over write-behind records; retrying");
            sleep(JOURNAL_RETRY_DELAY).await;
        }
        self.tracker.work.notify_one();
    }

    /// Returns the slots of a recovery that this node is still active for.
    fn recovering_slots(&self, id: u64) -> SlotSet {
        self.with_recovery(id, |recovery| self.ownership.slots().still_held(&recovery.slots.pairs()))
            .unwrap_or_default()
    }

    /// Takes ownership of the recovered records and starts flushing them.
    async fn finish_recovery(&self, id: u64, age_check: &AgeCheck) -> Result<(), Error> {
        let found = self.with_recovery(id, |it| (it.groups.clone(), it.slots.clone(), it.sources.responded().clone()));
        let Some((names, slots, responded)) = found else { return Ok(()) };
        let groups = self.groups.named(&names);
        let terms = slots.pairs();
        // A cancelled fetch may still have an append queued. The journal runs operations in order, so this empty one
        // acts as a barrier.
        self.tracker.call_journal_in_order(async { self.tracker.records.discard(Vec::new()).await }).await?;
        for group in &groups {
            self.adopt_group_records(group, &terms, age_check).await?;
        }
        let held = self.ownership.slots().still_held(&terms);
        for group in &groups {
            let take_up = async {
                // Skip slots that were lost and regained. Their newer recovery must check the records first.
                let held = Arc::new(self.ownership.slots().still_held(&terms));
                self.tracker.records.take_up_in(group.name(), held).await
            };
            self.tracker.call_journal_in_order(take_up).await?;
        }
        // A peer may have claimed a slot before the journal queued its records, so stop those flushes again.
        self.tracker.stop_flushing_inactive_slots(&held);
        let slots = slots.intersection(&self.ownership.slots().still_held(&terms));
        // Under one lock, or `start_recoveries` could find the slots neither recovered nor being recovered.
        let mut recoveries = self.recoveries.lock();
        recoveries.retain(|recovery| recovery.id != id);
        self.tracker.mark_recovered(&groups, &slots);
        drop(recoveries);
        self.publish_recovered_slots(slots.clone());
        self.pending_cleanup.lock().push(FinishedRecovery { sources: responded, groups: names, slots });
        Ok(())
    }

    async fn adopt_group_records(
        &self,
        group: &Group,
        terms: &[(Slot, Version)],
        age_check: &AgeCheck,
    ) -> Result<(), Error> {
        let records = &self.tracker.records;
        let held = Arc::new(self.ownership.slots().still_held(terms));
        let horizon = records.horizon(group.name());
        let is_too_old = |Record { id, holder, .. }: &Record| {
            age_check.is_too_old(id, holder, records.newest_version(&id.place).unwrap_or_default(), horizon)
        };
        let mut after: Option<RecordId> = None;
        loop {
            let mut page = records.records(group.name().clone(), held.clone(), after, RECORDS_LEN).await?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.id.clone());
            // A slot may have moved during the disk read. Its records here are then the next owner's replicas.
            let still_held = self.ownership.slots().still_held(terms);
            page.retain(|record| still_held.contains(record.id.place.slot));
            let (old, page): (Vec<Record>, Vec<Record>) = page.into_iter().partition(is_too_old);
            if !old.is_empty() {
                // Dead-lettering a key's newest record also covers its older ones.
                let newest = old.chunk_by(|one, next| one.id.place == next.id.place).filter_map(<[Record]>::last);
                records
                    .bury(newest.map(|record| (record.id.clone(), TOO_OLD_TO_FLUSH_REASON.into())).collect())
                    .await?;
                let count = old.len();
                group.stats().dead_letters.add(count as u64);
                tracing::warn!(group = %group.name(), count, "moved recovered writes to the dead letters: {TOO_OLD_TO_FLUSH_REASON}");
            }
            for record in &page {
                group.parts().write_state.adopt_record(record);
            }
            let replicas = page.into_iter().filter(|record| record.holder != Holder::Owner);
            let adopt = async {
                // A slot may also have moved while dead letters were stored.
                let still_held = self.ownership.slots().still_held(terms);
                let ids: Vec<_> = replicas.map(|it| it.id).filter(|id| still_held.contains(id.place.slot)).collect();
                if ids.is_empty() { Ok(()) } else { records.hold(ids, Holder::Owner).await }
            };
            self.tracker.call_journal_in_order(adopt).await?;
        }
    }

    /// Returns the members that have not yet sent the group's records for some of `slots`.
    pub(super) fn missing_members_for(&self, group: &str, slots: &SlotSet) -> Vec<Arc<str>> {
        let (view, recoveries) = (self.cluster.view(), self.recoveries.lock());
        let matching = recoveries.iter().filter(|recovery| recovery.covers(group, slots));
        let missing: BTreeSet<_> = matching.flat_map(|recovery| self.missing_in(recovery, &view)).collect();
        missing.into_iter().collect()
    }

    fn missing_in(&self, recovery: &Recovery, view: &View) -> BTreeSet<Arc<str>> {
        recovery.sources.missing(|name| is_staying(view, name), self.history.has_known_releaser())
    }

    /// Returns the members that any recovery is still waiting for.
    pub(super) fn missing_members(&self) -> BTreeSet<Arc<str>> {
        self.recoveries.lock().iter().flat_map(|recovery| recovery.sources.pending()).cloned().collect()
    }

    /// Stops waiting for the records of `slots`, because another node has recovered all of them.
    pub(super) fn mark_recovered_elsewhere(&self, group: &Arc<str>, slots: &SlotSet) {
        let mut recoveries = self.recoveries.lock();
        for recovery in recoveries.iter_mut().filter(|recovery| recovery.has_group(group)) {
            let passed = recovery.recovered_elsewhere.entry(group.clone()).or_default();
            *passed = passed.union(slots);
        }
        let before = recoveries.len();
        recoveries.retain(|recovery| !recovery.is_obsolete());
        if recoveries.len() < before {
            self.tracker.work.notify_one();
        }
    }

    /// Returns whether the journal holds the record as its owner rather than as a replica.
    async fn owns(&self, id: &RecordId) -> Result<bool, Error> {
        Ok(self.tracker.records.record(id.clone()).await?.is_some_and(|record| record.holder == Holder::Owner))
    }

    fn with_recovery<T>(&self, id: u64, update: impl FnOnce(&mut Recovery) -> T) -> Option<T> {
        self.recoveries.lock().iter_mut().find(|recovery| recovery.id == id).map(update)
    }

    fn set_unreachable(&self, id: u64, name: &Arc<str>, is_unreachable: bool) {
        self.with_recovery(id, |recovery| recovery.sources.set_unreachable(name, is_unreachable));
        self.tracker.changed.send_replace(());
    }

    /// Tells the members from which this node fetched records to drop their copies, if the records are on two disks
    /// without them.
    pub(super) async fn clean_up_recovery_sources(&self, view: &View) {
        // In this order, because a recovery marks its slots as unreplicated before it is listed.
        let finished = std::mem::take(&mut *self.pending_cleanup.lock());
        if !self.tracker.is_settled(view.number()) {
            return self.pending_cleanup.lock().extend(finished);
        }
        for FinishedRecovery { sources: members, groups, slots } in finished {
            for group in &*groups {
                let slots = self.ownership.slots().still_held(&slots.pairs());
                if slots.is_empty() {
                    break;
                }
                let call = call::forget_records(group.clone(), slots);
                let mut replies = self.cluster.ask_all(members.iter().cloned().collect(), call, FORGET_TIMEOUT);
                while let Some((member, reply)) = replies.next().await {
                    if let Err(error) = reply {
                        tracing::debug!(to = %member, %error, "failed to ask a member to drop obsolete records");
                    }
                }
            }
        }
    }

    /// Returns the `held` slots that `groups` have not recovered and that no `running` recovery covers. Slots in
    /// `from_start` that a group has never recovered belong to its startup, however late they have arrived.
    fn unrecovered_batches(
        &self,
        groups: &[Group],
        held: &TermSlots,
        from_start: &SlotSet,
        running: &[Recovery],
    ) -> Vec<RecoveryBatch> {
        let mut batches: Vec<RecoveryBatch> = Vec::new();
        for group in groups.iter().map(Group::name) {
            let (is_past_startup, mut unrecovered) = self.tracker.unrecovered(group, held);
            for recovery in running.iter().filter(|recovery| recovery.has_group(group)) {
                unrecovered = unrecovered.difference(&recovery.slots);
            }
            let late = from_start.difference(&self.tracker.ever_recovered(group));
            let at_startup = if is_past_startup { unrecovered.intersection(&late) } else { unrecovered.clone() };
            let pending_at = self.history.pending_at(group);
            for (is_startup, slots) in [(false, unrecovered.difference(&at_startup)), (true, at_startup)] {
                let is_alike = |it: &&mut RecoveryBatch| {
                    it.is_startup == is_startup && it.pending_at == pending_at && it.slots == slots
                };
                match batches.iter_mut().find(is_alike) {
                    Some(batch) => batch.groups.push(group.clone()),
                    None if slots.is_empty() => {}
                    None => batches.push(RecoveryBatch { groups: vec![group.clone()], slots, is_startup, pending_at }),
                }
            }
        }
        batches
    }
}

fn member_names(view: &View) -> BTreeSet<Arc<str>> {
    view.members().iter().map(|member| member.name.clone()).collect()
}
