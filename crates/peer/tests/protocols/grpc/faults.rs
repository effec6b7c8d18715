//! Connections that break, stall or never finish the handshake.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use larder_core::{
    peer::{PeerError, ReceivedGet, SendDecision, WriteOp},
    testing::peer::{EchoNode, GetHandler, found, get_request, get_with_send_hook, write},
};
use larder_testkit::{
    poll::poll_every,
    proxy::{Mode, Proxy},
};
use tokio::{
    net::TcpListener,
    sync::Semaphore,
    time::{Instant, timeout},
};

use crate::node::{link, node};

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn broken_connections_never_mix_up_responses() {
    let (address, _node) = node(Arc::new(EchoNode)).await;
    let proxy = Proxy::before(address).await;
    let link = link(proxy.address);
    let (asked, answered) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let progress = Semaphore::new(0);
    let callers = join_all((0..64).map(|caller| {
        let (link, asked, answered, progress) = (&link, &asked, &answered, &progress);
        async move {
            for round in 0..50 {
                let key = format!("key {caller} {round}");
                asked.fetch_add(1, Ordering::Relaxed);
                match link.get(get_request(key.clone())).await {
                    Ok(answer) => {
                        assert_eq!(answer, found(key));
                        answered.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(PeerError::Unreachable { .. }) => {}
                    Err(other) => panic!("{other:?}"),
                }
                progress.add_permits(1);
            }
        }
    }));
    let cutter = async {
        for _ in 0..10 {
            progress.acquire_many(200).await.unwrap().forget();
            proxy.cut().await;
        }
    };
    timeout(Duration::from_secs(30), async { tokio::join!(callers, cutter) }).await.unwrap();
    assert_eq!(asked.into_inner(), 64 * 50);
    let answered = answered.into_inner();
    assert!(answered > 64 * 45, "{answered}: interrupted gets should be retried on the next connection");
    poll_every(Duration::from_millis(20), Duration::from_secs(2), "the link heals by itself", async || {
        link.get(get_request("k")).await.is_ok()
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn unresponsive_peer_is_detected_before_the_deadline() {
    let (address, _node) = node(Arc::new(EchoNode)).await;
    let proxy = Proxy::before(address).await;
    let link = link(proxy.address);
    link.get(get_request("k")).await.unwrap();
    proxy.set(Mode::Stall);
    let asked = Instant::now();
    let (get, put) = tokio::join!(link.get(get_request("k")), link.write(write("k", WriteOp::Delete)));
    assert!(matches!(get, Err(PeerError::Unreachable { .. })), "{get:?}");
    assert!(matches!(put, Err(PeerError::Unreachable { sent: true, .. })), "{put:?}");
    assert!(asked.elapsed() < Duration::from_secs(10), "the deadline is 20 s");
    proxy.set(Mode::Pass);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn slow_peer_is_not_treated_as_unresponsive() {
    let slow = GetHandler(|request: ReceivedGet| async move {
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        Ok(found(request.key.to_bytes()))
    });
    let (address, _node) = node(Arc::new(slow)).await;
    assert_eq!(link(address).get(get_request("k")).await.unwrap(), found("k"));
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn requests_count_as_unsent_if_the_handshake_never_completes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut open_streams = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            open_streams.push(stream);
        }
    });
    let link = link(address);
    let mut brief = get_request("k");
    brief.deadline = Instant::now() + Duration::from_millis(50);
    let mut put = write("k", WriteOp::Delete);
    put.deadline = brief.deadline;
    let (brief, long, put) = tokio::join!(link.get(brief), link.get(get_request("k")), link.write(put));
    assert!(matches!(brief, Err(PeerError::TimedOut)), "{brief:?}");
    assert!(matches!(long, Err(PeerError::Unreachable { sent: false, .. })), "{long:?}");
    assert!(matches!(put, Err(PeerError::Unreachable { sent: false, .. })), "{put:?}");
}

#[tokio::test]
async fn dropping_a_link_fails_its_pending_requests() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let link = link(listener.local_addr().unwrap());
    let answer = get_with_send_hook(&link, get_request("k"), SendDecision::Send);
    drop(link);
    assert!(matches!(answer.await, Err(PeerError::Unreachable { sent: false, .. })));
}
