//! [`PageVisit`] follows one request until its response begins, and records it for the metrics and the console.

use std::{net::IpAddr, time::Duration};

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header, uri::PathAndQuery};
use larder::internal::{MissCause, MissReason, page_name};
use larder_core::{Excerpt, stats::GetOutcome};
use tokio::time::Instant;

use super::{
    CachingProxy,
    purge::RequestHosts,
    stats::CacheOutcome,
    traffic::{SLOW_TIME_MIN, SlowRequest},
};

/// A request has failed if its client gives up after this long. Sooner, the visitor has probably just moved on.
const ABANDONED_FAILURE_TIME: Duration = Duration::from_secs(1);

pub(super) struct PageVisit<'a> {
    proxy: &'a CachingProxy,
    started: Instant,
    method: Method,
    target: Option<PathAndQuery>,
    host: Option<HeaderValue>,
    /// Only a proxy that accepts purges needs these.
    pub(super) hosts: Option<RequestHosts<'a>>,
    /// The sender, if it has ended TLS but is not in `trusted_proxies`.
    pub(super) distrusted_balancer: Option<IpAddr>,
    is_answered: bool,
}

impl<'a> PageVisit<'a> {
    pub(super) fn begin<B>(proxy: &'a CachingProxy, request: &Request<B>, host: Option<HeaderValue>) -> Self {
        Self {
            proxy,
            started: Instant::now(),
            method: request.method().clone(),
            target: request.uri().path_and_query().cloned(),
            host,
            hosts: None,
            distrusted_balancer: None,
            is_answered: false,
        }
    }

    /// Counts the response, and adds the reason for a miss to its `Cache-Status`.
    pub(super) fn finish<B>(&mut self, response: &mut Response<B>) {
        self.is_answered = true;
        let outcome = CacheOutcome::of(response.headers());
        let cause = take_cause(response, outcome);
        if let Some(hosts) = self.hosts.take()
            && cause.as_ref().is_none_or(|cause| is_cacheable(cause.reason))
        {
            hosts.mark_visited();
        }
        if let Some(balancer) = self.distrusted_balancer.filter(|_| self.is_sent_to_https(response)) {
            self.proxy.upstream.counters().count_redirect_loop(balancer);
        }
        self.record(outcome, response.status(), cause.as_ref());
    }

    /// Returns whether the response redirects to the same path over HTTPS.
    fn is_sent_to_https<B>(&self, response: &Response<B>) -> bool {
        let location = response.headers().get(header::LOCATION).filter(|_| response.status().is_redirection());
        location.and_then(|location| Uri::try_from(location.as_bytes()).ok()).is_some_and(|location| {
            location.scheme_str() == Some("https")
                && Some(location.path()) == self.target.as_ref().map(PathAndQuery::path)
        })
    }

    #[inline]
    fn record(&self, outcome: CacheOutcome, status: StatusCode, cause: Option<&MissCause>) {
        let counters = self.proxy.upstream.counters();
        let duration = self.started.elapsed();
        let reason = cause.map(|cause| cause.reason);
        counters.count_response(outcome, status, reason, duration);

        let Some(node) = self.proxy.node.get() else { return };
        let get_outcome = match outcome {
            CacheOutcome::Hit => GetOutcome::Hit,
            CacheOutcome::Stale => GetOutcome::Stale,
            _ if status.is_server_error() => GetOutcome::Error,
            _ => GetOutcome::Miss,
        };
        node.group.stats().get_durations.of(get_outcome).observe(duration);
        counters.traffic.add_request(|| self.page());
        if let Some(cause) = cause {
            counters.traffic.add_miss(&self.page(), cause);
        }
        if duration >= SLOW_TIME_MIN {
            let detail = match reason {
                Some(reason @ MissReason::Abandoned) => reason.label().to_owned(),
                _ => format!("{}, {}", status.as_u16(), reason.map_or(outcome.label(), MissReason::label)),
            };
            self.note_slow(duration, detail);
        }
    }

    fn page(&self) -> String {
        let host = self.host.as_ref().map(HeaderValue::as_bytes).unwrap_or_default();
        page_name(&self.proxy.settings().options.rules, host, self.target.as_ref().map_or("/", PathAndQuery::as_str))
    }

    fn note_slow(&self, duration: Duration, detail: String) {
        let Some(node) = self.proxy.node.get() else { return };
        self.proxy.upstream.counters().traffic.add_slow(SlowRequest {
            at_ms: node.group.node().clock().wall_ms(),
            duration_us: duration.as_micros() as u64,
            verb: Excerpt(&self.method).to_string(),
            key: Some(self.page()),
            detail,
            ..SlowRequest::default()
        });
    }
}

/// While the application hangs, clients give up before any response begins.
impl Drop for PageVisit<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            let cause = MissCause { reason: MissReason::Abandoned, names: Vec::new() };
            self.record(CacheOutcome::Miss, abandoned_status(self.started.elapsed()), Some(&cause));
        }
    }
}

fn is_cacheable(reason: MissReason) -> bool {
    use MissReason::{Evicted, Expired, NotCached, Purged, RulesChanged, Vary};
    matches!(reason, NotCached | Expired | Evicted | Purged | RulesChanged | Vary)
}

/// Returns the status that an abandoned request is counted with, although none was sent.
fn abandoned_status(waited: Duration) -> StatusCode {
    if waited < ABANDONED_FAILURE_TIME { StatusCode::REQUEST_TIMEOUT } else { StatusCode::GATEWAY_TIMEOUT }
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
            extend_cache_status(response.headers_mut(), "; detail=", cause.reason.label());
            Some(cause)
        }
    }
}

pub(super) fn extend_cache_status(response: &mut HeaderMap, parameter: &str, value: &str) {
    if let header::Entry::Occupied(mut lines) = response.entry(header::CACHE_STATUS)
        && let Some(own) = lines.iter_mut().next_back()
        && let Ok(longer) = [own.as_bytes(), parameter.as_bytes(), value.as_bytes()].concat().try_into()
    {
        *own = longer;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_request_has_failed_only_after_a_second() {
        assert!(abandoned_status(Duration::from_millis(999)).is_client_error());
        assert!(abandoned_status(Duration::from_secs(1)).is_server_error());
    }
}
