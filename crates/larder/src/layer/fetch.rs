//! Runs the handler for a request that may be cached, and stores or revalidates the response.

use std::{fmt::Display, mem, pin::pin, sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use futures_util::future::join;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body::Body;
use larder_net::freshness::is_failure;
use larder_net::sharing;

use super::{
    CacheBody, CacheLayer,
    body::{BufferedBody, LARGE_BODY_LEN},
    compression::{ResumedByDate, add_missing_vary},
    entry::{BodyCoding, StoredResponse},
    exchange::{HandlerResult, PageHandler, PageRequest},
    insight::reasons::MissReason,
    reply::{ReplyHead, apply_conditions, apply_whole_range, with_status},
    rules,
    waiting::BRIEF_WAIT_MAX,
    writer::{EntryWriter, FetchOutcome},
};

/// How long a response that may be a stream is held back, so that its `Cache-Status` can say whether it was stored.
/// After that it flows to its client while it is buffered.
const HOLD_TIME_MAX: Duration = Duration::from_millis(250);

/// When the handler was called.
#[derive(Clone, Copy)]
struct CallTime {
    wall_ms: u64,
    /// The node's hybrid clock, which invalidation marks can be compared with.
    reading: u64,
}

/// What the cache has for a request that has to run the handler.
pub(super) struct PageMiss {
    /// The stored response, if this client may have it after a revalidation.
    pub(super) stored: Option<StoredResponse>,
    pub(super) writer: Option<EntryWriter>,
    /// If a response is stored, until when some client can use it without the handler.
    pub(super) usable_until_ms: Option<u64>,
    /// The parameter of `Cache-Status`.
    pub(super) forward: &'static str,
    pub(super) reason: MissReason,
}

/// A response from the handler whose whole body is in memory.
struct FetchedPage {
    response: StoredResponse,
    is_stored: bool,
}

impl FetchedPage {
    /// Returns the end of `Cache-Status`.
    fn status_suffix(&self) -> &'static str {
        if self.is_stored { "; stored" } else { "" }
    }
}

impl PageRequest {
    /// Runs the handler, stores its response if the rules allow it, and returns the response for the client.
    pub(super) async fn fetch<H: PageHandler>(&self, handler: H, miss: PageMiss) -> HandlerResult<H> {
        let PageMiss { stored, writer, usable_until_ms, forward, mut reason } = miss;
        let mut sent = self.request.clone();
        let mut writer = writer.and_then(|writer| writer.with_url_tags(&self.cache, &self.request, self.rule()));
        let has_replaced_conditions = match &writer {
            Some(writer) => replace_conditions(&mut sent.headers, writer, stored.as_ref()),
            None => false,
        };
        if let (Some(writer), Some(stored), true) = (&mut writer, &stored, self.cache.policy.is_proxy) {
            writer.keep_on_failure(stored);
        }
        if let Some(resumed) = ResumedByDate::of(&self.cache, &sent.headers) {
            sent.extensions.insert(resumed);
        }
        let called = CallTime { wall_ms: self.cache.now_ms(), reading: self.cache.group.cache().clock_reading() };
        // Each miss moves this future, so the call is pinned in place, and the rarer paths are boxed.
        let mut result = self.watch_call(pin!(handler.call(sent)), writer.as_mut(), stored.as_ref()).await;
        if let Ok(response) = &mut result {
            self.cache.site.drop_set_cookie(self.rules.choice, response, self.cache.now_ms());
        }

        let has_usable_page = usable_until_ms.is_some_and(|until_ms| self.cache.now_ms() < until_ms);
        let on_failure = if has_usable_page { FetchOutcome::FailedWithUsablePage } else { FetchOutcome::Failed };
        let mut response = match result {
            Ok(response) if !self.is_failure(&response, called, has_usable_page) => response,
            failure => {
                self.give_up(writer, on_failure).await;
                if has_usable_page && let Some(response) = Box::pin(self.instead_of_error()).await {
                    return Ok(response);
                }
                return Ok(self.forwarded(failure?, forward, reason.or_refusal(MissReason::UpstreamError)));
            }
        };
        self.cache.shared.is_handler_hanging.store(false, Relaxed);
        let Some(writer) = writer else {
            let refusal = self.refusal_of_head(&response, called).unwrap_or(MissReason::Partial);
            return Ok(self.forwarded(response, forward, reason.or_refusal(refusal)));
        };

        let is_confirmed = has_replaced_conditions && response.status() == StatusCode::NOT_MODIFIED;
        if let Some(confirmed) = stored.filter(|_| is_confirmed) {
            let not_modified = mem::take(response.headers_mut());
            let page = Box::pin(self.renew(writer, confirmed, not_modified, called)).await;
            let suffix = page.status_suffix();
            let reply = Box::pin(self.reply_with(page.response)).await;
            return Ok(self.forwarded(reply, format_args!("{forward}; fwd-status=304{suffix}"), reason));
        }

        if self.cache.policy.is_proxy {
            add_missing_vary(response.headers_mut(), &self.request.headers);
        }
        let key = writer.key();
        let result = self.store(writer, &mut response, called, on_failure).await;
        let refusal = match &result {
            Err(refusal) => Some(*refusal),
            // A body of unknown length may have turned out too large only while it was read.
            Ok(_) => self.cache.shared.seen.fate(key),
        };
        if let Some(refusal) = refusal {
            reason = reason.or_refusal(refusal);
        }
        let mut suffix = "";
        if let Ok(Some(page)) = result {
            suffix = page.status_suffix();
            if self.cache.policy.is_proxy {
                let reply = Box::pin(self.reply_with(page.response)).await;
                return Ok(self.forwarded(reply, format_args!("{forward}{suffix}"), reason));
            }
            // The handler's own client keeps the response's extensions.
            *response.body_mut() = CacheBody::whole(page.response.body);
        }
        if has_replaced_conditions {
            let is_not_modified = apply_conditions(&mut response, &self.request.headers);
            if !is_not_modified {
                apply_whole_range(&mut response, &self.request.headers);
            }
        }
        Ok(self.forwarded(response, format_args!("{forward}{suffix}"), reason))
    }

