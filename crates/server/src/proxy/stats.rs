//! [`ProxyCounters`]: what the metrics, the log and the problem list say about the proxy.

use std::{net::IpAddr, sync::Arc, time::Duration};

use http::{HeaderMap, StatusCode, header};
use larder::internal::{MissReason, ProxyStats, key_api_counts};
use larder_core::stats::{Counter, Histogram};
use larder_net::freshness::is_failure;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::{buffers::BodyBuffers, settings::LiveSettings, traffic::PageTraffic};
use crate::config::ProxyConfig;

/// The most requests that are open at the upstream, each with a connection. Further ones get 503. It equals the number
/// of clients' connections, which only HTTP/2 can exceed.
const OPEN_REQUESTS_MAX: usize = 10_000;

/// The pause between warnings, because an outage fails every request.
const WARNING_PAUSE: Duration = Duration::from_secs(10);

/// The labels of [`CacheOutcome`], in its order.
const CACHE_OUTCOMES: [&str; 7] = ["hit", "stale", "revalidated", "miss", "bypass", "held_back", "error"];

/// What the cache did with a request.
#[derive(Clone, Copy)]
pub(super) enum CacheOutcome {
    Hit,
    Stale,
    Revalidated,
    Miss,
    Bypass,
    HeldBack,
    Error,
}

const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// The labels of [`UpstreamResult`], in its order.
const UPSTREAM_RESULTS: [&str; 6] = ["ok", "error", "unreachable", "broken", "timeout", "overloaded"];

#[derive(Clone, Copy)]
pub(super) enum UpstreamResult {
    Ok,
    /// The application has answered with 408, 429 or 5xx.
    Error,
    Unreachable,
    /// The connection has failed, or the response is malformed.
    Broken,
    Timeout,
    Overloaded,
}

/// The labels of [`PurgeResult`], in its order.
const PURGE_RESULTS: [&str; 7] = ["ok", "deferred", "forbidden", "passed_on", "unknown_host", "unsupported", "failed"];

#[derive(Clone, Copy)]
pub(super) enum PurgeResult {
    Ok,
    /// The node repeats it in the background.
    Deferred,
    Forbidden,
    /// The application has got it, because the proxy accepts no purges.
    PassedOn,
    /// It was carried out for a host that no visitor of this node has used.
    UnknownHost,
    Unsupported,
    Failed,
}

pub(crate) struct ProxyCounters {
    /// The name of the group that holds the pages.
    pub(crate) group: String,
    pub(crate) settings: LiveSettings,
    pub(crate) traffic: PageTraffic,
    requests: [[Counter; STATUS_CLASSES.len()]; CACHE_OUTCOMES.len()],
    durations: [Histogram; CACHE_OUTCOMES.len()],
    misses: [Counter; MissReason::ALL.len()],
    upstream_url: String,
    upstream: [Counter; UPSTREAM_RESULTS.len()],
    open_requests: Arc<Semaphore>,
    upstream_failures: FailureLog,
    purges: [Counter; PURGE_RESULTS.len()],
    purge_failures: FailureLog,
    forbidden_purges: FailureLog,
    redirect_loops: FailureLog,
    pub(super) buffers: Arc<BodyBuffers>,
}

#[derive(Clone, Default)]
pub(crate) struct FailureCause {
    /// The pages or tags that `text` is about, which the console may have to mask.
    pub(super) subject: Option<String>,
    pub(super) text: String,
}

impl From<String> for FailureCause {
    fn from(text: String) -> Self {
        Self { subject: None, text }
    }
}

impl FailureCause {
    pub(crate) fn describe(&self, show_subject: impl Fn(&str) -> String) -> String {
        match &self.subject {
            Some(subject) => format!("{} {}", show_subject(subject), self.text),
            None => self.text.clone(),
        }
    }
}

/// Logs the failures of one kind now and then, and keeps the latest.
#[derive(Default)]
pub(super) struct FailureLog(Mutex<LoggedFailure>);

#[derive(Default)]
struct LoggedFailure {
    cause: FailureCause,
    failed_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl FailureLog {
    pub(super) fn add(&self, summary: &str, cause: impl Into<FailureCause>) {
        let mut latest = self.0.lock();
        latest.cause = cause.into();
        latest.failed_at = Some(Instant::now());
        if latest.warned_at.is_none_or(|at| at.elapsed() >= WARNING_PAUSE) {
            latest.warned_at = latest.failed_at;
            tracing::warn!("{summary}: {}", latest.cause.describe(str::to_owned));
        }
    }

    fn latest(&self) -> FailureCause {
        self.0.lock().cause.clone()
    }

    pub(super) fn within(&self, period: Duration) -> Option<FailureCause> {
        let latest = self.0.lock();
        (latest.failed_at?.elapsed() < period).then(|| latest.cause.clone())
    }
}

impl ProxyCounters {
    pub(super) fn new(config: &ProxyConfig) -> Self {
        let buffers = Arc::new(BodyBuffers::new(config.buffer_files));
        Self {
            group: config.group.clone(),
            settings: LiveSettings::new(config, &buffers.memory_len),
            traffic: PageTraffic::default(),
            requests: Default::default(),
            durations: Default::default(),
            misses: Default::default(),
            upstream_url: config.upstream.clone().unwrap_or_default(),
            upstream: Default::default(),
            open_requests: Arc::new(Semaphore::new(OPEN_REQUESTS_MAX)),
            upstream_failures: FailureLog::default(),
            purges: Default::default(),
            purge_failures: FailureLog::default(),
            forbidden_purges: FailureLog::default(),
            redirect_loops: FailureLog::default(),
            buffers,
        }
    }

