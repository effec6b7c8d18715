//! [`MemberTracker`]: makes lists and proofs of what reads of a registry show. A state machine without I/O.
//!
//! # When the registry comes back
//!
//! Entries end when nobody keeps them alive, and while a registry is away nobody can. One that was stopped, paused or
//! emptied for longer than a lease may therefore come back without nodes that never stopped living, and each of those
//! needs a moment to register again. To take such a list as it is would throw out every node but this one, and make this
//! one load everything from the origin: an outage of the registry, which must cost nothing, would cost all there is.
//!
//! So a list that lacks owners of slots, this node or others, is *held back* where the registry is to be doubted, and the
//! last list stands. It is doubted for the time of one lease after
//!
//! - reads had not been answered for half a lease or longer. Nodes renew every third of a lease: what was away for less has
//!   made no entry end;
//! - this node's own entry was found missing, although this node did all to keep it;
//! - its revision went backwards: it lost what it had.
//!
//! Missing nodes have the time of one lease to come back, from when this node's own entry is there: before that the registry
//! may take none. Who has not come back by then is off the list. Most often all are back within a second, and then the list is
//! what it was, and no view changes.
//!
//! A registry may also be *late*: it answers again, but has not been told yet that a node lives ([`Registry::RECOVERY_LAG_MAX`]).
//! Consul may be, whose agents each tell their own checks. So after reads had not been answered for a whole
//! lease, or the revision went backwards, nobody is thrown out before that time is over, not even a node that such a registry
//! showed as living at first.
//!
//! [`Registry::RECOVERY_LAG_MAX`]: super::Registry::RECOVERY_LAG_MAX
//!
//! There is one node whose absence needs no such explanation: this one, if it stood still itself, for half a lease or
//! longer. It was thrown out, and has to know it.
//!
//! What this costs: a node that really crashed during the outage is a member for one lease more; stand-ins answer for it, as
//! they did all the time. A list that is held back proves nothing, neither itself nor the one that stands, so strong
//! groups wait for that long.
//!
//! A node that drains or joins owns nothing and may go at any time.

use std::{sync::Arc, time::Duration};

use larder_core::{Member, Members, Moment, Proof};

/// The share of a lease's time for which a read proves authority (rule A2).
const PROOF_TTL_FRACTION: f64 = 0.9;

/// The longest that a list is held back, also if this node's own entry doesn't come back.
const HOLD_BACK_TIME_MAX: Duration = Duration::from_secs(60);

/// What this node knows of reads, and what it made of them.
#[derive(Debug)]
pub(crate) struct MemberTracker {
    name: Arc<str>,
    incarnation: u32,
    address: Arc<str>,
    lease_ttl: Duration,
    /// How long the registry may be late after it was away.
    recovery_lag_max: Duration,
    /// The list that stands.
    members: Members,
    /// When the last read that was answered was sent, and what it showed.
    last_read: Option<(Moment, Members)>,
    suspect_until: Moment,
    /// Until when the registry may be late.
    lagging_until: Moment,
    /// Since when owners are missing from what reads show.
    held_back_since: Option<Moment>,
    /// Since when they are and this node isn't.
    relisted_since: Option<Moment>,
    /// When this node was last seen to run.
    last_running: Moment,
    /// When it was found that this node had stood still, until a read is judged that was sent after that.
    pause_detected_at: Option<Moment>,
}

