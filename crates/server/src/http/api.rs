//! [`Api`], which handles a node's client and admin HTTP requests.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use http::{HeaderMap, StatusCode, header, request::Parts};
use hyper::body::Incoming;
use larder::peer::http::{groupcache, headers};
use larder_core::{
    ErrorKind, Group, GroupConfig, Key, Locks, Node, PeerService, Value, Version,
    peer::WriteOp,
    stats::{GetOutcome, Protocol},
};
use tokio::{sync::watch, task::spawn_blocking, time::Instant};

use super::{
    Request, Response,
    admin::{Admin, Operations},
    body::{Body, UploadLimiter},
    conditions, content,
    get_many::{self, GetManyRequest},
    get_response, invalidate,
    json::{json, json_bytes},
    listener::Handler,
    locks::LockApi,
    metrics::Metrics,
    node_info,
    problem::{self, Problem},
    route::{self, ClientRoute, KeyPath},
    unread_body,
    write::HttpWrite,
};

/// The components needed to create an [`Api`].
pub struct ApiConfig {
    /// The node to serve. Groups opened after the API is created are not served.
    pub node: Node,
    /// The lock client behind `/v1/locks`.
    pub locks: Locks,
    /// How long clients may cache values, by group. Zero or a missing entry means `no-cache`.
    pub max_ages: HashMap<String, Duration>,
    /// Whether the node is draining.
    pub draining: watch::Receiver<bool>,
}

/// A node's HTTP API. Clones share the same state.
///
/// # Examples
///
/// ```
/// use larder_server::http::{Api, ApiConfig, HttpLimits, serve};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = larder::Node::builder().name("a").start().await?;
/// let (draining, watched) = tokio::sync::watch::channel(false);
/// let api = Api::new(ApiConfig { node: node.core().clone(), locks: node.locks().clone(), max_ages: Default::default(), draining: watched });
/// let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
/// let stop = async { draining.send_replace(true); };
/// serve(listener, api.clients(), HttpLimits::default(), stop).await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Api(Arc<ApiState>);

pub(super) struct ApiState {
    pub(super) node: Node,
    draining: watch::Receiver<bool>,
    pub(super) metrics: Metrics,
    groups: BTreeMap<Arc<str>, Arc<ServedGroup>>,
    uploads: UploadLimiter,
    peers: Arc<dyn PeerService>,
    locks: LockApi,
}

/// A group and its HTTP-specific settings.
pub(super) struct ServedGroup {
    pub(super) group: Group,
    /// How long clients may cache the group's values.
    max_age: ArcSwap<Duration>,
}

impl Api {
    /// Creates the API for the node's currently open groups.
    #[must_use]
    pub fn new(config: ApiConfig) -> Self {
        let ApiConfig { node, locks, max_ages, draining } = config;
        let served = node.groups().into_iter().map(|group| {
            let max_age = max_ages.get(&**group.name()).copied().unwrap_or_default();
            Arc::new(ServedGroup { group, max_age: ArcSwap::from_pointee(max_age) })
        });
        let served: Arc<[Arc<ServedGroup>]> = served.collect();
        let groups = served.iter().map(|served| (served.group.name().clone(), served.clone())).collect();
        let metrics = Metrics::new(node.clone(), served, locks.clone());
        let peers = node.service(Protocol::Http);
        let locks = LockApi { locks, draining: draining.clone() };
        Self(Arc::new(ApiState { node, draining, metrics, groups, uploads: UploadLimiter::default(), peers, locks }))
    }

    /// Returns the handler for clients and for peers that use the HTTP transport.
    #[must_use]
    pub fn clients(&self) -> Clients {
        Clients(self.0.clone())
    }

    /// Returns whether the node is ready to serve, as reported by `/readyz`.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.0.check_ready().is_ok()
    }

    /// Returns the handler for the admin listener.
    #[must_use]
    pub fn admin(&self, operations: Operations) -> Admin {
        Admin { api: self.0.clone(), operations: Arc::new(operations) }
    }

    /// Limits the size of each handoff. See [`Node::limit_handoffs`].
    pub fn limit_handoffs(&self, bytes: usize) {
        self.0.node.limit_handoffs(bytes);
    }

    /// Updates a group's settings and how long clients may cache its values. Does nothing if the group is not served.
    ///
    /// # Errors
    ///
    /// As for [`Group::set_config`].
    pub fn set_group(&self, name: &str, config: GroupConfig, max_age: Duration) -> Result<(), larder_core::Error> {
        let Some(served) = self.0.groups.get(name) else { return Ok(()) };
        served.group.set_config(config)?;
        served.max_age.store(Arc::new(max_age));
        Ok(())
    }
}

