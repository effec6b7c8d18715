//! [`FakeDisk`]: an in-memory disk that injects faults and drops, tears and reorders unsynced writes.
//!
//! All randomness comes from a seed. Clones share the same disk, which holds one file, like any [`Storage`].

use std::{io, sync::Arc};

use parking_lot::{Condvar, Mutex};

use super::{Fill, Storage, StorageFile};

/// The unit of atomic writes. After a torn write, each sector is entirely old or entirely new.
const SECTOR: usize = 512;

/// The unit of space allocation.
const BLOCK: usize = 4096;

/// An in-memory disk that simulates crashes, failed syncs and running out of space.
///
/// # Examples
///
/// ```
/// use larder_origin::storage::{Storage, fake::FakeDisk};
///
/// let disk = FakeDisk::new(7);
/// let file = disk.open(&mut |new| new.sync())?;
/// file.write(0, b"synced")?;
/// file.sync()?;
/// file.write(0, b"forgot")?;
/// disk.crash();
/// assert!(file.len().is_err(), "a crash invalidates open files");
/// assert!(disk.image().is_some());
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct FakeDisk(Arc<SharedFakeDisk>);

#[derive(Debug)]
struct SharedFakeDisk {
    state: Mutex<FakeDiskState>,
    gate: Condvar,
}

#[derive(Debug)]
struct FakeDiskState {
    random: fastrand::Rng,
    /// The contents that reads return, or `None` before the file is created.
    visible: Option<Vec<u8>>,
    /// The contents guaranteed to survive a crash.
    durable: Vec<u8>,
    /// The changes since the last sync.
    unsynced: Vec<UnsyncedChange>,
    is_locked: bool,
    /// Incremented on each crash or kill, which invalidates older file handles.
    boots: u64,
    syncs: u64,
    /// The zero-based index of the sync that will fail.
    failing_sync: Option<u64>,
    /// The number of writes and syncs left before a simulated power failure.
    ops_until_crash: Option<u64>,
    /// For each block of the file, whether it occupies disk space.
    allocated: Vec<bool>,
    /// The size of the reserve, if there is one.
    reserve_len: Option<usize>,
    /// The disk's capacity in blocks, shared by the file and the reserve.
    blocks_max: Option<usize>,
    is_sparse: bool,
    is_gated: bool,
}

#[derive(Debug)]
enum UnsyncedChange {
    Write { at: usize, bytes: Vec<u8> },
    SetLen(usize),
}

impl FakeDisk {
    /// Creates an empty disk. `seed` determines which unsynced writes survive a crash.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::build(seed, None)
    }

    /// Creates a disk whose file contains `image`.
    #[must_use]
    pub fn from_image(seed: u64, image: Vec<u8>) -> Self {
        Self::build(seed, Some(image))
    }

    fn build(seed: u64, image: Option<Vec<u8>>) -> Self {
        let state = FakeDiskState {
            random: fastrand::Rng::with_seed(seed),
            allocated: vec![true; image.as_ref().map_or(0, Vec::len).div_ceil(BLOCK)],
            reserve_len: None,
            durable: image.clone().unwrap_or_default(),
            visible: image,
            unsynced: Vec::new(),
            is_locked: false,
            boots: 0,
            syncs: 0,
            failing_sync: None,
            ops_until_crash: None,
            blocks_max: None,
            is_sparse: false,
            is_gated: false,
        };
        Self(Arc::new(SharedFakeDisk { state: Mutex::new(state), gate: Condvar::new() }))
    }

    /// Simulates a power failure. A random subset of the unsynced sectors survives, and open files become invalid.
    pub fn crash(&self) {
        self.0.state.lock().crash();
        self.0.gate.notify_all();
    }

    /// Schedules a power failure after `count` more writes, resizes and syncs.
    pub fn crash_after(&self, count: u64) {
        self.0.state.lock().ops_until_crash = Some(count);
    }

    /// Simulates killing the process. Unsynced writes stay visible, but open files become invalid.
    pub fn kill(&self) {
        let mut state = self.0.state.lock();
        state.boots += 1;
        state.is_locked = false;
        state.is_gated = false;
        self.0.gate.notify_all();
    }

    /// Returns the file's current contents, including unsynced writes.
    #[must_use]
    pub fn image(&self) -> Option<Vec<u8>> {
        self.0.state.lock().visible.clone()
    }

    /// Returns the number of syncs so far.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.0.state.lock().syncs
    }

    /// Makes one sync fail after `count` more have succeeded.
    ///
    /// As on Linux, some of the data is lost, and the next sync succeeds without reporting it ("fsyncgate": Rebello et
    /// al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020).
    pub fn fail_sync_after(&self, count: u64) {
        let mut state = self.0.state.lock();
        state.failing_sync = Some(state.syncs + count);
    }

    /// Sets the free space, rounded down to whole blocks. `None` means unlimited.
    ///
    /// Space is allocated when the file grows. If there is not enough, or the disk is [sparse](Self::sparse), it is
    /// allocated on write.
    pub fn set_free_space(&self, bytes: Option<usize>) {
        let mut state = self.0.state.lock();
        state.blocks_max = bytes.map(|bytes| state.used_blocks() + bytes / BLOCK);
    }

    /// Returns the size of the reserve, if there is one.
    #[must_use]
    pub fn reserve_len(&self) -> Option<usize> {
        self.0.state.lock().reserve_len
    }

    /// Makes the disk allocate space only on write.
    #[must_use]
    pub fn sparse(self) -> Self {
        self.0.state.lock().is_sparse = true;
        self
    }

    /// Blocks syncs until [`open_gate`](Self::open_gate) is called or the file becomes invalid.
    pub fn close_gate(&self) {
        self.0.state.lock().is_gated = true;
    }

    /// Unblocks syncs.
    pub fn open_gate(&self) {
        self.0.state.lock().is_gated = false;
        self.0.gate.notify_all();
    }
}

