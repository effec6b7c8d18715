//! The HTTP client of an origin: it replaces old connections, and retries a read if a reused connection closes.

use std::{collections::HashSet, error::Error as _, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Extensions, Request, Response};
use http_body_util::Full;
use hyper::body::{Body, Incoming};
use hyper_util::client::legacy::{self, connect::HttpInfo};
use larder_core::store::TagList;
use larder_net::{
    client::{HttpClient, HttpClientBuilder, RenewedPool},
    tls::{Identity, Roots, client_config},
};
use parking_lot::Mutex;

use crate::{ConfigError, tls::config_error};

pub(super) type Client = PooledClient<Full<Bytes>>;

/// The connect timeout, shared among all of a host's addresses. If one address drops packets, the others must still be
/// tried within a `hard_timeout` of 10 s.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long an idle connection stays open. Node.js, Apache and uvicorn close theirs after 5 s, and a request that races
/// with the close must be repeated, so we close first.
const IDLE_TIME_MAX: Duration = Duration::from_secs(4);

/// The maximum number of idle connections. Bounds how many stay open after a burst of concurrent loads.
const IDLE_CONNECTIONS_MAX: usize = 256;

/// The maximum size of one read, in bytes. Response headers can be at most twice this size.
const READ_LEN_MAX: usize = 64 * 1024;

/// The maximum number of a response's header lines: hyper's default, and one for each tag, as some origins send them.
const HEADER_LINES_MAX: usize = 100 + TagList::LEN_MAX;

/// An HTTP client for request bodies of type `B`. Clones share the connection pool.
pub(crate) struct PooledClient<B>(Arc<PooledClientState<B>>);

struct PooledClientState<B> {
    pool: RenewedPool<HttpPool<B>>,
    /// Opens a connection for each request.
    unpooled: HttpClient<B>,
}

/// One generation of connections.
struct HttpPool<B> {
    client: HttpClient<B>,
    /// The local ports of the connections that have delivered a response.
    used_ports: Arc<Mutex<HashSet<u16>>>,
}

impl<B> Clone for PooledClient<B> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<B> PooledClient<B>
where
    B: Body + Clone + Send + Unpin + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    pub(crate) fn new(roots: Roots<'_>, identity: Option<Identity<'_>>) -> Result<Self, ConfigError> {
        let tls = client_config(roots, identity).map_err(|error| config_error(&error))?;
        let mut builder = HttpClientBuilder::http1(tls, Some(CONNECT_TIME_MAX));
        builder.options.pool_idle_timeout(IDLE_TIME_MAX).http1_max_buf_size(READ_LEN_MAX).pool_max_idle_per_host(0);
        builder.options.http1_max_headers(HEADER_LINES_MAX);
        let unpooled = builder.build();
        builder.options.pool_max_idle_per_host(IDLE_CONNECTIONS_MAX);
        let pool = RenewedPool::new(move || HttpPool { client: builder.build(), used_ports: Arc::default() });
        Ok(Self(Arc::new(PooledClientState { pool, unpooled })))
    }

    /// Sends a request. If a reused connection closes without answering a GET or HEAD, sends that once more on a new
    /// connection (RFC 9112, section 9.3.1).
    pub(crate) async fn request(&self, request: Request<B>) -> Result<Response<Incoming>, legacy::Error> {
        let repeat = request.method().is_safe().then(|| request.clone());
        let (sending, used_ports) = self.0.pool.with(|pool| (pool.client.request(request), pool.used_ports.clone()));
        match (sending.await, repeat) {
            (Ok(response), _) => {
                used_ports.lock().extend(local_port(response.extensions()));
                Ok(response)
            }
            (Err(error), Some(request)) if closed_port(&error).is_some_and(|port| used_ports.lock().remove(&port)) => {
                self.0.unpooled.request(request).await
            }
            (Err(error), _) => Err(error),
        }
    }
}

fn local_port(connection: &Extensions) -> Option<u16> {
    connection.get::<HttpInfo>().map(|info| info.local_addr().port())
}

/// Returns the local port of the connection, if the request failed because it closed.
fn closed_port(error: &legacy::Error) -> Option<u16> {
    let is_malformed = error.source()?.downcast_ref().is_some_and(hyper::Error::is_parse);
    let mut connection = Extensions::new();
    error.connect_info()?.get_extras(&mut connection);
    local_port(&connection).filter(|_| !is_malformed)
}
