//! [`PageVisit`] follows one request until its response begins, and records it for the metrics and the console.

use std::time::Duration;

use http::{HeaderMap, HeaderValue, Method, Request, Response, header, uri::PathAndQuery};
use larder::internal::{MissCause, MissReason, page_name};
use larder_core::{Excerpt, stats::GetOutcome};
use tokio::time::Instant;

use super::{
    Proxy, ProxyNode,
    stats::CacheOutcome,
    traffic::{SLOW_TIME_MIN, SlowRequest},
};

pub(super) struct PageVisit<'a> {
    proxy: &'a Proxy,
    started: Instant,
    method: Method,
    target: Option<PathAndQuery>,
    host: Option<HeaderValue>,
    is_answered: bool,
}

impl<'a> PageVisit<'a> {
    pub(super) fn begin<B>(proxy: &'a Proxy, request: &Request<B>, host: Option<HeaderValue>) -> Self {
        Self {
            proxy,
            started: Instant::now(),
            method: request.method().clone(),
            target: request.uri().path_and_query().cloned(),
            host,
            is_answered: false,
        }
    }

    /// Counts the response, and adds the reason for a miss to its `Cache-Status`.
    pub(super) fn finish<B>(&mut self, response: &mut Response<B>) {
        self.is_answered = true;
        let counters = self.proxy.upstream.counters();
        let duration = self.started.elapsed();
        let status = response.status();
        let outcome = CacheOutcome::of(response.headers());
        let cause = take_cause(response, outcome);
        let reason = cause.as_ref().map(|cause| cause.reason);
        counters.count_response(outcome, status, reason, duration);

        let Some(node) = self.proxy.node.get() else { return };
        let get_outcome = match outcome {
            CacheOutcome::Hit => GetOutcome::Hit,
            CacheOutcome::Stale => GetOutcome::Stale,
            _ if status.is_server_error() => GetOutcome::Error,
            _ => GetOutcome::Miss,
        };
        node.group.stats().get_durations.of(get_outcome).observe(duration);
        counters.traffic.add_request(|| self.page(node));
        if let Some(cause) = &cause {
            counters.traffic.add_miss(&self.page(node), cause);
        }
        if duration >= SLOW_TIME_MIN {
            self.note_slow(
                duration,
                format!("{}, {}", status.as_u16(), reason.map_or(outcome.label(), MissReason::label)),
            );
        }
    }

    fn page(&self, node: &ProxyNode) -> String {
        let host = self.host.as_ref().map(HeaderValue::as_bytes).unwrap_or_default();
        page_name(&node.layer, host, self.target.as_ref().map_or("/", PathAndQuery::as_str))
    }

    fn note_slow(&self, duration: Duration, detail: String) {
        let Some(node) = self.proxy.node.get() else { return };
        self.proxy.upstream.counters().traffic.add_slow(SlowRequest {
            at_ms: node.group.node().clock().wall_ms(),
            duration_us: duration.as_micros() as u64,
            verb: Excerpt(&self.method).to_string(),
            key: Some(self.page(node)),
            detail,
            ..SlowRequest::default()
        });
    }
}

/// The slowest requests are those whose clients give up.
impl Drop for PageVisit<'_> {
    fn drop(&mut self) {
        if !self.is_answered && self.started.elapsed() >= SLOW_TIME_MIN {
            self.note_slow(self.started.elapsed(), "abandoned".to_owned());
        }
    }
}

/// Moves the cause of a miss from the response's extensions to its `Cache-Status`, unless that has a `detail` already.
fn take_cause<B>(response: &mut Response<B>, outcome: CacheOutcome) -> Option<MissCause> {
    let unnamed = |reason| MissCause { reason, names: Vec::new() };
    match outcome {
        CacheOutcome::Hit | CacheOutcome::Stale => None,
        CacheOutcome::HeldBack => Some(unnamed(MissReason::UpstreamError)),
        CacheOutcome::Error => Some(unnamed(MissReason::CacheError)),
        CacheOutcome::Revalidated | CacheOutcome::Miss | CacheOutcome::Bypass => {
            // The layer has not seen a request that the proxy refused.
            let cause = response.extensions_mut().remove().unwrap_or_else(|| unnamed(MissReason::Request));
            append_detail(response.headers_mut(), cause.reason.label());
            Some(cause)
        }
    }
}

fn append_detail(response: &mut HeaderMap, detail: &str) {
    if let header::Entry::Occupied(mut lines) = response.entry(header::CACHE_STATUS)
        && let Some(own) = lines.iter_mut().next_back()
        && let Ok(longer) = [own.as_bytes(), b"; detail=", detail.as_bytes()].concat().try_into()
    {
        *own = longer;
    }
}
