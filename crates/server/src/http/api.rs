//! [`Api`], which connects the library's request handlers to the daemon's two listeners.

use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::FutureExt;
use larder::{
    http_api::{NodeApi, unread_body},
    internal::ProxyStats,
    peer::security::{RemoteEnd, Security},
};
use larder_core::{Locks, Node};
use tokio::sync::watch;

use super::{
    AdminHandler, Handler, Operations, Request, Response,
    access_log::{AccessLine, AccessLog},
    own_hosts::{OwnHosts, foreign_host},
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
pub struct Api {
    handlers: Arc<NodeApi>,
    access_log: Arc<AccessLog>,
    /// `None` if every host is served.
    own_hosts: Option<Arc<OwnHosts>>,
}

impl Api {
    /// Creates the API for the node's currently open groups.
    #[must_use]
    pub fn new(config: ApiConfig) -> Self {
        let stopping = config.draining.clone();
        Self::of_daemon(config, Security::default(), stopping)
    }

    pub(crate) fn of_daemon(config: ApiConfig, security: Security, stopping: watch::Receiver<bool>) -> Self {
        let ApiConfig { node, locks, max_ages, draining } = config;
        let api = NodeApi::new(node, locks, draining, security).with_commit(env!("LARDER_COMMIT"));
        let handlers = Arc::new(api.unready_when(stopping).with_open_groups(&max_ages));
        Self { handlers, access_log: Arc::new(AccessLog::off()), own_hosts: None }
    }

    /// Makes both listeners refuse requests for foreign hosts while the node has no tokens, unless `is_insecure`.
    pub(crate) fn with_own_hosts(mut self, is_insecure: bool) -> Self {
        if !is_insecure && !self.security().has_tokens() {
            self.own_hosts = Some(Arc::new(OwnHosts::new(self.handlers.node().clone(), self.security().clone())));
        }
        self
    }

    pub(crate) fn follow_start_of(&self, node: &larder::Node) {
        self.handlers.follow_start_of(node);
    }

    pub(crate) fn serve_open_groups(&self, max_ages: &HashMap<String, Duration>) {
        self.handlers.serve_open_groups(max_ages);
    }

    /// Returns the handler for clients and for peers that use the HTTP transport.
    #[must_use]
    pub fn clients(&self) -> ClientHandler {
        self.clients_at(RemoteEnd::default())
    }

    /// Returns the handler for one connection.
    pub(crate) fn clients_at(&self, remote: RemoteEnd) -> ClientHandler {
        ClientHandler {
            api: self.handlers.clone(),
            access_log: self.access_log.clone(),
            own_hosts: self.own_hosts.clone(),
            remote,
        }
    }

    /// Logs the clients' requests that take at least `threshold`, or none.
    pub(crate) fn set_access_log(&self, threshold: Option<Duration>) {
        self.access_log.set_threshold(threshold);
    }

    pub(crate) fn set_redis_source(&self, source: impl Fn() -> larder_redis::RedisStats + Send + Sync + 'static) {
        self.handlers.set_redis_source(source);
    }

    pub(crate) fn set_proxy_source(&self, source: impl Fn() -> ProxyStats + Send + Sync + 'static) {
        self.handlers.set_proxy_source(source);
    }

    pub(crate) fn set_host_check(&self, is_unknown: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        self.handlers.set_host_check(is_unknown);
    }

    pub(crate) fn set_certificate_source(&self, certificates: Arc<crate::certificates::OtherCertificates>) {
        let least_left = move || certificates.seconds_left().into_iter().map(|(_, seconds)| seconds).min();
        self.handlers.set_certificate_source(least_left);
    }

    /// Starts a request's line in the access log, if that is on.
    pub(crate) fn access_line(&self, request: &Request, client: Option<SocketAddr>) -> Option<AccessLine> {
        Some(AccessLine::begin(request, client, self.access_log.threshold()?))
    }

    pub(crate) fn security(&self) -> &Security {
        self.handlers.security()
    }

    /// Returns whether the node is ready to serve, as reported by `/readyz`.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.handlers.check_ready().is_ok()
    }

    /// Returns the handler for the admin listener.
    #[must_use]
    pub fn admin(&self, operations: Operations) -> AdminHandler {
        AdminHandler::new(self.handlers.clone(), self.own_hosts.clone(), operations)
    }

    /// Limits the size of each handoff. See [`Node::limit_handoffs`].
    pub(crate) fn limit_handoffs(&self, bytes: usize) {
        self.handlers.node().limit_handoffs(bytes);
    }
}

/// Handles requests to the client listener.
#[derive(Clone)]
pub struct ClientHandler {
    api: Arc<NodeApi>,
    access_log: Arc<AccessLog>,
    own_hosts: Option<Arc<OwnHosts>>,
    remote: RemoteEnd,
}

impl Handler for ClientHandler {
    fn answer(&self, request: Request) -> impl Future<Output = Response> + Send {
        let is_refused = self.own_hosts.as_ref().is_some_and(|hosts| hosts.refuses(&request));
        let threshold = self.access_log.threshold();
        if !is_refused && threshold.is_none() {
            return self.api.answer_client(request, &self.remote).left_future();
        }
        let line = threshold.map(|threshold| AccessLine::begin(&request, self.remote.address(), threshold));
        let answer = async move {
            let response = match is_refused {
                true => unread_body::refuse(request, foreign_host()).await,
                false => self.api.answer_client(request, &self.remote).await,
            };
            if let Some(line) = line {
                line.finish(&response);
            }
            response
        };
        // Boxed, so that neither a refusal nor the line enlarges the future of the other requests.
        Box::pin(answer).right_future()
    }
}
