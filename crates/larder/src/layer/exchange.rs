//! Decides how one request is answered: from the cache, after a wait for another request, or by the handler.

use std::{future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, Response, header, request::Parts};
use http_body::Body;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use super::{
    CacheBody, CacheLayer,
    entry::{BodyCoding, EntryKey, LayerEntry, StoredResponse},
    fetch::PageMiss,
    insight::reasons::MissReason,
    invalidation::PendingInvalidation,
    lookup::{EntryLookup, LocalLookup},
    partial,
    reply::{self, with_status},
    rules::RequestRules,
    site::redirect::IgnoredParameters,
    site::{PageRule, RuleChoice},
    target,
    waiting::{FillWait, REACH_TIME_MAX},
    writer::{EntryWriter, Turn},
};

/// How many turns of others a request waits for. One failure may be a coincidence, or the fault of its client.
const TURNS_MAX: usize = 3;

/// How many of the handler's timeouts a request for a failing page may take: another request's, and its own.
const TIMEOUTS_MAX: u32 = 2;

/// The most requests of a layer that run without a client. Further pages stay stale until a later request, and further
/// misses end when their clients leave.
const BACKGROUND_FETCHES_MAX: usize = 1_024;

/// The inner service, for one call.
pub(super) trait PageHandler: Send + 'static {
    type Body: Body<Data = Bytes, Error: Send> + Send + 'static;
    type Error: Send + 'static;

    fn call(self, request: Parts) -> impl Future<Output = HandlerResult<Self>> + Send;
}

pub(super) type HandlerResult<H> = Result<Response<CacheBody<<H as PageHandler>::Body>>, <H as PageHandler>::Error>;

/// A service and the body of the request, which the layer never reads.
struct ServiceCall<S, In>(S, In);

impl<S, In, Out> PageHandler for ServiceCall<S, In>
where
    S: tower_service::Service<Request<In>, Response = Response<Out>, Future: Send, Error: Send> + Send + 'static,
    In: Send + 'static,
    Out: Body<Data = Bytes, Error: Send> + Send + 'static,
{
    type Body = Out;
    type Error = S::Error;

    async fn call(self, request: Parts) -> HandlerResult<Self> {
        let Self(mut service, body) = self;
        std::future::poll_fn(|cx| service.poll_ready(cx)).await?;
        Ok(service.call(Request::from_parts(request, body)).await?.map(CacheBody::unread))
    }
}

/// Answers `request` from the cache, or by calling `service`, whose error it passes on. `choice` must be what the
/// layer's rules have made of the request. All but a hit is boxed, to keep this future small.
pub async fn respond<S, In, Out>(
    cache: Arc<CacheLayer>,
    choice: RuleChoice,
    mut request: Parts,
    body: In,
    service: S,
) -> Result<Response<CacheBody<Out>>, S::Error>
where
    S: tower_service::Service<Request<In>, Response = Response<Out>, Future: Send, Error: Send> + Send + 'static,
    In: Body + Send + 'static,
    Out: Body<Data = Bytes, Error: Send> + Send + 'static,
{
    if !choice.may_use_cache {
        return Box::pin(pass(cache, choice, request, ServiceCall(service, body))).await;
    }
    let ignored = request.extensions.remove::<IgnoredParameters>().map(Box::new);
    let with_ignored = move |mut response| {
        if let Some(ignored) = ignored {
            ignored.add_to(&mut response);
        }
        response
    };
    let key = cache.key(&request, target::path_and_query(target::uri(&request)));
    let rules = RequestRules::new(&cache, choice, &request);
    let rule = cache.site.rule(choice);
    // A hit on this node should not pay for reading the clock.
    let mut waiting_since = None;
    let found = match cache.lookup_here(key, &request, rule) {
        LocalLookup::Found(found) => Some(found),
        LocalLookup::EndedAt(key, path) => {
            waiting_since = Some(Instant::now());
            if cache.policy.is_proxy && partial::may_need_part(&request) {
                match Box::pin(cache.partial_hit(key, &request, &rules)).await {
                    Ok(Some(response)) => return Ok(response),
                    Ok(None) => cache.continue_lookup(key, path, &request, rule, rules.wait).await,
                    Err(error) => cache.or_warn(Err(error)),
                }
            } else {
                cache.continue_lookup(key, path, &request, rule, rules.wait).await
            }
        }
    };
    let now_ms = cache.now_ms();
    match found {
        Some(EntryLookup { entry: Some(LayerEntry::Response(mut stored)), writer })
            if rules.is_hit(&stored, now_ms) =>
        {
            if stored.coding == BodyCoding::Compressible && cache.sends_gzip(&request.headers) {
                Box::pin(compress_entry(&cache, &mut stored, writer, &request, rule)).await;
            }
            Ok(with_ignored(reply::hit(&cache, stored, &request, now_ms).await))
        }
        found => {
            let waited = waiting_since.map_or(Duration::ZERO, |since| since.elapsed());
            let request = PageRequest { cache, key, request, rules };
            Box::pin(request.miss_in_time(found, ServiceCall(service, body), waited)).await.map(with_ignored)
        }
    }
}

