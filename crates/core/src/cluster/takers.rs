//! [`TakerLog`]: which runs of other nodes may have taken which slots, and which members have to confirm what this node
//! saves (N4).
//!
//! A node that has served a slot may never return to say so. But it was known to another node: with a quorum to those
//! that consented to its takeover (Q2), and otherwise to the members that listed it as the owner.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{Cluster, DepartureCause, NodeRun, QUORUM_TTL, View};
use crate::{
    Member, MemberState,
    message::{SavedView, Taker},
    placement::{Slot, SlotSet},
    types::HybridTime,
};

/// How many takers are told apart, at 2 KiB each. An older one is merged into the next, as an unknown run.
const TAKERS_MAX: usize = 1_024;

/// Without a quorum, for how long a member that fell silent is expected to be serving on its own side of a split.
pub(crate) const SPLIT_TIME_MAX: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct TakerLog {
    /// The oldest comes first.
    takers: Vec<Taker>,
    /// The members of the last view that was large enough for a quorum before the node began to stop, and of all later
    /// views.
    members: BTreeSet<Arc<str>>,
    is_stopping: bool,
}

impl TakerLog {
    fn add(&mut self, taker: Taker) {
        let is_same_run = |earlier: &&mut Taker| earlier.name == taker.name && earlier.incarnation == taker.incarnation;
        for earlier in self.takers.iter_mut().filter(is_same_run) {
            earlier.slots.remove_all(&taker.slots);
        }
        self.takers.push(taker);
        self.takers.retain(|taker| !taker.slots.is_empty());
        if self.takers.len() > TAKERS_MAX {
            let oldest = self.takers.remove(0);
            let next = &mut self.takers[0];
            *next = Taker { name: "".into(), incarnation: 0, at: next.at, slots: next.slots.union(&oldest.slots) };
        }
    }
}

impl Cluster {
    /// Continues the log of the node's last run.
    pub(crate) fn inherit_takers(&self, takers: Vec<Taker>) {
        self.takers.lock().takers.splice(..0, takers);
    }

    /// Records that `run` may serve `slots` from now on.
    pub(crate) fn note_taker(&self, (name, incarnation): NodeRun, slots: SlotSet) {
        let is_this_run = name == *self.name() && incarnation == self.identity().incarnation();
        if !slots.is_empty() && !is_this_run {
            self.takers.lock().add(Taker { name, incarnation, at: self.next_version().reading(), slots });
        }
    }

    /// A list without incarnations does not show that another process runs under a member's name.
    pub(super) fn note_new_run(&self, member: &Member, incarnation: u32) {
        if member.incarnation == 0 && !self.needs_quorum() {
            let slots = owners(&self.view(), |_| true).remove(&run_of(member)).unwrap_or_default();
            self.note_taker((member.name.clone(), incarnation), slots);
        }
    }

    /// Call this before any slot moves under the `new` view.
    pub(crate) fn follow_owners(&self, old: &View, new: &View) {
        if self.uses_claims() && !self.needs_quorum() {
            let owner = |view: &View, slot| view.owner(slot, &[]).map(run_of);
            for (run, slots) in owners(old, |slot| owner(old, slot) != owner(new, slot)) {
                self.note_taker(run, slots);
            }
        }
        let (members, log) = (Vec::from_iter(witnesses(new)), &mut *self.takers.lock());
        if members.len() >= self.min_members && !log.is_stopping {
            log.members.clear();
        } else {
            log.members.extend(witnesses(old));
        }
        log.members.extend(members);
    }

    /// Keeps the members that leave from now on in the [saved view](Self::saved_view), because they may be stopping too.
    pub(crate) fn note_stopping(&self) {
        self.takers.lock().is_stopping = true;
    }

    /// Returns the runs that may have taken any of `slots` so far.
    pub(crate) fn takers_of(&self, slots: &SlotSet) -> Vec<Taker> {
        let mut takers = self.takers.lock().takers.clone();
        if !self.needs_quorum() {
            let at = self.next_version().reading();
            let listed = owners(&self.view(), |_| true).into_iter();
            takers.extend(listed.map(|((name, incarnation), slots)| Taker { name, incarnation, at, slots }));
        }
        takers.iter_mut().for_each(|taker| taker.slots = taker.slots.intersection(slots));
        takers.retain(|taker| !taker.slots.is_empty());
        takers
    }

    /// Returns the last time at which this node may have served. With a quorum, that ends with its confirmation (Q1).
    pub(crate) fn serving_until(&self) -> HybridTime {
        let now = self.next_version().reading();
        let lapse = self.in_touch_at().map_or(Duration::ZERO, |at| self.now().since(at + QUORUM_TTL));
        if lapse.is_zero() { now } else { HybridTime::before(now.wall_ms(), lapse) }
    }

    /// Describes the cluster for values that this node saves now.
    pub(crate) fn saved_view(&self) -> SavedView {
        let mut members = self.takers.lock().members.clone();
        members.extend(witnesses(&self.view()).chain([self.name().clone()]));
        if !self.needs_quorum() {
            let departures = self.runs().departures_within(SPLIT_TIME_MAX, self.now()).unwrap_or_default();
            let silent = departures.into_iter().filter(|it| it.cause == DepartureCause::Silent && !it.was_stopping);
            members.extend(silent.map(|departure| departure.member.name));
        }
        let min_members = self.min_members as u32;
        SavedView { at: self.serving_until(), members: members.into_iter().collect(), min_members }
    }
}

fn run_of(member: &Member) -> NodeRun {
    (member.name.clone(), member.incarnation)
}

/// A member that is still joining has served nothing, and may never have been able to.
fn witnesses(view: &View) -> impl Iterator<Item = Arc<str>> {
    view.members().iter().filter(|member| member.state != MemberState::Joining).map(|member| member.name.clone())
}

/// Groups the chosen slots by their owners in `view`.
fn owners(view: &View, is_chosen: impl Fn(Slot) -> bool) -> BTreeMap<NodeRun, SlotSet> {
    let mut owners: BTreeMap<NodeRun, SlotSet> = BTreeMap::new();
    for slot in Slot::all().filter(|slot| is_chosen(*slot)) {
        if let Some(owner) = view.owner(slot, &[]) {
            owners.entry(run_of(owner)).or_default().insert(slot);
        }
    }
    owners
}
