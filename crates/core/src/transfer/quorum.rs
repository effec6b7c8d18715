//! [`Quorum`] keeps each slot to one writer in any network partition, if `min_members` is more than half of the nodes.
//!
//! A node serves only while enough peers vouch for it (Q1), and takes a slot without a release only if enough peers
//! consent (Q2). After a time without a quorum, the node first forfeits the slots that were taken meanwhile (Q3). These
//! rules replace the check after a pause (A1), and leave reconciliation nothing to repair (W5).

use std::{collections::BTreeSet, future::ready, sync::Arc, time::Duration};

use futures_util::{
    Stream, StreamExt,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{Exclusions, NodeState, log_positions::LogPositions};
use crate::{
    Error, ErrorKind, Moment,
    cluster::{LastVouch, NodeRun, QUORUM_TTL, fan_out},
    message::{Consent, Coverage, LogPosition, Testimony, call},
    ownership::CLAIM_WAIT,
    placement::{Slot, SlotSet},
    support::{Rule, is_enabled},
};

/// How often a node renews its confirmation. One round may time out without a lapse.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the peers have to vouch.
const VOUCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The shortest time between the rounds of a node that isn't confirmed, as when it has just started.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Quorum {
    node: NodeState,
    exclusions: Arc<Exclusions>,
    /// When the last confirmation ends. It outlives [`Self::keep`], since the time between two calls is a lapse too.
    expiry: Mutex<Option<Moment>>,
    positions: Mutex<LogPositions>,
}

impl Quorum {
    pub(crate) fn new(state: &NodeState, exclusions: Arc<Exclusions>) -> Self {
        Self { node: state.clone(), exclusions, expiry: Mutex::default(), positions: Mutex::default() }
    }

    /// Keeps this node confirmed whenever its peers allow.
    pub(super) async fn keep(self: Arc<Self>) {
        let NodeState { cluster, ownership, .. } = &self.node;
        // Since when this node has been asking without a quorum.
        let mut trying_since = None;
        let mut members_when_confirmed: Option<usize> = None;
        // Whether this node has fetched the marks that it may have missed in its present lapse.
        let mut has_marks = false;
        loop {
            if is_enabled(Rule::V2Limit) {
                // After a jump of the clock, this node acknowledges nothing until its peers have seen the new time.
                cluster.identity().renew_clock_limit(QUORUM_TTL, || cluster.end_quorum());
            }
            let start = Instant::now();
            let sent = cluster.now();
            let expiry = *self.expiry.lock();
            if cluster.has_quorum() {
                trying_since = None;
            } else if trying_since.is_none() {
                trying_since = Some(start);
            }
            let lapse = expiry.map_or(Duration::ZERO, |expiry| sent.since(expiry));
            let member_count = cluster.view().members().len();
            let mut round = VouchRound {
                pending: Box::pin(self.ask_to_vouch(lapse + VOUCH_TIMEOUT, start + VOUCH_TIMEOUT)),
                replies: Vec::new(),
                needed: cluster.min_members() - 1,
            };
            // Before its first confirmation, a node has claimed nothing.
            let has_lapsed = || expiry.is_some_and(|expiry| expiry <= cluster.now());
            let is_vouched_for = round.wait_for_quorum().await;
            if is_vouched_for && has_lapsed() && !round.quorum_remembers_lapse() {
                // A slower peer may be able to answer for a restarted one, or know of a takeover that its log lacks.
                round.wait_for_all(start + RENEWAL_INTERVAL).await;
            }
            if !is_vouched_for {
                has_marks = false;
            } else if has_lapsed() && !has_marks {
                has_marks = self.fetch_missed_marks(&round.replies).await;
            }
            // After a pause, a reply may have been read too late to cover the lapse.
            let is_in_time = start.elapsed() <= VOUCH_TIMEOUT;
            let is_confirmed = is_vouched_for && is_in_time && (has_marks || !has_lapsed());
            if is_confirmed {
                if has_lapsed() {
                    cluster.contact().count_doubt();
                    if !round.slots_taken().is_disjoint(&ownership.unclaimed()) {
                        cluster.note_replaced();
                    }
                    self.forfeit(round.slots_at_risk()).await;
                }
                if cluster.confirm_quorum(sent) {
                    ownership.signals.notify_all();
                }
                *self.expiry.lock() = Some(sent + QUORUM_TTL);
                members_when_confirmed = Some(member_count);
                trying_since = None;
                has_marks = false;
            }
            let rules_out_rival_quorum = members_when_confirmed.is_some_and(|earlier_count| {
                let in_touch = round.replies.len() + 1;
                let out_of_touch = earlier_count.max(member_count).saturating_sub(in_touch);
                out_of_touch < cluster.min_members()
            });
            // The end of the confirmation would be too late a time for K3, because a node that is cut off from a quorum
            // removes members that are still running.
            if is_confirmed || (rules_out_rival_quorum && !has_lapsed()) {
                cluster.note_in_touch(sent);
            }
            // A joiner's first round may come before its peers list it, and a silent member can make that last a second.
            let is_first_round = expiry.is_none() && trying_since == Some(start);
            let is_isolated = !is_first_round && trying_since.is_some_and(|since| since.elapsed() >= VOUCH_TIMEOUT);
            self.report_isolation(is_isolated);

            let interval = if is_confirmed { RENEWAL_INTERVAL } else { RETRY_INTERVAL };
            if is_confirmed {
                round.wait_for_all(start + interval).await;
                let now = cluster.now();
                let is_still_confirmed = now < sent + QUORUM_TTL;
                if is_still_confirmed {
                    self.positions.lock().update(round.replies, &cluster.view(), cluster.min_members(), now);
                }
            }
            sleep_until(start + interval).await;
        }
    }

