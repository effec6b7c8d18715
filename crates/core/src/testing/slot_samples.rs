//! Sample messages for the contract tests in [`slots`](super::slots).

use std::time::Duration;

use super::peer::sample_version;
use crate::{
    Change, Key, MemberState, Value, Version,
    message::{
        AnnouncedLabel, BackupOp, BackupReply, BackupStatus, ChangePage, ControlCall, ControlReply, CopyLabel,
        CopyReceipt, CopyStart, CopyUpdate, EntryPage, FetchCursor, FoundCopies, HandedCopy, InvalidationTarget,
        KnownCopy, LabelStage, LastRun, LockCall, LockPromise, LockReport, LogPosition, Mark as RecordMark, MoveOp,
        MoveReply, PageRequest, PeerEntry, PeerMeta, PendingInvalidation, RECORDS_MAX, Record, RecordKey, RecordsCall,
        RecordsOp, RollEntry, RunEnd, RunReport, SlotsClaim, SourceId, SplitPoint, TicketCall, TicketOp, WatchCall,
    },
    placement::{Slot, SlotSet},
    store::{EvictionRank, Mark, Tag},
    types::{HybridTime, LockName, LockToken},
};

pub(super) fn sample_slot_sets() -> [SlotSet; 3] {
    let some = [0, 63, 64, 9_999, 16_383].into_iter().filter_map(Slot::new);
    [SlotSet::default(), some.collect(), Slot::all().collect()]
}

pub(super) fn sample_slots() -> SlotSet {
    let [_, some, _] = sample_slot_sets();
    some
}

pub(super) fn claim(slots: SlotSet) -> SlotsClaim {
    SlotsClaim { term: sample_version(), last_active_term: Version::ZERO, redirected_by: None, is_polite: false, slots }
}

pub(super) fn sample_marks() -> Vec<(Mark, HybridTime)> {
    let tags = [0, 7, 4_095].into_iter().filter_map(Tag::new).map(Mark::Tag);
    std::iter::once(Mark::All).chain(tags).map(|mark| (mark, sample_version().reading())).collect()
}

pub(super) fn make_key(key: &[u8]) -> Key {
    Key::copy_from(key).expect("1 to 1024 bytes")
}

pub(super) fn sample_lock_name() -> LockName {
    LockName::new(&b"nightly/\xff"[..]).expect("1 to 1024 bytes")
}

pub(super) fn sample_token() -> LockToken {
    LockToken::new("0f3a-._").expect("valid token")
}