/// What follows from a read.
#[derive(Debug)]
pub(crate) struct ReadOutcome {
    /// The list that stands now.
    pub(crate) members: Members,
    /// `None`: nothing is proved, and what was proved before counts no more.
    pub(crate) proof: Option<Proof>,
    /// Whether this run of the node has an entry.
    pub(crate) is_self_listed: bool,
    /// Whether the read showed something else than the one before.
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
        }
    }

    /// This node runs. To be called more often than twice in a lease.
    pub(crate) fn note_running(&mut self, now: Moment) {
        if now.since(self.last_running) >= self.lease_ttl / 2 {
            self.pause_detected_at = Some(now);
        }
        self.last_running = now;
    }

    /// When the last read that was answered was sent, and what it showed.
    pub(crate) fn last_read(&self) -> Option<&(Moment, Members)> {
        self.last_read.as_ref()
    }

    /// This node's own entry was found missing.
    pub(crate) fn mark_suspect(&mut self, now: Moment) {
        self.suspect_until = now + self.lease_ttl;
    }

    /// Judges what a read showed that was sent then and answered now. This node has an entry since `registered_since`, as far
    /// as it knows.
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
        // While this node stood still, the registry may have been well.
        if lost_changes || (silence >= self.lease_ttl && !was_paused) {
            self.lagging_until = now + self.recovery_lag_max;
        }
        self.pause_detected_at = self.pause_detected_at.filter(|found| sent < *found);
        let has_changed = self.last_read.as_ref().is_none_or(|(_, listed)| *listed != read);
        self.last_read = Some((sent, read.clone()));
        // Who has the name acts in this node's place, whoever else is missing. At this node's address nobody else can be: that is a former
        // run's entry, which a registry has again that lost what came after.
        let is_replaced = me.is_some_and(|other| !is_self_listed && other.address != self.address);
        if !is_replaced && self.is_held_back(now, &read, was_paused, is_self_listed) {
            return ReadOutcome { members: self.members.clone(), proof: None, is_self_listed, has_changed };
        }
        self.members = read.clone();
        let proof = Proof { members: read, sent, until: sent + self.lease_ttl.mul_f64(PROOF_TTL_FRACTION) };
        let proof = (is_self_listed && proof.holds_at(now)).then_some(proof);
        ReadOutcome { members: self.members.clone(), proof, is_self_listed, has_changed }
    }

    fn is_held_back(&mut self, now: Moment, read: &Members, was_paused: bool, is_self_listed: bool) -> bool {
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

    /// A listing of the node `a` that read this list at [`start`].
    fn tracker_with(names: &str) -> MemberTracker {
        let mut tracker = MemberTracker::new(&member("a"), TTL, Duration::ZERO, Members::default());
        let outcome = tracker.apply_read(start(), start(), list(names, 10), None);
        assert_eq!(outcome.members, list(names, 10), "the first list stands at once");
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
        assert!(outcome.proof.is_none() && !outcome.is_self_listed, "that is another run of it");
    }

    #[test]
    fn incomplete_list_is_held_back_for_one_lease_after_an_outage() {
        let mut tracker = tracker_with("abc");
        let recovered_at = start() + MS(60_000);
        for (at, listed) in [(0, "a"), (1000, "ab"), (4999, "ab")] {
            let outcome = tracker.apply_read(recovered_at + MS(at), recovered_at + MS(at), list(listed, 20), None);
            assert_eq!((outcome.members.clone(), outcome.members.rank()), (list("abc", 10), 10), "after {at} ms");
            assert!(outcome.proof.is_none(), "what is held back proves nothing");
        }
        let outcome = tracker.apply_read(recovered_at + MS(5000), recovered_at + MS(5000), list("ab", 20), None);
        assert_eq!(outcome.members, list("ab", 20), "c had its time");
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
            // At first what it knew before, then what its agents found when they came back, one after the other.
            let listed = match second {
                0..7 => "abc",
                7..15 => "a",
                _ => "ab",
            };
            let at = recovered_at + MS(1000 * second);
            let outcome = tracker.apply_read(at, at, list(listed, 20), None);
            assert_eq!(outcome.members, list("abc", 10), "after {second} s");
            assert_eq!(outcome.proof.is_some(), listed == "abc", "what is held back proves nothing");
        }
        let at = recovered_at + recovery_lag_max;
        assert_eq!(tracker.apply_read(at, at, list("ab", 20), None).members, list("ab", 20), "c had its time");
        let at = at + MS(1000);
        assert_eq!(tracker.apply_read(at, at, list("a", 21), None).members, list("a", 21), "it is late no more");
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
            tracker.note_running(start());
            tracker.note_running(start() + MS(1000));
            tracker.note_running(to);
        };
        let recovered_at = start() + MS(10_000);
        let mut tracker = tracker_with("abc");
        running(&mut tracker, recovered_at);
        assert_eq!(
            tracker.apply_read(start() + MS(900), recovered_at, list("abc", 10), Some(start())).members,
            list("abc", 10)
        );
        let outcome = tracker.apply_read(recovered_at, recovered_at, list("bc", 20), Some(start()));
        assert_eq!(outcome.members, list("bc", 20), "what was sent before it stood still doesn't count");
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
            "it ran"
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
