//! [`SlotTimes`]: the latest time at which something has happened to each slot.

use crate::{placement::SlotSet, types::HybridTime};

/// How many different times are kept, at 2 KiB each. The slots of an older one get the next, which errs towards
/// distrusting saved values.
const TIMES_MAX: usize = 1_024;

/// Disjoint sets of slots, each with its time, the oldest first.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct SlotTimes(pub(super) Vec<(HybridTime, SlotSet)>);

impl SlotTimes {
    /// Gives `time` to those of `slots` that have no later one.
    pub(crate) fn raise(&mut self, slots: &SlotSet, time: HybridTime) {
        let mut raised = slots.difference(&self.later_than(time));
        if raised.is_empty() {
            return;
        }
        for (known_time, known) in &mut self.0 {
            if *known_time == time {
                raised.insert_all(known);
            }
            known.remove_all(&raised);
        }
        self.0.retain(|(_, known)| !known.is_empty());
        self.0.insert(self.0.partition_point(|(known_time, _)| *known_time < time), (time, raised));
        if self.0.len() > TIMES_MAX {
            let (_, oldest) = self.0.remove(0);
            self.0[0].1.insert_all(&oldest);
        }
    }

    pub(crate) fn raise_all(&mut self, other: &Self) {
        other.0.iter().for_each(|(time, slots)| self.raise(slots, *time));
    }

    pub(crate) fn later_than(&self, time: HybridTime) -> SlotSet {
        SlotSet::union_of(self.0.iter().filter(|(known_time, _)| *known_time > time).map(|(_, slots)| slots))
    }

    /// Returns the slots that have any time.
    pub(crate) fn slots(&self) -> SlotSet {
        SlotSet::union_of(self.0.iter().map(|(_, slots)| slots))
    }

    pub(crate) fn within(&self, slots: &SlotSet) -> Self {
        let parts = self.0.iter().map(|(time, known)| (*time, known.intersection(slots)));
        Self(parts.filter(|(_, slots)| !slots.is_empty()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::Slot;

    #[test]
    fn time_of_a_slot_never_goes_back_although_old_times_are_merged() {
        let (mut rng, mut times) = (fastrand::Rng::with_seed(1), SlotTimes::default());
        let mut latest = vec![0; TIMES_MAX + 200];
        for _ in 0..3_000 {
            let (number, time) = (rng.usize(..latest.len()), rng.u64(1..1_000_000));
            times.raise(&Slot::new(number as u16).into_iter().collect(), HybridTime::from_bits(time));
            latest[number] = latest[number].max(time);
        }
        assert_eq!(times.0.len(), TIMES_MAX);
        for (time, slots) in &times.0 {
            assert!(slots.iter().all(|slot| latest[usize::from(slot.number())] <= time.to_bits()));
        }
        assert_eq!(times.slots().len(), latest.iter().filter(|time| **time > 0).count());
    }
}
