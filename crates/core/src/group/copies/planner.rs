//! [`CopyPlanner`] decides which member holds the copy of each slot, and how a copy gets there (K2, K5, H1).

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::Instant;

use super::{
    CopyParts,
    members::BackupNotes,
    outbox::{ChangedKey, CopyCause},
    restore::is_cut_off,
    routes::{BackupChoice, BackupHealth},
    stream::{CopyStream, HEARTBEAT_INTERVAL, StreamRole},
    streams::CopyStreams,
};
use crate::{
    Version, View,
    group::moves::contents::CopySource,
    message::{CopyLabel, CopyStart},
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled},
    types::HybridTime,
};

pub(super) struct CopyPlanner {
    parts: Arc<CopyParts>,
    pub(super) streams: CopyStreams,
    pub(super) members: BackupNotes,
    /// The view of the last plan.
    pub(super) view: Arc<View>,
    pub(super) stays_outside_zone: bool,
    /// Whether no member could hold a copy at the last plan.
    pub(super) lacks_any_backup: bool,
    /// Set when a member's health has changed, or a write has found no usable stream.
    pub(super) needs_plan: bool,
    /// The served and complete slots of the last plan.
    planned: SlotSet,
    /// When refused slots last got a new copy. Without a pause, two nodes that both serve a slot would keep outranking
    /// each other.
    relabelled_at: Option<Instant>,
    /// When a refused staged copy last began again. It may be refused again at once.
    restaged_at: Option<Instant>,
}

/// What a slot needs. Slots that need the same get one stream.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Step<'a> {
    Keep,
    /// Keep the current copy, and go on filling the staged one.
    KeepStaged,
    Stage(&'a Arc<str>),
    /// Give the current copy up, and begin an empty one.
    Replace {
        backup: Option<&'a Arc<str>>,
        is_served: bool,
    },
}

/// Which refused copies may begin again in this plan.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retries {
    Forbidden,
    CurrentOnly,
    CurrentAndStaged,
}

impl CopyPlanner {
    pub(super) fn new(parts: Arc<CopyParts>) -> Self {
        Self {
            view: parts.cluster.view(),
            parts,
            streams: CopyStreams::default(),
            members: BackupNotes::default(),
            stays_outside_zone: false,
            lacks_any_backup: false,
            needs_plan: true,
            planned: SlotSet::default(),
            relabelled_at: None,
            restaged_at: None,
        }
    }

    /// Gives each slot the streams that it should have.
    pub(super) fn plan(&mut self, now: Instant) {
        let parts = self.parts.clone();
        self.streams.give_up_where(&parts.contents.take_ended(), |_| true);
        self.follow_view();
        self.note_members();
        let view = self.view.clone();
        let choice = BackupChoice::new(&view, parts.cluster.name(), |name| self.members.health(name));
        self.stays_outside_zone = choice.stays_outside_zone;
        self.lacks_any_backup = choice.is_empty();
        self.continue_copies(&choice);

        // Without a quorum this node may have been replaced, and a new copy could outrank that of its successor (K4).
        if !parts.cluster.has_quorum() {
            // A backup that restarts meanwhile would accept such a copy as current, having forgotten the successor's.
            self.streams.retain(|stream| !stream.waits_to_begin_empty());
            self.needs_plan = true;
            return;
        }

        // The values that a node without copies has released get their first copy from this one.
        let complete = parts.contents.complete().union(&parts.contents.released_by(|_| true));
        let served = parts.ownership.slots().served().intersection(&complete);
        let unprotected = served.difference(&self.streams.accepted_where(|it| it.role != StreamRole::Staged));
        let was_requested = std::mem::take(&mut self.needs_plan);
        let is_up_to_date = served == self.planned && unprotected.is_empty();
        if !was_requested && is_up_to_date {
            return self.merge_streams();
        }
        // A slot that is on its way to another node needs a copy only for its last writes.
        let leaving = parts.tenures.being_written(&complete.difference(&served));
        let retries = self.allowed_retries(now);
        let mut steps: BTreeMap<Step<'_>, SlotSet> = BTreeMap::new();
        for slot in served.iter().chain(leaving.iter()) {
            let step = self.next_step(slot, served.contains(slot), choice.backup_of(slot), retries);
            steps.entry(step).or_default().insert(slot);
        }
        let staged = self.streams.accepted_where(|it| it.role == StreamRole::Staged);
        let still_wanted = steps.remove(&Step::KeepStaged).unwrap_or_default();
        let unwanted = staged.difference(&still_wanted);
        self.streams.give_up_where(&unwanted, |it| it.role == StreamRole::Staged);
        for (step, slots) in steps {
            match step {
                Step::Keep | Step::KeepStaged => {}
                Step::Stage(backup) => self.stage(backup, slots, now),
                Step::Replace { backup, is_served } => self.replace(backup, slots, is_served, now),
            }
        }
        self.planned = served;
        self.merge_streams();
    }

