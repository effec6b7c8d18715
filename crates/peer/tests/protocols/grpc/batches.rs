//! Tests of request batching and response dispatch.

use std::time::Duration;

use futures_util::future::join_all;
use larder_core::testing::peer::{found, get_request};
use larder_peer::grpc::{
    limits::{DISPATCH_BATCH_DIVISOR, DISPATCH_BATCH_MIN},
    proto::{Answer, Found, Request, answer::Outcome},
};

use crate::{
    node::link,
    raw::{Raw, RawNode},
};

/// Enough callers that the lane dispatches their responses in several batches.
const CALLERS: usize = DISPATCH_BATCH_DIVISOR * DISPATCH_BATCH_MIN;

fn respond(raw: &Raw, requests: &[Request]) {
    let answers = requests.iter().map(|request| {
        let value = Some(request.key.clone());
        Answer { id: request.id, outcome: Some(Outcome::Found(Found { value, ..Found::default() })) }
    });
    raw.respond(answers);
}

#[tokio::test]
async fn callers_send_new_requests_before_the_whole_frame_is_dispatched() {
    let mut peer = RawNode::start().await;
    let link = link(peer.address);
    let callers: Vec<_> = (0..CALLERS)
        .map(|number| {
            let link = link.clone();
            tokio::spawn(async move {
                for key in [format!("first {number}"), format!("second {number}")] {
                    assert_eq!(link.get(get_request(key.clone())).await.unwrap(), found(key));
                }
            })
        })
        .collect();
    let mut raw = peer.greet().await;
    let requests = raw.requests(CALLERS).await;
    let sent = link.batch_sizes().unwrap().snapshot();
    assert_eq!((sent.count, sent.sum), (1, CALLERS as u64), "queued requests should share one frame");
    respond(&raw, &requests);
    let next = raw.frame().await.requests;
    assert_eq!(next.len(), CALLERS / DISPATCH_BATCH_DIVISOR);
    respond(&raw, &next);
    let rest = raw.requests(CALLERS - next.len()).await;
    respond(&raw, &rest);
    join_all(callers).await.into_iter().for_each(|caller| caller.unwrap());
    assert_eq!(link.batch_sizes().unwrap().snapshot().sum, 2 * CALLERS as u64);
}

/// Only the multi-threaded runtime runs a woken task ahead of the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn callers_that_are_ready_together_share_the_frame_of_an_idle_lane() {
    const READY: usize = 16;
    let mut peer = RawNode::start().await;
    let link = link(peer.address);
    let _callers = tokio::spawn(async move {
        link.get(get_request("first")).await.unwrap();
        // Tokio lets only three tasks in a row jump the queue, and the response has used up some.
        tokio::task::yield_now().await;
        for link in vec![link; READY] {
            tokio::spawn(async move { link.get(get_request("next")).await });
        }
    });
    let mut raw = peer.greet().await;
    let first = raw.requests(1).await;
    respond(&raw, &first);
    // On a busy machine, a ping may come first.
    loop {
        let gets = raw.frame().await.requests.iter().filter(|request| request.key == "next").count();
        if gets > 0 {
            break assert_eq!(gets, READY);
        }
    }
}

#[tokio::test]
async fn requests_that_arrive_one_by_one_share_a_frame_while_the_worker_is_busy() {
    const ARRIVALS: usize = 8;
    let mut peer = RawNode::start().await;
    let link = link(peer.address);
    let ask = || {
        let link = link.clone();
        tokio::spawn(async move { link.get(get_request("key")).await });
    };
    // This request stays pending, because a lane with a single one does not wait.
    ask();
    let mut raw = peer.greet().await;
    raw.requests(1).await;
    tokio::time::pause();
    for _ in 0..ARRIVALS {
        ask();
        // To the lane, this looks like a task that has run for so long.
        tokio::time::advance(Duration::from_micros(50)).await;
    }
    tokio::time::resume();
    assert_eq!(raw.frame().await.requests.len(), ARRIVALS);
}
