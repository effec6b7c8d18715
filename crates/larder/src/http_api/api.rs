//! [`NodeApi`], which handles a node's client and monitoring requests.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use http::{HeaderMap, Request, StatusCode, header, request::Parts};
use larder_core::{
    ErrorKind, Group, Key, Locks, Node, PeerService, Value, Version,
    group::Fill,
    peer::{Condition, WriteOp},
    stats::{GetOutcome, Protocol},
};
use larder_peer::{
    http::{groupcache, headers},
    security::{Caller, Permission, RemoteEnd, Security},
};
use tokio::{sync::watch, task::spawn_blocking, time::Instant};

use super::{
    Response, access,
    body::{Body, BodyLimit, RequestBody, UploadLimiter},
    content,
    downloads::DownloadBudget,
    endpoints::{
        edit::HttpEdit,
        fill::{self, PresentedTicket},
        get_at_owner::OwnerGets,
        get_many::{self, GetManyRequest},
        get_response, invalidate,
        locks::LockApi,
        node_info::{self, ProblemSource},
        openapi,
        write::HttpWrite,
    },
    exposition::Exporter,
    json::{json, json_bytes, json_response},
    problem::{self, Problem},
    request_headers::{self, Precondition},
    route::{self, ClientRoute, KeyPath, MonitoringRoute},
    served_groups::ServedGroups,
    text, unread_body,
};
use crate::{
    metrics::{COMMIT, MetricSources, ProxyStats},
    node::reachability::FirstContact,
    readiness,
};

/// A node's HTTP API, independent of the server that receives the requests.
pub struct NodeApi {
    node: Node,
    draining: watch::Receiver<bool>,
    first_contact: OnceLock<FirstContact>,
    groups: ServedGroups,
    uploads: UploadLimiter,
    downloads: Arc<DownloadBudget>,
    owner_gets: OwnerGets,
    peers: Arc<dyn PeerService>,
    locks: LockApi,
    security: Security,
    exporter: Exporter,
    commit: &'static str,
    redis_source: OnceLock<Box<dyn Fn() -> larder_peer::RedisStats + Send + Sync>>,
    proxy_source: OnceLock<Box<dyn Fn() -> ProxyStats + Send + Sync>>,
    certificate_source: OnceLock<Box<dyn Fn() -> Option<i64> + Send + Sync>>,
    is_unknown_host: OnceLock<HostCheck>,
    problem_source: OnceLock<Weak<dyn ProblemSource>>,
}

type HostCheck = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// The response header that names a host of a purge under which the node's proxy has served no cached page.
pub const UNKNOWN_HOST_HEADER: &str = "larder-unknown-host";

#[doc(hidden)]
impl NodeApi {
    /// Lets the readiness check say why `node` takes no keys while it joins. Only the first call counts.
    pub fn follow_start_of(&self, node: &crate::Node) {
        self.first_contact.get_or_init(|| node.first_contact.clone());
    }

    /// Sets how a purge learns that its host probably has no pages. Only the first call counts.
    pub fn set_host_check(&self, is_unknown: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        self.is_unknown_host.get_or_init(|| Box::new(is_unknown));
    }

    /// Sets where the metrics of the proxy come from. Only the first call counts.
    pub fn set_proxy_source(&self, source: impl Fn() -> ProxyStats + Send + Sync + 'static) {
        self.proxy_source.get_or_init(|| Box::new(source));
    }

    /// Sets where the metrics learn the least seconds that the node's other certificates have left, such as the proxy's.
    /// Only the first call counts.
    pub fn set_certificate_source(&self, source: impl Fn() -> Option<i64> + Send + Sync + 'static) {
        self.certificate_source.get_or_init(|| Box::new(source));
    }
}

