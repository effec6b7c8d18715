//! Streams the entries of frozen groups into a snapshot, one block at a time.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
    sync::Arc,
};

use larder_core::{
    Group,
    internal::{FrozenGroup, MemberRecord, PAGE_ENTRIES_MAX, SavedBlocks, SavedEntry},
};
use larder_net::private_files;
use tokio::time::Instant;

use super::{
    format::{END_MARK, MEMBER_BLOCK, SnapshotHeader, put_entry, start_block},
    reader::{SnapshotReader, is_expired},
};

/// A block ends with the first entry beyond this length. It then still fits in a core's cache for its checksum.
const BLOCK_LEN: usize = 256 << 10;

/// How much a snapshot gives back when it has filled the disk, so that the journal can close and open again.
const DISK_RESERVE: u64 = 16 << 20;

/// What a stopping node saves.
pub(super) struct SnapshotContents {
    pub(super) record: Option<MemberRecord>,
    pub(super) groups: Vec<FrozenGroup>,
    /// The groups of the last snapshot that this run has not opened.
    pub(super) unopened: Vec<(String, Arc<SnapshotReader>)>,
}

/// Writes a new file. After an error it keeps the blocks that it has.
pub(super) fn write_snapshot(
    path: &Path,
    header: SnapshotHeader,
    contents: &SnapshotContents,
    until: Instant,
) -> io::Result<()> {
    let file = private_files::open(path, File::options().write(true).create_new(true))?;
    let written = write_contents(&file, header, contents, until);
    if written.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::TimedOut) {
        let len = file.metadata()?.len();
        file.set_len(len - DISK_RESERVE.min(len / 2))?;
    }
    written
}

/// What would be missed most comes first, in case time or space runs out.
fn write_contents(
    mut file: &File,
    header: SnapshotHeader,
    contents: &SnapshotContents,
    until: Instant,
) -> io::Result<()> {
    let blocks = |group: &str, origin: Vec<u8>| BlockWriter::new(file, header, (group.to_owned(), origin), until);
    let blocks_of = |group: &Group| blocks(group.name(), group.origin().identity());
    file.write_all(&header.encode())?;
    if let Some(record) = &contents.record {
        blocks(MEMBER_BLOCK, record.encode()).write_block()?;
    }
    // Compressed values take several times their memory here.
    let mut groups = Vec::from_iter(&contents.groups);
    groups.sort_by_cached_key(|frozen| (frozen.group().store_stats().saved_bytes > 0, frozen.group().has_origin()));
    for frozen in &groups {
        let mut writer = blocks_of(frozen.group());
        frozen.visit_own(|entry| writer.add(entry))?;
        writer.write_block()?;
        tracing::info!(group = %frozen.group().name(), entries = writer.total, "saved the entries for a warm restart");
    }
    for (name, reader) in &contents.unopened {
        let (mut writer, saved): (_, &dyn SavedBlocks) = (blocks(name, Vec::new()), &**reader);
        saved.try_for_each(|entry| if is_expired(entry, header.saved_at_ms) { Ok(()) } else { writer.add(entry) })?;
        writer.write_block()?;
        tracing::warn!(group = name, entries = writer.total, "kept the saved entries of a group that was not open");
    }
    for frozen in groups.iter().filter(|frozen| frozen.group().copies().is_some()) {
        let mut writer = blocks_of(frozen.group());
        frozen.visit_copies(|entry| writer.add(entry))?;
        writer.write_block()?;
    }
    file.write_all(&END_MARK)?;
    file.sync_all()
}

/// Writes the blocks of one group.
struct BlockWriter<'a> {
    file: &'a File,
    header: SnapshotHeader,
    group: String,
    origin: Vec<u8>,
    until: Instant,
    block: Vec<u8>,
    /// How many entries the block has, and how many the group has so far.
    count: usize,
    total: usize,
}

impl<'a> BlockWriter<'a> {
    fn new(file: &'a File, header: SnapshotHeader, (group, origin): (String, Vec<u8>), until: Instant) -> Self {
        let mut block = Vec::with_capacity(2 * BLOCK_LEN);
        start_block(&mut block, &group, &origin);
        Self { file, header, group, origin, until, block, count: 0, total: 0 }
    }

    /// A block has no more entries than a page, so that a member reads it only once for each owner.
    fn add(&mut self, entry: &SavedEntry<'_>) -> io::Result<()> {
        self.count += usize::from(put_entry(&mut self.block, entry));
        if self.block.len() < BLOCK_LEN && self.count < PAGE_ENTRIES_MAX {
            return Ok(());
        }
        self.write_block()?;
        check_time(self.until)
    }

    fn write_block(&mut self) -> io::Result<()> {
        self.header.finish_block(&mut self.block);
        self.file.write_all(&self.block)?;
        self.total += std::mem::take(&mut self.count);
        start_block(&mut self.block, &self.group, &self.origin);
        Ok(())
    }
}

fn check_time(until: Instant) -> io::Result<()> {
    let late = || io::Error::new(io::ErrorKind::TimedOut, "the drain timeout is over: raise it");
    if Instant::now() < until { Ok(()) } else { Err(late()) }
}
