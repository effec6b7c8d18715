//! Ten thousand callers on one link.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use larder_core::{
    peer::{PeerError, PeerGet, ReceivedGet, SendDecision},
    testing::peer::{EchoNode, GetHandler, found, get_request, get_with_send_hook},
};
use larder_peer::grpc::limits;
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use crate::node::{link, node};

const CALLERS: usize = 10_000;

/// The maximum delay between a timer's deadline and when it fires.
const TIMER_RESOLUTION: Duration = Duration::from_millis(2);

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn ten_thousand_callers_are_all_answered() {
    let (gate, received) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicUsize::new(0)));
    let (gate_handle, received_count) = (gate.clone(), received.clone());
    let service = GetHandler(move |question: ReceivedGet| {
        let (gate, received) = (gate.clone(), received.clone());
        async move {
            received.fetch_add(1, Ordering::Relaxed);
            drop(gate.acquire().await);
            Ok(found(question.key.to_bytes()))
        }
    });
    let (address, _node) = node(Arc::new(service)).await;
    let link = link(address);
    let send_get = |number| get_with_send_hook(&link, get_request(format!("key {number}")), SendDecision::Send);
    let answers: Vec<_> = (0..CALLERS).map(send_get).collect();
    while received_count.load(Ordering::Relaxed) < CALLERS / 2 {
        tokio::task::yield_now().await;
    }
    gate_handle.add_permits(CALLERS);
    for (number, answer) in answers.into_iter().enumerate() {
        assert_eq!(answer.await.unwrap(), found(format!("key {number}")));
    }
}

/// Each caller sends a new request as soon as it has a response. The callers served first must not crowd out the rest.
#[tokio::test]
async fn no_caller_starves_under_heavy_load() {
    const ROUNDS: usize = 6;
    let (address, _node) = node(Arc::new(EchoNode)).await;
    let link = link(address);
    let answered: Arc<[AtomicUsize]> = (0..CALLERS).map(|_| AtomicUsize::new(0)).collect();
    let callers = (0..CALLERS).map(|caller| {
        let (link, answered) = (link.clone(), answered.clone());
        async move {
            for round in 0..ROUNDS {
                let key = format!("key {caller} {round}");
                let deadline = Instant::now() + limits::DEADLINE_MAX;
                while let Err(error) = link.get(PeerGet { deadline, ..get_request(key.clone()) }).await {
                    // On a busy machine, the connection may time out.
                    assert!(matches!(error, PeerError::Unreachable { .. }), "{error:?}");
                    sleep(limits::BACK_OFF_MIN).await;
                }
                answered[caller].fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    let mut callers: JoinSet<()> = callers.collect();
    callers.join_next().await.unwrap().unwrap();
    // The progress of the slowest caller when the first one finishes.
    let last = answered.iter().map(|count| count.load(Ordering::Relaxed)).min().unwrap();
    println!("the first caller had {ROUNDS} answers when the last had {last}");
    assert!(last >= 1);
    callers.join_all().await;
}

/// Some responses arrive just before the deadline, and some never arrive.
#[tokio::test(start_paused = true)]
async fn no_caller_waits_past_its_deadline_under_heavy_load() {
    let start = Instant::now();
    let service = GetHandler(|question: ReceivedGet| async move {
        let number: u64 = str::from_utf8(question.key.as_bytes()).unwrap().parse().unwrap();
        match number % 3 {
            0 => sleep_until(question.deadline - Duration::from_millis(number % 50)).await,
            1 => std::future::pending().await,
            _ => {}
        }
        Ok(found(question.key.to_bytes()))
    });
    let (address, _node) = node(Arc::new(service)).await;
    let link = link(address);
    let outcomes = join_all((0..CALLERS).map(|number| {
        let link = &link;
        async move {
            let key = number.to_string();
            let deadline = start + Duration::from_millis(20 + number as u64 * 7 % 3_000);
            let outcome = link.get(PeerGet { deadline, ..get_request(key.clone()) }).await;
            let late = Instant::now().saturating_duration_since(deadline);
            assert!(late <= limits::SWEEP_EVERY_MIN + TIMER_RESOLUTION, "{key} completed {late:?} after its deadline");
            match &outcome {
                Ok(answer) => assert_eq!(*answer, found(key)),
                Err(error) => assert!(!matches!(error, PeerError::Remote(_)), "{error:?}"),
            }
            outcome.is_ok()
        }
    }))
    .await;
    let answered = outcomes.iter().filter(|answered| **answered).count();
    println!("{answered} of {CALLERS} were answered");
    assert!(answered > 0);
}
