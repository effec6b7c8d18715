//! [`TestHost`]: the process of one run of a node, which the test can pause and kill.

use std::{
    future::{poll_fn, ready},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Poll, Waker},
};

use futures_util::{FutureExt, future::BoxFuture};
use larder::internal::SimulatedHost;
use larder_core::{Error, Member, NodeIdentity, PeerClient, PeerService, Transport};
use larder_peer::grpc::{GrpcTransport, PeerEndpoint, simulation::SimulatedDialer};
use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinSet};

use super::{MessageFilter, TestMembership};
use crate::network::{Network, unreachable};

pub(super) struct TestHost {
    index: usize,
    network: Arc<Network>,
    pub(super) membership: Arc<TestMembership>,
    filter: Mutex<Option<Arc<MessageFilter>>>,
    /// While the tasks are paused, the ones that wait to go on.
    paused_tasks: Arc<Mutex<Option<Vec<Waker>>>>,
    /// The task that claims slots, which the builder wraps last.
    claim_task: Mutex<Weak<Mutex<WrappedTask>>>,
    is_killed: Arc<AtomicBool>,
    process: Mutex<Option<RunningProcess>>,
}

struct WrappedTask {
    future: BoxFuture<'static, ()>,
    waker: Waker,
}

/// Dropping this ends the node's tasks and closes its port.
struct RunningProcess {
    node: larder::Node,
    _port: watch::Sender<Option<PeerEndpoint>>,
    _consent_writer: JoinSet<()>,
}

impl TestHost {
    /// Creates a host whose tasks are paused.
    pub(super) fn new(index: usize, network: Arc<Network>, membership: Arc<TestMembership>) -> Arc<Self> {
        Arc::new(Self {
            index,
            network,
            membership,
            filter: Mutex::default(),
            paused_tasks: Arc::new(Mutex::new(Some(Vec::new()))),
            claim_task: Mutex::default(),
            is_killed: Arc::default(),
            process: Mutex::default(),
        })
    }

    /// Opens the node's port, and mounts its consent log.
    pub(super) fn run(&self, node: larder::Node, me: &Member, consent_log: Option<&watch::Sender<Option<Vec<u8>>>>) {
        let port = self.network.listen(me.address.clone());
        port.send_replace(Some(node.peer_service()));
        let mut consent_writer = JoinSet::new();
        if let Some(file) = consent_log.cloned() {
            let stored = file.borrow().clone();
            consent_writer.spawn(node.core().log_consents(stored.as_deref(), move |log| {
                file.send_replace(log);
                ready(Ok(()))
            }));
        }
        self.membership.attach(node.core().clone());
        *self.process.lock() = Some(RunningProcess { node, _port: port, _consent_writer: consent_writer });
    }

    pub(super) fn node(&self) -> Option<larder::Node> {
        self.process.lock().as_ref().map(|process| process.node.clone())
    }

    pub(super) fn filter(&self) -> Arc<MessageFilter> {
        self.filter.lock().clone().expect("the builder has wrapped the service")
    }

    pub(super) fn is_running(&self) -> bool {
        !self.is_killed.load(Relaxed) && self.paused_tasks.lock().is_none()
    }

    pub(super) fn pause_tasks(&self) {
        self.paused_tasks.lock().get_or_insert_default();
    }

    pub(super) fn resume_tasks(&self) {
        let waiting = self.paused_tasks.lock().take();
        waiting.into_iter().flatten().for_each(Waker::wake);
    }

    /// Ends the tasks that the claim task has spawned, which a pause does not reach. Its next poll spawns them again.
    pub(super) fn restart_claim_task(&self) {
        let Some((node, task)) = self.node().zip(self.claim_task.lock().upgrade()) else { return };
        let mut task = task.lock();
        task.future = node.core().clone().claim_slots().boxed();
        task.waker.wake_by_ref();
    }

    pub(super) fn kill(&self) {
        self.is_killed.store(true, Relaxed);
        self.membership.detach();
        *self.process.lock() = None;
        self.network.break_connections(|client, server| client == self.index || server == self.index);
    }
}

impl SimulatedHost for TestHost {
    fn dialer(&self) -> SimulatedDialer {
        let index = self.index;
        let network = self.network.clone();
        let is_killed = self.is_killed.clone();
        // The test's handles keep some tasks of a killed node alive, which must not reach anybody.
        SimulatedDialer::new(move |address, requests| match is_killed.load(Relaxed) {
            true => unreachable(),
            false => network.connect(index, address, requests),
        })
    }

    fn wrap_task(&self, future: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let task = Arc::new(Mutex::new(WrappedTask { future, waker: Waker::noop().clone() }));
        *self.claim_task.lock() = Arc::downgrade(&task);
        let paused_tasks = self.paused_tasks.clone();
        Box::pin(poll_fn(move |cx| {
            if let Some(waiting) = &mut *paused_tasks.lock() {
                waiting.push(cx.waker().clone());
                return Poll::Pending;
            }
            let mut task = task.lock();
            task.waker.clone_from(cx.waker());
            task.future.as_mut().poll(cx)
        }))
    }

    fn wrap_service(&self, service: Arc<dyn PeerService>) -> Arc<dyn PeerService> {
        self.filter.lock().insert(MessageFilter::new(service)).clone()
    }
}

/// The real link, of which the node believes that it carries no claims.
pub(super) struct WithoutClaims(GrpcTransport);

impl WithoutClaims {
    pub(super) fn on(host: &TestHost) -> Self {
        Self(GrpcTransport::new().simulated(host.dialer()))
    }
}

impl Transport for WithoutClaims {
    fn name(&self) -> &'static str {
        "without claims"
    }

    fn set_identity(&self, node: Arc<NodeIdentity>) {
        self.0.set_identity(node);
    }

    fn link(&self, member: &Member) -> Result<Arc<dyn PeerClient>, Error> {
        self.0.link(member)
    }
}
