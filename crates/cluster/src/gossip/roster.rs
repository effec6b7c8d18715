//! Failure detection and name conflict resolution for gossip. A state machine without I/O, driven by observations and
//! elapsed time.
//!
//! Every node increments a heartbeat counter several times a second. An incarnation is declared dead when its counter
//! has not advanced for the timeout, and is readmitted after it has advanced for [`READMIT_AFTER`]. The timeout does not
//! adapt. chitchat's phi accrual detector (Hayashibara et al. 2004) scales with the mean gap between heartbeats, which
//! would make detection time depend on cluster size.
//!
//! A peer whose port refuses connections is *suspected*, and gets only a tenth of the timeout (W7). Meanwhile this node
//! contacts it directly, which advances the counter of a live process. A paused process still accepts connections, so
//! it is never suspected.
//!
//! While this node is paused or starved of CPU, it receives no heartbeats. It must not conclude that all its peers are
//! dead (compare local health in Lifeguard, Dadgar et al. 2018). So it declares a peer dead only after it has itself
//! been running for a minimum time since its last pause. Short scheduling delays do not reset that time, so a busy
//! machine still detects crashes.

use std::{cmp::Reverse, collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use larder_core::Member;

use super::{
    GOSSIP_INTERVAL,
    metadata::{Announcement, GossipId},
};

/// How long a heartbeat may stall before the peer is declared dead, unless [another timeout](super::Gossip::set_timeout)
/// is set.
///
/// Heartbeats reach all nodes within four gossip rounds, even with 100 nodes. A two-second pause is therefore
/// tolerated, and all nodes detect a crash within 4.5 s.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(3);

/// The shortest timeout. With less, a few lost datagrams would remove a healthy peer.
pub const TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The longest timeout. A silent member's keys can't be written until it is removed.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The timeout divided by this is how long the heartbeat of a suspected peer may stall.
const SUSPECT_TIMEOUT_DIVISOR: u32 = 10;

/// How often a suspected peer is contacted: four times within the default 300 ms, because datagrams may be lost.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(75);

/// The most time between two updates that counts against a suspected peer. For the rest, this node was too busy to
/// contact the peer or to read its reply.
const PROBE_TIME_MAX: Duration = Duration::from_millis(100);

/// How long a dead peer must send heartbeats before it is readmitted. Prevents flapping.
pub(super) const READMIT_AFTER: Duration = Duration::from_secs(1);

/// How long this node must have been running during a peer's silence before declaring it dead: four gossip rounds for
/// propagation, plus two for lost datagrams.
const LISTENING_TIME_MIN: Duration = GOSSIP_INTERVAL.saturating_mul(6);

/// If a peer declared dead resumes heartbeats but stalls for longer than this, its wait to rejoin starts over.
const READMIT_GAP_MAX: Duration = Duration::from_secs(1);

/// The most time between two updates that counts as listening. This node was probably not running for the rest.
const RUNNING_TIME_MAX: Duration = GOSSIP_INTERVAL.saturating_mul(2);

/// A gap this long between updates means that this node was paused and still has datagrams to read.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// A peer is certainly alive if its heartbeat still advances this long after it was first seen. By then a dead peer's
/// last heartbeats have finished propagating.
const ALIVE_AFTER: Duration = Duration::from_millis(1_500);

/// A snapshot of one incarnation's gossip state.
pub(super) struct Observation {
    pub(super) id: GossipId,
    pub(super) heartbeat: u64,
    pub(super) announcement: Announcement,
}

/// Tracks the liveness of every incarnation known through gossip.
pub(super) struct Roster {
    me: GossipId,
    /// Keyed by name, start time and address, so that all nodes iterate in the same order.
    peers: BTreeMap<(Arc<str>, u64, SocketAddr), PeerStatus>,
    /// This node's own announcement.
    own: Announcement,
    pub(super) timeout: Duration,
}

struct PeerStatus {
    announcement: Announcement,
    heartbeat: u64,
    /// How long the peer has been known, now and at its last heartbeat. Both count only time in which this node was
    /// running.
    known_for: Duration,
    last_heartbeat_at: Option<Duration>,
    /// The time since the last heartbeat, including pauses of this node.
    silent_for: Duration,
    /// How long this node has listened for the peer's next heartbeat. Reset when this node is paused.
    listened_for: Duration,
    liveness: PeerLiveness,
    /// Set only while the peer is live.
    suspicion: Option<Suspicion>,
}

struct Suspicion {
    /// The peer's `known_for` when the suspicion arose.
    since: Duration,
    /// How long the peer has been contacted without a new heartbeat. `None` until the first update, whose elapsed time
    /// precedes the suspicion.
    unanswered_for: Option<Duration>,
}

enum PeerLiveness {
    /// The heartbeat has not advanced yet, so this may be stale gossip about a dead node.
    Unconfirmed,
    Live,
    /// Declared dead. Holds how long the peer has been sending heartbeats again.
    Dead(Duration),
}

/// Whether this node's name is available.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NameStatus {
    /// No other node has a better claim to the name.
    Free,
    /// A node at another address has the name, but it may have crashed.
    Unclear,
    /// Another live node has the name.
    Taken,
}

