//! [`Origin`]: an HTTP origin with a fixed delay and value size, which counts its loads.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use http::Response;
use larder_testkit::http::server::serve;
use tokio::{net::TcpListener, runtime::Runtime, time::sleep};

use crate::process::BenchResult;

pub(crate) struct Origin {
    pub(crate) address: SocketAddr,
    loads: Arc<AtomicUsize>,
}

impl Origin {
    /// Serves `/KEY` until the runtime ends.
    pub(crate) fn start(runtime: &Runtime, delay: Duration, value_len: usize) -> BenchResult<Self> {
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let origin = Self { address: listener.local_addr()?, loads: Arc::default() };
        let loads = Arc::clone(&origin.loads);
        runtime.spawn(serve(listener, move |request| {
            loads.fetch_add(1, Relaxed);
            let body = value(request.uri().path().trim_start_matches('/'), value_len);
            async move {
                sleep(delay).await;
                Response::new(body)
            }
        }));
        Ok(origin)
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/", self.address)
    }

    pub(crate) fn loads(&self) -> usize {
        self.loads.load(Relaxed)
    }
}

/// The path of a key at the origin, and at a proxy in front of it.
pub(crate) fn page_path(key: &str) -> String {
    format!("/{key}")
}

/// The value of a key: the key, padded to `len` bytes.
pub(crate) fn value(key: &str, len: usize) -> String {
    key.to_owned() + &".".repeat(len.saturating_sub(key.len()))
}