/// Compresses a page for the first of its clients that accepts gzip, and replaces its entry in the background.
async fn compress_entry(
    cache: &Arc<CacheLayer>,
    stored: &mut StoredResponse,
    writer: EntryWriter,
    request: &Parts,
    rule: &PageRule,
) {
    let Some(mut writer) = writer.with_url_tags(cache, request, rule) else { return };
    let Some(running) = BackgroundFetch::begin(cache, writer.key()) else { return };
    cache.recode(stored, &request.headers).await;
    let layer = cache.clone();
    let stored = stored.clone();
    let request = request.headers.clone();
    cache.spawn(async move {
        writer.store(&layer, stored, &request).await;
        drop(running);
    });
}

/// Runs the handler for a request that the cache cannot answer.
async fn pass<H: PageHandler>(
    cache: Arc<CacheLayer>,
    choice: RuleChoice,
    request: Parts,
    handler: H,
) -> HandlerResult<H> {
    let invalidation = (!request.method.is_safe()).then(|| PendingInvalidation::new(cache.clone(), choice, &request));
    let (reason, names) = cache.site.bypass_reason(choice, &request);
    let mut response = handler.call(request).await?;
    cache.attach_cause(&mut response, reason, names);
    if let Some(task) = invalidation.and_then(|invalidation| invalidation.finish(&response)) {
        super::wait_for(task, cache.policy.is_proxy.then_some(REACH_TIME_MAX)).await;
    }
    Ok(with_status(response, if reason == MissReason::Method { "fwd=method" } else { "fwd=bypass" }))
}

/// A `GET` or `HEAD` that is no fresh hit.
pub(super) struct PageRequest {
    pub(super) cache: Arc<CacheLayer>,
    pub(super) key: EntryKey,
    pub(super) request: Parts,
    pub(super) rules: RequestRules,
}

impl PageRequest {
    pub(super) fn rule(&self) -> &PageRule {
        self.cache.site.rule(self.rules.choice)
    }

    /// Limits the time of a miss if its page is failing. A large page that arrives slowly may take longer.
    async fn miss_in_time<H: PageHandler>(
        self,
        found: Option<EntryLookup>,
        handler: H,
        waited: Duration,
    ) -> HandlerResult<H> {
        let handler_timeout = self.cache.shared.handler_timeout;
        let failure_seen = Notify::new();
        let out_of_time = async {
            let Some(timeout) = handler_timeout else { return pending().await };
            sleep(timeout.saturating_mul(TIMEOUTS_MAX).saturating_sub(waited)).await;
            failure_seen.notified().await;
        };
        tokio::select! {
            biased;
            result = self.miss(found, handler, &failure_seen) => result,
            () = out_of_time => Ok(reply::held_back()),
        }
    }

