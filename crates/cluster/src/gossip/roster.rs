//! [`Roster`]: who is in the cluster, judged by what the gossip says and by who goes on saying it. A state machine without
//! I/O: it is told what is known and how much time has passed.
//!
//! Every node counts a heartbeat up several times a second, and the gossip carries the counts. A run of a node whose count has
//! stood still for [`SILENCE_MAX`] is out, and is back once it has counted for [`READMIT_AFTER`] again. The limit is fixed,
//! where chitchat's own detector (phi accrual, Hayashibara et al. 2004) makes it a multiple of the mean gap between
//! heartbeats: that mean depends on the number of nodes, and so would the time to detect.
//!
//! An observer that was stopped, or got no processor, has heard nobody, and must not throw all the others out for it (the local health of
//! Lifeguard, Dadgar et al. 2018). So silence counts only once the observer has listened for some time of it, after its last pause. It need
//! not have listened all the time: on a busy machine every look comes late, and a crash is to be found out all the same.

use std::{cmp::Reverse, collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use larder_core::Member;

use super::{
    GOSSIP_INTERVAL,
    metadata::{Announcement, GossipId},
};

/// A run whose heartbeat has stood still for so long is out, if the observer has [listened](LISTENED_MIN). Heartbeats reach everybody
/// within four rounds of gossip, also among 100 nodes, so that a pause of two seconds never comes to it, and a crash is known to all
/// within 4.5 s.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(3);

/// How long a run that was out must be heard again before it is back, so that one in trouble doesn't come and go.
pub(super) const READMIT_AFTER: Duration = Duration::from_secs(1);

/// For how long of that silence the observer itself must have been awake. Whoever lives is heard of within four rounds of gossip; two more
/// are for datagrams that get lost.
const LISTENED_MIN: Duration = GOSSIP_INTERVAL.saturating_mul(6);

/// The longest gap in what is heard of a run that returns.
const READMIT_GAP_MAX: Duration = Duration::from_secs(1);

/// For how long this node was awake at most between two looks: if it took longer, it was away for the rest.
const RUNNING_TIME_MAX: Duration = GOSSIP_INTERVAL.saturating_mul(2);

/// An observer that did not look for so long was paused: what others sent it meanwhile it has yet to read.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// A run of a node whose heartbeat still grows so long after it was first heard of is alive: the last heartbeats of one that
/// is dead are old news by then.
const ALIVE_AFTER: Duration = Duration::from_millis(1_500);

/// What the gossip says of a run of a node at one moment.
pub(super) struct Observation {
    pub(super) id: GossipId,
    pub(super) heartbeat: u64,
    pub(super) announcement: Announcement,
}

/// The runs of nodes that the gossip knows of.
pub(super) struct Roster {
    me: GossipId,
    /// By name, start and address, so that everybody has them in one order.
    peers: BTreeMap<(Arc<str>, u64, SocketAddr), PeerStatus>,
    /// What this node says of itself.
    own: Announcement,
}

struct PeerStatus {
    announcement: Announcement,
    heartbeat: u64,
    /// For how much of this node's waking time it has been known, and had been when its heartbeat last grew.
    known_for: Duration,
    last_heartbeat_at: Option<Duration>,
    /// For how long its heartbeat has stood still, whether or not this node was awake.
    silent_for: Duration,
    /// For how much of that silence this node has listened since its last pause.
    listened_for: Duration,
    liveness: PeerLiveness,
}

enum PeerLiveness {
    /// It has been seen once: it may be an old memory of others.
    Unconfirmed,
    Live,
    /// Out, and heard again for some time.
    Dead(Duration),
}

/// What stands between a node and its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NameStatus {
    /// Nothing.
    Free,
    /// Another node has it, or its former run at another address has: that is to be seen.
    Unclear,
    /// Another live node has it.
    Taken,
}

impl Roster {
    /// A roster that knows of nobody.
    pub(super) fn new(me: GossipId) -> Self {
        Self { me, peers: BTreeMap::new(), own: Announcement::Unknown }
    }

