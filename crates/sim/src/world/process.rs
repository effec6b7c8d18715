//! [`Process`]: one incarnation of a node. It starts, awaits and stops the node through the builder, as the daemon does.

use std::{future::pending, io, path::PathBuf, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use larder::{
    NodeBuilder,
    internal::{COPY_OVERTIME_MAX, KeptGroup, ServerPorts, ServerSetup, SettingNames, SimulatedHost},
};
use larder_cluster::Static;
use larder_core::{
    Clock, Error, ErrorKind, Group, GroupConfig, Member, Membership, Moment, Node, group::Consistency,
    internal::OriginWrites, testing::clock::TokioClock,
};
use larder_peer::{
    grpc::{PeerEndpoint, simulation::SimulatedDialer},
    security::Security,
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use super::{Event, World, gossip::FakeGossip, journal::FakeJournal, origin::OriginClient, registry::RegistryClient};
use crate::{
    editors::add_editors,
    plan::{
        Backing, DRAIN_TIMEOUT, Discovery, FOLLOWED, Fault, GroupPlan, HARD_TIMEOUT, HOT_LEASE, LARGE_VALUE_LEN,
        LEASE_TTL, PlannedFault, WRITE_DELAY,
    },
};

/// The longest write of the consent log. Some writes outlast the time that a consent waits for them.
const CONSENT_WRITE_TIME_MAX: Duration = Duration::from_millis(300);

/// How long a consent waits for the disk (Q3).
const CONSENT_SAVE_WAIT: Duration = Duration::from_millis(250);

/// Small enough for one shard, so that the order of a handoff does not depend on the machine's cores.
const CAPACITY_BYTES: u64 = 1 << 20;

pub(super) struct Process {
    pub(super) world: Arc<World>,
    pub(super) node: usize,
    pub(super) incarnation: u32,
    /// How often the node's address has changed.
    pub(super) moves: u32,
    /// It has only the snapshot. The journal and the consent log are simulated.
    pub(super) data_dir: Option<PathBuf>,
    /// Becomes `true` when the node is to shut down.
    pub(super) stop: watch::Receiver<bool>,
}

impl Process {
    pub(super) async fn run(self) -> Result<(), Error> {
        let world = &self.world;
        let me = Member { incarnation: self.incarnation, ..self.member(self.node, self.moves) };
        let peer_port = Mutex::new(Some(world.network.listen(me.address.clone())));
        let ports = Arc::new(HostPorts { world: world.clone(), node: self.node, peer_port });
        let node = match self.builder(me, ports.clone())?.start().await {
            Err(error) if error.kind() == ErrorKind::Draining && *self.stop.borrow() => return Ok(()),
            started => started?,
        };
        self.log_consents(node.core());
        add_editors(node.core());
        for group in &world.plan.groups {
            let opened = self.open_group(&node, *group)?;
            if world.plan.has_feed && group.backing != Backing::None {
                tokio::spawn(opened.follow_feed(Arc::new(OriginClient { world: world.clone(), group: group.name })));
            }
        }
        if world.plan.follows {
            self.open_group(&node, FOLLOWED)?;
        }
        node.snapshots().restore_all(node.core());
        ports.open(&node);
        let serve = async {
            node.ready().await?;
            pending().await
        };
        let mut stop = self.stop.clone();
        tokio::select! {
            biased;
            failed = serve => return failed,
            // This cannot fail, because the scheduler drops the sender with the process.
            _ = stop.wait_for(|is_stopping| *is_stopping) => {}
        }
        node.shutdown().await;
        Ok(())
    }

    fn builder(&self, me: Member, ports: Arc<HostPorts>) -> Result<NodeBuilder, Error> {
        let world = &self.world;
        let clock = HostClock { world: world.clone(), node: self.node, boot: world.now(), uptime: TokioClock::new() };
        let setup = ServerSetup {
            address: me.address.to_string(),
            weight: me.weight,
            security: Security::default(),
            copy_overtime: COPY_OVERTIME_MAX,
            has_unjournaled_locks: false,
            setting_names: SettingNames::default(),
            is_cancelled: self.stop.clone(),
            ports: ports.clone(),
        };
        let mut builder = larder::Node::builder()
            .name(me.name.clone())
            .incarnation(me.incarnation)
            .membership(self.membership(me, clock.clone())?)
            .seed(world.rng().u64(..))
            .clock(clock)
            .min_members(world.plan.min_members)
            .join_timeout(Duration::MAX)
            .drain_timeout(DRAIN_TIMEOUT)
            .simulated_host(ports)
            .server(setup);
        if world.plan.writes_behind() {
            builder = builder.journal(FakeJournal::mount(world, self.node));
        }
        if let Some(dir) = &self.data_dir {
            builder = builder.data_dir(dir);
        }
        if world.tick_start().is_zero() {
            builder = builder.first_start();
        }
        Ok(builder)
    }

    fn log_consents(&self, node: &Node) {
        if self.world.plan.min_members == 1 {
            return;
        }
        let (world, index) = (self.world.clone(), self.node);
        let stored = world.consent_logs.lock()[index].clone();
        tokio::spawn(node.log_consents(stored.as_deref(), move |log| {
            let world = world.clone();
            async move {
                if world.has_fault(Fault::ReadOnlyDisk { node: index }) {
                    return Err(io::ErrorKind::ReadOnlyFilesystem.into());
                }
                let write_time = world.up_to(CONSENT_WRITE_TIME_MAX);
                if write_time > CONSENT_SAVE_WAIT {
                    world.record(Event::SlowConsent { node: index });
                }
                sleep(write_time).await;
                world.consent_logs.lock()[index] = log;
                Ok(())
            }
        }));
    }

    fn membership(&self, me: Member, clock: HostClock) -> Result<Arc<dyn Membership>, Error> {
        let (world, seed) = (self.world.clone(), self.world.rng().u64(..));
        Ok(match world.plan.discovery {
            Discovery::Static => Arc::new(Static::new((0..world.plan.nodes).map(|node| self.member(node, 0)))?),
            Discovery::Gossip => FakeGossip::start(world, me),
            Discovery::Registry => {
                let client = RegistryClient { world, node: self.node, incarnation: self.incarnation };
                Arc::new(larder_cluster::simulation::registrant(client, me, LEASE_TTL, Arc::new(clock), seed)?)
            }
        })
    }

    fn open_group(&self, node: &larder::Node, group: GroupPlan) -> Result<Group, Error> {
        let has_copies = group.has_copies && matches!(group.backing, Backing::None);
        let config = GroupConfig {
            capacity_bytes: if group.has_copies { self.world.plan.capacity_bytes } else { CAPACITY_BYTES },
            value_len_max: if group.has_copies { 2 * LARGE_VALUE_LEN } else { 1_024 },
            hot_lease: HOT_LEASE,
            hard_timeout: HARD_TIMEOUT,
            consistency: if group.is_strong { Consistency::Strong } else { Consistency::Eventual },
            // An expiry would hide a lost invalidation.
            never_expires: true,
            keeps_copies: has_copies,
            is_unsharded: has_copies && group.is_unsharded,
            ..GroupConfig::default()
        };
        let origin = Arc::new(OriginClient { world: self.world.clone(), group: group.name });
        if group.is_followed() {
            return node.core().open_group(group.name, config, Some(OriginClient::clone(&origin).followed(self.node)));
        }
        let writes = match group.backing {
            Backing::None => OriginWrites::None,
            Backing::Through => OriginWrites::Through(origin.clone()),
            Backing::Behind => OriginWrites::Behind(origin.clone(), WRITE_DELAY),
        };
        let has_origin = group.backing != Backing::None;
        let loader = has_origin.then_some(origin as _);
        let kept = (!has_origin).then(KeptGroup::default);
        node.snapshots().open_group(node.core(), group.name, kept, |prepare| {
            node.core().open_group_with(group.name, config, loader, writes, prepare)
        })
    }

    fn member(&self, node: usize, moves: u32) -> Member {
        let member = Member::new(format!("n{node}"), format!("n{node}-{moves}.invalid:1"));
        let plan = &self.world.plan;
        if plan.zones > 1 { Member { zone: ["a", "b", "c"][plan.zone_of(node)].into(), ..member } } else { member }
    }
}

/// The ports at which a process answers its peers and its clients.
struct HostPorts {
    world: Arc<World>,
    node: usize,
    /// `None` once it is closed.
    peer_port: Mutex<Option<watch::Sender<Option<PeerEndpoint>>>>,
}

impl HostPorts {
    fn open(&self, node: &larder::Node) {
        if let Some(port) = &*self.peer_port.lock() {
            port.send_replace(Some(node.peer_service()));
        }
        self.world.open_nodes.lock()[self.node] = Some((node.core().clone(), Handle::current()));
    }
}

impl SimulatedHost for HostPorts {
    fn dialer(&self) -> SimulatedDialer {
        let network = self.world.network.clone();
        let node = self.node;
        SimulatedDialer::new(move |address, requests| network.connect(node, address, requests))
    }
}

impl ServerPorts for HostPorts {
    fn close(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.world.note_reported_losses(self.node);
            self.world.open_nodes.lock()[self.node] = None;
            *self.peer_port.lock() = None;
        })
    }

    fn wait_until_idle(&self, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _in_time = timeout_at(until, self.world.requests_in_flight[self.node].write()).await;
        })
    }
}

#[derive(Clone)]
struct HostClock {
    world: Arc<World>,
    node: usize,
    boot: Duration,
    uptime: TokioClock,
}

impl Clock for HostClock {
    fn now(&self) -> Moment {
        self.uptime.now()
    }

    fn wall_ms(&self) -> u64 {
        let now = self.world.tick_start();
        let error_ms = |planned: &PlannedFault| match planned.fault {
            _ if now < planned.start => 0,
            Fault::ClocksSetBack { seconds } => -seconds * 1_000,
            _ if planned.end <= now => 0,
            Fault::Skew { node, ms } if node == self.node => ms,
            Fault::WrongClock { node, seconds } if node == self.node => seconds * 1_000,
            _ => 0,
        };
        let error_ms = self.world.plan.faults.iter().map(error_ms).find(|ms| *ms != 0).unwrap_or(0);
        (self.uptime.wall_ms() + self.boot.as_millis() as u64).saturating_add_signed(error_ms)
    }
}
