//! [`CopyPlanner`] decides which member holds the copy of each slot, and how a copy gets there (K2, K5, K6).

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::Instant;

use super::{
    CopyParts,
    contents::CopySource,
    members::HolderNotes,
    outbox::{ChangedKey, CopyCause},
    routes::{HolderChoice, HolderHealth},
    stream::{CopyStream, HEARTBEAT_INTERVAL, StreamRole},
    streams::CopyStreams,
    trust::is_cut_off,
};
use crate::{
    Version, View,
    message::{CopyLabel, CopyStart},
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled},
    types::HybridTime,
};

pub(super) struct CopyPlanner {
    parts: Arc<CopyParts>,
    pub(super) streams: CopyStreams,
    pub(super) members: HolderNotes,
    /// The view of the last plan.
    pub(super) view: Arc<View>,
    pub(super) stays_outside_zone: bool,
    /// Whether no member could hold a copy at the last plan.
    pub(super) lacks_any_holder: bool,
    /// Set when a member's health has changed, or a write has found no usable stream.
    pub(super) needs_plan: bool,
    /// The served and complete slots of the last plan.
    planned: SlotSet,
    /// When refused slots last got a new copy. Two nodes that both serve a slot would otherwise never stop.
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
        holder: Option<&'a Arc<str>>,
        is_served: bool,
    },
}

/// Whether the slots whose current or staged copy was refused get a new one in this plan.
#[derive(Clone, Copy)]
struct Retries {
    may_relabel: bool,
    may_restage: bool,
}