impl NodeApi {
    /// Creates an API that serves all groups of `node`, including those opened later.
    pub fn new(node: Node, locks: Locks, draining: watch::Receiver<bool>, security: Security) -> Self {
        let peers = node.service(Protocol::Http);
        let locks = LockApi { locks, draining: draining.clone() };
        let (groups, uploads, exporter) = (ServedGroups::default(), UploadLimiter::default(), Exporter::default());
        Self {
            owner_gets: OwnerGets::new(&node),
            node,
            draining,
            first_contact: OnceLock::new(),
            groups,
            uploads,
            downloads: DownloadBudget::new(),
            peers,
            locks,
            security,
            exporter,
            commit: COMMIT,
            redis_source: OnceLock::new(),
            proxy_source: OnceLock::new(),
            certificate_source: OnceLock::new(),
            is_unknown_host: OnceLock::new(),
            problem_source: OnceLock::new(),
        }
    }

    /// Sets the commit that `larder_build_info` reports.
    #[must_use]
    pub fn with_commit(self, commit: &'static str) -> Self {
        Self { commit, ..self }
    }

    /// Restricts the API to the groups that are open now. `max_ages` says how long clients may cache their values.
    #[must_use]
    pub fn with_open_groups(self, max_ages: &HashMap<String, Duration>) -> Self {
        self.serve_open_groups(max_ages);
        self
    }

    /// Like [`with_open_groups`](Self::with_open_groups), for an API that is in use.
    pub fn serve_open_groups(&self, max_ages: &HashMap<String, Duration>) {
        self.groups.set_list(self.node.groups(), max_ages);
    }

    /// Reports the node as not ready once `stopping` is set, which may be before it drains.
    #[must_use]
    pub fn unready_when(self, stopping: watch::Receiver<bool>) -> Self {
        Self { draining: stopping, ..self }
    }

    /// Sets where the metrics and `/v1/cluster` get the current problems. Only the first call counts.
    pub fn set_problem_source(&self, source: Weak<dyn ProblemSource>) {
        self.problem_source.get_or_init(|| source);
    }

    /// Sets where the metrics of the Redis port come from. Only the first call counts.
    pub fn set_redis_source(&self, source: impl Fn() -> larder_peer::RedisStats + Send + Sync + 'static) {
        self.redis_source.get_or_init(|| Box::new(source));
    }

    fn problem_source(&self) -> Option<Arc<dyn ProblemSource>> {
        self.problem_source.get()?.upgrade()
    }

    /// Returns the node that is served.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the certificates and tokens that requests are checked against.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// Checks that the node can serve requests, and returns the reason if it cannot.
    pub fn check_ready(&self) -> Result<(), Problem> {
        Ok(readiness::check(&self.node, self.first_contact.get(), *self.draining.borrow())?)
    }

    /// Handles a request for `/healthz`, `/readyz` or `/metrics`.
    pub async fn answer_monitoring(
        &self,
        route: MonitoringRoute,
        request: &HeaderMap,
        remote: &RemoteEnd,
    ) -> Result<Response, Problem> {
        match route {
            MonitoringRoute::Health => Ok(text("ok\n".into(), "text/plain; charset=utf-8")),
            MonitoringRoute::Ready => self.check_ready().map(|()| text("ready\n".into(), "text/plain; charset=utf-8")),
            MonitoringRoute::Metrics => {
                if !self.security.has_open_metrics() {
                    self.security.authenticate(remote, request).await?.require(Permission::Metrics)?;
                }
                let mut security = self.security.stats();
                let of_others = self.certificate_source.get().and_then(|source| source());
                security.expiry_seconds = security.expiry_seconds.into_iter().chain(of_others).min();
                let sources = MetricSources {
                    node: self.node.clone(),
                    groups: self.groups.list(&self.node),
                    locks: self.locks.locks.clone(),
                    security,
                    is_ready: self.check_ready().is_ok(),
                    commit: self.commit,
                    problems: self.problem_source().map(|source| source.count_own()).unwrap_or_default(),
                    redis: self.redis_source.get().map(|source| source()),
                    proxy: self.proxy_source.get().map(|source| source()),
                };
                self.exporter.respond(sources, request).await
            }
        }
    }

