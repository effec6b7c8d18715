//! [`Network`]: the simulated connections that the real link runs over, in the simulator and in a test's cluster.
//!
//! Like TCP, a connection delivers bytes in order, and still delivers bytes in transit after the sender has given up on
//! its request. Nodes are given by their numbers, and the address of node 3 starts with `n3`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use fastrand::Rng;
use futures_util::{FutureExt, StreamExt, stream};
use larder_peer::grpc::{
    PeerEndpoint,
    simulation::{ByteStream, REFUSAL, SimulatedConnection, serve},
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{mpsc::unbounded_channel, watch},
    task::{AbortHandle, JoinSet},
    time::sleep,
};

/// How far each of the simulator's runtimes advances in its turn. A message arrives in a later tick than it was sent in.
pub const TICK: Duration = Duration::from_millis(5);

/// The first wait before a retransmission. It doubles up to the maximum, so new connections overtake old ones.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(200);
const RETRANSMISSION_MAX: Duration = Duration::from_millis(1_600);

/// The connections of a link of limited speed take turns with this many bytes, so a ping does not wait for a whole page.
const SEGMENT_LEN: usize = 16 << 10;

/// What can go wrong on the way from one node to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkFault {
    /// Each message takes up to this much longer.
    Delay(Duration),
    /// Datagrams are lost at random, and connections break with messages in them.
    Loss,
    /// Nothing passes, and the sender is not told. A connection retransmits its backlog afterwards, however old.
    Cut,
    /// Connections break as soon as they carry a message.
    Reset,
    /// The sender can connect, but its requests wait, as they do for a process that stands still.
    Hold,
    /// The sender's connections break, and its attempts to connect fail at once.
    NoRoute,
}

/// A fault, and the direction in which it applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FaultyLink {
    /// The sending node.
    pub from: usize,
    /// The receiving node.
    pub to: usize,
    /// What happens on the way.
    pub fault: LinkFault,
}

/// The properties of a network without faults.
pub struct NetworkSettings {
    /// The time of a round trip.
    pub latency: Duration,
    /// The most that a message is late, which one in four is.
    pub jitter: Duration,
    /// Decides which messages are late or lost.
    pub rng: Rng,
    /// Returns the time that all nodes share.
    pub now: Box<dyn Fn() -> Duration + Send + Sync>,
    /// The runtime of the messages in transit, which never pauses.
    pub outside: Handle,
}

/// The connections between the nodes of one cluster.
pub struct Network {
    latency: Duration,
    jitter: Duration,
    rng: Mutex<Rng>,
    now: Box<dyn Fn() -> Duration + Send + Sync>,
    outside: Handle,
    faults: watch::Sender<Vec<FaultyLink>>,
    /// The last process that listened at each address.
    listeners: Mutex<BTreeMap<Arc<str>, BoundPort>>,
    connections: Mutex<Vec<OpenConnection>>,
    queues: Mutex<LinkQueues>,
}

/// A process's endpoint, once it has one, and its runtime.
type BoundPort = (watch::Receiver<Option<PeerEndpoint>>, Handle);

struct OpenConnection {
    client: usize,
    server: usize,
    /// The tasks that deliver its two directions.
    deliveries: [AbortHandle; 2],
}

/// How busy the links of limited speed are.
#[derive(Default)]
struct LinkQueues {
    bytes_per_second: Option<u32>,
    /// When each sender will have sent what it has queued for each receiver.
    free_at: BTreeMap<(usize, usize), Duration>,
    longest_transmission: Duration,
}

/// One direction of a connection.
#[derive(Clone, Copy)]
struct Direction {
    from: usize,
    to: usize,
    carries_requests: bool,
}

struct Pipe<Task> {
    /// The task that the sender runs.
    send: Task,
    delivery: AbortHandle,
    arrived: ByteStream,
}

impl Network {
    /// Creates a network on which nothing listens.
    #[must_use]
    pub fn new(settings: NetworkSettings) -> Arc<Self> {
        let NetworkSettings { latency, jitter, rng, now, outside } = settings;
        Arc::new(Self {
            latency,
            jitter,
            rng: Mutex::new(rng),
            now,
            outside,
            faults: watch::Sender::default(),
            listeners: Mutex::default(),
            connections: Mutex::default(),
            queues: Mutex::default(),
        })
    }

