//! Answers probes, clients and peers while a starting node waits for the members to accept its certificate.

use std::{convert::Infallible, future::pending, time::Duration};

use larder::{
    ErrorKind,
    peer::{
        grpc::GrpcTransport,
        security::{Port, Security},
    },
};
use tokio::time::sleep;

use super::Listeners;
use crate::http::{self, HttpLimits, Problem, Request, Response};

/// How long connections wait in the kernel's queue first. An ordinary start is over by then, and serves them.
const QUEUE_TIME: Duration = Duration::from_secs(3);

pub(super) async fn answer_while_waiting(listeners: &Listeners, security: &Security) -> Infallible {
    let transport = GrpcTransport::with_security(security.clone());
    tokio::select! {
        never = transport.answer_while_waiting(listeners.peers.as_ref()) => never,
        never = answer_http(listeners, security) => never,
    }
}

/// Serves `/healthz`, so that an orchestrator does not kill the node, and answers everything else with 503.
async fn answer_http(listeners: &Listeners, security: &Security) -> Infallible {
    sleep(QUEUE_TIME).await;
    let serve = |listener| {
        http::serve_secured(listener, (security.clone(), Port::Http), |_| answer, HttpLimits::default(), pending())
    };
    tokio::join!(serve(&listeners.admin), serve(&listeners.clients));
    pending().await
}

async fn answer(request: Request) -> Response {
    if request.uri().path() == "/healthz" {
        return Response::new(String::from("ok\n").into());
    }
    Problem::new(ErrorKind::NoAuthority, "The node waits for the members to accept its certificate: see its log.")
        .into()
}