    /// Joins the streams to each backup, once no copy is on the move. Every move begins new streams, and each stream
    /// costs all members time whenever they look at labels.
    fn merge_streams(&mut self) {
        // A backup also reports the slots that have left a stream as refused.
        let is_settled = |stream: &CopyStream| stream.can_be_continued() && stream.refused.is_disjoint(&stream.slots);
        let mut by_backup: BTreeMap<&Arc<str>, Vec<&SlotSet>> = BTreeMap::new();
        for stream in self.streams.iter() {
            match &stream.backup {
                _ if stream.role != StreamRole::Current => return,
                Some(backup) if is_settled(stream) => by_backup.entry(backup).or_default().push(&stream.slots),
                _ => {}
            }
        }
        by_backup.retain(|_, parts| parts.len() > 1);
        if by_backup.is_empty() || self.parts.cluster.needs_confirmation() {
            return;
        }
        let served = self.planned.intersection(&self.parts.contents.complete());
        let merged = by_backup.into_iter().map(|(backup, parts)| (backup.clone(), SlotSet::union_of(parts)));
        for (backup, slots) in merged.collect::<Vec<_>>() {
            if self.is_usable(&backup) && slots.difference(&served).is_empty() {
                self.begin(Some(&backup), slots, CopyStart::Merged, None);
            }
        }
    }

    /// Asks for a new plan if a copy that writes wait for has failed for too long. Call it several times a second.
    pub(super) fn check_failing_copies(&mut self) {
        let is_staging = self.streams.iter().any(|stream| stream.role == StreamRole::Staged);
        let is_overdue =
            |stream: &CopyStream| stream.is_open() && stream.failures > 0 && !stream.is_worth_waiting_for();
        if is_staging && self.streams.iter().any(is_overdue) {
            self.needs_plan = true;
        }
    }

    fn allowed_retries(&self, now: Instant) -> Retries {
        let may_retry = |last_try: Option<Instant>| {
            let has_paused = last_try.is_none_or(|at| at + HEARTBEAT_INTERVAL <= now);
            has_paused && !self.parts.cluster.needs_confirmation()
        };
        if !may_retry(self.relabelled_at) {
            Retries::Forbidden
        } else if may_retry(self.restaged_at) {
            Retries::CurrentAndStaged
        } else {
            Retries::CurrentOnly
        }
    }

    fn follow_view(&mut self) {
        let view = self.parts.cluster.view();
        if view.number() == self.view.number() {
            return;
        }
        let changed = self.members.forget_changed(&self.view, &view);
        for stream in self.streams.iter_mut() {
            changed.iter().for_each(|name| stream.announcement.forget(name));
            stream.distrust();
        }
        self.view = view;
        self.needs_plan = true;
    }

    /// Lets this node cover copies only while all members have their labels recorded (K3).
    pub(super) fn note_members(&self) {
        self.parts.backup.note_members(self.members.do_all_record(&self.view, self.parts.cluster.min_members()));
    }

    pub(super) fn is_usable(&self, name: &str) -> bool {
        self.members.health(name) == BackupHealth::Usable && self.view.peer(name).is_some()
    }

    pub(super) fn has_usable_backup(&self, stream: &CopyStream) -> bool {
        stream.backup.as_ref().is_some_and(|backup| self.is_usable(backup))
    }

