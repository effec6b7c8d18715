//! [`StampedSlots`]: when this node last consented to the takeover of each slot.

use crate::placement::SlotSet;

/// How many takeovers keep their own stamp. An older one gets that of the next, so a node may forfeit too much.
pub(super) const TAKEOVERS_MAX: usize = 64;

/// Disjoint sets of slots, oldest first. Each has a stamp, which is a time or a serial number.
#[derive(Default)]
pub(super) struct StampedSlots<T>(Vec<(T, SlotSet)>);

impl<T: Copy + Ord> StampedSlots<T> {
    pub(super) fn add(&mut self, stamp: T, slots: &SlotSet) {
        let stamp = self.0.last().map_or(stamp, |(last, _)| stamp.max(*last));
        self.0.iter_mut().for_each(|(_, earlier)| *earlier = earlier.difference(slots));
        self.0.push((stamp, slots.clone()));
        self.0.retain(|(_, slots)| !slots.is_empty());
        if self.0.len() > TAKEOVERS_MAX {
            let (_, oldest) = self.0.remove(0);
            self.0[0].1 = self.0[0].1.union(&oldest);
        }
    }

    pub(super) fn slots_where(&self, is_recent: impl Fn(T) -> bool) -> SlotSet {
        let recent = self.iter().filter(|(stamp, _)| is_recent(*stamp));
        recent.fold(SlotSet::default(), |all, (_, slots)| all.union(slots))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(T, SlotSet)> {
        self.0.iter()
    }
}
