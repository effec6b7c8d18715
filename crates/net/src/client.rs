//! The HTTP client for origins, registries, the trace receiver and the command line.
//!
//! It sends a path byte for byte and follows no redirect. Callers limit the time and the size of a response.

use std::time::Duration;

use hyper::body::Body;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy,
    rt::{TokioExecutor, TokioTimer},
};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::Instant;

use crate::CONNECTION_AGE_MAX;
pub use crate::connector::TcpConnector;

/// A client for `http` and `https` URLs, with request bodies of type `B`. Clones share the connection pool.
pub type HttpClient<B> = legacy::Client<HttpsConnector<TcpConnector>, B>;

/// The connector of an [`HttpClient`].
pub type HttpsOrPlain = HttpsConnector<TcpConnector>;

/// Builds [`HttpClient`]s, each with a pool of its own.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HttpClientBuilder {
    /// The settings of the pool and the protocol.
    pub options: legacy::Builder,
    connector: HttpsConnector<TcpConnector>,
    tcp: TcpConnector,
}

impl HttpClientBuilder {
    /// Starts a client for HTTP/1.1. All addresses of a host share `connect_time_max`.
    pub fn http1(tls: ClientConfig, connect_time_max: Option<Duration>) -> Self {
        let https = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        let tcp = TcpConnector::new(connect_time_max);
        Self::new(https.wrap_connector(tcp.clone()), tcp)
    }

    /// Like [`http1`](Self::http1), for HTTP/2 only.
    #[cfg(feature = "http2")]
    pub fn http2(tls: ClientConfig, connect_time_max: Option<Duration>) -> Self {
        let https = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http2();
        let tcp = TcpConnector::new(connect_time_max);
        let mut builder = Self::new(https.wrap_connector(tcp.clone()), tcp);
        builder.options.http2_only(true);
        builder
    }

    /// Creates a client without connecting.
    pub fn build<B: Body<Data: Send> + Send>(&self) -> HttpClient<B> {
        self.options.build(self.connector.clone())
    }

    /// Returns the connector, for a caller that builds its client around a wrapper of it.
    pub fn connector(&self) -> HttpsOrPlain {
        self.connector.clone()
    }

    /// Returns the part of the connector that chooses among a host's addresses.
    pub fn tcp_connector(&self) -> TcpConnector {
        self.tcp.clone()
    }

    fn new(connector: HttpsConnector<TcpConnector>, tcp: TcpConnector) -> Self {
        let mut options = legacy::Client::builder(TokioExecutor::new());
        options.timer(TokioTimer::new()).pool_timer(TokioTimer::new());
        Self { options, connector, tcp }
    }
}

/// A pool of connections that is replaced as a whole after [`CONNECTION_AGE_MAX`]. Requests in flight keep their
/// connections until they finish.
pub struct RenewedPool<P> {
    create: Box<dyn Fn() -> P + Send + Sync>,
    /// The pool in use, and when it was created.
    current: Mutex<(P, Instant)>,
}

impl<P> RenewedPool<P> {
    /// `create` returns a pool that has no connections yet.
    pub fn new(create: impl Fn() -> P + Send + Sync + 'static) -> Self {
        Self { current: Mutex::new((create(), Instant::now())), create: Box::new(create) }
    }

    /// Passes the current pool to `start`, which must only start a request and not wait for it.
    pub fn with<T>(&self, start: impl FnOnce(&P) -> T) -> T {
        let (pool, created_at) = &mut *self.current.lock();
        if created_at.elapsed() >= CONNECTION_AGE_MAX {
            *pool = (self.create)();
            *created_at = Instant::now();
        }
        start(pool)
    }
}
