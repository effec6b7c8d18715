//! Puts a [`Node`] together from its builder and its membership, and starts its background tasks.

use std::sync::{Arc, Mutex, atomic::AtomicBool};

use futures_util::FutureExt;
use larder_core::{Error, ErrorKind, LockService, Locks, NodeConfig, lock::ClusterLocks, stats::Protocol};
use larder_peer::grpc::{GrpcTransport, PeerEndpoint};
use tokio::{net::TcpListener, sync::watch, task::JoinSet};

use super::{
    Node, NodeBuilder, OwnedEndpoint,
    discovery::MemberSource,
    joining::{DeferredAnnouncement, expect_groups},
    quorum::QuorumLocks,
    reachability::{PeerSetup, ReachabilityCheck},
    shutdown::{StopOnDrop, Supervisor},
};

impl NodeBuilder {
    /// Creates the core node and spawns its tasks. They are boxed, so that tokio's task code is compiled once for all.
    pub(super) fn assemble(
        self,
        source: MemberSource,
        served_by: ServedBy,
        mut rng: fastrand::Rng,
    ) -> Result<Node, Error> {
        let name = self.name_or_default();
        let Self { http, ring, transport, clock, incarnation, seed, locks, is_first_start, journal, settings, .. } =
            self;
        let (membership, security) = (source.membership.clone(), self.security);
        security.follow(&membership);
        // A program that brings a transport also brings the server for it, which this node knows nothing about.
        let is_wired_by_hand = settings.discovery.is_some() && transport.is_none();
        let config = NodeConfig {
            name,
            http,
            ring,
            incarnation: incarnation.unwrap_or_else(|| rng.u32(1..)),
            seed: rng.u64(..),
            clock: clock.clone(),
            transport: transport.unwrap_or_else(|| Arc::new(GrpcTransport::with_security(security.clone()))),
        };
        let core =
            larder_core::Node::with_min_members(config, membership.members().borrow().clone(), self.min_members)?;
        core.identity().name_cluster(self.cluster);
        core.pass_rolls_to(&membership);
        larder_core::internal::set_failover_wait(&core, settings.failover_wait);
        if let Some(journal) = &journal {
            core.set_records(journal.clone(), membership.is_fixed())?;
        }
        if is_first_start {
            core.vouch_for_locks();
        }
        let service: Arc<dyn LockService> = match (locks, seed) {
            (Some(service), _) if self.min_members > 1 => Arc::new(QuorumLocks { node: core.clone(), service }),
            (Some(service), _) => service,
            (None, None) => Arc::new(ClusterLocks::new(core.clone(), secure_token_generator())),
            // A seeded run must be reproducible, so its lock tokens are predictable.
            (None, Some(_)) => {
                let rng = Mutex::new(rng.fork());
                let next_token = move || Ok(rng.lock().map_or(0, |mut rng| rng.u128(..)));
                Arc::new(ClusterLocks::new(core.clone(), next_token))
            }
        };
        core.lock_loads_with(service.clone());
        let locks = Locks::at(core.name().clone(), service, clock);
        let mut tasks = JoinSet::new();
        #[cfg(feature = "origin-journal")]
        if let Some(journal) = self.clock_journal {
            let is_fixed = membership.is_fixed();
            crate::clock_reservation::restore_clock(&core, &journal, is_fixed);
            tasks.spawn(crate::clock_reservation::renew_reservation(core.clone(), journal, is_fixed).boxed());
        }
        if let Some(file) = self.consent_file {
            tasks.spawn(file.attach(&core));
        }
        let sweeping = larder_core::internal::sweep_expired(core.clone());
        tasks.spawn(async { match sweeping.await {} }.boxed());
        #[cfg(feature = "tls")]
        if security.has_tls() {
            let watching = security.clone().watch_files();
            tasks.spawn(async { match watching.await {} }.boxed());
        }

        let endpoint =
            PeerEndpoint::with_security(core.service(Protocol::Grpc), core.identity().clone(), security.clone());
        let (members, registration, gossip_address) =
            (membership.members(), source.registration, source.gossip_address);
        let (mut startup_tasks, mut listener, mut member_tasks) = (JoinSet::new(), JoinSet::new(), JoinSet::new());
        // A node that is alone or wired by hand leaves its groups usable when it is dropped.
        let stop_on_drop = || (!matches!(served_by, ServedBy::Nobody)).then(|| StopOnDrop(core.clone()));
        let (node_stops, supervisor_stops) = (stop_on_drop(), stop_on_drop());
        if node_stops.is_some() {
            startup_tasks.spawn(expect_groups(core.expect_groups(), core.name().to_string(), members.clone()).boxed());
        }
        let (setup, is_deferred) = match served_by {
            ServedBy::Nobody => (is_wired_by_hand.then_some(PeerSetup::Manual), false),
            ServedBy::Listener { socket, is_deferred } => {
                listener.spawn(endpoint.serve(socket).boxed());
                (Some(PeerSetup::Listener), is_deferred)
            }
            ServedBy::Program { is_deferred } => (Some(PeerSetup::Mounted), is_deferred),
            #[cfg(feature = "test-util")]
            ServedBy::TestCluster(endpoint) => {
                member_tasks.spawn(endpoint.serve(&core).boxed());
                (None, false)
            }
        };
        let (is_mounted, has_opened_groups) = (setup == Some(PeerSetup::Mounted), Arc::<AtomicBool>::default());
        if is_deferred {
            let (core, source, has_opened_groups) = (core.clone(), source.clone(), has_opened_groups.clone());
            let mounted = is_mounted.then(|| endpoint.clone());
            startup_tasks.spawn(DeferredAnnouncement { core, source, mounted, has_opened_groups }.run().boxed());
        }
        if let Some(setup) = setup {
            let (core, endpoint) = (core.clone(), endpoint.clone());
            let transport = GrpcTransport::with_security(security.clone());
            startup_tasks.spawn(ReachabilityCheck { core, endpoint, transport, registration, setup }.run().boxed());
        }
        member_tasks.spawn(core.clone().keep_records().boxed());
        member_tasks.spawn(core.clone().follow(membership).boxed());
        member_tasks.spawn(core.clone().claim_slots().boxed());

        let supervisor = Supervisor {
            core: core.clone(),
            source,
            endpoint: endpoint.clone(),
            journal,
            drain_timeout: settings.drain_timeout,
            copy_overtime: settings.copy_overtime,
            startup_tasks,
            listener,
            member_tasks,
            stop_on_drop: supervisor_stops,
            snapshots: self.snapshots.clone(),
            has_discovery: settings.discovery.is_some(),
        };
        let ((draining, draining_rx), (running_tx, running)) = (watch::channel(false), watch::channel(()));
        tasks.spawn(supervisor.run(draining_rx, running_tx).boxed());
        Ok(Node {
            core,
            locks,
            draining,
            running,
            members,
            endpoint: Arc::new(OwnedEndpoint(endpoint)),
            _stop_on_drop: node_stops.map(Arc::new),
            security,
            is_mounted,
            has_opened_groups,
            join_timeout: settings.join_timeout,
            listen_address: None,
            gossip_address,
            snapshots: self.snapshots,
            _tasks: Arc::new(tasks),
        })
    }
}

/// How a starting node answers its peers. If `is_deferred`, the node stays a joining member for now.
pub(super) enum ServedBy {
    /// The node is alone, or its program announces it and serves its peers.
    Nobody,
    Listener {
        socket: TcpListener,
        is_deferred: bool,
    },
    /// The program mounts the peer service.
    Program {
        is_deferred: bool,
    },
    #[cfg(feature = "test-util")]
    TestCluster(super::test_cluster::TestEndpoint),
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
