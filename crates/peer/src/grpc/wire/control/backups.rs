//! The messages about a group's second copies.

use std::sync::Arc;

use bytes::Bytes;
use larder_core::{
    Error, GROUPS_MAX, Key, Version,
    internal::{
        AnnouncedLabel, BackupOp, BackupStatus, CopyLabel, CopyReceipt, CopyStart, CopyUpdate, EntryPage, FoundCopies,
        KnownCopy, LabelStage, SaltedSource,
    },
    membership::MEMBERS_MAX,
    placement::{SLOT_COUNT, Slot, SlotSet},
};

use super::{
    entries::Entries,
    fields::{Counted, Millis, MillisCeil, Required, Slots, SlotsOrEmpty, Text, invalid, parse_counted},
    mapping::{Format, message, oneof},
};
use crate::grpc::{
    proto::{self, request::Op},
    wire::convert::{encode_version, parse_version},
};

/// The most keys in each list of a page. A node sends far fewer.
const PAGE_KEYS_MAX: usize = 8_192;

/// The most copies or takeovers in a list. No two of them share a slot.
pub(super) const SLOT_SETS_MAX: usize = SLOT_COUNT as usize;

pub(super) type Label = Required<proto::CopyLabel>;
type LabelList = Counted<SLOT_SETS_MAX, proto::AnnouncedLabels>;
pub(super) type PageKeys = Counted<PAGE_KEYS_MAX, proto::Keys>;

oneof! {
    BackupOp <=> Op {
        Announce(labels) <=> AnnounceLabels(labels);
        Update(update) <=> UpdateCopy(update);
        Find { term, slots } <=> FindCopies { term: Required<Version>, slots: Slots };
        Leave {} <=> LeaveCopies {};
    }

    pub(super) fn encode_op(op: &BackupOp) {
        BackupOp::Begin { label, slots, start } => encode_begin(label, slots, *start),
    }

    pub(super) fn parse_op(op: Op) {
        Op::BeginCopy(begin) | Op::MoveCopy(begin) => parse_begin(*begin)?,
        _ => return Err(invalid("expected a message about copies")),
    }
}

fn encode_begin(label: &CopyLabel, slots: &SlotSet, start: CopyStart) -> Op {
    let begin = proto::BeginCopy {
        label: Label::encode(label),
        slots: Slots::encode(slots),
        is_backup: start != CopyStart::Elsewhere,
        is_staged: start == CopyStart::Staged,
        continues: None,
        is_merged: start == CopyStart::Merged,
    };
    match start {
        CopyStart::Elsewhere | CopyStart::Empty => Op::BeginCopy(Box::new(begin)),
        CopyStart::Staged | CopyStart::Merged => Op::MoveCopy(Box::new(begin)),
        CopyStart::Continued(id) => {
            Op::MoveCopy(Box::new(proto::BeginCopy { continues: Some(encode_version(id)), ..begin }))
        }
    }
}

fn parse_begin(begin: proto::BeginCopy) -> Result<BackupOp, Error> {
    let start = match begin.continues {
        Some(id) => CopyStart::Continued(parse_version(id)),
        None if begin.is_merged => CopyStart::Merged,
        None if begin.is_staged => CopyStart::Staged,
        None if begin.is_backup => CopyStart::Empty,
        None => CopyStart::Elsewhere,
    };
    Ok(BackupOp::Begin { label: Label::parse(begin.label)?, slots: Slots::parse(begin.slots)?, start })
}

message! { CopyLabel <=> CopyLabel { term: Required<Version>, id: Required<Version> } }

message! { labels: Vec<AnnouncedLabel> <=> AnnounceLabels { labels as list: LabelList } }

message! { labels: Vec<AnnouncedLabel> <=> AnnouncedLabels { labels: Vec<proto::AnnouncedLabel> } }

message! { AnnouncedLabel <=> AnnouncedLabel { label: Label, slots: SlotNumbers, stage: proto::LabelStage } }

impl Format for proto::LabelStage {
    type Core = LabelStage;
    type Wire = i32;

    fn encode(stage: &LabelStage) -> i32 {
        match stage {
            LabelStage::Arriving => Self::Arriving.into(),
            LabelStage::Empty => Self::Empty.into(),
            LabelStage::InUse => Self::InUse.into(),
        }
    }

    fn parse(number: i32) -> Result<LabelStage, Error> {
        match Self::try_from(number) {
            Ok(Self::Arriving) => Ok(LabelStage::Arriving),
            Ok(Self::Empty) => Ok(LabelStage::Empty),
            Ok(Self::InUse) => Ok(LabelStage::InUse),
            Err(_) => Err(invalid("a label has an unknown stage")),
        }
    }
}

message! {
    CopyUpdate <=> UpdateCopy {
        label: Label,
        number: u64,
        seen_clock: u64,
        refused_count: u32,
        frozen: SlotsOrEmpty,
        is_partial: bool,
        stays_outside_zone: bool,
        earlier_pages: u32,
        has_more: bool,
        page: PageOrEmpty,
        read_keys: PageKeys,
    }
}

impl Format for proto::CopyReceipt {
    type Core = CopyReceipt;
    type Wire = Self;

    fn encode(receipt: &CopyReceipt) -> Self {
        Self {
            refused: SlotsOrEmpty::encode(&receipt.refused),
            clock: receipt.clock,
            is_trusted: receipt.is_trusted,
            gap_count: receipt.gap_count,
            is_full: receipt.is_full,
            min_members: receipt.min_members,
            unpatched: PageKeys::encode(&receipt.unpatched),
        }
    }