    /// Takes down what the gossip says, `elapsed` after the last time.
    pub(super) fn update(&mut self, observations: impl IntoIterator<Item = Observation>, elapsed: Duration) {
        let mut previous = std::mem::take(&mut self.peers);
        for Observation { id: run, heartbeat, announcement } in observations {
            if run == self.me {
                self.own = announcement;
                continue;
            }
            let key = (run.name, run.started_ms, run.gossip_address);
            let other = match previous.remove(&key) {
                Some(mut other) => {
                    other.update(heartbeat, announcement, elapsed);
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
                },
            };
            self.peers.insert(key, other);
        }
    }

    /// Who is in the cluster: the live runs that have said what they are. Of several with one name, see [`NameClaim`].
    pub(super) fn members(&self) -> Vec<Member> {
        let mut latest: BTreeMap<(&str, SocketAddr), (NameClaim, &Member)> = BTreeMap::new();
        let own = self.own_claim().zip(self.own_member());
        // Two that gossip at one address can't both be alive: the later one is.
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

    /// How many other runs are live.
    pub(super) fn live_count(&self) -> usize {
        self.peers.iter().filter_map(live_member).count()
    }

    /// Where the other live runs gossip.
    pub(super) fn live_addresses(&self) -> Vec<SocketAddr> {
        self.peers.iter().filter_map(live_member).map(|(candidate, _)| candidate.gossip_address).collect()
    }

    /// Where the other members gossip, also those that are silent, and where those did that have left.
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

    /// Whether it has been found out of everybody who was heard of whether they live.
    pub(super) fn is_settled(&self) -> bool {
        !self.peers.values().any(|other| {
            matches!((&other.announcement, &other.liveness), (Announcement::Member(..), PeerLiveness::Unconfirmed))
        })
    }

    /// Whether this node may have its name.
    ///
    /// A run that gossips at this node's own address is a former one: two can't be there. Where both have the name, it goes by
    /// their [titles](NameClaim). Where neither has yet, because they could not know of each other, who started first may have it.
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
            if !has_priority || other.is_dead() {
                continue;
            }
            if other.last_heartbeat_at.is_some_and(|last_heartbeat| last_heartbeat >= ALIVE_AFTER) {
                return NameStatus::Taken;
            }
            claim = NameStatus::Unclear;
        }
        claim
    }

    /// The other runs that have this node's name.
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

    /// What this node says of itself, if it is a member.
    pub(super) fn own_member(&self) -> Option<&Member> {
        match &self.own {
            Announcement::Member(member, _) => Some(member),
            _ => None,
        }
    }

    /// When this node took its name; if it has none yet, when it does so now.
    pub(super) fn name_timestamp(&self, wall_ms: u64) -> u64 {
        self.own_claim().map_or_else(|| self.next_name_timestamp(wall_ms), |own| own.named_ms)
    }

    /// This node as a member, and when it is to take its name anew: one that had it later is out, and must not have it back.
    pub(super) fn name_renewal(&self, wall_ms: u64) -> Option<(&Member, u64)> {
        let Announcement::Member(member, named_ms) = &self.own else { return None };
        let is_later = self.peers_with_same_name().any(|(candidate, _)| candidate.named_ms > *named_ms);
        let renewed = (member, self.next_name_timestamp(wall_ms));
        (is_later && renewed.1 > *named_ms && self.name_status() == NameStatus::Free).then_some(renewed)
    }

    /// The live node that has this node's name.
    pub(super) fn name_holder(&self) -> Option<Member> {
        self.members().into_iter().find(|member| member.name == self.me.name)
    }

    /// When this node takes its name, if it does so now: later than whoever had it before. 0 where no other node is there that could
    /// know of one.
    fn next_name_timestamp(&self, wall_ms: u64) -> u64 {
        if !self.peers.iter().filter_map(live_member).any(|(_, member)| member.name != self.me.name) {
            return 0;
        }
        let before = self.peers_with_same_name().map(|(candidate, _)| candidate.named_ms).max().unwrap_or_default();
        wall_ms.max(before.saturating_add(1))
    }
}

/// A live run and what it is.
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

/// By what right a run has its name.
struct NameClaim {
    /// As [`Announcement::Member`] has it.
    named_ms: u64,
    started_ms: u64,
    gossip_address: SocketAddr,
}

