//! The simulated connections that the real link runs over. Like TCP, a connection delivers bytes in order, and still
//! delivers bytes in transit after the sender has given up on its request.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use larder_peer::grpc::{
    PeerEndpoint,
    simulation::{ByteStream, REFUSAL, serve},
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{mpsc::unbounded_channel, watch},
    task::JoinSet,
    time::sleep,
};

use super::{TICK, World, number_of};
use crate::plan::{Fault, NODES_MAX};

/// The first wait before a retransmission. It doubles up to the maximum, so new connections overtake old ones.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(200);
const RETRANSMISSION_MAX: Duration = Duration::from_millis(1_600);

/// The connections of a link of limited speed take turns with this many bytes, so a ping does not wait for a whole page.
const SEGMENT_LEN: usize = 16 << 10;

/// How busy the links of limited speed are.
#[derive(Default)]
pub(super) struct LinkQueues {
    /// When each sender will have sent what it has queued for each receiver.
    free_at: [[Duration; NODES_MAX]; NODES_MAX],
    longest_transmission: Duration,
}

/// The last process that listened at each address.
#[derive(Default)]
pub(super) struct Listeners(Mutex<BTreeMap<Arc<str>, BoundPort>>);

/// A process's endpoint, once it has one, and its runtime.
type BoundPort = (watch::Receiver<Option<PeerEndpoint>>, Handle);

impl World {
    /// Binds a port. As in the kernel's queue, its connections wait until the returned sender gets an endpoint.
    /// Dropping the sender closes the port.
    pub(super) fn listen(&self, address: Arc<str>) -> watch::Sender<Option<PeerEndpoint>> {
        let (port, endpoint) = watch::channel(None);
        self.listeners.0.lock().insert(address, (endpoint, Handle::current()));
        port
    }

    /// Returns whether the host at `address` would answer the current node's attempt to connect.
    pub(crate) fn is_reachable(&self, address: &str) -> bool {
        let (client, server) = (self.current_node(), number_of(address));
        !self.is_cut(client, server) && !self.is_cut(server, client)
    }

    /// Connects the current node to `address`, and returns the responses. They are a refusal if no process listens there.
    pub(crate) fn connect(self: &Arc<Self>, address: &str, requests: ByteStream) -> ByteStream {
        let (client, server) = (self.current_node(), number_of(address));
        let (send_requests, requests) = self.pipe(client, server, requests);
        let listener = self.listeners.0.lock().get(address).cloned();
        let Some((mut port, runtime)) = listener.filter(|(port, _)| port.has_changed().is_ok()) else {
            let (refuse, refusal) = self.pipe(server, client, stream::iter([REFUSAL.into()]).boxed());
            self.outside.spawn(refuse);
            return refusal;
        };
        let accepted = async move {
            let endpoint = port.wait_for(Option::is_some).await.ok().and_then(|endpoint| endpoint.clone());
            endpoint.map_or_else(|| stream::empty().boxed(), |endpoint| serve(endpoint, requests))
        };
        let (send_responses, responses) = self.pipe(server, client, accepted.flatten_stream().boxed());
        runtime.spawn(send_responses);
        let mut sending = JoinSet::new();
        sending.spawn(send_requests);
        // Dropping the responses closes the connection.
        Box::pin(responses.inspect(move |_| {
            let _open = &sending;
        }))
    }

