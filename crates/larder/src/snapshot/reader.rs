//! [`SnapshotReader`] finds the blocks of each group in a snapshot, and reads them.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    num::NonZero,
    os::unix::fs::FileExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

use bytes::Bytes;
use larder_core::{
    Group,
    internal::{SavedBlocks, SavedEntry, ThawingGroup},
};
use tokio::time::Instant;

use super::format::{BLOCK_HEAD_LEN, END_MARK, HEADER_LEN, SnapshotHeader, empty_block_len, peek_block};

/// The most threads that load one group. Inserts wait for memory, and more threads would wait for each other's locks.
const LOAD_THREADS_MAX: usize = 4;

/// A thread pays for itself from about this many blocks.
const THREAD_BLOCKS_MIN: usize = 8;

/// The saved entries of one group.
pub(super) struct SnapshotReader {
    /// Shared by all groups. The file is unlinked, so its space is free once the last of them is dropped.
    file: Arc<File>,
    pub(super) header: SnapshotHeader,
    /// Whether the wall clock was earlier at the start than at the stop, so that any ttl may be over.
    has_clock_gone_back: bool,
    /// The offset and the length of each block.
    blocks: Vec<(u64, usize)>,
    is_whole: AtomicBool,
}

impl SnapshotReader {
    /// Returns a reader for each group in the file, if `check` accepts its header.
    pub(super) fn open_all(
        path: &Path,
        now_ms: u64,
        check: impl FnOnce(&SnapshotHeader) -> Result<(), &'static str>,
    ) -> io::Result<BTreeMap<String, Self>> {
        let (file, mut head) = (Arc::new(File::open(path)?), [0; HEADER_LEN]);
        file.read_exact_at(&mut head, 0)?;
        let header = SnapshotHeader::decode(&head).map_err(io::Error::other)?;
        check(&header).map_err(io::Error::other)?;
        let (mut groups, mut offset, end) = (BTreeMap::new(), HEADER_LEN as u64, file.metadata()?.len());
        loop {
            let mut head = vec![0; end.saturating_sub(offset).min(BLOCK_HEAD_LEN as u64) as usize];
            file.read_exact_at(&mut head, offset)?;
            let Some((len, group)) = peek_block(&head).filter(|(len, _)| offset + *len as u64 <= end) else {
                if head != END_MARK {
                    tracing::warn!(path = %path.display(), "the snapshot is incomplete: the rest of its entries are lost");
                    groups.values().for_each(|reader: &Self| reader.is_whole.store(false, Relaxed));
                }
                return Ok(groups);
            };
            let has_clock_gone_back = now_ms < header.saved_at_ms;
            let is_whole = AtomicBool::new(true);
            let new = || Self { file: file.clone(), header, has_clock_gone_back, blocks: Vec::new(), is_whole };
            let blocks = &mut groups.entry(group.to_owned()).or_insert_with(new).blocks;
            blocks.extend((len != empty_block_len(group)).then_some((offset, len)));
            offset += len as u64;
        }
    }

    /// Returns the reader for a group that has no blocks in this file.
    pub(super) fn without_blocks(&self) -> Self {
        Self { file: self.file.clone(), blocks: Vec::new(), is_whole: self.is_whole().into(), ..*self }
    }

    fn read_block(&self, offset: u64, len: usize) -> Option<Bytes> {
        let mut block = vec![0; len];
        self.file.read_exact_at(&mut block, offset).ok().map(|()| block.into())
    }

    /// Returns a member's record from the first block, unless that is damaged.
    pub(super) fn member_record(&self) -> Option<Vec<u8>> {
        let &(offset, len) = self.blocks.first()?;
        let block = self.read_block(offset, len)?;
        let (record, _) = self.header.open_block(&block)?;
        Some(record.to_vec())
    }

    /// Returns whether the group has no origin, and a value that has not expired.
    pub(super) fn has_values(&self, now_ms: u64) -> bool {
        let blocks: &dyn SavedBlocks = self;
        blocks.try_for_each(|entry| if is_expired(entry, now_ms) { Ok(()) } else { Err(()) }).is_err()
    }

    /// Loads the entries into a single node's `group`, unless they came from another origin. A snapshot holds no removals, so a
    /// damaged block costs only its own entries.
    pub(super) fn load(&self, group: &Group, older_origins: &[Vec<u8>]) -> Result<(), &'static str> {
        let began = Instant::now();
        let origin = group.origin().identity();
        let thawing = ThawingGroup::new(group, self.header.saved_at_ms)?;
        let (next, damaged, has_other_origin) = (AtomicUsize::new(0), AtomicUsize::new(0), AtomicBool::new(false));
        let load_blocks = || {
            while !has_other_origin.load(Relaxed)
                && let Some(&(offset, len)) = self.blocks.get(next.fetch_add(1, Relaxed))
            {
                match self.read_block(offset, len).as_ref().and_then(|block| self.header.open_block(block)) {
                    Some((saved_origin, entries)) if saved_origin == origin => thawing.restore(entries),
                    Some((saved_origin, entries)) if older_origins.iter().any(|it| it == saved_origin) => {
                        thawing.restore_older_snapshot(entries);
                    }
                    Some(_) => has_other_origin.store(true, Relaxed),
                    None => _ = damaged.fetch_add(1, Relaxed),
                }
            }
        };
        let threads = thread::available_parallelism().map_or(1, NonZero::get).min(LOAD_THREADS_MAX);
        thread::scope(|scope| {
            for _ in 1..threads.min(self.blocks.len() / THREAD_BLOCKS_MIN) {
                if let Err(error) = thread::Builder::new().spawn_scoped(scope, load_blocks) {
                    tracing::debug!(%error, "loading the snapshot with fewer threads");
                }
            }
            load_blocks();
        });
        if let blocks @ 1.. = damaged.into_inner() {
            tracing::warn!(group = %group.name(), blocks, "parts of the snapshot are damaged: their entries are lost");
        }
        if !thawing.is_downtime_known() {
            tracing::warn!(group = %group.name(), "the clock went back, so saved values with a ttl are dropped");
        }
        if has_other_origin.into_inner() {
            return Err("the group's origin has changed");
        }
        let (stats, ms) = (group.store_stats().main, began.elapsed().as_millis() as u64);
        tracing::info!(group = %group.name(), entries = stats.items, evicted = stats.evictions.capacity, ms, "restarted warm");
        Ok(())
    }
}

impl SavedBlocks for SnapshotReader {
    fn count(&self) -> usize {
        self.blocks.len()
    }

    fn is_whole(&self) -> bool {
        self.is_whole.load(Relaxed)
    }

    fn read(&self, index: usize, visit: &mut dyn FnMut(&SavedEntry<'_>)) {
        let block = self.blocks.get(index).and_then(|&(offset, len)| self.read_block(offset, len));
        let Some((origin, entries)) = block.as_ref().and_then(|block| self.header.open_block(block)) else {
            self.is_whole.store(false, Relaxed);
            return tracing::warn!("a part of the snapshot is damaged: its entries are lost");
        };
        if origin.is_empty() {
            entries.filter(|entry| entry.expiry_ms.is_none() || !self.has_clock_gone_back).for_each(|it| visit(&it));
        }
    }
}

pub(super) fn is_expired(entry: &SavedEntry<'_>, now_ms: u64) -> bool {
    entry.expiry_ms.is_some_and(|(_, keep_until)| keep_until <= now_ms)
}
