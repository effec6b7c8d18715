//! [`Reconciliation`]: tracks the members that must reply before this node serves its slots (W5).
//!
//! A peer may have served the same slots unnoticed: nodes that start together take slots without a claim, and each side
//! of a partition serves all slots. So the node asks its peers which slots they served, and requests wait for the
//! replies.
//!
//! A node that took its slots without a claim and has not served them yet is *starting*. If several nodes start
//! concurrently, the smallest name wins, and the others leave the slots to it until the views agree. A node enters this
//! state before it sends any request, so of any two such nodes at least one sees the other.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::table::CLAIM_WAIT;
use crate::Moment;

/// How long requests wait for one member's reply, which normally takes milliseconds. After that, the member is retried
/// in the background.
const MEMBER_WAIT_MAX: Duration = CLAIM_WAIT;

/// How long requests wait in total, if more members are added or queried again during the wait.
const TOTAL_WAIT_MAX: Duration = CLAIM_WAIT.saturating_mul(2);

/// The reconciliations that are blocking this node's requests.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct Reconciliation {
    /// The members that have not replied yet.
    awaited: BTreeMap<Arc<str>, AwaitedMember>,
    /// When requests started waiting.
    since: Moment,
    /// The last round number that was assigned.
    last_round: u32,
    /// The members whose request has not been sent yet.
    unsent: Vec<Arc<str>>,
    /// The members that timed out and no longer block requests.
    late: Vec<Arc<str>>,
    /// Whether this node took its slots without a claim and has not served them yet.
    is_starting: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct AwaitedMember {
    /// When this member stops blocking requests.
    until: Moment,
    /// Only a reply to a request from this round counts. Earlier replies may be outdated.
    round: u32,
}

impl Reconciliation {
    /// Blocks requests until `members` have replied. `is_starting` is true if this node took its slots without a claim.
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
        if is_starting && self.is_pending() {
            self.is_starting = true;
        }
    }

    /// Returns whether requests are waiting for any member.
    pub(crate) fn is_pending(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Returns whether this node took its slots without a claim and has not served them yet.
    pub(crate) fn is_starting(&self) -> bool {
        self.is_starting
    }

    /// Returns whether any request has yet to be sent.
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Takes the members that the caller must now query.
    pub(crate) fn take_unsent(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.unsent)
    }

    /// Returns the round that `member` must reply to, or `None` if no reply is awaited.
    pub(crate) fn pending_round(&self, member: &str) -> Option<u32> {
        self.awaited.get(member).map(|awaited| awaited.round)
    }

    /// Returns the latest time until which requests may be blocked.
    pub(super) fn deadline(&self) -> Option<Moment> {
        self.awaited.values().map(|awaited| awaited.until).max()
    }

    /// Records a member's reply. A reply to an earlier round is ignored.
    pub(super) fn record_reply(&mut self, member: &str, round: u32) {
        if self.pending_round(member) == Some(round) {
            self.awaited.remove(member);
        }
        self.finish_start_unless_pending();
    }

    /// Stops waiting for the members whose deadlines have passed.
    pub(super) fn expire(&mut self, now: Moment) {
        self.awaited.retain(|member, awaited| {
            let is_late = awaited.until <= now;
            if is_late {
                self.late.push(member.clone());
            }
            !is_late
        });
        self.finish_start_unless_pending();
    }

    /// A node serves its slots as soon as no member blocks requests, so it is no longer starting then.
    fn finish_start_unless_pending(&mut self) {
        if !self.is_pending() {
            self.is_starting = false;
        }
    }

    /// Takes the members that timed out, to be retried in the background.
    pub(crate) fn take_late(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.late)
    }

    /// Decides whether to tell the peer `from` which slots this node holds. A node that is still starting lets a member
    /// keep the slots if that member already serves or has a smaller name. It then reports nothing and asks that member
    /// instead.
    pub(super) fn should_report_slots(
        &mut self,
        me: &str,
        from: &Arc<str>,
        is_member: bool,
        is_peer_starting: bool,
        now: Moment,
    ) -> bool {
        // A non-member cannot be queried, so it always gets the report.
        if !self.is_starting || !is_member {
            return true;
        }
        if !is_peer_starting {
            // The peer keeps the slots that it already serves.
            return false;
        }
        if **from < *me {
            // The peer wins the tie, but may have replied before it took its slots. Query it again.
            self.await_members([from.clone()], false, now);
        }
        *me < **from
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
        let mut a = starting_with("b");
        let mut b = starting_with("a");
        let now = Moment::default();
        assert!(a.should_report_slots("a", &"b".into(), true, true, now));
        assert!(!b.should_report_slots("b", &"a".into(), true, true, now));
    }

    #[test]
    fn peer_with_smaller_name_is_queried_again_when_it_starts() {
        let now = Moment::default();
        let mut b = starting_with("a");
        b.await_members(["c".into()], false, now);
        let first = b.pending_round("a").unwrap();
        b.record_reply("a", first);
        assert!(!b.should_report_slots("b", &"c".into(), true, false, now) && b.pending_round("a").is_none());
        assert!(!b.should_report_slots("b", &"a".into(), true, true, now) && b.pending_round("a").is_some());
        b.record_reply("a", first);
        assert!(b.pending_round("a").is_some(), "a reply to an earlier round is ignored");
    }

    #[test]
    fn node_reports_its_slots_once_all_members_have_replied() {
        let mut b = starting_with("a");
        b.record_reply("a", b.pending_round("a").unwrap());
        assert!(!b.is_pending() && !b.is_starting());
        assert!(b.should_report_slots("b", &"a".into(), true, true, Moment::default()) && !b.is_pending());
    }
}
