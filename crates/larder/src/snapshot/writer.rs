//! Streams the entries of frozen groups into a snapshot, one block at a time.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
};

use larder_core::{Group, internal::FrozenGroup};
use larder_net::private_files;
use tokio::time::Instant;

use super::{
    format::{END_MARK, MEMBER_BLOCK, SnapshotHeader, put_entry, start_block},
    member_record::MemberRecord,
};

/// A block ends with the first entry beyond this length. It then still fits in a core's cache for its checksum.
const BLOCK_LEN: usize = 256 << 10;

/// How much a snapshot gives back when it has filled the disk, so that the journal can close and open again.
const DISK_RESERVE: u64 = 16 << 20;

/// A group to save.
pub(super) struct SavedGroup {
    pub(super) group: Group,
    /// Whether the values that were loaded or filled in are saved too.
    pub(super) has_loaded_values: bool,
}

/// Writes `groups` to a new file. After an error the file keeps the blocks that it has.
pub(super) fn write_snapshot(
    path: &Path,
    header: SnapshotHeader,
    member: Option<&MemberRecord>,
    groups: &[SavedGroup],
    is_unconfirmed: bool,
    until: Instant,
) -> io::Result<()> {
    let file = private_files::open(path, File::options().write(true).create_new(true))?;
    let write = || {
        (&file).write_all(&header.encode())?;
        if let Some(record) = member {
            let mut block = Vec::new();
            start_block(&mut block, MEMBER_BLOCK, &record.encode());
            header.finish_block(&mut block);
            (&file).write_all(&block)?;
        }
        // Compressed values take several times their memory here, and must not cost other groups the time or the space.
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_cached_key(|saved| saved.group.store_stats().saved_bytes > 0);
        groups.iter().try_for_each(|group| write_group(&file, header, group, is_unconfirmed, until))?;
        (&file).write_all(&END_MARK)?;
        file.sync_all()
    };
    let written = write();
    if written.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::TimedOut) {
        let len = file.metadata()?.len();
        file.set_len(len - DISK_RESERVE.min(len / 2))?;
    }
    written
}

fn write_group(
    mut file: &File,
    header: SnapshotHeader,
    SavedGroup { group, has_loaded_values }: &SavedGroup,
    is_unconfirmed: bool,
    until: Instant,
) -> io::Result<()> {
    let name = group.name();
    let origin = &group.origin().identity();
    let Some(mut frozen) = FrozenGroup::new(group) else {
        tracing::warn!(group = %name, "the entries are not saved, because their change feed would have a gap");
        return Ok(());
    };
    if *has_loaded_values {
        frozen.include_loaded_values();
    }
    if is_unconfirmed {
        frozen.include_unclaimed_slots();
    }
    let (mut block, mut entries) = (Vec::with_capacity(2 * BLOCK_LEN), 0_u64);
    let mut write_block = |block: &mut Vec<u8>| {
        header.finish_block(block);
        file.write_all(block)?;
        start_block(block, name, origin);
        io::Result::Ok(())
    };
    start_block(&mut block, name, origin);
    let (mut has_more, mut written) = (true, Ok(()));
    while has_more && written.is_ok() {
        has_more = frozen.next_batch(|entry| {
            if written.is_err() {
                return;
            }
            entries += u64::from(put_entry(&mut block, entry));
            if block.len() >= BLOCK_LEN {
                written = write_block(&mut block).and_then(|()| check_time(until));
            }
        });
    }
    written?;
    write_block(&mut block)?;
    tracing::info!(group = %name, entries, "saved the entries for a warm restart");
    Ok(())
}

fn check_time(until: Instant) -> io::Result<()> {
    let late = || io::Error::new(io::ErrorKind::TimedOut, "the drain timeout is over: raise it");
    if Instant::now() < until { Ok(()) } else { Err(late()) }
}
