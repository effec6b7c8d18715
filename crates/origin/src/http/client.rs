//! [`Client`]: pooled connections to the origin, with TLS where its URL says so.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use hyper::body::Body;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{self, ResponseFuture, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    ConfigError,
    tls::{self, ClientTlsFiles, TlsUsage},
};

pub(super) type Client = PooledClient<Full<Bytes>>;

/// How long to try all of a host's addresses together before the load fails. An address of several that drops packets
/// must leave time for the others within a `hard_timeout` of 10 s.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long an idle connection is kept. Below the 5 s after which Node.js, Apache and uvicorn close theirs: a request
/// that crosses with the closing fails.
const IDLE_TIME_MAX: Duration = Duration::from_secs(4);

/// Idle connections kept. Connections are never more than loads at once; this bounds what a burst of loads leaves behind.
const IDLE_CONNECTIONS_MAX: usize = 256;

/// For how long a connection takes new requests. A busy one would never be idle, and a host's name may have got another address
/// meanwhile: DNS records that are meant to change hold for a minute or so.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);

/// The most that is read from a connection at once, in bytes; the head of a response may have twice as much at most.
const READ_LEN_MAX: usize = 64 * 1024;

/// A client whose requests have bodies of this kind. Clones share its connections.
pub(crate) struct PooledClient<B>(Arc<PooledClientState<B>>);

struct PooledClientState<B> {
    connector: HttpsConnector<HttpConnector>,
    pool: Mutex<HttpPool<B>>,
}

/// Connections that were made since the same moment, or later.
struct HttpPool<B> {
    client: legacy::Client<HttpsConnector<HttpConnector>, B>,
    created_at: Instant,
}

impl<B> Clone for PooledClient<B> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<B> PooledClient<B>
where
    B: Body + Send + Unpin + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    /// Sets a client up that trusts, and shows, the certificates of these files.
    pub(crate) fn new(is_https: bool, files: ClientTlsFiles<'_>) -> Result<Self, ConfigError> {
        let mut http = HttpConnector::new();
        http.enforce_http(false);
        http.set_nodelay(true);
        http.set_connect_timeout(Some(CONNECT_TIME_MAX));
        let tls = tls::client_config(if is_https { TlsUsage::Always } else { TlsUsage::Never }, files)?;
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        let connector = connector.wrap_connector(http);
        let pool = Mutex::new(HttpPool::new(connector.clone()));
        Ok(Self(Arc::new(PooledClientState { connector, pool })))
    }

    /// Sends a request.
    pub(crate) fn request(&self, request: Request<B>) -> ResponseFuture {
        let PooledClientState { connector, pool } = &*self.0;
        let mut pool = pool.lock();
        if pool.created_at.elapsed() >= CONNECTION_AGE_MAX {
            // Requests that are under way keep their connections until they end.
            *pool = HttpPool::new(connector.clone());
        }
        pool.client.request(request)
    }
}

impl<B> HttpPool<B>
where
    B: Body + Send,
    B::Data: Send,
{
    fn new(connector: HttpsConnector<HttpConnector>) -> Self {
        let client = legacy::Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIME_MAX)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .http1_max_buf_size(READ_LEN_MAX)
            .build(connector);
        Self { client, created_at: Instant::now() }
    }
}
