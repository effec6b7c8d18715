//! Decides whether to adopt a member list read from the registry, and for how long it proves that this node is a
//! member. Performs no I/O.
//!
//! # Recovering from a registry outage
//!
//! Nodes cannot renew their leases while the registry is down. After an outage longer than a lease, or after data loss,
//! the registry may omit live nodes until they register again. Adopting that list would remove every peer and make this
//! node load all keys from the origin.
//!
//! So while the registry is *suspect*, a list that lacks any slot owner is *held back* and the previous list stays in
//! effect. The registry is suspect for one lease TTL after any of these events:
//!
//! - No read succeeded for half a lease. Nodes renew every third of a lease, so a shorter outage cannot expire a
//!   registration.
//! - This node's own registration disappeared even though the node kept renewing it.
//! - The registry's revision moved backwards, which means that it lost data.
//!
//! Missing nodes get one lease TTL to register again. That period starts when this node's own registration is back,
//! because the registry may not accept any before then. Usually all nodes return within a second and the view does not
//! change.
//!
//! A registry may also *lag*: it responds again but does not yet know which nodes are alive. Consul can lag because
//! each agent syncs its own checks. This node expects a lag after a full lease without reads, or when the revision
//! moves backwards. It then removes no slot owner for [`Registry::RECOVERY_LAG_MAX`], even one that the registry first
//! lists and then drops.
//!
//! [`Registry::RECOVERY_LAG_MAX`]: super::Registry::RECOVERY_LAG_MAX
//!
//! There are two exceptions. If this node was itself paused for half a lease or more, its own absence is real and is
//! accepted. Draining and joining nodes own no slots and may disappear at any time.
//!
//! The cost is that a node that really crashed during the outage stays a member for one more lease. Other nodes serve
//! its keys meanwhile. Also, this node cannot prove that it is a member while a list is held back, so requests to
//! strongly consistent groups have to wait.

use std::{sync::Arc, time::Duration};

use larder_core::{Member, Members, Moment, Proof};

/// After a read lists this node, the node may assume that it is a member for this fraction of the lease TTL (A2).
const PROOF_TTL_FRACTION: f64 = 0.9;

/// The longest time that this node keeps its old member list after an outage while the registry omits slot owners. If
/// the lease TTL is longer, that applies instead.
const HOLD_BACK_TIME_MAX: Duration = Duration::from_secs(60);

/// Tracks registry reads and decides which member list is in effect.
#[derive(Debug)]
pub(crate) struct MemberTracker {
    name: Arc<str>,
    incarnation: u32,
    address: Arc<str>,
    lease_ttl: Duration,
    /// How long after an outage the registry may still report live members as missing.
    recovery_lag_max: Duration,
    /// The member list currently in effect.
    members: Members,
    /// The send time and result of the last successful read.
    last_read: Option<(Moment, Members)>,
    suspect_until: Moment,
    /// Until this time, the registry is recovering from an outage and may omit live members.
    lagging_until: Moment,
    /// When this node started to ignore the registry's lists because they omitted slot owners.
    held_back_since: Option<Moment>,
    /// When this node first saw itself in one of the ignored lists. Missing nodes get one more lease to register.
    relisted_since: Option<Moment>,
    /// The last time this process was known to be running.
    last_running: Moment,
    /// When a pause of this process was detected. Cleared by the first read sent after that.
    pause_detected_at: Option<Moment>,
    /// The total length of the pauses since `pause_detected_at` was last cleared.
    paused_for: Duration,
}

/// The result of processing a registry read.
#[derive(Debug)]
pub(crate) struct ReadOutcome {
    /// The member list now in effect.
    pub(crate) members: Members,
    /// Time-limited evidence that this node is still a member. `None` also revokes any earlier proof.
    pub(crate) proof: Option<Proof>,
    /// Whether the read lists this incarnation of the node.
    pub(crate) is_self_listed: bool,
    /// Whether the read differs from the previous one.
    pub(crate) has_changed: bool,
}