    fn parse(receipt: Self) -> Result<CopyReceipt, Error> {
        let Self { refused, clock, is_trusted, gap_count, is_full, min_members, unpatched } = receipt;
        let (refused, unpatched) = (SlotsOrEmpty::parse(refused)?, PageKeys::parse(unpatched)?);
        Ok(CopyReceipt { refused, clock, is_trusted, gap_count, is_full, min_members, unpatched })
    }
}

/// The page of an update. An absent page has no changes.
struct PageOrEmpty;

impl Format for PageOrEmpty {
    type Core = EntryPage;
    type Wire = Option<proto::EntryPage>;

    fn encode(page: &EntryPage) -> Option<proto::EntryPage> {
        Some(encode_page(page, None))
    }

    fn parse(page: Option<proto::EntryPage>) -> Result<EntryPage, Error> {
        parse_page(page.unwrap_or_default())
    }
}

pub(super) fn encode_page(page: &EntryPage, next: Option<u32>) -> proto::EntryPage {
    let EntryPage { entries, removed, omitted, patches, is_partial, definition_id, source } = page;
    proto::EntryPage {
        entries: Entries::encode(entries),
        removed: PageKeys::encode(removed),
        omitted: PageKeys::encode(omitted),
        is_partial: *is_partial,
        definition_id: *definition_id,
        source_id: source.as_ref().map(|source| source.id.clone().into()),
        source_salt: source.as_ref().map_or(0, |source| source.salt),
        patches: Entries::encode(patches),
        next,
    }
}

pub(super) fn parse_page(page: proto::EntryPage) -> Result<EntryPage, Error> {
    Ok(EntryPage {
        entries: Entries::parse(page.entries)?,
        removed: PageKeys::parse(page.removed)?,
        omitted: PageKeys::parse(page.omitted)?,
        is_partial: page.is_partial,
        definition_id: page.definition_id,
        source: page.source_id.map(|id| SaltedSource { salt: page.source_salt, id: id.into() }),
        patches: Entries::parse(page.patches)?,
    })
}

message! { keys: Vec<Key> <=> Keys { keys: Vec<Key> } }

impl Format for proto::FoundCopies {
    type Core = FoundCopies;
    type Wire = Self;

    fn encode(found: &FoundCopies) -> Self {
        let FoundCopies {
            incarnation,
            copies,
            members,
            pending,
            in_own_store,
            announced,
            covered_for,
            misses_no_member,
        } = found;
        let lists = proto::KnownCopies {
            copies: Vec::<proto::KnownCopy>::encode(copies),
            members: Vec::<proto::NodeRun>::encode(members),
        };
        Self {
            incarnation: *incarnation,
            lists: prost::Message::encode_to_vec(&lists).into(),
            pending: SlotsOrEmpty::encode(pending),
            in_own_store: SlotsOrEmpty::encode(in_own_store),
            announced: LabelList::encode(announced),
            covered_for_ms: Option::<Millis>::encode(covered_for),
            misses_no_member: *misses_no_member,
        }
    }

    fn parse(found: Self) -> Result<FoundCopies, Error> {
        let Self { incarnation, lists, pending, in_own_store, announced, covered_for_ms, misses_no_member } = found;
        let proto::KnownCopies { copies, members } = parse_counted(lists, SLOT_SETS_MAX + MEMBERS_MAX)?;
        Ok(FoundCopies {
            incarnation,
            copies: Vec::<proto::KnownCopy>::parse(copies)?,
            members: Vec::<proto::NodeRun>::parse(members)?,
            pending: SlotsOrEmpty::parse(pending)?,
            in_own_store: SlotsOrEmpty::parse(in_own_store)?,
            announced: LabelList::parse(announced)?,
            covered_for: Option::<Millis>::parse(covered_for_ms)?,
            misses_no_member,
        })
    }
}

message! {
    KnownCopy <=> KnownCopy {
        label: Label,
        slots: SlotNumbers,
        offered_for: Option<Text>,
        latest_ago as latest_ago_ms: Option<MillisCeil>,
        is_owner_gone: bool,
        is_partial: bool,
    }
}

message! {
    BackupStatus <=> BackupStatus {
        view: u64,
        groups: GroupList,
        is_copying: bool,
    }
}

/// Names separated by spaces. The receiver keeps the first [`GROUPS_MAX`].
struct GroupList;

impl Format for GroupList {
    type Core = Vec<Arc<str>>;
    type Wire = String;

    fn encode(groups: &Self::Core) -> String {
        groups.join(" ")
    }

    fn parse(text: String) -> Result<Self::Core, Error> {
        Ok(text.split_whitespace().take(GROUPS_MAX).map(Arc::from).collect())
    }
}

/// A list of the slots' numbers, which is shorter than a bitmap for each of many disjoint sets.
pub(super) struct SlotNumbers;

impl Format for SlotNumbers {
    type Core = SlotSet;
    type Wire = Bytes;

    fn encode(slots: &SlotSet) -> Bytes {
        slots.iter().flat_map(|slot| slot.number().to_le_bytes()).collect()
    }

    fn parse(list: Bytes) -> Result<SlotSet, Error> {
        let slots = list.chunks(2).map(|bytes| Slot::new(u16::from_le_bytes(bytes.try_into().ok()?)));
        slots.collect::<Option<_>>().ok_or_else(|| invalid("a copy has a slot that does not exist"))
    }
}
