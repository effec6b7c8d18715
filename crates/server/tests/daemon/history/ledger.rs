//! [`Ledger`]: a slow origin with fencing, which can be changed directly or written through Larder.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use fastrand::Rng;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use larder_sim::check::{Version, WriteId};
use larder_testkit::http::server::{serve, status};
use parking_lot::Mutex;
use tokio::{net::TcpListener, time::sleep};

/// The maximum random delay of a request, which lets changes race with loads.
const DELAY_MAX: Duration = Duration::from_millis(20);

/// Separates the ID from the padding in a value.
const ID_SEPARATOR: char = ' ';

/// The stored state of one key.
#[derive(Clone, Copy, Default)]
struct LedgerEntry {
    /// The current value, or `None` if the key is absent.
    id: Option<WriteId>,
    /// The version of the last write made through Larder.
    version: Version,
}

/// An HTTP origin that stores one write ID per key.
pub(crate) struct Ledger {
    address: SocketAddr,
    state: Arc<LedgerState>,
}

struct LedgerState {
    entries: Mutex<HashMap<String, LedgerEntry>>,
    last_id: AtomicU64,
    rng: Mutex<Rng>,
}

impl Ledger {
    pub(crate) async fn start(seed: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let rng = Mutex::new(Rng::with_seed(seed));
        let state = Arc::new(LedgerState { entries: Mutex::default(), last_id: AtomicU64::new(0), rng });
        let shared = state.clone();
        tokio::spawn(serve(listener, move |request| respond(request, shared.clone())));
        Self { address, state }
    }

    /// Returns the URL template for a group's configuration.
    pub(crate) fn url(&self) -> String {
        format!("http://{}/{{key}}", self.address)
    }

    /// Sets `key` to a new ID, higher than all previous ones, bypassing Larder.
    pub(crate) fn change(&self, key: &str) -> WriteId {
        let mut entries = self.state.entries.lock();
        let id = self.state.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        entries.entry(key.to_owned()).or_default().id = Some(id);
        id
    }
}

/// Handles a request with a random delay, either before or after applying it.
async fn respond(request: Request<Incoming>, state: Arc<LedgerState>) -> Response<Full<Bytes>> {
    let key = request.uri().path().trim_start_matches('/').to_owned();
    let (method, version) = (request.method().clone(), request.headers().get("larder-version").cloned());
    // A request with a truncated body is not applied.
    let Ok(body) = request.into_body().collect().await else { return status(StatusCode::BAD_REQUEST) };
    let (delay, delay_first) = {
        let mut rng = state.rng.lock();
        (DELAY_MAX.mul_f64(rng.f64()), rng.bool())
    };
    if delay_first {
        sleep(delay).await;
    }
    let response = match version {
        None => state.get(&key),
        Some(version) => {
            let version = Version::from_str_radix(version.to_str().unwrap(), 16).unwrap();
            let body = String::from_utf8(body.to_bytes().to_vec()).unwrap();
            let id = (method == Method::PUT).then(|| body.split(ID_SEPARATOR).next().unwrap().parse().unwrap());
            state.write(&key, id, version)
        }
    };
    if !delay_first {
        sleep(delay).await;
    }
    response
}

impl LedgerState {
    fn get(&self, key: &str) -> Response<Full<Bytes>> {
        match self.entries.lock().get(key).and_then(|entry| entry.id) {
            Some(id) => Response::new(Full::from(id.to_string())),
            None => status(StatusCode::NOT_FOUND),
        }
    }

    /// Applies a write only if its version is newer than the stored one.
    fn write(&self, key: &str, id: Option<WriteId>, version: Version) -> Response<Full<Bytes>> {
        let mut entries = self.entries.lock();
        let entry = entries.entry(key.to_owned()).or_default();
        if version <= entry.version {
            let mut response = status(StatusCode::CONFLICT);
            response.headers_mut().insert("larder-version", entry.version.to_string().parse().unwrap());
            return response;
        }
        *entry = LedgerEntry { id, version };
        status(StatusCode::NO_CONTENT)
    }
}
