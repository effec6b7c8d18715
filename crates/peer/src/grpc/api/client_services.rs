//! Routes client calls to their services and applies connection and message limits.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use futures_util::future::BoxFuture;
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use larder_core::{Error, ErrorKind, Locks, Node};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tonic::{Status, body::Body, server::NamedService};
use tonic_health::pb::health_server::HealthServer;
use tower_service::Service;

use super::{
    cache_server::CacheServer,
    cache_service::CacheService,
    call::{ChunkedResponseBody, ClientCall, GlobalBudget, LimitedRequestBody, MessageBudget, MessageLimit},
    health::{HealthService, ReadinessCheck},
    lock_server::LockServer,
    lock_service::GrpcLockService,
    reflection,
};
use crate::{
    grpc::{limits, status, streams::StreamTracker},
    http::headers,
    security::Caller,
};

const PUT: &str = "/larder.v1.Cache/Put";
const GET_MANY: &str = "/larder.v1.Cache/GetMany";
const INVALIDATE: &str = "/larder.v1.Cache/Invalidate";
const CHECK: &str = "/grpc.health.v1.Health/Check";
const WATCH: &str = "/grpc.health.v1.Health/Watch";

/// A type-erased gRPC service.
type BoxedService = Box<dyn Fn(Request<LimitedRequestBody>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// The gRPC services that a listener offers to clients.
pub(crate) struct ClientServices {
    node: Node,
    put_limit: Arc<PutLimit>,
    services: Vec<(&'static str, BoxedService)>,
    message_budget: GlobalBudget,
    connections: Arc<Semaphore>,
}

/// Allows client calls on one connection, and holds that connection's message budget.
pub(crate) struct ConnectionPermit {
    budget: Arc<MessageBudget>,
    _permit: OwnedSemaphorePermit,
}

impl ClientServices {
    /// This and the services' methods are inline, so that only a program that serves clients compiles them. That saves
    /// every other program seconds of its first build.
    #[inline]
    pub(crate) fn new(
        node: Node,
        locks: Locks,
        is_ready: ReadinessCheck,
        shutting_down: watch::Receiver<bool>,
    ) -> Self {
        // The request body wrapper enforces message sizes, so tonic's limit is disabled.
        let cache = CacheServer::new(CacheService(node.clone())).max_decoding_message_size(usize::MAX);
        let lock = LockServer::new(GrpcLockService { locks, shutting_down: shutting_down.clone() })
            .max_decoding_message_size(usize::MAX);
        let health = HealthServer::new(HealthService { is_ready, shutting_down });
        let reflection = reflection::server().max_decoding_message_size(limits::MESSAGE_LEN_MAX);
        let services = vec![box_service(cache), box_service(lock), box_service(health), box_service(reflection)];
        let connections = Arc::new(Semaphore::new(limits::CLIENT_CONNECTIONS_MAX));
        let host = node.clone();
        let value_len_max = move || host.groups().iter().map(|group| group.config().value_len_max).max().unwrap_or(0);
        Self {
            node,
            put_limit: Arc::new(PutLimit::new(value_len_max)),
            services,
            message_budget: MessageBudget::new_global(),
            connections,
        }
    }

    /// Returns a permit for another client connection, or `None` at the connection limit.
    pub(crate) fn admit(&self) -> Option<ConnectionPermit> {
        let permit = self.connections.clone().try_acquire_owned().ok()?;
        Some(ConnectionPermit { budget: MessageBudget::for_connection(self.message_budget.clone()), _permit: permit })
    }

    /// Returns whether `path` needs no token.
    pub(crate) fn is_public(path: &str) -> bool {
        matches!(path, CHECK | WATCH)
    }

    /// Dispatches a call to its service. `caller` is `None` for a [public](Self::is_public) path.
    pub(crate) async fn handle(
        &self,
        mut request: Request<Incoming>,
        caller: Option<Caller>,
        permit: &ConnectionPermit,
        streams: &Arc<StreamTracker>,
    ) -> Response<Body> {
        if request.uri().path() == reflection::ALPHA_PATH {
            *request.uri_mut() = Uri::from_static(reflection::PATH);
        }
        let path = request.uri().path();
        let service = path.strip_prefix('/').and_then(|path| path.split_once('/')).map(|(service, _)| service);
        let Some((_, handler)) = self.services.iter().find(|(name, _)| Some(*name) == service) else {
            return unimplemented();
        };
        let len_max = match path {
            PUT => MessageLimit::Put(self.put_limit.clone()),
            GET_MANY | INVALIDATE => MessageLimit::Fixed(limits::GET_MANY_LEN_MAX),
            _ => MessageLimit::Fixed(limits::MESSAGE_LEN_MAX),
        };
        let stream = if path == WATCH { streams.open_watch() } else { streams.open_call() };
        let call = match ClientCall::new(request.headers(), permit.budget.clone(), stream) {
            Ok(call) => call,
            Err(error) => return error_response(error),
        };
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(call.clone());
        if let Some(caller) = caller {
            parts.extensions.insert(caller);
        }
        let body = LimitedRequestBody::new(body, len_max, call.clone());
        let trace = self.node.trace_stats().and_then(|_| headers::trace(&parts.headers));
        let trace = trace.map(|context| headers::with_trace_state(context, &parts.headers));
        let mut response = handler(Request::from_parts(parts, body));
        if let Some(trace) = trace {
            response = Box::pin(trace.scope(response));
        }
        response.await.map(|body| Body::new(ChunkedResponseBody::new(body, call)))
    }
}

/// The size limit for put messages, derived from the largest `max_value` of any group.
///
/// The target group is unknown until the message is decoded, and scanning up to a thousand groups per put would be
/// slow. The limit is therefore cached, and recomputed only when a message exceeds it. If `max_value` was lowered, the
/// group itself rejects the value.
pub(crate) struct PutLimit {
    value_len_max: Box<dyn Fn() -> usize + Send + Sync>,
    cached: AtomicUsize,
}

impl PutLimit {
    fn new(value_len_max: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        Self { value_len_max: Box::new(value_len_max), cached: AtomicUsize::new(0) }
    }

    /// Returns the size limit, recomputing it if `len` exceeds the cached one.
    pub(crate) fn len_max(&self, len: usize) -> usize {
        let cached = self.cached.load(Ordering::Relaxed);
        if len <= cached {
            return cached;
        }
        let len_max = (self.value_len_max)().saturating_add(limits::PUT_HEAD_LEN_MAX);
        self.cached.store(len_max, Ordering::Relaxed);
        len_max
    }
}

fn box_service<S>(server: S) -> (&'static str, BoxedService)
where
    S: NamedService + Service<Request<LimitedRequestBody>, Response = Response<Body>, Error = !>,
    S: Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
    let handler: BoxedService = Box::new(move |request| {
        let response_future = server.clone().call(request);
        Box::pin(async move {
            let Ok(response) = response_future.await;
            response
        })
    });
    (S::NAME, handler)
}

/// Returns the response for an unknown service.
pub(crate) fn unimplemented() -> Response<Body> {
    Status::unimplemented("there is no such service: list them by reflection").into_http()
}

/// Returns the response for a connection beyond the client connection limit.
pub(crate) fn too_many_connections() -> Response<Body> {
    let message = "this node has reached its connection limit: use another node, or try again";
    error_response(Error::new(ErrorKind::Overloaded, message))
}

fn error_response(error: Error) -> Response<Body> {
    status::from_error(error).into_http()
}

#[cfg(test)]
mod tests {
    use larder_core::{
        Members, NodeConfig,
        testing::{clock::TokioClock, fake_locks::FakeLocks, fake_peer::FakeNetwork, node::node_config},
    };

    use super::*;

    #[test]
    fn put_limit_is_recomputed_only_when_a_message_exceeds_it() {
        let (scans, limit) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(1_000)));
        let put_limit = PutLimit::new({
            let (scans, limit) = (scans.clone(), limit.clone());
            move || {
                scans.fetch_add(1, Ordering::Relaxed);
                limit.load(Ordering::Relaxed)
            }
        });
        let is_accepted = |len| len <= put_limit.len_max(len);
        assert!((0..1_000).all(is_accepted));
        assert_eq!(scans.load(Ordering::Relaxed), 1);
        assert!(!is_accepted(2_000 + limits::PUT_HEAD_LEN_MAX));
        limit.store(2_000, Ordering::Relaxed);
        assert!(is_accepted(2_000 + limits::PUT_HEAD_LEN_MAX), "a limit that was raised counts at once");
    }

    #[tokio::test]
    async fn client_connections_are_limited() {
        let config = NodeConfig { seed: 1, ..node_config("a", FakeNetwork::default()) };
        let node = Node::new(config, Members::default()).unwrap();
        let locks = Locks::new(FakeLocks::new(TokioClock::new()), TokioClock::new());
        let clients = ClientServices::new(node, locks, Arc::new(|| true), watch::channel(false).1);
        let mut admitted: Vec<_> = (0..limits::CLIENT_CONNECTIONS_MAX).map(|_| clients.admit()).collect();
        assert!(admitted.iter().all(Option::is_some) && clients.admit().is_none());
        admitted.pop();
        assert!(clients.admit().is_some(), "one that ends makes room for another");
    }
}
