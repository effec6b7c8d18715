//! An in-process HTTP origin that records requests and can hold back its responses.

use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use percent_encoding::percent_decode_str;
use tokio::{net::TcpListener, sync::watch};

use super::{
    client::{GROUP, origin_value, within},
    server::serve,
};

/// The response delay for keys that start with `late`.
pub const LATE_KEY_DELAY: Duration = Duration::from_millis(1_200);

/// How long to wait for an expected request.
const REQUEST_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A fake HTTP origin that serves [`origin_value`] for each key. Some key prefixes are special:
///
/// - `missing` returns 404, and `broken` returns 500.
/// - `late` responds after [`LATE_KEY_DELAY`].
/// - `sized/N/` returns N bytes.
/// - `says/X/` adds `Cache-Control: X`, and `says/X/missing` does so to a 404.
#[derive(Clone)]
pub struct Origin {
    address: SocketAddr,
    state: Arc<OriginState>,
}

struct OriginState {
    /// The raw path of each request received.
    targets: watch::Sender<Vec<String>>,
    open: watch::Sender<bool>,
}

impl Origin {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(OriginState { targets: watch::Sender::default(), open: watch::Sender::new(true) });
        let shared = state.clone();
        tokio::spawn(serve(listener, move |request| respond(request.uri().to_string(), shared.clone())));
        Self { address, state }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the base URL, to which a percent-encoded key is appended.
    pub fn url(&self) -> String {
        format!("http://{}/", self.address)
    }

    /// Returns the configuration of a group that loads from this origin, with extra `settings`.
    pub fn group(&self, settings: &str) -> String {
        let url = self.url();
        format!("[groups.{GROUP}]\n{settings}\n[groups.{GROUP}.origin]\nkind = \"http\"\nurl = \"{url}{{key}}\"\n")
    }

    /// Blocks all responses until [`release`](Self::release) is called.
    pub fn hold(&self) {
        self.state.open.send_replace(false);
    }

    pub fn release(&self) {
        self.state.open.send_replace(true);
    }

    /// Waits until the origin has received `times` requests in total.
    pub async fn wait_for_requests(&self, times: usize) {
        let mut targets = self.state.targets.subscribe();
        let received = targets.wait_for(|targets| targets.len() >= times);
        within(REQUEST_WAIT_TIMEOUT, "a request to the origin", received).await.unwrap();
    }

    /// Returns the raw path of each request received.
    pub fn request_paths(&self) -> Vec<String> {
        self.state.targets.borrow().clone()
    }

    pub fn request_count(&self) -> usize {
        self.state.targets.borrow().len()
    }

    /// Returns the number of requests for each key that was requested.
    pub fn loads_by_key(&self) -> HashMap<String, usize> {
        let mut loads = HashMap::new();
        for target in &*self.state.targets.borrow() {
            *loads.entry(String::from_utf8_lossy(&parse_key(target)).into_owned()).or_default() += 1;
        }
        loads
    }

    /// Returns the number of requests for `key`.
    pub fn loads(&self, key: impl AsRef<[u8]>) -> usize {
        self.request_paths().iter().filter(|target| parse_key(target) == key.as_ref()).count()
    }
}

fn parse_key(target: &str) -> Vec<u8> {
    percent_decode_str(target.strip_prefix('/').unwrap()).collect()
}

async fn respond(target: String, state: Arc<OriginState>) -> Response<Full<Bytes>> {
    let key = parse_key(&target);
    state.targets.send_modify(|targets| targets.push(target));
    // The sender lives as long as the test.
    let _ = state.open.subscribe().wait_for(|open| *open).await;
    let mut response = Response::new(Full::from(origin_value(&key)));
    if key.starts_with(b"missing") {
        *response.status_mut() = StatusCode::NOT_FOUND;
    } else if key.starts_with(b"broken") {
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    } else if key.starts_with(b"late") {
        tokio::time::sleep(LATE_KEY_DELAY).await;
    } else if let Some(rest) = key.strip_prefix(b"sized/") {
        let len = str::from_utf8(rest).unwrap().split('/').next().unwrap().parse().unwrap();
        *response.body_mut() = Full::from(vec![b'x'; len]);
    } else if let Some(rest) = key.strip_prefix(b"says/") {
        let directive = str::from_utf8(rest).unwrap().split('/').next().unwrap();
        response.headers_mut().insert("cache-control", directive.parse().unwrap());
        if rest.ends_with(b"/missing") {
            *response.status_mut() = http::StatusCode::NOT_FOUND;
        }
    }
    response
}
