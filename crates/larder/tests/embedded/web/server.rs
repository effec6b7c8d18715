//! Nodes and axum servers on loopback, and a client that sends its request exactly as written.

use std::{future::pending, net::SocketAddr, time::Duration};

use axum::Router;
use larder::{Node, cluster::Static, core::stats::Protocol, peer::grpc, setup::Member};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// How long a test waits for something that should happen at once.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// Starts two nodes that serve each other over gRPC, each with the plain group `pages`.
pub(crate) async fn two_nodes() -> [(Node, larder::untyped::Group); 2] {
    let (a, b) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let members = [("a", &a), ("b", &b)].map(|(name, at)| Member::new(name, at.local_addr().unwrap().to_string()));
    let members = Static::new(members).unwrap();
    let start = async |name: &str, listener| {
        let node = Node::builder().name(name).membership(members.clone()).start().await.unwrap();
        let pages = node.plain_group("pages").open().unwrap();
        let (service, identity) = (node.core().service(Protocol::Grpc), node.core().identity().clone());
        tokio::spawn(grpc::serve(listener, service, identity, pending()));
        (node, pages)
    };
    [start("a", a).await, start("b", b).await]
}

/// A running axum server.
#[derive(Clone, Copy)]
pub(crate) struct Server(SocketAddr);

impl Server {
    pub(crate) async fn start(app: Router) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async { axum::serve(listener, app).await });
        Self(address)
    }

    /// Sends `head`, which is a method, a path and any header lines, and returns the connection.
    pub(crate) async fn begin(self, head: &str, body: &str) -> TcpStream {
        let mut lines = head.lines();
        let mut request = format!("{} HTTP/1.1\r\n", lines.next().unwrap());
        let host = (!head.contains("\nhost: ")).then_some("host: shop.test");
        request.extend(lines.chain(host).map(|line| format!("{line}\r\n")));
        request += &format!("connection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let mut stream = TcpStream::connect(self.0).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    pub(crate) async fn send_body(self, head: &str, body: &str) -> Reply {
        let mut text = String::new();
        timeout(PATIENCE, self.begin(head, body).await.read_to_string(&mut text)).await.unwrap().unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        Reply { status: head[9..12].parse().unwrap(), head: head.to_owned(), body: body.to_owned() }
    }

    pub(crate) async fn send(self, head: &str) -> Reply {
        self.send_body(head, "").await
    }
}

/// A response as it arrived.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: String,
}

impl Reply {
    /// Returns a header's value, or "" if it is absent.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
    }
}
