//! [`MemberRecord`]: the first block of a snapshot of version 2, as `docs/internals/snapshot.md` describes it.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, BufMut};
use larder_core::{
    Key,
    internal::{HeardRun, InvalidationTarget, LastRun, PendingInvalidation, Tenure, TenureLog},
    placement::SlotSet,
    store::{Mark, Tag},
    version::HybridTime,
};

use super::format::{put_bytes, take_bytes};

/// Stands in place of a tag's number for the mark of a whole group.
const WHOLE_GROUP: u16 = u16::MAX;

/// What a member of a static list saves beside its values (N4).
#[derive(Clone, PartialEq, Debug)]
pub(super) struct MemberRecord {
    /// For asking the other members whether the values are still current.
    pub(super) last_run: LastRun,
    /// For answering that question when they ask it.
    pub(super) tenures: TenureLog,
    /// The invalidations that the others may have missed, each with its group. Their ages are not saved.
    pub(super) backlog: Vec<(Arc<str>, PendingInvalidation)>,
}

impl MemberRecord {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32_le(self.last_run.incarnation);
        out.put_u64_le(self.last_run.stopped_at.to_bits());
        out.put_u64_le(self.tenures.known_since.to_bits());
        put_list(&mut out, &self.tenures.tenures, |out, Tenure { member, since, slots }| {
            put_bytes(out, member.as_bytes());
            out.put_u64_le(since.to_bits());
            put_bytes(out, &slots.to_bytes());
        });
        put_list(&mut out, &self.tenures.runs, |out, HeardRun { member, incarnation, first_heard_at }| {
            put_bytes(out, member.as_bytes());
            out.put_u32_le(*incarnation);
            out.put_u64_le(first_heard_at.to_bits());
        });
        put_list(&mut out, &self.backlog, |out, (group, invalidation)| {
            put_bytes(out, group.as_bytes());
            put_invalidation(out, invalidation);
        });
        out
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let rest = &mut bytes;
        let last_run = LastRun { incarnation: rest.try_get_u32_le().ok()?, stopped_at: take_time(rest)? };
        let known_since = take_time(rest)?;
        let tenures = take_list(rest, |rest| {
            let (member, since) = (take_name(rest)?, take_time(rest)?);
            Some(Tenure { member, since, slots: SlotSet::from_bytes(take_bytes(rest)?)? })
        })?;
        let runs = take_list(rest, |rest| {
            let (member, incarnation) = (take_name(rest)?, rest.try_get_u32_le().ok()?);
            Some(HeardRun { member, incarnation, first_heard_at: take_time(rest)? })
        })?;
        let backlog = take_list(rest, |rest| Some((take_name(rest)?, take_invalidation(rest)?)))?;
        Some(Self { last_run, tenures: TenureLog { known_since, tenures, runs }, backlog })
    }
}

fn put_invalidation(out: &mut Vec<u8>, invalidation: &PendingInvalidation) {
    out.put_u64_le(invalidation.cutoff.to_bits());
    out.put_u64_le(invalidation.cutoff_max.to_bits());
    let (key, marks) = match &invalidation.target {
        InvalidationTarget::Key(key) => (key.as_bytes(), &[][..]),
        InvalidationTarget::Marks(marks) => (&[][..], &marks[..]),
    };
    put_bytes(out, key);
    put_list(out, marks, |out, mark| {
        let (number, fingerprint) = match mark {
            Mark::All => (WHOLE_GROUP, None),
            Mark::Tag(tag) => (tag.number(), tag.fingerprint()),
        };
        out.put_u16_le(number);
        out.put_u32_le(fingerprint.unwrap_or(0));
    });
}

fn take_invalidation(rest: &mut &[u8]) -> Option<PendingInvalidation> {
    let (cutoff, cutoff_max, key) = (take_time(rest)?, take_time(rest)?, take_bytes(rest)?);
    let marks = take_list(rest, |rest| match (rest.try_get_u16_le().ok()?, rest.try_get_u32_le().ok()?) {
        (WHOLE_GROUP, _) => Some(Mark::All),
        (number, fingerprint) => Some(Mark::Tag(Tag::new(number)?.with_fingerprint(fingerprint))),
    })?;
    let target = if marks.is_empty() {
        InvalidationTarget::Key(Key::copy_from(key).ok()?)
    } else {
        InvalidationTarget::Marks(marks)
    };
    Some(PendingInvalidation { target, cutoff, cutoff_max, age: Duration::ZERO })
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put_item: impl Fn(&mut Vec<u8>, &T)) {
    out.put_u32_le(items.len() as u32);
    items.iter().for_each(|item| put_item(out, item));
}

fn take_list<T>(rest: &mut &[u8], take_item: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..rest.try_get_u32_le().ok()?).map(|_| take_item(rest)).collect()
}

fn take_name(rest: &mut &[u8]) -> Option<Arc<str>> {
    Some(str::from_utf8(take_bytes(rest)?).ok()?.into())
}

fn take_time(rest: &mut &[u8]) -> Option<HybridTime> {
    rest.try_get_u64_le().ok().map(HybridTime::from_bits)
}