    /// Handles a request from a client, or from a peer that uses the HTTP transport.
    pub async fn answer_client(&self, request: Request<impl RequestBody>, remote: &RemoteEnd) -> Response {
        let (parts, mut body) = request.into_parts();
        let trace = self.node.trace_stats().and_then(|_| headers::trace(&parts.headers));
        let answer = match route::match_client_route(&parts.method, &parts.uri) {
            Ok(ClientRoute::Get(target)) if trace.is_none() => self.get(target, &parts, remote).await,
            // Boxed so that the other routes do not enlarge the future of every get.
            Ok(route) => {
                let answer = Box::pin(self.dispatch(route, &parts, &mut body, remote));
                match trace {
                    None => answer.await,
                    Some(context) => headers::with_trace_state(context, &parts.headers).scope(answer).await,
                }
            }
            Err(problem) => Err(problem),
        };
        let error_kind = answer.as_ref().err().map(Problem::kind);
        unread_body::discard(&parts, body, error_kind).await;
        answer.unwrap_or_else(Into::into)
    }

    async fn dispatch(
        &self,
        route: ClientRoute<'_>,
        parts: &Parts,
        body: &mut impl RequestBody,
        remote: &RemoteEnd,
    ) -> Result<Response, Problem> {
        let node = &self.node;
        let caller = access::identify(&self.security, remote, route, parts).await?;
        access::authorize(&caller, route, parts)?;
        if route.has_body() {
            content::check(parts)?;
        }
        match route {
            ClientRoute::Get(target) => self.get(target, parts, remote).await,
            ClientRoute::Put(target) => self.put(target, parts, body).await,
            ClientRoute::Delete(target) => self.delete(target, parts).await,
            ClientRoute::Increment(target) => self.prepare_edit(target, parts)?.increment(&self.uploads, body).await,
            ClientRoute::SetTtl(target) => self.prepare_edit(target, parts)?.set_ttl(&self.uploads, body).await,
            ClientRoute::GetMany(group) => self.get_many(group, &parts.headers, body).await,
            ClientRoute::Invalidate(group) => self.invalidate(group, &parts.headers, body).await,
            ClientRoute::Sync(group) => {
                self.group(group)?.0.sync(headers::timeout(&parts.headers)?).await?;
                Ok(no_content(None))
            }
            ClientRoute::SyncAll => {
                node.sync(|group| caller.covers(group.as_bytes()), headers::timeout(&parts.headers)?).await?;
                Ok(no_content(None))
            }
            ClientRoute::Groups => {
                let proxy = self.proxy_source.get().map(|source| source());
                // The port's figures span the groups, and only a token for all groups covers the empty name.
                let redis = self.redis_source.get().filter(|_| caller.covers(b"")).map(|source| source());
                Ok(json(&node_info::groups(&self.groups_covered_by(&caller), proxy.as_ref(), redis.as_ref())))
            }
            ClientRoute::Cluster => {
                let mut cluster = node_info::cluster(node).await;
                cluster["may_lock"] = caller.may(Permission::Lock).into();
                let wants_problems = parts.uri.query().unwrap_or_default().split('&').any(|it| it == "problems=true");
                if let Some(source) = self.problem_source().filter(|_| wants_problems) {
                    cluster["problems"] = source.list_all(&caller).await;
                }
                Ok(json(&cluster))
            }
            ClientRoute::Owner(target) => {
                let (group, _) = self.group(target.group)?;
                let key = route::key(&group, target, &parts.uri)?;
                Key::check(&key)?;
                // Finding the stand-in may require computing a placement table, so do it off the worker threads.
                let (task_node, group, key) = (node.clone(), group.name().clone(), key.into_owned());
                let target = spawn_blocking(move || task_node.place(&group, &key)).await;
                let target = target.map_err(|error| Problem::new(ErrorKind::Overloaded, error.to_string()))?;
                Ok(json(&node_info::owner(node, &target)))
            }
            ClientRoute::Locks => Ok(json(&self.locks.list(node, &caller))),
            ClientRoute::AcquireLock(name) => self.locks.acquire(&self.uploads, name, parts, body).await,
            ClientRoute::RenewLock(name) => self.locks.renew(&self.uploads, name, parts, body).await,
            ClientRoute::ReleaseLock(name, query) => self.locks.release(name, query, parts).await,
            ClientRoute::Problem(slug) => problem::help_page(slug),
            ClientRoute::OpenApi => Ok(json_bytes(openapi::DOCUMENT.to_vec())),
            ClientRoute::Peer => {
                let peers = &*self.peers;
                let answer = groupcache::serve(peers, node.clock(), parts.uri.path(), &parts.headers).await;
                Ok(answer.map(Body::Peer))
            }
        }
    }

