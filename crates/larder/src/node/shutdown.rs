//! Stops a node: with a [`Drain`] when it is shut down, and at once when it is dropped.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use larder_core::{Membership, behind::Records};
use larder_peer::grpc::PeerEndpoint;
use tokio::{
    runtime::Handle,
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::{
    Node,
    discovery::{MemberSource, Registration},
    drain::{Drain, DrainBudget, LAST_STEP_TIME_MIN},
    server::ServerPorts,
};
use crate::snapshot::Snapshots;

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
    /// With a [data directory](super::NodeBuilder::data_dir), it saves the values that no other node has taken over for
    /// a [warm restart](crate::untyped::GroupBuilder::warm_restart). That may use the same five minutes.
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

/// Removes this node from the member list, and gives up at `until`.
pub(super) async fn leave(membership: &dyn Membership, until: Instant) {
    if timeout_at(until, membership.leave()).await.is_err() {
        tracing::warn!("timed out notifying peers that this node is leaving: they will detect it as failed");
    }
}

/// Removes a node that has not served from the member list. That takes no longer than a drain could.
pub(super) async fn leave_without_drain(membership: &dyn Membership, drain_timeout: Duration) {
    leave(membership, Instant::now() + drain_timeout.clamp(LAST_STEP_TIME_MIN, LEAVE_TIME_MAX)).await;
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
    /// The client ports, if the node is part of a server.
    pub(super) ports: Option<Arc<dyn ServerPorts>>,
    pub(super) journal: watch::Sender<Option<Arc<dyn Records>>>,
    #[cfg(feature = "origin-journal")]
    pub(super) clock: Option<crate::clock_reservation::ClockReservation>,
    pub(super) has_opened_groups: watch::Sender<bool>,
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
    /// Whether the node has neither an address nor a way to find members. Its groups then stay usable after the shutdown.
    pub(super) is_private: bool,
}

impl Supervisor {
    /// Waits for `draining`, shuts the node down, and then drops `_running`.
    pub(super) async fn run(mut self, mut draining: watch::Receiver<bool>, _running: watch::Sender<()>) {
        if draining.wait_for(|is_draining| *is_draining).await.is_err() {
            return;
        }
        if !self.is_private && self.stop_on_drop.is_none() {
            self.stop_on_drop = Some(StopOnDrop(self.core.clone()));
        }
        let end = Instant::now() + self.drain_timeout;
        // A server that has failed to open its groups has neither served nor taken anything over.
        if self.ports.is_some() && !*self.has_opened_groups.borrow() {
            self.startup_tasks.shutdown().await;
            self.endpoint.close();
            leave_without_drain(&*self.source.membership, self.drain_timeout).await;
            return self.save(end).await;
        }
        let mut budget = self.drain().await;
        self.warn_of_dead_letters();
        self.save(end - budget.close_journal).await;
        budget.end = budget.end.max(end).max(Instant::now() + budget.close_journal);
        if let Some(ports) = &self.ports {
            ports.finish_within(budget);
        }
        drop(self.stop_on_drop);
        self.member_tasks.shutdown().await;
        let closed = self.source.closed.clone();
        drop(self.source);
        if timeout_at(budget.last_step_until(budget.close_journal), closed).await.is_err() {
            tracing::warn!("the gossip socket was not closed in time");
        }
    }

    /// Saves what the node still holds, which may take the overtime beyond `until`.
    async fn save(&mut self, until: Instant) {
        // A private node that saves nothing stays usable, and so goes on reserving.
        let clock_limit_ms = if self.snapshots.keeps_groups() { self.end_clock_reservation() } else { u64::MAX };
        self.snapshots.clone().save(&self.core, until + self.copy_overtime, clock_limit_ms).await;
    }

    /// Hands over, closes the ports and leaves.
    async fn drain(&mut self) -> DrainBudget {
        let Self { core, source, endpoint, ports, listener, .. } = self;
        // The write state of groups that are not open yet must last until it has moved on with its slots (C2).
        let late_groups = ports.is_none().then(|| core.expect_groups());
        self.startup_tasks.shutdown().await;
        let journal = self.journal.borrow().clone();
        // A node that keeps its slots has all its values to save, and one slow request would leave no time for that.
        let saves_all = self.snapshots.keeps_groups() && source.membership.is_fixed();
        let drain = Drain {
            node: core,
            membership: &*source.membership,
            records: journal.as_deref(),
            timeout: if saves_all { self.drain_timeout / 2 } else { self.drain_timeout },
            copy_overtime: self.copy_overtime,
            may_keep_slots: source.registration != Registration::Own,
            keeps_groups_usable: self.is_private && !self.snapshots.keeps_groups(),
            saved_groups: self.snapshots.kept_groups(core),
            closes_journal: ports.is_some(),
        };
        if source.registration == Registration::Own {
            endpoint.unfinished_work().stay_member_meanwhile();
        }
        let close = |until| {
            drop(late_groups);
            close_ports(ports.as_deref(), endpoint, listener, until)
        };
        drain.run(close, || source.leave_on_drop.disarm()).await
    }

    fn warn_of_dead_letters(&self) {
        let journal = self.journal.borrow().clone();
        let in_groups = |journal: Arc<dyn Records>| -> u64 {
            self.core.groups().iter().map(|group| journal.stats(group.name()).dead_letters).sum()
        };
        let count = journal.map_or(0, in_groups);
        // This count includes the groups that are not open.
        #[cfg(feature = "origin-journal")]
        let count = count.max(self.clock.as_ref().map_or(0, |clock| clock.journal.stats().held.dead_letters));
        if count > 0 {
            tracing::error!(
                count,
                "this node stops with dead letters, which no other node has: keep its data directory, start it again, \
                 and retry or drop them"
            );
        }
    }

    /// Returns the time above which a journal's clock shows that a later run has begun.
    fn end_clock_reservation(&mut self) -> u64 {
        #[cfg(feature = "origin-journal")]
        return crate::clock_reservation::end_reservation(&self.core, self.clock.take());
        #[cfg(not(feature = "origin-journal"))]
        u64::MAX
    }
}

/// Stops accepting clients and peers, and answers their pending requests up to `until`.
async fn close_ports(
    ports: Option<&dyn ServerPorts>,
    endpoint: &PeerEndpoint,
    listener: &mut JoinSet<()>,
    until: Instant,
) {
    // The clients' requests may wait for peers, which in turn may wait for this node's answers.
    let unfinished = endpoint.unfinished_work().hold();
    if let Some(ports) = ports {
        ports.close(until).await;
    }
    endpoint.close();
    let clients = async {
        if let Some(ports) = ports {
            ports.wait_until_idle(until).await;
        }
        drop(unfinished);
    };
    let peers = async {
        let answered = async { tokio::join!(listener.join_next(), endpoint.wait_until_idle()) };
        if timeout_at(until, answered).await.is_err() {
            tracing::warn!("not all requests of peers were answered in time");
        }
        listener.shutdown().await;
    };
    tokio::join!(clients, peers);
}
