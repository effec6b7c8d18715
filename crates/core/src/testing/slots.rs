//! Contract tests for transports that carry slot claims, in addition to those in [`peer`](super::peer).
//!
//! To run them, pass a [`TransportFixture`] to [`slots_transport_contract!`](crate::slots_transport_contract). Its
//! transport must identify itself as node `a` with incarnation 1.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, pending, ready};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::{
    peer::{
        EchoNode, GetHandler, RunningNode, SHORT_TIMEOUT, TEST_TIMEOUT, TransportFixture, WriteHandler, deadline,
        expect_remote_error, get_request, sample_version, start_and_connect, write,
    },
    slot_samples::{
        claim, entry, make_key, sample_backlog, sample_backup_reply, sample_calls, sample_flush_marks,
        sample_lock_name, sample_marks, sample_records, sample_records_calls, sample_slot_sets, sample_slots,
        sample_token, update_call,
    },
};
use crate::{
    Error, ErrorKind, Member, MemberState, Members, PeerClient, PeerService, Value, Version,
    locks::FENCE_MAX,
    message::{
        AbsenceReport, CarriedLock, CarriedLocks, ClaimResponse, ClaimWaiver, ControlCall, ControlMessage,
        ControlReply, EntryPage, FeedStatus, FollowAnswer, Granted, HeldSlots, JournalIds, LockCall, LockReply,
        LogPosition, MarksPage, PAGE_ENTRIES_MAX, PAGE_LEN, PastWrite, PeerError, PeerResponse, PeerWrite, ReceivedGet,
        RecordsPage, RecordsReply, ReleasedState, RollEntry, SMALL_VALUE_LEN_MAX, ScanReply, ServedSlots,
        ServiceReport, SlotsClaim, StopStatus, WatchCall, WriteOp,
    },
    placement::{Slot, SlotSet},
    store::{Mark, TAG_COUNT, Tag},
    types::{HybridTime, Refusal},
};

/// Generates the slot transport contract tests. `$bench` creates each test's [`TransportFixture`].
#[macro_export]
#[doc(hidden)]
macro_rules! slots_transport_contract {
    ($bench:expr) => {
        $crate::contract_tests! { $crate::testing::slots, tokio::test, $bench,
            control_calls_arrive_unchanged
            largest_page_arrives_intact
            slot_replies_arrive_unchanged
            control_call_errors_are_preserved
            #[ignore = "needs an idle machine"]
            control_calls_to_an_unresponsive_node_time_out
            control_calls_are_delivered_at_most_once
            control_calls_to_a_stopped_node_fail_as_not_sent
            not_held_and_not_owner_responses_arrive_unchanged
            invalidation_keeps_its_guard_flag_and_idempotency_key
        }
    };
}

/// A peer service that handles control calls with a closure.
pub struct ControlCallHandler<F>(pub F);

impl<F, Fut> PeerService for ControlCallHandler<F>
where
    F: Fn(ControlMessage) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<ControlReply, Error>> + Send + 'static,
{
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        EchoNode.serve_get(request)
    }

    fn write(&self, write: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        EchoNode.write(write)
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        Box::pin((self.0)(request))
    }
}

/// Records each control call and returns a reply of the matching type.
#[derive(Default)]
struct ControlCallRecorder(Mutex<Vec<ControlMessage>>);