    fn groups_covered_by(&self, caller: &Caller) -> Vec<Group> {
        self.groups.list(&self.node).into_iter().filter(|group| caller.covers(group.name().as_bytes())).collect()
    }

    /// Returns the group that a path segment names, and how long clients may cache its values.
    fn group(&self, part: &str) -> Result<(Group, Duration), Problem> {
        let name = route::decode(part)?;
        let found = str::from_utf8(&name).ok().and_then(|name| self.groups.find(&self.node, name));
        found.ok_or_else(|| unknown_group(&name))
    }

    async fn get(&self, target: KeyPath<'_>, parts: &Parts, remote: &RemoteEnd) -> Result<Response, Problem> {
        let request = &parts.headers;
        let caller = self.security.authenticate(remote, request).await?;
        access::authorize(&caller, ClientRoute::Get(target), parts)?;
        let (group, max_age) = self.group(target.group)?;
        let key = route::key(&group, target, &parts.uri)?;
        let timeout = headers::timeout(request)?;
        let (start, mut left, mut room) = (Instant::now(), timeout, None);
        let wants_ticket = fill::wants_ticket(&group, parts);
        let may_need_part = !wants_ticket && OwnerGets::applies_to(parts);
        if may_need_part {
            if let Some(response) = Box::pin(self.owner_gets.respond((&group, &key), parts, max_age, left)).await {
                group.stats().get_durations.of(GetOutcome::Miss).observe(start.elapsed());
                return Ok(response);
            }
            left = time_remaining(start + timeout);
        }
        loop {
            let answer = if wants_ticket {
                match Box::pin(fill::get_or_ticket(&group, &key, request, left)).await? {
                    Fill::Ticket(ticket) => return fill::ticket_response(ticket),
                    Fill::Found(answer) => answer,
                }
            } else {
                let answer = group.get(&key, left).await;
                group.stats().get_durations.of(GetOutcome::of(&answer)).observe(start.elapsed());
                answer?
            };
            if may_need_part {
                self.owner_gets.note_len(&group, &key, answer.value.as_ref().map_or(0, Value::len));
            }
            let hold = |bytes| self.downloads.hold(bytes, room);
            let clock = self.node.identity().cluster_clock();
            let lack = match get_response::response(answer, (&parts.method, request), max_age, clock, hold) {
                Ok(response) => return Ok(response),
                Err(lack) => lack,
            };
            room = Some(Box::pin(self.downloads.wait(lack, start + timeout)).await?);
            left = time_remaining(start + timeout);
        }
    }

    async fn get_many(
        &self,
        group: &str,
        request: &HeaderMap,
        body: &mut impl RequestBody,
    ) -> Result<Response, Problem> {
        let (group, _) = self.group(group)?;
        let deadline = Instant::now() + headers::timeout(request)?;
        self.uploads
            .read(body, BodyLimit::Fixed(get_many::REQUEST_LEN_MAX), deadline, async |body| {
                GetManyRequest::parse(&body)?.answer(&group, &self.downloads, deadline).await.map(json_response)
            })
            .await
    }