impl MemberTracker {
    pub(crate) fn new(me: &Member, lease_ttl: Duration, recovery_lag_max: Duration, members: Members) -> Self {
        Self {
            name: me.name.clone(),
            incarnation: me.incarnation,
            address: me.address.clone(),
            lease_ttl,
            recovery_lag_max,
            members,
            last_read: None,
            suspect_until: Moment::default(),
            lagging_until: Moment::default(),
            held_back_since: None,
            relisted_since: None,
            last_running: Moment::NEVER,
            pause_detected_at: None,
            paused_for: Duration::ZERO,
        }
    }

    /// Records that the process is running. A gap of half a lease or more between calls counts as a pause.
    pub(crate) fn record_process_running(&mut self, now: Moment) {
        let gap = now.since(self.last_running);
        if gap >= self.lease_ttl / 2 {
            self.pause_detected_at = Some(now);
            self.paused_for += gap;
        }
        self.last_running = now;
    }

    /// Returns the send time and result of the last successful read.
    pub(crate) fn last_read(&self) -> Option<&(Moment, Members)> {
        self.last_read.as_ref()
    }

    /// Assumes for one lease TTL from `now` that a node missing from the registry may still be alive.
    pub(crate) fn mark_suspect(&mut self, now: Moment) {
        self.suspect_until = now + self.lease_ttl;
    }

    /// Processes a read that was sent at `sent` and completed at `now`. The last argument is when this node registered,
    /// if it believes that it is still registered.
    pub(crate) fn apply_read(
        &mut self,
        sent: Moment,
        now: Moment,
        read: Members,
        registered_since: Option<Moment>,
    ) -> ReadOutcome {
        let me = read.position(&self.name).map(|index| &read[index]);
        let is_self_listed = me.is_some_and(|me| me.incarnation == self.incarnation);
        let is_self_missing = !is_self_listed && registered_since.is_some_and(|since| since < sent);
        let was_paused = self.pause_detected_at.is_some();
        let silence = self.last_read.as_ref().map_or(Duration::ZERO, |(last, _)| now.since(*last));
        let lost_changes = self.last_read.as_ref().is_some_and(|(_, listed)| read.rank() < listed.rank());
        if is_self_missing || lost_changes || silence >= self.lease_ttl / 2 {
            self.mark_suspect(now);
        }
        // The time for which this node was paused does not imply a registry outage.
        if lost_changes || silence.saturating_sub(self.paused_for) >= self.lease_ttl {
            self.lagging_until = now + self.recovery_lag_max;
        }
        self.pause_detected_at = self.pause_detected_at.filter(|found| sent < *found);
        if self.pause_detected_at.is_none() {
            self.paused_for = Duration::ZERO;
        }
        let has_changed = self.last_read.as_ref().is_none_or(|(_, listed)| *listed != read);
        self.last_read = Some((sent, read.clone()));
        // If a node at another address has this node's name, it has replaced this node. Adopt that list even if others
        // are missing. An entry at this node's own address does not count: it is from before a restart, and reappeared
        // because the registry lost writes.
        let is_replaced = me.is_some_and(|other| !is_self_listed && other.address != self.address);
        if !is_replaced && self.should_keep_previous_members(now, &read, was_paused, is_self_listed) {
            return ReadOutcome { members: self.members.clone(), proof: None, is_self_listed, has_changed };
        }
        self.members = read.clone();
        let proof = Proof { members: read, sent, until: sent + self.lease_ttl.mul_f64(PROOF_TTL_FRACTION) };
        let proof = (is_self_listed && proof.holds_at(now)).then_some(proof);
        ReadOutcome { members: self.members.clone(), proof, is_self_listed, has_changed }
    }

