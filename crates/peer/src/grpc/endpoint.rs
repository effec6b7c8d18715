//! [`PeerEndpoint`]: the responding side of the peer protocol, for a listener of its own or a program's server.

use std::{
    future::poll_fn,
    io,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use larder_core::{Locks, Node, NodeIdentity, PeerService};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};
use tonic::{Status, body::Body, server::NamedService};

use super::{
    api::client_services::{ClientServices, too_many_connections, unimplemented},
    callers::Callers,
    limits,
    link::exchange::UnfinishedWork,
    serve::{EXCHANGE_PATH, ExchangeAcceptor, ListenerContext, serve_listener},
    streams::StreamTracker,
};
use crate::{accept::Accept, security::Security};

/// The gRPC service that a node's peers call. Cheap to clone.
///
/// It is a tower service and a hyper service, so it fits into tonic's server, an axum router or a hyper connection.
/// The server must accept HTTP/2, with TLS only if the peers have certificates, and it must authenticate its callers
/// itself. Each peer keeps a few streams open for as long as it runs, so the server must not limit the duration or the
/// size of a request's body.
///
/// `larder::Node::peer_service` returns a node's endpoint:
///
/// ```no_run
/// # async fn run(endpoint: larder_peer::grpc::PeerEndpoint) -> std::io::Result<()> {
/// let serving = tokio::spawn(endpoint.serve(tokio::net::TcpListener::bind("127.0.0.1:5274").await?));
/// endpoint.close();
/// serving.await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct PeerEndpoint(Arc<EndpointState>);

struct EndpointState {
    /// `None` once the endpoint is closed, so that a server that outlives the node does not keep its groups in memory.
    context: Mutex<Option<ListenerContext>>,
    listeners: Mutex<Vec<TcpListener>>,
    is_closed: watch::Sender<bool>,
    callers: Arc<Callers>,
    work: UnfinishedWork,
    /// The exchanges that run in the program's servers.
    mounted_streams: Arc<StreamTracker>,
}

impl PeerEndpoint {
    /// The path that peers call, for a router.
    pub const PATH: &'static str = EXCHANGE_PATH;

    /// Creates an endpoint that answers peers with `service`. [`serve`](Self::serve) admits only the nodes that `security`
    /// accepts.
    #[must_use]
    #[doc(hidden)]
    pub fn new(service: Arc<dyn PeerService>, identity: Arc<NodeIdentity>, security: Security) -> Self {
        let (is_closed, shutting_down) = watch::channel(false);
        let callers = Arc::<Callers>::default();
        let work = UnfinishedWork::default();
        let context = ListenerContext {
            service,
            identity,
            clients: None,
            shutting_down,
            work,
            callers: callers.clone(),
            security,
        };
        Self(Arc::new(EndpointState {
            work: context.work.clone(),
            context: Mutex::new(Some(context)),
            listeners: Mutex::default(),
            is_closed,
            callers,
            mounted_streams: StreamTracker::new(),
        }))
    }

    /// Makes the listeners also serve `larder.v1.Cache`, `larder.v1.Lock` (backed by `locks`), server reflection and
    /// `grpc.health.v1` (backed by `is_ready`). Call this before a future of [`serve`](Self::serve) first runs.
    #[doc(hidden)]
    pub fn serve_clients(&self, node: Node, locks: Locks, is_ready: impl Fn() -> bool + Send + Sync + 'static) {
        if let Some(context) = &mut *self.0.context.lock() {
            let clients = ClientServices::new(node, locks, Arc::new(is_ready), context.shutting_down.clone());
            context.clients = Some(Arc::new(clients));
        }
    }

    /// Serves peers on `listener`. The future completes once the endpoint is [closed](Self::close) and the pending
    /// requests are answered. Dropping it aborts the connections.
    pub fn serve(&self, listener: TcpListener) -> impl Future<Output = ()> + Send + use<> {
        let context = self.0.context.lock();
        let listener = context.is_some().then(|| {
            let mut listeners = self.0.listeners.lock();
            listeners.push(listener);
            EndpointListener { state: self.0.clone(), index: listeners.len() - 1 }
        });
        async move {
            let Some(listener) = listener else { return };
            let Some(context) = listener.state.context.lock().clone() else { return };
            let mut is_closed = context.shutting_down.clone();
            // This cannot fail, because the listener keeps the sender.
            let closed = async move { drop(is_closed.wait_for(|is_closed| *is_closed).await) };
            serve_listener(listener, context, || {}, closed).await;
        }
    }

