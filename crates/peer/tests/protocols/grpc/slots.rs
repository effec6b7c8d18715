//! Tests slot messages from peers that violate the protocol, run a newer version, or have a different view.

use std::{future::ready, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use larder_core::{
    Error, Member, Members, Membership, PeerService, Version,
    claim::{ClaimResponse, ControlCall, ControlMessage, ControlReply, ReleasedState, SlotsClaim},
    internal::{PAGE_ENTRIES_MAX, SMALL_VALUE_LEN_MAX},
    lock::{CarriedLocks, LockCall, LockName, LockReply, LockToken},
    peer::PeerError,
    placement::{Slot, SlotSet},
    testing::{
        node::node_config,
        peer::{deadline, found, get_request},
        slots::ControlCallHandler,
    },
};
use larder_peer::grpc::{
    GrpcTransport, limits,
    proto::{self, Answer, Frame, Request, answer::Outcome, claim_response::Decision, request::Op},
    serve,
};
use prost::Message;
use tokio::{net::TcpListener, sync::watch, time::timeout};

use crate::{
    node::{link, node},
    raw::{Raw, RawNode, frame, update_copy},
};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a service that confirms every control message.
fn confirming_service() -> Arc<dyn PeerService> {
    Arc::new(ControlCallHandler(|_: ControlMessage| ready(Ok(ControlReply::Confirmed))))
}

fn slots() -> Bytes {
    Slot::all().take(3).collect::<SlotSet>().to_bytes().into()
}

fn term() -> Option<proto::Version> {
    Some(proto::Version { reading: 7, incarnation: 1 })
}

fn claim() -> proto::Claim {
    proto::Claim { term: term(), slots: slots(), ..proto::Claim::default() }
}

fn entry() -> proto::Entry {
    proto::Entry { key: "k".into(), value: Some("v".into()), version: term(), ..proto::Entry::default() }
}

fn page(entries: Vec<proto::Entry>) -> Op {
    update_copy(proto::Entries { entries }.encode_to_vec().into())
}

fn request(id: u64, op: Op) -> Request {
    Request { id, left_ms: 10_000, op: Some(op), ..Request::default() }
}

fn get(id: u64) -> Request {
    let get = proto::Get { value_len_max: 1 << 20, ..proto::Get::default() };
    Request { key: "k".into(), ..request(id, Op::Get(get)) }
}

/// Receives `count` responses and returns them sorted by request ID.
async fn receive_responses(raw: &mut Raw, count: usize) -> Vec<Outcome> {
    let mut answers = Vec::new();
    while answers.len() < count {
        answers.extend(timeout(TEST_TIMEOUT, raw.frame()).await.unwrap().answers);
    }
    answers.sort_by_key(|answer| answer.id);
    answers.into_iter().map(|answer| answer.outcome.unwrap()).collect()
}

#[tokio::test]
async fn only_malformed_control_messages_are_rejected() {
    let mut raw = Raw::hello(node(confirming_service()).await.0).await;
    let short = || slots().slice(1..);
    let long = || vec![0; 2_049].into();
    let waiver = Some(proto::ClaimWaiver::default());
    let confirm = |slots| Op::Confirm(proto::Confirm { term: term(), slots });
    let key = |len: usize| proto::Entry { key: vec![b'k'; len].into(), ..entry() };
    let value = |len: usize| proto::Entry { value: Some(vec![0; len].into()), ..entry() };
    let back = || proto::GiveBack { address: "a:1".into(), last_active_term: term(), slots: slots() };
    let refused = [
        Op::Claim(proto::Claim { slots: short(), ..claim() }),
        Op::Claim(proto::Claim { slots: long(), ..claim() }),
        Op::Claim(proto::Claim { slots: Bytes::new(), ..claim() }),
        Op::Claim(proto::Claim { term: None, ..claim() }),
        Op::Claim(proto::Claim { redirected_by: "c".into(), ..claim() }),
        Op::Claim(proto::Claim { waiver, ..claim() }),
        confirm(short()),
        Op::Confirm(proto::Confirm { term: None, slots: slots() }),
        Op::GiveBack(proto::GiveBack { address: String::new(), ..back() }),
        Op::GiveBack(proto::GiveBack { last_active_term: None, ..back() }),
        Op::GiveBack(proto::GiveBack { slots: short(), ..back() }),
        page(vec![entry(); PAGE_ENTRIES_MAX + 1]),
        page(vec![proto::Entry::default(); 100 * PAGE_ENTRIES_MAX]),
        page(vec![entry(), proto::Entry { version: None, ..entry() }]),
        page(vec![entry(), key(0)]),
        page(vec![key(1_025), entry()]),
        update_copy("no message".into()),
    ];
    let accepted = [
        Op::Claim(claim()),
        Op::Claim(proto::Claim { redirected_by: "c".into(), waiver, ..claim() }),
        confirm(slots()),
        Op::Reconcile(proto::Reconcile::default()),
        Op::GiveBack(back()),
        page(vec![]),
        page(vec![entry(); PAGE_ENTRIES_MAX]),
        page(vec![key(1_024), value(SMALL_VALUE_LEN_MAX), proto::Entry { value: None, ..entry() }]),
    ];
    let cases = refused.into_iter().map(|op| (op, true)).chain(accepted.into_iter().map(|op| (op, false)));
    for (number, (op, is_refused)) in cases.enumerate() {
        raw.send(&frame(vec![request(1, op), get(2)]).encode_to_vec());
        let answers = receive_responses(&mut raw, 2).await;
        let is_expected = match &answers[0] {
            Outcome::Failed(failed) => is_refused && failed.slug == "bad-request",
            outcome => !is_refused && matches!(outcome, Outcome::Confirmed(_)),
        };
        assert!(is_expected, "case {number}: {:?}", answers[0]);
        assert!(matches!(answers[1], Outcome::Found(_)), "case {number}");
    }
    let acquire = || proto::AcquireLock { token: "t".into(), ttl_ms: 100, wait_ms: 60_000 };
    let renew = |token: &str| Op::RenewLock(proto::RenewLock { token: token.into() });
    let release = |token: &str| Op::ReleaseLock(proto::ReleaseLock { token: token.into() });
    let longest = "t".repeat(128);
    let lock_cases = [
        (1, Op::AcquireLock(acquire()), false),
        (1_024, Op::AcquireLock(proto::AcquireLock { ttl_ms: 60_000, token: longest.clone(), ..acquire() }), false),
        (1, renew("t"), false),
        (1, release(&longest), false),
        (0, Op::AcquireLock(acquire()), true),
        (1_025, renew("t"), true),
        (1, Op::AcquireLock(proto::AcquireLock { ttl_ms: 0, ..acquire() }), true),
        (1, Op::AcquireLock(proto::AcquireLock { ttl_ms: u64::MAX, ..acquire() }), true),
        (1, Op::AcquireLock(proto::AcquireLock { wait_ms: 60_001, ..acquire() }), true),
        (1, Op::AcquireLock(proto::AcquireLock { token: String::new(), ..acquire() }), true),
        (1, renew("a b"), true),
        (1, release(&format!("{longest}t")), true),
    ];
    for (number, (name_len, op, is_refused)) in lock_cases.into_iter().enumerate() {
        let lock_request = Request { key: vec![0xff; name_len].into(), ..request(1, op) };
        raw.send(&frame(vec![lock_request, get(2)]).encode_to_vec());
        let answers = receive_responses(&mut raw, 2).await;
        let is_failed =
            matches!(&answers[0], Outcome::Failed(failed) if ["bad-request", "too-large"].contains(&&*failed.slug));
        assert_eq!(is_failed, is_refused, "case {number}: {:?}", answers[0]);
        assert!(matches!(answers[1], Outcome::Found(_)), "case {number}");
    }
    let unnamed = Request { group: 1, ..request(1, page(vec![entry()])) };
    raw.send(&frame(vec![unnamed, get(2)]).encode_to_vec());
    assert!(
        matches!(&receive_responses(&mut raw, 2).await[0], Outcome::Failed(failed) if failed.slug == "bad-request")
    );
}

/// Sends a claim and a get to a peer that responds to the claim with `outcome`. Checks that the get succeeds and
/// returns the claim's result.
async fn claim_with_outcome(outcome: Outcome) -> Result<ControlReply, PeerError> {
    let mut other = RawNode::start().await;
    let link = link(other.address);
    let node = async {
        let mut raw = other.greet().await;
        let requests = raw.requests(2).await;
        let found = proto::Found { value: Some("v".into()), ..proto::Found::default() };
        let convert = |request: &Request| match request.op {
            Some(Op::Claim(_)) => outcome.clone(),
            _ => Outcome::Found(found.clone()),
        };
        raw.respond(requests.iter().map(|request| Answer { id: request.id, outcome: Some(convert(request)) }));
        raw
    };
    let claim = SlotsClaim {
        term: Version::ZERO,
        last_active_term: Version::ZERO,
        redirected_by: None,
        is_polite: false,
        slots: SlotSet::default(),
    };
    let request = ControlMessage::new("a".into(), 1, ControlCall::Claim(claim));
    let ask = async { tokio::join!(link.control(request, deadline()), link.get(get_request("k"))) };
    let (_raw, (reply, value)) = tokio::join!(node, ask);
    assert_eq!(value.unwrap(), found("v"));
    reply
}

fn claimed_outcome(responses: Vec<proto::ClaimResponse>) -> Outcome {
    Outcome::Claimed(proto::Claimed {
        responses: proto::ClaimResponses { responses }.encode_to_vec().into(),
        ..proto::Claimed::default()
    })
}

fn lock() -> proto::CarriedLock {
    let (name, token, holder) = ("a".into(), "t".into(), "n".into());
    proto::CarriedLock { name, token, fence: 1, ttl_ms: 10_000, left_ms: 60_000, holder }
}

/// Builds a claim response that carries the given locks.
fn with_locks(held: Vec<proto::CarriedLock>) -> Outcome {
    let locks = proto::CarriedLocks { held, ..proto::CarriedLocks::default() };
    let carried = proto::ReleasedState { locks: Some(locks.encode_to_vec().into()), ..proto::ReleasedState::default() };
    Outcome::Claimed(proto::Claimed { carried: carried.encode_to_vec().into(), ..proto::Claimed::default() })
}

fn claim_answer(decision: Decision) -> proto::ClaimResponse {
    proto::ClaimResponse { slots: slots(), decision: Some(decision) }
}

#[tokio::test]
async fn malformed_response_fails_only_its_own_request() {
    let released = || claim_answer(Decision::Released(proto::Released { was_active: true }));
    let redirect = |at: &str, waiver| claim_answer(Decision::Redirect(proto::Redirect { at: at.into(), waiver }));
    let answers = [
        claimed_outcome(vec![proto::ClaimResponse { slots: slots().slice(1..), ..released() }]),
        claimed_outcome(vec![released(), redirect("", Some(proto::ClaimWaiver::default()))]),
        claimed_outcome(vec![redirect("c", None)]),
        claimed_outcome(vec![proto::ClaimResponse::default(); 10_000]),
        with_locks(vec![proto::CarriedLock { fence: 0, ..lock() }]),
        with_locks(vec![proto::CarriedLock { fence: 1 << 53, ..lock() }]),
        with_locks(vec![proto::CarriedLock { left_ms: 60_001, ..lock() }]),
        with_locks(vec![proto::CarriedLock { name: Bytes::new(), ..lock() }]),
        with_locks(vec![lock(), proto::CarriedLock { token: "a b".into(), ..lock() }]),
        with_locks(vec![lock(); 4_097]),
        with_locks(vec![proto::CarriedLock::default(); 100_000]),
        Outcome::LockAcquired(proto::LockAcquired::default()),
        Outcome::LockReleased(proto::LockReleased { was_held: true }),
        Outcome::Claimed(proto::Claimed { responses: "no message".into(), ..proto::Claimed::default() }),
        Outcome::Confirmed(proto::Confirmed {}),
        Outcome::Reconciled(proto::Reconciled { slots: slots(), ..proto::Reconciled::default() }),
        Outcome::Written(proto::Written::default()),
        Outcome::NotHeld(proto::NotHeld {}),
    ];
    for outcome in answers {
        let reply = claim_with_outcome(outcome.clone()).await;
        assert!(matches!(reply, Err(PeerError::Unreachable { sent: true, .. })), "{reply:?} to {outcome:?}");
    }
}

/// A response without the locks field comes from an older node that does not support locks.
#[tokio::test]
async fn missing_locks_field_differs_from_an_empty_lock_list() {
    let convert = |reply| match reply {
        Ok(ControlReply::Claimed(_, carried)) => carried.locks,
        reply => panic!("{reply:?}"),
    };
    assert_eq!(convert(claim_with_outcome(claimed_outcome(Vec::new())).await), None);
    assert_eq!(convert(claim_with_outcome(with_locks(Vec::new())).await), Some(CarriedLocks::default()));
    assert_eq!(
        convert(claim_with_outcome(with_locks(vec![lock(); 4_096])).await).map(|locks| locks.held.len()),
        Some(4_096)
    );
}

#[tokio::test]
async fn unknown_parts_of_a_claim_response_are_ignored() {
    let released = claim_answer(Decision::Released(proto::Released { was_active: true }));
    let newer = proto::ClaimResponse { slots: slots(), decision: None };
    let mut answers = proto::ClaimResponses { responses: vec![newer, released] }.encode_to_vec();
    // Append a field that this version does not know.
    answers.extend([0x98, 0x06, 0x01]);
    let reply =
        claim_with_outcome(Outcome::Claimed(proto::Claimed { responses: answers.into(), ..proto::Claimed::default() }))
            .await
            .unwrap();
    let slots = SlotSet::from_bytes(&slots()).unwrap();
    assert_eq!(
        reply,
        ControlReply::Claimed(vec![(slots, ClaimResponse::Released { was_active: true })], ReleasedState::default())
    );
}

/// A fixed membership that counts refreshes and never completes them.
struct CountingMembership {
    list: watch::Sender<Members>,
    refreshes: watch::Sender<usize>,
}

impl Membership for CountingMembership {
    fn members(&self) -> watch::Receiver<Members> {
        self.list.subscribe()
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        self.refreshes.send_modify(|refreshes| *refreshes += 1);
        Box::pin(std::future::pending())
    }
}

/// Starts a node and returns its address and a count of its membership refreshes.
async fn start_node_counting_refreshes() -> (SocketAddr, watch::Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let members = Members::new([Member::new("b", address.to_string())]).unwrap();
    let config = node_config("b", GrpcTransport::new());
    let node = larder_core::Node::new(config, members.clone()).unwrap();
    let (refreshes, refresh_count) = watch::channel(0);
    tokio::spawn(node.clone().follow(Arc::new(CountingMembership { list: watch::Sender::new(members), refreshes })));
    tokio::spawn(serve(listener, confirming_service(), node.identity().clone(), std::future::pending()));
    (address, refresh_count)
}

#[tokio::test]
async fn unknown_view_delays_gets_but_not_control_messages() {
    let (node, mut refresh_count) = start_node_counting_refreshes().await;
    let ops = [Op::Claim(claim()), Op::Confirm(proto::Confirm { term: term(), slots: slots() })];
    let others = [Op::Reconcile(proto::Reconcile::default()), page(vec![entry()])];
    let mut raw = Raw::hello(node).await;
    for (view, op) in (1_000..).zip(ops.into_iter().chain(others)) {
        raw.send(&Frame { view, ..frame(vec![get(1), request(2, op)]) }.encode_to_vec());
        for id in [2, 1] {
            let ids: Vec<u64> = raw.frame().await.answers.iter().map(|answer| answer.id).collect();
            assert_eq!(ids, [id]);
        }
    }
    // A control message still triggers a refresh.
    let before = *refresh_count.borrow();
    raw.send(&Frame { view: 2_000, ..frame(vec![request(1, Op::Claim(claim()))]) }.encode_to_vec());
    assert!(matches!(receive_responses(&mut raw, 1).await[..], [Outcome::Confirmed(_)]));
    timeout(TEST_TIMEOUT, refresh_count.wait_for(|refreshes| *refreshes > before)).await.unwrap().unwrap();
}

/// Returns a service whose lock acquisitions wait forever. It counts them in `waiters`.
fn contended_lock(waiters: watch::Sender<u32>) -> Arc<dyn PeerService> {
    Arc::new(ControlCallHandler(move |request: ControlMessage| -> BoxFuture<'static, Result<ControlReply, Error>> {
        if let ControlCall::Lock(LockCall::Acquire { .. }) = request.call {
            waiters.send_modify(|waiters| *waiters += 1);
            return Box::pin(std::future::pending());
        }
        Box::pin(ready(Ok(ControlReply::Lock(LockReply::Released(true)))))
    }))
}

#[tokio::test]
async fn more_lock_waiters_than_streams_do_not_block_the_release() {
    let (counter, mut waiters) = watch::channel(0);
    let link = link(node(contended_lock(counter)).await.0);
    let (name, token) = (LockName::new("l").unwrap(), LockToken::new("t").unwrap());
    let send = |call| link.control(ControlMessage::new("a".into(), 1, ControlCall::Lock(call)), deadline());
    let acquire = LockCall::Acquire { name: name.clone(), token: token.clone(), ttl: TEST_TIMEOUT, wait: TEST_TIMEOUT };
    let count = 2 * limits::STREAMS_MAX;
    let release = async {
        waiters.wait_for(|waiters| *waiters == count).await.unwrap();
        send(LockCall::Release { name, token }).await
    };
    tokio::select! {
        _ = join_all((0..count).map(|_| send(acquire.clone()))) => panic!("only {} waiters arrived", *waiters.borrow()),
        reply = release => assert_eq!(reply.unwrap(), ControlReply::Lock(LockReply::Released(true))),
    }
}