    fn should_keep_previous_members(
        &mut self,
        now: Moment,
        read: &Members,
        was_paused: bool,
        is_self_listed: bool,
    ) -> bool {
        let mut owners = self.members.iter().filter(|member| member.takes_keys());
        let may_be_absent = |owner: &Member| was_paused && owner.name == self.name;
        let is_listed = |owner: &Member| {
            if owner.name == self.name { is_self_listed } else { read.position(&owner.name).is_some() }
        };
        let is_missing = owners.any(|owner| !is_listed(owner) && !may_be_absent(owner));
        let is_suspect = now < self.suspect_until.max(self.lagging_until) || self.held_back_since.is_some();
        if is_missing && is_suspect {
            let since = *self.held_back_since.get_or_insert(now);
            self.relisted_since = is_self_listed.then(|| self.relisted_since.unwrap_or(now));
            let is_back = self.relisted_since.is_some_and(|recovered_at| now.since(recovered_at) >= self.lease_ttl);
            let is_grace_over = is_back && now >= self.lagging_until;
            if !is_grace_over && now.since(since) < HOLD_BACK_TIME_MAX.max(self.lease_ttl) {
                return true;
            }
        }
        (self.held_back_since, self.relisted_since) = (None, None);
        false
    }
}

#[cfg(test)]
mod tests {
    use larder_core::MemberState;

    use super::*;

    const TTL: Duration = Duration::from_secs(5);
    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn member(name: &str) -> Member {
        Member { incarnation: 1, ..Member::new(name, format!("{name}:1")) }
    }

    fn list(names: &str, rank: u64) -> Members {
        Members::new(names.chars().map(|name| member(&name.to_string()))).unwrap().ranked(rank)
    }

    fn start() -> Moment {
        Moment::from_nanos(0) + Duration::from_secs(3600)
    }

    /// Returns a tracker for node `a` that read the given members at [`start`].
    fn tracker_with(names: &str) -> MemberTracker {
        let mut tracker = MemberTracker::new(&member("a"), TTL, Duration::ZERO, Members::default());
        let outcome = tracker.apply_read(start(), start(), list(names, 10), None);
        assert_eq!(outcome.members, list(names, 10), "the first list is adopted immediately");
        tracker
    }

    #[test]
    fn read_becomes_the_member_list_and_yields_a_proof() {
        let mut tracker = tracker_with("abc");
        let sent = start() + MS(1000);
        let outcome = tracker.apply_read(sent, sent + MS(300), list("ab", 11), None);
        assert_eq!((outcome.members.clone(), outcome.members.rank()), (list("ab", 11), 11));
        let proof = outcome.proof.unwrap();
        assert_eq!((proof.members, proof.sent, proof.until), (list("ab", 11), sent, sent + MS(4500)));
        assert!(outcome.is_self_listed);
    }

    #[test]
    fn read_slower_than_the_proof_lifetime_yields_no_proof() {
        let mut tracker = tracker_with("abc");
        let outcome = tracker.apply_read(start() + MS(1000), start() + MS(5500), list("abc", 10), None);
        assert!(outcome.proof.is_none());
        assert_eq!(outcome.members, list("abc", 10));
    }

    #[test]
    fn unlisted_node_gets_no_proof() {
        let mut tracker = tracker_with("abc");
        let outcome = tracker.apply_read(start() + MS(1000), start() + MS(1000), list("bc", 11), None);
        assert!(outcome.proof.is_none() && !outcome.is_self_listed);
        let mut duplicate = list("abc", 12).to_vec();
        duplicate[0].incarnation = 2;
        let duplicate = Members::new(duplicate).unwrap();
        let outcome = tracker.apply_read(start() + MS(2000), start() + MS(2000), duplicate, None);
        assert!(outcome.proof.is_none() && !outcome.is_self_listed, "a different incarnation is listed");
    }

    #[test]
    fn incomplete_list_is_held_back_for_one_lease_after_an_outage() {
        let mut tracker = tracker_with("abc");
        let recovered_at = start() + MS(60_000);
        for (at, listed) in [(0, "a"), (1000, "ab"), (4999, "ab")] {
            let outcome = tracker.apply_read(recovered_at + MS(at), recovered_at + MS(at), list(listed, 20), None);
            assert_eq!((outcome.members.clone(), outcome.members.rank()), (list("abc", 10), 10), "after {at} ms");
            assert!(outcome.proof.is_none(), "a held-back list yields no proof");
        }
        let outcome = tracker.apply_read(recovered_at + MS(5000), recovered_at + MS(5000), list("ab", 20), None);
        assert_eq!(outcome.members, list("ab", 20), "c's grace period is over");
        assert!(outcome.proof.is_some());
    }