    /// Serves a stale page, waits for another request's turn and looks again, or runs the handler. `found` is `None` if
    /// the cache has failed.
    async fn miss<H: PageHandler>(
        self,
        mut found: Option<EntryLookup>,
        handler: H,
        failure_seen: &Notify,
    ) -> HandlerResult<H> {
        let mut turns = 0;
        loop {
            let now_ms = self.cache.now_ms();
            let entry = found.as_ref().and_then(|found| found.entry.as_ref());
            let is_failing = matches!(entry, Some(LayerEntry::Failing)) && self.rules.is_anonymous();
            if is_failing {
                failure_seen.notify_one();
            }
            let has_marker = matches!(entry, Some(LayerEntry::Failing | LayerEntry::Uncacheable));
            let may_be_cacheable = found.is_some() && !has_marker;
            let is_outdated = found.as_ref().is_some_and(EntryLookup::is_outdated);
            let mut miss = self.page_miss(found, now_ms);

            // After a wait, the request before this one may have stored a fresh page.
            if let Some(fresh) = miss.stored.take_if(|stored| self.rules.is_hit(stored, now_ms)) {
                return Ok(reply::hit(&self.cache, fresh, &self.request, now_ms).await);
            }
            let mut has_expired = false;
            let mut has_fallback = false;
            if let Some(stored) = &miss.stored {
                if self.rules.takes_while_revalidating(&stored.freshness, now_ms) {
                    let response = reply::hit(&self.cache, stored.clone(), &self.request, now_ms).await;
                    self.refresh_in_background(miss, handler);
                    return Ok(response);
                }
                has_expired = stored.freshness.has_outlived_a_lifetime(now_ms);
                has_fallback = self.rules.takes_on_error(&stored.freshness, now_ms);
            }
            if self.rules.wait == FillWait::Never {
                miss.writer = None;
            }
            if self.rules.directives.only_if_cached {
                return Ok(reply::not_cached());
            }
            if is_failing && turns == TURNS_MAX {
                return Ok(reply::held_back());
            }

            // A response without a lifetime serves only the request that has validated it, so waiting is of no use.
            let takes_turns = has_expired || is_outdated || is_failing;
            if takes_turns
                && turns < TURNS_MAX
                && let Some(writer) = &mut miss.writer
            {
                turns += 1;
                let wait = if has_fallback && self.rules.is_anonymous() { FillWait::Brief } else { self.rules.wait };
                match Box::pin(writer.wait_for_turn(&self.cache, wait)).await {
                    Turn::Mine => {}
                    // This wait is too short to show that the handler has failed.
                    Turn::TimedOut if wait == FillWait::Personal => {}
                    Turn::Over => {
                        let lookup = self.cache.lookup(self.key, &self.request, self.rule(), self.rules.wait);
                        found = Box::pin(lookup).await;
                        continue;
                    }
                    Turn::Failed | Turn::TimedOut => {
                        if let Some(response) = Box::pin(self.instead_of_error()).await {
                            return Ok(response);
                        }
                    }
                }
            }

            if !self.cache.policy.is_proxy {
                return self.fetch(handler, miss).await;
            }
            let this = Arc::new(self);
            let mut response = tokio::select! {
                biased;
                response = this.clone().fetch_to_the_end(handler, miss) => response?,
                stale = this.stale_once_overdue(), if has_fallback => return Ok(stale),
            };
            if may_be_cacheable && let Some(whole_file) = this.request_for_whole_file(&response) {
                response.extensions_mut().insert(whole_file);
            }
            return Ok(response);
        }
    }

    fn page_miss(&self, found: Option<EntryLookup>, now_ms: u64) -> PageMiss {
        let forward = forward_reason(found.as_ref(), now_ms);
        let reason = self.lookup_reason(found.as_ref(), now_ms);
        let Some(EntryLookup { entry, writer }) = found else {
            return PageMiss { stored: None, writer: None, usable_until_ms: None, forward, reason };
        };
        let usable_until_ms = match &entry {
            Some(LayerEntry::Response(stored)) => Some(stored.freshness.usable_until_ms()),
            _ => None,
        };
        PageMiss { stored: self.shared_response(entry), writer: Some(writer), usable_until_ms, forward, reason }
    }

    /// A request that others wait for, or that replaces a stale page, goes on without its client. Otherwise a page that
    /// takes longer than clients wait would stay cold or stale.
    async fn fetch_to_the_end<H: PageHandler>(self: Arc<Self>, handler: H, miss: PageMiss) -> HandlerResult<H> {
        let is_usable = |stored: &StoredResponse| self.cache.now_ms() < stored.freshness.usable_until_ms();
        let replaces_page = miss.stored.as_ref().is_some_and(is_usable);
        let running = match &miss.writer {
            Some(writer) if writer.has_waiters() || replaces_page => BackgroundFetch::begin(&self.cache, writer.key()),
            _ => None,
        };
        let Some(running) = running else {
            return self.fetch(handler, miss).await;
        };
        let task = self.cache.clone().spawn(async move {
            let _running = running;
            self.fetch(handler, miss).await
        });
        task.await.unwrap_or_else(|_| Ok(reply::held_back()))
    }

