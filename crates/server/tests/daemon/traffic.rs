//! Traffic: clients that get every key over and over, through whatever nodes they know, and what became of their gets.
//!
//! A client behind a list of addresses asks another node when it does not reach the one it chose. It asks once more too
//! when a node answers with an error; whether it may have to is for the test to say.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

use crate::{
    client::{Connection, get, origin_value},
    origin::Origin,
};

/// A get is sent to one node, and to a second one if need be.
const ATTEMPTS_MAX: usize = 2;

/// More than any node takes to answer: ten seconds, unless it is told otherwise.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// How often it is looked at how far a pass has come.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How much of it there is.
pub(crate) struct TrafficPlan {
    pub(crate) keys: Vec<String>,
    pub(crate) callers: usize,
    /// From one get of a caller to its next, at least.
    pub(crate) pause: Duration,
    /// The path at which a node has a key.
    pub(crate) path: fn(&str) -> String,
    /// Gets and loads are counted by stretches of this length.
    pub(crate) window: Duration,
}

/// What a stretch of time came to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowCounts {
    pub(crate) gets: usize,
    /// What the origin was asked for.
    pub(crate) loads: usize,
}

impl WindowCounts {
    /// Gets that cost no load, as a part of all.
    pub(crate) fn hit_ratio(self) -> f64 {
        1.0 - self.loads as f64 / self.gets.max(1) as f64
    }
}

/// What became of the gets.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrafficReport {
    pub(crate) gets: usize,
    /// Attempts that reached no node, or were not answered by it.
    pub(crate) unreached: usize,
    /// Attempts that were answered, but not with the value.
    pub(crate) refused: Vec<String>,
    /// Gets for which a second attempt did no better.
    pub(crate) failed: Vec<String>,
    pub(crate) slowest: Duration,
    /// In order, since the traffic began.
    pub(crate) windows: Vec<WindowCounts>,
}

/// Clients at work. Dropped, they stop.
pub(crate) struct Traffic {
    shared: Arc<TrafficState>,
    tasks: JoinSet<()>,
}

struct TrafficState {
    plan: TrafficPlan,
    addresses: Mutex<Vec<SocketAddr>>,
    started: AtomicUsize,
    /// The gets of each caller that have ended.
    completed: Box<[AtomicUsize]>,
    stopped: AtomicBool,
    report: Mutex<TrafficReport>,
}

/// Why an attempt brought no value.
enum AttemptError {
    Unreachable(String),
    BadResponse(String),
}

impl Traffic {
    /// Has clients get the keys through nodes at `addresses`. They first ask for each key in turn, then again, and so on.
    pub(crate) fn start(
        plan: TrafficPlan,
        addresses: impl IntoIterator<Item = SocketAddr>,
        origin: &Arc<Origin>,
    ) -> Self {
        let shared = Arc::new(TrafficState {
            completed: (0..plan.callers).map(|_| AtomicUsize::new(0)).collect(),
            plan,
            addresses: Mutex::new(addresses.into_iter().collect()),
            started: AtomicUsize::new(0),
            stopped: AtomicBool::new(false),
            report: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for caller in 0..shared.plan.callers {
            tasks.spawn(run_caller(shared.clone(), caller));
        }
        tasks.spawn(record_windows(shared.clone(), origin.clone()));
        Self { shared, tasks }
    }

    /// Clients hear of a node.
    pub(crate) fn add_node(&self, address: SocketAddr) {
        self.shared.addresses.lock().push(address);
    }

    /// Clients hear that a node is gone.
    pub(crate) fn remove_node(&self, address: SocketAddr) {
        self.shared.addresses.lock().retain(|known| *known != address);
    }

    /// Waits until each key has been asked for once more, and its get has ended.
    pub(crate) async fn wait_for_full_pass(&self) {
        let end = self.shared.started.load(Relaxed) + self.shared.plan.keys.len();
        while self.shared.started.load(Relaxed) < end {
            sleep(POLL_INTERVAL).await;
        }
        self.wait_for_in_flight().await;
    }

    /// Waits until the gets have ended that are under way.
    pub(crate) async fn wait_for_in_flight(&self) {
        let completed = || self.shared.completed.iter().map(|completed| completed.load(Relaxed)).collect::<Vec<_>>();
        let before = completed();
        while completed().iter().zip(&before).any(|(now, before)| now == before) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends it, and tells what it came to.
    pub(crate) async fn stop(mut self) -> TrafficReport {
        self.shared.stopped.store(true, Relaxed);
        while let Some(completed) = self.tasks.join_next().await {
            completed.unwrap();
        }
        self.shared.report.lock().clone()
    }
}

async fn run_caller(shared: Arc<TrafficState>, caller: usize) {
    let mut random = Rng::with_seed(caller as u64);
    let TrafficPlan { keys, pause, .. } = &shared.plan;
    let mut connections = HashMap::new();
    let mut ticker = interval(*pause);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !shared.stopped.load(Relaxed) {
        ticker.tick().await;
        let number = shared.started.fetch_add(1, Relaxed);
        let first = random.usize(..);
        let start = Instant::now();
        shared.get(&keys[number % keys.len()], first, &mut connections).await;
        shared.completed[caller].fetch_add(1, Relaxed);
        let mut report = shared.report.lock();
        report.gets += 1;
        report.slowest = report.slowest.max(start.elapsed());
    }
}

/// Counts by windows.
async fn record_windows(shared: Arc<TrafficState>, origin: Arc<Origin>) {
    let mut ticker = interval(shared.plan.window);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker.tick().await;
    let mut before = WindowCounts { gets: shared.report.lock().gets, loads: origin.request_count() };
    while !shared.stopped.load(Relaxed) {
        ticker.tick().await;
        let mut report = shared.report.lock();
        let now = WindowCounts { gets: report.gets, loads: origin.request_count() };
        report.windows.push(WindowCounts { gets: now.gets - before.gets, loads: now.loads - before.loads });
        before = now;
    }
}

impl TrafficState {
    async fn get(&self, key: &str, first: usize, connections: &mut HashMap<SocketAddr, Connection>) {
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
            connections.remove(&address);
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

    async fn try_get(
        &self,
        key: &str,
        address: SocketAddr,
        connections: &mut HashMap<SocketAddr, Connection>,
    ) -> Result<(), AttemptError> {
        let unreached = |error: crate::client::RequestError| AttemptError::Unreachable(error.to_string());
        // A connection that the node has closed meanwhile is no news of the node.
        if connections.get(&address).is_none_or(Connection::is_closed) {
            connections.insert(address, Connection::open(address).await.map_err(unreached)?);
        }
        let Some(connection) = connections.get_mut(&address) else { unreachable!("it was just put there") };
        let response = connection.send(get(&(self.plan.path)(key))).await.map_err(unreached)?;
        if response.status == 200 && response.body == origin_value(key) {
            return Ok(());
        }
        Err(AttemptError::BadResponse(format!("{} {}", response.status, String::from_utf8_lossy(&response.body))))
    }
}