    #[test]
    fn name_takeover_is_adopted_but_a_previous_incarnation_is_held_back() {
        let recovered_at = start() + MS(60_000);
        for (address, is_adopted) in [("elsewhere:1", true), ("a:1", false)] {
            let mut tracker = tracker_with("abc");
            let other = Member { incarnation: 2, address: address.into(), ..member("a") };
            let listed = Members::new([other, member("b")]).unwrap().ranked(20);
            let outcome = tracker.apply_read(recovered_at, recovered_at, listed.clone(), Some(start()));
            assert_eq!(outcome.members, if is_adopted { listed } else { list("abc", 10) });
            assert!(outcome.proof.is_none() && !outcome.is_self_listed);
        }
    }

    #[test]
    fn grace_period_starts_when_this_node_is_listed_again() {
        let mut tracker = tracker_with("abc");
        let recovered_at = start() + MS(60_000);
        for (at, listed) in [(0, ""), (20_000, "b"), (30_000, "a"), (34_999, "ab")] {
            let outcome = tracker.apply_read(recovered_at + MS(at), recovered_at + MS(at), list(listed, 20), None);
            assert_eq!(outcome.members, list("abc", 10), "after {at} ms");
        }
        assert_eq!(
            tracker.apply_read(recovered_at + MS(35_000), recovered_at + MS(35_000), list("ab", 20), None).members,
            list("ab", 20)
        );
        let mut tracker = tracker_with("abc");
        assert_eq!(tracker.apply_read(recovered_at, recovered_at, list("b", 20), None).members, list("abc", 10));
        let late = recovered_at + HOLD_BACK_TIME_MAX;
        assert_eq!(tracker.apply_read(late, late, list("b", 20), None).members, list("b", 20), "not for ever");
    }

    #[test]
    fn no_owner_is_removed_while_the_registry_may_lag() {
        let recovery_lag_max = 6 * TTL;
        let mut tracker = MemberTracker::new(&member("a"), TTL, recovery_lag_max, Members::default());
        tracker.apply_read(start(), start(), list("abc", 10), None);
        let recovered_at = start() + MS(60_000);
        for second in 0..30 {
            // The registry first reports its old state, then each agent's state as the agents sync.
            let listed = match second {
                0..7 => "abc",
                7..15 => "a",
                _ => "ab",
            };
            let at = recovered_at + MS(1000 * second);
            let outcome = tracker.apply_read(at, at, list(listed, 20), None);
            assert_eq!(outcome.members, list("abc", 10), "after {second} s");
            assert_eq!(outcome.proof.is_some(), listed == "abc", "a held-back list yields no proof");
        }
        let at = recovered_at + recovery_lag_max;
        assert_eq!(
            tracker.apply_read(at, at, list("ab", 20), None).members,
            list("ab", 20),
            "c's grace period is over"
        );
        let at = at + MS(1000);
        assert_eq!(tracker.apply_read(at, at, list("a", 21), None).members, list("a", 21), "the lag period is over");
    }

    #[test]
    fn lag_is_expected_after_an_outage_with_a_pause_but_not_after_a_pause_alone() {
        for (failing_seconds, expected) in [(6, "abc"), (0, "ab")] {
            let mut tracker = MemberTracker::new(&member("a"), TTL, 6 * TTL, Members::default());
            tracker.apply_read(start(), start(), list("abc", 10), None);
            (0..=failing_seconds).for_each(|second| tracker.record_process_running(start() + MS(1000 * second)));
            let resumed_at = start() + MS(1000 * failing_seconds) + 2 * TTL;
            let read = |second: u64| {
                let at = resumed_at + MS(1000 * second);
                tracker.record_process_running(at);
                tracker.apply_read(at, at, list("ab", 20), None).members
            };
            let lists: Vec<Members> = (0..10).map(read).collect();
            assert_eq!(lists[9].len(), expected.len(), "reads failed for {failing_seconds} s");
        }
    }

