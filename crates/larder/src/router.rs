//! [`Node::router`]: the daemon's HTTP API inside a program's own axum server.
//!
//! axum only decides which requests are ours. The shared handlers then match the raw path again, so that a key is
//! decoded exactly once and never normalised.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Router,
    extract::{ConnectInfo, Request, State},
    routing::{MethodRouter, any},
};
use http::{Extensions, request::Parts};
use larder_core::ErrorKind;
use larder_peer::security::RemoteEnd;
use tokio::sync::watch;

use crate::{
    Node,
    http_api::{
        NodeApi, PROBLEMS, Problem, Response, problem,
        route::{self, MonitoringRoute},
        unread_body,
    },
};

/// The client API's paths. A wildcard does not match the empty string, so each also appears without it. There is no
/// wildcard directly under `/v1`, which leaves that prefix to the program too.
const CLIENT_PATHS: [&str; 15] = [
    "/v1/groups",
    "/v1/groups/{group}/keys/",
    "/v1/groups/{group}/keys/{*key}",
    "/v1/groups/{group}/increment/",
    "/v1/groups/{group}/increment/{*key}",
    "/v1/groups/{group}/ttl/",
    "/v1/groups/{group}/ttl/{*key}",
    "/v1/groups/{group}/get-many",
    "/v1/groups/{group}/invalidate",
    "/v1/cluster",
    "/v1/cluster/owner/{group}/",
    "/v1/cluster/owner/{group}/{*key}",
    "/v1/locks",
    "/v1/locks/",
    "/v1/locks/{*name}",
];

impl Node {
    /// Returns a router that serves `/metrics`, `/healthz`, `/readyz` and the client API under `/v1`, as the daemon
    /// does. It serves all of the node's groups, including those opened later, and has no fallback.
    ///
    /// The client API can read and change every group, so it answers 401 unless the request has one of the node's
    /// tokens. Add them with `NodeBuilder::token` (feature `tls`), or see [`insecure_router`](Self::insecure_router).
    /// TLS is up to your server.
    ///
    /// ```
    /// use axum::{Router, routing::get};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let node = larder::Node::builder().start().await?;
    /// let app = Router::new().route("/", get(async || "hello")).merge(node.router());
    /// # Ok(()) }
    /// ```
    pub fn router(&self) -> Router {
        self.router_with(&any(answer_client_with_token))
    }

    /// Like [`router`](Self::router), but if the node has no token, every caller may read and change every group. Put
    /// your own check in front of it with `route_layer`.
    ///
    /// A private address alone is weaker protection, because a web page can reach it through its visitor's browser.
    /// This call affects neither the node's other routers nor its peers.
    ///
    /// ```
    /// use axum::{extract::Request, http::StatusCode, middleware::map_request};
    ///
    /// /// Your authentication adds this to an operator's requests.
    /// #[derive(Clone)]
    /// struct Operator;
    ///
    /// async fn require_operator(request: Request) -> Result<Request, StatusCode> {
    ///     request.extensions().get::<Operator>().ok_or(StatusCode::FORBIDDEN)?;
    ///     Ok(request)
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
    /// let node = larder::Node::builder().start().await?;
    /// let api = node.insecure_router().route_layer(map_request(require_operator));
    /// # Ok(()) }
    /// ```
    pub fn insecure_router(&self) -> Router {
        self.router_with(&any(answer_client))
    }

    fn router_with(&self, client_api: &MethodRouter<Arc<NodeApi>>) -> Router {
        let api = NodeApi::new(self.core().clone(), self.locks().clone(), self.draining(), self.security().clone());
        api.follow_start_of(self);
        let draining = self.draining();
        let monitoring = any(async move |State(api): State<Arc<NodeApi>>, request: Request| {
            answer_monitoring(&api, &draining, &request.into_parts().0).await.unwrap_or_else(Response::from)
        });
        let mut router = Router::new();
        for endpoint in [route::HEALTH, route::READY, route::METRICS] {
            router = router.route(endpoint.path, monitoring.clone());
        }
        for path in CLIENT_PATHS {
            router = router.route(path, client_api.clone());
        }
        // Error responses link to these pages.
        for kind in problem::all_kinds() {
            router = router.route(&format!("{PROBLEMS}{}", kind.slug()), any(answer_client));
        }
        router.with_state(Arc::new(api))
    }
}

async fn answer_monitoring(
    api: &NodeApi,
    draining: &watch::Receiver<bool>,
    request: &Parts,
) -> Result<Response, Problem> {
    let route = route::match_monitoring_route(&request.method, request.uri.path())?;
    // The router can outlive its node, which then no longer follows the cluster.
    if route == MonitoringRoute::Ready && draining.has_changed().is_err() {
        return Err(Problem::new(ErrorKind::Draining, "The node has stopped: keep it alive while its router serves."));
    }
    api.answer_monitoring(route, &request.headers, &remote_end(&request.extensions)).await
}

/// Refuses every request while the node has no token. Once it has one, the shared handlers check the request's token.
async fn answer_client_with_token(api: State<Arc<NodeApi>>, request: Request) -> Response {
    if api.security().has_tokens() {
        return answer_client(api, request).await;
    }
    let detail = "This API needs a token, and the node has none: the program must add one with NodeBuilder::token, or \
                  serve Node::insecure_router.";
    unread_body::refuse(request, Problem::new(ErrorKind::Unauthenticated, detail)).await
}

async fn answer_client(State(api): State<Arc<NodeApi>>, request: Request) -> Response {
    let remote = remote_end(request.extensions());
    api.answer_client(request, &remote).await
}

/// Returns the client's address for the log of refusals, if the program's server provides it.
fn remote_end(extensions: &Extensions) -> RemoteEnd {
    extensions.get::<ConnectInfo<SocketAddr>>().map(|info| RemoteEnd::at(info.0)).unwrap_or_default()
}
