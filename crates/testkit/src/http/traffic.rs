//! Simulated clients that repeatedly get every key through a list of nodes, and record the results.
//!
//! A client retries once on another node if the first is unreachable or returns an error. Each test decides whether
//! such retries are acceptable.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::{
    client::{Connections, get, key_path, origin_value},
    origin::Origin,
};
use crate::{
    daemon::Daemon,
    poll::POLL_INTERVAL,
    pool::{ClientControl, ClientPool},
};

/// A failed get is retried once, on another node.
const ATTEMPTS_MAX: usize = 2;

/// Longer than a node's default request timeout of ten seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The pace of [`Traffic::with_new_keys`]. A busy machine keeps up with it, and a disruption of 100 ms still meets gets.
const NEW_KEYS_PAUSE: Duration = Duration::from_millis(3);

/// The keys, concurrency and pace of the traffic.
pub struct TrafficPlan {
    pub keys: Vec<String>,
    /// Whether a new key follows each of `keys`, and every key goes to all nodes in turn instead of a random one.
    pub adds_new_keys: bool,
    pub callers: usize,
    /// The minimum interval between one caller's gets.
    pub pause: Duration,
    /// Maps a key to its request path.
    pub path: fn(&str) -> String,
    /// The length of the windows in which gets and loads are counted.
    pub window: Duration,
}

/// The gets and loads in one time window.
#[derive(Clone, Copy, Debug)]
pub struct WindowCounts {
    pub gets: usize,
    /// The number of origin requests.
    pub loads: usize,
}

impl WindowCounts {
    /// Returns the fraction of gets that caused no load. A get and its load can be counted in different windows, so a
    /// window without hits may have more loads than gets.
    pub fn hit_ratio(self) -> f64 {
        (1.0 - self.loads as f64 / self.gets.max(1) as f64).max(0.0)
    }
}

/// The results of all gets.
#[derive(Clone, Debug, Default)]
pub struct TrafficReport {
    pub gets: usize,
    /// Attempts that failed to connect or got no response.
    pub unreached: usize,
    /// Attempts that got an error or a wrong value.
    pub refused: Vec<String>,
    /// Gets that failed on both attempts.
    pub failed: Vec<String>,
    pub slowest: Duration,
    /// The counts per window, oldest first.
    pub windows: Vec<WindowCounts>,
}

impl TrafficReport {
    /// Asserts that every get succeeded at its first attempt.
    #[track_caller]
    pub fn assert_undisturbed(&self) {
        assert!(self.unreached == 0 && self.refused.is_empty(), "{} unreached; {:?}", self.unreached, self.refused);
    }
}

/// A set of running clients, which stop when this is dropped.
pub struct Traffic {
    shared: Arc<TrafficState>,
    pool: ClientPool,
}

struct TrafficState {
    plan: TrafficPlan,
    addresses: Mutex<Vec<SocketAddr>>,
    started: AtomicUsize,
    /// The number of completed gets per caller.
    completed: Box<[AtomicUsize]>,
    report: Mutex<TrafficReport>,
}

/// The reason an attempt failed.
enum AttemptError {
    Unreachable(String),
    BadResponse(String),
}

impl Traffic {
    /// Starts clients that cycle through the keys, using the nodes at the given addresses.
    pub fn start(plan: TrafficPlan, addresses: impl IntoIterator<Item = SocketAddr>, origin: &Origin) -> Self {
        let shared = Arc::new(TrafficState {
            completed: (0..plan.callers).map(|_| AtomicUsize::new(0)).collect(),
            plan,
            addresses: Mutex::new(addresses.into_iter().collect()),
            started: AtomicUsize::new(0),
            report: Mutex::default(),
        });
        let mut pool = ClientPool::default();
        for caller in 0..shared.plan.callers {
            pool.spawn(|control| run_caller(control, shared.clone(), caller));
        }
        pool.spawn(|control| record_windows(control, shared.clone(), origin.clone()));
        Self { shared, pool }
    }

    /// Starts one client that alternates between the `cached` keys and new ones, whose names start with `new`.
    pub fn with_new_keys(nodes: &[&Daemon], cached: impl IntoIterator<Item = String>, origin: &Origin) -> Self {
        let plan = TrafficPlan {
            keys: Vec::from_iter(cached),
            adds_new_keys: true,
            callers: 1,
            pause: NEW_KEYS_PAUSE,
            path: |key| key_path(key),
            window: Duration::from_millis(100),
        };
        Self::start(plan, nodes.iter().map(|node| node.client_address), origin)
    }