impl ControlCallRecorder {
    fn service(self: &Arc<Self>) -> impl PeerService + use<> {
        let recorder = self.clone();
        ControlCallHandler(move |request: ControlMessage| {
            let reply = match request.call {
                ControlCall::Claim(_) => ControlReply::Claimed(Vec::new(), ReleasedState::default()),
                ControlCall::Confirm { .. }
                | ControlCall::GiveBack { .. }
                | ControlCall::DropHotCopies { .. }
                | ControlCall::AdoptInvalidations { .. }
                | ControlCall::ReportSplit { .. } => ControlReply::Confirmed,
                ControlCall::Absence { .. } => ControlReply::Absence(Default::default()),
                ControlCall::Held => {
                    ControlReply::Held(HeldSlots { slots: SlotSet::default(), in_transit: sample_slots() })
                }
                ControlCall::Reconcile { .. } => ControlReply::Reconciled(ServedSlots {
                    claimed: SlotSet::default(),
                    member_for: None,
                    slots: SlotSet::default(),
                    earlier_locks: None,
                    incarnation: 0,
                }),
                ControlCall::Revoke { .. } => ControlReply::Revoked,
                ControlCall::Clock => ControlReply::Clock { reading: sample_version().reading() },
                ControlCall::Raise { .. } => ControlReply::Raised,
                ControlCall::Marks { .. } => ControlReply::Marks(MarksPage { marks: Vec::new(), next_page: None }),
                ControlCall::Vouch { .. } => ControlReply::Vouched(Default::default()),
                ControlCall::AskConsent { .. } => ControlReply::Consent(Default::default()),
                ControlCall::Ticket(_) => ControlReply::Ticket(None),
                ControlCall::Edit(ref call) => ControlReply::Edit(call.steps.clone()),
                ControlCall::Scan(_) => ControlReply::Scan(ScanReply::default()),
                ControlCall::Report(_) => ControlReply::Report("{}".into()),
                ControlCall::Records(_) => ControlReply::Records(RecordsReply::Done),
                ControlCall::Roll(ref entries) => ControlReply::Roll(entries.clone()),
                ControlCall::Feed { .. } => ControlReply::Feed(FeedStatus::default()),
                ControlCall::Following(_) => ControlReply::Following(FollowAnswer::default()),
                ControlCall::ReportChanges(_) => ControlReply::ChangesApplied { latest_load: HybridTime::default() },
                ControlCall::Journals => {
                    ControlReply::Journals(JournalIds { own: sample_version(), members: [].into() })
                }
                ControlCall::Backup { .. } | ControlCall::Move { .. } | ControlCall::BackupStatus => {
                    sample_backup_reply(&request.call)
                }
                ControlCall::LockSlots => ControlReply::LockSlots(sample_slots()),
                ControlCall::Watch(_) => ControlReply::Watch(Box::default()),
                ControlCall::Stopping => {
                    ControlReply::Stopping(StopStatus { is_stopping: false, is_warming_up: true, is_receiving: false })
                }
                ControlCall::Replicas { .. } => ControlReply::Replicas { slots: SlotSet::default() },
                ControlCall::Lock(LockCall::Acquire { .. }) => ControlReply::Lock(LockReply::Acquired(None)),
                ControlCall::Lock(LockCall::Renew { .. }) => ControlReply::Lock(LockReply::Renewed(None)),
                ControlCall::Lock(LockCall::Release { .. }) => ControlReply::Lock(LockReply::Released(false)),
            };
            recorder.0.lock().push(request);
            ready(Ok(reply))
        })
    }
}

fn request_from_a(call: ControlCall) -> ControlMessage {
    ControlMessage::new("a".into(), 1, call)
}

async fn send_call(link: &Arc<dyn PeerClient>, call: ControlCall) -> Result<ControlReply, PeerError> {
    link.control(request_from_a(call), deadline()).await
}

/// Every control call arrives with all its fields and its sender's identity.
pub async fn control_calls_arrive_unchanged(fixture: &impl TransportFixture) {
    assert!(fixture.transport().supports_claims());
    let recorder = Arc::new(ControlCallRecorder::default());
    let (_node, link) = start_and_connect(fixture, recorder.service()).await;
    let earlier: Version = "0193a5c8e00000000000002a".parse().expect("24 hexadecimal digits");
    let gave_up = |until, last_active_term| Some(("c d/ü".into(), ClaimWaiver { until, last_active_term }));
    let claims = sample_slot_sets().into_iter().flat_map(|slots| {
        let plain = claim(slots);
        let back = SlotsClaim { last_active_term: earlier, is_polite: true, ..plain.clone() };
        let sent = SlotsClaim { redirected_by: gave_up(sample_version(), earlier), ..plain.clone() };
        let zeroed = SlotsClaim { redirected_by: gave_up(Version::ZERO, Version::ZERO), ..plain.clone() };
        [plain, back, sent, zeroed].map(ControlCall::Claim)
    });
    let confirms = sample_slot_sets().map(|slots| ControlCall::Confirm { term: sample_version(), slots });
    let json = Value::from("{}").with_content_type("application/json");
    let entries = vec![
        entry("plain", Some(Value::from("v")), None),
        entry("typed", Some(json.clone()), Some(Duration::from_secs(90))),
        entry("empty", Some(Value::from("").with_validator("W/\"\"")), Some(Duration::from_millis(1))),
        entry("not there", None, Some(Duration::from_millis(2_500))),
        entry(
            "tagged",
            Some(Value::from("v").with_tags(["de", "shoes"].map(|tag| Tag::of(tag.as_bytes())).into_iter().collect())),
            None,
        ),
        entry("known again", Some(json.with_validator("\"e-1\"")), Some(Duration::ZERO)),
    ];
    let updates = [Vec::new(), entries].map(|entries| update_call(EntryPage { entries, ..EntryPage::default() }));
    let all: Vec<(Mark, HybridTime)> = std::iter::once(Mark::All)
        .chain((0..TAG_COUNT).filter_map(Tag::new).map(Mark::Tag))
        .map(|mark| (mark, sample_version().reading()))
        .collect();
    let raise = ControlCall::Raise {
        group: "users".into(),
        marks: all.iter().map(|(mark, _)| *mark).collect(),
        to: sample_version().reading(),
    };
    let marks = [Vec::new(), all].map(|marks| ControlCall::Marks {
        group: "users".into(),
        marks,
        page: 0,
        since: HybridTime::default(),
    });
    for call in claims
        .chain(confirms)
        .chain(updates)
        .chain([raise])
        .chain(marks)
        .chain(sample_calls())
        .chain(sample_records_calls())
    {
        send_call(&link, call.clone()).await.expect("a reply");
        let received = recorder.0.lock().pop().expect("the call arrived");
        assert_eq!((&*received.from, received.incarnation, &received.call), ("a", 1, &call));
    }
}

