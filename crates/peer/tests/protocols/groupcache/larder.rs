//! In-process Larder nodes, and the origin that all nodes share.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Response, StatusCode};
use http_body_util::Full;
use larder_core::{
    Clock, Error, LoadError, LoadRequest, Loaded, Loader, Moment, Node, NodeConfig, Value,
    group::{Group, GroupConfig},
    stats::Protocol,
    testing::node::{members, node_config},
    view::Ring,
};
use larder_peer::http::{HttpTransport, groupcache, headers, path};
use larder_testkit::{http::server::serve, loopback::own_address, servers::go::fetch};
use parking_lot::Mutex;
use tokio::{net::TcpListener, task::JoinHandle, time::Instant};

/// The group name used by both Larder and Go nodes.
pub(crate) const GROUP: &str = "g";

/// Returns the origin's value for a key. Keys that start with `missing` or `broken` have none.
pub(crate) fn value(key: &str) -> Bytes {
    format!("value of {key}").into()
}

/// An HTTP origin that counts the loads of each key.
pub(crate) struct Origin {
    /// The base URL, to which the escaped key is appended.
    pub(crate) url: String,
    loads: Arc<Mutex<HashMap<String, usize>>>,
}

impl Origin {
    pub(crate) async fn start() -> Self {
        let loads: Arc<Mutex<HashMap<String, usize>>> = Arc::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let counted = loads.clone();
        tokio::spawn(serve(listener, move |request| {
            let key = path::decode(&request.uri().path()[1..]).unwrap();
            let key = String::from_utf8(key).unwrap();
            *counted.lock().entry(key.clone()).or_default() += 1;
            let mut response = Response::new(Full::new(value(&key)));
            if key.starts_with("missing") {
                *response.status_mut() = StatusCode::NOT_FOUND;
            } else if key.starts_with("broken") {
                *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            }
            std::future::ready(response)
        }));
        Self { url, loads }
    }

    /// Returns the number of times the key was loaded.
    pub(crate) fn loads(&self, key: &str) -> usize {
        self.loads.lock().get(key).copied().unwrap_or_default()
    }
}

/// Reads from an [`Origin`].
struct OriginLoader(String);

impl Loader for OriginLoader {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let mut url = self.0.clone();
            path::encode_into(&mut url, request.key.as_bytes());
            match fetch(&url).await {
                (StatusCode::OK, value) => Ok(Loaded::value(value)),
                (StatusCode::NOT_FOUND, _) => Ok(Loaded::nothing()),
                (status, _) => Err(format!("the origin answered {status}").into()),
            }
        })
    }
}

/// A node that uses the HTTP transport and the golang/groupcache ring. Stops on drop.
pub(crate) struct LarderNode {
    pub(crate) url: String,
    node: Node,
    group: Group,
    server: JoinHandle<()>,
}

impl LarderNode {
    /// Binds a listener, so that the node's URL is known before the member list is built.
    pub(crate) async fn bind() -> (String, TcpListener) {
        let listener = TcpListener::bind(own_address()).await.unwrap();
        (format!("http://{}", listener.local_addr().unwrap()), listener)
    }

    pub(crate) fn start(url: &str, listener: TcpListener, origin: &str, urls: &[&str]) -> Self {
        static INCARNATION: AtomicU32 = AtomicU32::new(1);
        let clock = Arc::new(TestClock(Instant::now()));
        let config = NodeConfig {
            ring: Ring::Groupcache,
            incarnation: INCARNATION.fetch_add(1, Ordering::Relaxed),
            seed: 7,
            clock: clock.clone(),
            ..node_config(url, HttpTransport::new())
        };
        let node = Node::new(config, members(urls)).unwrap();
        let loader = Arc::new(OriginLoader(origin.to_owned()));
        let group = node.open_group(GROUP, GroupConfig::default(), Some(loader)).unwrap();
        let service = node.service(Protocol::Http);
        let server = tokio::spawn(serve(listener, move |request| {
            let (service, clock) = (service.clone(), clock.clone());
            async move { groupcache::serve(&*service, &*clock, request.uri().path(), request.headers()).await }
        }));
        Self { url: url.to_owned(), node, group, server }
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Option<Value>, Error> {
        Ok(self.group.get(key, headers::TIMEOUT_DEFAULT).await?.value)
    }

    pub(crate) fn owner(&self, key: &str) -> String {
        self.node.place(GROUP, key.as_bytes()).owner.unwrap().to_string()
    }
}

impl Drop for LarderNode {
    fn drop(&mut self) {
        self.server.abort();
    }
}

struct TestClock(Instant);

impl Clock for TestClock {
    fn now(&self) -> Moment {
        Moment::default() + self.0.elapsed()
    }

    fn wall_ms(&self) -> u64 {
        let since_2025 = Duration::from_secs(1_735_689_600) + self.0.elapsed();
        u64::try_from(since_2025.as_millis()).unwrap()
    }
}