impl CopyPlanner {
    pub(super) fn new(parts: Arc<CopyParts>) -> Self {
        Self {
            view: parts.cluster.view(),
            parts,
            streams: CopyStreams::default(),
            members: HolderNotes::default(),
            stays_outside_zone: false,
            lacks_any_holder: false,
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
        let view = self.view.clone();
        let choice = HolderChoice::new(&view, parts.cluster.name(), |name| self.members.health(name));
        self.stays_outside_zone = choice.stays_outside_zone;
        self.lacks_any_holder = choice.is_empty();
        self.continue_copies(&choice);

        // Without a quorum this node may have been replaced, and a new copy could outrank that of its successor (K4).
        if !parts.cluster.has_quorum() {
            self.needs_plan = true;
            return;
        }

        let complete = parts.contents.complete();
        let served = parts.ownership.slots().served().intersection(&complete);
        let unprotected = served.difference(&self.streams.accepted_where(|it| it.role != StreamRole::Staged));
        if !std::mem::take(&mut self.needs_plan) && served == self.planned && unprotected.is_empty() {
            return;
        }
        // A slot that is on its way to another node needs a copy only for its last writes.
        let leaving = parts.contents.being_written(&complete.difference(&served));
        let may_retry = |last: Option<Instant>| {
            last.is_none_or(|at| at + HEARTBEAT_INTERVAL <= now) && !parts.cluster.needs_confirmation()
        };
        let may_relabel = may_retry(self.relabelled_at);
        let retries = Retries { may_relabel, may_restage: may_relabel && may_retry(self.restaged_at) };
        let mut steps: BTreeMap<Step<'_>, SlotSet> = BTreeMap::new();
        for slot in served.iter().chain(leaving.iter()) {
            let step = self.next_step(slot, served.contains(slot), choice.holder_of(slot), retries);
            steps.entry(step).or_default().insert(slot);
        }
        let staged = self.streams.accepted_where(|it| it.role == StreamRole::Staged);
        let unwanted = staged.difference(&steps.remove(&Step::KeepStaged).unwrap_or_default());
        self.streams.give_up_where(&unwanted, |it| it.role == StreamRole::Staged);
        for (step, slots) in steps {
            match step {
                Step::Keep | Step::KeepStaged => {}
                Step::Stage(holder) => self.stage(holder, slots, now),
                Step::Replace { holder, is_served } => self.replace(holder, slots, is_served, now),
            }
        }
        self.planned = served;
    }

    fn follow_view(&mut self) {
        let view = self.parts.cluster.view();
        if view.number() == self.view.number() {
            return;
        }
        let changed = self.members.forget_changed(&self.view, &view);
        for stream in self.streams.iter_mut() {
            stream.told.retain(|name| !changed.contains(name));
            stream.distrust();
        }
        self.view = view;
        self.needs_plan = true;
    }

    pub(super) fn is_usable(&self, name: &str) -> bool {
        self.members.health(name) == HolderHealth::Usable && self.view.peer(name).is_some()
    }

    pub(super) fn has_usable_holder(&self, stream: &CopyStream) -> bool {
        stream.holder.as_ref().is_some_and(|holder| self.is_usable(holder))
    }

    fn next_step<'a>(&self, slot: Slot, is_served: bool, wanted: Option<&'a Arc<str>>, retries: Retries) -> Step<'a> {
        let replace = match wanted {
            // The others will restore this node's last copy, so it must not go on without one.
            None if is_cut_off(&self.parts.cluster) => Step::Keep,
            holder => Step::Replace { holder, is_served },
        };
        let Some(current) = self.streams.current(slot) else { return replace };
        if current.refused.contains(slot) {
            return if is_served && retries.may_relabel { replace } else { Step::Keep };
        }
        if current.holder.as_ref() == wanted {
            return Step::Keep;
        }
        let (Some(holder), Some(wanted)) = (&current.holder, wanted) else { return replace };
        if !self.is_usable(holder) {
            // A silent holder still has the values. Another silent one would have none, and neither would the holder of a
            // copy that this node begins just before it closes its ports.
            let can_fill = self.is_usable(wanted) && !self.parts.cluster.has_stopped_claiming();
            let is_silent = self.members.health(holder) == HolderHealth::Silent;
            return if is_silent && !can_fill { Step::Keep } else { replace };
        }
        let is_switching = current.is_full() && !current.is_open() || current.role == StreamRole::CatchingUp;
        if !is_served || is_switching || !self.is_usable(wanted) {
            return Step::Keep;
        }
        if !current.is_full() || !self.members.can_stage(wanted) || !is_enabled(Rule::K5) {
            return replace;
        }
        match self.streams.staged(slot) {
            Some(staged) if staged.holder.as_ref() == Some(wanted) && !staged.refused.contains(slot) => {
                Step::KeepStaged
            }
            Some(staged) if staged.refused.contains(slot) && !retries.may_restage => Step::KeepStaged,
            _ => Step::Stage(wanted),
        }
    }

    fn stage(&mut self, holder: &Arc<str>, slots: SlotSet, now: Instant) {
        let is_refused = |slot| self.streams.staged(slot).is_some_and(|it| it.refused.contains(slot));
        if slots.iter().any(is_refused) {
            self.restaged_at = Some(now);
        }
        self.begin(Some(holder), slots, CopyStart::Staged, Version::ZERO);
    }

    fn replace(&mut self, holder: Option<&Arc<str>>, slots: SlotSet, is_served: bool, now: Instant) {
        let is_refused = |slot| self.streams.current(slot).is_some_and(|it| it.refused.contains(slot));
        let mut least_term = Version::ZERO;
        if is_served && slots.iter().any(is_refused) {
            // This node serves the slots, so the refusal comes from a restarted holder or from a former owner's label.
            self.relabelled_at = Some(now);
            least_term = self.parts.cluster.next_version();
        }
        self.begin(holder, slots, CopyStart::Empty, least_term);
    }

    /// Goes on with the copies from which the arriving slots are filled, so that they can be written at once (K6).
    /// That happens only once, because the other holders miss the writes.
    fn continue_copies(&mut self, choice: &HolderChoice<'_>) {
        for (id, slots, source) in self.parts.contents.unplanned_sources() {
            self.continue_copy(&slots, &source, choice);
            self.parts.contents.mark_planned(id);
        }
    }

    fn continue_copy(&mut self, slots: &SlotSet, source: &CopySource, choice: &HolderChoice<'_>) {
        let holders = source.holders.iter().filter(|holder| holder.can_move && self.is_usable(&holder.name));
        let holders: Vec<_> = holders.map(|holder| &holder.name).collect();
        let Some(first) = holders.first() else { return };
        let mut by_holder: BTreeMap<&Arc<str>, SlotSet> = BTreeMap::new();
        for slot in slots.iter() {
            let wanted = holders.iter().find(|holder| Some(**holder) == choice.holder_of(slot));
            by_holder.entry(wanted.unwrap_or(first)).or_default().insert(slot);
        }
        // A claim can be older than the previous owner's last copy. Under that copy's term, the values that its owner
        // seals after a partition would outrank this node's (K4).
        let least_term = term_after(source.label.term);
        for (holder, slots) in by_holder {
            self.begin(Some(holder), slots, CopyStart::Continued(source.label.id), least_term);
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
    fn begin(&mut self, holder: Option<&Arc<str>>, slots: SlotSet, start: CopyStart, least_term: Version) {
        let earlier = self.streams.iter().filter(|stream| !stream.slots.is_disjoint(&slots));
        let least_term = earlier.map(|stream| stream.label.term).fold(least_term, Ord::max);
        let label = self.parts.new_label(&slots, least_term);
        self.parts.history.lock().note_begun(&slots, label.term);
        let refused = self.parts.holder.with_ledger(|ledger| ledger.outranking(label, &slots));
        let mut stream = CopyStream::new(label, holder.cloned(), slots, start);
        self.needs_plan |= !refused.is_empty();
        stream.refused = refused;
        if holder.is_none() {
            self.parts.note_opened(&stream);
        }
        self.streams.insert(stream);
    }

    /// Lets the writes wait for the staged copies that have filled (K5).
    pub(super) fn promote_staged(&mut self) {
        let is_ready = |stream: &&CopyStream| stream.role == StreamRole::Staged && stream.has_nearly_caught_up();
        let ready: Vec<_> = self.streams.iter().filter(is_ready).map(|stream| stream.label.id).collect();
        ready.into_iter().for_each(|id| self.streams.promote(id));
    }

    /// Turns the values of released slots into a copy, once their last changes have reached their holders (K6).
    /// Returns whether some slots still have to wait.
    pub(super) fn seal_released(&mut self) -> bool {
        let CopyParts { contents, ownership, cache, .. } = &*self.parts;
        let released = contents.released();
        if released.is_empty() {
            return false;
        }
        let returned = released.intersection(ownership.slots().served());
        contents.cancel_release(&returned);
        let released = contents.released().intersection(&contents.complete());
        let mut busy = contents.being_written(&released);
        // The values of an older release may still be on their way here.
        let pushed = self.parts.being_pushed().intersection(&released);
        let released = released.difference(&pushed);
        let mut unstreamed = released.clone();
        let streams =
            self.streams.iter().filter(|it| it.role != StreamRole::Staged && !it.slots.is_disjoint(&released));
        for stream in streams {
            unstreamed = unstreamed.difference(&stream.slots);
            // A refused write is never confirmed.
            busy = busy.difference(&stream.refused.intersection(&stream.slots));
            let is_healthy = stream.failures == 0 && self.has_usable_holder(stream);
            if is_healthy && !stream.is_open() {
                busy = busy.union(&stream.accepted());
            } else if is_healthy && stream.is_full() {
                busy = busy.union(&stream.unconfirmed(cache).intersection(&stream.accepted()));
            }
            let ready = stream.slots.intersection(&released).difference(&busy);
            let holder = stream.holder.clone().filter(|_| is_healthy && stream.can_be_continued());
            self.parts.seal(&ready.difference(&stream.refused), Some(stream.label), holder);
            self.parts.seal(&ready.intersection(&stream.refused), Some(stream.label), None);
        }
        self.parts.seal(&unstreamed.difference(&busy), None, None);
        !busy.is_disjoint(&released)
    }
}

/// Returns the next possible term. One from the clock could outrank a node that has replaced this one meanwhile.
fn term_after(term: Version) -> Version {
    Version::new(HybridTime::from_bits(term.reading().to_bits().saturating_add(1)), term.incarnation())
}

impl CopyParts {
    /// Returns a new label for `slots`. Its term is at least that of their acquisition, and at least `least_term`.
    pub(super) fn new_label(&self, slots: &SlotSet, least_term: Version) -> CopyLabel {
        let acquired = self.ownership.slots().by_term(slots).into_keys();
        CopyLabel { term: acquired.fold(least_term, Ord::max), id: self.cluster.next_version() }
    }
}