/// A page of the maximum size fits in one message.
pub async fn largest_page_arrives_intact(fixture: &impl TransportFixture) {
    let recorder = Arc::new(ControlCallRecorder::default());
    let (_node, link) = start_and_connect(fixture, recorder.service()).await;
    let value = |len: usize| Some(Value::new(vec![b'v'; len]).with_content_type("application/octet-stream"));
    let each = PAGE_LEN / PAGE_ENTRIES_MAX;
    let many = (0..PAGE_ENTRIES_MAX).map(|number| entry(&format!("{number:32}"), value(each - 32), None)).collect();
    let long = SMALL_VALUE_LEN_MAX;
    let few = (0..=PAGE_LEN / long).map(|number| entry(&format!("{number:1024}"), value(long), None)).collect();
    for entries in [many, few] {
        let call = update_call(EntryPage { entries, ..EntryPage::default() });
        send_call(&link, call.clone()).await.expect("a reply");
        let received = recorder.0.lock().pop().expect("the call arrived").call;
        assert!(received == call, "the page changed in transit");
    }
}

/// Replies to every kind of control call arrive with all their fields.
pub async fn slot_replies_arrive_unchanged(fixture: &impl TransportFixture) {
    let expected = Arc::new(Mutex::new(ControlReply::Confirmed));
    let tells = expected.clone();
    let (_node, link) = start_and_connect(fixture, ControlCallHandler(move |_| ready(Ok(tells.lock().clone())))).await;
    let [
        claim,
        confirm,
        recall,
        held,
        took_over,
        drop_hot_copies,
        back,
        revoke,
        clock,
        raise,
        marks,
        records,
        replicas,
        acquire,
        renew,
        release,
        acquire_ticket,
        abandon_ticket,
        report,
        roll,
        feed,
        journals,
        lock_slots,
        begin_copy,
        _begin_empty,
        _stage_copy,
        _continue_copy,
        _merge_copies,
        _update_copy,
        find_copies,
        fetch_page,
        _fetch_saved_page,
        _fetch_keys,
        read_key,
        take_copies,
        leave_copies,
        _announce_labels,
        ask_changes,
        backup_status,
        promise,
        _raise_promise,
        _retract,
        _survey,
        stopping,
        vouch,
        take_over,
        adopt_invalidations,
        absence,
    ] = sample_calls();
    let vouched = |coverage| {
        let position = |id| LogPosition { id, number: 2 };
        let absent = vec![("c".into(), position(3))];
        let position = Some(position(u64::MAX));
        let links =
            Some(crate::message::LinkReport { unreachable: vec![("c".into(), 3)], excluded: vec![("d".into(), 0)] });
        ControlReply::Vouched(crate::message::Testimony {
            consented: sample_slots(),
            coverage,
            position,
            absent,
            links,
        })
    };
    let vouched_for = vec![("b".into(), 9)];
    let consent = crate::message::Consent {
        incarnation: 7,
        in_use: sample_slots(),
        vouched_for,
        is_complete: true,
        is_unsaved: true,
    };
    let waiver = ClaimWaiver { until: sample_version(), last_active_term: Version::ZERO };
    let outcomes = vec![
        (sample_slots(), ClaimResponse::Released { was_active: true }),
        (SlotSet::default(), ClaimResponse::Released { was_active: false }),
        (sample_slots(), ClaimResponse::Refused { known: sample_version(), owner: None }),
        (sample_slots(), ClaimResponse::Refused { known: Version::ZERO, owner: Some("c d/ü".into()) }),
        (sample_slots(), ClaimResponse::Redirect { at: "c d/ü".into(), waiver }),
    ];
    let many = outcomes.iter().cycle().take(1_000).cloned().collect();
    let remembered = |outcome| PastWrite {
        group: "users".into(),
        key: make_key(b"k\xff"),
        idempotency_key: "0f3a".into(),
        version: outcome,
        fingerprint: u64::MAX,
        age: Duration::from_millis(1_234),
    };
    let in_doubt = |outcome| PastWrite { idempotency_key: "".into(), ..remembered(outcome) };
    let carried = ReleasedState {
        proven: Slot::all().collect(),
        proof_left: Duration::from_millis(4_321),
        distrusted: sample_slots(),
        has_changes: true,
        leased: sample_slots(),
        leases_left: Duration::from_millis(999),
        guards: vec![("users".into(), make_key(b"k")), ("others".into(), make_key(b"\xff"))],
        write_outcomes: vec![
            remembered(Some(sample_version())),
            remembered(None),
            in_doubt(None),
            in_doubt(Some(sample_version())),
        ],
        locks: Some(CarriedLocks {
            floor: FENCE_MAX,
            quiet: sample_slots(),
            quiet_left: Duration::from_millis(59_999),
            held: vec![CarriedLock {
                name: sample_lock_name(),
                token: sample_token(),
                fence: FENCE_MAX - 1,
                ttl: Duration::from_secs(10),
                left: Duration::from_millis(7),
                holder: "c d/ü".into(),
            }],
        }),
    };
    let no_locks = ReleasedState { locks: Some(CarriedLocks::default()), ..ReleasedState::default() };
    let granted = Granted { fence: FENCE_MAX, ttl: Duration::from_secs(60) };
    let recalled = |member_for: Option<_>, slots: SlotSet| {
        ControlReply::Reconciled(ServedSlots {
            claimed: slots.iter().step_by(2).collect(),
            member_for,
            slots,
            earlier_locks: member_for,
            incarnation: u32::MAX,
        })
    };
    let page_with_horizon = |horizon, records, marks, missing| {
        ControlReply::Records(RecordsReply::Page(RecordsPage { records, marks, missing, horizon }))
    };
    let page = |records, marks, missing| page_with_horizon(Version::ZERO, records, marks, missing);
    let ids = JournalIds { own: sample_version(), members: [("b".into(), sample_version())].into() };
    let replies = [
        (&claim, ControlReply::Claimed(Vec::new(), ReleasedState::default())),
        (
            &roll,
            ControlReply::Roll(vec![RollEntry { name: "b".into(), number: 0, state: Some(MemberState::Draining) }]),
        ),
        (
            &feed,
            ControlReply::Feed(FeedStatus {
                is_candidate: true,
                lag: Some(Duration::from_secs(5)),
                server: Some(7),
                query: Some(8),
                confirmed: Some(Duration::from_secs(1)),
            }),
        ),
        (&journals, ControlReply::Journals(ids)),
        (&adopt_invalidations, ControlReply::Confirmed),
        (
            &absence,
            ControlReply::Absence(AbsenceReport {
                service: Some(Box::new(ServiceReport { settled: sample_slots(), ..ServiceReport::default() })),
                is_complete: true,
                slots: sample_slots(),
                pending: sample_backlog(),
            }),
        ),
        (&lock_slots, ControlReply::LockSlots(sample_slots())),
        (&begin_copy, sample_backup_reply(&begin_copy)),
        (&find_copies, sample_backup_reply(&find_copies)),
        (&fetch_page, sample_backup_reply(&fetch_page)),
        (&read_key, sample_backup_reply(&read_key)),
        (&take_copies, sample_backup_reply(&take_copies)),
        (&leave_copies, sample_backup_reply(&leave_copies)),
        (&ask_changes, sample_backup_reply(&ask_changes)),
        (&backup_status, sample_backup_reply(&backup_status)),
        (&promise, ControlReply::Watch(Box::new(super::slot_samples::sample_lock_report()))),
        (&stopping, ControlReply::Stopping(StopStatus { is_stopping: true, is_warming_up: false, is_receiving: true })),
        (&claim, ControlReply::Claimed(outcomes.clone(), ReleasedState::default())),
        (&claim, ControlReply::Claimed(outcomes.clone(), no_locks)),
        (&claim, ControlReply::Claimed(outcomes, carried)),
        (&claim, ControlReply::Claimed(many, ReleasedState::default())),
        (&confirm, ControlReply::Confirmed),
        (&back, ControlReply::Confirmed),
        (&recall, recalled(None, SlotSet::default())),
        (&recall, recalled(Some(Duration::ZERO), sample_slots())),
        (&recall, recalled(Some(Duration::from_millis(86_400_001)), Slot::all().collect())),
        (&revoke, ControlReply::Revoked),
        (&clock, ControlReply::Clock { reading: sample_version().reading() }),
        (&clock, ControlReply::Clock { reading: HybridTime::default() }),
        (&raise, ControlReply::Raised),
        (&marks, ControlReply::Marks(MarksPage { marks: Vec::new(), next_page: None })),
        (&marks, ControlReply::Marks(MarksPage { marks: sample_marks(), next_page: Some(9) })),
        (&records, ControlReply::Records(RecordsReply::Done)),
        (&records, page(Vec::new(), Vec::new(), Vec::new())),
        (&records, page(sample_records(), Vec::new(), vec!["c d/ü".into()])),
        (&records, page(Vec::new(), sample_flush_marks(), Vec::new())),
        (&records, page_with_horizon(sample_version(), Vec::new(), Vec::new(), Vec::new())),
        (&replicas, ControlReply::Replicas { slots: SlotSet::default() }),
        (&replicas, ControlReply::Replicas { slots: sample_slots() }),
        (&held, ControlReply::Held(HeldSlots { slots: SlotSet::default(), in_transit: sample_slots() })),
        (&held, ControlReply::Held(HeldSlots { slots: sample_slots(), in_transit: SlotSet::default() })),
        (&vouch, ControlReply::Vouched(Default::default())),
        (&vouch, vouched(crate::message::Coverage::Memory)),
        (&vouch, vouched(crate::message::Coverage::Log)),
        (&vouch, vouched(crate::message::Coverage::Partial)),
        (&take_over, ControlReply::Consent(consent)),
        (&took_over, ControlReply::Confirmed),
        (&drop_hot_copies, ControlReply::Confirmed),
        (&report, ControlReply::Report(vec![b' '; crate::REPORT_LEN_MAX].into())),
        (&acquire, ControlReply::Lock(LockReply::Acquired(None))),
        (&acquire, ControlReply::Lock(LockReply::Acquired(Some(granted)))),
        (&renew, ControlReply::Lock(LockReply::Renewed(None))),
        (&renew, ControlReply::Lock(LockReply::Renewed(Some(Duration::from_millis(100))))),
        (&release, ControlReply::Lock(LockReply::Released(true))),
        (&release, ControlReply::Lock(LockReply::Released(false))),
        (&acquire_ticket, ControlReply::Ticket(Some(sample_version()))),
        (&acquire_ticket, ControlReply::Ticket(None)),
        (&abandon_ticket, ControlReply::Ticket(None)),
    ];
    for (call, reply) in replies {
        *expected.lock() = reply.clone();
        assert_eq!(send_call(&link, call.clone()).await.expect("a reply"), reply);
    }
}