impl NameClaim {
    fn new(run: &GossipId, named_ms: u64) -> Self {
        Self { named_ms, started_ms: run.started_ms, gossip_address: run.gossip_address }
    }

    /// Which of two live runs of one name is the member.
    ///
    /// Two that gossip at one address can't both be alive: the later one is. Else it is the one that took the name last, where others were
    /// there: to them the one before was out, and the later one has written in its place since. Of two that had nobody to ask, the first
    /// stays.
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
    fn update(&mut self, heartbeat: u64, announcement: Announcement, elapsed: Duration) {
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
        self.liveness = match self.liveness {
            PeerLiveness::Unconfirmed if self.last_heartbeat_at.is_some() => PeerLiveness::Live,
            PeerLiveness::Unconfirmed => PeerLiveness::Unconfirmed,
            PeerLiveness::Live if self.has_timed_out() => PeerLiveness::Dead(Duration::ZERO),
            PeerLiveness::Live => PeerLiveness::Live,
            PeerLiveness::Dead(_) if self.listened_for > READMIT_GAP_MAX => PeerLiveness::Dead(Duration::ZERO),
            PeerLiveness::Dead(progress) if has_advanced && progress + running >= READMIT_AFTER => PeerLiveness::Live,
            PeerLiveness::Dead(progress) => PeerLiveness::Dead(progress + running),
        };
    }

    /// Whether it has been silent for too long.
    fn has_timed_out(&self) -> bool {
        self.silent_for > SILENCE_MAX && self.listened_for >= LISTENED_MIN
    }

    fn is_dead(&self) -> bool {
        matches!(self.liveness, PeerLiveness::Dead(_)) || self.has_timed_out()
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

    /// Some rounds in which each of these runs counts one heartbeat.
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
        let rounds = (SILENCE_MAX.as_millis() / ROUND.as_millis()) as usize;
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
            assert!(!is_listed(&roster, "b-2"), "one heartbeat is no return");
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
        // Away again and again, it hears of the other in between.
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
        // What came late before the pause does not count as listening after it.
        for elapsed in [ROUND, ROUND, ROUND, ROUND, Duration::from_secs(3_600), ROUND, ROUND, ROUND, ROUND, ROUND] {
            roster.update([observation(&alive, 2), observation(&dead, 2)], elapsed);
            assert!(is_listed(&roster, "b-2") && is_listed(&roster, "c-3"), "news of them may be on its way");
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
            assert!(silent > SILENCE_MAX && silent <= Duration::from_millis(4_500), "{silent:?}, {late_ms} ms late");
        }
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
        assert_eq!(claim(&[(&elsewhere, announcement())], 3, 9), NameStatus::Unclear, "it may be an old memory");
        assert_eq!(claim(&[(&elsewhere, announcement())], 9, 9), NameStatus::Taken);
        assert_eq!(claim(&[(&elsewhere, announcement())], 9, 2), NameStatus::Unclear, "it may have crashed");
        assert_eq!(claim(&[(&elsewhere, announcement())], 18, 2), NameStatus::Free, "it has crashed");
        assert_eq!(claim(&[(&elsewhere, Announcement::Left)], 9, 9), NameStatus::Free);
        assert_eq!(
            claim(&[(&elsewhere, Announcement::Unknown)], 9, 9),
            NameStatus::Free,
            "it asks, too, and began later"
        );
        assert_eq!(
            claim(&[(&gossip_id("b", 1, 2), Announcement::Unknown)], 9, 9),
            NameStatus::Taken,
            "it asks, too, and began earlier"
        );
        assert_eq!(
            claim(&[(&gossip_id("b", 1, 1), announcement())], 9, 9),
            NameStatus::Free,
            "it is this node's former run"
        );
        assert_eq!(claim(&[(&gossip_id("c", 1, 2), announcement())], 9, 9), NameStatus::Free);
        assert_eq!(
            claim(&[(&me, announcement()), (&elsewhere, announcement())], 9, 9),
            NameStatus::Free,
            "it is this node's, who was first"
        );
        assert_eq!(claim(&[(&me, announcement()), (&gossip_id("b", 1, 2), announcement())], 9, 9), NameStatus::Taken);
    }

    proptest! {
        /// Whatever order news comes in and whatever was known before, the same knowledge makes the same list.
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
