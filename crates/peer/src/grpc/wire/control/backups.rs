//! Converts the messages about a group's second copies to and from protobuf.

use std::sync::Arc;

use bytes::Bytes;
use larder_core::{
    Error, GROUPS_MAX, Key,
    internal::{
        BackupOp, BackupReply, BackupStatus, ChangePage, CopyLabel, CopyPage, CopyReceipt, CopyStart, CopyUpdate,
        FoundCopies, HandedCopy, KnownCopy, SlotTakeover,
    },
    membership::MEMBERS_MAX,
    placement::{SLOT_COUNT, Slot, SlotSet},
};
use prost::Message;

use super::{
    entries,
    fields::{
        encode_optional_slots, encode_slots, invalid, parse_counted, parse_optional_slots, parse_slots, parse_term,
    },
};
use crate::grpc::{
    proto::{self, answer::Outcome, request::Op},
    wire::convert::encode_version,
};

/// The most keys in each list of a page. A node sends far fewer.
const PAGE_KEYS_MAX: usize = 8_192;

pub(super) fn encode_op(op: &BackupOp) -> Op {
    match op {
        BackupOp::Begin { label, slots, start } => encode_begin(*label, slots, *start),
        BackupOp::Update(update) => Op::UpdateCopy(Box::new(proto::UpdateCopy {
            label: Some(encode_label(update.label)),
            number: update.number,
            seen_clock: update.seen_clock,
            refused_count: update.refused_count,
            ended: encode_optional_slots(&update.ended),
            frozen: encode_optional_slots(&update.frozen),
            is_partial: update.is_partial,
            stays_outside_zone: update.stays_outside_zone,
            earlier_pages: update.earlier_pages,
            has_more: update.has_more,
            page: Some(encode_page(&update.page, None)),
        })),
        BackupOp::Find { term, slots } => {
            Op::FindCopies(proto::FindCopies { term: Some(encode_version(*term)), slots: encode_slots(slots) })
        }
        BackupOp::Fetch { label, slots, position } => Op::FetchCopy(Box::new(proto::FetchCopy {
            label: Some(encode_label(*label)),
            slots: encode_slots(slots),
            position: *position,
        })),
        BackupOp::Read { label, key } => {
            Op::ReadCopy(Box::new(proto::ReadCopy { label: Some(encode_label(*label)), key: key.to_bytes() }))
        }
        BackupOp::Take { term, slots } => {
            Op::TakeCopies(proto::TakeCopies { term: Some(encode_version(*term)), slots: encode_optional_slots(slots) })
        }
        BackupOp::Leave => Op::LeaveCopies(proto::LeaveCopies {}),
        BackupOp::Changes { slots, after } => {
            Op::AskChanges(proto::AskChanges { slots: encode_slots(slots), after: after.as_ref().map(Key::to_bytes) })
        }
    }
}

fn encode_begin(label: CopyLabel, slots: &SlotSet, start: CopyStart) -> Op {
    let begin = proto::BeginCopy {
        label: Some(encode_label(label)),
        slots: encode_slots(slots),
        is_backup: start != CopyStart::Elsewhere,
        is_staged: start == CopyStart::Staged,
        continues: None,
    };
    match start {
        CopyStart::Elsewhere | CopyStart::Empty => Op::BeginCopy(Box::new(begin)),
        CopyStart::Staged => Op::MoveCopy(Box::new(begin)),
        CopyStart::Continued(id) => {
            Op::MoveCopy(Box::new(proto::BeginCopy { continues: Some(encode_version(id)), ..begin }))
        }
    }
}

pub(super) fn parse_op(op: Op) -> Result<BackupOp, Error> {
    Ok(match op {
        Op::BeginCopy(op) | Op::MoveCopy(op) => {
            let start = match op.continues {
                Some(id) => CopyStart::Continued(parse_term(Some(id))?),
                None if op.is_staged => CopyStart::Staged,
                None if op.is_backup => CopyStart::Empty,
                None => CopyStart::Elsewhere,
            };
            BackupOp::Begin { label: parse_label(op.label)?, slots: parse_slots(&op.slots)?, start }
        }
        Op::UpdateCopy(op) => BackupOp::Update(CopyUpdate {
            label: parse_label(op.label)?,
            number: op.number,
            seen_clock: op.seen_clock,
            refused_count: op.refused_count,
            ended: parse_optional_slots(&op.ended)?,
            frozen: parse_optional_slots(&op.frozen)?,
            is_partial: op.is_partial,
            stays_outside_zone: op.stays_outside_zone,
            earlier_pages: op.earlier_pages,
            has_more: op.has_more,
            page: parse_page(op.page.unwrap_or_default())?,
        }),
        Op::FindCopies(op) => BackupOp::Find { term: parse_term(op.term)?, slots: parse_slots(&op.slots)? },
        Op::FetchCopy(op) => {
            BackupOp::Fetch { label: parse_label(op.label)?, slots: parse_slots(&op.slots)?, position: op.position }
        }
        Op::ReadCopy(op) => BackupOp::Read { label: parse_label(op.label)?, key: Key::copy_from(&op.key)? },
        Op::TakeCopies(op) => BackupOp::Take { term: parse_term(op.term)?, slots: parse_optional_slots(&op.slots)? },
        Op::LeaveCopies(_) => BackupOp::Leave,
        Op::AskChanges(op) => {
            let after = op.after.as_deref().map(Key::copy_from).transpose()?;
            BackupOp::Changes { slots: parse_slots(&op.slots)?, after }
        }
        _ => return Err(invalid("expected a message about copies")),
    })
}