    /// Refuses new requests and new peers. The ports of the listeners are free when this returns. Pending
    /// requests are still answered.
    ///
    /// Shut the node down first, because its peers take the closed port for the end of its cluster locks.
    pub fn close(&self) {
        let context = self.0.context.lock().take();
        self.0.is_closed.send_replace(true);
        self.0.listeners.lock().clear();
        drop(context);
    }

    /// Waits until no peer has a stream open through a program's server.
    #[doc(hidden)]
    pub async fn wait_until_idle(&self) {
        self.0.mounted_streams.wait_until_idle().await;
    }

    /// Returns whether any node, including this one, has completed a handshake with the endpoint.
    #[must_use]
    #[doc(hidden)]
    pub fn was_called(&self) -> bool {
        self.0.callers.has_handshake()
    }

    /// Returns whether a peer has found the member that it expected here, and sent a request.
    #[must_use]
    #[doc(hidden)]
    pub fn was_called_by_peer(&self) -> bool {
        self.0.callers.has_request()
    }

    /// Returns the names of the peers that have [called](Self::was_called_by_peer), and are still connected.
    #[must_use]
    #[doc(hidden)]
    pub fn connected_peers(&self) -> Vec<Arc<str>> {
        self.0.callers.connected_peers()
    }

    fn respond<B>(&self, request: Request<B>) -> BoxFuture<'static, Result<Response<Body>, !>>
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let (context, streams) = (self.0.context.lock().clone(), self.0.mounted_streams.clone());
        Box::pin(async move {
            Ok(match context {
                _ if request.uri().path() != EXCHANGE_PATH => unimplemented(),
                None => Status::unavailable("the node has shut down").into_http(),
                Some(_) if streams.long_lived_count() >= limits::CONNECTIONS_MAX => too_many_connections(),
                // The program's server manages the connection, so the exchange is only counted.
                Some(context) => ExchangeAcceptor::new(context).handle(request, Some(streams.open_watch())).await,
            })
        })
    }
}

#[doc(hidden)]
impl PeerEndpoint {
    /// Returns the requests that the endpoint finishes after it is closed.
    #[must_use]
    pub fn unfinished_work(&self) -> &UnfinishedWork {
        &self.0.work
    }
}

impl std::fmt::Debug for PeerEndpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerEndpoint").field("is_closed", &*self.0.is_closed.borrow()).finish_non_exhaustive()
    }
}

impl NamedService for PeerEndpoint {
    const NAME: &'static str = "larder.peer.v1.Peer";
}

impl<B> tower_service::Service<Request<B>> for PeerEndpoint
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Response<Body>, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.respond(request)
    }
}

impl<B> hyper::service::Service<Request<B>> for PeerEndpoint
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Response<Body>, !>>;

    fn call(&self, request: Request<B>) -> Self::Future {
        self.respond(request)
    }
}

/// Accepts from a listener that the endpoint owns, so that closing the endpoint frees the port without waiting for the
/// accept loop to run.
struct EndpointListener {
    state: Arc<EndpointState>,
    index: usize,
}

impl Accept for EndpointListener {
    type Io = TcpStream;

    async fn accept(&mut self) -> io::Result<TcpStream> {
        // Without a listener the endpoint is closed, which ends the accept loop.
        let poll = |cx: &mut Context<'_>| {
            self.state.listeners.lock().get(self.index).map_or(Poll::Pending, |listener| listener.poll_accept(cx))
        };
        let (stream, _) = poll_fn(poll).await?;
        // Frames are written in one piece. This call fails only if the peer has already disconnected.
        let _ = stream.set_nodelay(true);
        Ok(stream)
    }
}