    /// Returns one direction of a connection: the task that its sender runs, and the bytes that arrive.
    fn pipe(
        self: &Arc<Self>,
        from: usize,
        to: usize,
        mut sent: ByteStream,
    ) -> (impl Future<Output = ()> + use<>, ByteStream) {
        let ((enter, mut in_transit), (deliver, mut arrived)) = (unbounded_channel(), unbounded_channel());
        let world = self.clone();
        let send = async move {
            while let Some(bytes) = sent.next().await {
                let latency = world.latency(from, to);
                // The sender learns of a broken connection only from the other direction.
                let enter = |segment| drop(enter.send((world.tick_start() + latency, segment)));
                world.transmit(from, to, bytes, enter).await;
            }
        };
        let world = self.clone();
        self.outside.spawn(async move {
            while let Some((due, bytes)) = in_transit.recv().await {
                if due > world.tick_start() {
                    sleep(due - world.tick_start()).await;
                }
                world.retransmit_while_cut(from, to).await;
                if world.is_reset(from, to) || world.loses_message(from, to) || deliver.send(bytes).is_err() {
                    break;
                }
            }
            world.retransmit_while_cut(from, to).await;
        });
        (send, stream::poll_fn(move |cx| arrived.poll_recv(cx)).boxed())
    }

    /// Passes `bytes` to `send` as fast as the link allows.
    async fn transmit(&self, from: usize, to: usize, mut bytes: Bytes, send: impl Fn(Bytes)) {
        let began = self.tick_start();
        let speed = self.plan.link_bytes_per_second.filter(|_| began >= self.plan.faults[0].start);
        let Some(speed) = speed else { return send(bytes) };
        while !bytes.is_empty() {
            let segment = bytes.split_to(bytes.len().min(SEGMENT_LEN));
            let now = self.tick_start();
            let wait = {
                let mut queues = self.link_queues.lock();
                let sent_at = queues.free_at[from][to].max(now) + Duration::from_secs(segment.len() as u64) / speed;
                queues.free_at[from][to] = sent_at;
                queues.longest_transmission = queues.longest_transmission.max(sent_at - began);
                sent_at - now
            };
            // Any message takes a tick.
            if wait > TICK {
                sleep(wait - TICK).await;
            }
            send(segment);
        }
    }

    /// Returns the most that the speed of the links has added to any message.
    pub(crate) fn longest_transmission(&self) -> Duration {
        self.link_queues.lock().longest_transmission
    }

    async fn retransmit_while_cut(&self, from: usize, to: usize) {
        let mut wait = RETRANSMISSION_MIN;
        while self.is_cut(from, to) {
            sleep(wait).await;
            wait = RETRANSMISSION_MAX.min(wait * 2);
        }
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.faults().any(|fault| cuts(fault, from, to))
    }

    fn is_reset(&self, from: usize, to: usize) -> bool {
        [from, to].into_iter().any(|node| self.has_fault(Fault::Reset { node }))
    }

    pub(super) fn drops_gossip(&self, from: usize, to: usize) -> bool {
        self.faults().any(|fault| match fault {
            Fault::Firewall { node, hears_gossip } => node == to && !hears_gossip,
            _ => cuts(fault, from, to),
        })
    }

    pub(super) fn loses_message(&self, from: usize, to: usize) -> bool {
        [from, to].into_iter().any(|node| self.has_fault(Fault::Loss { node })) && self.one_in(8)
    }

    pub(super) fn latency(&self, sender: usize, receiver: usize) -> Duration {
        let delay = self.faults().find_map(|fault| match fault {
            Fault::Delay { from, to, max } if (from, to) == (sender, receiver) => Some(max),
            _ => None,
        });
        delay.or(self.one_in(4).then_some(self.plan.jitter)).map_or(Duration::ZERO, |max| self.up_to(max))
    }

    /// Returns how late news of the members reaches a node.
    pub(super) fn membership_lag(&self, receiver: usize) -> Duration {
        let lag = self.faults().find_map(|fault| match fault {
            Fault::RegistryLag { node, by } if node == receiver => Some(by),
            _ => None,
        });
        lag.unwrap_or_default()
    }
}

fn cuts(fault: Fault, from: usize, to: usize) -> bool {
    match fault {
        Fault::Split { minority } => (minority >> from) & 1 != (minority >> to) & 1,
        Fault::Firewall { node, .. } => node == from || node == to,
        Fault::Crash { node, moves, .. } => moves && node == from,
        _ => fault == Fault::Cut { from, to },
    }
}