    /// Records whether requests should fail instead of waiting for a quorum. A change is logged, and wakes them.
    fn report_isolation(&self, is_isolated: bool) {
        let NodeState { cluster, ownership, .. } = &self.node;
        let has_changed = cluster.set_isolated(is_isolated);
        if !has_changed {
            return;
        }
        match cluster.check_quorum() {
            Ok(()) => tracing::info!("this node reaches enough members to serve"),
            Err(error) => tracing::warn!("{}", error.message()),
        }
        ownership.signals.notify_all();
    }

    /// Returns the testimonies of the peers that vouch, as they arrive. All are asked at once, because no silent minority
    /// may hold up a quorum.
    fn ask_to_vouch(&self, within: Duration, deadline: Instant) -> impl Stream<Item = (Arc<str>, Testimony)> {
        let ask = |peer: Arc<str>| async move {
            let call = call::vouch(within, self.positions.lock().of(&peer));
            let link = self.node.cluster.link_to(&peer)?;
            let reply = self.node.cluster.ask_over(&link, call, deadline - Instant::now()).await;
            self.exclusions.note_reply(&link, &reply);
            Some((peer, reply.ok()?))
        };
        self.peers().into_iter().map(ask).collect::<FuturesUnordered<_>>().filter_map(ready)
    }

    /// Exchanges the invalidation marks with the peers that have vouched, and returns whether that succeeded. A quorum
    /// may have acknowledged invalidations while it did not list this node, and one of these peers was part of it (T2).
    async fn fetch_missed_marks(&self, replies: &[(Arc<str>, Testimony)]) -> bool {
        let groups = if is_enabled(Rule::T2Lapse) { self.node.groups.all() } else { Vec::new() };
        let pairs = groups.iter().flat_map(|group| replies.iter().map(move |(peer, _)| (group, peer)));
        fan_out(pairs, |(group, peer)| group.parts().marks.exchange_with(peer)).all(ready).await
    }

    /// Drops all that this node has of `slots`, as a restart would, and claims its own among them again.
    ///
    /// The values of a group with copies become a copy, which is restored if it is still the latest (K3).
    async fn forfeit(&self, slots: SlotSet) {
        let NodeState { cluster, ownership, locks, groups, write_behind, .. } = &self.node;
        if slots.is_empty() {
            return;
        }
        let held = slots.intersection(&ownership.unclaimed()).len();
        if held > 0 {
            tracing::warn!(
                slots = held,
                "peers may have replaced this node: dropping its entries and locks of those slots"
            );
        }
        {
            let _view_stays = cluster.begin_view_change();
            let view = cluster.view();
            let term = cluster.next_version();
            let stand_in = |slot: Slot| view.stand_in(slot, &[]).map(|member| member.name.clone());
            ownership.claims().forfeit(&slots, stand_in, term, cluster.now());
            write_behind.forfeit_records(&slots, term);
            locks.forfeit_locks(&slots);
        }
        groups.drop_slots(slots.clone()).await;
        ownership.claims().mark_purged(&slots);
    }