impl ApiState {
    /// Checks that the node can serve requests, and returns the reason if it cannot.
    pub(super) fn check_ready(&self) -> Result<(), Problem> {
        if *self.draining.borrow() {
            return Err(Problem::new(ErrorKind::Draining, "The node is leaving: send requests to another one."));
        }
        if !self.node.view().is_serving() {
            let detail = "The node is not a serving member of the cluster: check that it is in the member list.";
            return Err(Problem::new(ErrorKind::NoAuthority, detail));
        }
        if let Some(failure) = self.node.records_failure() {
            return Err(failure.into());
        }
        if !self.node.is_settled() {
            let detail =
                "The node is claiming slots from their previous owners: this takes milliseconds if they respond.";
            return Err(Problem::new(ErrorKind::NoAuthority, detail));
        }
        if !self.node.has_established_authority() {
            let detail = "The node can't prove yet that it owns its keys, which strong consistency requires: if no previous owner \
             is running, this takes as long as the registry's lease.";
            return Err(Problem::new(ErrorKind::NoAuthority, detail));
        }
        Ok(())
    }
}

/// Handles requests to the client listener.
#[derive(Clone)]
pub struct Clients(Arc<ApiState>);

impl Handler for Clients {
    async fn answer(&self, request: Request) -> Response {
        let (parts, mut body) = request.into_parts();
        let answer = match route::match_client_route(&parts.method, &parts.uri) {
            Ok(ClientRoute::Get(target)) => self.get(target, &parts.headers).await,
            // Boxed so that the other routes do not enlarge the future of every get.
            Ok(route) => Box::pin(self.dispatch(route, &parts, &mut body)).await,
            Err(problem) => Err(problem),
        };
        let error_kind = answer.as_ref().err().map(Problem::kind);
        unread_body::discard(&parts, body, error_kind).await;
        answer.unwrap_or_else(|problem| match parts.headers.contains_key(headers::PASSED_ON) {
            true => problem.into_peer_response(),
            false => problem.into(),
        })
    }
}

impl Clients {
    async fn dispatch(&self, route: ClientRoute<'_>, parts: &Parts, body: &mut Incoming) -> Result<Response, Problem> {
        let ApiState { node, groups, .. } = &*self.0;
        if route.has_body() {
            content::check(parts)?;
        }
        match route {
            ClientRoute::Get(target) => self.get(target, &parts.headers).await,
            ClientRoute::Put(target) => self.put(target, &parts.headers, body).await,
            ClientRoute::Delete(target) => self.delete(target, &parts.headers).await,
            ClientRoute::GetMany(group) => self.get_many(group, &parts.headers, body).await,
            ClientRoute::Invalidate(group) => self.invalidate(group, &parts.headers, body).await,
            ClientRoute::Groups => Ok(json(&node_info::groups(groups.values().map(|served| &served.group)))),
            ClientRoute::Cluster => Ok(json(&node_info::cluster(node).await)),
            ClientRoute::Owner(target) => {
                let served = self.group(target.group)?;
                let key = route::decode(target.key)?;
                Key::check(&key)?;
                // Finding the stand-in may require computing a placement table, so do it off the worker threads.
                let (task_node, group, key) = (node.clone(), served.group.name().clone(), key.into_owned());
                let target = spawn_blocking(move || task_node.place(&group, &key)).await;
                let target = target.map_err(|error| Problem::new(ErrorKind::Overloaded, error.to_string()))?;
                Ok(json(&node_info::owner(node, &target)))
            }
            ClientRoute::Locks => Ok(json(&self.0.locks.list(node))),
            ClientRoute::AcquireLock(name) => self.0.locks.acquire(&self.0.uploads, name, parts, body).await,
            ClientRoute::RenewLock(name) => self.0.locks.renew(&self.0.uploads, name, parts, body).await,
            ClientRoute::ReleaseLock(name, query) => self.0.locks.release(name, query, parts).await,
            ClientRoute::Problem(slug) => problem::help_page(slug),
            ClientRoute::Peer => {
                let peers = &*self.0.peers;
                let answer = groupcache::serve(peers, node.clock(), parts.uri.path(), &parts.headers).await;
                Ok(answer.map(Body::Peer))
            }
        }
    }

    fn group(&self, part: &str) -> Result<&ServedGroup, Problem> {
        let name = route::decode(part)?;
        let served = str::from_utf8(&name).ok().and_then(|name| self.0.groups.get(name));
        served.map(|served| &**served).ok_or_else(|| unknown_group(&name))
    }

