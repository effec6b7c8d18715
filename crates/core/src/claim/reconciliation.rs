//! [`Reconciliation`]: whom a node hears before it answers for its slots (rule W5).
//!
//! Another may have acted for them without its knowing. Where nodes start together, nobody gave any of them its slots; where a cluster
//! was cut, each part had all of them. So the node asks the others what they did, and requests wait for their word.
//!
//! Of several that begin at once, the one of the least name does. The others leave the slots to it, until all have the same view.
//! Whoever begins is in this state before it asks, so that of any two that do, one hears of the other.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::table::CLAIM_WAIT;
use crate::Moment;

/// How long requests wait for a member's word. One that is there takes milliseconds; one that isn't is asked for it all the same.
const MEMBER_WAIT_MAX: Duration = CLAIM_WAIT;

/// The same where members come one by one, or are to be heard again.
const TOTAL_WAIT_MAX: Duration = CLAIM_WAIT.saturating_mul(2);

/// The members that a node has to hear.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct Reconciliation {
    /// Who has said nothing yet.
    awaited: BTreeMap<Arc<str>, AwaitedMember>,
    /// Since when requests wait.
    since: Moment,
    /// How often members were called.
    last_round: u32,
    /// Those of them whom nobody has begun to ask.
    unsent: Vec<Arc<str>>,
    /// For whom requests have waited long enough.
    late: Vec<Arc<str>>,
    /// Nobody gave the node its slots, and it has answered for none of them yet.
    is_starting: bool,
}

/// A member that has to be heard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct AwaitedMember {
    /// Until when requests wait for it.
    until: Moment,
    /// What it says counts if it was asked after it was called last.
    round: u32,
}

impl Reconciliation {
    /// The node has to hear these members. `is_starting`: as nobody gave it its slots.
    pub(super) fn await_members(
        &mut self,
        members: impl IntoIterator<Item = Arc<str>>,
        is_starting: bool,
        now: Moment,
    ) {
        if !self.is_pending() {
            self.since = now;
        }
        let until = (now + MEMBER_WAIT_MAX).min(self.since + TOTAL_WAIT_MAX);
        for member in members {
            self.last_round = self.last_round.wrapping_add(1);
            self.unsent.push(member.clone());
            self.awaited.insert(member, AwaitedMember { until, round: self.last_round });
        }
        self.is_starting |= is_starting && self.is_pending();
    }

    /// Whether requests wait.
    pub(super) fn is_pending(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Whether the node has slots that nobody gave it, and has answered for none yet.
    pub(super) fn is_starting(&self) -> bool {
        self.is_starting
    }

    /// Whether somebody is to be asked whom nobody has begun to ask.
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Members that are to be asked from now on.
    pub(super) fn take_unsent(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.unsent)
    }

    /// By which call a member has to be heard. `None`: it has been.
    pub(super) fn pending_round(&self, member: &str) -> Option<u32> {
        self.awaited.get(member).map(|awaited| awaited.round)
    }

    /// Until when requests wait at most.
    pub(super) fn deadline(&self) -> Option<Moment> {
        self.awaited.values().map(|awaited| awaited.until).max()
    }

    /// A member that was asked by this call has said what it did.
    pub(super) fn record_reply(&mut self, member: &str, round: u32) {
        if self.pending_round(member) == Some(round) {
            self.awaited.remove(member);
        }
        self.is_starting &= self.is_pending();
    }

    /// Requests wait no longer for those for whom they have waited long enough.
    pub(super) fn expire(&mut self, now: Moment) {
        self.late.extend(self.awaited.extract_if(.., |_, awaited| awaited.until <= now).map(|(member, _)| member));
        self.is_starting &= self.is_pending();
    }

    /// Members that are to be asked all the same.
    pub(super) fn take_late(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.late)
    }

    /// Another node asks what this one, `me`, does. Whether it is told: one that was there before has nothing to fear of a node that begins,
    /// which asks it in turn.
    pub(super) fn should_report_slots(
        &mut self,
        me: &str,
        (from, is_member): (&Arc<str>, bool),
        is_peer_starting: bool,
        now: Moment,
    ) -> bool {
        // One that is no member yet can't be asked in turn.
        if !self.is_starting || !is_member {
            return true;
        }
        if is_peer_starting && **from < *me {
            // It did not when this node asked it, maybe, and comes first.
            self.await_members([from.clone()], false, now);
        }
        is_peer_starting && *me < **from
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starting_with(peer: &str) -> Reconciliation {
        let mut reconciliation = Reconciliation::default();
        reconciliation.await_members([peer.into()], true, Moment::default());
        reconciliation
    }

    #[test]
    fn smaller_name_wins_when_two_nodes_start_together() {
        let (mut a, mut b, now) = (starting_with("b"), starting_with("a"), Moment::default());
        assert!(a.should_report_slots("a", (&"b".into(), true), true, now));
        assert!(!b.should_report_slots("b", (&"a".into(), true), true, now));
    }

    #[test]
    fn peer_with_smaller_name_is_queried_again_when_it_starts() {
        let now = Moment::default();
        let mut b = starting_with("a");
        b.await_members(["c".into()], false, now);
        let first = b.pending_round("a").unwrap();
        b.record_reply("a", first);
        assert!(!b.should_report_slots("b", (&"c".into(), true), false, now) && b.pending_round("a").is_none());
        assert!(!b.should_report_slots("b", (&"a".into(), true), true, now) && b.pending_round("a").is_some());
        b.record_reply("a", first);
        assert!(b.pending_round("a").is_some(), "what it said before does not count");
    }

    #[test]
    fn node_reports_its_slots_once_all_members_have_replied() {
        let mut b = starting_with("a");
        b.record_reply("a", b.pending_round("a").unwrap());
        assert!(!b.is_pending() && !b.is_starting());
        assert!(b.should_report_slots("b", (&"a".into(), true), true, Moment::default()) && !b.is_pending());
    }
}
