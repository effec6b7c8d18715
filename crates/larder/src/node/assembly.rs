//! Puts a [`Node`] together from its builder and its membership, and starts its background tasks.

use std::sync::{Arc, Mutex};

use futures_util::{FutureExt, future::BoxFuture};
use larder_core::{
    Error, ErrorKind, LockService, Locks, Membership, NodeConfig, behind::Records, lock::ClusterLocks, stats::Protocol,
};
use larder_peer::grpc::{GrpcTransport, PeerEndpoint};
use tokio::{net::TcpListener, sync::watch, task::JoinSet};

use super::{
    Node, NodeBuilder, OwnedEndpoint,
    addresses::no_address,
    announcement::{AnnouncementPlan, DeferredAnnouncement, expect_groups},
    discovery::MemberSource,
    quorum::{QuorumLocks, missing_quorum_error},
    reachability::{FirstContact, PeerSetup, ReachabilityCheck},
    shutdown::{StopOnDrop, Supervisor},
};

/// How a starting node answers its peers.
pub(super) enum ServedBy {
    /// The node is alone, or its program announces it and serves its peers.
    Nobody,
    Address {
        /// `None` if the program's own server answers at the node's address.
        listener: Option<TcpListener>,
        plan: AnnouncementPlan,
    },
    #[cfg(feature = "test-util")]
    TestCluster(super::test_cluster::TestEndpoint),
}

impl NodeBuilder {
    /// Creates the core node and spawns its tasks. They are boxed, so that tokio's task code is compiled once for all.
    pub(super) fn assemble(
        mut self,
        source: &MemberSource,
        served_by: ServedBy,
        mut rng: fastrand::Rng,
    ) -> Result<Node, Error> {
        let membership = source.membership.clone();
        self.security.follow(&membership);
        let core = self.create_core(&membership, &mut rng)?;
        self.snapshots.begin_run(&core, self.server.is_some())?;
        let lacks_quorum_setting = self.min_members.is_none() && !membership.is_fixed();
        let locks = self.create_locks(&core, lacks_quorum_setting, &mut rng);
        let service = core.service(Protocol::Grpc);
        #[cfg(feature = "simulation")]
        let service = self.host.iter().fold(service, |service, host| host.wrap_service(service));
        let endpoint = PeerEndpoint::new(service, core.identity().clone(), self.security.clone());
        let setup = self.peer_setup(&served_by);
        // A node that is alone or wired by hand leaves its groups usable when it is dropped.
        let stops_on_drop = !matches!(served_by, ServedBy::Nobody);
        let listen_address = match &served_by {
            ServedBy::Address { listener: Some(listener), .. } => {
                Some(listener.local_addr().map_err(|error| no_address(&error))?)
            }
            _ => None,
        };

        let mut tasks = self.spawn_upkeep(&core);
        let mut supervisor = Supervisor {
            #[cfg(feature = "origin-journal")]
            clock: self.clock_journal.take().map(|journal| {
                crate::clock_reservation::ClockReservation::start(&core, journal, membership.is_fixed(), &mut tasks)
            }),
            core: core.clone(),
            source: source.clone(),
            endpoint: endpoint.clone(),
            ports: self.server.as_ref().map(|server| server.ports.clone()),
            journal: watch::Sender::new(self.journal.clone()),
            has_opened_groups: watch::Sender::new(false),
            drain_timeout: self.settings.drain_timeout,
            copy_overtime: self.server.as_ref().map_or(self.settings.copy_overtime, |server| server.copy_overtime),
            startup_tasks: JoinSet::new(),
            listener: JoinSet::new(),
            member_tasks: JoinSet::new(),
            stop_on_drop: stops_on_drop.then(|| StopOnDrop(core.clone())),
            snapshots: self.snapshots.clone(),
            is_private: !stops_on_drop && self.settings.discovery.is_none(),
        };
        let first_contact = self.meet_peers(&mut supervisor, served_by, setup);
        let member_tasks = [
            keep_records(core.clone(), supervisor.journal.subscribe()).boxed(),
            core.clone().follow(membership.clone()).boxed(),
            core.clone().claim_slots().boxed(),
        ];
        for task in member_tasks {
            #[cfg(feature = "simulation")]
            let task = self.host.iter().fold(task, |task, host| host.wrap_task(task));
            supervisor.member_tasks.spawn(task);
        }

        let journal = supervisor.journal.clone();
        let has_opened_groups = supervisor.has_opened_groups.clone();
        let draining = watch::Sender::new(false);
        let (is_running, running) = watch::channel(());
        tasks.spawn(supervisor.run(draining.subscribe(), is_running).boxed());
        Ok(Node {
            _stop_on_drop: stops_on_drop.then(|| Arc::new(StopOnDrop(core.clone()))),
            core,
            locks,
            draining,
            running,
            members: membership.members(),
            has_fixed_members: membership.is_fixed(),
            lacks_quorum_setting,
            journal,
            endpoint: Arc::new(OwnedEndpoint(endpoint)),
            security: self.security,
            is_mounted: setup == Some(PeerSetup::Mounted),
            first_contact,
            has_opened_groups,
            join_timeout: self.settings.join_timeout,
            listen_address,
            gossip_address: source.gossip_address,
            snapshots: self.snapshots,
            _tasks: Arc::new(tasks),
        })
    }