    /// Begins a fault on the way from one node to another.
    pub fn begin(&self, from: usize, to: usize, fault: LinkFault) {
        self.faults.send_modify(|faults| faults.push(FaultyLink { from, to, fault }));
        if fault == LinkFault::NoRoute {
            self.break_connections(|client, server| (client, server) == (from, to));
        }
    }

    /// Ends a fault, however often it has begun.
    pub fn end(&self, from: usize, to: usize, fault: LinkFault) {
        self.end_all(|link| link == FaultyLink { from, to, fault });
    }

    /// Ends the selected faults.
    pub fn end_all(&self, is_selected: impl Fn(FaultyLink) -> bool) {
        self.faults.send_modify(|faults| faults.retain(|link| !is_selected(*link)));
    }

    /// Breaks the connections that `is_selected` picks by their client and their server.
    pub fn break_connections(&self, is_selected: impl Fn(usize, usize) -> bool) {
        let mut connections = self.connections.lock();
        for broken in connections.extract_if(.., |connection| is_selected(connection.client, connection.server)) {
            broken.deliveries.iter().for_each(AbortHandle::abort);
        }
    }

    /// Limits the speed of each link from now on.
    pub fn limit_speed(&self, bytes_per_second: Option<u32>) {
        self.queues.lock().bytes_per_second = bytes_per_second;
    }

    /// Returns the most that the speed of the links has added to any message.
    #[must_use]
    pub fn longest_transmission(&self) -> Duration {
        self.queues.lock().longest_transmission
    }

    /// Returns whether the next message from one node to another is lost.
    #[must_use]
    pub fn loses_message(&self, from: usize, to: usize) -> bool {
        self.has_fault(from, to, LinkFault::Loss) && self.rng.lock().u32(..8) == 0
    }

    /// Returns how late the next message from one node to another is.
    #[must_use]
    pub fn delay(&self, from: usize, to: usize) -> Duration {
        let planned = self.faults.borrow().iter().find_map(|link| match link.fault {
            LinkFault::Delay(max) if (link.from, link.to) == (from, to) => Some(max),
            _ => None,
        });
        let mut rng = self.rng.lock();
        let max = planned.or_else(|| (rng.u32(..4) == 0).then_some(self.jitter)).unwrap_or_default();
        Duration::from_millis(rng.u64(..=max.as_millis() as u64))
    }

    /// Binds a port. As in the kernel's queue, its connections wait until the returned sender gets an endpoint.
    /// Dropping the sender closes the port.
    #[must_use]
    pub fn listen(&self, address: Arc<str>) -> watch::Sender<Option<PeerEndpoint>> {
        let (port, endpoint) = watch::channel(None);
        self.listeners.lock().insert(address, (endpoint, Handle::current()));
        port
    }

    /// Connects the node `client` to `address`. The response is a refusal if no process listens there.
    #[must_use]
    pub fn connect(self: &Arc<Self>, client: usize, address: &str, requests: ByteStream) -> SimulatedConnection {
        let server = number_of(address);
        if self.has_fault(client, server, LinkFault::NoRoute) {
            return unreachable();
        }
        let is_cut = self.has_fault(client, server, LinkFault::Cut) || self.has_fault(server, client, LinkFault::Cut);
        let back = Direction { from: server, to: client, carries_requests: false };
        let listener = self.listeners.lock().get(address).cloned();
        let Some((mut port, runtime)) = listener.filter(|(port, _)| port.has_changed().is_ok()) else {
            let refusal = self.pipe(back, stream::iter([REFUSAL.into()]).boxed());
            self.outside.spawn(refusal.send);
            return SimulatedConnection { responses: refusal.arrived, is_reachable: !is_cut };
        };
        let requests = self.pipe(Direction { from: client, to: server, carries_requests: true }, requests);
        let accepted = async move {
            let endpoint = port.wait_for(Option::is_some).await.ok().and_then(|endpoint| endpoint.clone());
            endpoint.map_or_else(|| stream::empty().boxed(), |endpoint| serve(endpoint, requests.arrived))
        };
        let responses = self.pipe(back, accepted.flatten_stream().boxed());
        runtime.spawn(responses.send);
        let mut sending = JoinSet::new();
        sending.spawn(requests.send);

        let mut connections = self.connections.lock();
        connections.retain(|connection| !connection.deliveries.iter().all(AbortHandle::is_finished));
        connections.push(OpenConnection { client, server, deliveries: [requests.delivery, responses.delivery] });
        // Dropping the responses closes the connection.
        let responses = responses.arrived.inspect(move |_| {
            let _open = &sending;
        });
        SimulatedConnection { responses: responses.boxed(), is_reachable: !is_cut }
    }

