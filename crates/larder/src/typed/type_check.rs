//! [`TypeCheck`]: warns if a group's type has gained a field while its schema version has stayed the same.
//!
//! The previous release's values then lack that field, although the origin may have it. A get returns the field's
//! default, and a put of what was read overwrites the origin's data.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use larder_core::Value;

use super::{codec::ValueCodec, json_loss::added_field};

/// How many values a process checks. A new release meets those of the old one first, and a check costs an encoding.
const CHECKED_VALUES_MAX: u32 = 1_000;

pub(super) struct TypeCheck {
    checks_left: AtomicU32,
}

impl TypeCheck {
    /// Without a loader, a value that lacks a field has never had it, and nothing is checked.
    pub(super) fn new(has_loader: bool) -> Self {
        Self { checks_left: AtomicU32::new(if has_loader { CHECKED_VALUES_MAX } else { 0 }) }
    }

    #[inline]
    pub(super) fn is_due(&self) -> bool {
        self.checks_left.load(Relaxed) > 0
    }

    #[cold]
    pub(super) fn check<V: 'static>(&self, group: &str, codec: &ValueCodec<V>, value: &Value) {
        if self.checks_left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_err() {
            return;
        }
        let again = codec.decode(value).ok().and_then(|decoded| codec.encoding.encode(&decoded).ok());
        if let Some(field) = again.filter(|again| again[..] != value[..]).and_then(|again| added_field(value, &again)) {
            self.checks_left.store(0, Relaxed);
            tracing::warn!(
                group,
                "a cached value lacks {field} of {}, so a get returns its default and a put may overwrite the \
                 origin's data: raise the schema version when the type changes",
                std::any::type_name::<V>()
            );
        }
    }
}
