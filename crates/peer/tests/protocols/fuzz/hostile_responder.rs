//! Fuzzes a real link with responses from a hostile peer.

use std::{collections::HashMap, ops::ControlFlow, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use larder_core::{
    PeerClient, Version,
    claim::{ControlCall, ControlMessage, SlotsClaim},
    peer::{PeerGet, PeerResponse, PeerWrite, WriteOp},
    placement::SlotSet,
    testing::peer::{get_request, write},
};
use larder_peer::grpc::proto::{self, Answer, Frame, Request, answer::Outcome, request::Op};
use larder_testkit::isolation::passed_in_own_process;
use prost::Message;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    fuzz::{
        corrupting_stream::CorruptingStream,
        run::{CaseResult, run},
        script::{Script, Step, value_of},
    },
    node::{WALL_MS, link},
    raw::{ExchangeEvent, Raw, RawNode, WIDE, hello},
};

const CASES: u64 = 600;

/// How long each request may take.
const TIMEOUT: Duration = Duration::from_millis(150);

/// How long after its deadline a request may complete, to allow for a busy machine.
const LATE_MAX: Duration = Duration::from_secs(5);

/// The time allowed for the link to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The requests that the link sends. After its hello, the script waits for all of them.
const REQUESTS: [&str; 10] =
    ["key 0", "key 1", "key 2", "key 3", "long 4", "long 5", "put", "delete", "claim", "reconcile"];

/// Script IDs below this value are placeholders that index the requests in arrival order.
const PLACEHOLDER_ID_MAX: u64 = 1_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_survives_a_hostile_responder() {
    if passed_in_own_process() {
        return;
    }
    run("answerer", CASES, run_case).await;
}