    async fn get(&self, target: KeyPath<'_>, request: &HeaderMap) -> Result<Response, Problem> {
        let served = self.group(target.group)?;
        let key = route::decode(target.key)?;
        let timeout = headers::timeout(request)?;
        let start = Instant::now();
        let answer = served.group.get(&key, timeout).await;
        served.group.stats().get_durations.of(GetOutcome::of(&answer)).observe(start.elapsed());
        Ok(get_response::response(answer?, request, **served.max_age.load(), self.0.node.clock()))
    }

    async fn get_many(&self, group: &str, request: &HeaderMap, body: &mut Incoming) -> Result<Response, Problem> {
        let served = self.group(group)?;
        let deadline = Instant::now() + headers::timeout(request)?;
        self.0
            .uploads
            .read(body, get_many::REQUEST_LEN_MAX, deadline, async |body| {
                let batch = GetManyRequest::parse(&body)?;
                let answers = served.group.get_many(&batch.keys()?, time_remaining(deadline)).await?;
                Ok(json_bytes(batch.encode_response(&answers)))
            })
            .await
    }

    async fn put(&self, target: KeyPath<'_>, request: &HeaderMap, body: &mut Incoming) -> Result<Response, Problem> {
        let served = self.group(target.group)?;
        let deadline = Instant::now() + headers::timeout(request)?;
        let write = self.prepare_write(served, target, request, deadline)?;
        // The forwarding node has already interpreted its client's headers, so take a forwarded write literally.
        let (ttl, content_type) = if write.is_forwarded {
            let media_type = request.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
            (conditions::ttl(request)?, media_type)
        } else {
            (conditions::client_ttl(request, served.group.has_origin())?, content::media_type(request))
        };
        let (through, behind) = (served.group.writes_through(), served.group.writes_behind());
        if served.group.has_origin() && !through && !behind {
            // Reject before reading the body. The core makes the same check for writes from other sources.
            return Err(Problem::new(
                ErrorKind::ReadOnly,
                "The group has an origin: change the value there, or DELETE the key to drop its copies.",
            ));
        }
        let tags = conditions::tags(request)?;
        let len_max = served.group.config().value_len_max;
        let version = self
            .0
            .uploads
            .read(body, len_max, deadline, async |body| {
                let value = Value::new(body).with_tags(tags);
                let value = match content_type {
                    Some(content_type) => value.with_content_type(content_type),
                    None => value,
                };
                write.execute(WriteOp::Put { value, ttl }).await
            })
            .await?;
        Ok(no_content(version))
    }

    async fn delete(&self, target: KeyPath<'_>, request: &HeaderMap) -> Result<Response, Problem> {
        let served = self.group(target.group)?;
        let deadline = Instant::now() + headers::timeout(request)?;
        let write = self.prepare_write(served, target, request, deadline)?;
        let is_cache_only = write.is_forwarded && request.contains_key(headers::CACHE_ONLY);
        write.execute(if is_cache_only { WriteOp::Invalidate { ends_guard: false } } else { WriteOp::Delete }).await?;
        Ok(no_content(None))
    }

    async fn invalidate(&self, group: &str, request: &HeaderMap, body: &mut Incoming) -> Result<Response, Problem> {
        let served = self.group(group)?;
        let deadline = Instant::now() + headers::timeout(request)?;
        self.0
            .uploads
            .read(body, get_many::REQUEST_LEN_MAX, deadline, async |body| {
                invalidate::execute(&served.group, &body, || time_remaining(deadline)).await
            })
            .await?;
        Ok(no_content(None))
    }

    fn prepare_write<'a>(
        &'a self,
        served: &'a ServedGroup,
        target: KeyPath<'_>,
        request: &HeaderMap,
        deadline: Instant,
    ) -> Result<HttpWrite<'a>, Problem> {
        let idempotency_key = conditions::idempotency_key(request)?;
        let key = Key::new(route::decode(target.key)?.into_owned())?;
        let precondition = conditions::precondition(request)?;
        // A write is forwarded at most once, to the node that the sender believes is the owner.
        let is_forwarded = request.contains_key(headers::PASSED_ON);
        let (peers, group) = (&*self.0.peers, &served.group);
        Ok(HttpWrite { peers, group, key, precondition, idempotency_key, deadline, is_forwarded })
    }
}

pub(super) fn time_remaining(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Returns `unknown-group` for a well-formed name and `bad-request` for a malformed one.
fn unknown_group(name: &[u8]) -> Problem {
    let name = String::from_utf8_lossy(name);
    match larder_core::check_group_name(&name) {
        Ok(()) => {
            Problem::new(ErrorKind::UnknownGroup, format!("There is no group {name:?}: GET /v1/groups lists them."))
        }
        Err(error) => error.into(),
    }
}

pub(super) fn no_content(version: Option<Version>) -> Response {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    if let Some(version) = version {
        response.headers_mut().insert(header::ETAG, headers::etag(version));
    }
    response
}