impl Roster {
    /// Creates an empty roster.
    pub(super) fn new(me: GossipId) -> Self {
        Self { me, peers: BTreeMap::new(), own: Announcement::Unknown, timeout: TIMEOUT_DEFAULT }
    }

    /// Applies the current gossip state. `elapsed` is the time since the previous update.
    pub(super) fn update(&mut self, observations: impl IntoIterator<Item = Observation>, elapsed: Duration) {
        let mut previous = std::mem::take(&mut self.peers);
        for Observation { id, heartbeat, announcement } in observations {
            if id == self.me {
                self.own = announcement;
                continue;
            }
            let key = (id.name, id.started_ms, id.gossip_address);
            let other = match previous.remove(&key) {
                Some(mut other) => {
                    other.update(heartbeat, announcement, elapsed, self.timeout);
                    other
                }
                None => PeerStatus {
                    announcement,
                    heartbeat,
                    known_for: Duration::ZERO,
                    last_heartbeat_at: None,
                    silent_for: Duration::ZERO,
                    listened_for: Duration::ZERO,
                    liveness: PeerLiveness::Unconfirmed,
                    suspicion: None,
                },
            };
            self.peers.insert(key, other);
        }
    }

    /// Returns the live incarnations that have announced themselves. Name conflicts are resolved by [`NameClaim`].
    pub(super) fn members(&self) -> Vec<Member> {
        let mut latest: BTreeMap<(&str, SocketAddr), (NameClaim, &Member)> = BTreeMap::new();
        let own = self.own_claim().zip(self.own_member());
        // Only one incarnation can be alive at an address, so keep the latest.
        for (candidate, member) in self.peers.iter().filter_map(live_member).chain(own) {
            match latest.get_mut(&(&*member.name, candidate.gossip_address)) {
                Some(previous) if previous.0.started_ms < candidate.started_ms => *previous = (candidate, member),
                Some(_) => {}
                None => {
                    latest.insert((&member.name, candidate.gossip_address), (candidate, member));
                }
            }
        }
        let mut best: BTreeMap<&str, (NameClaim, &Member)> = BTreeMap::new();
        for (candidate, member) in latest.into_values() {
            match best.get_mut(&*member.name) {
                Some(current) if candidate.outranks(&current.0) => *current = (candidate, member),
                Some(_) => {}
                None => {
                    best.insert(&member.name, (candidate, member));
                }
            }
        }
        best.into_values().map(|(_, member)| member.clone()).collect()
    }

    /// Suspects `member`, and returns whether it is a live peer. The incarnation must match, or a late report would
    /// remove a restarted node.
    pub(super) fn suspect(&mut self, member: &Member) -> bool {
        let is_member = |other: &&mut PeerStatus| match (&other.announcement, &other.liveness) {
            (Announcement::Member(it, _), PeerLiveness::Live) => {
                it.name == member.name && it.incarnation == member.incarnation
            }
            _ => false,
        };
        let Some(other) = self.peers.values_mut().find(is_member) else { return false };
        other.suspicion.get_or_insert(Suspicion { since: other.known_for, unanswered_for: None });
        true
    }

    /// Returns the gossip addresses of the suspected peers.
    pub(super) fn suspect_addresses(&self) -> Vec<SocketAddr> {
        self.peers.iter().filter(|(_, other)| other.suspicion.is_some()).map(|((.., at), _)| *at).collect()
    }

    /// Returns the number of live peers.
    pub(super) fn live_count(&self) -> usize {
        self.peers.iter().filter_map(live_member).count()
    }

