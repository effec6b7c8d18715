//! Tests of large values on slow connections, which are simulated in paused time.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{
    StreamExt,
    future::{BoxFuture, join_all},
    stream,
};
use larder_core::{
    Change, Error, Member, PeerClient, PeerService, Transport, Value, Version,
    behind::{Record, RecordKey, RecordsCall, RecordsOp, RecordsReply},
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::{EntryPage, LinkStatus, MoveOp, MoveReply, PageRequest, SourceId},
    peer::{PeerError, PeerGet, PeerResponse, PeerWrite, ReceivedGet, ServeResult, WriteOp},
    placement::SlotSet,
    testing::peer::{found, get_request, write},
    version::HybridTime,
};
use larder_peer::grpc::{
    PeerEndpoint,
    simulation::{self, ByteStream, REFUSAL, SimulatedConnection, SimulatedDialer},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use crate::node::{WALL_MS, standing, transport};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);
const SEGMENT_LEN: usize = 16 * KIB;

/// Serves its value for the keys `cached` and `loaded`, and pages of 200 KiB.
struct LargeValues(Value);

impl PeerService for LargeValues {
    fn serve_batch(self: Arc<Self>, requests: Vec<ReceivedGet>) -> Vec<ServeResult> {
        let answer = |request: ReceivedGet| match request.key.as_bytes() {
            b"cached" => ServeResult::Now(Ok(found(self.0.clone()))),
            b"loaded" => ServeResult::Later(Box::pin(ready(Ok(found(self.0.clone()))))),
            _ => ServeResult::Now(Ok(found("v"))),
        };
        requests.into_iter().map(answer).collect()
    }

    fn serve_get(&self, _: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        unreachable!("the link serves batches")
    }

    fn write(&self, _: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        Box::pin(ready(Ok(None)))
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        if let ControlCall::Records(_) = request.call {
            return Box::pin(ready(Ok(ControlReply::Records(RecordsReply::Done))));
        }
        let ControlCall::Move { .. } = request.call else { return Box::pin(ready(Ok(ControlReply::Confirmed))) };
        let page = EntryPage { removed: vec![get_request(vec![7; KIB]).key; 200], ..EntryPage::default() };
        Box::pin(ready(Ok(ControlReply::Move(MoveReply::Page(page, None)))))
    }
}

#[derive(Default)]
struct Faults {
    is_port_closed: AtomicBool,
    is_cut: AtomicBool,
}

fn throttled(mut sent: ByteStream, bytes_per_second: usize, faults: Arc<Faults>) -> ByteStream {
    let (deliver, mut arrived) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(bytes) = sent.next().await {
            for segment in bytes.chunks(SEGMENT_LEN) {
                sleep(SECOND.mul_f64(segment.len() as f64 / bytes_per_second as f64)).await;
                if !faults.is_cut.load(Relaxed) && deliver.send(bytes.slice_ref(segment)).is_err() {
                    return;
                }
            }
        }
    });
    stream::poll_fn(move |cx| arrived.poll_recv(cx)).boxed()
}

/// Returns a link whose connections each have this speed.
fn slow_link(bytes_per_second: usize, value_len: usize) -> (Arc<dyn PeerClient>, Arc<Faults>) {
    let endpoint =
        PeerEndpoint::new(Arc::new(LargeValues(vec![7; value_len].into())), standing("b", WALL_MS), Default::default());
    let faults = Arc::new(Faults::default());
    let switches = faults.clone();
    let connect = move |requests| {
        if faults.is_port_closed.load(Relaxed) {
            return stream::iter([REFUSAL.into()]).boxed();
        }
        let responses = simulation::serve(endpoint.clone(), throttled(requests, bytes_per_second, faults.clone()));
        throttled(responses, bytes_per_second, faults.clone())
    };
    simulation::ignore_transit();
    let dialer = SimulatedDialer::new(move |_, requests| SimulatedConnection {
        responses: connect(requests),
        is_reachable: true,
    });
    (transport().simulated(dialer).link(&Member::new("b", "b:1")).unwrap(), switches)
}

fn in_a_minute() -> Instant {
    Instant::now() + 60 * SECOND
}

async fn get(link: &Arc<dyn PeerClient>, key: &'static str) -> Result<(), PeerError> {
    link.get(PeerGet { value_len_max: 64 * MIB, deadline: in_a_minute(), ..get_request(key) }).await.map(drop)
}

