//! [`AccessLog`] logs the requests to the client listener and the proxy, or only the slow ones.
//!
//! A line never holds the request's query or its credentials, which include the tokens of clients and of locks.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use http::{HeaderValue, Method, Response, header};
use hyper::body::Body;
use larder_core::Excerpt;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use tokio::time::Instant;

use crate::config::ProxyConfig;

const OFF: u64 = u64::MAX;

/// What is percent-encoded in a path, which the log does not put in quotes.
const CONTROLS_AND_QUOTES: &AsciiSet = &CONTROLS.add(b'"').add(b'\'').add(b'\\');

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
    path: String,
    /// For the proxy, the site, and the addresses that a trusted load balancer reports.
    host: Option<String>,
    forwarded_for: Option<HeaderValue>,
    referrer: Option<String>,
    user_agent: Option<HeaderValue>,
    status: Option<u16>,
    body_len: Option<u64>,
    cache_status: Option<HeaderValue>,
}

impl AccessLine {
    pub(super) fn begin<B>(request: &http::Request<B>, client: Option<SocketAddr>, threshold: Duration) -> Self {
        Self {
            threshold,
            started: Instant::now(),
            client,
            method: request.method().clone(),
            path: request.uri().path().to_owned(),
            host: None,
            forwarded_for: None,
            referrer: None,
            user_agent: None,
            status: None,
            body_len: None,
            cache_status: None,
        }
    }

    pub(crate) fn of_proxy<B>(mut self, request: &http::Request<B>, is_trusted: bool, config: &ProxyConfig) -> Self {
        let text =
            |name| request.headers().get(name).map(|value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()));
        let host = request.uri().authority().map(|authority| authority.as_str().into()).or_else(|| text(header::HOST));
        self.host = host.map(|host| without_user(&host).to_owned());
        self.path = url_without_secrets(&self.path);
        self.referrer = text(header::REFERER).filter(|_| config.log_referrer).map(|url| url_without_secrets(&url));
        self.user_agent = request.headers().get(header::USER_AGENT).filter(|_| config.log_user_agent).cloned();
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

/// Prepares text for a field that the log puts in quotes. The log escapes quotes and backslashes itself.
fn printable(text: impl AsRef<[u8]>) -> String {
    Excerpt(percent_encode(text.as_ref(), CONTROLS)).to_string()
}

fn without_user(authority: &str) -> &str {
    authority.rsplit('@').next().unwrap_or_default()
}

/// Returns a URL or a path without its query, its user, and the parameters in which Java servers put a session's ID.
pub(crate) fn url_without_secrets(url: &str) -> String {
    let url = url.split(['?', '#']).next().unwrap_or_default();
    let mut plain = String::with_capacity(url.len());
    for segment in url.split('/') {
        let segment = if plain.ends_with("//") { without_user(segment) } else { segment };
        match [";", "%3B", "%3b"].into_iter().filter_map(|semicolon| segment.find(semicolon)).min() {
            Some(end) => plain.extend([&segment[..end], ";*/"]),
            None => plain.extend([segment, "/"]),
        }
    }
    plain.pop();
    plain
}

impl Drop for AccessLine {
    fn drop(&mut self) {
        let elapsed = self.started.elapsed();
        if elapsed >= self.threshold {
            tracing::info!(
                target: "larder::access",
                client = self.client.map(display),
                forwarded_for = self.forwarded_for.as_ref().map(printable),
                host = self.host.as_ref().map(printable),
                method = %Excerpt(&self.method),
                path = %Excerpt(percent_encode(self.path.as_bytes(), CONTROLS_AND_QUOTES)),
                status = self.status,
                bytes = self.body_len,
                duration_ms = elapsed.as_micros() as f64 / 1e3,
                cache = self.cache_status.as_ref().and_then(|value| value.to_str().ok()),
                referrer = self.referrer.as_ref().map(printable),
                user_agent = self.user_agent.as_ref().map(printable),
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
        let [quick, slow, mut abandoned] = ["/quick", "/slow\u{9b}", "/abandoned"].map(|path| {
            AccessLine::begin(&http::Request::get(path).body(()).unwrap(), None, Duration::from_millis(100))
        });
        tokio::time::advance(Duration::from_millis(99)).await;
        quick.finish(&Response::new(String::new()));
        tokio::time::advance(Duration::from_millis(1)).await;
        slow.finish(&Response::new(String::new()));
        abandoned.user_agent = Some(HeaderValue::from_static(r#"a "b" c's"#));
        drop(abandoned);
        let expected = r#" INFO larder::access: answered method=GET path=/slow%C2%9B status=200 bytes=0 duration_ms=100.0
 INFO larder::access: abandoned method=GET path=/abandoned duration_ms=100.0 user_agent="a \"b\" c's"
"#;
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), expected);
    }
}
