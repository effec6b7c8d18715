//! [`AccessLog`] logs the requests to the client listener and the proxy, or only the slow ones.
//!
//! A line never holds the request's query or its credentials, which include the tokens of clients and of locks.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use http::{HeaderValue, Method, Response, Uri};
use hyper::body::Body;
use larder_core::Excerpt;
use tokio::time::Instant;

const OFF: u64 = u64::MAX;

/// The setting that all connections share. While the log is off, a request costs it one atomic load.
pub(super) struct AccessLog {
    threshold_us: AtomicU64,
}

impl AccessLog {
    pub(super) fn off() -> Self {
        Self { threshold_us: OFF.into() }
    }

    pub(super) fn set_threshold(&self, threshold: Option<Duration>) {
        let micros = threshold.and_then(|threshold| threshold.as_micros().try_into().ok());
        self.threshold_us.store(micros.unwrap_or(OFF), Ordering::Relaxed);
    }

    /// Returns how long a request must take to be logged, or `None` if the log is off.
    pub(super) fn threshold(&self) -> Option<Duration> {
        let micros = self.threshold_us.load(Ordering::Relaxed);
        (micros != OFF).then(|| Duration::from_micros(micros))
    }
}

/// One request's line. It is written on drop, because the slowest requests are those whose clients give up.
pub(crate) struct AccessLine {
    threshold: Duration,
    started: Instant,
    client: Option<SocketAddr>,
    method: Method,
    uri: Uri,
    /// For the proxy, the site, and the addresses that a trusted load balancer reports.
    host: Option<HeaderValue>,
    forwarded_for: Option<HeaderValue>,
    status: Option<u16>,
    body_len: Option<u64>,
    cache_status: Option<HeaderValue>,
}

impl AccessLine {
    pub(super) fn begin<B>(request: &http::Request<B>, client: Option<SocketAddr>, threshold: Duration) -> Self {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        Self {
            threshold,
            started: Instant::now(),
            client,
            method,
            uri,
            host: None,
            forwarded_for: None,
            status: None,
            body_len: None,
            cache_status: None,
        }
    }

    pub(crate) fn of_proxy<B>(mut self, request: &http::Request<B>, is_trusted: bool) -> Self {
        let authority = request.uri().authority().and_then(|authority| authority.as_str().try_into().ok());
        self.host = authority.or_else(|| request.headers().get(http::header::HOST).cloned());
        // A balancer that adds a line leaves its client's own before that.
        self.forwarded_for =
            request.headers().get_all("x-forwarded-for").iter().next_back().filter(|_| is_trusted).cloned();
        self
    }

    pub(crate) fn finish(mut self, response: &Response<impl Body>) {
        self.status = Some(response.status().as_u16());
        self.body_len = response.body().size_hint().exact();
        self.cache_status = response.headers().get_all("cache-status").iter().next_back().cloned();
    }
}

impl Drop for AccessLine {
    fn drop(&mut self) {
        let elapsed = self.started.elapsed();
        if elapsed >= self.threshold {
            let text = |value: &HeaderValue| Excerpt(value.as_bytes().escape_ascii()).to_string();
            tracing::info!(
                target: "larder::access",
                client = self.client.map(display),
                forwarded_for = self.forwarded_for.as_ref().map(text),
                host = self.host.as_ref().map(text),
                method = %Excerpt(&self.method),
                path = %Excerpt(self.uri.path().as_bytes().escape_ascii()),
                status = self.status,
                bytes = self.body_len,
                duration_ms = elapsed.as_micros() as f64 / 1e3,
                cache = self.cache_status.as_ref().and_then(|value| value.to_str().ok()),
                "{}", if self.status.is_some() { "answered" } else { "abandoned" },
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_slow_requests_are_logged_even_if_their_clients_give_up() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let logs = tracing_subscriber::fmt().with_writer(Arc::new(file.reopen().unwrap())).with_ansi(false);
        let _default = tracing::subscriber::set_default(logs.without_time().finish());
        let [quick, slow, abandoned] = ["/quick", "/slow\u{9b}", "/abandoned"].map(|path| {
            AccessLine::begin(&http::Request::get(path).body(()).unwrap(), None, Duration::from_millis(100))
        });
        tokio::time::advance(Duration::from_millis(99)).await;
        quick.finish(&Response::new(String::new()));
        tokio::time::advance(Duration::from_millis(1)).await;
        slow.finish(&Response::new(String::new()));
        drop(abandoned);
        let expected = r" INFO larder::access: answered method=GET path=/slow\xc2\x9b status=200 bytes=0 duration_ms=100.0
 INFO larder::access: abandoned method=GET path=/abandoned duration_ms=100.0
";
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), expected);
    }
}
