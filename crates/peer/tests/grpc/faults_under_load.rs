//! A connection that breaks under load, in each way that connections break.
//!
//! Whatever breaks, each request ends by its deadline with its own answer or an error, a write is done once at most, and
//! the link heals by itself.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use fastrand::Rng;
use futures_util::future::BoxFuture;
use larder_core::{
    Error, Key, PeerClient, PeerService, Value, Version,
    peer::{PeerError, PeerGet, PeerResponse, PeerWrite, ReceivedGet, WriteOp},
    testing::peer::{found, get_request, write},
};
use parking_lot::Mutex;
use tokio::{
    net::TcpListener,
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    node::{link, node, node_on},
    proxy::{Mode, Proxy},
};

const CALLERS: u64 = 48;

/// How long a request may take.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How late a caller may learn of its deadline on a machine that does much else.
const LATE_MAX: Duration = Duration::from_secs(1);

/// How long a test waits for what ought to come.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a request takes at most that finds out whether a link works again.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// How soon a link is to work again after what broke it is over.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(2);

/// How often a fault comes and goes whose requests end at once.
const ROUNDS: usize = 3;

/// Long enough for the longest pause between two attempts to connect.
const OUTAGE: Duration = Duration::from_millis(1_500);

/// How many requests see a fault, of those that end quickly.
const REQUESTS_PER_PHASE: u32 = 150;

/// A long value: it travels in chunks.
const LARGE_VALUE_LEN: usize = 600 * 1024;

/// The value of a key: its own name, over and over.
fn value_of(key: &[u8]) -> Value {
    if !key.starts_with(b"long") {
        return Value::new(Bytes::copy_from_slice(key));
    }
    let mut value = key.repeat(LARGE_VALUE_LEN.div_ceil(key.len()));
    value.truncate(LARGE_VALUE_LEN);
    Value::new(value)
}

/// A node that knows each key's value, and how often each key was written.
#[derive(Default)]
struct Ledger(Mutex<HashMap<Bytes, usize>>);

impl PeerService for Ledger {
    fn serve_get(&self, question: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        Box::pin(async move {
            if question.key.as_bytes().starts_with(b"slow") {
                sleep(Duration::from_millis(20)).await;
            }
            Ok(found(value_of(question.key.as_bytes())))
        })
    }

    fn write(&self, write: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(async move {
            if let WriteOp::Put { value, .. } = &write.op {
                assert!(*value == value_of(write.key.as_bytes()), "a value arrived under another's key");
            }
            *self.0.lock().entry(write.key.to_bytes()).or_default() += 1;
            Ok(Some("0193a5c8e00000010000002a".parse().unwrap()))
        })
    }
}

impl Ledger {
    fn write_count(&self, key: &[u8]) -> usize {
        self.0.lock().get(key).copied().unwrap_or_default()
    }
}

/// Callers who go on until they are told to stop.
struct Workload {
    link: Arc<dyn PeerClient>,
    ledger: Arc<Ledger>,
    /// A permit for each request that has ended.
    completed: Semaphore,
    failed: Semaphore,
    should_stop: AtomicBool,
}

impl Workload {
    fn start(link: Arc<dyn PeerClient>, ledger: Arc<Ledger>) -> (Arc<Self>, JoinSet<()>) {
        let (completed, failed) = (Semaphore::new(0), Semaphore::new(0));
        let load = Arc::new(Self { link, ledger, completed, failed, should_stop: AtomicBool::new(false) });
        let callers = (0..CALLERS).map(|caller| load.clone().run_caller(caller)).collect();
        (load, callers)
    }

    async fn run_caller(self: Arc<Self>, caller: u64) {
        let mut rng = Rng::with_seed(caller);
        for round in 0.. {
            if self.should_stop.load(Ordering::Relaxed) {
                return;
            }
            let kind = match rng.u8(..100) {
                0..4 => "long",
                4..14 => "slow",
                _ => "key",
            };
            let key = Key::new(format!("{kind} {caller} {round}")).unwrap();
            let deadline = Instant::now() + TIMEOUT;
            let succeeded = match rng.u8(..4) {
                0 => self.write(key, deadline, rng.bool()).await,
                _ => self.get(key, deadline).await,
            };
            let late = Instant::now().saturating_duration_since(deadline);
            assert!(late < LATE_MAX, "a caller heard {late:?} after its deadline");
            self.completed.add_permits(1);
            if !succeeded {
                self.failed.add_permits(1);
                // A link that is down answers at once.
                sleep(Duration::from_millis(10)).await;
            }
        }
    }

    async fn get(&self, key: Key, deadline: Instant) -> bool {
        match self.link.get(PeerGet { deadline, ..get_request(key.to_bytes()) }).await {
            Ok(answer) => assert!(answer == found(value_of(key.as_bytes())), "{key:?} was answered {answer:?}"),
            Err(PeerError::Unreachable { .. } | PeerError::TimedOut) => return false,
            Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => panic!("{error}"),
        }
        true
    }