    /// Returns those of `slots` that this node may take without a release. It must have been claiming them since before
    /// this call, which makes it object to any other node's takeover.
    pub(super) async fn ask_for_consent(&self, slots: &SlotSet) -> SlotSet {
        let NodeState { cluster, ownership, groups, .. } = &self.node;
        if !cluster.needs_quorum() || slots.is_empty() {
            return slots.clone();
        }
        if !cluster.has_quorum() {
            return SlotSet::default();
        }
        // The previous owner must have lapsed before this round began, and its leases must be over when it ends.
        let within = QUORUM_TTL + groups.hot_lease().max(CLAIM_WAIT);
        let deadline = Instant::now() + CLAIM_WAIT;
        let own_run = (cluster.name().clone(), cluster.identity().incarnation());
        let own = self.consent(&own_run, slots.clone(), SlotSet::default(), within);
        let ask = |peer: Arc<str>| async move {
            let reply = cluster.ask(&peer, call::ask_consent(slots.clone(), within), CLAIM_WAIT).await;
            (Instant::now() <= deadline).then_some((peer, reply.ok()?))
        };
        let (own, replies) = join(own, join_all(self.peers().into_iter().map(ask))).await;
        let mut tally = Tally::default();
        tally.add(cluster.name().clone(), own);
        for (peer, consent) in replies.into_iter().flatten() {
            tally.add(peer, consent);
        }
        if !tally.rules_out_other_owners(cluster.min_members()) {
            let silent: Vec<_> = tally.vouched_for.difference(&tally.replied).map(|(name, _)| name).collect();
            tracing::debug!(?silent, tally.complete_consents, "a takeover waits until no silent node can be serving");
            return SlotSet::default();
        }
        let mut free = slots.difference(&tally.in_use);
        if tally.complete_consents < cluster.min_members() {
            free = free.intersection(&self.claimed_from_dead(&tally));
        }
        // The previous owner may have granted locks for long after the claim began.
        ownership.slots().restart_quiet(&free, cluster.now());
        free
    }

    /// Returns the slots for which an unsaved consent counts. A restart would deny such a consent, so no node that may
    /// have served the slots must be left to ask (Q3).
    fn claimed_from_dead(&self, tally: &Tally) -> SlotSet {
        let NodeState { cluster, ownership, .. } = &self.node;
        let is_gone = |name: &str| cluster.link_to(name).is_some_and(|peer| peer.refuses_connections());
        let has_replied = |name: &Arc<str>| tally.replied.iter().any(|(replier, _)| replier == name);
        // The dead node may itself have been claiming the slots from a silent one.
        let mut others = self.peers().into_iter().chain(cluster.runs().silent_departures());
        if !others.all(|name| has_replied(&name) || is_gone(&name)) {
            return SlotSet::default();
        }
        ownership.claims().claimed_from(is_gone)
    }

    /// Answers [`ControlCall::Vouch`](crate::message::ControlCall::Vouch).
    pub(crate) fn handle_vouch(
        &self,
        (from, incarnation): NodeRun,
        within: Duration,
        after: Option<LogPosition>,
    ) -> Result<Testimony, Error> {
        let cluster = &self.node.cluster;
        let view = self.node.cluster.view();
        let Some(index) = view.members().position_of_run(&from, incarnation) else {
            return Err(Error::new(ErrorKind::NoAuthority, "the sender is not in this node's member list"));
        };
        self.exclusions.note_request(&view.members()[index]);
        let vouch = LastVouch { at: cluster.now(), reading: cluster.identity().reading() };
        let testimony = cluster.voter().vouch((from, incarnation), within, after, vouch);
        Ok(Testimony { links: self.exclusions.report(), absent: self.positions.lock().absent(), ..testimony })
    }