/// Returns one control call of each kind.
pub(super) fn sample_calls() -> [ControlCall; 48] {
    let (label, backup) = (sample_label(), |op| ControlCall::Backup { group: "users".into(), op });
    let moving = |op| ControlCall::Move { group: "users".into(), op };
    let (ttl, wait) = (Duration::from_millis(100), Duration::from_secs(60));
    [
        ControlCall::Claim(claim(sample_slots())),
        ControlCall::Confirm { term: sample_version(), slots: sample_slots() },
        ControlCall::Reconcile { served_your_slots: true, is_starting: true },
        ControlCall::Held,
        ControlCall::ReportSplit { view: u64::MAX, slots: sample_slots() },
        ControlCall::DropHotCopies { view: u64::MAX },
        ControlCall::GiveBack {
            address: "10.0.0.1:5274".into(),
            last_active_term: sample_version(),
            slots: sample_slots(),
        },
        ControlCall::Revoke { group: "users".into(), key: make_key(b"k\xff/") },
        ControlCall::Clock,
        ControlCall::Raise { group: "users".into(), marks: vec![Mark::All], to: sample_version().reading() },
        ControlCall::Marks { group: "users".into(), marks: sample_marks(), page: 7, since: HybridTime::from_bits(3) },
        records_call(RecordsOp::Forget { slots: sample_slots() }),
        ControlCall::Replicas { view: u64::MAX, dropped: sample_slots() },
        ControlCall::Lock(LockCall::Acquire { name: sample_lock_name(), token: sample_token(), ttl, wait }),
        ControlCall::Lock(LockCall::Renew { name: sample_lock_name(), token: sample_token() }),
        ControlCall::Lock(LockCall::Release { name: sample_lock_name(), token: sample_token() }),
        ticket_call(TicketOp::Acquire { fill_time: ttl, wait }),
        ticket_call(TicketOp::Abandon(sample_version())),
        ControlCall::Report("{}".into()),
        ControlCall::Roll(
            [None, Some(MemberState::Serving)].map(|state| RollEntry { name: "a".into(), number: 7, state }).into(),
        ),
        ControlCall::Feed { group: "g".into(), query: Some(8), syncs: true },
        ControlCall::Journals,
        ControlCall::LockSlots,
        backup(BackupOp::Begin { label, slots: sample_slots(), start: CopyStart::Elsewhere }),
        backup(BackupOp::Begin { label, slots: sample_slots(), start: CopyStart::Empty }),
        backup(BackupOp::Begin { label, slots: sample_slots(), start: CopyStart::Staged }),
        backup(BackupOp::Begin { label, slots: sample_slots(), start: CopyStart::Continued(sample_version()) }),
        backup(BackupOp::Begin { label, slots: sample_slots(), start: CopyStart::Merged }),
        update_call(sample_page()),
        backup(BackupOp::Find { term: sample_version(), slots: sample_slots() }),
        moving(MoveOp::Fetch(SourceId::Copy(label), PageRequest::Next { slots: sample_slots(), position: 7 })),
        moving(MoveOp::Fetch(SourceId::Saved, PageRequest::Next { slots: sample_slots(), position: 32 })),
        moving(MoveOp::Fetch(SourceId::Copy(label), PageRequest::Keys(vec![make_key(b"k"), make_key(b"l")]))),
        moving(MoveOp::Fetch(SourceId::Release(sample_version()), PageRequest::Miss(make_key(b"k")))),
        moving(MoveOp::Locate { term: sample_version(), slots: sample_slots() }),
        backup(BackupOp::Leave),
        backup(BackupOp::Announce(sample_announcements())),
        moving(MoveOp::Changes { slots: sample_slots(), after: Some(make_key(b"k")) }),
        ControlCall::BackupStatus,
        ControlCall::Watch(WatchCall::Promise),
        ControlCall::Watch(WatchCall::Raise(SAMPLE_PROMISE)),
        ControlCall::Watch(WatchCall::Retract(Duration::ZERO)),
        ControlCall::Watch(WatchCall::Survey),
        ControlCall::Stopping,
        ControlCall::Vouch { within: Duration::from_secs(7), after: Some(LogPosition { id: 5, number: 6 }) },
        ControlCall::AskConsent { slots: sample_slots(), within: Duration::from_secs(3) },
        ControlCall::AdoptInvalidations { group: "users".into(), pending: sample_backlog() },
        ControlCall::Absence {
            group: "users".into(),
            last_run: LastRun { incarnation: u32::MAX, stopped_at: sample_version().reading() },
            slots: sample_slots(),
        },
    ]
}

/// Returns a pending invalidation of a key, and one of marks.
pub(super) fn sample_backlog() -> Vec<PendingInvalidation> {
    let marks = sample_marks().into_iter().map(|(mark, _)| mark).collect();
    let pending = |target| PendingInvalidation {
        target,
        cutoff: HybridTime::from_bits(3),
        cutoff_max: sample_version().reading(),
        age: Duration::from_millis(1_234),
    };
    vec![pending(InvalidationTarget::Key(make_key(b"k\xff"))), pending(InvalidationTarget::Marks(marks))]
}

