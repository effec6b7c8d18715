//! [`FakeGossip`]: heartbeats over the simulated network, with the timing of the real gossip.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder_core::{Error, Member, MemberState, Members, Membership};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, sleep},
};

use super::{TICK, World, number_of};
use crate::plan::GOSSIP_DETECTION;

const ROUND: Duration = Duration::from_millis(250);

/// The rounds for which a node listens in vain before it removes a peer. They do not pass while it is paused.
const LISTENING_ROUNDS: u32 = 6;

/// The rounds with heartbeats after which a removed peer is listed again.
const READMISSION_ROUNDS: u32 = 4;

/// The rounds for which a starting node waits for its peers.
const CONTACT_ROUNDS: u32 = 8;

/// How often a suspected peer is contacted, and how many of those contacts in a row it may leave unanswered.
const PROBE_INTERVAL: Duration = Duration::from_millis(75);
const PROBES_MAX: u32 = 4;

/// A heartbeat this long after a suspicion ends it.
const ALIVE_AFTER: Duration = Duration::from_millis(1_500);

/// The last process that gossiped on each host.
#[derive(Default)]
pub(super) struct GossipPorts(Mutex<BTreeMap<usize, (Arc<FakeGossip>, Handle)>>);

pub(super) struct FakeGossip {
    world: Arc<World>,
    node: usize,
    own: Mutex<Rumour>,
    /// By incarnation, and so from the oldest to the newest.
    peers: Mutex<BTreeMap<u32, HeardPeer>>,
    members: watch::Sender<Members>,
    /// The incarnations whose ports refuse connections, while they are being checked.
    suspects: Mutex<BTreeSet<u32>>,
    this: Weak<Self>,
}

/// What an incarnation has said about itself.
#[derive(Clone)]
struct Rumour {
    member: Member,
    is_announced: bool,
    heartbeat: u64,
}

struct HeardPeer {
    rumour: Rumour,
    heard_at: Instant,
    silent_rounds: u32,
    /// `None` until a second heartbeat shows that the peer is alive.
    rounds_until_listed: Option<u32>,
}

impl FakeGossip {
    pub(super) fn start(world: Arc<World>, member: Member) -> Arc<Self> {
        let (node, own) = (number_of(&member.name), Mutex::new(Rumour { member, is_announced: false, heartbeat: 0 }));
        let gossip = Arc::new_cyclic(|this| Self {
            world,
            node,
            own,
            peers: Mutex::default(),
            members: watch::Sender::default(),
            suspects: Mutex::default(),
            this: this.clone(),
        });
        gossip.world.gossip_ports.0.lock().insert(node, (gossip.clone(), Handle::current()));
        tokio::spawn(gossip.clone().run_rounds());
        gossip
    }

    async fn run_rounds(self: Arc<Self>) {
        sleep(self.world.up_to(ROUND)).await;
        loop {
            for peer in self.peers.lock().values_mut() {
                if peer.silent_rounds >= LISTENING_ROUNDS && peer.heard_at.elapsed() > GOSSIP_DETECTION {
                    peer.rounds_until_listed = Some(READMISSION_ROUNDS);
                } else if peer.silent_rounds == 0 {
                    peer.rounds_until_listed = peer.rounds_until_listed.map(|rounds| rounds.saturating_sub(1));
                }
                peer.silent_rounds += 1;
            }
            self.publish();
            self.send(None, false);
            sleep(ROUND).await;
        }
    }

    /// Contacts a suspected peer until it is removed or has shown that it lives (W7).
    async fn check_suspect(self: Arc<Self>, node: usize, incarnation: u32) {
        let heard_at = || self.peers.lock().get(&incarnation).map(|peer| peer.heard_at);
        let (cleared_at, mut unanswered) = (Instant::now() + ALIVE_AFTER, 0);
        self.send(None, true);
        while unanswered < PROBES_MAX && heard_at() < Some(cleared_at) {
            let before = heard_at();
            self.send(Some(node), true);
            sleep(PROBE_INTERVAL).await;
            unanswered = if heard_at() == before { unanswered + 1 } else { 0 };
        }
        if let Some(peer) = self.peers.lock().get_mut(&incarnation).filter(|_| unanswered == PROBES_MAX) {
            peer.rounds_until_listed = Some(READMISSION_ROUNDS);
        }
        self.suspects.lock().remove(&incarnation);
        self.publish();
    }