    /// Returns why a `GET` would not have stored the page of a `HEAD` either. Operators ask with `curl -I`.
    fn refusal_of_head<B>(&self, response: &Response<B>, called: CallTime) -> Option<MissReason> {
        let is_partial = matches!(response.status(), StatusCode::PARTIAL_CONTENT | StatusCode::NOT_MODIFIED);
        if self.request.method != Method::HEAD || is_partial {
            return None;
        }
        self.storable(response.status(), response.headers(), called).err()
    }

    fn forwarded<B>(&self, mut response: Response<B>, status: impl Display, reason: MissReason) -> Response<B> {
        self.explain(&mut response, reason);
        with_status(response, status)
    }

    /// Waits for the handler. If the proxy's revalidation of `stored` takes too long, its waiters get that page.
    async fn watch_call<T>(
        &self,
        call: impl Future<Output = T>,
        writer: Option<&mut EntryWriter>,
        stored: Option<&StoredResponse>,
    ) -> T {
        let mut call = pin!(call);
        let (Some(writer), Some(stored)) = (writer, stored) else { return call.await };
        if !self.cache.policy.is_proxy || !writer.has_waiters() {
            return call.await;
        }
        tokio::select! {
            biased;
            result = &mut call => return result,
            () = self.cache.wait_until_overdue() => {}
        }
        let window = Duration::from_millis(stored.freshness.if_error_ms.saturating_sub(self.cache.now_ms()));
        if window.is_zero() {
            return call.await;
        }
        let (result, ()) = join(call, Box::pin(writer.announce_overdue(&self.cache, window))).await;
        result
    }

    /// Returns whether a response is an error that is not to be cached. Even a cacheable error must not replace a
    /// page that is still usable.
    fn is_failure<B>(&self, response: &Response<B>, called: CallTime, has_usable_page: bool) -> bool {
        let status = response.status();
        is_failure(status) && (has_usable_page || self.storable(status, response.headers(), called).is_err())
    }

    async fn reply_with<B: Body<Data = Bytes>>(&self, mut whole: StoredResponse) -> Response<CacheBody<B>> {
        let body = mem::take(&mut whole.body);
        ReplyHead::new(&self.cache, whole, body.len(), &self.request).with_body(&self.cache, body).await
    }