    /// Returns the gossip addresses of the live peers.
    pub(super) fn live_addresses(&self) -> Vec<SocketAddr> {
        self.peers.iter().filter_map(live_member).map(|(candidate, _)| candidate.gossip_address).collect()
    }

    /// Returns the gossip addresses of the peers that are members (even if unresponsive), and of those that left.
    pub(super) fn peer_addresses(&self) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let at = |predicate: fn(&Announcement) -> bool| {
            let others = self
                .peers
                .iter()
                .filter(|((.., at), other)| predicate(&other.announcement) && *at != self.me.gossip_address);
            others.map(|((.., at), _)| *at).collect()
        };
        (
            at(|announcement| matches!(announcement, Announcement::Member(..))),
            at(|announcement| *announcement == Announcement::Left),
        )
    }

    /// Returns whether this node has seen the heartbeat advance for every peer that claims to be a member.
    pub(super) fn is_settled(&self) -> bool {
        !self.peers.values().any(|other| {
            matches!((&other.announcement, &other.liveness), (Announcement::Member(..), PeerLiveness::Unconfirmed))
        })
    }

    /// Returns whether a peer is gossiping but is not listed yet, because it has not announced itself or its heartbeat
    /// has not advanced.
    pub(super) fn has_starting_peers(&self) -> bool {
        let is_starting = |other: &PeerStatus| match other.announcement {
            Announcement::Member(..) => matches!(other.liveness, PeerLiveness::Unconfirmed),
            Announcement::Unknown => true,
            Announcement::Left => false,
        };
        self.peers.values().any(|other| other.silent_for < self.timeout && is_starting(other))
    }

    /// Returns whether this node may use its name.
    ///
    /// An entry with this node's own address is left over from before a restart. If two nodes have announced the name,
    /// their [claims](NameClaim) decide. If neither has yet, the node that started first wins.
    pub(super) fn name_status(&self) -> NameStatus {
        let mut claim = NameStatus::Free;
        let own = self.own_claim();
        for (candidate, other) in self.peers_with_same_name() {
            let has_priority = match (&other.announcement, &own) {
                (Announcement::Member(..), Some(own)) => candidate.outranks(own),
                (Announcement::Member(..), None) => candidate.gossip_address != self.me.gossip_address,
                (Announcement::Unknown, None) => {
                    candidate.gossip_address != self.me.gossip_address
                        && candidate.outranks(&NameClaim::new(&self.me, 0))
                }
                (Announcement::Unknown, Some(_)) | (Announcement::Left, _) => false,
            };
            if !has_priority || other.is_dead(self.timeout) {
                continue;
            }
            if other.last_heartbeat_at.is_some_and(|last_heartbeat| last_heartbeat >= ALIVE_AFTER) {
                return NameStatus::Taken;
            }
            claim = NameStatus::Unclear;
        }
        claim
    }

    /// Returns the other incarnations that have this node's name.
    fn peers_with_same_name(&self) -> impl Iterator<Item = (NameClaim, &PeerStatus)> {
        let named = self.peers.iter().filter(|((name, ..), _)| *name == self.me.name);
        named.map(|((_, started_ms, gossips_at), other)| {
            let named_ms = if let Announcement::Member(_, named_ms) = other.announcement { named_ms } else { 0 };
            (NameClaim { named_ms, started_ms: *started_ms, gossip_address: *gossips_at }, other)
        })
    }

    fn own_claim(&self) -> Option<NameClaim> {
        let Announcement::Member(_, named_ms) = self.own else { return None };
        Some(NameClaim::new(&self.me, named_ms))
    }

    /// Returns this node as it last announced itself, if it is a member.
    pub(super) fn own_member(&self) -> Option<&Member> {
        match &self.own {
            Announcement::Member(member, _) => Some(member),
            _ => None,
        }
    }

    /// Returns when this node took its name, or a new timestamp if it has not taken it yet.
    pub(super) fn name_timestamp(&self, wall_ms: u64) -> u64 {
        self.own_claim().map_or_else(|| self.next_name_timestamp(wall_ms), |own| own.named_ms)
    }

    /// Returns what this node must announce to take its name back from a node that took it and then died. The new
    /// timestamp is later than that node's, so that node loses the conflict if it reappears.
    pub(super) fn announcement_to_retake_name(&self, wall_ms: u64) -> Option<(&Member, u64)> {
        let Announcement::Member(member, named_ms) = &self.own else { return None };
        let is_later = self.peers_with_same_name().any(|(candidate, _)| candidate.named_ms > *named_ms);
        let renewed = (member, self.next_name_timestamp(wall_ms));
        (is_later && renewed.1 > *named_ms && self.name_status() == NameStatus::Free).then_some(renewed)
    }

    /// Returns the live member that currently holds this node's name.
    pub(super) fn name_holder(&self) -> Option<Member> {
        self.members().into_iter().find(|member| member.name == self.me.name)
    }

    /// Returns the time to announce as when this node took its name. It is later than that of every known node with the
    /// same name. Returns 0 if there is no live peer that could report such a node.
    fn next_name_timestamp(&self, wall_ms: u64) -> u64 {
        if !self.peers.iter().filter_map(live_member).any(|(_, member)| member.name != self.me.name) {
            return 0;
        }
        let before = self.peers_with_same_name().map(|(candidate, _)| candidate.named_ms).max().unwrap_or_default();
        wall_ms.max(before.saturating_add(1))
    }
}