    fn send(&self, only_to: Option<usize>, wants_reply: bool) {
        let (world, from) = (&self.world, self.node);
        self.own.lock().heartbeat += 1;
        let own = self.own.lock().clone();
        let rumours: Arc<[Rumour]> = self.peers.lock().values().map(|peer| peer.rumour.clone()).chain([own]).collect();
        for (&to, port) in &*world.gossip_ports.0.lock() {
            if to == from
                || only_to.is_some_and(|only| only != to)
                || world.drops_gossip(from, to)
                || world.network.loses_message(from, to)
            {
                continue;
            }
            let ((receiver, runtime), rumours) = (port.clone(), rumours.clone());
            let delay = world.network.delay(from, to) + world.membership_lag(to);
            world.outside.spawn(async move {
                sleep(delay).await;
                runtime.spawn(async move {
                    receiver.receive(&rumours);
                    if wants_reply {
                        receiver.send(Some(from), false);
                    }
                });
            });
        }
    }

    fn receive(&self, rumours: &[Rumour]) {
        let (mut peers, me) = (self.peers.lock(), self.own.lock().member.incarnation);
        for rumour in rumours.iter().filter(|rumour| rumour.member.incarnation != me) {
            let rounds_until_listed = match peers.get(&rumour.member.incarnation) {
                Some(known) if known.rumour.heartbeat >= rumour.heartbeat => continue,
                Some(known) => known.rounds_until_listed.or(Some(0)),
                None => None,
            };
            let peer =
                HeardPeer { rumour: rumour.clone(), heard_at: Instant::now(), silent_rounds: 0, rounds_until_listed };
            peers.insert(rumour.member.incarnation, peer);
        }
    }

    /// Lists the newest live incarnation of each name.
    fn publish(&self) {
        let (peers, own) = (self.peers.lock(), self.own.lock());
        let live = peers.values().filter(|peer| peer.rounds_until_listed == Some(0)).map(|peer| &peer.rumour);
        let announced = live.chain([&*own]).filter(|rumour| rumour.is_announced);
        let by_name: BTreeMap<_, _> = announced.map(|rumour| (&rumour.member.name, rumour.member.clone())).collect();
        #[expect(clippy::expect_used, reason = "the names are the keys of a map")]
        let members = Members::new(by_name.into_values()).expect("names are unique");
        self.members.send_if_modified(|current| std::mem::replace(current, members) != *current);
    }

    /// Waits for a first contact, and until this node's name has fallen silent at other addresses.
    async fn discover_peers(&self) {
        for _ in 0..CONTACT_ROUNDS {
            self.look().await;
            sleep(ROUND).await;
            if self.peers.lock().values().any(|peer| peer.rounds_until_listed == Some(0)) {
                break;
            }
        }
        let me = self.own.lock().member.clone();
        let has_name = |HeardPeer { rumour: Rumour { member, is_announced, .. }, heard_at, .. }: &HeardPeer| {
            let is_namesake = member.name == me.name && member.address != me.address;
            is_namesake && *is_announced && heard_at.elapsed() <= GOSSIP_DETECTION
        };
        while self.peers.lock().values().any(has_name) {
            sleep(ROUND).await;
        }
    }
}

impl Membership for FakeGossip {
    fn members(&self) -> watch::Receiver<Members> {
        self.members.subscribe()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if state == MemberState::Joining {
                self.discover_peers().await;
            }
            self.own.lock().member.state = state;
            self.own.lock().is_announced = true;
            self.publish();
            Ok(())
        })
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        self.own.lock().is_announced = false;
        self.publish();
        self.look()
    }

    fn suspect(&self, member: &Member) -> bool {
        let is_live = self.peers.lock().get(&member.incarnation).is_some_and(|it| it.rounds_until_listed == Some(0));
        if let Some(this) = self.this.upgrade().filter(|_| is_live && self.suspects.lock().insert(member.incarnation)) {
            tokio::spawn(this.check_suspect(number_of(&member.name), member.incarnation));
        }
        is_live
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.send(None, true);
            sleep(3 * TICK + 2 * self.world.plan.jitter).await;
            self.publish();
        })
    }
}
