//! A tower layer that caches a handler's responses in a [`Group`], by RFC 9111's rules for a shared cache.
//!
//! `rules.rs` decides what may be stored and reused, `entry.rs` defines the keys and values, `lookup.rs` finds a
//! request's entry, and `exchange.rs` takes one request through those steps.

mod body;
mod entry;
mod exchange;
#[cfg(test)]
mod fuzz;
mod lookup;
mod rules;

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

pub use body::CacheBody;
use bytes::Bytes;
use bytesize::ByteSize;
use entry::EntryKey;
use http::{HeaderName, Request, Response};
use http_body::Body;
use larder_core::{Error, ErrorKind, group::FILL_TIME_MAX};
use tower_layer::Layer;
use tower_service::Service;

use crate::Group;

/// The default size limit of a cached body. It covers pages and API responses, and a node holds one such buffer for
/// each response that it is about to store.
const BODY_LEN_DEFAULT: usize = 1 << 20;

/// The default time that a handler has to produce a response for the requests that wait for it.
const FILL_TIME_DEFAULT: Duration = Duration::from_secs(10);

/// The default time limit of a cache operation. It exceeds [`FILL_TIME_DEFAULT`], so that one waiting request can take
/// over from a handler that hangs.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);

/// A layer logs one warning in each period of this length, because an outage fails every request.
const WARNING_PERIOD_MS: u64 = 10_000;

/// Caches responses to `GET` requests in a group, by host, path, query and [chosen headers](Self::vary). Concurrent
/// misses on all nodes run the handler once.
///
/// A response is stored only if RFC 9111 allows a shared cache to do so. It needs a lifetime, from its own
/// `Cache-Control` or `Expires` or from [`default_ttl`](Self::default_ttl). A successful `POST`, `PUT`, `PATCH` or
/// `DELETE` invalidates its URI. If the cache fails, the handler answers.
///
/// **A hit skips everything inside the layer.** Put authentication and rate limits outside it. A handler whose response
/// depends on the client must mark it `private`.
///
/// ```
/// use std::time::Duration;
/// # #[cfg(feature = "axum")]
/// use axum::{Router, http::header::ACCEPT_LANGUAGE, routing::get};
/// use larder::{CacheLayer, Node};
///
/// # #[cfg(not(feature = "axum"))] fn main() {}
/// # #[cfg(feature = "axum")] #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
/// let node = Node::builder().start().await?;
/// let pages = node.plain_group("pages").open()?;
/// let cache = CacheLayer::new(&pages)?.default_ttl(Duration::from_secs(60)).vary([ACCEPT_LANGUAGE]);
/// let app: Router = Router::new().route("/report", get(async || "expensive")).layer(cache);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a layer does nothing until it wraps a service"]
pub struct CacheLayer {
    group: larder_core::Group,
    /// The request headers that are always part of the key.
    vary: Vec<HeaderName>,
    default_ttl: Option<Duration>,
    body_len_max: usize,
    fill_time: Duration,
    timeout: Duration,
    ignores_host: bool,
    ignores_request_cache_control: bool,
    /// The number of the period in which the last warning was logged.
    warned_in: Arc<AtomicU64>,
}

