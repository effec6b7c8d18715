//! Reads the pages in which saved values travel to their owners.

use std::time::Duration;

use crate::{
    Key,
    group::cache::LocalCache,
    message::{EntryPage, PAGE_ENTRIES_MAX, PeerEntry, PeerMeta},
    placement::{Slot, SlotSet},
    ports::saved_blocks::{SavedBlocks, SavedEntry},
    store::EvictionRank,
};

/// The most pages that one block can fill. Only the blocks of older releases fill more than one.
const BLOCK_PAGES_MAX: u32 = 32;

/// Returns the values of `slots` at `position`, and the next position if there is one. It blocks.
pub(super) fn read_page(
    blocks: &dyn SavedBlocks,
    cache: &LocalCache,
    slots: &SlotSet,
    position: u32,
    wall_ms: u64,
) -> (EntryPage, Option<u32>) {
    let (block, part) = ((position / BLOCK_PAGES_MAX) as usize, (position % BLOCK_PAGES_MAX) as usize);
    let (mut page, mut count) = (EntryPage::default(), 0);
    if block >= blocks.count() {
        return (page, None);
    }
    blocks.read(block, &mut |entry| {
        if count / PAGE_ENTRIES_MAX == part && slots.contains(Slot::of(cache.peer_name(), entry.key)) {
            page.entries.extend(to_peer_entry(entry, cache, wall_ms));
        }
        count += 1;
    });
    let is_block_over = count <= (part + 1) * PAGE_ENTRIES_MAX;
    let next = if is_block_over { (position + 1).next_multiple_of(BLOCK_PAGES_MAX) } else { position + 1 };
    (page, Some(next))
}

/// Returns `None` for an entry that a member does not restore. A filled value may be outdated after a stop.
fn to_peer_entry(entry: &SavedEntry<'_>, cache: &LocalCache, wall_ms: u64) -> Option<PeerEntry> {
    let &SavedEntry { key, ref value, version, load_start, expiry_ms, rank } = entry;
    let value = value.clone().filter(|value| value.len() <= cache.settings().value_len_max())?;
    let ttl_left = expiry_ms.map(|(fresh_until, _)| Duration::from_millis(fresh_until.saturating_sub(wall_ms)));
    if ttl_left == Some(Duration::ZERO) || matches!(rank, EvictionRank::S3Fifo { .. }) {
        return None;
    }
    Some(PeerEntry {
        key: Key::copy_from(key).ok()?,
        value: Some(value),
        meta: PeerMeta { version, age: cache.age_of(load_start), ttl_left, load_start },
        stale_for: Duration::ZERO,
        rank: Some(rank),
    })
}
