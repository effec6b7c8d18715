//! Refuses the entries that version 0.1.1 has cached although this version would not, such as a private response.

use crate::{Value, Version, message::EntryPage, origin::Origin, types::HybridTime};

/// Removes such entries from a page. A page of that version names no source.
pub(super) fn filter_page(origin: Option<&Origin>, page: &mut EntryPage) {
    if let Some(origin) = origin
        && page.source.is_none()
    {
        page.entries.retain(|entry| accepts(origin, entry.value.as_ref(), entry.meta.version, entry.meta.load_start));
    }
}

/// Returns whether to take over an entry of that version.
pub(super) fn accepts(origin: &Origin, value: Option<&Value>, version: Version, load_start: HybridTime) -> bool {
    // A load gets its version when it ends.
    let was_put = load_start == version.reading();
    value.is_none_or(|value| origin.loader().accepts_from_previous_release(value, was_put))
}
