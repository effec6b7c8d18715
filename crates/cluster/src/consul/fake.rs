//! A fake Consul 1.21.5 agent, for tests that cannot run a real one. It implements only the endpoints that Larder uses.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep},
};

/// Every blocking query returns after this time, because these tests do not depend on change hints.
const QUERY_TIME: Duration = Duration::from_millis(500);

/// How long a server that has just started goes on rejecting tokens after it has reported a leader.
const TOKEN_LOAD_TIME: Duration = Duration::from_millis(200);

/// The read permissions of the client's ACL token.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadPermissions {
    All,
    NoNodes,
    NoServices,
}

/// A fake that acts as both Consul agent and server.
pub(crate) struct FakeConsul {
    address: SocketAddr,
    state: Arc<Mutex<FakeConsulState>>,
    _task: JoinSet<()>,
}

struct FakeConsulState {
    index: u64,
    has_leader: bool,
    /// When the server begins to accept tokens, or `None` until it has reported a leader.
    tokens_loaded_at: Option<Instant>,
    permissions: ReadPermissions,
    /// For each instance ID: the registration, its creation index, and when its check last passed.
    instances: BTreeMap<String, (Value, u64, Instant)>,
    /// Members that the servers wrongly report as critical, and until when.
    critical_until: HashMap<String, Instant>,
    /// For each locked key: the session that holds it and its modify index.
    keys: BTreeMap<String, (String, u64)>,
    sessions: BTreeMap<String, String>,
    /// How many more successful lock transactions are answered with an error.
    lock_responses_to_lose: usize,
    requests: Vec<String>,
}

impl FakeConsul {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(Mutex::new(FakeConsulState {
            index: 10,
            has_leader: true,
            tokens_loaded_at: Some(Instant::now()),
            permissions: ReadPermissions::All,
            instances: BTreeMap::new(),
            critical_until: HashMap::new(),
            keys: BTreeMap::new(),
            sessions: BTreeMap::new(),
            lock_responses_to_lose: 0,
            requests: Vec::new(),
        }));
        let mut task = JoinSet::new();
        task.spawn(serve(listener, state.clone()));
        Self { address, state, _task: task }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Simulates the loss or recovery of the Consul leader.
    pub(crate) fn set_has_leader(&self, has_leader: bool) {
        self.state.lock().has_leader = has_leader;
    }

    /// Rejects every token, as a server does that has just started, until shortly after it has reported a leader.
    pub(crate) fn forget_tokens(&self) {
        self.state.lock().tokens_loaded_at = None;
    }

    /// Reports a member as critical for `time`, as if its agent had not yet synced with the servers.
    pub(crate) fn delay_sync(&self, name: &str, time: Duration) {
        self.state.lock().critical_until.insert(name.to_owned(), Instant::now() + time);
    }

    pub(crate) fn set_permissions(&self, permissions: ReadPermissions) {
        self.state.lock().permissions = permissions;
    }

    /// Applies the next `count` successful lock transactions, but answers them with an error.
    pub(crate) fn lose_lock_responses(&self, count: usize) {
        self.state.lock().lock_responses_to_lose = count;
    }

    /// Gives all locked keys to the newest session, as if its delayed lock request had arrived just after a release.
    pub(crate) fn pass_locks_to_newest_session(&self) {
        let mut state = self.state.lock();
        state.index += 1;
        let holder = (state.sessions.keys().next_back().unwrap().clone(), state.index);
        for key in state.keys.values_mut() {
            key.clone_from(&holder);
        }
    }

    /// The paths and queries of all requests so far.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.state.lock().requests.clone()
    }
}

async fn serve(listener: TcpListener, state: Arc<Mutex<FakeConsulState>>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let state = state.clone();
        let answer = service_fn(move |request: Request<Incoming>| handle_request(state.clone(), request));
        connections.spawn(async move {
            let _ended = http1::Builder::new().serve_connection(TokioIo::new(stream), answer).await;
        });
    }
}