    fn create_core(
        &self,
        membership: &Arc<dyn Membership>,
        rng: &mut fastrand::Rng,
    ) -> Result<larder_core::Node, Error> {
        let config = NodeConfig {
            name: self.name_or_default(),
            http: self.http.clone(),
            ring: self.ring,
            incarnation: self.incarnation.unwrap_or_else(|| rng.u32(1..)),
            seed: rng.u64(..),
            clock: self.clock.clone(),
            transport: self.transport.clone().unwrap_or_else(|| Arc::new(self.grpc_transport())),
        };
        let members = membership.members().borrow().clone();
        let core = larder_core::Node::with_min_members(config, members, self.quorum())?;
        core.identity().name_cluster(self.cluster.clone());
        core.pass_rolls_to(membership);
        core.set_failover_wait(self.settings.failover_wait);
        if let Some(journal) = &self.journal {
            core.set_records(journal.clone(), membership.is_fixed())?;
        }
        if self.is_first_start {
            core.vouch_for_locks();
        }
        #[cfg(feature = "origin-journal")]
        if let Some(journal) = &self.clock_journal
            && membership.is_fixed()
            && !self.server.as_ref().is_some_and(|server| server.has_unjournaled_locks)
        {
            crate::clock_reservation::limit_earlier_locks(&core, journal);
        }
        Ok(core)
    }

    pub(super) fn grpc_transport(&self) -> GrpcTransport {
        let transport = GrpcTransport::with_security(self.security.clone());
        #[cfg(feature = "simulation")]
        if let Some(host) = &self.host {
            return transport.simulated(host.dialer());
        }
        transport
    }

    fn create_locks(&mut self, core: &larder_core::Node, lacks_quorum_setting: bool, rng: &mut fastrand::Rng) -> Locks {
        let refuses_locks = lacks_quorum_setting && self.locks.is_none();
        let mut service: Arc<dyn LockService> = match (self.locks.take(), self.seed) {
            (Some(service), _) if self.quorum() > 1 => {
                let node = core.clone();
                Arc::new(QuorumLocks { check: Box::new(move || node.check_quorum()), service })
            }
            (Some(service), _) => service,
            (None, None) => Arc::new(ClusterLocks::new(core.clone(), secure_token_generator())),
            // A seeded run must be reproducible, so its lock tokens are predictable.
            (None, Some(_)) => {
                let rng = Mutex::new(rng.fork());
                let next_token = move || Ok(rng.lock().map_or(0, |mut rng| rng.u128(..)));
                Arc::new(ClusterLocks::new(core.clone(), next_token))
            }
        };
        // A second holder of a load lock costs only a second load.
        core.lock_loads_with(service.clone());
        if refuses_locks {
            let check = Box::new(|| Err(missing_quorum_error("a lock can have two holders")));
            service = Arc::new(QuorumLocks { check, service });
        }
        Locks::at(core.name().clone(), service, self.clock.clone())
    }

