//! The listener of a node that loses its quorum.

use std::sync::atomic::Ordering::Relaxed;

use tokio::{
    net::{TcpListener, TcpStream},
    time::{pause, resume, sleep, timeout},
};

use super::*;

/// Skips time. The clock runs otherwise, because a paused one would jump while a socket is awaited.
async fn skip_seconds(seconds: u64) {
    pause();
    sleep(Duration::from_secs(seconds)).await;
    resume();
}

async fn ask(client: &mut TcpStream, request: &str) -> String {
    client.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    timeout(Duration::from_secs(30), BufReader::new(client).read_line(&mut reply)).await.unwrap().unwrap();
    reply.trim_end().into()
}

#[tokio::test]
async fn node_turns_its_clients_away_while_it_lacks_a_quorum_but_not_for_a_short_lapse() {
    let cluster = Cluster::of(2).start().await;
    let node = &cluster.nodes[0];
    skip_seconds(10).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = RedisServer::new(node.clone(), RedisConfig::default());
    let shared = server.0.clone();
    tokio::spawn(async move { server.serve(listener, Security::default(), pending()).await });

    for _ in 0..2 {
        let mut idle = TcpStream::connect(address).await.unwrap();
        let mut in_transaction = TcpStream::connect(address).await.unwrap();
        assert_eq!(ask(&mut in_transaction, "MULTI\n").await, "+OK");

        cluster.block(1);
        skip_seconds(3).await;
        node.check_quorum().unwrap_err();
        cluster.reconnect(1);
        skip_seconds(10).await;
        assert_eq!(ask(&mut idle, "PING\n").await, "+PONG");

        cluster.block(1);
        skip_seconds(8).await;
        assert_eq!(shared.counters.connections.load(Relaxed), 0);
        assert_eq!(ask(&mut idle, "").await, "");
        let refusal = ask(&mut TcpStream::connect(address).await.unwrap(), "PING\n").await;
        assert!(refusal.starts_with("-ERR no-authority") && refusal.contains("min_members"), "{refusal}");

        cluster.reconnect(1);
        skip_seconds(10).await;
    }
}