async fn run_case(script: Script) -> CaseResult {
    let (set_honest, is_honest) = watch::channel(false);
    let (flips, honest_flag) = (script.flips(), is_honest.clone());
    let flips = move || if *honest_flag.borrow() { Vec::new() } else { flips.clone() };
    let node = RawNode::around(WIDE, move |stream| CorruptingStream::new(stream, flips())).await;
    let link = link(node.address);
    let is_readable = script.is_readable();
    let _node = AbortOnDrop(tokio::spawn(run_peer(node, script.steps(), is_honest)));
    for outcome in join_all(REQUESTS.iter().map(|name| check_request(&link, name, is_readable))).await {
        outcome?;
    }
    set_honest.send_replace(true);
    let recovered = async {
        while !matches!(get(&link, "again").await, Ok(PeerResponse::Found { value: Some(_), .. })) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(RECOVERY_TIMEOUT, recovered).await.map_err(|_| "the link does not heal".to_owned())
}

struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn get(link: &Arc<dyn PeerClient>, key: &'static str) -> Result<PeerResponse, larder_core::peer::PeerError> {
    link.get(PeerGet { deadline: Instant::now() + TIMEOUT, ..get_request(key) }).await
}

fn claim() -> SlotsClaim {
    let (term, slots) = (Version::ZERO, SlotSet::default());
    SlotsClaim { term, last_active_term: term, redirected_by: None, is_polite: false, slots }
}

/// Sends a request and checks that it completes in time. For a well-formed script, also checks that the value belongs
/// to the key.
async fn check_request(link: &Arc<dyn PeerClient>, name: &'static str, is_readable: bool) -> CaseResult {
    let deadline = Instant::now() + TIMEOUT;
    match name {
        "put" | "delete" => {
            let put = WriteOp::Put { value: vec![7; 1_000].into(), ttl: None };
            let op = if name == "put" { put } else { WriteOp::Delete };
            let written = link.write(PeerWrite { deadline, ..write(name, op) });
            drop(timeout(TIMEOUT + LATE_MAX, written).await.map_err(|_| format!("{name} does not end"))?);
        }
        "claim" | "reconcile" => {
            let call = if name == "claim" {
                ControlCall::Claim(claim())
            } else {
                ControlCall::Reconcile { served_your_slots: false, is_starting: false }
            };
            let reply = link.control(ControlMessage::new("a".into(), 1, call), deadline);
            drop(timeout(TIMEOUT + LATE_MAX, reply).await.map_err(|_| format!("{name} does not end"))?);
        }
        key => {
            let answer = timeout(TIMEOUT + LATE_MAX, get(link, key)).await;
            let answer = answer.map_err(|_| format!("{key} does not end"))?;
            if let Ok(PeerResponse::Found { value: Some(value), .. }) = answer
                && is_readable
                && value[..] != value_of(key.as_bytes(), value.len())
            {
                return Err(format!("{key} returned the value of another key"));
            }
        }
    }
    Ok(())
}

/// Plays the script on the first two connections. Responds correctly on later ones, or once all requests have
/// completed.
async fn run_peer(mut node: RawNode, steps: Vec<Step>, mut is_honest: watch::Receiver<bool>) {
    for number in 0.. {
        let mut raw = node.accept().await;
        if *is_honest.borrow() || number >= 2 {
            tokio::spawn(async move { respond_correctly(&mut raw).await });
            continue;
        }
        tokio::select! {
            _ = play(&mut raw, &steps) => {}
            _ = is_honest.wait_for(|is_honest| *is_honest) => {}
        }
        raw.break_off();
    }
}

/// Waits for the requester's hello, sends the script and then stays silent.
async fn play(raw: &mut Raw, steps: &[Step]) -> ControlFlow<()> {
    next_frame(raw).await?;
    let mut requests: Vec<Request> = Vec::new();
    let mut sent: HashMap<u64, usize> = HashMap::new();
    for (number, step) in steps.iter().enumerate() {
        if number == 1 {
            while requests.len() < REQUESTS.len() {
                requests.extend(next_frame(raw).await?.requests);
            }
        }
        match step {
            Step::Frame(frame) => {
                raw.send(&resolve(frame.clone(), &requests, &mut sent).encode_to_vec());
            }
            step => raw.send_bytes(step.bytes()),
        }
    }
    loop {
        next_frame(raw).await?;
    }
}

async fn next_frame(raw: &mut Raw) -> ControlFlow<(), Frame> {
    match raw.receive().await {
        ExchangeEvent::Frame(frame) => ControlFlow::Continue(frame),
        ExchangeEvent::Ended(_) | ExchangeEvent::Broke => ControlFlow::Break(()),
    }
}

/// Replaces the placeholder IDs and values in a scripted frame with those of the real requests.
fn resolve(mut frame: Frame, requests: &[Request], sent: &mut HashMap<u64, usize>) -> Frame {
    let request_for =
        |id: u64| (id < PLACEHOLDER_ID_MAX && !requests.is_empty()).then(|| &requests[id as usize % requests.len()]);
    for answer in &mut frame.answers {
        let Some(request) = request_for(answer.id) else { continue };
        answer.id = request.id;
        if let Some(Outcome::Found(proto::Found { value: Some(value), .. })) = &mut answer.outcome {
            *value = value_of(&request.key, value.len());
        }
    }
    for chunk in &mut frame.chunks {
        let Some(request) = request_for(chunk.id) else { continue };
        chunk.id = request.id;
        let sent = sent.entry(chunk.id).or_default();
        let end = *sent + chunk.data.len();
        chunk.data = value_of(&request.key, end).slice(*sent..);
        *sent = end;
    }
    frame
}

/// Responds to every request as a correct node would.
async fn respond_correctly(raw: &mut Raw) -> ControlFlow<()> {
    next_frame(raw).await?;
    raw.send(&hello(WALL_MS).encode_to_vec());
    loop {
        let answers = next_frame(raw).await?.requests.into_iter().map(|request| {
            let outcome = match request.op {
                Some(Op::Get(_)) => {
                    let value: Bytes = value_of(&request.key, 24);
                    Outcome::Found(proto::Found { value: Some(value), ..proto::Found::default() })
                }
                Some(Op::Ping(ping)) => Outcome::Pong(ping),
                _ => Outcome::Written(proto::Written::default()),
            };
            Answer { id: request.id, outcome: Some(outcome) }
        });
        raw.respond(answers);
    }
}