    /// Returns the stale page once the handler is overdue. Never returns if the page is gone by then.
    async fn stale_once_overdue<B: Body<Data = Bytes>>(&self) -> Response<CacheBody<B>> {
        self.cache.wait_until_overdue().await;
        match Box::pin(self.instead_of_error()).await {
            Some(response) => response,
            None => pending().await,
        }
    }

    /// Returns a request that would cache the file, if this one was for a range of a file that can be cached.
    fn request_for_whole_file<B>(&self, response: &Response<B>) -> Option<WholeFileRequest> {
        let is_for_part = self.request.method == Method::GET && self.rules.wait == FillWait::Never;
        if !is_for_part || !self.could_store_whole(response) {
            return None;
        }
        let running = Arc::new(BackgroundFetch::begin(&self.cache, self.key)?);
        let mut request = self.request.clone();
        for name in [header::RANGE, header::IF_RANGE, header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE] {
            request.headers.remove(name);
        }
        Some(WholeFileRequest { request, _running: running })
    }

    /// Returns the entry if it is a response that this client may share with others.
    fn shared_response(&self, entry: Option<LayerEntry>) -> Option<StoredResponse> {
        match entry? {
            LayerEntry::Response(stored) if self.rules.may_share(&stored.freshness) => Some(stored),
            _ => None,
        }
    }

    /// Returns the stored response if it may replace an error. It is read again, because a purge may have removed it.
    pub(super) async fn instead_of_error<B: Body<Data = Bytes>>(&self) -> Option<Response<CacheBody<B>>> {
        let found = self.cache.lookup(self.key, &self.request, self.rule(), FillWait::Never).await?;
        let stored = self.shared_response(found.entry)?;
        let now_ms = self.cache.now_ms();
        if !self.rules.takes_on_error(&stored.freshness, now_ms) {
            return None;
        }
        Some(reply::hit(&self.cache, stored, &self.request, now_ms).await)
    }

    /// Revalidates a response that was served stale, by sending the client's own request to the handler.
    fn refresh_in_background(mut self, mut miss: PageMiss, handler: impl PageHandler) {
        if self.rules.directives.no_store || self.rules.directives.only_if_cached {
            return;
        }
        let Some(mut writer) = miss.writer.take() else { return };
        let Some(refresh) = BackgroundFetch::begin(&self.cache, writer.key()) else { return };
        self.request.method = Method::GET;
        self.request.headers.remove(header::RANGE);
        self.cache.clone().spawn(async move {
            if writer.wait_for_turn(&self.cache, FillWait::Brief).await == Turn::Mine {
                miss.writer = Some(writer);
                // The entry and the turn record the outcome, and no client waits for it.
                drop(self.fetch(handler, miss).await);
            }
            drop(refresh);
        });
    }
}

/// Returns the parameter of `Cache-Status` that says why the handler runs.
fn forward_reason(found: Option<&EntryLookup>, now_ms: u64) -> &'static str {
    let Some(found) = found else { return "fwd=miss; detail=error" };
    match &found.entry {
        Some(LayerEntry::Response(stored)) if stored.freshness.is_fresh(now_ms) => "fwd=request",
        Some(LayerEntry::Response(_)) => "fwd=stale",
        _ if found.writer.is_variant() => "fwd=vary-miss",
        _ => "fwd=uri-miss",
    }
}

/// Comes with the response to a range of a file that the cache should have. Video players never ask for a whole file, so
/// the proxy sends this request itself. The layer can't, because it can't make a request's body.
#[derive(Clone)]
pub struct WholeFileRequest {
    /// The request, to be sent through the layer.
    pub request: Parts,
    /// Until this is dropped, further ranges ask for no such request.
    _running: Arc<BackgroundFetch>,
}

/// Counts a request that needs no client, and keeps this node from starting another for the same entry.
struct BackgroundFetch {
    cache: Arc<CacheLayer>,
    key: EntryKey,
}

impl BackgroundFetch {
    fn begin(cache: &Arc<CacheLayer>, key: EntryKey) -> Option<Self> {
        let mut running = cache.shared.refreshing.lock();
        if running.len() >= BACKGROUND_FETCHES_MAX {
            return None;
        }
        let is_first = running.insert(key);
        is_first.then(|| Self { cache: cache.clone(), key })
    }
}

impl Drop for BackgroundFetch {
    fn drop(&mut self) {
        self.cache.shared.refreshing.lock().remove(&self.key);
    }
}
