//! The snapshot's file and its *marker*, which make sure that only the next run uses a snapshot (N2).
//!
//! A snapshot is stale once a later run has accepted a write, so every start removes it before it serves requests. A
//! single node also writes its run's ID to both files, and uses a snapshot only if the two match. A member's peers
//! confirm its snapshot instead.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use larder_core::{Error, ErrorKind, version::HybridTime};
use larder_net::{private_files, read_file};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    SnapshotRole,
    format::{self, SnapshotHeader, SnapshotVersion},
    reader::SnapshotReader,
    writer::{SnapshotContents, write_snapshot},
};

const FILE_NAME: &str = "snapshot";

/// The marker has the name of the consent log, which a single node does not keep. Builds that know that log but no
/// warm restarts remove or replace the file when they start, so their runs void the snapshot too.
const MARKER_NAME: &str = "consents";

/// The marker is this text, 32 hexadecimal digits and a newline.
const MARKER_PREFIX: &str = "warm restart ";
const MARKER_LEN_MAX: u64 = 64;

pub(super) struct SnapshotFiles {
    pub(super) dir: PathBuf,
    role: SnapshotRole,
    /// Set once a single node has written its marker.
    run_id: Mutex<Option<u128>>,
}

impl SnapshotFiles {
    pub(super) fn new(dir: PathBuf, role: SnapshotRole) -> Self {
        Self { dir, role, run_id: Mutex::default() }
    }

    /// Returns a reader for each group, if there is a snapshot that the node may use. `clock_floor` is that of its journal.
    pub(super) fn open(&self, clock_floor: HybridTime, now_ms: u64) -> BTreeMap<String, SnapshotReader> {
        let (path, run_id) = (self.dir.join(FILE_NAME), read_marker(&self.dir));
        let check = |header: &SnapshotHeader| match (header.version, self.role) {
            (_, SnapshotRole::None) => Err("the members of this cluster can't confirm it"),
            // Builds without a consent log leave the marker alone, but each of their runs reserves time in the journal (V2).
            (SnapshotVersion::SingleNode, _) => {
                let is_last_run = run_id == Some(header.run_id) && clock_floor.wall_ms() <= header.clock_limit_ms;
                is_last_run.then_some(()).ok_or("it is not from the node's last run")
            }
            (_, SnapshotRole::SingleNode) => Err("the node is no longer a member of a cluster"),
            (_, SnapshotRole::Member) => Ok(()),
        };
        if !self.has_snapshot() {
            if run_id.is_some() {
                tracing::warn!(dir = %self.dir.display(), "the last run left no snapshot, so the groups start empty");
            }
            return BTreeMap::new();
        }
        SnapshotReader::open_all(&path, now_ms, check).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), reason = %error, "the snapshot is not used");
            BTreeMap::new()
        })
    }

    /// Opening a pipe or a device could block forever, and a user's own file may have the same name.
    fn has_snapshot(&self) -> bool {
        let path = self.dir.join(FILE_NAME);
        path.is_file() && (format::has_magic(&path) || has_marker(&self.dir))
    }

    /// Makes sure that no later run uses the snapshot. Its readers go on working.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot stays valid, because it could then undo the writes of this run.
    pub(super) fn void(&self) -> Result<(), Error> {
        let remove = |name| {
            let path = self.dir.join(name);
            let removed = fs::remove_file(&path).and_then(|()| private_files::sync_directory(&self.dir));
            removed.map_err(|error| removal_error(&path, &error))
        };
        let snapshot = self.has_snapshot().then(|| remove(FILE_NAME));
        let marker = has_marker(&self.dir).then(|| remove(MARKER_NAME));
        match (snapshot, marker) {
            (Some(Err(_)), Some(Err(error))) | (Some(Err(error)), None) => return Err(error),
            (Some(Err(error)), _) | (_, Some(Err(error))) => tracing::warn!(%error, "a file of the last run stays"),
            _ => {}
        }
        Ok(())
    }

    /// Returns this run's ID, and writes a single node's marker the first time.
    pub(super) fn mark_run(&self) -> io::Result<u128> {
        let mut run_id = self.run_id.lock();
        if let Some(id) = *run_id {
            return Ok(id);
        }
        let mut bits = [0; 16];
        getrandom::fill(&mut bits).map_err(|error| io::Error::other(error.to_string()))?;
        let (id, path) = (u128::from_le_bytes(bits), self.dir.join(MARKER_NAME));
        private_files::create_directory(&self.dir)?;
        if self.role == SnapshotRole::SingleNode {
            remove_if_present(&path)?;
            let mut marker = private_files::open(&path, File::options().write(true).create_new(true))?;
            marker.write_all(format!("{MARKER_PREFIX}{id:032x}\n").as_bytes())?;
        }
        Ok(*run_id.insert(id))
    }

    /// Writes the snapshot until `until`. The next start rejects a single node's if its journal's clock is beyond
    /// `clock_limit_ms`.
    pub(super) fn write(
        &self,
        contents: &SnapshotContents,
        saved_at_ms: u64,
        clock_limit_ms: u64,
        until: Instant,
    ) -> io::Result<()> {
        let is_single = self.role == SnapshotRole::SingleNode;
        let version = if is_single { SnapshotVersion::SingleNode } else { SnapshotVersion::Member };
        let header = SnapshotHeader { version, run_id: self.mark_run()?, saved_at_ms, clock_limit_ms };
        // A snapshot that another process has left meanwhile lacks this run's changes.
        let path = self.dir.join(FILE_NAME);
        remove_if_present(&path)?;
        if is_single && read_marker(&self.dir) != Some(header.run_id) {
            return Err(io::Error::other("another process has used the data directory: give each node its own"));
        }
        write_snapshot(&path, header, contents, until)?;
        if is_single {
            File::open(self.dir.join(MARKER_NAME))?.sync_all()?;
        }
        private_files::sync_directory(&self.dir)
    }
}

/// Returns whether the file that would be the consent log in `dir` is a single node's marker.
pub(crate) fn has_marker(dir: &Path) -> bool {
    read_marker(dir).is_some()
}

fn removal_error(path: &Path, error: &io::Error) -> Error {
    let advice = "which must not outlast this start: make its directory writable";
    Error::new(ErrorKind::Invalid, format!("can't remove {}, {advice}: {error}", path.display()))
}

/// Returns the run ID in the marker. The file may also be missing, or be a consent log.
fn read_marker(dir: &Path) -> Option<u128> {
    let path = Some(dir.join(MARKER_NAME)).filter(|path| path.is_file())?;
    let text = String::from_utf8(read_file(path, MARKER_LEN_MAX).ok()?).ok()?;
    u128::from_str_radix(text.strip_prefix(MARKER_PREFIX)?.trim_end(), 16).ok()
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
