//! The bytes of the records, as `docs/internals/snapshot.md` describes them. Snapshots store them, so they can't change.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, BufMut};

use super::{GroupRecord, MemberRecord, RecordedRun, SavedSlots, SavedView, ServiceReport, SlotTimes, Taker};
use crate::{
    Key,
    message::{InvalidationTarget, PendingInvalidation},
    placement::SlotSet,
    store::{Mark, Tag},
    types::HybridTime,
};

/// Stands in place of a tag's number for the mark of a whole group.
const WHOLE_GROUP: u16 = u16::MAX;

pub(super) trait Stored: Sized {
    fn put(&self, out: &mut Vec<u8>);

    /// Reads a value from the start of `rest`. Returns `None` if it is malformed.
    fn take(rest: &mut &[u8]) -> Option<Self>;
}

/// Stores a struct as its fields, in this order.
macro_rules! stored_fields {
    ($name:ident { $($field:tt),* }) => {
        impl Stored for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(rest: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Stored::take(rest)?),* })
            }
        }
    };
}

pub(super) use stored_fields;

stored_fields!(RecordedRun { name, incarnation, started_at });
stored_fields!(Taker { name, incarnation, at, slots });
stored_fields!(SavedView { at, members, min_members });
stored_fields!(SavedSlots { slots, view, label });
stored_fields!(SlotTimes { 0 });
stored_fields!(GroupRecord { peer_name, runs, served, labels, saved, awaited, marks });
stored_fields!(ServiceReport { record, takers, settled, restoring });
stored_fields!(MemberRecord { stopped_at, takers, groups, backlog });

impl MemberRecord {
    /// Returns the record as a snapshot holds it.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Reads the output of [`encode`](Self::encode).
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        Self::take(&mut bytes)
    }
}

impl ServiceReport {
    /// Returns the report as a message carries it.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Reads the output of [`encode`](Self::encode).
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        Self::take(&mut bytes)
    }
}

fn encode(value: &impl Stored) -> Vec<u8> {
    let mut out = Vec::new();
    value.put(&mut out);
    out
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = u32::take(rest)?;
    rest.split_off(..len as usize)
}

impl Stored for u32 {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32_le(*self);
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        rest.try_get_u32_le().ok()
    }
}

impl Stored for HybridTime {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.to_bits());
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        rest.try_get_u64_le().ok().map(Self::from_bits)
    }
}

impl Stored for Arc<str> {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.as_bytes());
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        Some(str::from_utf8(take_bytes(rest)?).ok()?.into())
    }
}

impl Stored for SlotSet {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.to_bytes());
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        Self::from_bytes(take_bytes(rest)?)
    }
}

impl<T: Stored> Stored for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32_le(self.len() as u32);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        (0..u32::take(rest)?).map(|_| T::take(rest)).collect()
    }
}

impl<T: Stored> Stored for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32_le(u32::from(self.is_some()));
        self.iter().for_each(|item| item.put(out));
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        Some(Vec::take(rest)?.pop())
    }
}

impl<A: Stored, B: Stored> Stored for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        Some((A::take(rest)?, B::take(rest)?))
    }
}

impl Stored for Mark {
    fn put(&self, out: &mut Vec<u8>) {
        let (number, fingerprint) = match self {
            Self::All => (WHOLE_GROUP, None),
            Self::Tag(tag) => (tag.number(), tag.fingerprint()),
        };
        out.put_u16_le(number);
        out.put_u32_le(fingerprint.unwrap_or(0));
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        match (rest.try_get_u16_le().ok()?, u32::take(rest)?) {
            (WHOLE_GROUP, _) => Some(Self::All),
            (number, fingerprint) => Some(Self::Tag(Tag::new(number)?.with_fingerprint(fingerprint))),
        }
    }
}

impl Stored for PendingInvalidation {
    fn put(&self, out: &mut Vec<u8>) {
        (self.cutoff, self.cutoff_max).put(out);
        let (key, marks) = match &self.target {
            InvalidationTarget::Key(key) => (key.as_bytes(), &Vec::new()),
            InvalidationTarget::Marks(marks) => (&[][..], marks),
        };
        put_bytes(out, key);
        marks.put(out);
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        let (cutoff, cutoff_max) = Stored::take(rest)?;
        let (key, marks) = (take_bytes(rest)?, Vec::take(rest)?);
        let target = if marks.is_empty() {
            InvalidationTarget::Key(Key::copy_from(key).ok()?)
        } else {
            InvalidationTarget::Marks(marks)
        };
        Some(Self { target, cutoff, cutoff_max, age: Duration::ZERO })
    }
}
