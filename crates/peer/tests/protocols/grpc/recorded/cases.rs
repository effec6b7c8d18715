//! The meaning of the recorded messages, in the order of the recording. Fields that were added later have their
//! defaults.

use std::{sync::Arc, time::Duration};

use larder_core::{
    Change, Error, ErrorKind, Key, Member, Members, Value, Version,
    behind::{FetchCursor, Mark as FlushMark, Record, RecordKey, RecordsCall, RecordsOp, RecordsReply},
    changes::FeedStatus,
    claim::{ClaimResponse, ClaimWaiver, ControlCall, ControlReply, PastWrite, ReleasedState, SlotsClaim},
    internal::{
        AbsenceReport, BackupOp, BackupReply, CopyLabel, CopyReceipt, EntryPage, HandedCopy, InvalidationTarget,
        LastRun, MarksPage, MoveOp, MoveReply, PageRequest, PeerEntry, PendingInvalidation, RecordsPage, Refusal,
        SaltedSource, ServedSlots, SourceId,
    },
    lock::{CarriedLock, CarriedLocks, Granted, LockCall, LockName, LockReply, LockToken},
    peer::{Condition, PeerMeta, PeerResponse, ReceiverRole, WriteOp},
    placement::{Slot, SlotSet},
    store::{Mark, Tag},
    version::HybridTime,
};

/// A request and its response. Gets and writes are for key `k` of group `g`.
#[derive(Clone, Debug)]
pub(super) enum Case {
    Get(ReceiverRole, PeerResponse),
    Write(WriteOp, Condition, Version),
    Control(Box<(ControlCall, ControlReply)>),
    Rejected(ControlCall, Error),
}

pub(super) const IDEMPOTENCY_KEY: &str = "0f3a";

pub(super) fn all() -> Vec<Case> {
    let control = [claims(), moves(), marks(), restarts(), feeds(), locks(), records()].concat();
    let control = control.into_iter().map(Box::new).map(Case::Control);
    gets_and_writes().into_iter().chain(control).chain(rejections()).collect()
}

fn rejections() -> Vec<Case> {
    vec![
        Case::Rejected(ControlCall::Clock, Error::new(ErrorKind::Overloaded, "later").with_retry_after(ms(7))),
        Case::Rejected(ControlCall::Clock, Refusal::GroupFull.error(ErrorKind::Overloaded, "full")),
        Case::Rejected(ControlCall::Journals, Refusal::NoJournal.error(ErrorKind::Invalid, "no journal")),
        Case::Rejected(ControlCall::Journals, Error::new(ErrorKind::Invalid, "the clock is wrong")),
    ]
}

fn gets_and_writes() -> Vec<Case> {
    let members = Members::new([Member::new("c", "127.0.0.1:1")]).unwrap();
    let found = |value, lease| PeerResponse::Found { value, meta: Some(meta()), lease };
    vec![
        Case::Get(ReceiverRole::Owner, found(Some(value()), Some(ms(900)))),
        Case::Get(ReceiverRole::StandIn, found(None, None)),
        Case::Get(ReceiverRole::OwnerByStandIn, PeerResponse::NotOwner { members, to: Some("c".into()) }),
        Case::Get(ReceiverRole::Another, PeerResponse::NotHeld),
        Case::Write(WriteOp::Put { value: value(), ttl: Some(ms(5)) }, Condition::IfAbsent, version(1)),
        Case::Write(WriteOp::Delete, Condition::IfVersion(version(1)), version(2)),
        Case::Write(WriteOp::Invalidate { ends_guard: true }, Condition::Always, version(3)),
    ]
}

fn claims() -> Vec<(ControlCall, ControlReply)> {
    let (term, waiver) = (version(4), ClaimWaiver { until: version(3), last_active_term: version(2) });
    let redirected_by = Some(("c".into(), waiver));
    let claim = SlotsClaim { term, last_active_term: version(1), redirected_by, is_polite: true, slots: slots(1) };
    let responses = vec![
        (slots(2), ClaimResponse::Released { was_active: true }),
        (slots(3), ClaimResponse::Refused { known: version(5), owner: None }),
        (slots(4), ClaimResponse::Redirect { at: "d".into(), waiver }),
    ];
    let reconciled = ControlReply::Reconciled(ServedSlots {
        member_for: Some(ms(8)),
        slots: slots(5),
        claimed: SlotSet::default(),
        earlier_locks: None,
        incarnation: 0,
    });
    vec![
        (ControlCall::Claim(claim), ControlReply::Claimed(responses, released_state())),
        (ControlCall::Confirm { term, slots: slots(2) }, ControlReply::Confirmed),
        (ControlCall::Reconcile { served_your_slots: true, is_starting: false }, reconciled),
    ]
}