    #[test]
    fn list_is_adopted_as_soon_as_all_owners_are_back() {
        let mut tracker = tracker_with("abc");
        let recovered_at = start() + MS(60_000);
        assert!(tracker.apply_read(recovered_at, recovered_at, list("a", 20), None).proof.is_none());
        let outcome = tracker.apply_read(recovered_at + MS(500), recovered_at + MS(500), list("abcd", 21), None);
        assert_eq!(outcome.members, list("abcd", 21));
        assert!(outcome.proof.is_some());
    }

    #[test]
    fn lost_registration_or_revision_rollback_makes_the_registry_suspect() {
        let mut tracker = tracker_with("abc");
        tracker.mark_suspect(start() + MS(500));
        assert_eq!(
            tracker.apply_read(start() + MS(1000), start() + MS(1000), list("a", 11), None).members,
            list("abc", 10)
        );
        let mut tracker = tracker_with("abc");
        let (entered, sent) = (start() + MS(500), start() + MS(1000));
        assert_eq!(tracker.apply_read(sent, sent, list("b", 11), Some(entered)).members, list("abc", 10));
        let mut tracker = tracker_with("abc");
        let outcome = tracker.apply_read(sent, sent + MS(100), list("b", 11), Some(sent + MS(50)));
        assert_eq!(outcome.members, list("b", 11), "it was sent before the entry was there");
        let mut tracker = tracker_with("abc");
        assert_eq!(
            tracker.apply_read(start() + MS(1000), start() + MS(1000), list("a", 9), None).members,
            list("abc", 10)
        );
        let mut tracker = tracker_with("abc");
        assert_eq!(
            tracker.apply_read(start() + MS(1000), start() + MS(1000), list("a", 11), None).members,
            list("a", 11)
        );
    }

    #[test]
    fn paused_node_accepts_its_own_removal_immediately() {
        let running = |tracker: &mut MemberTracker, to: Moment| {
            tracker.record_process_running(start());
            tracker.record_process_running(start() + MS(1000));
            tracker.record_process_running(to);
        };
        let recovered_at = start() + MS(10_000);
        let mut tracker = tracker_with("abc");
        running(&mut tracker, recovered_at);
        assert_eq!(
            tracker.apply_read(start() + MS(900), recovered_at, list("abc", 10), Some(start())).members,
            list("abc", 10)
        );
        let outcome = tracker.apply_read(recovered_at, recovered_at, list("bc", 20), Some(start()));
        assert_eq!(outcome.members, list("bc", 20), "a read sent before the pause must not clear it");
        let mut tracker = tracker_with("abc");
        running(&mut tracker, recovered_at);
        assert_eq!(
            tracker.apply_read(recovered_at, recovered_at, list("c", 20), Some(start())).members,
            list("abc", 10),
            "b is missing too"
        );
        let mut tracker = tracker_with("abc");
        running(&mut tracker, start() + MS(3400));
        assert_eq!(
            tracker.apply_read(recovered_at, recovered_at, list("bc", 20), Some(start())).members,
            list("abc", 10),
            "the node was not paused"
        );
    }

    #[test]
    fn flapping_registry_does_not_keep_a_dead_node_listed() {
        let mut tracker = tracker_with("abc");
        let mut at = start();
        let taken = (0..10).find(|_| {
            at = at + MS(3000);
            tracker.apply_read(at, at, list("ab", 20), None).members == list("ab", 20)
        });
        assert_eq!(taken, Some(2), "missed after 3 s, and gone 6 s later");
    }

    #[test]
    fn members_without_slots_are_removed_immediately() {
        for leaving in [
            Member { state: MemberState::Draining, ..member("c") },
            Member { state: MemberState::Joining, ..member("c") },
            Member { weight: 0, ..member("c") },
        ] {
            let mut tracker = MemberTracker::new(&member("a"), TTL, Duration::ZERO, Members::default());
            let members = Members::new([member("a"), member("b"), leaving]).unwrap();
            tracker.apply_read(start(), start(), members, None);
            let recovered_at = start() + MS(60_000);
            assert_eq!(tracker.apply_read(recovered_at, recovered_at, list("ab", 20), None).members, list("ab", 20));
        }
    }
}
