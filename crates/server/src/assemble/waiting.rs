//! Answers probes and clients while a starting node waits for its registry, its origins or its peers.

use std::{convert::Infallible, future::pending, time::Duration};

use larder::{
    ErrorKind,
    peer::security::{Port, Security},
};
use tokio::time::sleep;

use super::Listeners;
use crate::http::{self, HttpLimits, Problem, Request, Response};

/// How long connections wait in the kernel's queue first. An ordinary start is over by then, and serves them.
const QUEUE_TIME: Duration = Duration::from_secs(3);

/// The same on the admin listener, where a probe may give up after a second.
const PROBE_QUEUE_TIME: Duration = Duration::from_millis(500);

/// Serves `/healthz`, so that an orchestrator does not kill the node, and `/readyz/proxy`, because the proxy serves
/// meanwhile. Answers everything else with 503.
pub(super) async fn answer_http(listeners: &Listeners, security: Security) -> Infallible {
    let serve = |listener, after| {
        let port = (security.clone(), Port::Http);
        async move {
            sleep(after).await;
            http::serve_secured(listener, port, |_| answer, HttpLimits::default(), pending()).await
        }
    };
    tokio::join!(serve(&listeners.admin, PROBE_QUEUE_TIME), serve(&listeners.clients, QUEUE_TIME));
    pending().await
}

async fn answer(request: Request) -> Response {
    if matches!(request.uri().path(), "/healthz" | "/readyz/proxy") {
        return Response::new(String::from("ok\n").into());
    }
    Problem::new(ErrorKind::NoAuthority, "The node is starting: its log says what it waits for.").into()
}