    /// Gives a response the headers of the 304 that has confirmed it, stores it again, and releases the waiters.
    async fn renew(
        &self,
        mut writer: EntryWriter,
        mut confirmed: StoredResponse,
        not_modified: HeaderMap,
        mut called: CallTime,
    ) -> FetchedPage {
        // The body is as old as before, and a purge that has begun may not have reached its owner yet.
        called.reading = called.reading.min(confirmed.requested_at);
        confirmed.headers = rules::updated_headers(&self.cache, confirmed.headers, not_modified);
        if self.cache.policy.is_proxy {
            add_missing_vary(&mut confirmed.headers, &self.request.headers);
        }
        let old_coding = confirmed.coding;
        self.cache.recode(&mut confirmed, &self.request.headers).await;
        let Ok(head) = self.storable(confirmed.status, &confirmed.headers, called) else {
            self.give_up(Some(writer), FetchOutcome::Answered).await;
            return FetchedPage { response: confirmed, is_stored: false };
        };
        // A response that each request has to validate gains nothing from being stored again.
        let is_always_validated = head.freshness.usable_until_ms() <= self.cache.now_ms();
        if is_always_validated && !writer.has_waiters() && confirmed.coding == old_coding {
            return FetchedPage { response: confirmed, is_stored: false };
        }
        let renewed = StoredResponse { coding: confirmed.coding, body: confirmed.body.clone(), ..head };
        let cache = self.cache.clone();
        let request = self.request.headers.clone();
        let task = self.cache.spawn(async move {
            let is_stored = writer.store(&cache, renewed, &request).await;
            writer.release_waiters(&cache, FetchOutcome::Answered).await;
            is_stored
        });
        let is_stored = super::wait_for(task, self.cache.policy.is_proxy.then_some(HOLD_TIME_MAX)).await;
        FetchedPage { response: confirmed, is_stored: is_stored.unwrap_or(false) }
    }

    /// Stores the response if the rules allow it, and releases the waiters. Returns the page if its whole body has
    /// arrived in time. If reading the body fails, the waiters are told `on_failure`.
    ///
    /// A task of its own reads the body, so that the waiters depend neither on this client's speed nor on its patience.
    async fn store<B: Body<Data = Bytes, Error: Send> + Send + 'static>(
        &self,
        mut writer: EntryWriter,
        response: &mut Response<CacheBody<B>>,
        called: CallTime,
        on_failure: FetchOutcome,
    ) -> Result<Option<FetchedPage>, MissReason> {
        let cache = self.cache.clone();
        let headers = response.headers();
        let declared_len = headers.get(header::CONTENT_LENGTH).and_then(|len| len.to_str().ok()?.parse().ok());
        let len = response.body().size_hint().upper().or(declared_len);
        let len_max = cache.stored_len_max();
        let storable = self.storable(response.status(), headers, called).and_then(|stored| match len {
            Some(len) if len > len_max as u64 => Err(MissReason::TooLarge),
            None if !cache.buffers_streams || is_event_stream(headers) => Err(MissReason::Stream),
            _ => Ok(stored),
        });
        let head = match storable {
            Ok(head) => head,
            Err(refusal) => {
                self.give_up(Some(writer), FetchOutcome::Answered).await;
                let is_conditional = response.status() == StatusCode::NOT_MODIFIED;
                return Err(if is_conditional { MissReason::Partial } else { refusal });
            }
        };
        // A body that states neither a length nor a lifetime may never end.
        let may_be_endless = len.is_none() && !head.freshness.is_explicit;
        let may_hang_waiters = cache.policy.is_proxy && may_be_endless && writer.has_waiters();
        let time_max = if may_hang_waiters { BRIEF_WAIT_MAX } else { cache.fill_time };
        let hold_time = (cache.policy.is_proxy || len.is_none()).then_some(HOLD_TIME_MAX);
        let reading = response.body_mut().tee(cache.reserve(), len_max, time_max);
        let request = self.request.headers.clone();
        let task = self.cache.spawn(async move {
            let mut page = None;
            let mut outcome = FetchOutcome::Answered;
            let has_declared_len = |body: &Bytes| declared_len.is_none_or(|len| body.len() as u64 == len);
            match reading.await {
                BufferedBody::Whole(body) if has_declared_len(&body) => {
                    let whole = StoredResponse { body, ..head };
                    page = Some(store_whole(&cache, &mut writer, whole, &request).await);
                }
                // A body that ended early must not be served as a whole one (RFC 9111, section 3.3).
                BufferedBody::Whole(_) | BufferedBody::Failed => outcome = on_failure,
                BufferedBody::TooLarge => cache.shared.seen.note_refused(writer.key(), MissReason::TooLarge),
                BufferedBody::Stream => cache.shared.seen.note_refused(writer.key(), MissReason::Stream),
            }
            writer.release_waiters(&cache, outcome).await;
            page
        });
        Ok(super::wait_for(task, hold_time).await.flatten())
    }

    /// Returns whether the response to a request for a range shows a file that could be cached as a whole.
    pub(super) fn could_store_whole<B>(&self, response: &Response<B>) -> bool {
        let text = |name| response.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let len = match response.status() {
            StatusCode::PARTIAL_CONTENT => text(header::CONTENT_RANGE).and_then(|range| range.rsplit('/').next()),
            StatusCode::OK => text(header::CONTENT_LENGTH),
            _ => None,
        };
        let len = len.and_then(|len| len.parse::<usize>().ok());
        let fits = len.is_some_and(|len| len < self.cache.stored_len_max());
        // Nothing is stored here, so the hybrid clock does not matter.
        let now = CallTime { wall_ms: self.cache.now_ms(), reading: 0 };
        let head = self.storable(StatusCode::OK, response.headers(), now);
        fits && head.is_ok_and(|head| head.freshness.is_fresh(now.wall_ms))
    }

    /// Returns what to store of a response, without its body, or why the rules forbid it.
    fn storable(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        called: CallTime,
    ) -> Result<StoredResponse, MissReason> {
        let now_ms = self.cache.now_ms();
        let rule = &self.rule().actions;
        let settings = self.cache.lifetime_settings(rule, self.rules.choice.is_anonymous);
        let freshness = match self.cache.policy.freshness(status, headers, settings, called.wall_ms..now_ms) {
            // The rule would have given an anonymous request's response a lifetime.
            Err(MissReason::NoLifetime | MissReason::NoCache)
                if !settings.is_anonymous && rule.ttl_for(status).or(rule.min_ttl).is_some() =>
            {
                Err(if self.rules.has_authorization { MissReason::Authorization } else { MissReason::Cookie })
            }
            result => result,
        }?;
        self.rules.check_sharing(&freshness)?;
        if self.rules.has_authorization && !self.cache.policy.stores_authorized(headers, now_ms) {
            return Err(MissReason::Authorization);
        }
        sharing::vary(headers).ok_or(MissReason::Vary)?;
        if self.rules.has_cookie && !self.cache.policy.stores_with_cookie(headers, now_ms) {
            return Err(MissReason::Cookie);
        }
        Ok(StoredResponse {
            freshness,
            requested_at: called.reading,
            stamp: self.rule().stamp.clone(),
            status,
            headers: rules::stored_headers(headers, now_ms),
            coding: BodyCoding::AsSent,
            body: Bytes::new(),
        })
    }

    /// Releases the waiters of a request that stores nothing.
    async fn give_up(&self, writer: Option<EntryWriter>, outcome: FetchOutcome) {
        let Some(writer) = writer.filter(|writer| writer.must_report(outcome)) else { return };
        let cache = self.cache.clone();
        let task = self.cache.spawn(async move { writer.release_waiters(&cache, outcome).await });
        super::wait_for(task, self.cache.policy.is_proxy.then_some(HOLD_TIME_MAX)).await;
    }
}

