//! [`Exclusions`] takes a member out of this node's view while a quorum can't connect to it (Q4).
//!
//! Gossip and registries show that a process runs, but not that its peers can use it. A firewall, a wrong clock or an
//! expired certificate leaves it listed, and its keys down. Once it is out of the views, it is replaced like any node that
//! is cut off, so the rules of the quorum keep each slot to one owner.

mod verdict;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, future::join};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use self::verdict::LinkReports;
use super::NodeState;
use crate::{
    Excerpt, Member, MemberState, Members, Membership, Peer,
    cluster::{CallFailure, CallResult, NodeRun, QUORUM_TTL, fan_out},
    message::{LinkReport, Testimony, call},
};

/// How often the verdicts are renewed, and the excluded members asked.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest silence after which a member counts as unreachable. The failover then ends within ten seconds.
const PATIENCE_MIN: Duration = Duration::from_secs(4);

/// How much longer than the membership this node waits, so that a dead member is normally removed first.
const PATIENCE_MARGIN: Duration = Duration::from_secs(1);

/// How long a member has to answer before it counts as reachable again.
const RECOVERY_TIME: Duration = Duration::from_secs(1);

pub(crate) struct Exclusions {
    node: NodeState,
    /// The peers in the membership's list, or `None` if this node excludes nobody.
    peers: Mutex<Option<BTreeMap<NodeRun, WatchedPeer>>>,
    changed: Notify,
}

struct WatchedPeer {
    link: Arc<Peer>,
    /// When the membership began to list it, or listed it again.
    listed_at: Instant,
    /// When it last answered, or was first listed.
    answered_at: Instant,
    /// Why this node can't connect to it, and when that was last found.
    failure: Option<(String, Instant)>,
    /// When it last vouched, and the report that it sent with that.
    vouched: Option<(Instant, Option<LinkReport>)>,
    /// Whether it has asked this node to vouch, and so stops serving without a quorum.
    needs_quorum: bool,
}

impl WatchedPeer {
    fn new(link: Arc<Peer>, now: Instant) -> Self {
        Self { link, listed_at: now, answered_at: now, failure: None, vouched: None, needs_quorum: false }
    }

    fn reason(&self) -> &str {
        self.failure.as_ref().map_or("connections between it and other members fail", |(reason, _)| reason)
    }
}

fn run_of(member: &Member) -> NodeRun {
    (member.name.clone(), member.incarnation)
}

fn report_on(peers: &BTreeMap<NodeRun, WatchedPeer>) -> LinkReport {
    let runs_where = |is_chosen: fn(&WatchedPeer) -> bool| {
        peers.iter().filter(|(_, peer)| is_chosen(peer)).map(|(run, _)| run.clone()).collect()
    };
    LinkReport {
        unreachable: runs_where(|peer| peer.failure.is_some()),
        excluded: runs_where(|peer| peer.link.is_excluded()),
    }
}

impl Exclusions {
    pub(crate) fn new(state: &NodeState) -> Self {
        Self { node: state.clone(), peers: Mutex::default(), changed: Notify::new() }
    }

    /// Returns the `listed` members without the excluded ones.
    pub(crate) fn apply(&self, listed: &Members) -> Members {
        let excluded = self.report().unwrap_or_default().excluded;
        if excluded.is_empty() { listed.clone() } else { listed.without(|member| excluded.contains(&run_of(member))) }
    }

    /// Waits until a member is excluded or readmitted.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Returns the name of each excluded member, with the reason.
    pub(crate) fn reasons(&self) -> Vec<(Arc<str>, String)> {
        let peers = self.peers.lock();
        let excluded = peers.iter().flatten().filter(|(_, peer)| peer.link.is_excluded());
        excluded.map(|((name, _), peer)| (name.clone(), peer.reason().to_owned())).collect()
    }

    pub(super) fn report(&self) -> Option<LinkReport> {
        self.peers.lock().as_ref().map(report_on)
    }

    /// Notes that `member` has asked this node to vouch.
    pub(super) fn note_request(&self, member: &Member) {
        self.update(member, |peer| peer.needs_quorum = true);
    }

    /// Notes the result of asking a peer to vouch. A refusal shows that the link works too.
    pub(super) fn note_reply(&self, link: &Peer, reply: &CallResult<Testimony>) {
        if reply.as_ref().is_err_and(CallFailure::is_silence) {
            return;
        }
        link.mark_up();
        let now = Instant::now();
        self.update(link.member(), |peer| {
            peer.answered_at = now;
            peer.failure.take_if(|(_, found_at)| *found_at + RECOVERY_TIME <= now);
            if let Ok(testimony) = reply {
                peer.vouched = Some((now, testimony.links.clone()));
            }
        });
    }

    fn update(&self, member: &Member, change: impl FnOnce(&mut WatchedPeer)) {
        if let Some(peer) = self.peers.lock().as_mut().and_then(|peers| peers.get_mut(&run_of(member))) {
            change(peer);
        }
    }

