//! Fuzzes a real server with frames from a hostile requester.

use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use larder_core::{
    Error, PeerClient, PeerService, Version,
    claim::{ControlMessage, ControlReply},
    peer::{PeerResponse, PeerWrite, ReceivedGet, ServeResult},
    testing::peer::{found, get_request},
};
use larder_peer::grpc::proto::{Frame, Ping, Request, answer::Outcome, request::Op};
use larder_testkit::isolation::passed_in_own_process;
use tokio::time::timeout;

use crate::{
    fuzz::{
        corrupting_stream::CorruptingStream,
        run::{CaseResult, run},
        script::{Script, Step, value_of},
    },
    node::{link, node},
    raw::{ExchangeEvent, Raw, connect},
};

const CASES: u64 = 1_000;

/// The time allowed for any response from the node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The shorter wait for scripts with broken framing, where the node may rightly be waiting for more bytes.
const UNFRAMED_TIMEOUT: Duration = Duration::from_millis(100);

/// The id of the ping that ends each script.
const PING: u64 = 0x7069_6e67_7069_6e67;

/// A service that has a value for every key and accepts every write. Gets of keys that start with `late` never
/// complete.
struct FakeService;

fn response_for(key: &[u8]) -> PeerResponse {
    found(value_of(key, if key.starts_with(b"long") { 300_000 } else { 40 }))
}

impl PeerService for FakeService {
    fn serve_batch(self: Arc<Self>, requests: Vec<ReceivedGet>) -> Vec<ServeResult> {
        let reply = |request: ReceivedGet| match request.key.as_bytes() {
            key if key.starts_with(b"slow") || key.starts_with(b"late") => {
                let this = self.clone();
                ServeResult::Later(Box::pin(async move { this.serve_get(request).await }))
            }
            key => ServeResult::Now(Ok(response_for(key))),
        };
        requests.into_iter().map(reply).collect()
    }

    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        Box::pin(async move {
            if request.key.as_bytes().starts_with(b"late") {
                std::future::pending::<()>().await;
            }
            tokio::task::yield_now().await;
            Ok(response_for(request.key.as_bytes()))
        })
    }

    fn control(&self, _: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        Box::pin(async {
            tokio::task::yield_now().await;
            Ok(ControlReply::Confirmed)
        })
    }

    fn write(&self, _: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(async {
            tokio::task::yield_now().await;
            Ok(None)
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_survives_a_hostile_requester() {
    if passed_in_own_process() {
        return;
    }
    let (address, _node) = node(Arc::new(FakeService)).await;
    let healthy_link = link(address);
    run("asker", CASES, move |script| {
        let healthy_link = healthy_link.clone();
        async move {
            play(address, &script).await?;
            check_still_serving(&healthy_link).await
        }
    })
    .await;
}

async fn check_still_serving(healthy_link: &Arc<dyn PeerClient>) -> CaseResult {
    match timeout(RESPONSE_TIMEOUT, healthy_link.get(get_request("key"))).await {
        Ok(Ok(response)) if response == response_for(b"key") => Ok(()),
        other => Err(format!("a healthy link received {other:?}")),
    }
}

async fn play(address: SocketAddr, script: &Script) -> CaseResult {
    let (steps, is_framed) = (script.steps(), script.is_framed());
    let ping = Request { id: PING, op: Some(Op::Ping(Ping {})), ..Request::default() };
    let ping = Step::Frame(Frame { requests: vec![ping], ..Frame::default() });
    let bytes: Vec<Bytes> = steps.iter().chain([&ping]).map(Step::bytes).collect();
    let stream = CorruptingStream::new(connect(address).await, script.flips());
    let wait_max = if is_framed { RESPONSE_TIMEOUT } else { UNFRAMED_TIMEOUT };
    let mut raw = match timeout(wait_max, Raw::play(stream, bytes, !is_framed)).await {
        Ok(Ok(raw)) => raw,
        Ok(Err(reason)) if reason.is_empty() => return Err("the exchange was rejected without a reason".to_owned()),
        Err(_) if is_framed => return Err("the exchange was neither accepted nor rejected".to_owned()),
        Ok(Err(_)) | Err(_) => return Ok(()),
    };
    let mut checker = script.is_readable().then(|| ResponseChecker::new(&steps));
    let is_decodable = steps.iter().all(|step| step.frame().is_some());
    loop {
        match timeout(wait_max, raw.receive()).await {
            _ if !is_framed => return Ok(()),
            Err(_) => return Err("a ping is not answered".to_owned()),
            Ok(ExchangeEvent::Broke) => return Err("the connection breaks without a reason".to_owned()),
            Ok(ExchangeEvent::Ended(reason)) if reason.is_empty() => {
                return Err("the exchange ended without a reason".to_owned());
            }
            Ok(ExchangeEvent::Ended(_)) => return Ok(()),
            Ok(ExchangeEvent::Frame(mut frame)) => {
                let len = frame.answers.len();
                frame.answers.retain(|answer| answer.id != PING);
                let is_alive = frame.answers.len() < len;
                if is_alive && !is_decodable {
                    return Err("the exchange continued after a malformed frame".to_owned());
                }
                if let Some(checker) = &mut checker {
                    checker.check_frame(&frame)?;
                }
                if is_alive {
                    return Ok(());
                }
            }
        }
    }
}

/// Checks the node's responses against the requests in a script.
struct ResponseChecker {
    /// For each ID, the requested keys and the number of responses still allowed. A script may use an ID more than
    /// once.
    expected: HashMap<u64, (Vec<Bytes>, usize)>,
    /// For each ID, the number of chunk bytes announced and received.
    chunked: HashMap<u64, (usize, usize)>,
}

impl ResponseChecker {
    fn new(steps: &[Step]) -> Self {
        let mut expected: HashMap<u64, (Vec<Bytes>, usize)> = HashMap::new();
        for request in steps.iter().filter_map(Step::frame).flat_map(|frame| frame.requests) {
            let (keys, answers) = expected.entry(request.id).or_default();
            keys.push(request.key);
            *answers += 1;
        }
        Self { expected, chunked: HashMap::new() }
    }

    fn check_frame(&mut self, frame: &Frame) -> CaseResult {
        for answer in &frame.answers {
            let expected = self.expected.get_mut(&answer.id).filter(|(_, answers)| *answers > 0);
            let (keys, answers) = expected.ok_or_else(|| format!("unexpected response with id {}", answer.id))?;
            *answers -= 1;
            match &answer.outcome {
                Some(Outcome::Found(found)) => {
                    let value = found.value.clone().unwrap_or_default();
                    if !keys.iter().any(|key| value == value_of(key, value.len())) {
                        return Err("a response has the value of another key".to_owned());
                    }
                    self.chunked.entry(answer.id).or_default().0 += found.chunked_len as usize;
                }
                Some(_) => {}
                None => return Err("a response has no outcome".to_owned()),
            }
        }
        for chunk in &frame.chunks {
            let (announced, received) = self.chunked.get_mut(&chunk.id).ok_or("a chunk arrived without a response")?;
            *received += chunk.data.len();
            if received > announced {
                return Err("the chunks exceed the announced size".to_owned());
            }
        }
        Ok(())
    }
}
