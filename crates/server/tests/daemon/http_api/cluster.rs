//! Tests of the client API on two nodes, over real sockets.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use larder::{Node, cluster::Static, peer::http::HttpTransport, setup::Member, untyped::loader_fn};
use larder_core::stats::RequestResult;
use larder_server::http::{Api, ApiConfig, HttpLimits, serve};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinHandle,
};

use crate::http_api::client::RawResponse;

struct NodePair {
    nodes: Vec<Node>,
    addresses: Vec<SocketAddr>,
    _servers: Vec<JoinHandle<usize>>,
}

impl NodePair {
    async fn start() -> Self {
        let mut listeners = Vec::new();
        for _ in 0..2 {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let addresses: Vec<_> = listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
        let (mut nodes, mut servers) = (Vec::new(), Vec::new());
        for (listener, name) in listeners.into_iter().zip(["a", "b"]) {
            let member = |(name, address): (&str, &SocketAddr)| Member::new(name, address.to_string());
            let members = Static::new(["a", "b"].into_iter().zip(&addresses).map(member)).unwrap();
            let node = Node::builder().name(name).membership(members).transport(HttpTransport::new());
            let node = node.start().await.unwrap();
            node.plain_group("plain").open().unwrap();
            let origin = loader_fn(|key: larder::untyped::Key| async move {
                Ok::<_, std::io::Error>(Some(larder::untyped::Value::from(key.as_bytes().to_vec())))
            });
            node.group("users", origin).open().unwrap();
            let brief = loader_fn(|_| async { Ok::<_, std::io::Error>(Some("old")) });
            let (ttl, window) = (Duration::from_millis(1), Duration::from_secs(600));
            node.group("brief", brief).ttl(ttl).stale_while_revalidate(window).open().unwrap();
            let broken = loader_fn(|_| async { Err::<Option<larder::untyped::Value>, _>("the database is down") });
            node.group("broken", broken).open().unwrap();
            let (_, watched) = watch::channel(false);
            let api = Api::new(ApiConfig {
                node: node.core().clone(),
                locks: node.locks().clone(),
                max_ages: Default::default(),
                draining: watched,
            });
            servers.push(tokio::spawn(serve(listener, api.clients(), HttpLimits::default(), std::future::pending())));
            nodes.push(node);
        }
        Self { nodes, addresses, _servers: servers }
    }

    /// Returns a key of `group` that `node` owns.
    fn key_owned_by(&self, node: usize, group: &str) -> String {
        let name = self.nodes[node].core().name();
        let owned = |key: &String| self.nodes[0].core().place(group, key.as_bytes()).owner.as_ref() == Some(name);
        (0..).map(|number| format!("key-{number}")).find(owned).unwrap()
    }

    async fn send(&self, node: usize, request: &str) -> RawResponse {
        let mut stream = TcpStream::connect(self.addresses[node]).await.unwrap();
        let request = request.replacen(" HTTP/1.1\r\n", " HTTP/1.1\r\nHost: h\r\nConnection: close\r\n", 1);
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        RawResponse::parse(&mut bytes).expect("an answer")
    }
}

#[tokio::test]
async fn write_is_forwarded_to_its_owner_at_most_once() {
    let pair = Arc::new(NodePair::start().await);
    let key = pair.key_owned_by(1, "plain");
    let path = format!("/v1/groups/plain/keys/{key}");
    let headers = "Content-Type: text/x\r\nCache-Control: max-age=60\r\nContent-Length: 2\r\n";
    let put = pair.send(0, &format!("PUT {path} HTTP/1.1\r\n{headers}\r\nhi")).await;
    assert_eq!((put.status, put.header("etag").len()), (204, 26), "{}", put.head);
    for node in [0, 1] {
        let response = pair.send(node, &format!("GET {path} HTTP/1.1\r\n\r\n")).await;
        assert_eq!((response.status, response.text(), response.header("content-type")), (200, "hi", "text/x"));
        assert_eq!(response.header("etag"), put.header("etag"));
        assert!((1..=60_000).contains(&response.header("larder-ttl-ms").parse::<u64>().unwrap()));
        let owner = pair.send(node, &format!("GET /v1/cluster/owner/plain/{key} HTTP/1.1\r\n\r\n")).await.json();
        assert_eq!((&owner["owner"], &owner["stand_in"]), (&"b".into(), &"a".into()));
    }
    let misrouted = format!("PUT {path} HTTP/1.1\r\nLarder-Passed-On: 1\r\nContent-Length: 2\r\n\r\nno");
    let refused = pair.send(0, &misrouted).await;
    assert_eq!((refused.status, &*refused.problem()), (503, "owner-unreachable"));

    let stale = format!("DELETE {path} HTTP/1.1\r\nIf-Match: \"000000000000000000000000\"\r\n\r\n");
    assert_eq!(pair.send(0, &stale).await.problem(), "version-mismatch");
    assert_eq!(pair.send(0, &format!("DELETE {path} HTTP/1.1\r\n\r\n")).await.status, 204);
    assert_eq!(pair.send(1, &format!("GET {path} HTTP/1.1\r\n\r\n")).await.status, 404);
}

#[tokio::test]
async fn peer_requests_are_served_on_the_client_listener() {
    let pair = NodePair::start().await;
    let key = pair.key_owned_by(1, "users");
    let from_other = pair.send(0, &format!("GET /v1/groups/users/keys/{key} HTTP/1.1\r\n\r\n")).await;
    assert_eq!(from_other.text(), key);
    assert_eq!(from_other.header("cache-status"), "larder; fwd=uri-miss");
    let stats = pair.nodes[1].core().group("users").unwrap();
    assert_eq!(stats.stats().server_requests.of(larder_core::stats::Protocol::Http).sum(), 1);
    let again = pair.send(0, &format!("GET /v1/groups/users/keys/{key} HTTP/1.1\r\n\r\n")).await;
    assert_eq!(again.header("cache-status"), "larder-owner; hit, larder; fwd=uri-miss");

    let as_go = pair.send(1, &format!("GET /_groupcache/users/{key} HTTP/1.1\r\n\r\n")).await;
    assert_eq!((as_go.status, as_go.header("content-type")), (200, "application/x-protobuf"));
    assert!(as_go.body.ends_with(key.as_bytes()));
    let unknown = pair.send(1, "GET /_groupcache/nobody/k HTTP/1.1\r\n\r\n").await;
    assert_eq!((unknown.status, unknown.header("content-type")), (404, "text/plain; charset=utf-8"));
}

#[tokio::test]
async fn stale_value_from_a_peer_is_reported_and_counted_as_stale() {
    let pair = NodePair::start().await;
    let key = pair.key_owned_by(1, "brief");
    let group = pair.nodes[0].core().group("brief").unwrap();
    let request = format!("GET /v1/groups/brief/keys/{key} HTTP/1.1\r\n\r\n");
    // Each stale hit triggers a background refresh at the owner, after which the value is briefly fresh.
    let mut stale = None;
    for _ in 0..100 {
        let response = pair.send(0, &request).await;
        assert_eq!(response.text(), "old");
        if response.header("cache-status").ends_with("detail=stale") {
            stale = Some(response);
            break;
        }
        assert_eq!(group.stats().stale_hits.sum(), 0, "{}", response.head);
    }
    let stale = stale.expect("the value is stale after a millisecond");
    assert_eq!(stale.header("cache-status"), "larder; hit; detail=stale");
    assert_eq!((stale.header("larder-ttl-ms"), group.stats().stale_hits.sum()), ("0", 1));
    let gets = group.stats().gets();
    assert_eq!(gets, 1 + group.stats().misses.sum(), "each get counts once");
}

#[tokio::test]
async fn origin_error_is_not_counted_as_a_peer_failure() {
    let pair = NodePair::start().await;
    let key = pair.key_owned_by(1, "broken");
    let failed = pair.send(0, &format!("GET /v1/groups/broken/keys/{key} HTTP/1.1\r\n\r\n")).await;
    assert_eq!(failed.problem(), "origin-failed");
    let view = pair.nodes[0].core().view();
    let results = &view.peers().next().unwrap().stats().results;
    assert_eq!((results.of(RequestResult::Ok).sum(), results.of(RequestResult::Error).sum()), (1, 0));
}