    /// Keeps excluding and readmitting the members of `membership`.
    pub(crate) async fn keep(&self, membership: &dyn Membership) -> ! {
        let cluster = &self.node.cluster;
        if !cluster.needs_quorum() || membership.is_fixed() {
            pending::<!>().await;
        }
        let lists = membership.members();
        let mut lacked_quorum_at = Instant::now();
        loop {
            let now = Instant::now();
            if !cluster.has_quorum() {
                lacked_quorum_at = now;
            }
            let patience = PATIENCE_MIN.max(membership.failure_timeout() + PATIENCE_MARGIN);
            let listed = lists.borrow().clone();
            self.observe(&listed, patience, now);
            self.judge(&listed, lacked_quorum_at, patience, now);
            join(self.ask_excluded(now + REVIEW_INTERVAL), sleep_until(now + REVIEW_INTERVAL)).await;
        }
    }

    /// Finds the `listed` peers that this node can't connect to. A busy or paused node still accepts connections.
    fn observe(&self, listed: &Members, patience: Duration, now: Instant) {
        let NodeState { cluster, authority, groups, .. } = &self.node;
        // Strong groups count on the registry to end a removed member's proofs (C6, T1).
        if groups.all().iter().any(|group| group.cache().is_strong()) {
            if let Some(peers) = self.peers.lock().take() {
                peers.values().for_each(|peer| peer.link.set_excluded(false));
                self.changed.notify_one();
            }
            return;
        }
        let mut peers = self.peers.lock();
        let peers = peers.get_or_insert_default();
        for link in cluster.view().peers().filter(|link| link.member().name != *cluster.name()) {
            let peer = peers.entry(run_of(link.member())).or_insert_with(|| WatchedPeer::new(link.clone(), now));
            if !peer.link.is_excluded() {
                peer.link = link.clone();
            }
        }
        peers.retain(|run, peer| {
            let is_listed = listed.position(&run.0).is_some_and(|index| peer.link.is_link_to(&listed[index]));
            if peer.link.is_excluded() && !is_listed {
                self.changed.notify_one();
            }
            is_listed
        });
        for peer in peers.values_mut().filter(|peer| peer.answered_at + patience <= now) {
            // With its proofs alone, the member would go on granting locks.
            let would_stop = peer.needs_quorum || peer.link.is_excluded() || !authority.uses_proofs();
            if would_stop && let Some(reason) = peer.link.connect_failure() {
                peer.failure = Some((reason, now));
            }
        }
    }

    fn judge(&self, listed: &Members, lacked_quorum_at: Instant, patience: Duration, now: Instant) {
        let cluster = &self.node.cluster;
        let mut peers = self.peers.lock();
        let Some(peers) = peers.as_mut() else { return };
        let Some(me) = listed.position(cluster.name()).map(|index| run_of(&listed[index])) else { return };
        let mut reports = BTreeMap::from([(me, report_on(peers))]);
        let mut do_all_report = true;
        for (run, peer) in &*peers {
            match peer.vouched.as_ref().filter(|(at, _)| now < *at + QUORUM_TTL) {
                Some((_, Some(report))) => drop(reports.insert(run.clone(), report.clone())),
                // That peer would keep the member, and the views would differ for good.
                Some((_, None)) if !peer.link.is_excluded() => do_all_report = false,
                _ => {}
            }
        }
        let reports = LinkReports { reports, member_count: listed.len(), min_members: cluster.min_members() };
        let mut excluded: BTreeSet<_> = report_on(peers).excluded.into_iter().collect();
        for member in listed.iter() {
            let run = run_of(member);
            let Some(peer) = peers.get_mut(&run) else { continue };
            // When an outage of all links ends, the first nodes to meet must give the others time to return. A member
            // that is listed again needs that time too, because its first reports still describe its outage.
            let has_had_time = lacked_quorum_at.max(peer.listed_at) + patience <= now;
            // A draining member closes its port before it leaves.
            let may_exclude = has_had_time && member.state != MemberState::Draining;
            let is_unusable =
                reports.stays_excluded(&run, &excluded) || (may_exclude && reports.is_cut_off(&run, &excluded));
            let is_excluded = do_all_report && is_unusable;
            if is_excluded == peer.link.is_excluded() {
                continue;
            }
            peer.link.set_excluded(is_excluded);
            self.changed.notify_one();
            let name = Excerpt(&member.name);
            if is_excluded {
                tracing::warn!(member = %name, reason = %Excerpt(peer.reason()), "excluding a member until it can be reached");
                excluded.insert(run);
            } else {
                tracing::info!(member = %name, "readmitting a member that can be reached again");
                excluded.remove(&run);
            }
        }
    }

    /// The quorum asks only the members of the view.
    async fn ask_excluded(&self, deadline: Instant) {
        let links: Vec<_> = {
            let peers = self.peers.lock();
            peers
                .iter()
                .flatten()
                .filter(|(_, peer)| peer.link.is_excluded())
                .map(|(_, peer)| peer.link.clone())
                .collect()
        };
        let ask = |link: Arc<Peer>| async move {
            let call = call::vouch(Duration::ZERO, None);
            self.note_reply(&link, &self.node.cluster.ask_over(&link, call, deadline - Instant::now()).await);
        };
        fan_out(links, ask).collect::<()>().await;
    }
}