/// An error from a control call keeps its kind, message and retry delay.
pub async fn control_call_errors_are_preserved(fixture: &impl TransportFixture) {
    let fails = |_| ready(Err(Error::new(ErrorKind::Overloaded, "later").with_retry_after(Duration::from_secs(1))));
    let (_node, link) = start_and_connect(fixture, ControlCallHandler(fails)).await;
    for call in sample_calls() {
        let error = expect_remote_error(send_call(&link, call).await);
        assert_eq!((error.kind(), error.message()), (ErrorKind::Overloaded, "later"));
        assert_eq!((error.retry_after(), error.refusal()), (Some(Duration::from_secs(1)), None));
    }
    for refusal in Refusal::ALL.into_iter().filter(|refusal| *refusal != Refusal::ShuttingDown) {
        let refuses = move |_| ready(Err(refusal.error(ErrorKind::Invalid, "no")));
        let (_node, link) = start_and_connect(fixture, ControlCallHandler(refuses)).await;
        assert_eq!(expect_remote_error(send_call(&link, ControlCall::Held).await).refusal(), Some(refusal));
    }
    let is_leaving = |_| ready(Err(Refusal::ShuttingDown.error(ErrorKind::Draining, "no")));
    let (_node, link) = start_and_connect(fixture, ControlCallHandler(is_leaving)).await;
    let error = expect_remote_error(send_call(&link, ControlCall::Watch(WatchCall::Promise)).await);
    assert_eq!(error.refusal(), Some(Refusal::ShuttingDown));
}