/// Returns an update of a copy with this `page`.
pub(super) fn update_call(page: EntryPage) -> ControlCall {
    let update = CopyUpdate {
        earlier_pages: 2,
        has_more: true,
        label: sample_label(),
        number: 7,
        seen_clock: 8,
        refused_count: 9,
        frozen: sample_slots(),
        is_partial: true,
        stays_outside_zone: true,
        page,
        read_keys: vec![make_key(b"read")],
    };
    ControlCall::Backup { group: "users".into(), op: BackupOp::Update(update) }
}

fn sample_label() -> CopyLabel {
    CopyLabel { term: Version::ZERO, id: sample_version() }
}

fn sample_announcements() -> Vec<AnnouncedLabel> {
    let stages = [LabelStage::Arriving, LabelStage::Empty, LabelStage::InUse];
    stages.map(|stage| AnnouncedLabel { label: sample_label(), slots: sample_slots(), stage }).into()
}

fn sample_page() -> EntryPage {
    let entries = vec![entry("k", Some("v".into()), None)];
    EntryPage {
        patches: Vec::clone(&entries),
        entries,
        removed: vec![make_key(b"gone")],
        omitted: vec![make_key(b"large")],
        is_partial: true,
        definition_id: Some(7),
        source: Some(crate::message::SaltedSource { salt: 8, id: b"db:5432".into() }),
    }
}

pub(super) fn sample_backup_reply(call: &ControlCall) -> ControlReply {
    match call {
        ControlCall::Backup { op, .. } => ControlReply::Backup(reply_of_backup(op)),
        ControlCall::Move { op, .. } => ControlReply::Move(reply_of_source(op)),
        _ => {
            let groups = vec!["users".into(), "carts".into()];
            ControlReply::BackupStatus(BackupStatus { view: u64::MAX, groups, is_copying: true })
        }
    }
}

fn reply_of_backup(op: &BackupOp) -> BackupReply {
    let label = sample_label();
    match op {
        BackupOp::Begin { .. } | BackupOp::Announce(_) | BackupOp::Update(_) | BackupOp::Leave => {
            BackupReply::Receipt(CopyReceipt {
                is_full: true,
                min_members: 3,
                refused: sample_slots(),
                clock: 7,
                is_trusted: true,
                gap_count: 8,
                unpatched: vec![make_key(b"hash")],
            })
        }
        BackupOp::Find { .. } => BackupReply::Found(FoundCopies {
            incarnation: 7,
            copies: vec![KnownCopy {
                label,
                slots: sample_slots(),
                offered_for: Some("a".into()),
                latest_ago: Some(Duration::from_secs(2)),
                is_owner_gone: true,
                is_partial: true,
            }],
            members: vec![("b".into(), 8)],
            misses_no_member: true,
            in_own_store: sample_slots(),
            announced: sample_announcements(),
            covered_for: Some(Duration::from_secs(9)),
            pending: sample_slots(),
        }),
    }
}

fn reply_of_source(op: &MoveOp) -> MoveReply {
    let label = sample_label();
    match op {
        MoveOp::Fetch(..) | MoveOp::Finish { .. } => MoveReply::Page(sample_page(), Some(7)),
        MoveOp::Locate { .. } => {
            let copy = HandedCopy { label, slots: sample_slots(), also_on: Some("b".into()), is_unconfirmed: true };
            MoveReply::Handed(vec![copy])
        }
        MoveOp::Changes { .. } => MoveReply::Changes(ChangePage {
            takeovers: vec![(
                SplitPoint { since: sample_version(), from: Some(("b".into(), 8)), is_recorded: true },
                sample_slots(),
            )],
            since_view: Some((7, Duration::from_secs(6))),
            member_for: Some(Duration::from_secs(9)),
            restored: vec![(label, sample_slots())],
            confirming: vec![(label, sample_slots()); 2],
            keys: vec![make_key(b"k")],
            has_more: true,
        }),
    }
}

const SAMPLE_PROMISE: LockPromise =
    LockPromise { number: 3, ttl: Duration::from_secs(4), clock_ms: 5, cut_off_for: Duration::from_secs(6) };

