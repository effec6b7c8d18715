//! [`ReadScan`] tells the backups which values are being read (K1).
//!
//! A node that takes over slots of a full group has to evict. If its copy knew only the writes, the values that have
//! stayed longest because of their reads would go first. A hit must not pay for that, so the owner goes round its store
//! and sends the keys that its policy has marked. This is best effort: the next pass makes up for a lost report.

use std::collections::{BTreeMap, VecDeque};

use super::{CopyParts, streams::CopyStreams};
use crate::{Key, Version, group::cache::LocalCache, placement::Slot};

/// About how many entries are examined per heartbeat, which takes half a millisecond.
const READS_EXAMINED_MAX: u32 = 4_096;

/// The most keys that are reported per heartbeat, to all backups together.
const READ_KEYS_MAX: usize = 2_048;

/// About the most bytes of those keys. Writes share their messages, and wait a quarter of a millisecond for them on a
/// gigabit link.
const READ_KEYS_LEN_MAX: usize = 32 << 10;

#[derive(Default)]
pub(super) struct ReadScan {
    position: u32,
    /// The keys that have yet to be reported. The scan pauses while there are [`READ_KEYS_MAX`].
    found: VecDeque<(Slot, Key)>,
}

impl ReadScan {
    /// Gives the streams the next keys, unless a takeover would evict nothing. Call it once per heartbeat.
    pub(super) fn report(&mut self, parts: &CopyParts, streams: &mut CopyStreams) {
        if parts.cache.config().rejects_when_full || !parts.backup.stores.may_evict_soon() {
            self.found.clear();
            return;
        }
        self.advance(&parts.cache);
        let mut by_stream: BTreeMap<Version, Vec<Key>> = BTreeMap::new();
        let mut count = 0;
        let mut len = 0;
        while count < READ_KEYS_MAX
            && len < READ_KEYS_LEN_MAX
            && let Some((slot, key)) = self.found.pop_front()
        {
            let Some(stream) = streams.current(slot) else { continue };
            count += 1;
            len += key.as_bytes().len();
            by_stream.entry(stream.label.id).or_default().push(key);
        }
        for stream in streams.iter_mut() {
            stream.read_keys = by_stream.remove(&stream.label.id).unwrap_or_default();
        }
    }

    fn advance(&mut self, cache: &LocalCache) {
        let mut examined = 0;
        while examined < READS_EXAMINED_MAX && self.found.len() < READ_KEYS_MAX {
            let (count, next) = cache.store().scan_read(self.position, cache.now(), |slot, key| {
                if let Ok(key) = Key::copy_from(key) {
                    self.found.push_back((slot, key));
                }
            });
            examined += count;
            self.position = next.unwrap_or(0);
            if next.is_none() {
                return;
            }
        }
    }
}