/// A control call to an unresponsive node times out at its deadline.
pub async fn control_calls_to_an_unresponsive_node_time_out(fixture: &impl TransportFixture) {
    let (_node, link) = start_and_connect(fixture, ControlCallHandler(|_| pending())).await;
    for call in sample_calls() {
        let start = Instant::now();
        let reply = timeout(TEST_TIMEOUT, link.control(request_from_a(call), start + SHORT_TIMEOUT))
            .await
            .expect("it ends by its deadline");
        assert!(matches!(reply, Err(PeerError::TimedOut)), "{reply:?}");
        assert!(start.elapsed() >= SHORT_TIMEOUT);
    }
}

/// The transport never retries a control call after a disconnect. Only the caller knows whether it is still valid.
pub async fn control_calls_are_delivered_at_most_once(fixture: &impl TransportFixture) {
    for call in sample_calls() {
        let arrived = Arc::new(Notify::new());
        let call_count = Arc::new(AtomicUsize::new(0));
        let server_arrived = arrived.clone();
        let server_call_count = call_count.clone();
        let silent = ControlCallHandler(move |_| {
            server_call_count.fetch_add(1, Ordering::SeqCst);
            server_arrived.notify_one();
            pending()
        });
        let (node, link) = start_and_connect(fixture, silent).await;
        let cut = async {
            arrived.notified().await;
            node.break_connections().await;
        };
        let both = async { tokio::join!(send_call(&link, call), cut).0 };
        let reply = timeout(TEST_TIMEOUT, both).await.expect("the call completes");
        assert!(matches!(reply, Err(PeerError::Unreachable { sent: true, .. })), "{reply:?}");
        link.probe(deadline()).await.expect("the link reconnects");
        assert_eq!(call_count.load(Ordering::SeqCst), 1);
    }
}