    /// Answers [`ControlCall::AskConsent`](crate::message::ControlCall::AskConsent).
    pub(crate) async fn handle_takeover(&self, claimer: &NodeRun, slots: &SlotSet, within: Duration) -> Consent {
        let in_use = self.node.ownership.claims().renounce_unless_in_use(slots, self.node.cluster.now());
        self.consent(claimer, slots.difference(&in_use), in_use, within).await
    }

    /// Consents at once, and returns the reply when the consent is logged.
    fn consent(
        &self,
        claimer: &NodeRun,
        free: SlotSet,
        in_use: SlotSet,
        within: Duration,
    ) -> impl Future<Output = Consent> {
        let cluster = &self.node.cluster;
        // That time has passed, unless timestamps are ahead of the clocks. The reply carries it to the claimer.
        if let Some(limit) = cluster.voter().limit_of_lapsed_clocks(within, cluster.now()) {
            cluster.identity().start_above(limit);
        }
        cluster.note_taker(claimer.clone(), free.clone());
        let consent = cluster.voter().consent(claimer, free, within, cluster.now());
        async move { Consent { incarnation: cluster.identity().incarnation(), in_use, ..consent.await } }
    }

    /// Leaves out another process with this node's name.
    fn peers(&self) -> Vec<Arc<str>> {
        self.node.cluster.view().peer_names().into_iter().filter(|name| name != self.node.cluster.name()).collect()
    }
}

/// One request to all peers to vouch.
struct VouchRound<S> {
    pending: S,
    replies: Vec<(Arc<str>, Testimony)>,
    /// How many peers make a quorum with this node.
    needed: usize,
}

impl<S: Stream<Item = (Arc<str>, Testimony)> + Unpin> VouchRound<S> {
    /// Returns whether enough peers vouch.
    async fn wait_for_quorum(&mut self) -> bool {
        while self.replies.len() < self.needed {
            let Some(reply) = self.pending.next().await else { return false };
            self.replies.push(reply);
        }
        true
    }

    async fn wait_for_all(&mut self, deadline: Instant) {
        while let Ok(Some(reply)) = timeout_at(deadline, self.pending.next()).await {
            self.replies.push(reply);
        }
    }

    /// Returns whether enough peers have answered for the whole lapse from memory, without their logs.
    fn quorum_remembers_lapse(&self) -> bool {
        self.count(|coverage| coverage == Coverage::Memory) >= self.needed
    }

    fn count(&self, is_counted: impl Fn(Coverage) -> bool) -> usize {
        self.replies.iter().filter(|(_, testimony)| is_counted(testimony.coverage)).count()
    }

    /// Returns the slots that may have been taken during the lapse. A takeover needed the consent of a node in every
    /// quorum, so it takes a quorum that knows all its consents to rule one out.
    fn slots_at_risk(&self) -> SlotSet {
        if self.count(|coverage| coverage != Coverage::Partial) < self.needed {
            return Slot::all().collect();
        }
        self.slots_taken()
    }

    /// Returns the slots for whose takeover a peer is known to have consented.
    fn slots_taken(&self) -> SlotSet {
        SlotSet::union_of(self.replies.iter().map(|(_, testimony)| &testimony.consented))
    }
}

/// The replies to a request for consent.
#[derive(Default)]
struct Tally {
    replied: BTreeSet<NodeRun>,
    /// The nodes that may be confirmed.
    vouched_for: BTreeSet<NodeRun>,
    /// How many nodes have told all that they vouched for.
    complete_consents: usize,
    /// How many more have done so, but can't save their consent.
    unsaved: usize,
    in_use: SlotSet,
}

impl Tally {
    fn add(&mut self, name: Arc<str>, consent: Consent) {
        self.replied.insert((name, consent.incarnation));
        self.vouched_for.extend(consent.vouched_for);
        if consent.is_complete {
            self.complete_consents += 1;
        } else if consent.is_unsaved {
            self.unsaved += 1;
        }
        self.in_use.insert_all(&consent.in_use);
    }

    /// Returns whether every node that may be confirmed has replied.
    fn rules_out_other_owners(&self, min_members: usize) -> bool {
        self.complete_consents + self.unsaved >= min_members && self.vouched_for.is_subset(&self.replied)
    }
}
