//! Takes a node out of its cluster within the drain timeout, without losing what it holds (H3).

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::future::{join, join_all};
use larder_core::{Group, Member, MemberState, Membership, Node, behind::Records, placement::Slot};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use super::{is_listed_as_serving, leave};

/// The minimum time allowed for leaving the cluster and for closing the journal, even if the drain timeout has passed.
/// Both normally take milliseconds, while skipping them costs peers seconds.
const LAST_STEP_TIME_MIN: Duration = Duration::from_millis(100);

/// How long each step waits for a lost quorum. This is two rounds of asking the peers, so a short stall loses no entry.
const QUORUM_WAIT: Duration = Duration::from_secs(1);

/// How often a draining node checks its quorum, which expires without an event.
const QUORUM_INTERVAL: Duration = Duration::from_millis(100);

/// A node that is about to leave.
pub struct Drain<'a> {
    /// The node, whose tasks and ports must run during the drain.
    pub node: &'a Node,
    /// The membership that the node has joined.
    pub membership: &'a dyn Membership,
    /// The node's write-behind records, if it keeps any.
    pub records: Option<&'a dyn Records>,
    /// The time for all steps together.
    pub timeout: Duration,
    /// Whether the membership may ignore that the node drains. No peer then claims its slots.
    pub may_keep_slots: bool,
    /// Whether the program may go on using the groups, because the node is private to it.
    pub keeps_groups_usable: bool,
    /// Whether the caller has to close the journal within the timeout. If not, flushing may use all the time left.
    pub closes_journal: bool,
}

