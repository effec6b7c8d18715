//! [`RecordingClients`]: readers, writers and compare-and-set clients that record their operations.
//!
//! Each client sticks to one node until the node list changes, so a paused node keeps receiving requests. A get times
//! out after a second and a new one is sent. A paused node therefore has recent requests to serve as soon as it
//! resumes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use fastrand::Rng;
use http::{Method, Request};
use http_body_util::Full;
use larder_sim::check::{OpKind, Operation, Outcome, Version, WriteId};
use larder_testkit::{
    http::client::{Connections, HttpResponse, RequestError, request},
    pool::{ClientControl, ClientPool},
};
use tokio::time::{sleep, timeout};

use super::{ledger::Ledger, record::History};
use crate::{
    cluster::{Cluster, name},
    support::balancer::Balancer,
};

const GET_TIMEOUT: Duration = Duration::from_secs(1);

/// Writes get more time because they may have to wait out a lease.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);

/// The documented bound on a write of unknown outcome, with the default timeouts.
const WRITE_LATENESS_MAX: Duration = Duration::from_secs(21);

/// One in this many writes is a delete.
const DELETE_ONE_IN: u64 = 12;

/// How often an origin change is followed by invalidating a key list, or the whole group, instead of a DELETE.
const INVALIDATE_LIST_ONE_IN: u64 = 5;
const INVALIDATE_GROUP_ONE_IN: u64 = 30;

/// Describes a set of clients that perform the same action on the same keys.
#[derive(Clone)]
pub(crate) struct ClientSpec {
    pub(crate) group: &'static str,
    pub(crate) keys: Vec<Arc<str>>,
    /// The number of clients per node.
    pub(crate) per_node: usize,
    pub(crate) action: ClientAction,
    /// The maximum delay between a client's requests. Delays are uniformly distributed.
    pub(crate) pause: Duration,
    /// The number of filler bytes after the ID in each value.
    pub(crate) padding: usize,
}

#[derive(Clone)]
pub(crate) enum ClientAction {
    Get,
    Put,
    /// Puts, with occasional deletes.
    Write,
    /// Gets a key, then puts it if its version is unchanged.
    CompareAndSet,
    /// Changes the origin, then invalidates.
    ChangeOrigin(Arc<Ledger>),
}

/// A set of running clients that share one history.
pub(crate) struct RecordingClients {
    shared: Arc<RecordingState>,
    pool: ClientPool,
    clients: usize,
    rng: Rng,
}

struct RecordingState {
    history: Arc<History>,
    balancer: Balancer,
    ids: AtomicU64,
}

impl RecordingClients {
    pub(crate) fn new(cluster: &Cluster, seed: u64) -> Self {
        let balancer = cluster.balancer.clone();
        let shared = Arc::new(RecordingState { history: History::new(), balancer, ids: AtomicU64::new(1) });
        Self { shared, pool: ClientPool::default(), clients: 0, rng: Rng::with_seed(seed) }
    }

    /// Spawns the specified clients for every node.
    pub(crate) fn spawn(&mut self, spec: &ClientSpec) {
        let nodes = self.shared.balancer.nodes().len();
        for _ in 0..spec.per_node * nodes {
            self.pool.spawn(|control| {
                let client = RecordingClient {
                    control,
                    shared: self.shared.clone(),
                    number: self.clients,
                    spec: spec.clone(),
                    connections: Connections::default(),
                    rng: self.rng.fork(),
                };
                client.run()
            });
            self.clients += 1;
        }
    }

    pub(crate) fn history(&self) -> &Arc<History> {
        &self.shared.history
    }

    /// Waits until `requests` more requests have completed.
    pub(crate) async fn wait_for_requests(&self, requests: usize) {
        self.pool.control.wait_for_requests(requests).await;
    }

    /// Stops the clients after their current requests and returns the history.
    pub(crate) async fn finish(self) -> Arc<History> {
        self.pool.stop().await;
        self.shared.history.clone()
    }
}

struct RecordingClient {
    control: ClientControl,
    shared: Arc<RecordingState>,
    number: usize,
    spec: ClientSpec,
    connections: Connections,
    rng: Rng,
}

impl RecordingClient {
    async fn run(mut self) {
        while self.control.is_running() {
            let key = self.rng.choice(&self.spec.keys).unwrap().clone();
            match self.spec.action.clone() {
                ClientAction::Get => drop(self.get(&key).await),
                ClientAction::Put => self.write(&key, OpKind::Put(self.new_id())).await,
                ClientAction::Write => {
                    let id = self.new_id();
                    let op = if self.rng.u64(..DELETE_ONE_IN) == 0 { OpKind::Delete } else { OpKind::Put(id) };
                    self.write(&key, op).await;
                }
                ClientAction::CompareAndSet => {
                    let id = self.new_id();
                    let op = match self.get(&key).await {
                        Outcome::Found(_, version) => Some(OpKind::PutIf(version, id)),
                        Outcome::NotFound => Some(OpKind::PutIfAbsent(id)),
                        _ => None,
                    };
                    if let Some(op) = op {
                        self.write(&key, op).await;
                    }
                }
                ClientAction::ChangeOrigin(ledger) => self.change(&key, &ledger).await,
            }
            sleep(self.spec.pause.mul_f64(self.rng.f64())).await;
        }
    }