impl FakeDiskState {
    fn crash(&mut self) {
        self.lose_unsynced();
        self.boots += 1;
        self.is_locked = false;
        self.is_gated = false;
        self.failing_sync = None;
        self.ops_until_crash = None;
        if self.visible.is_some() {
            self.visible = Some(self.durable.clone());
            self.allocated.resize(self.durable.len().div_ceil(BLOCK), !self.is_sparse);
        }
    }

    /// Counts one operation, and crashes if a power failure is due.
    fn count_down_to_crash(&mut self) {
        match &mut self.ops_until_crash {
            Some(0) => self.crash(),
            Some(left) => *left -= 1,
            None => {}
        }
    }

    fn lose_unsynced(&mut self) {
        let lengths = self.unsynced.iter().filter(|change| matches!(change, UnsyncedChange::SetLen(_))).count();
        // The file system journals length changes, so they persist in order.
        let mut lengths_kept = self.random.usize(..=lengths);
        for change in std::mem::take(&mut self.unsynced) {
            match change {
                UnsyncedChange::SetLen(len) => {
                    if lengths_kept > 0 {
                        lengths_kept -= 1;
                        self.durable.resize(len, 0);
                    }
                }
                UnsyncedChange::Write { at, bytes } => {
                    let fate = self.random.u8(..3);
                    for (index, sector) in bytes.chunks(SECTOR).enumerate() {
                        let survives = match fate {
                            0 => false,
                            1 => true,
                            _ => self.random.bool(),
                        };
                        let at = at + index * SECTOR;
                        let end = self.durable.len().min(at + sector.len());
                        if survives && at < end {
                            self.durable[at..end].copy_from_slice(&sector[..end - at]);
                        }
                    }
                }
            }
        }
    }

    fn persist_unsynced(&mut self) {
        for change in std::mem::take(&mut self.unsynced) {
            match change {
                UnsyncedChange::SetLen(len) => self.durable.resize(len, 0),
                UnsyncedChange::Write { at, bytes } => {
                    let end = at + bytes.len();
                    self.durable.resize(self.durable.len().max(end), 0);
                    self.durable[at..end].copy_from_slice(&bytes);
                }
            }
        }
    }

    /// Returns the number of blocks used by the file and the reserve.
    fn used_blocks(&self) -> usize {
        self.allocated.iter().filter(|is_allocated| **is_allocated).count()
            + self.reserve_len.unwrap_or(0).div_ceil(BLOCK)
    }

    fn free_blocks(&self) -> usize {
        self.blocks_max.map_or(usize::MAX, |blocks_max| blocks_max.saturating_sub(self.used_blocks()))
    }

    /// Allocates blocks for a byte range and returns how many of the bytes fit.
    fn allocate(&mut self, at: usize, len: usize) -> usize {
        let mut free = self.free_blocks();
        for block in at / BLOCK..(at + len).div_ceil(BLOCK) {
            if self.allocated.len() <= block {
                self.allocated.resize(block + 1, false);
            }
            if !self.allocated[block] {
                if free == 0 {
                    return (block * BLOCK).saturating_sub(at);
                }
                free -= 1;
                self.allocated[block] = true;
            }
        }
        len
    }