pub(super) fn encode_reply(reply: BackupReply) -> Outcome {
    match reply {
        BackupReply::Receipt(CopyReceipt { refused, clock, is_trusted, gap_count, can_move, can_patch, is_full }) => {
            let refused = encode_optional_slots(&refused);
            Outcome::CopyReceipt(proto::CopyReceipt {
                refused,
                clock,
                is_trusted,
                gap_count,
                can_move,
                can_patch,
                is_full,
            })
        }
        BackupReply::Found(FoundCopies { incarnation, copies, witnesses, pending, can_move }) => {
            let lists = proto::KnownCopies {
                copies: copies.into_iter().map(encode_known_copy).collect(),
                witnesses: witnesses.into_iter().map(encode_run).collect(),
            };
            let lists = lists.encode_to_vec().into();
            let pending = encode_optional_slots(&pending);
            Outcome::FoundCopies(proto::FoundCopies { incarnation, lists, pending, can_move })
        }
        BackupReply::Page(page, next) => Outcome::CopyPage(Box::new(encode_page(&page, next))),
        BackupReply::Handed(copies) => {
            let list = proto::HandedCopyList { copies: copies.into_iter().map(encode_handed_copy).collect() };
            Outcome::HandedCopies(proto::HandedCopies { list: list.encode_to_vec().into() })
        }
        BackupReply::Changes(page) => Outcome::Changes(encode_changes(page)),
    }
}

pub(super) fn parse_reply(op: &BackupOp, outcome: Outcome) -> Result<BackupReply, Error> {
    Ok(match (op, outcome) {
        (BackupOp::Begin { .. } | BackupOp::Update(_) | BackupOp::Leave, Outcome::CopyReceipt(receipt)) => {
            let proto::CopyReceipt { refused, clock, is_trusted, gap_count, can_move, can_patch, is_full } = receipt;
            let refused = parse_optional_slots(&refused)?;
            BackupReply::Receipt(CopyReceipt { refused, clock, is_trusted, gap_count, can_move, can_patch, is_full })
        }
        (BackupOp::Find { .. }, Outcome::FoundCopies(found)) => {
            let proto::FoundCopies { incarnation, lists, pending, can_move } = found;
            let proto::KnownCopies { copies, witnesses } = parse_counted(lists, usize::from(SLOT_COUNT) + MEMBERS_MAX)?;
            BackupReply::Found(FoundCopies {
                incarnation,
                copies: copies.into_iter().map(parse_known_copy).collect::<Result<_, _>>()?,
                witnesses: witnesses.into_iter().map(parse_run).collect(),
                pending: parse_optional_slots(&pending)?,
                can_move,
            })
        }
        (BackupOp::Fetch { .. } | BackupOp::Read { .. }, Outcome::CopyPage(page)) => {
            let next = page.next;
            BackupReply::Page(parse_page(*page)?, next)
        }
        (BackupOp::Take { .. }, Outcome::HandedCopies(handed)) => {
            let proto::HandedCopyList { copies } = parse_counted(handed.list, usize::from(SLOT_COUNT))?;
            BackupReply::Handed(copies.into_iter().map(parse_handed_copy).collect::<Result<_, _>>()?)
        }
        (BackupOp::Changes { .. }, Outcome::Changes(changes)) => BackupReply::Changes(parse_changes(changes)?),
        _ => return Err(invalid("the response does not match the request")),
    })
}

pub(super) fn encode_status(BackupStatus { view, groups, is_copying }: BackupStatus) -> proto::BackupStatus {
    proto::BackupStatus { view, groups: groups.join(" "), is_copying }
}

pub(super) fn parse_status(proto::BackupStatus { view, groups, is_copying }: proto::BackupStatus) -> BackupStatus {
    BackupStatus { view, groups: groups.split_whitespace().take(GROUPS_MAX).map(Arc::from).collect(), is_copying }
}

fn encode_known_copy(KnownCopy { label, slots, offered_for, is_partial }: KnownCopy) -> proto::KnownCopy {
    let offered_for = offered_for.as_deref().map(str::to_owned);
    proto::KnownCopy { label: Some(encode_label(label)), slots: encode_slot_list(&slots), offered_for, is_partial }
}