    /// Adds a node to the clients' address list.
    pub fn add_node(&self, address: SocketAddr) {
        self.shared.addresses.lock().push(address);
    }

    /// Removes a node from the clients' address list.
    pub fn remove_node(&self, address: SocketAddr) {
        self.shared.addresses.lock().retain(|known| *known != address);
    }

    /// Waits until one more get of every key has completed.
    pub async fn wait_for_full_pass(&self) {
        let end = self.shared.started.load(Relaxed) + self.shared.plan.keys.len();
        while self.shared.started.load(Relaxed) < end {
            sleep(POLL_INTERVAL).await;
        }
        self.wait_for_in_flight().await;
    }

    /// Waits for the gets currently in flight to complete.
    pub async fn wait_for_in_flight(&self) {
        let completed = || self.shared.completed.iter().map(|completed| completed.load(Relaxed)).collect::<Vec<_>>();
        let before = completed();
        while completed().iter().zip(&before).any(|(now, before)| now == before) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the clients and returns their results.
    pub async fn stop(self) -> TrafficReport {
        let control = self.pool.stop().await;
        let report = self.shared.report.lock().clone();
        TrafficReport { gets: control.requests(), slowest: control.latency_max(), ..report }
    }
}

async fn run_caller(control: ClientControl, shared: Arc<TrafficState>, caller: usize) {
    let mut random = Rng::with_seed(caller as u64);
    let TrafficPlan { keys, adds_new_keys, pause, .. } = &shared.plan;
    let mut connections = Connections::default();
    let mut ticker = interval(*pause);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while control.is_running() {
        ticker.tick().await;
        let number = shared.started.fetch_add(1, Relaxed);
        let round = number / shared.addresses.lock().len();
        let (key, first) = match adds_new_keys {
            false => (&keys[number % keys.len()], random.usize(..)),
            true if round.is_multiple_of(2) => (&keys[round / 2 % keys.len()], number),
            true => (&format!("new{round}"), number),
        };
        let start = Instant::now();
        shared.get(key, first, &mut connections).await;
        shared.completed[caller].fetch_add(1, Relaxed);
        control.record(start.elapsed());
    }
}

/// Records the number of gets and loads in each window.
async fn record_windows(control: ClientControl, shared: Arc<TrafficState>, origin: Origin) {
    let mut ticker = interval(shared.plan.window);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker.tick().await;
    let mut before = WindowCounts { gets: control.requests(), loads: origin.request_count() };
    while control.is_running() {
        ticker.tick().await;
        let mut report = shared.report.lock();
        let now = WindowCounts { gets: control.requests(), loads: origin.request_count() };
        report.windows.push(WindowCounts { gets: now.gets - before.gets, loads: now.loads - before.loads });
        before = now;
    }
}

impl TrafficState {
    async fn get(&self, key: &str, first: usize, connections: &mut Connections) {
        for attempt in 0..ATTEMPTS_MAX {
            let address = {
                let addresses = self.addresses.lock();
                addresses[(first + attempt) % addresses.len()]
            };
            let result = timeout(RESPONSE_TIMEOUT, self.try_get(key, address, connections)).await;
            let error = match result {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error,
                Err(_) => AttemptError::Unreachable(format!("no answer in {RESPONSE_TIMEOUT:?}")),
            };
            connections.close(address);
            let mut report = self.report.lock();
            let reason = match error {
                AttemptError::Unreachable(reason) => {
                    report.unreached += 1;
                    reason
                }
                AttemptError::BadResponse(reason) => {
                    report.refused.push(format!("{key} at {address}: {reason}"));
                    reason
                }
            };
            if attempt + 1 == ATTEMPTS_MAX {
                report.failed.push(format!("{key} at {address}: {reason}"));
            }
        }
    }

    async fn try_get(&self, key: &str, address: SocketAddr, connections: &mut Connections) -> Result<(), AttemptError> {
        let result = connections.send(address, get(&(self.plan.path)(key))).await;
        let response = result.map_err(|error| AttemptError::Unreachable(error.to_string()))?;
        if response.status == 200 && response.body == origin_value(key) {
            return Ok(());
        }
        Err(AttemptError::BadResponse(format!("{} {}", response.status, String::from_utf8_lossy(&response.body))))
    }
}
