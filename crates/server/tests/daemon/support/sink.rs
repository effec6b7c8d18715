//! An in-process writable origin. It records every write, and tests can make it slow, fail or hang.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use larder_testkit::{
    daemon::Daemon,
    http::{
        client::{GROUP, within},
        server::status,
    },
    poll::poll_until,
};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::{net::TcpListener, sync::watch, time::sleep};

/// How long to wait for an expected write. A failed flush is retried within 30 s.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum random delay before a hung request resumes, in milliseconds.
const RESUME_DELAY_MS_MAX: u64 = 300;

/// How the origin handles requests.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub(crate) enum SinkMode {
    /// Responds normally.
    #[default]
    Healthy,
    /// Responds after the given delay.
    Slow(Duration),
    /// Responds with 503 and applies nothing.
    Failing,
    /// Does not respond until the mode changes.
    Hanging,
}

/// A put or delete that the origin applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AppliedWrite {
    pub(crate) key: String,
    /// The value of the `Larder-Version` header.
    pub(crate) version: String,
    /// `None` for a delete.
    pub(crate) value: Option<String>,
}

#[derive(Default)]
struct RequestCounters {
    loads: AtomicUsize,
    /// The number of write requests, including those not applied.
    writes: AtomicUsize,
    in_flight: AtomicUsize,
    in_flight_max: AtomicUsize,
}

/// Counts a request as in flight until dropped.
struct InFlightGuard<'sink>(&'sink RequestCounters);

impl RequestCounters {
    fn begin(&self) -> InFlightGuard<'_> {
        let in_flight = self.in_flight.fetch_add(1, Relaxed) + 1;
        self.in_flight_max.fetch_max(in_flight, Relaxed);
        InFlightGuard(self)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}

/// Polls until the metric `name` has the expected value.
pub(crate) async fn wait_for_metric(daemon: &Daemon, name: &str, expected: u64) {
    poll_until(FLUSH_TIMEOUT, name, async || daemon.metric(name).await == expected).await;
}

/// A writable HTTP origin. It rejects puts of keys that start with `poison`.
pub(crate) struct Sink {
    pub(crate) address: SocketAddr,
    applied: watch::Sender<Vec<AppliedWrite>>,
    mode: watch::Sender<SinkMode>,
    rows: watch::Sender<HashMap<String, String>>,
    counters: RequestCounters,
    open_connections: watch::Sender<usize>,
    /// The newest version of each key, if fencing is enabled.
    newest: Option<Mutex<HashMap<String, String>>>,
    fenced_writes: AtomicUsize,
    rng: Mutex<fastrand::Rng>,
    /// If set, a request needs this `Authorization`.
    token: Mutex<Option<String>>,
}

impl Sink {
    /// Starts an origin that accepts writes in any order.
    pub(crate) async fn start() -> Arc<Self> {
        Self::serve(None).await
    }

    /// Starts an origin that rejects a write with 412 if it has a newer version of the key.
    pub(crate) async fn start_with_fencing() -> Arc<Self> {
        Self::serve(Some(Mutex::default())).await
    }

