//! A tower layer that caches a handler's responses in a [`Group`], by RFC 9111's rules for a shared cache.
//!
//! `site/` finds the operator's rules for a request, and `exchange.rs` then takes it through these steps:
//! `target.rs` names the page, `lookup.rs` finds the entry (`variants.rs` handles `Vary`), and `reply.rs` answers a
//! hit. Otherwise `fetch.rs` runs the handler, `rules.rs` decides what may be stored, and `writer.rs` stores it.
//! `entry.rs` defines the keys and values.
//!
//! The daemon's proxy is this layer around an HTTP client (`proxy.rs`). Only it uses `compression.rs`, `partial.rs`,
//! `rule_changes.rs` and `insight/`.

mod body;
mod compression;
mod entry;
mod exchange;
mod fetch;
#[cfg(test)]
mod fuzz;
mod insight;
mod invalidation;
mod lookup;
mod older_pages;
mod partial;
pub(crate) mod proxy;
mod reply;
mod rule_changes;
mod rules;
mod site;
mod target;
mod variants;
mod waiting;
mod writer;

use std::{
    collections::HashSet,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use bytesize::ByteSize;
use futures_util::FutureExt;
use http::{HeaderName, Request, Response};
use http_body::Body;
use larder_core::{Error, ErrorKind, group::FILL_TIME_MAX, internal::in_current_trace};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tower_layer::Layer;
use tower_service::Service;

pub use self::body::CacheBody;
use self::{
    body::BufferSpace,
    compression::CodingThreads,
    entry::EntryKey,
    insight::{own_gets::OwnGets, seen::SeenEntries},
    rules::StoragePolicy,
    site::{SiteRules, actions::RuleActions, conditions::RuleConditions},
};
use crate::{page_tags, untyped::Group};

/// The memory for bodies that are being stored or wait for their clients, unless eight of the largest need more. While
/// it is used up, responses pass through without being cached.
pub const BUFFERS_LEN_MAX: usize = 256 << 20;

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
/// `DELETE` invalidates its URI, and [`Group::invalidate_tags`] the responses that name a tag in `Larder-Tags`,
/// `Surrogate-Key` or `Cache-Tag`. If the cache fails, the handler answers.
///
/// **A hit skips everything inside the layer.** Put authentication and rate limits outside it. A handler whose response
/// depends on the client must mark it `private`. As a safeguard, `max-age` alone does not store the response to a
/// request with a `Cookie` or `Authorization`. That takes `s-maxage`, or for cookies also `Vary: Cookie`.
///
/// Requests with a body, `If-Match`, `If-Unmodified-Since` or `Upgrade` go to the handler, as do those whose URI an
/// axum middleware has rewritten. If a response can't be stored, all requests that wait for it run the handler at once.
/// Requests for that URI then skip the wait for two minutes, or until a response can be stored.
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
    site: SiteRules,
    policy: StoragePolicy,
    body_len_max: usize,
    buffers_streams: bool,
    fill_time: Duration,
    timeout: Duration,
    ignores_host: bool,
    ignores_request_cache_control: bool,
    shared: Arc<LayerState>,
}

/// What the clones of a layer have in common.
#[derive(Default, Debug)]
struct LayerState {
    /// The number of the period in which the last warning was logged.
    warned_in: AtomicU64,
    buffered_len: Arc<AtomicUsize>,
    /// The entries that this node requests in the background.
    refreshing: Mutex<HashSet<EntryKey>>,
    /// Whether a revalidation was overdue, and the handler has answered no miss since.
    is_handler_hanging: AtomicBool,
    /// The time after which a silent handler fails. Only the proxy knows it.
    handler_timeout: Option<Duration>,
    coders: CodingThreads,
    seen: SeenEntries,
    /// Only the proxy has this.
    own_gets: Option<Arc<OwnGets>>,
    /// A page without a stamp is taken to have been stored under the rules with which the proxy has started.
    stamp_of_earlier_pages: Option<u64>,
}

