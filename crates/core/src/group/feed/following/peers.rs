//! [`PeerTable`]: what the other members have last said about this node's queries. It does no I/O.

use std::{cmp::Ordering, collections::BTreeMap, sync::Arc};

use tokio::time::Instant;

use super::{CALL_TIMEOUT, FOLLOW_LEASE, FollowedQuery};
use crate::message::{ListenerRole, QueryStatus};

#[derive(Default)]
pub(super) struct PeerTable {
    /// Has only the peers that are being asked regularly.
    heard: BTreeMap<Arc<str>, PeerWord>,
    /// When another member has last said that it can't reach a member.
    unreached: BTreeMap<Arc<str>, Instant>,
    /// When the peers have last asked this node, if that was within a lease.
    askers: BTreeMap<Arc<str>, Instant>,
}

/// The outcome of the last question to a peer.
pub(super) struct PeerWord {
    pub(super) asked_at: Instant,
    /// The groups that the question has named, in the order of their names.
    pub(super) groups: Arc<[Arc<str>]>,
    /// One for each group, or none if the peer has not answered.
    pub(super) statuses: Vec<QueryStatus>,
    /// Since when it has not answered.
    pub(super) silent_since: Option<Instant>,
}

/// What the peers do for one query.
pub(super) struct Census {
    /// The peers that have the same query.
    pub(super) peers: Vec<(Arc<str>, QueryStatus)>,
    /// When the oldest of the answers was asked for. `None` unless every member has answered or failed to.
    pub(super) taken_at: Option<Instant>,
    /// Whether a member that may be running has not answered.
    pub(super) lacks_members: bool,
}

impl PeerWord {
    fn confirms(&self) -> bool {
        self.statuses.iter().any(|status| status.confirmed.is_some())
    }
}

impl PeerTable {
    pub(super) fn record(&mut self, peer: Arc<str>, mut word: PeerWord) {
        let earlier = self.heard.get(&peer).and_then(|earlier| earlier.silent_since);
        word.silent_since = word.silent_since.map(|since| earlier.unwrap_or(since));
        self.heard.insert(peer, word);
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&Arc<str>) -> bool) {
        self.heard.retain(|name, _| is_kept(name));
    }

    pub(super) fn asked_at(&self, peer: &str) -> Option<Instant> {
        Some(self.heard.get(peer)?.asked_at)
    }

    pub(super) fn confirms(&self, peer: &str) -> bool {
        self.heard.get(peer).is_some_and(PeerWord::confirms)
    }

    pub(super) fn listens(&self, peer: &str) -> bool {
        let has_role = |word: &PeerWord| word.statuses.iter().any(|status| status.role >= ListenerRole::Subscribing);
        self.heard.get(peer).is_some_and(|word| has_role(word) || word.confirms())
    }

    pub(super) fn census(&self, members: &[Arc<str>], query: &FollowedQuery, is_down: impl Fn(&str) -> bool) -> Census {
        let mut census = Census { peers: Vec::new(), taken_at: Some(Instant::now()), lacks_members: false };
        for member in members {
            let word = self.heard.get(member);
            let Some((word, place)) = word.and_then(|it| Some((it, it.groups.binary_search(query.group()).ok()?)))
            else {
                census.taken_at = None;
                continue;
            };
            census.taken_at = census.taken_at.map(|at| at.min(word.asked_at));
            census.lacks_members |= word.silent_since.is_some() && !is_down(member);
            let status = word.statuses.get(place).filter(|status| status.query == Some(query.id));
            census.peers.extend(status.map(|status| (member.clone(), *status)));
        }
        census
    }

    /// Returns the peers that have not answered this node for as long as a lease.
    pub(super) fn silent(&self) -> Vec<Arc<str>> {
        let is_silent = |word: &PeerWord| word.silent_since.is_some_and(|since| since.elapsed() >= FOLLOW_LEASE);
        self.heard.iter().filter(|(_, word)| is_silent(word)).map(|(name, _)| name.clone()).collect()
    }

    /// Compares the members that may be running but don't answer with the others, which include this node.
    pub(super) fn weigh_silent(&self, members: &[Arc<str>], is_down: impl Fn(&str) -> bool) -> Ordering {
        let is_silent = |name: &str| self.heard.get(name).is_some_and(|word| word.silent_since.is_some());
        let silent = members.iter().filter(|name| is_silent(name) && !is_down(name)).count();
        silent.cmp(&(members.len() + 1 - silent))
    }

    /// Records a peer's question, with the members that it can't reach.
    pub(super) fn note_unreached(&mut self, peer: &Arc<str>, members: &[Arc<str>]) {
        self.askers.retain(|_, at| at.elapsed() < FOLLOW_LEASE);
        self.askers.insert(peer.clone(), Instant::now());
        self.unreached.retain(|_, at| at.elapsed() < CALL_TIMEOUT);
        self.unreached.extend(members.iter().map(|member| (member.clone(), Instant::now())));
    }

    /// Returns whether another member can't reach this one, which has not asked this node anything either.
    pub(super) fn is_cut_off(&self, member: &str) -> bool {
        self.unreached.get(member).is_some_and(|at| at.elapsed() < CALL_TIMEOUT)
            && self.askers.get(member).is_none_or(|at| at.elapsed() >= FOLLOW_LEASE)
    }
}