fn moves() -> Vec<(ControlCall, ControlReply)> {
    let term = version(4);
    let label = CopyLabel { term, id: version(5) };
    let (copy, release) = (SourceId::Copy(label), SourceId::Release(term));
    let next = |position| PageRequest::Next { slots: slots(1), position };
    let entry = |value| PeerEntry { key: key(), value, meta: meta(), stale_for: ms(0), rank: None };
    let entries = [Some(value().with_validator("\"e\"")), Some("plain".into()), None].map(entry).into();
    let page = EntryPage { entries, omitted: vec![key()], ..EntryPage::default() };
    let source = Some(SaltedSource { salt: 17, id: b"db:5432".into() });
    let released = EntryPage { definition_id: Some(16), source, ..page.clone() };
    let handed = HandedCopy { label, slots: slots(1), also_on: Some("c".into()), is_unconfirmed: true };
    let cases = [
        (MoveOp::Locate { term, slots: slots(1) }, MoveReply::Handed(vec![handed])),
        (MoveOp::Fetch(copy, next(3)), MoveReply::Page(page.clone(), Some(6))),
        (MoveOp::Fetch(release, next(0)), MoveReply::Page(released, None)),
        (MoveOp::Fetch(release, PageRequest::Keys(vec![key()])), MoveReply::Page(page.clone(), None)),
        (MoveOp::Fetch(copy, PageRequest::Miss(key())), MoveReply::Page(page, None)),
        (MoveOp::Finish { term, slots: slots(1) }, MoveReply::Page(EntryPage::default(), None)),
    ];
    let cases = cases.map(|(op, reply)| (ControlCall::Move { group: group(), op }, ControlReply::Move(reply)));
    let leave = ControlCall::Backup { group: group(), op: BackupOp::Leave };
    cases.into_iter().chain([(leave, ControlReply::Backup(BackupReply::Receipt(CopyReceipt::default())))]).collect()
}

fn released_state() -> ReleasedState {
    let write = PastWrite {
        group: group(),
        key: key(),
        idempotency_key: IDEMPOTENCY_KEY.into(),
        version: Some(version(6)),
        fingerprint: 0,
        age: ms(12),
    };
    let lock =
        CarriedLock { name: lock_name(), token: token(), fence: 41, ttl: ms(500), left: ms(7), holder: "c".into() };
    ReleasedState {
        proven: slots(6),
        proof_left: Duration::ZERO,
        distrusted: SlotSet::default(),
        has_changes: false,
        leased: slots(7),
        leases_left: ms(999),
        guards: vec![(group(), key())],
        write_outcomes: vec![write],
        locks: Some(CarriedLocks { floor: 42, quiet: slots(8), quiet_left: ms(59), held: vec![lock] }),
    }
}

fn marks() -> Vec<(ControlCall, ControlReply)> {
    let (tag, time) = (Mark::Tag(shoes()), |number| version(number).reading());
    vec![
        (ControlCall::Revoke { group: group(), key: key() }, ControlReply::Revoked),
        (ControlCall::Clock, ControlReply::Clock { reading: time(1) }),
        (ControlCall::Raise { group: group(), marks: vec![Mark::All, tag], to: time(2) }, ControlReply::Raised),
        (
            ControlCall::Marks { group: group(), marks: vec![(tag, time(4))], page: 0, since: HybridTime::default() },
            ControlReply::Marks(MarksPage { marks: vec![(Mark::All, time(5)), (tag, time(6))], next_page: None }),
        ),
    ]
}

fn restarts() -> Vec<(ControlCall, ControlReply)> {
    let (cutoff, cutoff_max) = (version(1).reading(), version(2).reading());
    let marks = vec![Mark::All, Mark::Tag(Tag::of(b"shoes"))];
    let targets = [InvalidationTarget::Key(key()), InvalidationTarget::Marks(marks)];
    let pending = Vec::from(targets.map(|target| PendingInvalidation { target, cutoff, cutoff_max, age: ms(13) }));
    let last_run = LastRun { incarnation: 14, stopped_at: version(3).reading() };
    let report = AbsenceReport { is_complete: true, slots: slots(9), pending: pending.clone(), service: None };
    vec![
        (ControlCall::AdoptInvalidations { group: group(), pending }, ControlReply::Confirmed),
        (ControlCall::Absence { group: group(), last_run, slots: SlotSet::default() }, ControlReply::Absence(report)),
    ]
}

