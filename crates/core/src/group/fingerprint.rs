//! [`WriteFingerprint`]: distinguishes the retry of a write from a different write with the same idempotency key.

use crate::{Change, message::WriteOp, support::CRC_64};

/// A checksum of a write's operation and value, used to detect the reuse of an idempotency key. It is sent between
/// nodes, so it must be stable across Larder versions. It excludes the ttl, because a retry may request a shorter one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WriteFingerprint(u64);

impl WriteFingerprint {
    pub(super) fn from_op(op: &WriteOp) -> Self {
        match op {
            WriteOp::Put { value, .. } => Self::from_put(value),
            WriteOp::Delete => Self::checksum(b"delete", b""),
            WriteOp::Invalidate { .. } => Self::checksum(b"invalidate", b""),
        }
    }

    pub(super) fn from_change(change: &Change) -> Self {
        match change {
            Change::Put(value) => Self::from_put(value),
            Change::Delete => Self::from_op(&WriteOp::Delete),
        }
    }

    fn from_put(value: &[u8]) -> Self {
        Self::checksum(b"put", value)
    }

    fn checksum(op: &[u8], value: &[u8]) -> Self {
        let mut digest = CRC_64.digest();
        digest.update(op);
        digest.update(value);
        Self(digest.finalize())
    }

    /// Returns the wire representation.
    pub(super) const fn to_bits(self) -> u64 {
        self.0
    }

    /// Decodes the wire representation. Zero means that the sender computed no fingerprint.
    pub(super) fn from_bits(bits: u64) -> Option<Self> {
        (bits != 0).then_some(Self(bits))
    }
}
