//! Entries that don't hold their value's bytes as they are, and how a reader gets those.

use std::sync::Arc;

use super::{ENTRY_BOOKKEEPING_BYTES, Entry};
use crate::{
    Value,
    store::{Meta, compression::Dictionary, value::ValueMetadata},
};

/// A new entry for a stored value of at least this length, as after a change of its ttl, shares the old one's bytes.
pub(super) const BORROWED_LEN_MIN: usize = 32 << 10;

pub(super) enum Indirection {
    Compressed {
        dictionary: Arc<Dictionary>,
        plain_len: u32,
    },
    /// The value is that of an earlier entry, which is not indirect itself.
    Borrowed(Entry),
}

impl Entry {
    #[cold]
    pub(super) fn borrowing(key: &[u8], lender: &Self, meta: &Meta) -> Option<Self> {
        Self::allocate(
            key,
            Some(&[]),
            lender.value_metadata(),
            Some(Indirection::Borrowed(lender.clone())),
            (meta, false),
        )
    }

    /// Allocates an entry for `value`, which `dictionary` has compressed to `bytes`.
    pub(in crate::store) fn compressed(
        key: &[u8],
        value: &Value,
        (bytes, dictionary): (&[u8], &Arc<Dictionary>),
        meta: &Meta,
    ) -> Option<Self> {
        let common = dictionary.common_metadata.as_ref();
        let metadata = if common == value.metadata() { common } else { value.metadata() };
        let plain_len = value.len().try_into().ok()?;
        let indirection = Indirection::Compressed { dictionary: dictionary.clone(), plain_len };
        Self::allocate(key, Some(bytes), metadata, Some(indirection), (meta, false))
    }

    /// Returns an entry whose value a reader may keep, and whose key may differ. For a tree that is a new one, which
    /// owns the encoded bytes.
    #[cold]
    #[inline(never)]
    pub(in crate::store) fn for_reader(self) -> Self {
        let plain = match self.indirection() {
            Some(Indirection::Borrowed(lender)) => Some(lender.clone()),
            Some(Indirection::Compressed { dictionary, plain_len }) => {
                dictionary.decompress(self.value(), *plain_len as usize, |bytes| {
                    Self::allocate(&[], Some(bytes), self.value_metadata(), None, (&self.meta(), false))
                })
            }
            None => {
                let metadata = self.value_metadata().filter(|metadata| metadata.tree().is_some()).cloned();
                metadata.and_then(|it| Self::new(&[], Some(&Value::of_metadata(it)), &self.meta()))
            }
        };
        plain.unwrap_or(self)
    }

    /// Returns the entry that has this one's bytes, which may be compressed.
    #[inline]
    pub(in crate::store) fn holder(&self) -> &Self {
        match self.indirection() {
            Some(Indirection::Borrowed(lender)) => lender,
            Some(Indirection::Compressed { .. }) | None => self,
        }
    }

    /// Returns how many bytes shorter than its value a compressed entry is, and zero for any other.
    #[inline]
    pub(in crate::store) fn saved_len(&self) -> usize {
        match self.indirection() {
            Some(Indirection::Compressed { plain_len, .. }) => *plain_len as usize - self.value().len(),
            Some(Indirection::Borrowed(_)) | None => 0,
        }
    }

    pub(super) fn indirect_cost(&self, indirection: &Indirection) -> u64 {
        let own = self.size() + ENTRY_BOOKKEEPING_BYTES;
        let metadata = self.value_metadata();
        let metadata_cost = |metadata: Option<&Arc<ValueMetadata>>| metadata.map_or(0, |it| it.cost() as u64);
        match indirection {
            Indirection::Borrowed(lender) => own + lender.size() + metadata_cost(metadata),
            Indirection::Compressed { dictionary, .. } => {
                let common = dictionary.common_metadata.as_ref().map(Arc::as_ptr);
                own + metadata_cost(metadata.filter(|metadata| Some(Arc::as_ptr(metadata)) != common))
            }
        }
    }
}