/// Replaces the client's conditions and range with the validators of `stored`, because waiters need a whole response,
/// and a 304 must be about the stored one. Returns `false` if there are neither waiters nor validators, and the request
/// stays as it is.
fn replace_conditions(request: &mut HeaderMap, writer: &EntryWriter, stored: Option<&StoredResponse>) -> bool {
    let validators = match stored {
        Some(stored) => rules::validators(&stored.headers, &stored.freshness),
        None => Vec::new(),
    };
    if !writer.has_waiters() && validators.is_empty() {
        return false;
    }
    request.remove(header::IF_NONE_MATCH);
    request.remove(header::IF_MODIFIED_SINCE);
    request.remove(header::RANGE);
    request.extend(validators);
    true
}

/// Stores a response whose body has just been buffered.
async fn store_whole(
    cache: &CacheLayer,
    writer: &mut EntryWriter,
    mut response: StoredResponse,
    request: &HeaderMap,
) -> FetchedPage {
    cache.recode(&mut response, request).await;
    let is_stored = writer.store(cache, response.clone(), request).await;
    // The proxy counts the bodies that wait for its clients, so they must not occupy the buffer too.
    if cache.policy.is_proxy && response.body.len() >= LARGE_BODY_LEN {
        response.body = Bytes::copy_from_slice(&response.body);
    }
    FetchedPage { response, is_stored }
}

/// Returns whether a response consists of server-sent events, which never end.
pub fn is_event_stream(response: &HeaderMap) -> bool {
    let Some(content_type) = response.get(header::CONTENT_TYPE) else { return false };
    let media_type = content_type.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default();
    media_type.trim_ascii().eq_ignore_ascii_case(b"text/event-stream")
}