    async fn put(&self, target: KeyPath<'_>, parts: &Parts, body: &mut impl RequestBody) -> Result<Response, Problem> {
        let (group, _) = self.group(target.group)?;
        let request = &parts.headers;
        let deadline = Instant::now() + headers::timeout(request)?;
        let write = self.prepare_write(&group, target, parts, deadline)?;
        if write.ticket.is_some_and(|ticket| ticket.has_failed) {
            return Err(Problem::bad_request(
                "Report a failed load with DELETE, or remove ;failed to store the value.",
            ));
        }
        // The forwarding node has already interpreted its client's headers, so take a forwarded write literally.
        let (ttl, content_type) = if write.is_forwarded {
            let media_type = request.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
            (request_headers::ttl(request)?, media_type)
        } else {
            (request_headers::client_ttl(request, group.has_origin())?, content::media_type(request))
        };
        let (through, behind) = (group.origin().writes_through(), group.cache().writes_behind());
        if group.has_origin() && !through && !behind && !write.is_forwarded {
            // Reject before reading the body. The core makes the same check for writes from other sources.
            return Err(Problem::new(
                ErrorKind::ReadOnly,
                "The group has an origin: change the value there, or DELETE the key to drop its copies.",
            ));
        }
        let tags = request_headers::tags(request)?;
        let len_max = group.config().value_len_max;
        let version = self
            .uploads
            .read(body, BodyLimit::MaxValue(len_max), deadline, async |body| {
                let value = Value::new(body).with_tag_list(tags);
                let value = match content_type {
                    Some(content_type) => value.with_content_type(content_type),
                    None => value,
                };
                write.execute(WriteOp::Put { value, ttl }).await
            })
            .await?;
        Ok(no_content(version))
    }

    async fn delete(&self, target: KeyPath<'_>, parts: &Parts) -> Result<Response, Problem> {
        let (group, _) = self.group(target.group)?;
        let request = &parts.headers;
        let deadline = Instant::now() + headers::timeout(request)?;
        let write = self.prepare_write(&group, target, parts, deadline)?;
        if let Some(PresentedTicket { id, has_failed: true }) = write.ticket {
            group.abandon_ticket(write.key.as_bytes(), id, time_remaining(deadline)).await?;
            return Ok(no_content(None));
        }
        let is_cache_only = write.is_forwarded && request.contains_key(headers::CACHE_ONLY);
        write.execute(if is_cache_only { WriteOp::Invalidate { ends_guard: false } } else { WriteOp::Delete }).await?;
        Ok(no_content(None))
    }

    async fn invalidate(
        &self,
        group: &str,
        request: &HeaderMap,
        body: &mut impl RequestBody,
    ) -> Result<Response, Problem> {
        let (group, _) = self.group(group)?;
        let deadline = Instant::now() + headers::timeout(request)?;
        let hosts = self
            .uploads
            .read(body, BodyLimit::Fixed(get_many::REQUEST_LEN_MAX), deadline, async |body| {
                invalidate::execute(&group, &body, || time_remaining(deadline)).await
            })
            .await?;
        let mut response = no_content(None);
        let unknown = self.is_unknown_host.get().and_then(|is_unknown| hosts.into_iter().find(|host| is_unknown(host)));
        if let Some(host) = unknown.and_then(|host| http::HeaderValue::try_from(host).ok()) {
            response.headers_mut().insert(UNKNOWN_HOST_HEADER, host);
        }
        Ok(response)
    }

    fn prepare_edit(&self, target: KeyPath<'_>, parts: &Parts) -> Result<HttpEdit, Problem> {
        let (group, _) = self.group(target.group)?;
        let key = Key::new(route::key(&group, target, &parts.uri)?.into_owned())?;
        HttpEdit::new(group, key, &parts.headers)
    }

    fn prepare_write<'a>(
        &'a self,
        group: &'a Group,
        target: KeyPath<'_>,
        parts: &Parts,
        deadline: Instant,
    ) -> Result<HttpWrite<'a>, Problem> {
        let request = &parts.headers;
        let idempotency_key = request_headers::idempotency_key(request)?;
        let key = Key::new(route::key(group, target, &parts.uri)?.into_owned())?;
        let ticket = fill::presented_ticket(group, request)?;
        let precondition = match ticket {
            Some(ticket) => Precondition::Simple(Condition::IfVersion(ticket.id)),
            None => request_headers::precondition(request)?,
        };
        // A write is forwarded at most once, to the node that the sender believes is the owner.
        let is_forwarded = request.contains_key(headers::PASSED_ON);
        let peers = &*self.peers;
        Ok(HttpWrite { peers, group, key, precondition, ticket, idempotency_key, deadline, is_forwarded })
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

/// Returns a 204, with `version` as its `ETag`.
pub fn no_content(version: Option<Version>) -> Response {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    if let Some(version) = version {
        response.headers_mut().insert(header::ETAG, headers::etag(version));
    }
    response
}
