//! Injects each kind of connection fault under load.
//!
//! Every request must end by its deadline with the correct response or an error, every write must be applied at most
//! once, and the link must recover by itself.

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
use larder_testkit::{
    loopback::own_address,
    proxy::{Mode, Proxy},
};
use parking_lot::Mutex;
use tokio::{
    net::TcpListener,
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::node::{link, node, node_on};

const CALLERS: u64 = 48;

/// How long a request may take.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long after its deadline a request may complete, to allow for a busy machine.
const LATE_MAX: Duration = Duration::from_secs(1);

/// How long a test waits for an expected event.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout of the requests that check whether the link has recovered.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// The link must recover within this time after a fault ends.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(2);

/// The number of repetitions for faults that fail requests immediately.
const ROUNDS: usize = 3;

/// Long enough for the reconnect backoff to reach its maximum.
const OUTAGE: Duration = Duration::from_millis(1_500);

/// The number of requests that must complete before and during each fault.
const REQUESTS_PER_PHASE: u32 = 150;

/// A value size that requires chunking.
const LARGE_VALUE_LEN: usize = 600 * 1024;

/// Returns the test value for a key: the key itself, repeated to a large size if it starts with `long`.
fn value_of(key: &[u8]) -> Value {
    if !key.starts_with(b"long") {
        return Value::new(Bytes::copy_from_slice(key));
    }
    let mut value = key.repeat(LARGE_VALUE_LEN.div_ceil(key.len()));
    value.truncate(LARGE_VALUE_LEN);
    Value::new(value)
}

/// A service that has a value for every key and counts the writes to each key.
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
                assert!(*value == value_of(write.key.as_bytes()), "a value arrived under the wrong key");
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

/// Concurrent callers that send requests until they are stopped.
struct Workload {
    link: Arc<dyn PeerClient>,
    ledger: Arc<Ledger>,
    /// Gains a permit for each completed request.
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
            assert!(late < LATE_MAX, "a request completed {late:?} after its deadline");
            self.completed.add_permits(1);
            if !succeeded {
                self.failed.add_permits(1);
                // Avoid spinning, because a link that is down fails requests immediately.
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

    /// Waits until the given number of further requests have completed.
    async fn wait_for_requests(&self, count: u32) {
        self.completed.forget_permits(usize::MAX);
        let completed = timeout(TEST_TIMEOUT, self.completed.acquire_many(count)).await;
        completed.expect("requests end").unwrap().forget();
    }

    /// Waits until a request succeeds.
    async fn wait_for_recovery(&self) {
        let recovered = async {
            while !self.get(Key::new("probe").unwrap(), Instant::now() + PROBE_TIMEOUT).await {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(RECOVERY_TIME_MAX, recovered).await.expect("the link heals by itself");
    }

    /// Stops the callers and asserts that no write was applied twice.
    async fn stop(self: Arc<Self>, callers: JoinSet<()>) {
        self.should_stop.store(true, Ordering::Relaxed);
        timeout(TEST_TIMEOUT, callers.join_all()).await.expect("every caller ends");
        assert!(self.ledger.0.lock().values().all(|times| *times == 1), "no write is done twice");
    }
}

/// Runs the workload through a proxy that repeatedly injects and clears `fault`. Returns the number of failed requests.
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
#[ignore = "needs an idle machine"]
async fn link_recovers_from_connection_resets() {
    assert!(run_with_fault(Mode::Reset(100_000), ROUNDS).await > 0);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn truncated_data_is_never_accepted_as_complete() {
    assert!(run_with_fault(Mode::Truncate(100_000), ROUNDS).await > 0);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn requests_on_a_stalled_link_end_by_their_deadline() {
    assert!(run_with_fault(Mode::Stall, 1).await > 0);
}

/// Simulates a firewall that has lost its connection state.
#[tokio::test]
#[ignore = "needs an idle machine"]
async fn black_holed_connection_is_replaced() {
    assert!(run_with_fault(Mode::Swallow, 1).await > 0);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn slow_link_fails_no_requests() {
    assert_eq!(run_with_fault(Mode::Delay(Duration::from_millis(20)), 1).await, 0);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn link_reconnects_after_the_peer_restarts() {
    let ledger = Arc::new(Ledger::default());
    let (address, running) = node_on(TcpListener::bind(own_address()).await.unwrap(), ledger.clone());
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

/// Simulates a port held by another program, or a node that hangs during startup.
#[tokio::test]
#[ignore = "needs an idle machine"]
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
