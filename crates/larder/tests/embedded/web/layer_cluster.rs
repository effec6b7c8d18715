//! The layer in two axum servers whose nodes form a cluster.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    routing::{MethodRouter, any, get},
};
use futures_util::{StreamExt, future::join_all, stream};
use larder::{
    CacheLayer, Node,
    cluster::Static,
    setup::{GroupConfig, Member},
};
use larder_testkit::log::LogCapture;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
    sync::{Barrier, Semaphore},
    time::timeout,
};

use crate::web::server::{PATIENCE, Server, two_nodes};

const CLIENTS: usize = 40;

/// Serves `handler` behind the layer on two nodes. Each request adds a permit to the semaphore before it reaches the
/// layer. The layer's time limits are longer than the clients', so that they cannot rescue a test.
async fn two_servers(handler: MethodRouter, arrivals: &Arc<Semaphore>) -> ([Server; 2], Vec<Node>) {
    let (mut servers, mut nodes) = (Vec::new(), Vec::new());
    for (node, pages) in two_nodes().await {
        let cache = CacheLayer::new(&pages).unwrap().default_ttl(Duration::from_secs(600));
        let arrivals = arrivals.clone();
        let count = axum::middleware::map_request(move |request: axum::extract::Request| {
            arrivals.add_permits(1);
            async { request }
        });
        let app = Router::new().route("/{page}", handler.clone());
        servers.push(Server::start(app.layer(cache.fill_time(PATIENCE * 2).timeout(PATIENCE * 2)).layer(count)).await);
        nodes.push(node);
    }
    ([servers[0], servers[1]], nodes)
}

#[tokio::test]
async fn concurrent_misses_on_two_nodes_run_the_handler_once() {
    let (arrivals, runs) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicUsize::new(0)));
    let arrived = arrivals.clone();
    let handler = get(async move || {
        let run = runs.fetch_add(1, Relaxed);
        drop(arrived.acquire_many(CLIENTS as u32).await);
        ([("vary", "accept")], run.to_string())
    });
    let (servers, _nodes) = two_servers(handler.post(async || ()), &arrivals).await;
    for (writer, run) in servers.into_iter().zip(["0", "1"]) {
        let replies = join_all((0..CLIENTS).map(|client| servers[client % 2].send("GET /a"))).await;
        assert!(replies.iter().all(|reply| reply.body == run), "{replies:?}");
        assert_eq!(replies.iter().filter(|reply| reply.header("cache-status").contains("hit")).count(), CLIENTS - 1);
        assert_eq!(writer.send("POST /a").await.status, 200);
        arrivals.forget_permits(CLIENTS + 1);
    }
}

#[tokio::test]
async fn stopping_node_reports_lost_values_but_not_lost_pages() {
    let log = LogCapture::start();
    let [(node, pages), (other, _)] = two_nodes().await;
    let _layer = CacheLayer::new(&pages).unwrap();
    for key in 0..CLIENTS {
        pages.put(key.to_string(), "page").await.unwrap();
    }
    node.shutdown().await;
    assert_eq!(log.count("values that have no origin"), 0);
    // This node has no layer, so the same entries are ordinary values there.
    other.shutdown().await;
    assert_eq!(log.count("values that have no origin"), 1);
}

#[tokio::test]
async fn private_responses_are_neither_shared_nor_computed_one_after_another() {
    let (arrivals, runs) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicUsize::new(0)));
    let (arrived, together) = (arrivals.clone(), Arc::new(Barrier::new(CLIENTS - 1)));
    let handler = any(async move || {
        let run = runs.fetch_add(1, Relaxed);
        // The first run lasts until all others wait for it. They can only finish if they all run at once.
        match run {
            0 => drop(arrived.acquire_many(CLIENTS as u32).await),
            _ => _ = together.wait().await,
        }
        ([("set-cookie", format!("session={run}"))], run.to_string())
    });
    let (servers, _nodes) = two_servers(handler, &arrivals).await;
    let replies = join_all((0..CLIENTS).map(|client| servers[client % 2].send("GET /a"))).await;
    let mut runs: Vec<usize> = replies.iter().map(|reply| reply.body.parse().unwrap()).collect();
    runs.sort_unstable();
    assert_eq!(runs, Vec::from_iter(0..CLIENTS));
}

#[tokio::test]
async fn endless_stream_reaches_each_client_at_once() {
    let events = || stream::iter([Ok::<_, !>("event\n")]).chain(stream::pending());
    let (servers, _nodes) =
        two_servers(get(async move || Body::from_stream(events())), &Arc::new(Semaphore::new(0))).await;
    let mut open = Vec::new();
    for server in servers {
        let mut lines = BufReader::new(server.begin("GET /a", "").await).lines();
        while timeout(PATIENCE, lines.next_line()).await.unwrap().unwrap().unwrap() != "event" {}
        open.push(lines);
    }
}

#[tokio::test]
async fn handler_answers_while_the_cache_is_down() {
    // The only member accepts connections and never answers.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let members = Static::new([Member::new("b", silent.local_addr().unwrap().to_string())]).unwrap();
    let node = Node::builder().name("a").membership(members).start().await.unwrap();
    let cache = CacheLayer::new(&node.plain_group("pages").open().unwrap()).unwrap().timeout(Duration::from_millis(20));
    let server = Server::start(Router::new().route("/a", any(async || "page")).layer(cache)).await;
    for (request, status) in [("GET /a", "larder; fwd=miss; detail=error"), ("PUT /a", "larder; fwd=method")] {
        let reply = server.send(request).await;
        assert_eq!((&*reply.body, reply.header("cache-status")), ("page", status));
    }
}

#[tokio::test]
async fn new_node_caches_variants_before_its_first_lease_has_passed() {
    // A put would fail at once, because the lease outlasts its timeout.
    let nodes = two_nodes().await;
    let config = GroupConfig { hot_lease: Duration::from_secs(60), ..GroupConfig::default() };
    let groups = nodes.each_ref().map(|(node, _)| node.plain_group("leased").config(config.clone()).open().unwrap());
    let cache = CacheLayer::new(&groups[0]).unwrap();
    let handler = get(async || ([("vary", "accept"), ("cache-control", "max-age=600")], "page"));
    let server = Server::start(Router::new().route("/a", handler).layer(cache)).await;
    server.send("GET /a").await;
    assert!(server.send("GET /a").await.header("cache-status").contains("hit"));
}