    fn write(&mut self, at: usize, bytes: &[u8]) -> io::Result<()> {
        let written = self.allocate(at, bytes.len());
        let visible = self.visible.get_or_insert_default();
        if visible.len() < at + written {
            visible.resize(at + written, 0);
            self.unsynced.push(UnsyncedChange::SetLen(at + written));
        }
        visible[at..at + written].copy_from_slice(&bytes[..written]);
        self.unsynced.push(UnsyncedChange::Write { at, bytes: bytes[..written].to_vec() });
        if written < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn set_len(&mut self, len: usize) {
        let blocks = len.div_ceil(BLOCK);
        let has_room = blocks.saturating_sub(self.allocated.len()) <= self.free_blocks();
        self.allocated.resize(blocks, has_room && !self.is_sparse);
        self.visible.get_or_insert_default().resize(len, 0);
        self.unsynced.push(UnsyncedChange::SetLen(len));
    }

    fn set_reserve_len(&mut self, len: usize) -> io::Result<()> {
        let old = self.reserve_len.unwrap_or(0);
        if len.div_ceil(BLOCK).saturating_sub(old.div_ceil(BLOCK)) > self.free_blocks() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.reserve_len = Some(len);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let number = self.syncs;
        self.syncs += 1;
        if self.failing_sync == Some(number) {
            self.failing_sync = None;
            self.lose_unsynced();
            return Err(io::Error::other("input/output error"));
        }
        self.persist_unsynced();
        Ok(())
    }
}

impl Storage for FakeDisk {
    fn name(&self) -> String {
        "the fake disk's file".to_owned()
    }

    fn open(&self, fill: Fill<'_>) -> io::Result<Arc<dyn StorageFile>> {
        let (boot, is_new) = {
            let mut state = self.0.state.lock();
            if std::mem::replace(&mut state.is_locked, true) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            (state.boots, state.visible.is_none())
        };
        let file = Arc::new(FakeFile { disk: self.clone(), boot, has_lock: true });
        if is_new {
            // Fill a temporary file first, so that a crash leaves no partial file.
            let unnamed = Self::new(0);
            let new: Arc<dyn StorageFile> = Arc::new(FakeFile { disk: unnamed.clone(), boot: 0, has_lock: false });
            fill(&new)?;
            let mut state = self.0.state.lock();
            state.durable = unnamed.image().unwrap_or_default();
            state.visible = Some(state.durable.clone());
            state.allocated = vec![true; state.durable.len().div_ceil(BLOCK)];
        }
        Ok(file)
    }
}

#[derive(Debug)]
struct FakeFile {
    disk: FakeDisk,
    boot: u64,
    has_lock: bool,
}

impl FakeFile {
    fn modify(&self, work: impl FnOnce(&mut FakeDiskState) -> io::Result<()>) -> io::Result<()> {
        self.disk.0.state.lock().count_down_to_crash();
        self.with_state(work)
    }

    fn with_state<T>(&self, work: impl FnOnce(&mut FakeDiskState) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.0.state.lock();
        if state.boots != self.boot {
            return Err(io::Error::other("the machine was restarted since this file was opened"));
        }
        work(&mut state)
    }
}

impl Drop for FakeFile {
    fn drop(&mut self) {
        let mut state = self.disk.0.state.lock();
        if self.has_lock && state.boots == self.boot {
            state.is_locked = false;
        }
    }
}

impl StorageFile for FakeFile {
    fn len(&self) -> io::Result<u64> {
        self.with_state(|state| Ok(state.visible.as_ref().map_or(0, Vec::len) as u64))
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.with_state(|state| {
            let at = usize::try_from(at).map_err(io::Error::other)?;
            let bytes = state.visible.as_ref().and_then(|visible| visible.get(at..at.checked_add(into.len())?));
            into.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.modify(|state| state.write(usize::try_from(at).map_err(io::Error::other)?, bytes))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let len = usize::try_from(len).map_err(io::Error::other)?;
        self.modify(|state| {
            state.set_len(len);
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.0.state.lock();
        while state.is_gated && state.boots == self.boot {
            self.disk.0.gate.wait(&mut state);
        }
        drop(state);
        self.modify(FakeDiskState::sync)
    }

    fn reserve_len(&self) -> io::Result<Option<u64>> {
        self.with_state(|state| Ok(state.reserve_len.map(|len| len as u64)))
    }

    fn set_reserve_len(&self, len: u64) -> io::Result<()> {
        self.with_state(|state| state.set_reserve_len(usize::try_from(len).map_err(io::Error::other)?))
    }

    /// Models a large disk that other programs fill up.
    fn disk_len(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}
