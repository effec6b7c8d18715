//! How the proxy tells a slow link from an owner that does not serve.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use larder::{
    Node,
    cluster::Static,
    core::stats::Protocol,
    internal::{ProxyOptions, proxy_layer},
    peer::grpc,
    setup::Member,
    untyped::Group,
};
use larder_harness::cluster::Cluster;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
    time::{Instant, sleep},
};

use super::layer_rules::{App, FRESH, SECOND};

fn proxies(nodes: [Node; 2]) -> [App; 2] {
    let runs = Arc::default();
    nodes.map(|node| App::on(node, &runs, |pages: &Group| proxy_layer(pages.core().clone(), &ProxyOptions::default())))
}

/// Passes on 500 bytes of responses every 10 ms, and counts them.
async fn relay_slowly(mut near: TcpStream, mut far: TcpStream, carried: Arc<AtomicUsize>) -> std::io::Result<()> {
    near.set_nodelay(true)?;
    let (mut near_reader, mut near_writer) = near.split();
    let (mut far_reader, mut far_writer) = far.split();
    let responses = async {
        let mut buffer = [0; 500];
        while let len @ 1.. = far_reader.read(&mut buffer).await? {
            carried.fetch_add(len, Relaxed);
            near_writer.write_all(&buffer[..len]).await?;
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    };
    tokio::try_join!(copy(&mut near_reader, &mut far_writer), responses).map(drop)
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn page_that_takes_a_second_to_arrive_is_a_hit_and_crosses_the_link_once() {
    const PAGE_LEN: usize = 50_000;
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let members = Static::new([Member::new("owner", relay.local_addr().unwrap().to_string())]).unwrap();
    let carried = Arc::new(AtomicUsize::new(0));
    let counter = carried.clone();
    tokio::spawn(async move {
        while let Ok((near, _)) = relay.accept().await {
            tokio::spawn(relay_slowly(near, TcpStream::connect(address).await.unwrap(), counter.clone()));
        }
    });
    let start = async |name: &str| Node::builder().name(name).membership(members.clone()).start().await.unwrap();
    let owner = start("owner").await;
    let service = owner.core().service(Protocol::Grpc);
    tokio::spawn(grpc::serve(listener, service, owner.core().identity().clone(), pending()));
    let [owner, other] = proxies([owner, start("other").await]);

    for request in ["GET /a", "GET /b\ncookie: a", "GET /c\nrange: bytes=1-9"] {
        let page = request.lines().next().unwrap();
        owner.send(&format!("{page}\n{FRESH}, public\nx-len: {PAGE_LEN}")).await;
        let reply = other.send(request).await;
        assert!(reply.cache_status().starts_with("hit"), "{request}: {}", reply.cache_status());
    }
    // Two pages have crossed the link, and half a page for the headers of the range.
    assert_eq!(carried.load(Relaxed) / PAGE_LEN, 2, "{carried:?}");
}

#[tokio::test(start_paused = true)]
async fn owner_that_answers_pings_but_no_gets_costs_half_a_second_at_most() {
    let cluster = Cluster::of(2).joining(1).start().await;
    let [_owner, other] = proxies([0, 1].map(|index| cluster.library_node(index)));
    sleep(SECOND).await;
    other.expect(&[("GET /a", 1), ("GET /a", 1)]).await;

    cluster.filter(0).hold_responses();
    let started = Instant::now();
    assert_eq!(other.send("GET /b").await.cache_status(), "fwd=miss; detail=error");
    assert!(started.elapsed() < SECOND / 2, "{:?}", started.elapsed());
}
