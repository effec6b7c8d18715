//! Stops an embedded node: with a [`Drain`] when it is shut down, and at once when it is dropped.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use larder_core::{Membership, behind::Records};
use larder_peer::{grpc::PeerEndpoint, internal::unfinished_work};
use tokio::{
    runtime::Handle,
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::{
    Node,
    discovery::{MemberSource, Registration},
};
use crate::{
    lifecycle::{Drain, leave, warn_of_dead_letters},
    snapshot::Snapshots,
};

/// How long a failed start or a dropped node may take to leave the cluster, and then to close its socket. Both take
/// milliseconds.
pub(super) const LEAVE_TIME_MAX: Duration = Duration::from_secs(2);

impl Node {
    /// Leaves the cluster without losing what this node holds, within the
    /// [drain timeout](super::NodeBuilder::drain_timeout) plus 200 ms. Unless that timeout was set, the node stays for
    /// up to five more minutes while its peers copy the values of its groups with copies.
    ///
    /// The node announces that it is draining, hands its entries, locks and unflushed writes over to the other members,
    /// answers the pending requests of its peers, flushes the writes that are left, and leaves. Its ports are then free.
    /// If the others would be fewer than [`min_members`](super::NodeBuilder::min_members), it first waits for another
    /// member. Anything that it leaves behind is logged as an error.
    ///
    /// A single node saves its groups with [`warm_restart`](crate::GroupBuilder::warm_restart).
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
    pub(super) drain_timeout: Duration,
    pub(super) copy_overtime: Duration,
    /// The tasks that complete the start. They end before the drain begins.
    pub(super) startup_tasks: JoinSet<()>,
    /// The node's listener, if it has one.
    pub(super) listener: JoinSet<()>,
    /// The tasks that keep the node in the cluster. They end after it has left.
    pub(super) member_tasks: JoinSet<()>,
    pub(super) stop_on_drop: Option<StopOnDrop>,
    pub(super) snapshots: Arc<Snapshots>,
    /// Whether the node was given a way to find members. If not, its groups stay usable after the shutdown.
    pub(super) has_discovery: bool,
}

impl Supervisor {
    /// Waits for `draining`, shuts the node down, and then drops `_running`.
    pub(super) async fn run(mut self, mut draining: watch::Receiver<bool>, _running: watch::Sender<()>) {
        if draining.wait_for(|is_draining| *is_draining).await.is_err() {
            return;
        }
        let Self { core, source, endpoint, journal, mut listener, .. } = self;
        let stop_on_drop = self.stop_on_drop.or_else(|| self.has_discovery.then(|| StopOnDrop(core.clone())));
        // The write state of groups that are not open yet must last until it has moved on with its slots (C2).
        let late_groups = core.expect_groups();
        self.startup_tasks.shutdown().await;
        let end = Instant::now() + self.drain_timeout;
        let drain = Drain {
            node: &core,
            membership: &*source.membership,
            records: journal.as_deref(),
            timeout: self.snapshots.time_before_saving(self.drain_timeout),
            copy_overtime: self.copy_overtime,
            may_keep_slots: source.registration != Registration::Own,
            keeps_groups_usable: stop_on_drop.is_none() && !self.snapshots.keeps_groups(),
            closes_journal: false,
        };
        if !source.membership.is_fixed() && !drain.may_keep_slots {
            unfinished_work(&endpoint).stay_member_meanwhile();
        }
        let close_port = |until| async move {
            drop(late_groups);
            endpoint.close();
            let answered = async { tokio::join!(listener.join_next(), endpoint.wait_until_idle()) };
            if timeout_at(until, answered).await.is_err() {
                tracing::warn!("not all requests of peers were answered in time");
            }
            listener.shutdown().await;
        };
        let budget = drain.run(close_port, || source.leave_on_drop.disarm()).await;
        if let Some(journal) = &journal {
            warn_of_dead_letters(core.groups().iter().map(|group| journal.stats(group.name()).dead_letters).sum());
        }
        // The program may keep its journal open, so the clock in that has no limit.
        self.snapshots.save(&core, end, u64::MAX).await;
        drop(stop_on_drop);
        self.member_tasks.shutdown().await;
        let closed = source.closed.clone();
        drop(source);
        if timeout_at(budget.last_step_until(Duration::ZERO), closed).await.is_err() {
            tracing::warn!("the gossip socket was not closed in time");
        }
    }
}
