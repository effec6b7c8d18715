//! Tests the wire form of edits and scans.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use larder_core::{
    Key, PeerClient,
    claim::{ControlCall, ControlMessage, ControlReply, EditCall, ScanReply, ScanRequest},
    peer::PeerError,
    testing::slots::ControlCallHandler,
};
use larder_peer::grpc::limits;
use tokio::{sync::Barrier, time::Instant};

use crate::node::{link, node};

const TIMEOUT: Duration = Duration::from_secs(50);

fn edit(steps: Bytes, deadline: Instant) -> EditCall {
    EditCall { group: "g".into(), key: Key::new(&b"k\xff"[..]).unwrap(), editor: "e".into(), steps, deadline }
}

async fn send(link: &dyn PeerClient, call: ControlCall, deadline: Instant) -> Result<ControlReply, PeerError> {
    link.control(ControlMessage::new("a".into(), 1, call), deadline).await
}

#[tokio::test]
async fn edit_arrives_with_its_deadline() {
    let echo = |request: ControlMessage| {
        let ControlCall::Edit(call) = request.call else { panic!("{request:?}") };
        assert_eq!(call, edit(call.steps.clone(), call.deadline));
        assert!((Instant::now()..Instant::now() + TIMEOUT).contains(&call.deadline));
        ready(Ok(ControlReply::Edit(call.steps)))
    };
    let (link, deadline) = (link(node(Arc::new(ControlCallHandler(echo))).await.0), Instant::now() + TIMEOUT);
    let send = |steps| send(&*link, ControlCall::Edit(edit(steps, deadline)), deadline);
    for steps in [Bytes::new(), Bytes::from_static(b"\0\xff"), vec![7; limits::SLOTS_LEN_MAX].into()] {
        assert_eq!(send(steps.clone()).await.unwrap(), ControlReply::Edit(steps));
    }
}

#[tokio::test]
async fn results_of_edits_are_delivered_even_beyond_the_response_budget() {
    let results = Bytes::from(vec![0; 1 << 20]);
    let count = limits::READY_LEN_MAX / results.len() + 1;
    let barrier = Arc::new(Barrier::new(count));
    let finish_together = move |_| {
        let (barrier, results) = (barrier.clone(), results.clone());
        async move {
            barrier.wait().await;
            Ok(ControlReply::Edit(results))
        }
    };
    let (link, deadline) =
        (link(node(Arc::new(ControlCallHandler(finish_together))).await.0), Instant::now() + TIMEOUT);
    for reply in
        join_all((0..count).map(|_| send(&*link, ControlCall::Edit(edit(Bytes::new(), deadline)), deadline))).await
    {
        reply.unwrap();
    }
}

#[tokio::test]
async fn scan_and_its_pages_arrive_unchanged() {
    let call = || {
        ControlCall::Scan(ScanRequest { group: "g".into(), view: u64::MAX, position: 7, prefix: "p:".into(), count: 9 })
    };
    let keys = ["a", "b"].map(|key| Key::new(key).unwrap()).into();
    for page in [ScanReply::default(), ScanReply { keys, matched: 2, examined: 5, next: Some(0) }] {
        let expected = ControlReply::Scan(page.clone());
        let reply = move |request: ControlMessage| {
            assert_eq!(request.call, call());
            ready(Ok(ControlReply::Scan(page.clone())))
        };
        let link = link(node(Arc::new(ControlCallHandler(reply))).await.0);
        assert_eq!(send(&*link, call(), Instant::now() + TIMEOUT).await.unwrap(), expected);
    }
}
