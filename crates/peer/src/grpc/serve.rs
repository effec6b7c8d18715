//! The gRPC listener for peers and clients.
//!
//! A connection may carry a peer's exchange, client calls, or both. Requests are routed by path.

use std::{
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response, header::CONTENT_TYPE};
use http_body_util::BodyExt;
use hyper::{body::Incoming, rt::Executor, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use larder_core::{NodeIdentity, PeerService};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};
use tonic::{Status, Streaming, body::Body};

use super::{
    api::client_services::{ClientServices, ConnectionPermit, too_many_connections, unimplemented},
    callers::Callers,
    limits,
    link::{
        exchange::{Closing, Exchange, UnfinishedWork},
        progress::ReceivedBytes,
    },
    shared_task::{SharedExecutor, SharedTask},
    status,
    streams::{CloseMode, StreamGuard, StreamTracker},
    wire::{
        codec::{RawDecoder, RawFrame},
        convert,
    },
};
use crate::{
    accept::{Accept, DrainSignal, accept_until},
    security::{Port, RemoteEnd, Security},
};

/// The gRPC path of the peer exchange.
pub(super) const EXCHANGE_PATH: &str = "/larder.peer.v1.Peer/Exchange";

/// Serves peer requests on `listener` with `service`, using the given node identity and clock.
///
/// When `shutdown` completes, the server stops accepting connections and requests, and returns once the pending
/// requests are answered. Dropping the future aborts all connections.
///
/// # Examples
///
/// ```no_run
/// # async fn run(node: larder_core::Node) -> std::io::Result<()> {
/// use larder_core::stats::Protocol;
///
/// let listener = tokio::net::TcpListener::bind("127.0.0.1:5274").await?;
/// let shutdown = std::future::pending();
/// larder_peer::grpc::serve(listener, node.service(Protocol::Grpc), node.identity().clone(), shutdown).await;
/// # Ok(())
/// # }
/// ```
pub async fn serve(
    listener: TcpListener,
    service: Arc<dyn PeerService>,
    identity: Arc<NodeIdentity>,
    shutdown: impl Future<Output = ()>,
) {
    let (end, shutting_down) = watch::channel(false);
    let (callers, security) = (Arc::default(), Security::default());
    let work = UnfinishedWork::default();
    let context = ListenerContext { service, identity, clients: None, shutting_down, work, callers, security };
    serve_listener(listener, context, || end.send_modify(|has_ended| *has_ended = true), shutdown).await;
}

/// The services and state shared by all connections of a listener.
#[derive(Clone)]
pub(super) struct ListenerContext {
    pub(super) service: Arc<dyn PeerService>,
    pub(super) identity: Arc<NodeIdentity>,
    pub(super) clients: Option<Arc<ClientServices>>,
    /// Becomes `true` when the node starts to shut down.
    pub(super) shutting_down: watch::Receiver<bool>,
    pub(super) work: UnfinishedWork,
    pub(super) callers: Arc<Callers>,
    pub(super) security: Security,
}

/// Accepts connections until `shutdown` completes, then calls `end` and waits for the connections to finish.
pub(super) async fn serve_listener(
    listener: impl Accept<Io = TcpStream>,
    context: ListenerContext,
    end: impl FnOnce(),
    shutdown: impl Future<Output = ()>,
) {
    let (connections, ()) = accept_until(listener, limits::CONNECTIONS_MAX, shutdown, |accepted| {
        serve_connection(accepted.io, context.clone(), accepted.draining)
    })
    .await;
    end();
    connections.drain().await;
}

async fn serve_connection(stream: TcpStream, context: ListenerContext, mut draining: DrainSignal) {
    let accepted = tokio::select! {
        biased;
        accepted = context.security.accept(stream, Port::Grpc) => accepted,
        () = &mut draining => None,
    };
    let Some((stream, remote)) = accepted else { return };
    let task = SharedTask::default();
    let executor = StreamExecutor { shared: task.executor(), is_next_an_exchange: Arc::default() };
    task.run(serve_streams(stream, remote, context, executor, draining)).await;
}

async fn serve_streams(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    remote: RemoteEnd,
    context: ListenerContext,
    executor: StreamExecutor,
    draining: DrainSignal,
) {
    let streams = StreamTracker::new();
    let connection = ConnectionRouter::new(context, remote, streams.clone());
    let mut http = http2::Builder::new(executor.clone());
    http.timer(TokioTimer::new())
        .initial_stream_window_size(limits::STREAM_WINDOW)
        .initial_connection_window_size(limits::CONNECTION_WINDOW)
        .max_concurrent_streams(limits::STREAMS_MAX)
        .max_pending_accept_reset_streams(limits::RESETS_MAX)
        .max_header_list_size(limits::HEADERS_LEN_MAX)
        .keep_alive_interval(limits::KEEP_ALIVE_EVERY)
        .keep_alive_timeout(limits::KEEP_ALIVE_TIMEOUT);
    let service = service_fn(|request: Request<Incoming>| {
        executor.is_next_an_exchange.store(request.uri().path() == EXCHANGE_PATH, Relaxed);
        connection.clone().handle(request)
    });
    let mut http = pin!(http.serve_connection(TokioIo::new(stream), service));
    // The connection future completes if the remote side disconnects or fails. Neither needs handling here.
    tokio::select! {
        _ = http.as_mut() => return,
        end = streams.wait_for_close() => if end == CloseMode::Abort {
            tracing::debug!("aborting a connection whose client is not reading responses");
            return;
        },
        () = draining => {}
    }
    http.as_mut().graceful_shutdown();
    tokio::select! {
        _ = http => {}
        () = streams.wait_until_drained() => {}
    }
}