pub(super) fn sample_lock_report() -> LockReport {
    let end = RunEnd { locks_left: Duration::from_secs(1), clock_ms: 2, is_gone: true };
    let run = |end| RunReport { name: "c".into(), incarnation: 7, unlisted_for: Duration::from_secs(8), end };
    LockReport {
        incarnation: 9,
        view: u64::MAX,
        promise: Some(SAMPLE_PROMISE),
        runs: vec![run(None), run(Some(end))],
        incomplete_for: Duration::from_secs(10),
        held: sample_slots(),
        locks_left: Duration::from_secs(11),
        fence: 12,
    }
}

fn ticket_call(op: TicketOp) -> ControlCall {
    ControlCall::Ticket(TicketCall { group: "users".into(), key: make_key(b"k\xff/"), op })
}

fn records_call(op: RecordsOp) -> ControlCall {
    ControlCall::Records(RecordsCall { group: "users".into(), op })
}

fn sample_record_key() -> RecordKey {
    RecordKey::new("users", make_key(b"k\xff"))
}

pub(super) fn sample_records() -> Vec<Record> {
    let id = || sample_record_key().at(sample_version());
    let tags = ["de", "shoes"].map(|tag| Tag::of(tag.as_bytes())).into_iter().collect();
    let rich = Value::from("{}").with_content_type("application/json").with_tags(tags);
    let put = |value: Value| Record { written_ms: 7, ..Record::new(id(), Change::Put(value)) };
    vec![
        Record::new(id(), Change::Delete).with_idempotency_key("0f3a"),
        put("".into()),
        put(rich).with_ttl(Some(Duration::from_millis(90_001))),
    ]
}

pub(super) fn sample_flush_marks() -> Vec<RecordMark> {
    vec![RecordMark { written_ms: 9, ..RecordMark::new(sample_record_key(), sample_version()) }]
}

/// Returns write-behind calls of every kind.
pub(super) fn sample_records_calls() -> Vec<ControlCall> {
    let (id, many) = (sample_record_key().at(sample_version()), vec![sample_flush_marks()[0].clone(); RECORDS_MAX]);
    let tells = [FetchCursor::Start, FetchCursor::Record(id.clone()), FetchCursor::Mark(sample_record_key())]
        .map(|after| RecordsOp::Fetch { slots: sample_slots(), after });
    let all = [
        RecordsOp::Replicate { records: sample_records(), marks: sample_flush_marks(), horizon: Version::ZERO },
        RecordsOp::Replicate { records: Vec::new(), marks: many, horizon: Version::ZERO },
        RecordsOp::Replicate { records: Vec::new(), marks: Vec::new(), horizon: sample_version() },
        RecordsOp::Forget { slots: sample_slots() },
        RecordsOp::RollBack { id },
        RecordsOp::AwaitRecovery { successors: None },
        RecordsOp::AwaitRecovery { successors: Some(u64::MAX) },
    ];
    tells.into_iter().chain(all).map(records_call).collect()
}

pub(super) fn entry(key: &str, value: Option<Value>, ttl_left: Option<Duration>) -> PeerEntry {
    let key = Key::copy_from(key.as_bytes()).expect("1 to 1024 bytes");
    PeerEntry {
        key,
        value,
        meta: PeerMeta {
            version: sample_version(),
            age: Duration::from_millis(1_234),
            ttl_left,
            load_start: HybridTime::from_bits(5),
        },
        stale_for: Duration::from_millis(if ttl_left == Some(Duration::ZERO) { 90_500 } else { 0 }),
        rank: Some(match ttl_left {
            Some(Duration::ZERO) => EvictionRank::Put { is_active: false, heat: 1 },
            Some(_) => EvictionRank::Lru { idle: Duration::from_secs(7) },
            None => EvictionRank::S3Fifo { is_in_main: true, heat: 2 },
        }),
    }
}