    /// Spawns the tasks that run until the node is dropped.
    fn spawn_upkeep(&mut self, core: &larder_core::Node) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        if let Some(file) = self.consent_file.take() {
            tasks.spawn(file.attach(core));
        }
        let sweeping = larder_core::internal::sweep_expired(core.clone());
        tasks.spawn(async { match sweeping.await {} }.boxed());
        #[cfg(feature = "tls")]
        if self.security.has_tls() {
            let watching = self.security.clone().watch_files();
            tasks.spawn(async { match watching.await {} }.boxed());
        }
        tasks
    }

    /// Returns who serves the node's peers, or `None` if the node can't check that.
    fn peer_setup(&self, served_by: &ServedBy) -> Option<PeerSetup> {
        match served_by {
            ServedBy::Address { .. } if self.server.is_some() => self.uses_grpc().then_some(PeerSetup::Server),
            ServedBy::Address { listener: Some(_), .. } => Some(PeerSetup::Listener),
            ServedBy::Address { listener: None, .. } => Some(PeerSetup::Mounted),
            // A program that brings a transport also brings the server for it, which this node knows nothing about.
            _ => (self.settings.discovery.is_some() && self.transport.is_none()).then_some(PeerSetup::Manual),
        }
    }

    /// Spawns the tasks that answer the peers, announce the node to them, and check that they can call it.
    fn meet_peers(&self, supervisor: &mut Supervisor, served_by: ServedBy, setup: Option<PeerSetup>) -> FirstContact {
        let Supervisor { core, source, endpoint, has_opened_groups, startup_tasks, .. } = supervisor;
        let is_server = self.server.is_some();
        let when_open = |task| if is_server { run_after(has_opened_groups.subscribe(), task).boxed() } else { task };
        if !is_server && (!matches!(served_by, ServedBy::Nobody) || self.snapshots.is_saving_member()) {
            let members = source.membership.members();
            let (snapshots, node) = (self.snapshots.clone(), core.clone());
            let expected = expect_groups(core.expect_groups(), core.name().to_string(), members);
            startup_tasks.spawn(expected.map(move |()| snapshots.stop_expecting_groups(&node)).boxed());
        }
        let setting_names = self.server.as_ref().map(|server| server.setting_names).unwrap_or_default();
        let first_contact = match &served_by {
            ServedBy::Address { plan, .. } if plan.awaits_contact => FirstContact::awaited(setting_names),
            _ => FirstContact::default(),
        };
        match served_by {
            ServedBy::Nobody => {}
            ServedBy::Address { listener, plan } => {
                if let Some(listener) = listener {
                    supervisor.listener.spawn(when_open(endpoint.serve(listener).boxed()));
                }
                if plan.is_deferred() {
                    let announcement = DeferredAnnouncement {
                        core: core.clone(),
                        source: source.clone(),
                        endpoint: endpoint.clone(),
                        is_mounted: setup == Some(PeerSetup::Mounted),
                        awaits_program: plan.awaits_program,
                        first_contact: first_contact.clone(),
                        has_opened_groups: has_opened_groups.subscribe(),
                    };
                    startup_tasks.spawn(when_open(announcement.run().boxed()));
                }
            }
            #[cfg(feature = "test-util")]
            ServedBy::TestCluster(endpoint) => {
                supervisor.member_tasks.spawn(endpoint.serve(core).boxed());
            }
        }
        if let Some(setup) = setup {
            let check = ReachabilityCheck {
                core: core.clone(),
                endpoint: endpoint.clone(),
                first_contact: first_contact.clone(),
                transport: self.grpc_transport(),
                registration: source.registration,
                setup,
                setting_names,
            };
            startup_tasks.spawn(when_open(check.run().boxed()));
        }
        first_contact
    }
}

/// Runs `task` once `flag` is `true`.
async fn run_after(mut flag: watch::Receiver<bool>, task: BoxFuture<'static, ()>) {
    if flag.wait_for(|is_set| *is_set).await.is_ok() {
        task.await;
    }
}

/// Recovers and replicates write-behind records, once the node has a journal.
async fn keep_records(core: larder_core::Node, mut journal: watch::Receiver<Option<Arc<dyn Records>>>) {
    if journal.wait_for(Option::is_some).await.is_ok() {
        core.keep_records().await;
    }
}

/// Returns a cryptographically secure generator for lock tokens.
fn secure_token_generator() -> impl Fn() -> Result<u128, Error> + Send + Sync {
    || {
        let mut bits = [0; 16];
        let rng_error = |_| Error::new(ErrorKind::Draining, "the system's random number generator failed: try again");
        getrandom::fill(&mut bits).map_err(rng_error)?;
        Ok(u128::from_ne_bytes(bits))
    }
}