impl Drain<'_> {
    /// Announces the drain, flushes, hands over, closes the ports, leaves, and flushes the last writes. Returns the
    /// budget, for the caller's own last steps.
    ///
    /// `close_ports` stops accepting requests, and answers the pending ones until the deadline that it is given.
    /// `on_left` runs before the last flush, which may be cancelled.
    pub async fn run<F: Future<Output = ()>>(
        self,
        close_ports: impl FnOnce(Instant) -> F,
        on_left: impl FnOnce(),
    ) -> DrainBudget {
        let (budget, keeps_slots) = (DrainBudget::start(&self), Notify::new());
        let announcement = async {
            self.announce(&keeps_slots).await;
            pending().await
        };
        let serving = async {
            tokio::select! {
                biased;
                _ = join(self.hand_over_slots(budget, &keeps_slots), self.hand_over_feeds(budget.feeds)) => {}
                () = self.quorum_lost() => tracing::warn!("stopping without a quorum or a handoff"),
            }
            // A handoff that was cut short has not stopped the claims.
            self.node.stop_claiming();
            let has_ended_flushing = self.end_flushing_before_takeover(budget.flush / 2).await;
            let journal_time = if has_ended_flushing { budget.close_journal } else { budget.flush / 2 };
            if !self.keeps_groups_usable {
                self.node.stop_issuing_tickets();
            }
            close_ports(budget.end - budget.leave - journal_time).await;
            (has_ended_flushing, journal_time)
        };
        // An announcement blocks while the registry is unreachable, so it runs beside the other steps.
        let (has_ended_flushing, journal_time) = tokio::select! {
            biased;
            never = announcement => never,
            served = serving => served,
        };
        leave(self.membership, budget.last_step_until(journal_time)).await;
        on_left();
        if let Some(records) = self.records {
            let until = if has_ended_flushing { Instant::now() } else { self.flush_until(budget, budget.flush / 4) };
            warn_of_unflushed(self.flush(records, until).await);
        }
        budget
    }

    /// Announces the drain, and notifies `keeps_slots` if the membership has ignored it.
    async fn announce(&self, keeps_slots: &Notify) {
        if let Err(error) = self.membership.announce(MemberState::Draining).await {
            tracing::error!(%error, "failed to announce this node as draining");
        }
        // Tell the peers now instead of in the next round of gossip.
        self.membership.look().await;
        if self.may_keep_slots && is_listed_as_serving(&self.membership.members().borrow(), self.node.name()) {
            keeps_slots.notify_one();
        }
    }

    /// Flushes, and then waits until peers have taken over the slots with their entries and remaining records.
    async fn hand_over_slots(&self, budget: DrainBudget, keeps_slots: &Notify) {
        if let Some(records) = self.records {
            // Flushing continues without the write delay after this wait.
            let _in_time = timeout(budget.flush / 2, records.drain(budget.end)).await;
        }
        let handed_over = async {
            self.node.handed_over().await;
            self.node.stop_claiming();
            // Unflushed records reach a slot's new owner shortly after the slot itself.
            self.node.drain_records(self.flush_until(budget, Duration::ZERO), Instant::now() + budget.hand_over).await;
        };
        let is_late = tokio::select! {
            biased;
            in_time = timeout(budget.hand_over, handed_over) => in_time.is_err(),
            () = keeps_slots.notified() => false,
        };
        if is_late && !budget.hand_over.is_zero() {
            tracing::warn!("the other nodes did not take over all slots in time: they will reload those keys");
            if self.records.is_some() {
                tracing::warn!(
                    "write-behind groups may wait for this node: keep its data directory until `larder status` shows \
                     no problem, and raise the drain timeout"
                );
            }
        }
    }

    /// Waits until other nodes follow the change feeds that only this one has followed without a gap (T3).
    async fn hand_over_feeds(&self, within: Duration) {
        let groups = self.node.groups();
        if timeout(within, join_all(groups.iter().map(Group::hand_over_feed))).await.is_err() {
            tracing::warn!(
                "no other node took over a change feed in time, so its group may be reloaded: raise the drain timeout"
            );
        }
    }

    /// Flushes for at most `within` and then starts no more flushes, if a peer may take this node's slots over. Returns
    /// whether that is so.
    ///
    /// The peer port closes next. From then on the node hears no claim, so a flush could overwrite what a
    /// slot's new owner has flushed. That owner recovers the remaining records from their replicas (B4).
    async fn end_flushing_before_takeover(&self, within: Duration) -> bool {
        let Some(records) = self.records else { return false };
        // A joining member holds replicas too, and may start to serve at any moment.
        let is_successor = |member: &Member| {
            member.weight > 0 && member.state != MemberState::Draining && member.name != *self.node.name()
        };
        if self.membership.is_fixed() || !self.node.view().members().iter().any(is_successor) {
            return false;
        }
        // The second half of the time is for the flushes that have started.
        let start = Instant::now();
        self.flush(records, start + within / 2).await;
        warn_of_unflushed(records.drain(Instant::now()).await);
        records.release(Arc::new(Slot::all().collect()), start + within).await;
        true
    }

    /// Flushes up to `until` or the loss of the quorum, and returns the number of keys that are left.
    async fn flush(&self, records: &dyn Records, until: Instant) -> usize {
        tokio::select! {
            biased;
            left = records.drain(until) => left,
            () = self.quorum_lost() => records.drain(Instant::now()).await,
        }
    }

    /// Completes once the node has had no quorum for [`QUORUM_WAIT`]. It neither flushes nor releases slots then (Q1),
    /// so waiting for either would only use up the timeout.
    async fn quorum_lost(&self) {
        let mut confirmed_at = Instant::now();
        loop {
            if self.node.check_quorum().is_ok() {
                confirmed_at = Instant::now();
            } else if confirmed_at.elapsed() >= QUORUM_WAIT {
                return;
            }
            sleep(QUORUM_INTERVAL).await;
        }
    }

    /// Returns the flush deadline for a step that has this `share` of the budget.
    fn flush_until(&self, budget: DrainBudget, share: Duration) -> Instant {
        if self.closes_journal { Instant::now() + share } else { budget.end }
    }
}