    async fn serve(newest: Option<Mutex<HashMap<String, String>>>) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (applied, rows, counters, open_connections, fenced_writes) = Default::default();
        let (mode, rng) = (watch::Sender::new(SinkMode::default()), Mutex::new(fastrand::Rng::with_seed(1)));
        let sink = Arc::new(Self {
            address,
            applied,
            mode,
            rows,
            counters,
            open_connections,
            newest,
            fenced_writes,
            rng,
            token: Mutex::default(),
        });
        let serving = sink.clone();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let sink = serving.clone();
                let service = service_fn(move |request| {
                    let sink = sink.clone();
                    async move { Ok::<_, !>(sink.respond(request).await) }
                });
                serving.open_connections.send_modify(|open_connections| *open_connections += 1);
                let (connection, open_connections) =
                    (http1::Builder::new().serve_connection(TokioIo::new(stream), service), serving.clone());
                tokio::spawn(async move {
                    drop(connection.await);
                    open_connections.open_connections.send_modify(|open_connections| *open_connections -= 1);
                });
            }
        });
        sink
    }

    /// Returns the configuration of a write-behind group that uses this origin, with extra `settings`.
    pub(crate) fn group(&self, settings: &str) -> String {
        let url = format!("http://{}/{{key}}", self.address);
        format!(
            "[groups.{GROUP}]\nwrite = \"behind\"\n{settings}\n[groups.{GROUP}.origin]\nkind = \"http\"\nurl = \"{url}\"\n"
        )
    }

    pub(crate) fn require_token(&self, token: &str) {
        *self.token.lock() = Some(token.to_owned());
    }

    pub(crate) fn loads(&self) -> usize {
        self.counters.loads.load(Relaxed)
    }

    pub(crate) fn set_mode(&self, mode: SinkMode) {
        self.mode.send_replace(mode);
    }

    /// Waits until all connections are closed, so that no request from a killed node is still pending.
    pub(crate) async fn wait_until_disconnected(&self) {
        let mut open = self.open_connections.subscribe();
        within(FLUSH_TIMEOUT, "closing all connections", open.wait_for(|open| *open == 0)).await.unwrap();
    }

    /// Returns the number of writes rejected as outdated.
    pub(crate) fn fenced_writes(&self) -> usize {
        self.fenced_writes.load(Relaxed)
    }

    /// Returns all applied writes, in order.
    pub(crate) fn applied_writes(&self) -> Vec<AppliedWrite> {
        self.applied.borrow().clone()
    }

    /// Returns the number of write requests, including those not applied.
    pub(crate) fn writes(&self) -> usize {
        self.counters.writes.load(Relaxed)
    }

    /// Returns the peak number of concurrent requests.
    pub(crate) fn in_flight_max(&self) -> usize {
        self.counters.in_flight_max.load(Relaxed)
    }

    /// Returns the value stored for `key`.
    pub(crate) fn row(&self, key: &str) -> Option<String> {
        self.rows.borrow().get(key).cloned()
    }

    /// Stores a value directly, bypassing Larder.
    pub(crate) fn set(&self, key: &str, value: &str) {
        self.rows.send_modify(|rows| drop(rows.insert(key.into(), value.into())));
    }

    /// Waits until the stored rows satisfy the predicate.
    pub(crate) async fn wait_for_rows(&self, what: &str, predicate: impl Fn(&HashMap<String, String>) -> bool) {
        let mut rows = self.rows.subscribe();
        drop(within(FLUSH_TIMEOUT, what, rows.wait_for(|rows| predicate(rows))).await.unwrap());
    }

    /// Asserts that each key's writes were applied in version order.
    #[track_caller]
    pub(crate) fn assert_in_order(&self) {
        let mut last: HashMap<String, String> = HashMap::new();
        for AppliedWrite { key, version, .. } in self.applied_writes() {
            let before = last.insert(key.clone(), version.clone()).unwrap_or_default();
            // A version may repeat if its acknowledgement was lost.
            assert!(version >= before, "{key}: {version} was made after {before}");
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let _in_flight = self.counters.begin();
        if request.method() != Method::GET {
            self.counters.writes.fetch_add(1, Relaxed);
        }
        let (head, body) = request.into_parts();
        if self.token.lock().as_ref().is_some_and(|token| head.headers["authorization"] != token) {
            return status(StatusCode::UNAUTHORIZED);
        }
        let key = percent_decode_str(head.uri.path().strip_prefix('/').unwrap()).decode_utf8().unwrap().into_owned();
        let Ok(body) = body.collect().await else { return status(StatusCode::BAD_REQUEST) };
        let mut mode = self.mode.subscribe();
        loop {
            let now = *mode.borrow_and_update();
            match now {
                SinkMode::Healthy => break,
                SinkMode::Slow(time) => {
                    sleep(time).await;
                    break;
                }
                SinkMode::Failing => return status(StatusCode::SERVICE_UNAVAILABLE),
                SinkMode::Hanging => {
                    // The sender lives as long as the test.
                    mode.changed().await.unwrap();
                    // Hung requests resume in random order.
                    let delay_ms = self.rng.lock().u64(..RESUME_DELAY_MS_MAX);
                    sleep(Duration::from_millis(delay_ms)).await;
                }
            }
        }
        let value = match head.method {
            Method::GET => {
                self.counters.loads.fetch_add(1, Relaxed);
                return self
                    .row(&key)
                    .map_or_else(|| status(StatusCode::NOT_FOUND), |row| Response::new(Full::from(row)));
            }
            Method::PUT if key.starts_with("poison") => return status(StatusCode::UNPROCESSABLE_ENTITY),
            Method::PUT => Some(String::from_utf8(body.to_bytes().to_vec()).unwrap()),
            _ => None,
        };
        let version = head.headers["larder-version"].to_str().unwrap().to_owned();
        let mut newest = self.newest.as_ref().map(Mutex::lock);
        if let Some(newest) = &mut newest {
            let newest = newest.entry(key.clone()).or_default();
            if version < *newest {
                self.fenced_writes.fetch_add(1, Relaxed);
                let mut response = status(StatusCode::PRECONDITION_FAILED);
                response.headers_mut().insert("larder-version", newest.parse().unwrap());
                return response;
            }
            newest.clone_from(&version);
        }
        self.applied
            .send_modify(|applied| applied.push(AppliedWrite { key: key.clone(), version, value: value.clone() }));
        self.rows.send_modify(|rows| match value {
            Some(value) => drop(rows.insert(key, value)),
            None => drop(rows.remove(&key)),
        });
        status(StatusCode::NO_CONTENT)
    }
}