    async fn write(&self, key: Key, deadline: Instant, is_delete: bool) -> bool {
        let put = WriteOp::Put { value: value_of(key.as_bytes()), ttl: None };
        let op = if is_delete { WriteOp::Delete } else { put };
        let outcome = self.link.write(PeerWrite { key: key.clone(), deadline, ..write("k", op) }).await;
        let times = self.ledger.write_count(key.as_bytes());
        match &outcome {
            Ok(_) => assert_eq!(times, 1),
            Err(PeerError::Unreachable { sent: false, .. }) => assert_eq!(times, 0),
            Err(PeerError::Unreachable { sent: true, .. } | PeerError::TimedOut) => assert!(times <= 1),
            Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => panic!("{error}"),
        }
        outcome.is_ok()
    }

    /// Waits until so many requests more have ended.
    async fn wait_for_requests(&self, count: u32) {
        self.completed.forget_permits(usize::MAX);
        let completed = timeout(TEST_TIMEOUT, self.completed.acquire_many(count)).await;
        completed.expect("requests end").unwrap().forget();
    }

    /// Waits until a request is answered.
    async fn wait_for_recovery(&self) {
        let recovered = async {
            while !self.get(Key::new("probe").unwrap(), Instant::now() + PROBE_TIMEOUT).await {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(RECOVERY_TIME_MAX, recovered).await.expect("the link heals by itself");
    }

    /// Ends it, and judges what became of the writes.
    async fn stop(self: Arc<Self>, callers: JoinSet<()>) {
        self.should_stop.store(true, Ordering::Relaxed);
        timeout(TEST_TIMEOUT, callers.join_all()).await.expect("every caller ends");
        assert!(self.ledger.0.lock().values().all(|times| *times == 1), "no write is done twice");
    }
}

/// Load through a proxy that does this and then passes everything again, so many times. Gives how many requests failed.
async fn run_with_fault(fault: Mode, times: usize) -> usize {
    let ledger = Arc::new(Ledger::default());
    let (address, _node) = node(ledger.clone()).await;
    let proxy = Proxy::before(address).await;
    let (load, callers) = Workload::start(link(proxy.address), ledger);
    for _ in 0..times {
        load.wait_for_requests(REQUESTS_PER_PHASE).await;
        proxy.set(fault);
        load.wait_for_requests(REQUESTS_PER_PHASE).await;
        proxy.set(Mode::Pass);
        load.wait_for_recovery().await;
    }
    load.clone().stop(callers).await;
    load.failed.available_permits()
}

#[tokio::test]
async fn link_recovers_from_connection_resets() {
    assert!(run_with_fault(Mode::Reset(100_000), ROUNDS).await > 0);
}

#[tokio::test]
async fn truncated_data_is_never_accepted_as_complete() {
    assert!(run_with_fault(Mode::Truncate(100_000), ROUNDS).await > 0);
}

#[tokio::test]
async fn requests_on_a_stalled_link_end_by_their_deadline() {
    assert!(run_with_fault(Mode::Stall, 1).await > 0);
}

/// As when a firewall forgets its connections.
#[tokio::test]
async fn black_holed_connection_is_replaced() {
    assert!(run_with_fault(Mode::Swallow, 1).await > 0);
}

#[tokio::test]
async fn slow_link_fails_no_requests() {
    assert_eq!(run_with_fault(Mode::Delay(Duration::from_millis(20)), 1).await, 0);
}

#[tokio::test]
async fn link_reconnects_after_the_peer_restarts() {
    let ledger = Arc::new(Ledger::default());
    let (address, running) = node(ledger.clone()).await;
    let (load, callers) = Workload::start(link(address), ledger.clone());
    load.wait_for_requests(REQUESTS_PER_PHASE).await;
    running.abort();
    load.wait_for_requests(REQUESTS_PER_PHASE).await;
    sleep(OUTAGE).await;
    let listener = TcpListener::bind(address).await.unwrap();
    let (_, _running) = node_on(listener, ledger);
    load.wait_for_recovery().await;
    load.clone().stop(callers).await;
    assert!(load.failed.available_permits() > 0);
}

/// Where a port is held by something else, or by a node that hangs before it has begun.
#[tokio::test]
async fn link_recovers_after_a_stalled_handshake() {
    let ledger = Arc::new(Ledger::default());
    let (address, _node) = node(ledger.clone()).await;
    let proxy = Proxy::before(address).await;
    proxy.set(Mode::Stall);
    let (load, callers) = Workload::start(link(proxy.address), ledger);
    load.wait_for_requests(REQUESTS_PER_PHASE).await;
    proxy.set(Mode::Pass);
    load.wait_for_recovery().await;
    load.clone().stop(callers).await;
}
