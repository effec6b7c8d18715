//! An HTTP client with a connection pool, using TLS for `https` origins.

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

/// The connect timeout, shared among all of a host's addresses. If one address drops packets, the others must still be
/// tried within a `hard_timeout` of 10 s.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long an idle connection stays open. Node.js, Apache and uvicorn close theirs after 5 s, and a request that races
/// with the close fails, so we close first.
const IDLE_TIME_MAX: Duration = Duration::from_secs(4);

/// The maximum number of idle connections. Bounds how many stay open after a burst of concurrent loads.
const IDLE_CONNECTIONS_MAX: usize = 256;

/// How long a connection accepts new requests. Without this limit a busy connection would never pick up a DNS change.
/// Dynamic DNS records usually have a TTL of about a minute.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);

/// The maximum size of one read, in bytes. Response headers can be at most twice this size.
const READ_LEN_MAX: usize = 64 * 1024;

/// An HTTP client for request bodies of type `B`. Clones share the connection pool.
pub(crate) struct PooledClient<B>(Arc<PooledClientState<B>>);

struct PooledClientState<B> {
    connector: HttpsConnector<HttpConnector>,
    pool: Mutex<HttpPool<B>>,
}

/// One generation of connections, replaced as a whole after [`CONNECTION_AGE_MAX`].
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
    /// Creates a client that uses the CA and client certificates in `files`.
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
            // In-flight requests keep their connections until they finish.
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