    /// Decides how the copy of `slot` gets to the `wanted` backup, which is `None` if no member can be one.
    fn next_step<'a>(&self, slot: Slot, is_served: bool, wanted: Option<&'a Arc<str>>, retries: Retries) -> Step<'a> {
        let replace = match wanted {
            // The others will restore this node's last copy, so it must not go on without one.
            None if is_cut_off(&self.parts.cluster) => Step::Keep,
            backup => Step::Replace { backup, is_served },
        };
        let Some(current) = self.streams.current(slot) else { return replace };
        if current.refused.contains(slot) {
            let may_relabel = is_served && retries != Retries::Forbidden;
            return if may_relabel { replace } else { Step::Keep };
        }
        if current.backup.as_ref() == wanted {
            return Step::Keep;
        }
        let (Some(backup), Some(wanted)) = (&current.backup, wanted) else { return replace };
        if !self.is_usable(backup) {
            // A silent backup still has the values, so it is replaced only if the new copy can fill. That takes a
            // backup that answers, and an owner that is not about to close its ports.
            let can_fill = self.is_usable(wanted) && !self.parts.cluster.has_stopped_claiming();
            let is_silent = self.members.health(backup) == BackupHealth::Silent;
            if is_silent && !can_fill {
                return Step::Keep;
            }
            // Only a quorum can restore the copy of a backup that has stood still (K3).
            let stays_until_replaced =
                is_silent && is_served && self.parts.cluster.needs_quorum() && current.is_worth_waiting_for();
            if !stays_until_replaced {
                return replace;
            }
        }
        let is_opening = current.is_filled() && !current.is_open();
        let is_switching = is_opening || current.role == StreamRole::CatchingUp;
        if !is_served || is_switching || !self.is_usable(wanted) {
            return Step::Keep;
        }
        let should_stage = current.is_filled() && is_enabled(Rule::K5);
        if !should_stage {
            return replace;
        }
        let Some(staged) = self.streams.staged(slot) else { return Step::Stage(wanted) };
        let begins_again = if staged.refused.contains(slot) {
            retries == Retries::CurrentAndStaged
        } else {
            staged.backup.as_ref() != Some(wanted)
        };
        if begins_again { Step::Stage(wanted) } else { Step::KeepStaged }
    }

    fn stage(&mut self, backup: &Arc<str>, slots: SlotSet, now: Instant) {
        let is_refused = |slot| self.streams.staged(slot).is_some_and(|it| it.refused.contains(slot));
        if slots.iter().any(is_refused) {
            self.restaged_at = Some(now);
        }
        self.begin(Some(backup), slots, CopyStart::Staged, None);
    }

    fn replace(&mut self, backup: Option<&Arc<str>>, slots: SlotSet, is_served: bool, now: Instant) {
        let is_refused = |slot| self.streams.current(slot).is_some_and(|it| it.refused.contains(slot));
        let mut least_term = None;
        if is_served && slots.iter().any(is_refused) {
            // This node serves the slots, so the refusal comes from a restarted backup or from a former owner's label.
            self.relabelled_at = Some(now);
            least_term = Some(self.parts.cluster.next_version());
        }
        self.begin(backup, slots, CopyStart::Empty, least_term);
    }

    /// Goes on with the copies from which the arriving slots are filled, so that they can be written at once (H1).
    /// That happens only once, because the other backups miss the writes.
    fn continue_copies(&mut self, choice: &BackupChoice<'_>) {
        for (id, slots, source) in self.parts.contents.unplanned_sources() {
            self.continue_copy(&slots, &source, choice);
            self.parts.contents.mark_planned(id);
        }
    }

    fn continue_copy(&mut self, slots: &SlotSet, source: &CopySource, choice: &BackupChoice<'_>) {
        let mut backups: Vec<_> = source.holders.iter().filter(|backup| self.is_usable(backup)).collect();
        // The first write outdates all other copies, so the continued one has to survive this node's zone.
        backups.sort_by_key(|name| choice.is_in_own_zone(name));
        let Some(first) = backups.first() else { return };
        let mut by_backup: BTreeMap<&Arc<str>, SlotSet> = BTreeMap::new();
        for slot in slots.iter() {
            let wanted = backups.iter().find(|backup| Some(**backup) == choice.backup_of(slot));
            by_backup.entry(wanted.unwrap_or(first)).or_default().insert(slot);
        }
        // A claim can be older than the previous owner's last copy. Under that copy's term, the values that its owner
        // parks after a partition would outrank this node's (K4).
        let least_term = term_after(source.label.term);
        for (backup, slots) in by_backup {
            self.begin(Some(backup), slots, CopyStart::Continued(source.label.id), Some(least_term));
        }
        // The merge after a split stores keys before there is a stream for them.
        for key in self.parts.contents.written_keys() {
            let slot = self.parts.cache.slot_of(&key);
            if slots.contains(slot) {
                self.streams.push(slot, ChangedKey { key, cause: CopyCause::Fill });
            }
        }
    }

    /// Begins a copy whose label is higher than this node's earlier ones for `slots`, and has at least `least_term`.
    fn begin(&mut self, backup: Option<&Arc<str>>, slots: SlotSet, start: CopyStart, least_term: Option<Version>) {
        let earlier = self.streams.iter().filter(|stream| !stream.slots.is_disjoint(&slots));
        let least_term = earlier.map(|stream| stream.label.term).chain(least_term).max();
        let label = self.parts.new_label(&slots, least_term);
        self.parts.history.lock().note_begun(&slots, label.term);
        let refused = self.parts.backup.with_ledger(|ledger| ledger.outranking(label, &slots));
        let mut stream = CopyStream::new(label, backup.cloned(), slots, start, self.parts.cluster.min_members());
        if !refused.is_empty() {
            self.needs_plan = true;
        }
        stream.refused = refused;
        if backup.is_none() {
            self.parts.note_opened(&stream);
        }
        if start == CopyStart::Merged { self.streams.merge_into(stream) } else { self.streams.insert(stream) }
    }

    /// Lets the writes wait for the staged copies that have filled (K5).
    pub(super) fn promote_staged(&mut self) {
        let is_ready = |stream: &&CopyStream| stream.role == StreamRole::Staged && stream.has_nearly_caught_up();
        let ready: Vec<_> = self.streams.iter().filter(is_ready).map(|stream| stream.label.id).collect();
        for id in ready {
            self.streams.promote(id);
        }
    }

    /// Turns the values of released slots into a copy, once their last changes have reached their backups (H1).
    /// Returns whether some slots still have to wait.
    pub(super) fn park_released(&mut self) -> bool {
        let CopyParts { contents, tenures, ownership, cache, .. } = &*self.parts;
        let released = contents.released();
        if released.is_empty() {
            return false;
        }
        let returned = released.intersection(ownership.slots().served());
        contents.cancel_release(&returned);
        let released = contents.released().intersection(&contents.complete());
        let mut busy = tenures.being_written(&released);
        let mut unstreamed = released.clone();
        let streams =
            self.streams.iter().filter(|it| it.role != StreamRole::Staged && !it.slots.is_disjoint(&released));
        for stream in streams {
            unstreamed.remove_all(&stream.slots);
            // A refused write is never confirmed.
            busy.remove_all(&stream.refused.intersection(&stream.slots));
            let is_healthy = stream.failures == 0 && self.has_usable_backup(stream);
            if is_healthy && !stream.is_open() {
                busy.insert_all(&stream.accepted());
            } else if is_healthy && stream.is_filled() {
                busy.insert_all(&stream.unconfirmed(cache).intersection(&stream.accepted()));
            }
            let ready = stream.slots.intersection(&released).difference(&busy);
            let can_be_continued = is_healthy && stream.can_be_continued();
            let also_on = if can_be_continued { stream.backup.clone() } else { None };
            self.parts.park(&ready.difference(&stream.refused), Some(stream.label), also_on);
            self.parts.park(&ready.intersection(&stream.refused), Some(stream.label), None);
        }
        self.parts.park(&unstreamed.difference(&busy), None, None);
        !busy.is_disjoint(&released)
    }
}

/// Returns the next possible term. One from the clock could outrank a node that has replaced this one meanwhile.
fn term_after(term: Version) -> Version {
    let next_reading = term.reading().to_bits().saturating_add(1);
    Version::new(HybridTime::from_bits(next_reading), term.incarnation())
}

impl CopyParts {
    /// Returns a new label for `slots`. Its term is at least that of their acquisition, and at least `least_term`.
    pub(super) fn new_label(&self, slots: &SlotSet, least_term: Option<Version>) -> CopyLabel {
        let acquired = self.ownership.slots().by_term(slots).into_keys();
        let term = acquired.chain(least_term).max().unwrap_or(Version::ZERO);
        CopyLabel { term, id: self.cluster.next_version() }
    }
}
