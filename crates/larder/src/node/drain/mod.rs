//! Takes a node out of its cluster within the drain timeout, without losing what it holds (H3).

mod overtime;
mod quorum_guard;
#[cfg(test)]
mod tests;

use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    FutureExt,
    future::{join, join_all, select},
};
use larder_core::{
    ErrorKind, Group, Member, MemberState, Membership, Node, View, behind::Records, group::Consistency,
    internal::StoppingNode, placement::Slot,
};
use tokio::{
    sync::SetOnce,
    time::{Instant, sleep, sleep_until, timeout_at},
};

pub use self::overtime::COPY_OVERTIME_MAX;
use self::{
    overtime::{stay_for_copies, warn_of_missing_copies},
    quorum_guard::{ClusterOutlook, QuorumGuard},
};
use super::shutdown::leave;

/// The minimum time allowed for leaving the cluster and for closing the journal, even if the drain timeout has passed.
/// Both normally take milliseconds, while skipping them costs peers seconds.
pub(super) const LAST_STEP_TIME_MIN: Duration = Duration::from_millis(100);

/// How long a node stays that is stopped while it joins. Peers may yet see it as serving, and then have to claim their
/// slots back from it. Peers that never list it would wait for it with their invalidations (T2). Announcements normally
/// arrive within milliseconds.
const JOINER_STAY: Duration = Duration::from_millis(500);

/// How long a node stays for its pending invalidations. A member that is neither back nor removed by then is in a static
/// list, and may be away for hours.
const INVALIDATIONS_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long a member may take to show that it is alive. It is asked again, so this only bounds how late its removal is
/// noticed.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause before the members are asked again.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// A node that is about to leave.
pub(super) struct Drain<'a> {
    /// The node, whose tasks and ports must run during the drain.
    pub(super) node: &'a Node,
    /// The membership that the node has joined.
    pub(super) membership: &'a dyn Membership,
    /// The node's write-behind records, if it keeps any.
    pub(super) records: Option<&'a dyn Records>,
    /// The time for all steps together.
    pub(super) timeout: Duration,
    /// How much longer the node may stay while peers copy its values. Zero if the user has set the timeout.
    pub(super) copy_overtime: Duration,
    /// Whether the membership may ignore that the node drains. No peer then claims its slots.
    pub(super) may_keep_slots: bool,
    /// Whether the program may go on using the groups, because the node is private to it.
    pub(super) keeps_groups_usable: bool,
    /// The groups whose values and pending invalidations the caller saves afterwards.
    pub(super) saved_groups: Vec<Group>,
    /// Whether the caller has to close the journal within the timeout. If not, flushing may use all the time left.
    pub(super) closes_journal: bool,
}