    pub(crate) fn reload(&self, config: &ProxyConfig) {
        if self.settings.current().config != *config {
            self.settings.replace(config);
            self.traffic.forget_misses();
        }
    }

    pub(super) fn count_response(
        &self,
        outcome: CacheOutcome,
        status: StatusCode,
        reason: Option<MissReason>,
        duration: Duration,
    ) {
        let class = usize::from(status.as_u16() / 100).min(STATUS_CLASSES.len()) - 1;
        self.requests[outcome as usize][class].add(1);
        self.durations[outcome as usize].observe(duration);
        if let Some(reason) = reason {
            self.misses[reason as usize].add(1);
        }
    }

    /// Counts a request to the upstream until the result is dropped. Returns `None` if too many are open.
    pub(super) fn open_request(&self) -> Option<OwnedSemaphorePermit> {
        self.open_requests.clone().try_acquire_owned().ok()
    }

    pub(super) fn count_status(&self, status: StatusCode) {
        match is_failure(status) {
            true => self.count_failure(UpstreamResult::Error, &format!("it has answered {status}")),
            false => self.upstream[UpstreamResult::Ok as usize].add(1),
        }
    }

    pub(super) fn count_failure(&self, result: UpstreamResult, cause: &str) {
        self.upstream[result as usize].add(1);
        self.upstream_failures
            .add("the proxy's upstream has failed a request", format!("{}: {cause}", self.upstream_url));
    }

    pub(super) fn count_purge(&self, result: PurgeResult, cause: impl Into<FailureCause>) {
        self.purges[result as usize].add(1);
        match result {
            PurgeResult::Ok | PurgeResult::Deferred => {}
            PurgeResult::Forbidden | PurgeResult::PassedOn => self.forbidden_purges.add("refused a purge", cause),
            PurgeResult::UnknownHost | PurgeResult::Unsupported | PurgeResult::Failed => {
                self.purge_failures.add("a purge has failed", cause);
            }
        }
    }

    /// Returns how many purges have had no effect, and why. Any stranger can send a forbidden one, so that cause does not
    /// hide another from the last `period`.
    pub(crate) fn failed_purges(&self, period: Duration) -> (u64, FailureCause) {
        let [_ok, _deferred, failures @ ..] = self.purges.each_ref().map(Counter::sum);
        let cause = self.purge_failures.within(period).unwrap_or_else(|| self.forbidden_purges.latest());
        (failures.iter().sum(), cause)
    }

    pub(super) fn count_redirect_loop(&self, balancer: IpAddr) {
        let cause = format!("{balancer} has sent X-Forwarded-Proto: https, but is not in proxy.trusted_proxies");
        self.redirect_loops.add("a page redirects to itself", cause);
    }

    /// Returns why a page has redirected to itself, if one has within `period`.
    pub(crate) fn redirect_loop(&self, period: Duration) -> Option<String> {
        self.redirect_loops.within(period).map(|cause| cause.text)
    }

    /// Returns why a temporary file has failed, if one has lately.
    pub(crate) fn buffer_failure(&self) -> Option<String> {
        self.buffers.recent_failure()
    }

    /// Returns the numbers of the upstream's failures and successes, and the cause of the latest failure.
    pub(crate) fn upstream_health(&self) -> (u64, u64, String) {
        let [successes, failures @ ..] = self.upstream.each_ref().map(Counter::sum);
        (failures.iter().sum(), successes, self.upstream_failures.latest().text)
    }

    pub(crate) fn snapshot(&self) -> ProxyStats {
        let requests = CACHE_OUTCOMES.into_iter().zip(&self.requests).flat_map(|(outcome, counters)| {
            STATUS_CLASSES.into_iter().zip(counters).map(move |(class, counter)| ([outcome, class], counter.sum()))
        });
        ProxyStats {
            group: self.group.clone(),
            key_api: self.settings.current().layer.as_deref().map(key_api_counts).unwrap_or_default(),
            requests: requests.collect(),
            durations: CACHE_OUTCOMES.into_iter().zip(self.durations.iter().map(Histogram::snapshot)).collect(),
            misses: MissReason::ALL.map(|(reason, label)| (label, self.misses[reason as usize].sum())).into(),
            upstream_requests: UPSTREAM_RESULTS.into_iter().zip(self.upstream.iter().map(Counter::sum)).collect(),
            open_requests: (OPEN_REQUESTS_MAX - self.open_requests.available_permits()) as u64,
            purges: PURGE_RESULTS.into_iter().zip(self.purges.iter().map(Counter::sum)).collect(),
            buffered_bytes: self.buffers.usage(),
        }
    }
}

impl CacheOutcome {
    /// Reads the layer's member of `Cache-Status`, which is the last.
    pub(super) fn of(response: &HeaderMap) -> Self {
        let status = response.get_all(header::CACHE_STATUS).iter().next_back().map(|status| status.as_bytes());
        match status.and_then(|status| status.strip_prefix(b"larder; ")).unwrap_or_default() {
            // Only a fresh hit ends with its ttl.
            [b'h', b'i', b't', .., b'0'..=b'9'] => Self::Hit,
            status if status.ends_with(b"detail=stale") => Self::Stale,
            status if status.starts_with(b"fwd=stale; fwd-status=304") => Self::Revalidated,
            status if status.starts_with(b"fwd=method") || status.starts_with(b"fwd=bypass") => Self::Bypass,
            b"" => Self::Bypass,
            b"detail=held-back" => Self::HeldBack,
            b"fwd=miss; detail=error" => Self::Error,
            _ => Self::Miss,
        }
    }

    pub(super) fn label(self) -> &'static str {
        CACHE_OUTCOMES[self as usize]
    }
}
