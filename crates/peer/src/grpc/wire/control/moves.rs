//! The messages with which a new owner gets the values of its slots.
//!
//! On the wire, a release has the form of a copy's label, and its end has the form of a request for a page.

use larder_core::{
    Error, Key, Version,
    internal::{ChangePage, CopyLabel, HandedCopy, MoveOp, PageRequest, SourceId, SplitPoint},
    placement::SlotSet,
};

use super::{
    backups::{Label, PageKeys, SLOT_SETS_MAX, SlotNumbers},
    fields::{Counted, Millis, Required, Slots, SlotsOrEmpty, Text, invalid, parse_counted},
    mapping::{Format, message, oneof},
};
use crate::grpc::proto::{self, request::Op};

/// The position that stands for [`MoveOp::Finish`].
const FINISH_POSITION: u32 = u32::MAX;

oneof! {
    MoveOp <=> Op {
        Locate { term, slots } <=> LocateCopies { term: Required<Version>, slots: SlotsOrEmpty };
        Fetch(source, PageRequest::Keys(keys)) <=> FetchKeys { source as label: SourceId, keys: PageKeys };
        Fetch(source, PageRequest::Miss(key)) <=> ReadKey { source as label: SourceId, key: Key };
        Changes { slots, after } <=> AskChanges { slots: Slots, after: Option<Key> };
    }

    pub(super) fn encode_op(op: &MoveOp) {
        MoveOp::Fetch(source, PageRequest::Next { slots, position }) => encode_fetch(*source, slots, *position),
        MoveOp::Finish { term, slots } => encode_fetch(SourceId::Release(*term), slots, FINISH_POSITION),
    }

    pub(super) fn parse_op(op: Op) {
        Op::FetchPage(fetch) => parse_fetch(*fetch)?,
        _ => return Err(invalid("expected a message about a move")),
    }
}

fn encode_fetch(source: SourceId, slots: &SlotSet, position: u32) -> Op {
    Op::FetchPage(Box::new(proto::FetchPage {
        label: SourceId::encode(&source),
        slots: Slots::encode(slots),
        position,
    }))
}

fn parse_fetch(fetch: proto::FetchPage) -> Result<MoveOp, Error> {
    let slots = Slots::parse(fetch.slots)?;
    Ok(match (SourceId::parse(fetch.label)?, fetch.position) {
        (SourceId::Release(term), FINISH_POSITION) => MoveOp::Finish { term, slots },
        (source, position) => MoveOp::Fetch(source, PageRequest::Next { slots, position }),
    })
}

impl Format for SourceId {
    type Core = Self;
    type Wire = Option<proto::CopyLabel>;

    fn encode(source: &Self) -> Self::Wire {
        match *source {
            Self::Release(term) => Label::encode(&CopyLabel { term, id: Version::ZERO }),
            Self::Copy(label) => Label::encode(&label),
            Self::Saved => None,
        }
    }

    fn parse(label: Self::Wire) -> Result<Self, Error> {
        if label.is_none() {
            return Ok(Self::Saved);
        }
        let label = Label::parse(label)?;
        Ok(if label.id == Version::ZERO { Self::Release(label.term) } else { Self::Copy(label) })
    }
}

message! { copies: Vec<HandedCopy> <=> HandedCopies { copies as list: Counted<SLOT_SETS_MAX, proto::HandedCopyList> } }

message! { copies: Vec<HandedCopy> <=> HandedCopyList { copies: Vec<proto::HandedCopy> } }

message! {
    HandedCopy <=> HandedCopy {
        label: Label,
        slots: SlotNumbers,
        also_on: Option<Text>,
        is_unconfirmed: bool,
    }
}

impl Format for proto::Changes {
    type Core = ChangePage;
    type Wire = Self;

    fn encode(
        ChangePage { takeovers, restored, confirming, keys, has_more, since_view, member_for }: &ChangePage,
    ) -> Self {
        let encode_copy = |(label, slots): &(_, _)| proto::KnownCopy {
            label: Label::encode(label),
            slots: SlotNumbers::encode(slots),
            ..proto::KnownCopy::default()
        };
        let lists = proto::ChangeLists {
            takeovers: Vec::<proto::SplitPoint>::encode(takeovers),
            restored: restored.iter().map(encode_copy).collect(),
            confirming: confirming.iter().map(encode_copy).collect(),
        };
        Self {
            lists: prost::Message::encode_to_vec(&lists).into(),
            keys: PageKeys::encode(keys),
            has_more: *has_more,
            since_view: since_view.map(|(digest, _)| digest),
            record_age_ms: since_view.map_or(0, |(_, age)| Millis::encode(&age)),
            member_for_ms: Option::<Millis>::encode(member_for),
        }
    }

    fn parse(
        Self { lists, keys, has_more, since_view, record_age_ms, member_for_ms }: Self,
    ) -> Result<ChangePage, Error> {
        let proto::ChangeLists { takeovers, restored, confirming } = parse_counted(lists, 3 * SLOT_SETS_MAX)?;
        let parse_copies = |copies| {
            let copies = Vec::<proto::KnownCopy>::parse(copies)?;
            Ok::<_, Error>(copies.into_iter().map(|copy| (copy.label, copy.slots)).collect())
        };
        Ok(ChangePage {
            takeovers: Vec::<proto::SplitPoint>::parse(takeovers)?,
            restored: parse_copies(restored)?,
            confirming: parse_copies(confirming)?,
            keys: PageKeys::parse(keys)?,
            has_more,
            since_view: since_view.zip(Some(Millis::parse(record_age_ms)?)),
            member_for: Option::<Millis>::parse(member_for_ms)?,
        })
    }
}

message! {
    (SplitPoint { since, from, is_recorded }, slots): (SplitPoint, SlotSet) <=> SplitPoint {
        since: Required<Version>,
        from: Option<proto::NodeRun>,
        is_recorded: bool,
        slots: SlotNumbers,
    }
}