impl CacheLayer {
    /// Creates a layer that stores responses in `group`. Use the group for nothing else, and open it on every node.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the group has a loader.
    pub fn new(group: &Group) -> Result<Self, Error> {
        let group = group.core().clone();
        if group.has_origin() {
            let message =
                format!("the group {:?} has a loader: open a group for responses with plain_group", group.name());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Ok(Self {
            group,
            vary: Vec::new(),
            default_ttl: None,
            body_len_max: BODY_LEN_DEFAULT,
            fill_time: FILL_TIME_DEFAULT,
            timeout: TIMEOUT_DEFAULT,
            ignores_host: false,
            ignores_request_cache_control: false,
            warned_in: Arc::default(),
        })
    }

    /// Caches a separate response for each combination of values of these request headers. The headers in a response's
    /// `Vary` select its variants too, without this call.
    pub fn vary(mut self, headers: impl IntoIterator<Item = HeaderName>) -> Self {
        self.vary.extend(headers);
        self
    }

    /// Sets the lifetime of responses that state none. By default, they are not cached.
    ///
    /// It does not apply to requests with a `Cookie`, whose responses may be personal, unless the layer
    /// [varies](Self::vary) by that header.
    pub fn default_ttl(mut self, ttl: Duration) -> Self {
        self.default_ttl = Some(ttl);
        self
    }

    /// Sets the size limit of a cached body, 1 MiB by default. Larger bodies, and those of unknown length, pass through
    /// without buffering. The group's limit on values applies too.
    pub fn max_body(mut self, size: ByteSize) -> Self {
        self.body_len_max = usize::try_from(size.as_u64()).unwrap_or(usize::MAX);
        self
    }

    /// Sets how long a handler may take before the next waiting request runs it too, 10 s by default. A later response
    /// reaches its own client but is not cached. The time is limited to between 1 ms and [`FILL_TIME_MAX`].
    pub fn fill_time(mut self, time: Duration) -> Self {
        self.fill_time = time.clamp(Duration::from_millis(1), FILL_TIME_MAX);
        self
    }

    /// Sets how long a request waits for the cache, or for another request's response, before it runs the handler
    /// itself. The default is 15 s. Keep it above the [fill time](Self::fill_time).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Leaves the host out of the key. Use this if clients reach the nodes under different names or ports, and
    /// responses do not depend on them.
    pub fn ignore_host(mut self) -> Self {
        self.ignores_host = true;
        self
    }

    /// Ignores the `Cache-Control` of requests. By default, a client can make the handler run with `no-cache`.
    pub fn ignore_request_cache_control(mut self) -> Self {
        self.ignores_request_cache_control = true;
        self
    }

    /// Invalidates all variants of one URI on every node. `host` is as in the `Host` header, with any port.
    ///
    /// # Errors
    ///
    /// As for [`Group::invalidate`].
    pub async fn invalidate(&self, host: &str, path_and_query: &str) -> Result<(), Error> {
        self.group.invalidate(self.uri_key(host.as_bytes(), path_and_query), self.timeout).await
    }

    fn uri_key(&self, host: &[u8], path_and_query: &str) -> EntryKey {
        EntryKey::of_uri(if self.ignores_host { b"" } else { host }, path_and_query)
    }

    /// Runs cache operations within the layer's time limit.
    async fn in_time<T>(&self, operations: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let timed_out = |_| Error::new(ErrorKind::TimedOut, "the cache did not answer within the layer's timeout");
        tokio::time::timeout(self.timeout, operations).await.map_err(timed_out)?
    }

    fn warn(&self, error: &Error, message: &str) {
        let period = self.now_ms() / WARNING_PERIOD_MS;
        if self.warned_in.swap(period, Relaxed) != period {
            tracing::warn!(group = %self.group.name(), %error, "{message}");
        }
    }

    fn now_ms(&self) -> u64 {
        self.group.node().clock().wall_ms()
    }
}

impl<S> Layer<S> for CacheLayer {
    type Service = CacheService<S>;

    fn layer(&self, inner: S) -> CacheService<S> {
        CacheService { cache: Arc::new(self.clone()), inner }
    }
}

/// A service whose responses a [`CacheLayer`] caches.
#[derive(Clone, Debug)]
pub struct CacheService<S> {
    cache: Arc<CacheLayer>,
    inner: S,
}

impl<S, In, Out> Service<Request<In>> for CacheService<S>
where
    S: Service<Request<In>, Response = Response<Out>, Future: Send, Error: Send> + Clone + Send + 'static,
    In: Body + Send + 'static,
    Out: Body<Data = Bytes, Error: Send> + Send + 'static,
{
    type Response = Response<CacheBody<Out>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    /// Only a request that runs the handler waits for the inner service. Otherwise hits and waiting requests would use
    /// up its concurrency limit.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let mut inner = self.inner.clone();
        let handler = move |request| async move {
            poll_fn(|cx| inner.poll_ready(cx)).await?;
            inner.call(request).await
        };
        Box::pin(exchange::respond(self.cache.clone(), request, handler))
    }
}