    fn pipe(self: &Arc<Self>, direction: Direction, mut sent: ByteStream) -> Pipe<impl Future<Output = ()> + use<>> {
        let Direction { from, to, carries_requests } = direction;
        let (enter, mut in_transit) = unbounded_channel();
        let (deliver, mut arrived) = unbounded_channel();
        let network = self.clone();
        let send = async move {
            while let Some(bytes) = sent.next().await {
                // Timers count in milliseconds, so the requests take the whole time of a round trip.
                let latency = if carries_requests { network.latency } else { Duration::ZERO };
                let latency = latency + network.delay(from, to);
                // The sender learns of a broken connection only from the other direction.
                let enter = |segment| drop(enter.send(((network.now)() + latency, segment)));
                network.transmit(from, to, bytes, enter).await;
            }
        };
        let network = self.clone();
        let delivery = self.outside.spawn(async move {
            while let Some((due, bytes)) = in_transit.recv().await {
                if due > (network.now)() {
                    sleep(due - (network.now)()).await;
                }
                network.wait_until_open(direction).await;
                let is_broken = network.has_fault(from, to, LinkFault::Reset) || network.loses_message(from, to);
                if is_broken || deliver.send(bytes).is_err() {
                    break;
                }
            }
            network.wait_until_open(direction).await;
        });
        let arrived = stream::poll_fn(move |cx| arrived.poll_recv(cx)).boxed();
        Pipe { send, delivery: delivery.abort_handle(), arrived }
    }

    /// Passes `bytes` to `send` as fast as the link allows.
    async fn transmit(&self, from: usize, to: usize, mut bytes: Bytes, send: impl Fn(Bytes)) {
        let began = (self.now)();
        let Some(speed) = self.queues.lock().bytes_per_second else { return send(bytes) };
        while !bytes.is_empty() {
            let segment = bytes.split_to(bytes.len().min(SEGMENT_LEN));
            let now = (self.now)();
            let wait = {
                let mut queues = self.queues.lock();
                let free_at = queues.free_at.entry((from, to)).or_default();
                let sent_at = now.max(*free_at) + Duration::from_secs(segment.len() as u64) / speed;
                *free_at = sent_at;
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

    async fn wait_until_open(&self, Direction { from, to, carries_requests }: Direction) {
        if carries_requests && self.has_fault(from, to, LinkFault::Hold) {
            let hold = FaultyLink { from, to, fault: LinkFault::Hold };
            // This cannot fail, because the network owns the sender.
            drop(self.faults.subscribe().wait_for(|faults| !faults.contains(&hold)).await);
        }
        let mut wait = RETRANSMISSION_MIN;
        while self.has_fault(from, to, LinkFault::Cut) {
            sleep(wait).await;
            wait = RETRANSMISSION_MAX.min(wait * 2);
        }
    }

    fn has_fault(&self, from: usize, to: usize, fault: LinkFault) -> bool {
        self.faults.borrow().contains(&FaultyLink { from, to, fault })
    }
}

/// Returns a connection that fails before any host has answered.
pub(crate) fn unreachable() -> SimulatedConnection {
    SimulatedConnection { responses: stream::empty().boxed(), is_reachable: false }
}

/// Returns a node's number from its name or address, which both start like `n3`.
///
/// # Panics
///
/// If the name starts otherwise.
#[must_use]
pub fn number_of(name: &str) -> usize {
    let digits = name.strip_prefix('n').and_then(|rest| rest.split(|next: char| !next.is_ascii_digit()).next());
    let number = digits.and_then(|digits| digits.parse().ok());
    number.unwrap_or_else(|| panic!("{name:?} does not start with `n` and the number of a node"))
}
