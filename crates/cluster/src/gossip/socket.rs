//! A UDP transport for chitchat that [encrypts](DatagramCipher) every datagram.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use chitchat::{
    ChitchatMessage, Deserializable, Serializable,
    transport::{Socket, Transport},
};
use larder_core::Clock;
use parking_lot::Mutex;
use tokio::{
    net::UdpSocket,
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    GossipTraffic,
    cipher::{DatagramCipher, DatagramError, OVERHEAD},
    screen::{MessageScreen, ScreenError},
};

/// The longest payload of a UDP datagram over IPv4, in bytes.
pub(super) const DATAGRAM_LEN_MAX: usize = 65_507;

/// How long to wait after a receive error, so that a persistent error does not cause a busy loop.
const RECEIVE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The minimum interval between warnings of one kind, because anyone who can reach the port can trigger them.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// How long a datagram with a skewed timestamp counts as a problem. Its sender tries again sooner.
const SKEW_NOTICE_TIME: Duration = Duration::from_secs(15);

/// Decides whether an outgoing datagram is sent. Tests use it to simulate partitions and record traffic.
pub(super) type SendFilter = Arc<dyn Fn(SocketAddr, &[u8]) -> bool + Send + Sync>;

/// Traffic counters that the socket shares with the membership.
#[derive(Default)]
pub(super) struct SocketCounters {
    sent: AtomicU64,
    sent_bytes: AtomicU64,
    received: AtomicU64,
    received_bytes: AtomicU64,
    longest: AtomicU64,
    refused: AtomicU64,
    /// When a datagram was last refused because of its timestamp, and its sender.
    last_skewed: Mutex<Option<(Instant, SocketAddr)>>,
    /// The number of completed exchanges that this node initiated.
    pub(super) exchanges: watch::Sender<u64>,
}

impl SocketCounters {
    /// Returns the sender of a recent datagram whose timestamp was far from this node's clock.
    pub(super) fn skewed_sender(&self) -> Option<SocketAddr> {
        let (refused_at, from) = (*self.last_skewed.lock())?;
        (refused_at.elapsed() < SKEW_NOTICE_TIME).then_some(from)
    }

    pub(super) fn traffic(&self) -> GossipTraffic {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        GossipTraffic {
            sent: read(&self.sent),
            sent_bytes: read(&self.sent_bytes),
            received: read(&self.received),
            received_bytes: read(&self.received_bytes),
            longest: read(&self.longest),
            refused: read(&self.refused),
        }
    }
}

/// A chitchat transport around an already bound socket. It can be opened only once.
pub(super) struct EncryptedUdp(Mutex<Option<EncryptedSocket>>);

impl EncryptedUdp {
    pub(super) fn new(
        udp: UdpSocket,
        cipher: DatagramCipher,
        clock: Arc<dyn Clock>,
        filter: Option<SendFilter>,
    ) -> (Self, Arc<SocketCounters>) {
        let counters = Arc::new(SocketCounters::default());
        let socket = EncryptedSocket {
            udp,
            cipher,
            screen: MessageScreen::default(),
            clock,
            filter,
            counters: counters.clone(),
            plaintext: Vec::new(),
            outgoing: Vec::new(),
            incoming: vec![0; DATAGRAM_LEN_MAX + 1].into(),
            warned: [None; 5],
        };
        (Self(Mutex::new(Some(socket))), counters)
    }
}

#[async_trait]
impl Transport for EncryptedUdp {
    async fn open(&self, _bound: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().take();
        Ok(Box::new(socket.ok_or_else(|| anyhow::anyhow!("the socket was already opened"))?))
    }
}

struct EncryptedSocket {
    udp: UdpSocket,
    cipher: DatagramCipher,
    screen: MessageScreen,
    clock: Arc<dyn Clock>,
    filter: Option<SendFilter>,
    counters: Arc<SocketCounters>,
    plaintext: Vec<u8>,
    outgoing: Vec<u8>,
    incoming: Box<[u8]>,
    /// When each [`WarningKind`] was last logged.
    warned: [Option<Instant>; 5],
}

/// The kinds of warning, each rate-limited separately.
#[derive(Clone, Copy)]
enum WarningKind {
    Unauthenticated,
    OtherCluster,
    ClockSkew,
    Malformed,
    TooLong,
}

