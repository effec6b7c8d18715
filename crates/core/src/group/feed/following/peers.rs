//! [`PeerTable`]: what the other members have last said about this node's queries. It does no I/O.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::Instant;

use super::{CALL_TIMEOUT, FOLLOW_LEASE, FollowedQuery};
use crate::message::{ListenerRole, QueryStatus};

#[derive(Default)]
pub(super) struct PeerTable {
    /// Has only the peers that are being asked regularly.
    heard: BTreeMap<Arc<str>, PeerWord>,
    /// When each peer has last asked this node, if that was within a lease, with the members that it could not reach.
    askers: BTreeMap<Arc<str>, (Instant, Vec<Arc<str>>)>,
}

/// The outcome of the last question to a peer.
pub(super) struct PeerWord {
    pub(super) asked_at: Instant,
    /// The groups that the question has named, in the order of their names.
    pub(super) groups: Arc<[Arc<str>]>,
    /// One for each group, or none if the peer has not answered.
    pub(super) statuses: Vec<QueryStatus>,
    /// The members that have its reports, if it decodes.
    pub(super) up_to_date: Arc<[Arc<str>]>,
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

    /// Returns whether a decoder is waiting for this peer, and may need to know who else has lost it.
    pub(super) fn is_behind(&self, peer: &Arc<str>) -> bool {
        self.heard.values().any(|word| word.confirms() && !word.up_to_date.contains(peer))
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

    /// Returns whether more than half of all members may be running but don't answer. `peers` are all but this node.
    pub(super) fn is_outnumbered(&self, peers: &[Arc<str>], is_down: impl Fn(&str) -> bool) -> bool {
        let is_silent = |name: &str| self.heard.get(name).is_some_and(|word| word.silent_since.is_some());
        is_majority(peers.iter().filter(|name| is_silent(name) && !is_down(name)).count(), peers)
    }

    /// Records a peer's question, with the members that it can't reach.
    pub(super) fn note_unreached(&mut self, peer: &Arc<str>, members: &[Arc<str>]) {
        self.askers.retain(|_, (at, _)| at.elapsed() < FOLLOW_LEASE);
        self.askers.insert(peer.clone(), (Instant::now(), members.to_vec()));
    }

    /// Returns whether more than half of all members have lost this one, which is therefore outnumbered.
    pub(super) fn is_cut_off(&self, member: &Arc<str>, peers: &[Arc<str>]) -> bool {
        let has_lost_it = |peer: &&Arc<str>| {
            self.askers
                .get(*peer)
                .is_some_and(|(at, unreached)| at.elapsed() < CALL_TIMEOUT && unreached.contains(member))
        };
        self.askers.get(member).is_none_or(|(at, _)| at.elapsed() >= FOLLOW_LEASE)
            && is_majority(1 + peers.iter().filter(has_lost_it).count(), peers)
    }
}

fn is_majority(count: usize, peers: &[Arc<str>]) -> bool {
    2 * count > peers.len() + 1
}