fn feeds() -> Vec<(ControlCall, ControlReply)> {
    let query = Some(15);
    let status = FeedStatus { is_candidate: true, lag: Some(ms(3)), server: Some(18), query, confirmed: Some(ms(4)) };
    vec![(ControlCall::Feed { group: group(), query, syncs: true }, ControlReply::Feed(status))]
}

fn locks() -> Vec<(ControlCall, ControlReply)> {
    let acquire = LockCall::Acquire { name: lock_name(), token: token(), ttl: ms(500), wait: ms(300) };
    let renew = LockCall::Renew { name: lock_name(), token: token() };
    let cases = [
        (acquire.clone(), LockReply::Acquired(Some(Granted { fence: 43, ttl: ms(499) }))),
        (acquire, LockReply::Acquired(None)),
        (renew.clone(), LockReply::Renewed(Some(ms(498)))),
        (renew, LockReply::Renewed(None)),
        (LockCall::Release { name: lock_name(), token: token() }, LockReply::Released(true)),
    ];
    cases.map(|(call, reply)| (ControlCall::Lock(call), ControlReply::Lock(reply))).into()
}

fn records() -> Vec<(ControlCall, ControlReply)> {
    let record_key = || RecordKey::new(group(), key());
    let id = || record_key().at(version(1));
    let record = |change| Record { written_ms: 7, ..Record::new(id(), change) };
    let records = vec![
        record(Change::Put(value())).with_ttl(Some(ms(90))),
        record(Change::Delete).with_idempotency_key(IDEMPOTENCY_KEY),
    ];
    let marks = vec![FlushMark { written_ms: 9, ..FlushMark::new(record_key(), version(2)) }];
    let fetch = |after| RecordsOp::Fetch { slots: slots(1), after };
    let page = |records, marks| {
        RecordsReply::Page(RecordsPage { records, marks, missing: vec!["c".into()], horizon: Version::ZERO })
    };
    let cases = [
        (fetch(FetchCursor::Start), page(records.clone(), vec![])),
        (fetch(FetchCursor::Record(id())), page(vec![], marks.clone())),
        (fetch(FetchCursor::Mark(record_key())), page(vec![], vec![])),
        (RecordsOp::Replicate { records, marks, horizon: Version::ZERO }, RecordsReply::Done),
        (RecordsOp::Forget { slots: slots(2) }, RecordsReply::Done),
        (RecordsOp::RollBack { id: id() }, RecordsReply::Done),
    ];
    let cases = cases
        .map(|(op, reply)| (ControlCall::Records(RecordsCall { group: group(), op }), ControlReply::Records(reply)));
    let replicas = (ControlCall::Replicas { view: 77, dropped: slots(3) }, ControlReply::Replicas { slots: slots(4) });
    cases.into_iter().chain([replicas]).collect()
}

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn version(number: u32) -> Version {
    Version::new(HybridTime::from_bits(0x0193_a5c8_e000_0000 + u64::from(number)), 100 + number)
}

fn slots(number: u16) -> SlotSet {
    [number, 16_383].into_iter().filter_map(Slot::new).collect()
}

fn group() -> Arc<str> {
    "users".into()
}

fn key() -> Key {
    Key::copy_from(b"k\xff").unwrap()
}

fn value() -> Value {
    Value::from("{}").with_content_type("application/json").with_tags([shoes()].into_iter().collect())
}

fn meta() -> PeerMeta {
    PeerMeta { version: version(9), age: ms(1_234), ttl_left: Some(ms(56)), load_start: HybridTime::default() }
}

fn lock_name() -> LockName {
    LockName::new(&b"nightly/\xff"[..]).unwrap()
}

fn token() -> LockToken {
    LockToken::new("t-1").unwrap()
}

/// Returns a tag without a fingerprint, as a journal stores it.
fn shoes() -> Tag {
    Tag::new(Tag::of(b"shoes").number()).unwrap()
}