/// How the drain timeout is divided among the steps. Unused time carries over to later steps.
#[derive(Clone, Copy)]
pub struct DrainBudget {
    /// When the timeout passes. Time not allotted below goes to in-flight requests.
    pub end: Instant,
    /// Time for flushing write-behind records: half at the start of the drain and half at the end.
    flush: Duration,
    /// Time for handing slots over to their new owners.
    hand_over: Duration,
    /// Time for handing change feeds over, alongside the slots. The default covers the six seconds that it takes at
    /// most.
    feeds: Duration,
    /// Time for leaving the cluster and finishing admin requests.
    leave: Duration,
    /// The part of the time for flushing that is left to the caller, to wait for flushes in flight.
    pub close_journal: Duration,
}

impl DrainBudget {
    fn start(drain: &Drain<'_>) -> Self {
        let part = |applies: bool, divisor: u32| if applies { drain.timeout / divisor } else { Duration::ZERO };
        // A node in a fixed list cannot announce that it is draining, so it neither hands over nor leaves.
        let (is_registered, writes_behind) = (!drain.membership.is_fixed(), drain.records.is_some());
        Self {
            end: Instant::now() + drain.timeout,
            flush: part(writes_behind, 4),
            hand_over: part(is_registered, 2),
            feeds: drain.timeout / 20 * 13,
            leave: part(is_registered, 10),
            close_journal: part(writes_behind && drain.closes_journal, 16),
        }
    }

    /// Returns the deadline of a step that must not be skipped, leaving `reserved` for later steps.
    #[must_use]
    pub fn last_step_until(self, reserved: Duration) -> Instant {
        (self.end - reserved).max(Instant::now() + LAST_STEP_TIME_MIN)
    }
}

/// Logs that a stopping node has this many dead letters, unless there are none.
pub fn warn_of_dead_letters(count: u64) {
    if count > 0 {
        tracing::error!(
            count,
            "this node stops with dead letters, which no other node has: keep its data directory, start it again, and \
             retry or drop them"
        );
    }
}

fn warn_of_unflushed(keys: usize) {
    if keys > 0 {
        tracing::warn!(keys, "not all writes reached their origins in time: the journal keeps them");
    }
}

#[cfg(test)]
mod tests {
    use larder_core::{
        GroupConfig, Members,
        peer::Condition,
        stats::Protocol,
        testing::{fake_peer::FakeNetwork, node::node_config},
    };
    use tokio::sync::watch;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// A membership whose views the test delivers itself.
    struct LaggingMembership;

    impl Membership for LaggingMembership {
        fn members(&self) -> watch::Receiver<Members> {
            watch::channel(Members::default()).1
        }
    }

    #[tokio::test(start_paused = true)]
    async fn joiner_that_is_stopped_takes_no_values_with_it_if_it_is_then_listed_as_serving() {
        let view = |state| Members::new([Member::new("a", "a"), Member { state, ..Member::new("b", "b") }]).unwrap();
        let network = FakeNetwork::with_claims();
        let [(a, group), (b, _group)] = ["a", "b"].map(|name| {
            let node = Node::new(node_config(name, network.for_new_node()), view(MemberState::Joining)).unwrap();
            network.add(name, node.service(Protocol::Grpc));
            tokio::spawn(node.clone().claim_slots());
            (node.clone(), node.open_group("g", GroupConfig::default(), None).unwrap())
        });
        for key in 0..20 {
            group.put(key.to_string(), "v".into(), None, Condition::Always, TIMEOUT).await.unwrap();
        }
        let drain = Drain {
            node: &b,
            membership: &LaggingMembership,
            records: None,
            timeout: TIMEOUT,
            may_keep_slots: false,
            keeps_groups_usable: false,
            closes_journal: false,
        };
        let close_ports = async |_| {
            network.remove("b");
            b.change_view(view(MemberState::Serving)).unwrap();
            sleep(TIMEOUT / 10).await;
        };
        drain.run(close_ports, || ()).await;
        a.change_view(Members::new([Member::new("a", "a")]).unwrap()).unwrap();
        for key in 0..20 {
            assert!(group.get(key.to_string(), TIMEOUT).await.unwrap().value.is_some(), "{key}");
        }
    }
}