async fn put(link: &Arc<dyn PeerClient>, len: usize) -> Result<(), PeerError> {
    let op = WriteOp::Put { value: vec![7; len].into(), ttl: None };
    link.write(PeerWrite { deadline: in_a_minute(), ..write("k", op) }).await.map(drop)
}

async fn control(link: &Arc<dyn PeerClient>, call: ControlCall) -> Result<(), PeerError> {
    link.control(ControlMessage::new("a".into(), 1, call), in_a_minute()).await.map(drop)
}

async fn fetch_page(link: &Arc<dyn PeerClient>) -> Result<(), PeerError> {
    let id = Version::new(HybridTime::from_bits(9), 8);
    let op = MoveOp::Fetch(SourceId::Release(id), PageRequest::Next { slots: SlotSet::default(), position: 0 });
    control(link, ControlCall::Move { group: "g".into(), op }).await
}

/// Checks that all `transfers` succeed, and that small requests take at most `limit` meanwhile.
async fn assert_overtaken(
    link: &Arc<dyn PeerClient>,
    transfers: impl Iterator<Item: Future<Output = Result<(), PeerError>>>,
    limit: Duration,
) {
    let small = async {
        for _ in 0..3 {
            sleep(SECOND / 4).await;
            timeout(limit, get(link, "small")).await.unwrap().unwrap();
            timeout(limit, control(link, ControlCall::DropHotCopies { view: 1 })).await.unwrap().unwrap();
        }
    };
    let (results, ()) = tokio::join!(join_all(transfers), small);
    results.into_iter().for_each(Result::unwrap);
}

#[tokio::test(start_paused = true)]
async fn peer_is_alive_while_bytes_move_in_either_direction() {
    // One chunk takes four seconds.
    let (link, _) = slow_link(64 * KIB, MIB);
    let probe = async || {
        sleep(SECOND).await;
        link.probe(Instant::now() + SECOND).await
    };
    tokio::try_join!(get(&link, "cached"), probe()).unwrap();
    tokio::try_join!(put(&link, MIB), probe()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn peer_that_falls_silent_during_a_transfer_is_given_up() {
    let (link, faults) = slow_link(MIB, 8 * MIB);
    let began = Instant::now();
    let cut = async {
        sleep(SECOND).await;
        faults.is_cut.store(true, Relaxed);
        link.probe(Instant::now() + SECOND).await.unwrap_err();
    };
    let (result, ()) = tokio::join!(get(&link, "cached"), cut);
    assert!(matches!(result, Err(PeerError::Unreachable { silent: true, .. })), "{result:?}");
    assert!(began.elapsed() < 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn small_requests_overtake_any_backlog_of_large_responses() {
    for (key, count, len) in [("cached", 100, 200 * KIB), ("cached", 10, 8 * MIB), ("loaded", 10, 8 * MIB)] {
        let (link, _) = slow_link(8 * MIB, len);
        assert_overtaken(&link, (0..count).map(|_| get(&link, key)), SECOND / 5).await;
    }
}

#[tokio::test(start_paused = true)]
async fn pages_of_copies_delay_no_other_request() {
    let (link, _) = slow_link(MIB, 0);
    assert_overtaken(&link, (0..10).map(|_| fetch_page(&link)), SECOND / 50).await;
}

#[tokio::test(start_paused = true)]
async fn large_control_messages_delay_no_vote_or_small_request() {
    let (link, _) = slow_link(8 * MIB, 0);
    let replicate = |_| {
        let id = RecordKey::new("g", get_request("k").key).at(Version::ZERO);
        let record = Record::new(id, Change::Put(vec![7; 16 * MIB].into()));
        let op = RecordsOp::Replicate { records: vec![record], marks: Vec::new(), horizon: Version::ZERO };
        control(&link, ControlCall::Records(RecordsCall { group: "g".into(), op }))
    };
    assert_overtaken(&link, (0..3).map(replicate), SECOND / 5).await;
}

#[tokio::test(start_paused = true)]
async fn pages_are_fetched_from_a_peer_that_has_closed_its_port() {
    let (link, faults) = slow_link(MIB, 0);
    get(&link, "small").await.unwrap();
    faults.is_port_closed.store(true, Relaxed);
    fetch_page(&link).await.unwrap();
    assert_eq!(*link.status().unwrap().borrow(), LinkStatus::Open);
}