#[async_trait]
impl Socket for EncryptedSocket {
    /// Never fails: an error would stop chitchat, and UDP delivery is best effort anyway.
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.plaintext.clear();
        message.serialize(&mut self.plaintext);
        self.screen.note_sent(&self.plaintext);
        if self.plaintext.len() + OVERHEAD > DATAGRAM_LEN_MAX {
            let len = self.plaintext.len();
            self.warn(WarningKind::TooLong, || {
                tracing::error!(len, "too many members to fit in a gossip datagram: use etcd or Consul");
            });
            return Ok(());
        }
        self.cipher.seal(&self.plaintext, self.clock.wall_ms(), &mut self.outgoing);
        if self.filter.as_ref().is_none_or(|filter| filter(to, &self.outgoing)) {
            match self.udp.send_to(&self.outgoing, to).await {
                Ok(len) => {
                    let len = len as u64;
                    self.counters.sent.fetch_add(1, Ordering::Relaxed);
                    self.counters.sent_bytes.fetch_add(len, Ordering::Relaxed);
                    self.counters.longest.fetch_max(len, Ordering::Relaxed);
                }
                Err(error) => tracing::debug!(%to, %error, "gossip can't be sent"),
            }
        }
        if matches!(message, ChitchatMessage::Ack { .. }) {
            self.counters.exchanges.send_modify(|exchanges| *exchanges += 1);
        }
        Ok(())
    }

    /// Never fails, because an error would stop chitchat.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            match self.udp.recv_from(&mut self.incoming).await {
                Ok((len, from)) => {
                    if let Some(message) = self.decode_incoming(len, from) {
                        return Ok((from, message));
                    }
                }
                // An earlier datagram was sent to a closed port.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                Err(error) => {
                    tracing::debug!(%error, "gossip can't be received");
                    sleep(RECEIVE_RETRY_DELAY).await;
                }
            }
        }
    }
}

impl EncryptedSocket {
    fn decode_incoming(&mut self, len: usize, from: SocketAddr) -> Option<ChitchatMessage> {
        self.counters.received.fetch_add(1, Ordering::Relaxed);
        self.counters.received_bytes.fetch_add(len as u64, Ordering::Relaxed);
        let opened = self.cipher.open(&self.incoming[..len], self.clock.wall_ms(), Instant::now());
        match opened.map(|plaintext| decode(&mut self.screen, plaintext)) {
            Ok(Ok(message)) => return Some(message),
            Ok(Err(ScreenError::Malformed)) => self.warn(WarningKind::Malformed, || {
                tracing::warn!(%from, "ignoring a malformed gossip message from a sender that has the cluster's key");
            }),
            Ok(Err(ScreenError::TooManyNodes)) => self.warn(WarningKind::TooLong, || {
                tracing::error!(%from, "too many members to fit in a gossip datagram: use etcd or Consul");
            }),
            Err(error) => self.log_unopened(error, from),
        }
        self.counters.refused.fetch_add(1, Ordering::Relaxed);
        None
    }

    fn log_unopened(&mut self, error: DatagramError, from: SocketAddr) {
        if error == DatagramError::ClockSkew {
            *self.counters.last_skewed.lock() = Some((Instant::now(), from));
        }
        match error {
            DatagramError::Unauthenticated => self.warn(WarningKind::Unauthenticated, || {
                tracing::warn!(%from, "can't decrypt a gossip datagram: all nodes need the same cluster.gossip_key");
            }),
            DatagramError::ClockSkew => self.warn(WarningKind::ClockSkew, || {
                tracing::warn!(%from, "a gossip timestamp is far from this node's clock: synchronize the nodes' clocks");
            }),
            DatagramError::OtherCluster => self.warn(WarningKind::OtherCluster, || {
                tracing::warn!(%from, "ignoring gossip from another cluster: its nodes have a different cluster.name");
            }),
            DatagramError::Replay => tracing::debug!(%from, "ignoring a replayed gossip datagram"),
        }
    }

    fn warn(&mut self, kind: WarningKind, log: impl FnOnce()) {
        let now = Instant::now();
        let last = &mut self.warned[kind as usize];
        if last.is_none_or(|last| now - last >= WARN_INTERVAL) {
            *last = Some(now);
            log();
        }
    }
}

fn decode(screen: &mut MessageScreen, mut plaintext: &[u8]) -> Result<ChitchatMessage, ScreenError> {
    screen.admit(plaintext)?;
    let message = ChitchatMessage::deserialize(&mut plaintext).ok();
    message.filter(|_| plaintext.is_empty()).ok_or(ScreenError::Malformed)
}
