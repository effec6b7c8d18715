//! Clients that choose HTTP/2, where all requests share one connection.

use futures_util::{FutureExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::{body::Frame, client::conn::http2::handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use larder::http_api::UPLOAD_LEN_MAX;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::client::TlsStream;

use super::*;

async fn start_and_connect() -> (Authority, Daemon, TlsStream<TcpStream>) {
    let (authority, client) = authority_and_client();
    let node = client.start(&format!("[node]\n{FREE_PORTS}{}\n[groups.g]\n", security(&authority, "a", ""))).await;
    let mut config = ClientConfig::clone(client.0.as_ref().unwrap().config());
    config.alpn_protocols = vec![b"h2".to_vec()];
    let stream = TcpStream::connect(node.client_address).await.unwrap();
    let stream = TlsConnector::from(Arc::new(config)).connect(node.client_address.ip().into(), stream).await.unwrap();
    (authority, node, stream)
}

#[tokio::test]
async fn idle_client_does_not_hold_up_the_drain() {
    let (_authority, node, mut idle) = start_and_connect().await;
    // The preface and empty settings. The node's own settings show that it serves the connection.
    idle.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    idle.read_exact(&mut [0; 9]).await.unwrap();
    node.signal(rustix::process::Signal::TERM);
    assert_eq!(node.exit_code().await, Some(0));
    assert!(!node.stderr().contains("drain_timeout passed"), "{}", node.stderr());
}

#[tokio::test]
async fn uploads_that_wait_for_memory_do_not_block_a_small_one() {
    let (_authority, _node, stream) = start_and_connect().await;
    let (mut sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let put = |len: usize, timeout_ms: &str| {
        let headers = [("content-length", &*len.to_string()), ("larder-timeout-ms", timeout_ms)];
        as_token("all", request(Method::PUT, "https://larder/v1/groups/g/keys/k", &headers, vec![7; len]))
    };
    let mut unanswered = Vec::new();
    // The first half take the whole upload budget and send nothing. The others send as much as their windows allow.
    let stalled = UPLOAD_LEN_MAX / (8 << 20);
    for number in 0..2 * stalled {
        let never_sent = |_| StreamBody::new(stream::pending()).boxed();
        let upload = if number < stalled {
            put(8 << 20, "60000").map(never_sent)
        } else {
            put(1 << 20, "60000").map(BodyExt::boxed)
        };
        unanswered.push(Box::pin(sender.send_request(upload)));
        let small = sender.send_request(put(1_000, "10000").map(BodyExt::boxed)).await.unwrap();
        assert_eq!(small.status(), 204, "after upload {number}");
    }
    assert!(unanswered.iter_mut().all(|upload| upload.now_or_never().is_none()));
}

#[tokio::test]
async fn refused_peer_keeps_its_connection_until_it_has_sent_its_hello() {
    let node = Client::PLAIN.start(&format!("[node]\n{FREE_PORTS}{}", token("all", "may = ['read']"))).await;
    let stream = TcpStream::connect(node.peer_address.unwrap()).await.unwrap();
    let (mut sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let call = |path: &str| request(Method::POST, &format!("http://larder{path}"), &[], vec![0; 5]);
    let (send_hello, hello) = tokio::sync::oneshot::channel();
    let late_hello = StreamBody::new(hello.map(|hello| Ok(Frame::data(hello.unwrap()))).into_stream());
    let exchange = sender.send_request(call(larder::serving::PeerEndpoint::PATH).map(|_| late_hello.boxed()));
    wait_for_log(&node, "only nodes may send this request").await;
    // The second call would follow the node's notice that it closes the connection.
    for _ in 0..2 {
        sender.send_request(call("/grpc.health.v1.Health/Check").map(BodyExt::boxed)).await.unwrap();
    }
    send_hello.send(Bytes::from_static(&[0; 5])).unwrap();
    assert_eq!(exchange.await.unwrap().headers()["grpc-status"], "16");
}
