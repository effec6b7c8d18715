//! [`Origin`]: an HTTP origin with a fixed delay and value size, which counts its loads.

use std::{
    fs,
    net::SocketAddr,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use http::{HeaderValue, Response, header::CONTENT_TYPE};
use larder_testkit::http::server::serve;
use tokio::{net::TcpListener, runtime::Runtime, time::sleep};

use crate::process::BenchResult;

pub(crate) struct Origin {
    pub(crate) address: SocketAddr,
    loads: Arc<AtomicUsize>,
}

impl Origin {
    /// Serves `/KEY` until the runtime ends.
    pub(crate) fn start(runtime: &Runtime, delay: Duration, pages: Pages) -> BenchResult<Self> {
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let origin = Self { address: listener.local_addr()?, loads: Arc::default() };
        let loads = Arc::clone(&origin.loads);
        runtime.spawn(serve(listener, move |request| {
            loads.fetch_add(1, Relaxed);
            let mut response = Response::new(pages.body(request.uri().path().trim_start_matches('/')));
            if pages.html.is_some() {
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html"));
            }
            async move {
                sleep(delay).await;
                response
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

/// The values of an origin. Each has the same length, and begins with its key.
#[derive(Clone)]
pub(crate) struct Pages {
    len: usize,
    html: Option<Arc<str>>,
}

impl Pages {
    pub(crate) fn of_dots(len: usize) -> Self {
        Self { len, html: None }
    }

    /// The pages are parts of the Rust book, which rustup installs.
    pub(crate) fn of_html(len: usize) -> BenchResult<Self> {
        let sysroot = String::from_utf8(Command::new("rustc").args(["--print", "sysroot"]).output()?.stdout)?;
        let path = format!("{}/share/doc/rust/html/book/print.html", sysroot.trim());
        let mut html = fs::read_to_string(&path)
            .map_err(|error| format!("{path}: {error}: run `rustup component add rust-docs`"))?;
        // A page can then be cut anywhere.
        html.retain(|letter| letter.is_ascii());
        Ok(Self { len, html: Some(html.into()) })
    }

    pub(crate) fn body(&self, key: &str) -> String {
        let rest = self.len.saturating_sub(key.len());
        let Some(html) = &self.html else { return key.to_owned() + &".".repeat(rest) };
        let start = fastrand::Rng::with_seed(key.parse().unwrap_or(0)).usize(..html.len() - rest);
        key.to_owned() + &html[start..start + rest]
    }
}