impl Drain<'_> {
    /// Waits until the quorum can spare the node, announces the drain, hands over, closes the ports, leaves, and flushes
    /// the writes that are left. Returns the budget, for the caller's own last steps.
    ///
    /// `close_ports` stops accepting requests, and answers the pending ones until the deadline that it is given.
    /// `on_left` runs before the last flush, which may be cancelled.
    pub(super) async fn run<F: Future<Output = ()>>(
        self,
        close_ports: impl FnOnce(Instant) -> F,
        on_left: impl FnOnce(),
    ) -> DrainBudget {
        let (budget, stopping) = (DrainBudget::start(&self), StoppingNode::new(self.node));
        let first_view = self.node.view();
        let (guard, keeps_slots) = (QuorumGuard::new(&self, &stopping, budget.announce_by), SetOnce::new());
        guard.while_useful(budget.hand_over_by, self.prepare(budget, &guard, &stopping)).await;

        // The announcement changes both of these.
        let is_new = self.is_joining() || stopping.is_warming_up();
        let announcement = async {
            self.announce(&stopping, &keeps_slots).await;
            pending().await
        };
        let serving = async {
            let handoff = async {
                let slots = self.hand_over_slots(budget, &guard, &stopping, &keeps_slots, is_new);
                join(slots, self.hand_over_feeds(budget)).await;
                // The others may lose their quorum, but this node still has to leave in good order.
                let _in_time = timeout_at(budget.flush_by, guard.wait_until_spared()).await;
                stopping.retire_as_backup().await;
            };
            guard.while_useful(budget.hand_over_by, handoff).await;
            // A handoff that was cut short has not stopped the claims.
            self.node.stop_claiming();
            let has_ended_flushing = self.end_flushing_before_takeover(budget, &guard).await;
            let journal_time = if has_ended_flushing { budget.close_journal } else { budget.flush };
            let budget = self.wait_for_late_copies(budget, &guard, &stopping, &keeps_slots, &first_view).await;
            let budget = self.finish_moves(budget, &guard, &stopping).await;
            self.deliver_invalidations(budget, &guard).await;
            if !self.keeps_groups_usable {
                self.node.stop_issuing_tickets();
            }
            let earliest = (Instant::now() + budget.requests).min(budget.end);
            // Without any overtime, one slow request would leave no time to save the values.
            let saves_values =
                !self.saved_groups.is_empty() && !self.membership.is_fixed() && stopping.slots_left() > 0;
            let is_pressed = saves_values && budget.overtime.is_zero();
            let until = if is_pressed { budget.announce_by } else { budget.end - budget.leave - journal_time };
            close_ports(until.max(earliest)).await;
            (budget, has_ended_flushing, journal_time)
        };
        // An announcement blocks while the registry is unreachable, so it runs beside the other steps.
        let (budget, has_ended_flushing, journal_time) = tokio::select! {
            biased;
            never = announcement => never,
            served = serving => served,
        };
        self.hand_over_invalidations(budget.last_step_until(journal_time + budget.leave / 2), &stopping).await;
        self.report_slots_and_values(&stopping);
        leave(self.membership, budget.last_step_until(journal_time)).await;
        on_left();
        if let Some(records) = self.records.filter(|_| !has_ended_flushing) {
            let mut until = budget.end - budget.close_journal;
            if self.closes_journal && !self.membership.is_fixed() {
                // This node hears no more claims, so a long flush could overwrite the writes of its replacement.
                until = until.min(Instant::now() + budget.flush / 2);
            }
            flush(records, until, &guard).await;
        }
        report_unflushed(stopping.pending_writes());
        budget
    }

    /// Serves on while the quorum needs this node. Then flushes, if no other node will take the unflushed writes over.
    async fn prepare(&self, budget: DrainBudget, guard: &QuorumGuard<'_>, stopping: &StoppingNode<'_>) {
        guard.wait_for_replacement(budget.announce_by).await;
        let _in_time = timeout_at(budget.announce_by, self.wait_for_live_successors()).await;
        let Some(records) = self.records else { return };
        let is_fixed = self.membership.is_fixed();
        if is_fixed || guard.outlook().await == ClusterOutlook::Stops {
            let flushed = async {
                if !is_fixed {
                    // Members that began to drain a moment ago are handing their writes to this node. It can recover
                    // and flush them only until it announces its own drain, so it takes no more.
                    self.node.stop_claiming();
                    stopping.wait_until_recovered().await;
                }
                records.drain(budget.end).await
            };
            // Flushing continues without the write delay after this wait.
            let soon = Instant::now() + budget.flush;
            let _in_time = timeout_at(if is_fixed { soon } else { soon.max(budget.announce_by) }, flushed).await;
        }
    }

    /// Waits until all members answer, if this node has strong values that can't be loaded again (H3). Otherwise:
    ///
    /// 1. A member crashes, and stays listed until its lease ends.
    /// 2. This node announces its drain, which gives slots to that member. It gets no more proofs for them.
    /// 3. Its last proof expires before the next owner claims the slots, so that owner must not trust their values (C6).
    async fn wait_for_live_successors(&self) {
        let needs_proof = |group: &Group| group.config().consistency == Consistency::Strong && !group.has_origin();
        while self.node.groups().iter().any(needs_proof) && !self.node.probe_peers(Instant::now() + PROBE_TIMEOUT).await
        {
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Announces the drain, and sets `keeps_slots` if the membership has ignored it.
    async fn announce(&self, stopping: &StoppingNode<'_>, keeps_slots: &SetOnce<()>) {
        if !self.membership.is_fixed() {
            stopping.prepare_to_announce();
        }
        match self.membership.announce(MemberState::Draining).await {
            Ok(()) => {}
            // The peers also claim the slots of a member that has left the list, and this node answers them.
            Err(error) if error.kind() == ErrorKind::Overloaded => {
                tracing::warn!(%error, "the drain can't be announced, so this node leaves first and then hands over");
                stopping.prepare_to_leave_first().await;
                self.membership.leave().await;
            }
            Err(error) => tracing::error!(%error, "failed to announce this node as draining"),
        }
        // Tell the peers now instead of in the next round of gossip.
        self.membership.look().await;
        if self.may_keep_slots && self.membership.members().borrow().lists_as_serving(self.node.name()) {
            let _is_first = keeps_slots.set(());
        }
    }

    /// Waits until peers have taken over the slots with their entries and unflushed writes.
    ///
    /// It starts no flush early, because a new owner gets a slot's records only once its flushes have ended.
    async fn hand_over_slots(
        &self,
        budget: DrainBudget,
        guard: &QuorumGuard<'_>,
        stopping: &StoppingNode<'_>,
        keeps_slots: &SetOnce<()>,
        is_new: bool,
    ) {
        if self.membership.is_fixed() {
            return;
        }
        let handed_over = async {
            if is_new && self.has_successor() {
                sleep_until((Instant::now() + JOINER_STAY).min(budget.announce_by)).await;
            }
            self.node.handed_over().await;
            // The handoff also ends if the view lists no successor, as during a cut.
            while guard.may_get_successor().await {
                self.node.handed_over().await;
            }
            self.node.stop_claiming();
            // Unflushed records reach a slot's new owner shortly after the slot itself.
            self.node.drain_records(Instant::now(), budget.end).await;
            let is_late = timeout_at(budget.flush_by, stopping.wait_for_copies()).await.is_err();
            if is_late && self.copy_overtime.is_zero() {
                warn_of_missing_copies();
            }
        };
        tokio::select! {
            biased;
            () = handed_over => {}
            () = keeps_slots.wait() => {}
            never = self.save_writes_from_late_handoff(budget, stopping) => never,
        }
    }

    /// Keeps a handoff that runs out of time from stranding unflushed writes. Never completes.
    async fn save_writes_from_late_handoff(&self, budget: DrainBudget, stopping: &StoppingNode<'_>) {
        if let Some(records) = self.records {
            let now = Instant::now();
            sleep_until(now + budget.flush_by.saturating_duration_since(now) / 2).await;
            // This starts flushes only in the slots that nobody has claimed.
            let keys = records.drain(budget.flush_by).await;
            sleep_until(budget.flush_by).await;
            stopping.abandon_flushes();
            tracing::warn!(
                keys,
                "the handoff is running out of time, so it no longer waits for flushes, and write-behind groups may \
                 wait for this node: keep its data directory until `larder status` shows no problem, and raise the \
                 drain timeout"
            );
        }
        pending::<()>().await;
    }

    /// Waits until other nodes follow the change feeds that only this one has followed without a gap (T3).
    async fn hand_over_feeds(&self, budget: DrainBudget) {
        let (groups, until) = (self.node.groups(), (Instant::now() + budget.feeds).min(budget.flush_by));
        if timeout_at(until, join_all(groups.iter().map(|group| group.feed().hand_over()))).await.is_err() {
            tracing::warn!(
                "no other node took over a change feed in time, so its group may be reloaded: raise the drain timeout"
            );
        }
    }

    /// Serves on while invalidations are pending, because a node that is cut off can't hand them over (T5). That is worth
    /// waiting for a lost quorum, but not if the nodes with the old values are stopping too.
    async fn deliver_invalidations(&self, budget: DrainBudget, guard: &QuorumGuard<'_>) {
        let until = (Instant::now() + budget.feeds.min(INVALIDATIONS_WAIT_MAX)).min(budget.flush_by);
        let delivered = async {
            for group in self.node.groups() {
                group.courier().wait_until_delivered(until).await;
            }
        };
        tokio::select! {
            biased;
            () = delivered => {}
            () = guard.wait_until_cluster_stops() => {}
        }
    }

    /// Leaves the invalidations that are still pending to a peer, and logs those that none takes (T5).
    async fn hand_over_invalidations(&self, until: Instant, stopping: &StoppingNode<'_>) {
        // Those of the last requests may need only a moment.
        let soon = Instant::now() + LAST_STEP_TIME_MIN;
        for group in self.node.groups() {
            group.courier().wait_until_delivered(soon).await;
        }
        let until = until.max(Instant::now() + LAST_STEP_TIME_MIN);
        let mut left = stopping.hand_over_invalidations(until).await;
        left.retain(|(group, _)| self.saved_groups.iter().all(|saved| saved.name() != group.name()));
        for (group, count) in left {
            tracing::error!(
                group = %group.name(),
                count,
                "this node stops with invalidations that have not reached every node, and no peer has taken them \
                 over: send them again, or invalidate the whole group"
            );
        }
    }

    /// Flushes a last time and then starts no more flushes, if a peer may take this node's slots over. Returns whether
    /// that is so. Otherwise flushing goes on without the write delay.
    ///
    /// The peer port closes next. From then on the node hears no claim, so a flush could overwrite what a
    /// slot's new owner has flushed. That owner recovers the remaining records from their replicas (B4).
    async fn end_flushing_before_takeover(&self, budget: DrainBudget, guard: &QuorumGuard<'_>) -> bool {
        let Some(records) = self.records else { return false };
        if !self.has_successor() {
            let _runs_on = records.drain(budget.end).now_or_never();
            return false;
        }
        flush(records, (Instant::now() + budget.flush).min(budget.flush_by), guard).await;
        records.release(Arc::new(Slot::all().collect()), budget.flush_by).await;
        true
    }

    /// Stays while peers need this node's copies. Returns a budget that leaves the later steps their time.
    ///
    /// It follows the last flush, so that no write waits for it. It also outlasts a brief loss of the quorum, which
    /// ends the handoff, and waits for an announcement that such a loss has delayed.
    async fn wait_for_late_copies(
        &self,
        budget: DrainBudget,
        guard: &QuorumGuard<'_>,
        stopping: &StoppingNode<'_>,
        keeps_slots: &SetOnce<()>,
        first_view: &View,
    ) -> DrainBudget {
        if self.membership.is_fixed() {
            return budget;
        }
        let started_at = Instant::now();
        let stays_unannounced = async {
            // Members that all fail to announce their drains would each take the others for successors.
            select(pin!(keeps_slots.wait()), pin!(guard.wait_until_cluster_stops())).await;
            if !self.node.view().members().lists_as_serving(self.node.name()) {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = stay_for_copies(stopping, first_view, budget.flush_by + self.copy_overtime) => {}
            () = stays_unannounced => {}
        }
        budget.extended(started_at.elapsed())
    }

    /// Stays until the values that began to move just before the whole cluster stopped are on one node, which saves
    /// them. A move that has lost its source does not end without a quorum.
    async fn finish_moves(
        &self,
        budget: DrainBudget,
        guard: &QuorumGuard<'_>,
        stopping: &StoppingNode<'_>,
    ) -> DrainBudget {
        if self.saved_groups.is_empty() {
            return budget;
        }
        let started_at = Instant::now();
        let moved = async {
            while stopping.are_values_moving().await {
                sleep(PROBE_INTERVAL).await;
            }
        };
        let is_stuck = async {
            sleep_until(budget.announce_by).await;
            guard.quorum_lost().await;
        };
        let _in_time = timeout_at(budget.flush_by + budget.overtime, select(pin!(moved), pin!(is_stuck))).await;
        budget.extended(started_at.elapsed())
    }

    fn is_joining(&self) -> bool {
        let is_me = |member: &Member| member.name == *self.node.name() && member.state == MemberState::Joining;
        self.node.view().members().iter().any(is_me)
    }

    /// Returns whether another member may take this node's slots.
    fn has_successor(&self) -> bool {
        !self.membership.is_fixed() && self.node.view().members().has_successor(self.node.name())
    }

    /// Logs the slots and values that the handoff has not moved.
    fn report_slots_and_values(&self, stopping: &StoppingNode<'_>) {
        let slots = stopping.slots_left();
        let values = stopping.irreplaceable_values_left(&self.saved_groups);
        let is_cut_off = !self.membership.is_fixed() && self.node.check_quorum().is_err();
        if slots > 0 && (self.has_successor() || is_cut_off) {
            if self.saved_groups.is_empty() || self.has_successor() && !is_cut_off {
                tracing::error!(
                    slots,
                    "this node stops with slots that no other node has taken over: their entries are dropped, and \
                     their locks will be delayed"
                );
            } else {
                tracing::info!(slots, "no quorum is left to take this node's slots over, so it saves their values");
            }
        }
        // The values of a standalone node are not expected to outlive it.
        if values > 0 && !(self.membership.is_fixed() && self.node.view().members().len() == 1) {
            tracing::error!(
                values,
                "this node stops with values that have no origin: those that no other node has received are lost, \
                 which a data directory would prevent"
            );
        }
    }
}

/// Flushes up to `until` or the loss of the quorum, and starts no flush afterwards.
async fn flush(records: &dyn Records, until: Instant, guard: &QuorumGuard<'_>) {
    tokio::select! {
        biased;
        _ = records.drain(until) => {}
        () = guard.quorum_lost() => {}
    }
    records.drain(Instant::now()).await;
}

/// How the drain timeout is divided among the steps. Unused time carries over to later steps.
#[derive(Clone, Copy)]
pub struct DrainBudget {
    /// When the timeout passes. Time not allotted below goes to in-flight requests.
    pub end: Instant,
    /// When the node stops waiting for a missing member, so that the handoff still has time.
    announce_by: Instant,
    /// When the node stops waiting for flushes, so that their records can still move. It then also stops staying for
    /// the quorum.
    flush_by: Instant,
    /// When the handoff ends at the latest. The steps after it normally take milliseconds.
    hand_over_by: Instant,
    /// Time for each flush that other steps wait for.
    flush: Duration,
    /// Time for handing change feeds over, alongside the slots. The default covers the six seconds that it takes at
    /// most. Pending invalidations then get as long.
    feeds: Duration,
    /// The least time for in-flight requests.
    requests: Duration,
    /// Time for leaving the cluster and finishing admin requests.
    leave: Duration,
    /// What is left of the time that the node may stay beyond the timeout.
    overtime: Duration,
    /// Time that is left to the caller, to wait for flushes in flight and close the journal.
    pub close_journal: Duration,
}

impl DrainBudget {
    fn start(drain: &Drain<'_>) -> Self {
        let part = |applies: bool, divisor: u32| if applies { drain.timeout / divisor } else { Duration::ZERO };
        let (now, percent) = (Instant::now(), drain.timeout / 100);
        // A node in a fixed list cannot announce that it is draining, so it neither hands over nor leaves.
        let (is_registered, writes_behind) = (!drain.membership.is_fixed(), drain.records.is_some());
        Self {
            end: now + drain.timeout,
            announce_by: now + percent * 50,
            flush_by: now + percent * 85,
            hand_over_by: now + percent * 93,
            flush: part(writes_behind, 8),
            feeds: percent * 65,
            requests: percent * 2,
            leave: part(is_registered, 10),
            overtime: drain.copy_overtime,
            close_journal: part(writes_behind && drain.closes_journal, 16),
        }
    }

    /// Leaves the later steps their time after a wait that may use the overtime.
    fn extended(self, waited: Duration) -> Self {
        let used = waited.min(self.overtime);
        Self {
            flush_by: self.flush_by + used,
            end: self.end + used,
            overtime: self.overtime.saturating_sub(used),
            ..self
        }
    }

    /// Returns the deadline of a step that must not be skipped, leaving `reserved` for later steps.
    #[must_use]
    pub fn last_step_until(self, reserved: Duration) -> Instant {
        (self.end - reserved).max(Instant::now() + LAST_STEP_TIME_MIN)
    }
}

fn report_unflushed(writes: u64) {
    if writes > 0 {
        tracing::error!(
            writes,
            "this node stops with writes that it has neither flushed nor handed over: its journal has them, so keep \
             its data directory and start it again"
        );
    }
}
