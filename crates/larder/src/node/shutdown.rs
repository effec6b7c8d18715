//! Shuts a node down within its drain timeout (H3).

use std::{
    future::pending,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use larder_core::{MemberState, Membership, behind::Records};
use larder_peer::grpc::PeerEndpoint;
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

use super::{
    Node,
    discovery::{MemberSource, Registration},
};
use crate::lifecycle::{
    DrainBudget, LAST_STEP_TIME_MIN, announce, end_flushing_before_takeover, hand_over, hand_over_feeds,
    is_listed_as_serving, leave, warn_of_dead_letters, warn_of_unflushed,
};

/// How long a failed start or a dropped node may take to leave the cluster, and then to close its socket. Both take
/// milliseconds.
pub(super) const LEAVE_TIME_MAX: Duration = Duration::from_secs(2);

impl Node {
    /// Leaves the cluster without losing what this node holds, within the
    /// [drain timeout](super::NodeBuilder::drain_timeout) plus 200 ms.
    ///
    /// The node announces that it is draining, flushes its write-behind groups, hands its entries and locks over to the
    /// other members, answers the pending requests of its peers, and leaves. Its ports are then free. The log reports
    /// any step that ran out of time.
    ///
    /// Every call waits for the same shutdown, which continues if the caller stops waiting. Close the node's journal
    /// afterwards, if it has one.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let node = larder::Node::builder().start().await?;
    /// node.shutdown().await;
    /// assert!(*node.draining().borrow());
    /// # Ok(()) }
    /// ```
    pub async fn shutdown(&self) {
        self.draining.send_replace(true);
        // Nothing is ever sent, so this returns when the channel closes.
        drop(self.running.clone().changed().await);
    }
}

/// Removes a node from the member list if it is dropped without having left.
///
/// The node releases nothing, so its peers take its slots over as after a crash: they wait out its locks and leases, and
/// recover its write-behind records. They only start sooner.
#[derive(Default)]
pub(super) struct LeaveOnDrop(Mutex<Option<(Arc<dyn Membership>, Handle)>>);

impl LeaveOnDrop {
    pub(super) fn arm(&self, membership: Arc<dyn Membership>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((membership, Handle::current()));
    }

    pub(super) fn disarm(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl Drop for LeaveOnDrop {
    fn drop(&mut self) {
        if let Some((membership, runtime)) = self.0.get_mut().unwrap_or_else(PoisonError::into_inner).take() {
            // A runtime that is shutting down drops the task. The peers then detect a crash.
            runtime.spawn(async move { leave(&*membership, Instant::now() + LEAVE_TIME_MAX).await });
        }
    }
}

/// Stops a cluster's node from acting as an owner once nothing keeps its view current.
pub(super) struct StopOnDrop(pub(super) larder_core::Node);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop_serving();
    }
}

/// Owns the parts of a node that a shutdown stops. Dropping it aborts them.
pub(super) struct Supervisor {
    pub(super) core: larder_core::Node,
    pub(super) source: MemberSource,
    pub(super) endpoint: PeerEndpoint,
    pub(super) journal: Option<Arc<dyn Records>>,
    pub(super) budget: DrainBudget,
    /// The tasks that complete the start. They end before the drain begins.
    pub(super) startup_tasks: JoinSet<()>,
    /// The node's listener, if it has one.
    pub(super) listener: JoinSet<()>,
    /// The tasks that keep the node in the cluster. They end after it has left.
    pub(super) member_tasks: JoinSet<()>,
    pub(super) stop_on_drop: Option<StopOnDrop>,
    /// Whether the node was given a way to find members. If not, its groups stay usable after the shutdown.
    pub(super) has_discovery: bool,
}

impl Supervisor {
    /// Waits for `draining`, shuts the node down, and then drops `_running`.
    pub(super) async fn run(self, mut draining: watch::Receiver<bool>, _running: watch::Sender<()>) {
        if draining.wait_for(|is_draining| *is_draining).await.is_err() {
            return;
        }
        let Self {
            core,
            source,
            endpoint,
            journal,
            budget,
            mut startup_tasks,
            mut listener,
            mut member_tasks,
            stop_on_drop,
            has_discovery,
        } = self;
        let stop_on_drop = stop_on_drop.or_else(|| has_discovery.then(|| StopOnDrop(core.clone())));
        let end = Instant::now() + budget.total;
        let last_step_until = |until: Instant| until.max(Instant::now() + LAST_STEP_TIME_MIN);
        // The write state of groups that are not open yet must last until it has moved on with its slots (C2).
        let late_groups = core.expect_groups();
        startup_tasks.shutdown().await;
        let keeps_slots = Notify::new();
        let announced = async {
            announce(&*source.membership, MemberState::Draining).await;
            // Tell the peers now instead of in the next round of gossip.
            source.membership.look().await;
            // The membership may have ignored the announcement. No peer then claims the slots.
            if source.registration != Registration::Own
                && is_listed_as_serving(&source.membership.members().borrow(), core.name())
            {
                keeps_slots.notify_one();
            }
            pending::<()>().await;
        };
        // The time that is reserved for flushing after the node has left.
        let mut last_flush = budget.flush / 2;
        let slots = async {
            if let Some(journal) = &journal {
                // Flushing continues without the write delay until the end.
                let _in_time = timeout(budget.flush / 2, journal.drain(end)).await;
            }
            tokio::select! {
                biased;
                () = hand_over(&core, budget.hand_over, end) => {}
                () = keeps_slots.notified() => {}
            }
        };
        let drained = async {
            tokio::join!(slots, hand_over_feeds(&core, budget.feeds));
            drop(late_groups);
            if let Some(journal) = &journal {
                let (membership, within) = (&*source.membership, budget.flush / 2);
                if end_flushing_before_takeover(&core, membership, &**journal, within).await {
                    last_flush = Duration::ZERO;
                }
            }
            if stop_on_drop.is_some() {
                core.stop_issuing_tickets();
            }
            endpoint.close();
            let answered = async { tokio::join!(listener.join_next(), endpoint.wait_until_idle()) };
            if timeout_at(end - budget.leave - last_flush, answered).await.is_err() {
                tracing::warn!("not all requests of peers were answered in time");
            }
        };
        // An announcement blocks while the registry is unreachable, so cancel it when serving ends.
        tokio::select! {
            biased;
            () = announced => {}
            () = drained => {}
        }
        listener.shutdown().await;
        leave(&*source.membership, last_step_until(end - last_flush)).await;
        source.leave_on_drop.disarm();
        if let Some(journal) = &journal {
            warn_of_unflushed(journal.drain(if last_flush.is_zero() { Instant::now() } else { end }).await);
            warn_of_dead_letters(core.groups().iter().map(|group| journal.stats(group.name()).dead_letters).sum());
        }
        drop(stop_on_drop);
        member_tasks.shutdown().await;
        let closed = source.closed.clone();
        drop(source);
        if timeout_at(last_step_until(end), closed).await.is_err() {
            tracing::warn!("the gossip socket was not closed in time");
        }
    }
}
