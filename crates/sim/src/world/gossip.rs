//! [`FakeGossip`]: heartbeats over the simulated network, with the timing of the real gossip.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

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
        let gossip = Arc::new(Self { world, node, own, peers: Mutex::default(), members: watch::Sender::default() });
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

    fn send(&self, only_to: Option<usize>, wants_reply: bool) {
        let (world, from) = (&self.world, self.node);
        self.own.lock().heartbeat += 1;
        let own = self.own.lock().clone();
        let rumours: Arc<[Rumour]> = self.peers.lock().values().map(|peer| peer.rumour.clone()).chain([own]).collect();
        for (&to, port) in &*world.gossip_ports.0.lock() {
            if to == from
                || only_to.is_some_and(|only| only != to)
                || world.is_cut(from, to)
                || world.loses_message(from, to)
            {
                continue;
            }
            let ((receiver, runtime), rumours) = (port.clone(), rumours.clone());
            let delay = world.latency(from, to) + world.membership_lag(to);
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

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.send(None, true);
            sleep(3 * TICK + 2 * self.world.plan.jitter).await;
            self.publish();
        })
    }
}
