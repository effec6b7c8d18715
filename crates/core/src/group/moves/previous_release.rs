//! Refuses the entries that version 0.1.1 has cached although this version would not, such as a private response.

use std::time::Duration;

use crate::{
    Value, Version,
    message::{PeerEntry, SaltedSource},
    origin::Origin,
    types::HybridTime,
};

/// Returns whether to take over the entry of a peer that has named `source`. A peer of that version names none.
pub(super) fn accepts_entry(origin: Option<&Origin>, source: Option<&SaltedSource>, entry: &PeerEntry) -> bool {
    let PeerEntry { value, meta, .. } = entry;
    source.is_some() || accepts(origin, value.as_ref(), meta.version, meta.load_start, meta.age)
}

/// Returns whether to take over an entry of that version.
pub(in crate::group) fn accepts(
    origin: Option<&Origin>,
    value: Option<&Value>,
    version: Version,
    load_start: HybridTime,
    age: Duration,
) -> bool {
    let Some((origin, value)) = origin.zip(value) else { return true };
    // A load gets its version when it ends.
    let was_put = load_start == version.reading();
    origin.loader().accepts_from_previous_release(value, age, was_put)
}
