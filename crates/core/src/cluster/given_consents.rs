//! [`GivenConsents`]: the takeovers that this node has consented to, each with its claimer (Q3).
//!
//! A node that returns to its quorum asks which slots *other* nodes may have taken. Its own takeovers must not count,
//! or it would drop the values that it has just gained.

use std::num::NonZeroU64;

use crc::{CRC_64_XZ, Crc};

use super::NodeRun;
use crate::placement::SlotSet;

/// How many consents are told apart. An older one is merged into the next, so a node may forfeit too much.
pub(super) const CONSENTS_MAX: usize = 64;

/// A digest of a node's name and incarnation. The consent log stores it, so it must be the same in every build.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ClaimerId(pub(super) NonZeroU64);

impl ClaimerId {
    pub(super) fn of((name, incarnation): &NodeRun) -> Self {
        static DIGEST: Crc<u64> = Crc::<u64>::new(&CRC_64_XZ);
        let digest = DIGEST.checksum(&[name.as_bytes(), &incarnation.to_le_bytes()].concat());
        Self(NonZeroU64::new(digest).unwrap_or(NonZeroU64::MIN))
    }
}

pub(super) struct GivenConsent<T> {
    /// A time or a serial number.
    pub(super) stamp: T,
    /// `None` if it is unknown, or if there were several.
    pub(super) claimer: Option<ClaimerId>,
    pub(super) slots: SlotSet,
}

/// The oldest comes first.
#[derive(Default)]
pub(super) struct GivenConsents<T>(Vec<GivenConsent<T>>);

impl<T: Copy + Ord> GivenConsents<T> {
    /// Adds a consent, which replaces only those to the same claimer. A delayed request would otherwise hide the
    /// takeover by which its sender has been replaced since.
    pub(super) fn add(&mut self, mut consent: GivenConsent<T>) {
        if let Some(last) = self.0.last() {
            consent.stamp = consent.stamp.max(last.stamp);
        }
        for earlier in self.0.iter_mut().filter(|earlier| earlier.claimer == consent.claimer) {
            earlier.slots.remove_all(&consent.slots);
        }
        self.0.push(consent);
        self.0.retain(|consent| !consent.slots.is_empty());
        if self.0.len() > CONSENTS_MAX {
            let oldest = self.0.remove(0);
            let next = &mut self.0[0];
            next.slots.insert_all(&oldest.slots);
            if next.claimer != oldest.claimer {
                next.claimer = None;
            }
        }
    }

    /// Returns the slots that `node` has recently been allowed to take.
    pub(super) fn given_to(&self, node: ClaimerId, is_recent: impl Fn(T) -> bool) -> SlotSet {
        self.slots_where(|consent| is_recent(consent.stamp) && consent.claimer == Some(node))
    }

    /// Returns the slots that any other node than `node` may recently have taken.
    pub(super) fn given_to_others(&self, node: ClaimerId, is_recent: impl Fn(T) -> bool) -> SlotSet {
        self.slots_where(|consent| is_recent(consent.stamp) && consent.claimer != Some(node))
    }

    fn slots_where(&self, is_chosen: impl Fn(&GivenConsent<T>) -> bool) -> SlotSet {
        SlotSet::union_of(self.iter().filter(|consent| is_chosen(consent)).map(|consent| &consent.slots))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &GivenConsent<T>> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::Slot;

    fn run(name: &str) -> ClaimerId {
        ClaimerId::of(&(name.into(), 1))
    }

    fn consent(stamp: usize, claimer: &str, slot: u16) -> GivenConsent<usize> {
        GivenConsent { stamp, claimer: Some(run(claimer)), slots: Slot::new(slot).into_iter().collect() }
    }

    #[test]
    fn late_request_of_a_replaced_node_does_not_hide_the_takeover() {
        let mut consents = GivenConsents::default();
        consents.add(consent(1, "replaced", 7));
        assert!(consents.given_to_others(run("replaced"), |_| true).is_empty());
        consents.add(consent(2, "successor", 7));
        consents.add(consent(3, "replaced", 7));
        assert_eq!(consents.given_to_others(run("replaced"), |stamp| stamp > 1).len(), 1);
    }

    #[test]
    fn merged_consents_count_against_each_of_their_claimers() {
        let mut consents = GivenConsents::default();
        consents.add(consent(0, "a", 0));
        for stamp in 1..=CONSENTS_MAX {
            consents.add(consent(stamp, "b", stamp as u16));
        }
        assert_eq!(consents.iter().count(), CONSENTS_MAX);
        assert_eq!(consents.given_to_others(run("b"), |_| true).len(), 2);
    }
}