/// Returns a peer's name claim and member data if it is live and announced.
fn live_member<'a>(
    ((_, started_ms, gossips_at), other): (&'a (Arc<str>, u64, SocketAddr), &'a PeerStatus),
) -> Option<(NameClaim, &'a Member)> {
    match (&other.announcement, &other.liveness) {
        (Announcement::Member(member, named_ms), PeerLiveness::Live) => {
            Some((NameClaim { named_ms: *named_ms, started_ms: *started_ms, gossip_address: *gossips_at }, member))
        }
        _ => None,
    }
}

/// The facts that decide which of two nodes with the same name keeps it.
struct NameClaim {
    /// When the name was taken; see [`Announcement::Member`].
    named_ms: u64,
    started_ms: u64,
    gossip_address: SocketAddr,
}

impl NameClaim {
    fn new(run: &GossipId, named_ms: u64) -> Self {
        Self { named_ms, started_ms: run.started_ms, gossip_address: run.gossip_address }
    }

    /// Returns whether this claim wins over `other`:
    ///
    /// 1. At the same address, the later incarnation wins, because only one can be alive.
    /// 2. Otherwise, the node that took the name last wins. Its peers considered the earlier holder dead, and it may
    ///    have accepted writes since.
    /// 3. If neither had peers when it took the name, the node that started first wins.
    fn outranks(&self, other: &Self) -> bool {
        if self.gossip_address == other.gossip_address {
            return self.started_ms > other.started_ms;
        }
        let priority =
            |name_claim: &Self| (name_claim.named_ms, Reverse((name_claim.started_ms, name_claim.gossip_address)));
        priority(self) > priority(other)
    }
}

impl PeerStatus {
    fn update(&mut self, heartbeat: u64, announcement: Announcement, elapsed: Duration, timeout: Duration) {
        let running = elapsed.min(RUNNING_TIME_MAX);
        self.announcement = announcement;
        self.known_for += running;
        self.silent_for += elapsed;
        self.listened_for = if elapsed >= PAUSE_MIN { Duration::ZERO } else { self.listened_for + running };
        let has_advanced = heartbeat > self.heartbeat;
        if has_advanced {
            self.heartbeat = heartbeat;
            self.last_heartbeat_at = Some(self.known_for);
            (self.silent_for, self.listened_for) = (Duration::ZERO, Duration::ZERO);
        }
        // A dead peer's last heartbeats may still arrive through others. They delay the verdict, but only later ones
        // end the suspicion.
        self.suspicion.take_if(|suspicion| has_advanced && self.known_for >= suspicion.since + ALIVE_AFTER);
        if let Some(Suspicion { unanswered_for, .. }) = &mut self.suspicion {
            let before = unanswered_for.filter(|_| !has_advanced);
            *unanswered_for = Some(before.map_or(Duration::ZERO, |time| time + elapsed.min(PROBE_TIME_MAX)));
        }
        self.liveness = match self.liveness {
            PeerLiveness::Unconfirmed if self.last_heartbeat_at.is_some() => PeerLiveness::Live,
            PeerLiveness::Unconfirmed => PeerLiveness::Unconfirmed,
            PeerLiveness::Live if self.has_timed_out(timeout) => PeerLiveness::Dead(Duration::ZERO),
            PeerLiveness::Live => PeerLiveness::Live,
            PeerLiveness::Dead(_) if self.listened_for > READMIT_GAP_MAX => PeerLiveness::Dead(Duration::ZERO),
            PeerLiveness::Dead(progress) if has_advanced && progress + running >= READMIT_AFTER => PeerLiveness::Live,
            PeerLiveness::Dead(progress) => PeerLiveness::Dead(progress + running),
        };
        self.suspicion.take_if(|_| !matches!(self.liveness, PeerLiveness::Live));
    }