fn parse_known_copy(copy: proto::KnownCopy) -> Result<KnownCopy, Error> {
    Ok(KnownCopy {
        label: parse_label(copy.label)?,
        slots: parse_slot_list(&copy.slots)?,
        offered_for: copy.offered_for.map(Arc::from),
        is_partial: copy.is_partial,
    })
}

fn encode_handed_copy(HandedCopy { label, slots, also_on }: HandedCopy) -> proto::HandedCopy {
    let also_on = also_on.as_deref().map(str::to_owned);
    proto::HandedCopy { label: Some(encode_label(label)), slots: encode_slot_list(&slots), also_on }
}

fn parse_handed_copy(proto::HandedCopy { label, slots, also_on }: proto::HandedCopy) -> Result<HandedCopy, Error> {
    Ok(HandedCopy { label: parse_label(label)?, slots: parse_slot_list(&slots)?, also_on: also_on.map(Arc::from) })
}

fn encode_changes(ChangePage { takeovers, restored, keys, has_more }: ChangePage) -> proto::Changes {
    let takeover = |(SlotTakeover { since, from, is_recorded }, slots): (SlotTakeover, SlotSet)| proto::SlotTakeover {
        is_recorded,
        since: Some(encode_version(since)),
        from: from.map(encode_run),
        slots: encode_slot_list(&slots),
    };
    let copy = |(label, slots)| encode_known_copy(KnownCopy { label, slots, offered_for: None, is_partial: false });
    let lists = proto::ChangeLists {
        takeovers: takeovers.into_iter().map(takeover).collect(),
        restored: restored.into_iter().map(copy).collect(),
    };
    proto::Changes { lists: lists.encode_to_vec().into(), keys: encode_keys(&keys), has_more }
}

fn parse_changes(proto::Changes { lists, keys, has_more }: proto::Changes) -> Result<ChangePage, Error> {
    let proto::ChangeLists { takeovers, restored } = parse_counted(lists, 2 * usize::from(SLOT_COUNT))?;
    let takeover = |proto::SlotTakeover { since, from, slots, is_recorded }| {
        Ok((
            SlotTakeover { since: parse_term(since)?, from: from.map(parse_run), is_recorded },
            parse_slot_list(&slots)?,
        ))
    };
    let copy = |copy| parse_known_copy(copy).map(|copy| (copy.label, copy.slots));
    Ok(ChangePage {
        takeovers: takeovers.into_iter().map(takeover).collect::<Result<_, Error>>()?,
        restored: restored.into_iter().map(copy).collect::<Result<_, _>>()?,
        keys: parse_keys(keys)?,
        has_more,
    })
}

fn encode_run((name, incarnation): (Arc<str>, u32)) -> proto::Witness {
    proto::Witness { name: name.to_string(), incarnation }
}

fn parse_run(run: proto::Witness) -> (Arc<str>, u32) {
    (run.name.into(), run.incarnation)
}

/// Lists the slots' numbers, which is shorter than a bitmap for each of many disjoint sets.
fn encode_slot_list(slots: &SlotSet) -> Bytes {
    slots.iter().flat_map(|slot| slot.number().to_le_bytes()).collect()
}

fn parse_slot_list(list: &[u8]) -> Result<SlotSet, Error> {
    let slots = list.chunks(2).map(|bytes| Slot::new(u16::from_le_bytes(bytes.try_into().ok()?)));
    slots.collect::<Option<_>>().ok_or_else(|| invalid("a copy has a slot that does not exist"))
}

fn encode_label(CopyLabel { term, id }: CopyLabel) -> proto::CopyLabel {
    proto::CopyLabel { term: Some(encode_version(term)), id: Some(encode_version(id)) }
}

fn parse_label(label: Option<proto::CopyLabel>) -> Result<CopyLabel, Error> {
    let label = label.unwrap_or_default();
    Ok(CopyLabel { term: parse_term(label.term)?, id: parse_term(label.id)? })
}

fn encode_page(CopyPage { entries, removed, large, patches }: &CopyPage, next: Option<u32>) -> proto::CopyPage {
    let entries = entries::encode(entries);
    let patches = if patches.is_empty() { Bytes::new() } else { entries::encode(patches) };
    proto::CopyPage { entries, removed: encode_keys(removed), large: encode_keys(large), next, patches }
}

fn parse_page(proto::CopyPage { entries, removed, large, patches, .. }: proto::CopyPage) -> Result<CopyPage, Error> {
    let patches = if patches.is_empty() { Vec::new() } else { entries::parse(patches)? };
    Ok(CopyPage {
        entries: entries::parse(entries)?,
        removed: parse_keys(removed)?,
        large: parse_keys(large)?,
        patches,
    })
}

fn encode_keys(keys: &[Key]) -> Bytes {
    proto::Keys { keys: keys.iter().map(Key::to_bytes).collect() }.encode_to_vec().into()
}

fn parse_keys(list: Bytes) -> Result<Vec<Key>, Error> {
    let proto::Keys { keys } = parse_counted(list, PAGE_KEYS_MAX)?;
    keys.iter().map(|key| Key::copy_from(key)).collect()
}