async fn handle_request(
    state: Arc<Mutex<FakeConsulState>>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, !> {
    let path = percent_decode_str(request.uri().path()).decode_utf8_lossy().into_owned();
    let query = request.uri().query().unwrap_or_default().to_owned();
    let body = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let body = serde_json::from_slice(&body).unwrap_or_default();
    if query.contains("index=") {
        sleep(QUERY_TIME).await;
    }
    let mut state = state.lock();
    state.requests.push(format!("{path}?{query}"));
    let (status, reply) = state.route(&path, &body);
    let reply = if let Value::String(text) = reply { text } else { reply.to_string() };
    let answer = Response::builder()
        .status(status)
        .header("X-Consul-Index", state.index)
        .header("X-Consul-Results-Filtered-By-ACLs", (state.permissions != ReadPermissions::All).to_string());
    Ok(answer.body(reply.into()).unwrap())
}

impl FakeConsulState {
    fn route(&mut self, path: &str, body: &Value) -> (StatusCode, Value) {
        let id = path.rsplit('/').next().unwrap_or_default().trim_start_matches("service:").to_owned();
        if path == "/v1/status/leader" {
            if !self.has_leader {
                return (StatusCode::OK, r#""""#.into());
            }
            self.tokens_loaded_at.get_or_insert(Instant::now() + TOKEN_LOAD_TIME);
            return (StatusCode::OK, r#""10.0.0.9:8300""#.into());
        }
        if self.tokens_loaded_at.is_none_or(|loaded_at| Instant::now() < loaded_at) {
            return (StatusCode::FORBIDDEN, "ACL not found".into());
        }
        if path.starts_with("/v1/agent/") {
            return self.handle_agent_request(path, &id, body);
        }
        if !self.has_leader {
            return (StatusCode::INTERNAL_SERVER_ERROR, "No cluster leader".into());
        }
        if let Some(key) = path.strip_prefix("/v1/kv/") {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b",_./-?&=".contains(&byte);
            if !key.bytes().all(is_allowed) {
                return (StatusCode::INTERNAL_SERVER_ERROR, "invalid key name, keys should respect a format".into());
            }
            return match self.keys.get(key) {
                Some((session, index)) => (StatusCode::OK, json!([{ "Session": session, "ModifyIndex": index }])),
                None => (StatusCode::NOT_FOUND, "".into()),
            };
        }
        if path.starts_with("/v1/health/service/") {
            return (StatusCode::OK, self.health());
        }
        if path == "/v1/txn" {
            return self.transact(body);
        }
        self.handle_session_request(path, &id, body)
    }

    fn handle_agent_request(&mut self, path: &str, id: &str, body: &Value) -> (StatusCode, Value) {
        let now = Instant::now();
        if path == "/v1/agent/service/register" {
            self.index += 1;
            let id = body["ID"].as_str().unwrap().to_owned();
            let created = self.instances.get(&id).map_or(self.index, |(_, created, _)| *created);
            self.instances.insert(id, (body.clone(), created, now));
            return (StatusCode::OK, "".into());
        }
        if path.starts_with("/v1/agent/service/deregister/") {
            self.index += 1;
            self.instances.remove(id);
            return (StatusCode::OK, "".into());
        }
        let permissions = self.permissions;
        match self.instances.get_mut(id) {
            None => (StatusCode::NOT_FOUND, format!("unknown service ID: {id}").into()),
            Some(_) if path.starts_with("/v1/agent/service/") && permissions == ReadPermissions::NoServices => {
                (StatusCode::FORBIDDEN, "Permission denied".into())
            }
            Some((_, _, passed)) => {
                *passed = now;
                (StatusCode::OK, json!({}))
            }
        }
    }

    fn health(&self) -> Value {
        let now = Instant::now();
        let is_visible = self.permissions == ReadPermissions::All;
        let visible = self.instances.iter().filter(|_| is_visible).map(|(id, (entry, created, passed))| {
            let ttl = entry["Check"]["TTL"].as_str().unwrap().trim_end_matches("ms").parse().unwrap();
            let is_late =
                self.critical_until.get(entry["Meta"]["name"].as_str().unwrap()).is_some_and(|until| now < *until);
            let is_passing = now.duration_since(*passed) < Duration::from_millis(ttl) && !is_late;
            json!({
                "Service": { "ID": id, "Meta": entry["Meta"], "CreateIndex": created },
                "Checks": [{
                    "CheckID": format!("service:{id}"),
                    "Status": if is_passing { "passing" } else { "critical" },
                    "ModifyIndex": created,
                }],
            })
        });
        visible.collect()
    }

    /// Applies the operations atomically, or returns one error per failed operation.
    fn transact(&mut self, operations: &Value) -> (StatusCode, Value) {
        let index = self.index + 1;
        let (mut keys, mut results, mut errors) = (self.keys.clone(), Vec::new(), Vec::new());
        for (position, operation) in operations.as_array().unwrap().iter().enumerate() {
            let operation = &operation["KV"];
            let key = operation["Key"].as_str().unwrap();
            let session = operation["Session"].as_str().unwrap_or_default();
            let holder = keys.get(key).map(|(holder, _)| holder.clone());
            let is_done = match operation["Verb"].as_str().unwrap() {
                "lock" if holder.as_deref().is_none_or(|holder| holder == session) => {
                    keys.insert(key.to_owned(), (session.to_owned(), index));
                    true
                }
                "unlock" => holder.as_deref() == Some(session),
                "get" => holder.is_some(),
                "delete" => {
                    keys.remove(key);
                    true
                }
                verb => verb == "get-tree",
            };
            if is_done {
                results.push(json!({ "KV": { "Key": key, "Session": holder, "ModifyIndex": index } }));
            } else {
                errors.push(json!({ "OpIndex": position, "What": "lock is already held, or there is no such key" }));
            }
        }
        if !errors.is_empty() {
            return (StatusCode::CONFLICT, json!({ "Results": null, "Errors": errors }));
        }
        (self.keys, self.index) = (keys, index);
        if self.lock_responses_to_lose > 0 && operations[0]["KV"]["Verb"] == "lock" {
            self.lock_responses_to_lose -= 1;
            return (StatusCode::INTERNAL_SERVER_ERROR, "the response was lost".into());
        }
        (StatusCode::OK, json!({ "Results": results, "Errors": null }))
    }

    fn handle_session_request(&mut self, path: &str, id: &str, body: &Value) -> (StatusCode, Value) {
        if path == "/v1/session/create" {
            self.index += 1;
            let id = format!("00000000-0000-0000-0000-{:012x}", self.index);
            self.sessions.insert(id.clone(), body["TTL"].as_str().unwrap().to_owned());
            return (StatusCode::OK, json!({ "ID": id }));
        }
        let ttl = self.sessions.get(id).cloned();
        if path.starts_with("/v1/session/destroy/") {
            self.sessions.remove(id);
            self.keys.retain(|_, (session, _)| session != id);
            return (StatusCode::OK, true.into());
        }
        match ttl {
            Some(ttl) => (StatusCode::OK, json!([{ "ID": id, "TTL": ttl }])),
            None => (StatusCode::NOT_FOUND, format!("Session id '{id}' not found").into()),
        }
    }
}