/// Runs a peer's exchange in the task of its connection, because it has the connection to itself. The calls of a client
/// get tasks, so that they can run in parallel.
#[derive(Clone)]
struct StreamExecutor {
    shared: SharedExecutor,
    /// hyper calls the service for a request, and then passes the stream's future to the executor.
    is_next_an_exchange: Arc<AtomicBool>,
}

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        if self.is_next_an_exchange.load(Relaxed) {
            self.shared.execute(stream);
        } else {
            TokioExecutor::new().execute(stream);
        }
    }
}

/// Routes the requests of one connection.
#[derive(Clone)]
struct ConnectionRouter {
    security: Security,
    remote: RemoteEnd,
    exchanges: Arc<ExchangeAcceptor>,
    clients: Option<Arc<ClientServices>>,
    streams: Arc<StreamTracker>,
    /// The permit for client calls, requested on the first call. Holds `None` if it was denied.
    permit: Arc<OnceLock<Option<ConnectionPermit>>>,
}

impl ConnectionRouter {
    fn new(context: ListenerContext, remote: RemoteEnd, streams: Arc<StreamTracker>) -> Self {
        let (clients, security) = (context.clients.clone(), context.security.clone());
        let exchanges = Arc::new(ExchangeAcceptor::new(context));
        Self { security, remote, exchanges, clients, streams, permit: Arc::default() }
    }

    async fn handle(self, request: Request<Incoming>) -> Result<Response<Body>, !> {
        if request.uri().path() == EXCHANGE_PATH {
            // A refused exchange ends like any other, which closes the connection.
            let stream = self.streams.open_exchange();
            return Ok(match self.security.require_node(&self.remote).await {
                Ok(()) => self.exchanges.handle(request, stream).await,
                Err(error) => {
                    // Until it has sent its hello, hyper's client would report the closing instead of the reason.
                    let _hello = timeout(limits::HELLO_TIMEOUT, request.into_body().frame()).await;
                    status::from_error(error).into_http()
                }
            });
        }
        let Some(clients) = &self.clients else { return Ok(unimplemented()) };
        let caller = match ClientServices::is_public(request.uri().path()) {
            true => None,
            false => match self.security.authenticate(&self.remote, request.headers()).await {
                Ok(caller) => Some(caller),
                Err(error) => return Ok(status::from_error(error).into_http()),
            },
        };
        let Some(permit) = self.permit.get_or_init(|| clients.admit()) else {
            self.streams.request_close();
            return Ok(too_many_connections());
        };
        let _unfinished = self.exchanges.work.hold();
        Ok(clients.handle(request, caller, permit, &self.streams).await)
    }
}

/// Performs the handshake with a peer and starts its exchange.
pub(super) struct ExchangeAcceptor {
    service: Arc<dyn PeerService>,
    identity: Arc<NodeIdentity>,
    shutting_down: watch::Receiver<bool>,
    work: UnfinishedWork,
    callers: Arc<Callers>,
}

impl ExchangeAcceptor {
    pub(super) fn new(
        ListenerContext { service, identity, shutting_down, work, callers, .. }: ListenerContext,
    ) -> Self {
        Self { service, identity, shutting_down, work, callers }
    }

    /// Serves the bidirectional stream directly instead of through tonic's server, because the responses are already
    /// encoded. `stream` is `None` if the connection has already had an exchange.
    pub(super) async fn handle<B>(&self, request: Request<B>, stream: Option<StreamGuard>) -> Response<Body>
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let received = ReceivedBytes::default();
        let counter = received.clone();
        let body = request.into_body().map_frame(move |piece| {
            counter.add(piece.data_ref().map_or(0, Bytes::len));
            piece
        });
        let frames = Streaming::new_request(RawDecoder, body, None, Some(limits::REQUEST_FRAME_LEN_MAX));
        match self.handshake(frames, received, stream).await {
            Ok(exchange) => {
                let mut response = Response::new(Body::new(exchange));
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                response
            }
            Err(status) => status.into_http(),
        }
    }

    async fn handshake(
        &self,
        mut frames: Streaming<RawFrame>,
        received: ReceivedBytes,
        stream: Option<StreamGuard>,
    ) -> Result<Exchange, Status> {
        let stream =
            stream.ok_or_else(|| Status::failed_precondition("a connection has one exchange: open another"))?;
        let first = timeout(limits::HELLO_TIMEOUT, frames.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("no hello arrived in time"))??;
        let first = first.ok_or_else(|| Status::invalid_argument("the exchange ended before a hello"))?.decode()?;
        let hello = convert::check_hello(&self.identity, &first);
        let hello = hello.map_err(|error| Status::failed_precondition(error.message()))?;
        self.callers.note_handshake();
        let mut shutting_down = self.shutting_down.clone();
        let shutting_down: BoxFuture<'static, ()> = Box::pin(async move {
            // An error means that the listener was dropped, which also counts as shutdown.
            let _result = shutting_down.wait_for(|shutting_down| *shutting_down).await;
        });
        let closing = Closing::new(shutting_down, &self.work);
        let exchange =
            Exchange::new(self.service.clone(), self.identity.clone(), hello, frames, received, closing, stream);
        Ok(exchange.reporting_to(self.callers.clone()))
    }
}
