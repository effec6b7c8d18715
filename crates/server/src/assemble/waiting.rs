//! Answers probes and clients while a starting node waits for its registry, its origins or its peers.

use std::{
    future::{pending, ready},
    time::Duration,
};

use futures_util::FutureExt;
use http::{HeaderValue, header};
use larder::{
    ErrorKind,
    peer::{
        accept::{AcceptedConnection, accept_until},
        security::{Port, Security},
    },
};
use tokio::{
    net::{TcpListener, TcpStream},
    time::sleep,
};

use super::Listeners;
use crate::http::{Body, HttpLimits, Problem, Request, Responder, Response, serve_socket};

/// How long connections wait in the kernel's queue first. An ordinary start is over by then, and serves them.
const QUEUE_TIME: Duration = Duration::from_secs(3);

/// The same on the admin listener, where a probe may give up after a second.
const PROBE_QUEUE_TIME: Duration = Duration::from_millis(500);

/// Serves `/healthz`, so that an orchestrator does not kill the node, and `/readyz/proxy`, because the proxy serves
/// meanwhile. Answers everything else with 503.
///
/// Dropping the future frees the listeners at once. The connections that it has accepted still get their answers.
pub(super) async fn answer_http(listeners: &Listeners, security: Security) -> ! {
    let limits = HttpLimits::default();
    tokio::select! {
        never = accept_after(PROBE_QUEUE_TIME, &listeners.admin, &security, &limits) => never,
        never = accept_after(QUEUE_TIME, &listeners.clients, &security, &limits) => never,
    }
}

async fn accept_after(delay: Duration, listener: &TcpListener, security: &Security, limits: &HttpLimits) -> ! {
    sleep(delay).await;
    // Dropping the loop aborts its own tasks, whereas a detached one only gets the signal to drain.
    let serve = |accepted| {
        let detached = tokio::spawn(serve_connection(accepted, security.clone(), limits.clone()).boxed());
        detached.map(|ended| ended.unwrap_or_else(|error| tracing::debug!(%error, "a connection ended early")))
    };
    accept_until(listener, limits.accepted_max(), pending(), serve).await.1
}

/// No listener waits for a detached connection, so it enforces the drain timeout itself.
async fn serve_connection(accepted: AcceptedConnection<TcpStream>, security: Security, limits: HttpLimits) {
    let is_full = accepted.already_open >= limits.connections_max;
    let (draining, drain_time_max) = (accepted.draining.shared(), limits.drain_time_max);
    let drain_timeout = draining.clone().then(|()| sleep(drain_time_max));
    let serve = async {
        if let Some((socket, _)) = security.accept(accepted.io, Port::Http).await {
            serve_socket(socket, StartingNode, limits, is_full, draining).await;
        }
    };
    tokio::select! {
        () = serve => {}
        () = drain_timeout => tracing::debug!("a connection was still open long after the start, and is closed"),
    }
}

#[derive(Clone)]
struct StartingNode;

impl Responder for StartingNode {
    type Body = Body;

    const LAST_REQUEST_WAIT: Duration = Duration::from_secs(1);

    fn respond(&self, request: Request) -> impl Future<Output = Response> + Send {
        let mut response = match request.uri().path() {
            "/healthz" | "/readyz/proxy" => Response::new(String::from("ok\n").into()),
            _ => still_starting(),
        };
        // The node may be serving by the client's next request, and only a new connection would reach it.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        ready(response)
    }

    fn overloaded() -> Response {
        still_starting()
    }
}

fn still_starting() -> Response {
    Problem::new(ErrorKind::NoAuthority, "The node is starting: its log says what it waits for.").into()
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        time::{Instant, pause},
    };

    use super::*;

    async fn assert_probe_passes(mut connection: TcpStream) {
        connection.write_all(b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("connection: close"), "{response}");
    }

    /// Returns a connection that was accepted during a start, which is now over.
    async fn connect_during_start(limits: &HttpLimits) -> TcpStream {
        let (listener, security) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Security::default());
        let address = listener.local_addr().unwrap();
        let first = TcpStream::connect(address).await.unwrap();
        let second = TcpStream::connect(address).await.unwrap();
        // Once the second connection has its answer, the first has been accepted too.
        tokio::select! {
            () = assert_probe_passes(second) => first,
            never = accept_after(Duration::ZERO, &listener, &security, limits) => match never {},
        }
    }

    #[tokio::test]
    async fn probe_that_connects_just_before_the_start_ends_is_answered() {
        assert_probe_passes(connect_during_start(&HttpLimits::default()).await).await;
    }

    #[tokio::test]
    async fn connection_that_outlasts_the_start_is_closed_after_the_drain_timeout() {
        let limits = HttpLimits { drain_time_max: StartingNode::LAST_REQUEST_WAIT / 10, ..HttpLimits::default() };
        let mut connection = connect_during_start(&limits).await;
        pause();
        let start = Instant::now();
        assert_eq!(connection.read(&mut [0]).await.unwrap(), 0);
        assert!(start.elapsed() < StartingNode::LAST_REQUEST_WAIT, "closed after {:?}", start.elapsed());
    }
}