    fn new_id(&self) -> WriteId {
        self.shared.ids.fetch_add(1, Relaxed)
    }

    async fn get(&mut self, key: &Arc<str>) -> Outcome {
        let request = request(Method::GET, &self.path(key), &[], "");
        let began = self.shared.history.now();
        let (node, response) = self.send(request, GET_TIMEOUT).await;
        let outcome = response.as_ref().map_or(Outcome::Failed, |response| match response.status {
            200 => Outcome::Found(parse_id(response), parse_version(response).unwrap()),
            404 => Outcome::NotFound,
            _ => Outcome::Failed,
        });
        self.record(node, key, OpKind::Get, began, outcome, &response);
        outcome
    }

    async fn write(&mut self, key: &Arc<str>, op: OpKind) {
        let condition = match op {
            OpKind::PutIf(version, _) => Some(("if-match", format!("\"{version:024x}\""))),
            OpKind::PutIfAbsent(_) => Some(("if-none-match", "*".to_owned())),
            _ => None,
        };
        let headers: Vec<(&str, &str)> = condition.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let (method, body) = match op.written_value().flatten() {
            Some(id) => (Method::PUT, format!("{id} {}", "x".repeat(self.spec.padding))),
            None => (Method::DELETE, String::new()),
        };
        let request = request(method, &self.path(key), &headers, body);
        let began = self.shared.history.now();
        let (node, response) = self.send(request, WRITE_TIMEOUT).await;
        let outcome = outcome_of_write(&response, began, parse_version);
        self.record(node, key, op, began, outcome, &response);
    }

    /// Changes the origin, then invalidates the key. The change takes effect even if the invalidation fails.
    async fn change(&mut self, key: &Arc<str>, ledger: &Ledger) {
        let invalidate = |body: serde_json::Value| {
            let path = format!("/v1/groups/{}/invalidate", self.spec.group);
            request(Method::POST, &path, &[], body.to_string())
        };
        let kind = self.rng.u64(..INVALIDATE_GROUP_ONE_IN);
        let request = if kind == 0 {
            invalidate(serde_json::json!({"all": true}))
        } else if kind.is_multiple_of(INVALIDATE_LIST_ONE_IN) {
            invalidate(serde_json::json!({"keys": [&**key]}))
        } else {
            request(Method::DELETE, &self.path(key), &[], "")
        };
        let began = self.shared.history.now();
        let id = ledger.change(key);
        let (node, response) = self.send(request, WRITE_TIMEOUT).await;
        let outcome = match outcome_of_write(&response, began, |_| None) {
            // IDs give the order of origin changes, so the ID serves as the version.
            Outcome::Acknowledged(_) => Outcome::Acknowledged(Some(id.into())),
            _ => Outcome::Unknown(self.shared.history.now()),
        };
        self.record(node, key, OpKind::Put(id), began, outcome, &response);
    }

    fn path(&self, key: &str) -> String {
        format!("/v1/groups/{}/keys/{key}", self.spec.group)
    }

    /// Sends a request to this client's node. Returns the node's name and the result.
    async fn send(
        &mut self,
        request: Request<Full<bytes::Bytes>>,
        time: Duration,
    ) -> (String, Result<HttpResponse, RequestError>) {
        let node = self.shared.balancer.pick(self.number).unwrap();
        let exchange = self.connections.send(node.client_address, request);
        let result = timeout(time, exchange).await.unwrap_or_else(|_| Err("timed out".into()));
        (name(node.index).to_string(), result)
    }

    fn record(
        &self,
        node: String,
        key: &Arc<str>,
        op: OpKind,
        began: Duration,
        outcome: Outcome,
        response: &Result<HttpResponse, RequestError>,
    ) {
        let summary = match response {
            Ok(response) if response.status < 400 => format!("{} {}", response.status, response.header("cache-status")),
            Ok(response) => format!("{} {}", response.status, String::from_utf8_lossy(&response.body)),
            Err(error) => error.to_string(),
        };
        let ended = self.shared.history.now();
        self.shared.history.add(key, Operation { node, op, began, ended, outcome, summary });
        self.control.record(ended - began);
    }
}

/// Classifies the response to a write.
fn outcome_of_write(
    response: &Result<HttpResponse, RequestError>,
    began: Duration,
    version: impl Fn(&HttpResponse) -> Option<Version>,
) -> Outcome {
    match response {
        Ok(response) if response.status == 204 => Outcome::Acknowledged(version(response)),
        Ok(response) if response.status == 412 => Outcome::ConditionFailed,
        Ok(response) if response.status == 503 => Outcome::Failed,
        // The write may have been applied before the timeout or connection error.
        Ok(response) if response.status == 504 => Outcome::Unknown(began + WRITE_LATENESS_MAX),
        Ok(response) => panic!("unexpected response: {response:?}"),
        Err(_) => Outcome::Unknown(began + WRITE_LATENESS_MAX),
    }
}

fn parse_version(response: &HttpResponse) -> Option<Version> {
    let tag = response.header("etag").trim_matches('"');
    (!tag.is_empty()).then(|| Version::from_str_radix(tag, 16).unwrap())
}

fn parse_id(response: &HttpResponse) -> WriteId {
    response.text().split(' ').next().unwrap().parse().unwrap()
}