/// Waits for a task's output. Returns `None` after a panic, or after `time_max` without stopping the task.
async fn wait_for<T>(task: oneshot::Receiver<T>, time_max: Option<Duration>) -> Option<T> {
    tokio::time::timeout(time_max.unwrap_or(Duration::MAX), task).await.ok()?.ok()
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
        Ok(Self::with_defaults(group))
    }

    fn with_defaults(group: larder_core::Group) -> Self {
        group.cache().mark_reproducible();
        Self {
            group,
            site: SiteRules::default(),
            policy: StoragePolicy::default(),
            body_len_max: BODY_LEN_DEFAULT,
            buffers_streams: false,
            fill_time: FILL_TIME_DEFAULT,
            timeout: TIMEOUT_DEFAULT,
            ignores_host: false,
            ignores_request_cache_control: false,
            shared: Arc::default(),
        }
    }

    /// Caches a separate response for each combination of values of these request headers. The headers in a response's
    /// `Vary` select its variants too, without this call.
    pub fn vary(mut self, headers: impl IntoIterator<Item = HeaderName>) -> Self {
        self.site.whole_site.actions.vary.extend(headers);
        self
    }

    /// Sends requests with one of these cookies to the handler unchanged, and does not store their responses. Name the
    /// cookies that make a page personal. In these names and those below, `*` stands for any text.
    pub fn bypass_cookies(mut self, names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let cookies = names.into_iter().map(|name| name.as_ref().to_owned()).collect();
        self.site.add_bypass(None, &RuleConditions { cookies, ..RuleConditions::default() }, RuleActions::default());
        self
    }

    /// Removes these cookies from each request that the cache may answer, so that neither the key nor the handler sees
    /// them. A cookie that [`bypass_cookies`](Self::bypass_cookies) matches too is ignored only if this list names it
    /// and that one matches it with nothing but a bare `*`.
    pub fn ignore_cookies(mut self, names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.site.whole_site.actions.filter.ignore_cookies.add(&names.into_iter().collect());
        self
    }

    /// Removes these query parameters, such as `utm_*`, from each request that the cache may answer.
    pub fn ignore_query(mut self, names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.site.whole_site.actions.filter.ignore_query.add(&names.into_iter().collect());
        self
    }

    /// Like [`bypass_cookies`](Self::bypass_cookies), for whole paths without their queries, such as `/admin/*`. A
    /// directory with a final slash covers what is below it too, except for `/` alone.
    pub fn bypass_paths(mut self, paths: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let paths = paths.into_iter().map(|path| path.as_ref().to_owned()).collect();
        self.site.add_bypass(None, &RuleConditions { paths, ..RuleConditions::default() }, RuleActions::default());
        self
    }

    /// Sets the lifetime of responses that state none. By default, they are not cached.
    ///
    /// It does not apply to requests with a `Cookie`, whose responses may be personal, unless the layer
    /// [varies](Self::vary) by that header.
    pub fn default_ttl(mut self, ttl: Duration) -> Self {
        self.site.whole_site.actions.default_ttl = Some(ttl);
        self
    }

    /// Also stores the response to a request with `Authorization` if it merely says `public` or `must-revalidate`, as
    /// RFC 9111 allows. Clients without credentials then get it too. By default, it needs `s-maxage`, because many
    /// servers mark all files as `public`, even those behind a login. This does not extend to requests with cookies.
    pub fn share_authorized(mut self) -> Self {
        self.policy.shares_authorized = true;
        self
    }

    /// Sets the size limit of a cached body, 1 MiB by default. Larger bodies pass through without buffering. The
    /// group's limit on values applies too.
    pub fn max_body(mut self, size: ByteSize) -> Self {
        self.body_len_max = usize::try_from(size.as_u64()).unwrap_or(usize::MAX);
        self
    }

    /// Also caches bodies of unknown length, except for server-sent events. The layer holds such a response back for up
    /// to 250 ms, and then streams it while it collects a copy.
    pub fn buffer_streams(mut self) -> Self {
        self.buffers_streams = true;
        self
    }

    /// Serves an expired response while it is refreshed or the handler fails, for as long as its own
    /// `stale-while-revalidate` and `stale-if-error` or else the group's settings allow. The refresh runs the handler in
    /// the background, with the request that got the stale response.
    ///
    /// A response with `no-cache` and an `ETag` is then stored too, and revalidated for each anonymous request.
    pub fn serve_stale(mut self) -> Self {
        self.policy.serves_stale = true;
        self
    }

    /// Lets a response's `CDN-Cache-Control` or `Surrogate-Control` replace its `Cache-Control` and `Expires`, which then
    /// apply to browsers only. A `private` response is still not stored.
    pub fn cdn_cache_control(mut self) -> Self {
        self.policy.reads_cdn_headers = true;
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
        let target = self.site.whole_site.actions.filter.plain_target(path_and_query);
        let key = EntryKey::of_uri(self.keyed_host(host.as_bytes()), &target, &[]);
        self.group.invalidate(key, self.timeout).await
    }

    /// Invalidates all URIs of a host whose path starts with `prefix`, such as `/blog/`, on every node.
    ///
    /// # Errors
    ///
    /// As for [`Group::invalidate_tags`], and [`ErrorKind::Invalid`] unless `prefix` starts and ends with a slash.
    pub async fn invalidate_prefix(&self, host: &str, prefix: &str) -> Result<(), Error> {
        let tag = page_tags::of_prefix(self.keyed_host(host.as_bytes()), prefix)?;
        self.group.invalidate_tags(&[tag], self.timeout).await
    }

    fn stored_len_max(&self) -> usize {
        self.body_len_max.min(self.group.config().value_len_max)
    }

    fn reserve(&self) -> BufferSpace {
        let total_max = BUFFERS_LEN_MAX.max(self.stored_len_max().saturating_mul(8));
        BufferSpace::new(self.shared.buffered_len.clone(), total_max)
    }

    /// Runs work that outlives its request, within the request's trace.
    fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> oneshot::Receiver<T> {
        let work = in_current_trace(Box::pin(work));
        let (done, output) = oneshot::channel();
        // The request need not wait for the output.
        self.group.node().runtime().spawn(async move { drop(done.send(work.await)) });
        output
    }

    /// Logs an error of the cache, which must not fail the request.
    fn or_warn<T>(&self, result: Result<T, Error>) -> Option<T> {
        result.inspect_err(|error| self.warn(error, "the response cache failed, so the request goes past it")).ok()
    }

    /// Runs cache operations within the layer's time limit. An `async fn` would store their future twice.
    fn in_time<T>(&self, operations: impl Future<Output = Result<T, Error>>) -> impl Future<Output = Result<T, Error>> {
        let timed_out = |_| Error::new(ErrorKind::TimedOut, "the cache did not answer within the layer's timeout");
        tokio::time::timeout(self.timeout, operations).map(move |result| result.map_err(timed_out)?)
    }

    fn warn(&self, error: &Error, message: &str) {
        let period = self.now_ms() / WARNING_PERIOD_MS;
        if self.shared.warned_in.swap(period, Relaxed) != period {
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
        let (mut request, body) = request.into_parts();
        let choice = self.cache.site.apply_to_request(&mut request, &body);
        Box::pin(exchange::respond(self.cache.clone(), choice, request, body, self.inner.clone()))
    }
}