    /// Returns whether the peer has been silent long enough to be declared dead.
    fn has_timed_out(&self, timeout: Duration) -> bool {
        let unanswered_for = self.suspicion.as_ref().and_then(|suspicion| suspicion.unanswered_for);
        self.silent_for > timeout && self.listened_for >= LISTENING_TIME_MIN
            || unanswered_for.is_some_and(|time| time >= timeout / SUSPECT_TIMEOUT_DIVISOR)
    }

    fn is_dead(&self, timeout: Duration) -> bool {
        matches!(self.liveness, PeerLiveness::Dead(_)) || self.has_timed_out(timeout)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ROUND: Duration = GOSSIP_INTERVAL;

    fn gossip_id(name: &str, started_ms: u64, port: u16) -> GossipId {
        GossipId { name: name.into(), started_ms, gossip_address: ([127, 0, 0, 1], port).into() }
    }

    fn observation(run: &GossipId, heartbeat: u64) -> Observation {
        let address = format!("{}-{}", run.name, run.gossip_address.port());
        Observation {
            id: run.clone(),
            heartbeat,
            announcement: Announcement::Member(Member::new(run.name.clone(), address), 0),
        }
    }

    fn roster() -> Roster {
        Roster::new(gossip_id("me", 1_000, 1))
    }

    fn addresses(roster: &Roster) -> Vec<Arc<str>> {
        roster.members().into_iter().map(|member| member.address).collect()
    }

    fn is_listed(roster: &Roster, address: &str) -> bool {
        addresses(roster).iter().any(|listed| **listed == *address)
    }

    /// Simulates gossip rounds with one heartbeat per node and round.
    fn beat(roster: &mut Roster, runs: &[&GossipId], rounds: std::ops::Range<u64>) {
        for round in rounds {
            roster.update(runs.iter().map(|run| observation(run, round)), ROUND);
        }
    }

    #[test]
    fn node_known_only_from_stale_gossip_is_not_a_member() {
        let mut roster = roster();
        let (dead, live) = (gossip_id("dead", 1, 2), gossip_id("live", 1, 3));
        for round in 0..40 {
            roster.update([observation(&dead, 7), observation(&live, round)], ROUND);
            assert!(!is_listed(&roster, "dead-2"));
            assert_eq!(is_listed(&roster, "live-3"), round > 0, "the second heartbeat shows that it lives");
            assert!(!roster.is_settled());
        }
        beat(&mut roster, &[&live], 40..41);
        assert!(roster.is_settled(), "the others have forgotten the dead one");
    }

    #[test]
    fn peer_is_removed_only_after_three_seconds_of_silence() {
        let mut roster = roster();
        let other = gossip_id("b", 1, 2);
        beat(&mut roster, &[&other], 0..3);
        let rounds = (TIMEOUT_DEFAULT.as_millis() / ROUND.as_millis()) as usize;
        for beats in 3..6 {
            for _ in 0..rounds {
                roster.update([observation(&other, beats - 1)], ROUND);
                assert!(is_listed(&roster, "b-2"));
            }
            roster.update([observation(&other, beats)], ROUND);
        }
        for _ in 0..=rounds {
            assert!(is_listed(&roster, "b-2"));
            roster.update([observation(&other, 5)], ROUND);
        }
        assert!(!is_listed(&roster, "b-2"));
    }

    #[test]
    fn dead_peer_is_readmitted_after_sustained_heartbeats() {
        let mut roster = roster();
        let other = gossip_id("b", 1, 2);
        beat(&mut roster, &[&other], 0..3);
        for _ in 0..14 {
            roster.update([observation(&other, 2)], ROUND);
        }
        for heartbeat in 3..6 {
            roster.update([observation(&other, heartbeat)], ROUND);
            assert!(!is_listed(&roster, "b-2"), "one heartbeat is not enough for readmission");
            for _ in 0..5 {
                roster.update([observation(&other, heartbeat)], ROUND);
            }
        }
        beat(&mut roster, &[&other], 10..14);
        assert!(is_listed(&roster, "b-2"));
    }

    #[test]
    fn paused_observer_removes_no_peers() {
        let mut roster = roster();
        let other = gossip_id("b", 1, 2);
        beat(&mut roster, &[&other], 0..3);
        roster.update([observation(&other, 2)], Duration::from_secs(3_600));
        assert!(is_listed(&roster, "b-2"));
        // The observer is paused repeatedly but receives heartbeats in between.
        for heartbeat in 3..30 {
            roster.update([observation(&other, heartbeat)], Duration::from_secs(5));
            assert!(is_listed(&roster, "b-2"));
        }
    }

    #[test]
    fn observer_listens_after_a_pause_before_removing_peers() {
        let mut roster = roster();
        let (alive, dead) = (gossip_id("b", 1, 2), gossip_id("c", 1, 3));
        beat(&mut roster, &[&alive, &dead], 0..3);
        // Listening time from before the pause does not count.
        for elapsed in [ROUND, ROUND, ROUND, ROUND, Duration::from_secs(3_600), ROUND, ROUND, ROUND, ROUND, ROUND] {
            roster.update([observation(&alive, 2), observation(&dead, 2)], elapsed);
            assert!(is_listed(&roster, "b-2") && is_listed(&roster, "c-3"), "their heartbeats may be in flight");
        }
        roster.update([observation(&alive, 3), observation(&dead, 2)], ROUND);
        assert!(is_listed(&roster, "b-2") && !is_listed(&roster, "c-3"));
    }

    #[test]
    fn crash_is_detected_in_time_despite_late_updates() {
        for late_ms in [0, 250, 400, 750, 1_000, 1_250] {
            let mut roster = roster();
            let (other, every) = (gossip_id("b", 1, 2), ROUND + Duration::from_millis(late_ms));
            for heartbeat in 0..10 {
                roster.update([observation(&other, heartbeat)], every);
            }
            let mut silent = Duration::ZERO;
            while is_listed(&roster, "b-2") {
                silent += every;
                roster.update([observation(&other, 9)], every);
            }
            assert!(
                silent > TIMEOUT_DEFAULT && silent <= Duration::from_millis(4_500),
                "{silent:?}, {late_ms} ms late"
            );
        }
    }

    /// Returns after how many updates the peer is removed, if it is within 200. `heartbeat` gives its counter in each.
    fn updates_until_removal(
        timeout: Duration,
        suspect: u32,
        every: Duration,
        heartbeat: fn(u64) -> u64,
    ) -> Option<u64> {
        let (mut roster, other) = (Roster { timeout, ..roster() }, gossip_id("b", 1, 2));
        beat(&mut roster, &[&other], 0..3);
        assert_eq!(roster.suspect(&Member { incarnation: suspect, ..Member::new("b", "b-2") }), suspect == 0);
        (1..200).find(|&update| {
            roster.update([observation(&other, 2 + heartbeat(update))], every);
            !is_listed(&roster, "b-2")
        })
    }

    #[test]
    fn suspected_peer_gets_a_tenth_of_the_timeout() {
        let (default, probe) = (TIMEOUT_DEFAULT, PROBE_INTERVAL);
        assert_eq!(updates_until_removal(default, 0, probe, |_| 0), Some(5));
        assert_eq!(updates_until_removal(default * 2, 0, probe, |_| 0), Some(9));
        assert_eq!(updates_until_removal(default, 7, probe, |_| 0), Some(41), "another incarnation was suspected");
        assert_eq!(updates_until_removal(default * 2, 7, probe, |_| 0), Some(81));
        assert_eq!(
            updates_until_removal(default, 0, probe, |update| u64::from(update >= 3)),
            Some(7),
            "a late heartbeat"
        );
        assert_eq!(updates_until_removal(default, 0, ROUND * 2, |_| 0), Some(4), "this node is starved");
        assert_eq!(updates_until_removal(default, 0, probe, |update| update), None);
        assert_eq!(updates_until_removal(default, 0, probe, |update| update.min(20)), Some(61), "it was cleared");
    }

    #[test]
    fn departed_peer_stays_removed_despite_heartbeats() {
        let mut roster = roster();
        let other = gossip_id("b", 1, 2);
        beat(&mut roster, &[&other], 0..3);
        for heartbeat in 3..20 {
            roster.update([Observation { announcement: Announcement::Left, ..observation(&other, heartbeat) }], ROUND);
            assert!(!is_listed(&roster, "b-2"));
        }
    }

    #[test]
    fn later_incarnation_at_the_same_address_wins_immediately() {
        let mut roster = roster();
        let (former, later) = (gossip_id("b", 1, 2), gossip_id("b", 5, 2));
        beat(&mut roster, &[&former], 0..3);
        let both = |heartbeat| {
            let later = Observation {
                announcement: Announcement::Member(Member::new("b", "later"), 0),
                ..observation(&later, heartbeat)
            };
            [observation(&former, 2), later]
        };
        roster.update(both(1), ROUND);
        roster.update(both(2), ROUND);
        assert_eq!(addresses(&roster), [Arc::<str>::from("later")]);
    }

    #[test]
    fn first_node_keeps_a_duplicate_name_until_it_dies() {
        let mut roster = roster();
        let (first, second) = (gossip_id("b", 1, 2), gossip_id("b", 5, 3));
        beat(&mut roster, &[&first, &second], 0..30);
        assert_eq!(addresses(&roster), [Arc::<str>::from("b-2")]);
        beat(&mut roster, &[&second], 30..31);
        assert_eq!(addresses(&roster), [Arc::<str>::from("b-3")]);
    }

    #[test]
    fn a_name_is_free_taken_or_unclear() {
        let me = gossip_id("b", 1_000, 1);
        let claim = |others: &[(&GossipId, Announcement)], rounds: u64, beats: u64| {
            let mut roster = Roster::new(me.clone());
            for round in 0..rounds {
                let observations = others.iter().map(|(run, announcement)| {
                    let heartbeat = round.min(beats);
                    Observation { id: (*run).clone(), heartbeat, announcement: announcement.clone() }
                });
                roster.update(observations, ROUND);
            }
            roster.name_status()
        };
        let announcement = || Announcement::Member(Member::new("b", "b:1"), 0);
        let elsewhere = gossip_id("b", 2_000, 2);
        assert_eq!(claim(&[], 9, 9), NameStatus::Free);
        assert_eq!(claim(&[(&elsewhere, announcement())], 3, 9), NameStatus::Unclear, "it may be stale gossip");
        assert_eq!(claim(&[(&elsewhere, announcement())], 9, 9), NameStatus::Taken);
        assert_eq!(claim(&[(&elsewhere, announcement())], 9, 2), NameStatus::Unclear, "it may have crashed");
        assert_eq!(claim(&[(&elsewhere, announcement())], 18, 2), NameStatus::Free, "it has crashed");
        assert_eq!(claim(&[(&elsewhere, Announcement::Left)], 9, 9), NameStatus::Free);
        assert_eq!(
            claim(&[(&elsewhere, Announcement::Unknown)], 9, 9),
            NameStatus::Free,
            "the rival is joining but started later"
        );
        assert_eq!(
            claim(&[(&gossip_id("b", 1, 2), Announcement::Unknown)], 9, 9),
            NameStatus::Taken,
            "the rival is joining and started earlier"
        );
        assert_eq!(
            claim(&[(&gossip_id("b", 1, 1), announcement())], 9, 9),
            NameStatus::Free,
            "it is this node's previous incarnation"
        );
        assert_eq!(claim(&[(&gossip_id("c", 1, 2), announcement())], 9, 9), NameStatus::Free);
        assert_eq!(
            claim(&[(&me, announcement()), (&elsewhere, announcement())], 9, 9),
            NameStatus::Free,
            "this node started first"
        );
        assert_eq!(claim(&[(&me, announcement()), (&gossip_id("b", 1, 2), announcement())], 9, 9), NameStatus::Taken);
    }

    proptest! {
        /// The member list depends only on the gossip state, not on the order or history of updates.
        #[test]
        fn same_gossip_state_yields_the_same_member_list(
            runs in prop::collection::vec((0..4_u8, 0..4_u64, 2..6_u16), 0..12),
            seed: u64,
        ) {
            let runs: Vec<GossipId> = runs.iter().map(|(name, start, port)| gossip_id(&format!("n{name}"), *start, *port)).collect();
            let mut shuffled = runs.clone();
            fastrand::Rng::with_seed(seed).shuffle(&mut shuffled);
            let list = |runs: &[GossipId], rounds| {
                let mut roster = roster();
                beat(&mut roster, &runs.iter().collect::<Vec<_>>(), 0..rounds);
                roster.members()
            };
            prop_assert_eq!(list(&runs, 3), list(&shuffled, 9));
        }
    }
}
