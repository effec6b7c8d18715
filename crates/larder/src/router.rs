//! [`Node::router`]: the daemon's HTTP API inside a program's own axum server.
//!
//! axum only decides which requests are ours. The shared handlers then match the raw path again, so that a key is
//! decoded exactly once and never normalised.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Router,
    extract::{ConnectInfo, Request, State},
    routing::any,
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
    /// **Without a token, every client that reaches the router can read and write every group.** Give the node tokens
    /// with `NodeBuilder::token` (feature `tls`), or serve the router on a private address. TLS is up to your server.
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
        let api = NodeApi::new(self.core().clone(), self.locks().clone(), self.draining(), self.security().clone());
        let draining = self.draining();
        let monitoring = any(async move |State(api): State<Arc<NodeApi>>, request: Request| {
            answer_monitoring(&api, &draining, &request.into_parts().0).await.unwrap_or_else(Response::from)
        });
        let mut router = Router::new();
        for endpoint in [route::HEALTH, route::READY, route::METRICS] {
            router = router.route(endpoint.path, monitoring.clone());
        }
        for path in CLIENT_PATHS {
            router = router.route(path, any(answer_client));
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

async fn answer_client(State(api): State<Arc<NodeApi>>, request: Request) -> Response {
    let remote = remote_end(request.extensions());
    api.answer_client(request, &remote).await
}

/// Returns the client's address for the log of refusals, if the program's server provides it.
fn remote_end(extensions: &Extensions) -> RemoteEnd {
    extensions.get::<ConnectInfo<SocketAddr>>().map(|info| RemoteEnd::at(info.0)).unwrap_or_default()
}