/// A control call to a stopped node fails with an error that says it was not sent.
pub async fn control_calls_to_a_stopped_node_fail_as_not_sent(fixture: &impl TransportFixture) {
    let (node, link) = start_and_connect(fixture, Arc::new(ControlCallRecorder::default()).service()).await;
    link.probe(deadline()).await.expect("the node is reachable");
    node.stop().await;
    for call in sample_calls() {
        let reply = send_call(&link, call).await;
        assert!(matches!(reply, Err(PeerError::Unreachable { sent: false, .. })), "{reply:?}");
    }
}

/// "Not held" and "not owner" responses arrive with all their fields.
pub async fn not_held_and_not_owner_responses_arrive_unchanged(fixture: &impl TransportFixture) {
    let members =
        Members::new(["a", "b", "c d/ü"].map(|name| Member::new(name, "10.0.0.1:1"))).expect("they are valid");
    let not_owner = |to: Option<&str>| PeerResponse::NotOwner { members: members.clone(), to: to.map(Into::into) };
    for response in [PeerResponse::NotHeld, not_owner(None), not_owner(Some("c d/ü"))] {
        let outcomes = response.clone();
        let (_node, link) = start_and_connect(fixture, GetHandler(move |_| ready(Ok(outcomes.clone())))).await;
        assert_eq!(link.get(get_request("k")).await.expect("an answer"), response);
    }
}

/// An invalidation keeps its `ends_guard` flag and idempotency key. The owner needs them to handle a write whose
/// outcome is unknown (P3).
pub async fn invalidation_keeps_its_guard_flag_and_idempotency_key(fixture: &impl TransportFixture) {
    let seen: Arc<Mutex<Option<PeerWrite>>> = Arc::default();
    let server_seen = seen.clone();
    let writes = WriteHandler(move |write| {
        server_seen.lock().replace(write);
        ready(Ok(Some(sample_version())))
    });
    let (_node, link) = start_and_connect(fixture, writes).await;
    for (ends_guard, idempotency_key) in [(true, Some("0f3a")), (true, None), (false, None)] {
        let op = WriteOp::Invalidate { ends_guard };
        let idempotency_key = idempotency_key.map(Arc::from);
        let expected = PeerWrite { idempotency_key, ..write("k", op) };
        link.write(expected.clone()).await.expect("the write succeeds");
        let received = seen.lock().take().expect("it arrived");
        assert_eq!((received.op, received.idempotency_key), (expected.op, expected.idempotency_key));
    }
}
