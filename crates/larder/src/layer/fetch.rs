//! Runs the handler for a request that may be cached, and stores or revalidates the response.

use std::{mem, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode, header};
use http_body::Body;
use larder_core::internal::clock_reading;

use super::{
    CacheBody,
    entry::StoredResponse,
    exchange::{HandlerResult, PageHandler, PageRequest},
    reply::{apply_conditions, apply_whole_range, with_status},
    rules,
    waiting::BRIEF_WAIT_MAX,
    writer::EntryWriter,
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

impl PageRequest {
    /// `stored` is the response that the cache has for this client, although it can't be used as it is.
    pub(super) async fn fetch<H: PageHandler>(
        self,
        handler: H,
        stored: Option<StoredResponse>,
        writer: Option<EntryWriter>,
        reason: &str,
    ) -> HandlerResult<H> {
        let mut sent = self.request.clone();
        let mut evaluates_conditions = false;
        let writer = writer.and_then(|mut writer| {
            writer.url_tags = self.cache.url_tags(&self.request)?;
            Some(writer)
        });
        if let Some(writer) = &writer {
            let validators = stored
                .iter()
                .flat_map(|stored| rules::validators(&stored.headers, &stored.freshness))
                .collect::<Vec<_>>();
            // The waiters need a whole response, and a 304 must be about the stored one.
            evaluates_conditions = writer.has_waiters() || !validators.is_empty();
            if evaluates_conditions {
                sent.headers.remove(header::IF_NONE_MATCH);
                sent.headers.remove(header::IF_MODIFIED_SINCE);
                sent.headers.remove(header::RANGE);
                sent.headers.extend(validators);
            }
        }
        let mut called = CallTime { wall_ms: self.cache.now_ms(), reading: clock_reading(&self.cache.group) };
        let result = handler.call(sent).await;
        let is_usable = stored.as_ref().is_some_and(|stored| self.cache.now_ms() < stored.freshness.usable_until_ms());
        let mut response = match result {
            Ok(response) if !rules::is_failure(response.status()) => response,
            failure => {
                self.give_up(writer, true, is_usable).await;
                if is_usable && let Some(response) = self.instead_of_error().await {
                    return Ok(response);
                }
                return Ok(with_status(failure?, reason));
            }
        };
        let mut outcome = "";
        if let Some(writer) = writer {
            let confirmed = stored.filter(|_| evaluates_conditions && response.status() == StatusCode::NOT_MODIFIED);
            let is_confirmed = confirmed.is_some();
            if let Some(StoredResponse { status, headers, body, requested_at, .. }) = confirmed {
                // The body is as old as before, and a purge that has begun may not have reached its owner yet.
                called.reading = called.reading.min(requested_at);
                let headers = rules::updated_headers(headers, mem::take(response.headers_mut()));
                response = Response::new(CacheBody::whole(body));
                (*response.status_mut(), *response.headers_mut()) = (status, headers);
            }
            outcome = match (is_confirmed, self.store(writer, &mut response, called, is_confirmed, is_usable).await) {
                (true, true) => "; fwd-status=304; stored",
                (true, false) => "; fwd-status=304",
                (false, true) => "; stored",
                (false, false) => "",
            };
        }
        if evaluates_conditions && !apply_conditions(&mut response, &self.request.headers) {
            apply_whole_range(&mut response, &self.request.headers);
        }
        Ok(with_status(response, format_args!("{reason}{outcome}")))
    }

    /// Stores the response if the rules allow it, and releases the waiters. Returns whether it is stored by now.
    ///
    /// A task of its own reads the body, so that the waiters depend neither on this client's speed nor on its patience.
    async fn store<B: Body<Data = Bytes, Error: Send> + Send + 'static>(
        &self,
        mut writer: EntryWriter,
        response: &mut Response<CacheBody<B>>,
        called: CallTime,
        is_confirmed: bool,
        is_usable: bool,
    ) -> bool {
        let (cache, headers) = (self.cache.clone(), response.headers());
        let declared_len = headers.get(header::CONTENT_LENGTH).and_then(|len| len.to_str().ok()?.parse().ok());
        let len = response.body().size_hint().upper().or(declared_len);
        let len_max = cache.body_len_max.min(cache.group.config().value_len_max);
        let fits = len.map_or(cache.buffers_streams && !is_event_stream(headers), |len| len <= len_max as u64);
        let mut stored = match self.storable(response, called) {
            // A response that each request has to validate gains nothing from being stored again.
            Some(stored)
                if is_confirmed && !writer.has_waiters() && stored.freshness.usable_until_ms() <= cache.now_ms() =>
            {
                return false;
            }
            Some(stored) if fits => stored,
            _ => {
                self.give_up(Some(writer), false, is_usable).await;
                return false;
            }
        };
        // A body that states neither a length nor a lifetime may never end.
        let may_be_endless = len.is_none() && !stored.freshness.is_explicit;
        let may_hang_waiters = cache.policy.is_proxy && may_be_endless && writer.has_waiters();
        let time_max = if may_hang_waiters { BRIEF_WAIT_MAX } else { cache.fill_time };
        let hold_time = (cache.policy.is_proxy || len.is_none()).then_some(HOLD_TIME_MAX);
        let reading = response.body_mut().tee(cache.reserve(), len_max, time_max);
        let request = self.request.headers.clone();
        let task = self.cache.spawn(async move {
            let (mut is_stored, body) = (false, reading.await);
            // A body that ended early must not be served as a whole one (RFC 9111, section 3.3).
            let has_failed = body.has_failed
                || body.whole.as_ref().zip(declared_len).is_some_and(|(body, len)| body.len() as u64 != len);
            if let Some(whole) = body.whole.clone().filter(|_| !has_failed) {
                stored.body = whole;
                is_stored = writer.store(&cache, stored, &request).await;
            }
            writer.release_waiters(&cache, has_failed, is_usable).await;
            (body.whole, is_stored)
        });
        let Some((Some(whole), is_stored)) = super::wait_for(task, hold_time).await else { return false };
        *response.body_mut() = CacheBody::whole(whole);
        is_stored
    }

    /// Returns what to store of a response, without its body, or `None` if the rules forbid it.
    fn storable<B>(&self, response: &Response<B>, called: CallTime) -> Option<StoredResponse> {
        let (status, now_ms, config) = (response.status(), self.cache.now_ms(), self.cache.group.config());
        let windows = [config.stale_while_revalidate, config.stale_if_error];
        let freshness = self.cache.policy.freshness(status, response.headers(), windows, called.wall_ms..now_ms)?;
        (self.rules.may_share(&freshness) && rules::vary(response.headers()).is_some()).then(|| {
            let headers = rules::stored_headers(response.headers(), now_ms);
            StoredResponse { freshness, requested_at: called.reading, status, headers, body: Bytes::new() }
        })
    }

    /// Releases the waiters of a request that stores nothing. `is_usable` tells whether the old response still is.
    async fn give_up(&self, writer: Option<EntryWriter>, has_failed: bool, is_usable: bool) {
        let Some(writer) = writer.filter(EntryWriter::has_waiters) else { return };
        let cache = self.cache.clone();
        let task = self.cache.spawn(async move { writer.release_waiters(&cache, has_failed, is_usable).await });
        super::wait_for(task, self.cache.policy.is_proxy.then_some(HOLD_TIME_MAX)).await;
    }
}

/// Returns whether a response consists of server-sent events, which never end.
pub fn is_event_stream(response: &HeaderMap) -> bool {
    let media_type = response.get(header::CONTENT_TYPE).and_then(|it| it.as_bytes().split(|byte| *byte == b';').next());
    media_type.is_some_and(|media_type| media_type.trim_ascii().eq_ignore_ascii_case(b"text/event-stream"))
}
