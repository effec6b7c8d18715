//! Converts the messages about a group's second copies to and from protobuf.

use std::sync::Arc;

use larder_core::{
    Error, GROUPS_MAX, Key,
    internal::{
        BackupOp, BackupReply, BackupStatus, CopyLabel, CopyPage, CopyReceipt, CopyUpdate, FoundCopies, KnownCopy,
    },
    membership::MEMBERS_MAX,
    placement::{SLOT_COUNT, Slot},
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
        BackupOp::Begin { label, slots, is_holder } => Op::BeginCopy(Box::new(proto::BeginCopy {
            label: Some(encode_label(*label)),
            slots: encode_slots(slots),
            is_holder: *is_holder,
        })),
        BackupOp::Update(CopyUpdate { label, number, seen_clock, refused_count, ended, page }) => {
            Op::UpdateCopy(Box::new(proto::UpdateCopy {
                label: Some(encode_label(*label)),
                number: *number,
                seen_clock: *seen_clock,
                refused_count: *refused_count,
                ended: encode_optional_slots(ended),
                page: Some(encode_page(page, None)),
            }))
        }
        BackupOp::Find { term, slots } => {
            Op::FindCopies(proto::FindCopies { term: Some(encode_version(*term)), slots: encode_slots(slots) })
        }
        BackupOp::Fetch { label, slots, position } => Op::FetchCopy(Box::new(proto::FetchCopy {
            label: Some(encode_label(*label)),
            slots: encode_slots(slots),
            position: *position,
        })),
    }
}

pub(super) fn parse_op(op: Op) -> Result<BackupOp, Error> {
    Ok(match op {
        Op::BeginCopy(op) => {
            BackupOp::Begin { label: parse_label(op.label)?, slots: parse_slots(&op.slots)?, is_holder: op.is_holder }
        }
        Op::UpdateCopy(op) => {
            let proto::UpdateCopy { label, number, seen_clock, refused_count, ended, page } = *op;
            let (label, page) = (parse_label(label)?, parse_page(page.unwrap_or_default())?);
            let ended = parse_optional_slots(&ended)?;
            BackupOp::Update(CopyUpdate { label, number, seen_clock, refused_count, ended, page })
        }
        Op::FindCopies(op) => BackupOp::Find { term: parse_term(op.term)?, slots: parse_slots(&op.slots)? },
        Op::FetchCopy(op) => {
            BackupOp::Fetch { label: parse_label(op.label)?, slots: parse_slots(&op.slots)?, position: op.position }
        }
        _ => return Err(invalid("expected a message about copies")),
    })
}

pub(super) fn encode_reply(reply: BackupReply) -> Outcome {
    match reply {
        BackupReply::Receipt(CopyReceipt { refused, clock, is_trusted, gap_count }) => {
            Outcome::CopyReceipt(proto::CopyReceipt {
                refused: encode_optional_slots(&refused),
                clock,
                is_trusted,
                gap_count,
            })
        }
        BackupReply::Found(FoundCopies { incarnation, copies, witnesses }) => {
            let copy = |KnownCopy { label, slots, offered_for }| proto::KnownCopy {
                label: Some(encode_label(label)),
                slots: slots.iter().flat_map(|slot| slot.number().to_le_bytes()).collect(),
                offered_for: offered_for.as_deref().map(str::to_owned),
            };
            let witness = |(name, incarnation): (Arc<str>, u32)| proto::Witness { name: name.to_string(), incarnation };
            let lists = proto::KnownCopies {
                copies: copies.into_iter().map(copy).collect(),
                witnesses: witnesses.into_iter().map(witness).collect(),
            };
            Outcome::FoundCopies(proto::FoundCopies { incarnation, lists: lists.encode_to_vec().into() })
        }
        BackupReply::Page(page, next) => Outcome::CopyPage(Box::new(encode_page(&page, next))),
    }
}

pub(super) fn parse_reply(op: &BackupOp, outcome: Outcome) -> Result<BackupReply, Error> {
    Ok(match (op, outcome) {
        (BackupOp::Begin { .. } | BackupOp::Update(_), Outcome::CopyReceipt(receipt)) => {
            let proto::CopyReceipt { refused, clock, is_trusted, gap_count } = receipt;
            BackupReply::Receipt(CopyReceipt { refused: parse_optional_slots(&refused)?, clock, is_trusted, gap_count })
        }
        (BackupOp::Find { .. }, Outcome::FoundCopies(proto::FoundCopies { incarnation, lists })) => {
            let proto::KnownCopies { copies, witnesses } = parse_counted(lists, usize::from(SLOT_COUNT) + MEMBERS_MAX)?;
            let copies = copies.into_iter().map(parse_known_copy).collect::<Result<_, _>>()?;
            let witnesses = witnesses.into_iter().map(|witness| (witness.name.into(), witness.incarnation)).collect();
            BackupReply::Found(FoundCopies { incarnation, copies, witnesses })
        }
        (BackupOp::Fetch { .. }, Outcome::CopyPage(page)) => {
            let next = page.next;
            BackupReply::Page(parse_page(*page)?, next)
        }
        _ => return Err(invalid("the response does not match the request")),
    })
}

pub(super) fn encode_status(BackupStatus { view, groups, is_copying }: BackupStatus) -> proto::BackupStatus {
    proto::BackupStatus { view, groups: groups.join(" "), is_copying }
}

pub(super) fn parse_status(proto::BackupStatus { view, groups, is_copying }: proto::BackupStatus) -> BackupStatus {
    BackupStatus { view, groups: groups.split_whitespace().take(GROUPS_MAX).map(Arc::from).collect(), is_copying }
}

fn parse_known_copy(proto::KnownCopy { label, slots, offered_for }: proto::KnownCopy) -> Result<KnownCopy, Error> {
    let slots = slots.chunks(2).map(|bytes| Slot::new(u16::from_le_bytes(bytes.try_into().ok()?)));
    let slots = slots.collect::<Option<_>>().ok_or_else(|| invalid("a copy has a slot that does not exist"))?;
    Ok(KnownCopy { label: parse_label(label)?, slots, offered_for: offered_for.map(Arc::from) })
}

fn encode_label(CopyLabel { term, id }: CopyLabel) -> proto::CopyLabel {
    proto::CopyLabel { term: Some(encode_version(term)), id: Some(encode_version(id)) }
}

fn parse_label(label: Option<proto::CopyLabel>) -> Result<CopyLabel, Error> {
    let label = label.unwrap_or_default();
    Ok(CopyLabel { term: parse_term(label.term)?, id: parse_term(label.id)? })
}

fn encode_page(CopyPage { entries, removed, large }: &CopyPage, next: Option<u32>) -> proto::CopyPage {
    let keys = |keys: &[Key]| proto::Keys { keys: keys.iter().map(Key::to_bytes).collect() }.encode_to_vec().into();
    proto::CopyPage { entries: entries::encode(entries), removed: keys(removed), large: keys(large), next }
}

fn parse_page(proto::CopyPage { entries, removed, large, .. }: proto::CopyPage) -> Result<CopyPage, Error> {
    let keys = |list| {
        let proto::Keys { keys } = parse_counted(list, PAGE_KEYS_MAX)?;
        keys.iter().map(|key| Key::copy_from(key)).collect::<Result<_, _>>()
    };
    Ok(CopyPage { entries: entries::parse(entries)?, removed: keys(removed)?, large: keys(large)? })
}
