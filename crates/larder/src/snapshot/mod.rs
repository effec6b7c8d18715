//! Warm restarts: a single node saves the entries of some groups at a clean stop, and loads them at its next start.
//!
//! A snapshot is stale once a later run has accepted a write. To detect that, a run writes its ID to both the snapshot
//! and a *marker* file, and a snapshot is loaded only if the two IDs match. Every start removes the marker before it
//! serves requests (N2). The core decides which entries are saved and restored. Nodes of a cluster use no snapshot,
//! because their peers accept writes while they are down.

mod format;
pub(crate) mod previous_release;
mod reader;
mod writer;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use larder_core::{Error, ErrorKind, Group, Node, version::HybridTime};
use larder_net::{private_files, read_file};
use parking_lot::Mutex;
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout_at},
};

use self::{format::SnapshotHeader, reader::SnapshotReader, writer::write_snapshot};

const FILE_NAME: &str = "snapshot";

/// The marker has the name of the consent log, which a single node does not keep. Builds that know that log but no
/// warm restarts remove or replace the file when they start, so their runs void the snapshot too.
const MARKER_NAME: &str = "consents";

/// The marker is this text, 32 hexadecimal digits and a newline.
const MARKER_PREFIX: &str = "warm restart ";
const MARKER_LEN_MAX: u64 = 64;

/// How long after the deadline a write that is under way may take. A disk that takes longer is not waited for.
const LAST_WRITE_TIME: Duration = Duration::from_millis(100);

/// The snapshot that a node has started from, and the one that it will leave. The default does nothing.
#[derive(Default)]
pub struct Snapshots {
    /// `None` in a cluster, and without a data directory.
    dir: Option<PathBuf>,
    is_alone: bool,
    /// The groups of the last run that have not been opened again.
    saved: Mutex<BTreeMap<String, SnapshotReader>>,
    /// The groups to save, each with the ways in which version 0.1.1 may have identified its origin.
    kept: Mutex<BTreeMap<String, Vec<Vec<u8>>>>,
    /// Set once this run has written its marker.
    run_id: Mutex<Option<u128>>,
}

impl Snapshots {
    /// Takes the snapshot out of `dir`, so that no later start can use it. Every start must call this before it serves,
    /// and before it opens its consent log. `clock_floor` is that of the node's journal, if it has one.
    ///
    /// # Errors
    ///
    /// Fails if a snapshot's marker can't be removed, because it could then undo the writes of this run.
    pub(crate) async fn take(
        dir: Option<PathBuf>,
        is_alone: bool,
        clock_floor: Option<HybridTime>,
    ) -> Result<Self, Error> {
        let Some(dir) = dir else { return Ok(Self { is_alone, ..Self::default() }) };
        let (marker, kept_in) = (dir.join(MARKER_NAME), is_alone.then(|| dir.clone()));
        let taken = spawn_blocking(move || take_files(&dir, is_alone, clock_floor.unwrap_or_default())).await;
        let saved = taken.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            let advice = "which must not outlast this start: make its directory writable";
            Error::new(ErrorKind::Invalid, format!("can't remove {}, {advice}: {error}", marker.display()))
        })?;
        Ok(Self { dir: kept_in, is_alone, saved: Mutex::new(saved), ..Self::default() })
    }

    /// Returns whether the node is a single one that has no directory for a snapshot.
    pub(crate) fn lacks_dir(&self) -> bool {
        self.is_alone && self.dir.is_none()
    }

    /// Returns whether the last run has left entries for `group`.
    pub(crate) fn has_saved(&self, group: &str) -> bool {
        self.saved.lock().contains_key(group)
    }

    /// Returns whether a clean stop has any group to save.
    pub(crate) fn keeps_groups(&self) -> bool {
        !self.kept.lock().is_empty()
    }

    /// Makes a clean stop save `group`. Entries that version 0.1.1 has saved are restored if it identified their origin
    /// as one of `previous_origins`.
    pub fn keep(&self, group: &str, previous_origins: Vec<Vec<u8>>) {
        let Some(dir) = &self.dir else { return };
        self.kept.lock().insert(group.to_owned(), previous_origins);
        // Writing it now lets a process that starts before this one has stopped remove it.
        if let Err(error) = self.mark_run(dir) {
            tracing::warn!(dir = %dir.display(), %error, "can't write to the data directory, as a warm restart has to");
        }
    }

    /// Makes sure that `group` is neither saved nor restored.
    pub fn forget(&self, group: &str) {
        self.saved.lock().remove(group);
        self.kept.lock().remove(group);
    }

    /// Loads the saved entries of `group`, which no request may reach yet. Blocks while it reads the file.
    pub(crate) fn restore(&self, group: &Group, previous_origins: &[Vec<u8>]) {
        let (name, began) = (group.name(), Instant::now());
        let Some(reader) = self.saved.lock().remove(&**name) else { return };
        if let Err(reason) = reader.load(group, previous_origins) {
            return tracing::warn!(group = %name, "the saved entries are not used, because {reason}");
        }
        let (stats, ms) = (group.store_stats().main, began.elapsed().as_millis() as u64);
        tracing::info!(group = %name, entries = stats.items, evicted = stats.evictions.capacity, ms, "restarted warm");
    }

    /// Loads all groups that are [kept](Self::keep), and discards the other saved ones. No request may reach `node` yet.
    pub fn restore_all(&self, node: &Node) {
        for group in self.kept_groups(node) {
            let previous_origins = self.kept.lock().get(&**group.name()).cloned().unwrap_or_default();
            self.restore(&group, &previous_origins);
        }
        self.saved.lock().clear();
    }

    /// Returns the part of the drain timeout that the steps before [`save`](Self::save) may use. One slow request
    /// would otherwise leave no time for it.
    pub(crate) fn time_before_saving(&self, drain_timeout: Duration) -> Duration {
        if self.keeps_groups() { drain_timeout / 2 } else { drain_timeout }
    }

    /// Stops `node` for good and saves the kept groups until `until`, if there are any (N1). The next start rejects the
    /// snapshot if its journal's clock is beyond `clock_limit_ms`.
    pub(crate) async fn save(self: Arc<Self>, node: &Node, until: Instant, clock_limit_ms: u64) {
        self.saved.lock().clear();
        let groups = self.kept_groups(node);
        let Some(dir) = self.dir.clone().filter(|_| !groups.is_empty()) else { return };
        node.stop_serving();
        let (path, saved_at_ms) = (dir.join(FILE_NAME), node.clock().wall_ms());
        let write = move || {
            let header = SnapshotHeader { run_id: self.mark_run(&dir)?, saved_at_ms, clock_limit_ms };
            // A snapshot that another process has left meanwhile lacks this run's changes.
            let path = dir.join(FILE_NAME);
            remove_if_present(&path)?;
            if read_marker(&dir) != Some(header.run_id) {
                return Err(io::Error::other("another process has used the data directory: give each node its own"));
            }
            write_snapshot(&path, header, &groups, until)?;
            File::open(dir.join(MARKER_NAME))?.sync_all()?;
            private_files::sync_directory(&dir)
        };
        let error = match timeout_at(until.max(Instant::now()) + LAST_WRITE_TIME, spawn_blocking(write)).await {
            Ok(Ok(Ok(()))) => return,
            Ok(Ok(Err(error))) => error,
            Ok(Err(error)) => error.into(),
            Err(_) => io::Error::other("the disk did not finish within the drain timeout: raise it"),
        };
        tracing::error!(path = %path.display(), %error, "the next start may lack entries, because saving them failed");
    }

    /// Returns the open groups to save. Those without an origin come first, in case time or space runs out.
    fn kept_groups(&self, node: &Node) -> Vec<Group> {
        let mut groups = node.groups();
        groups.retain(|group| self.kept.lock().contains_key(&**group.name()));
        groups.sort_by_key(Group::has_origin);
        groups
    }

    /// Returns this run's ID, and writes the marker the first time.
    fn mark_run(&self, dir: &Path) -> io::Result<u128> {
        let mut run_id = self.run_id.lock();
        if let Some(id) = *run_id {
            return Ok(id);
        }
        let mut bits = [0; 16];
        getrandom::fill(&mut bits).map_err(|error| io::Error::other(error.to_string()))?;
        let (id, path) = (u128::from_le_bytes(bits), dir.join(MARKER_NAME));
        private_files::create_directory(dir)?;
        remove_if_present(&path)?;
        let mut marker = private_files::open(&path, File::options().write(true).create_new(true))?;
        marker.write_all(format!("{MARKER_PREFIX}{id:032x}\n").as_bytes())?;
        Ok(*run_id.insert(id))
    }
}

/// Opens the snapshot if it is valid, and then removes it and its marker.
fn take_files(dir: &Path, is_alone: bool, clock_floor: HybridTime) -> io::Result<BTreeMap<String, SnapshotReader>> {
    let (path, run_id) = (dir.join(FILE_NAME), read_marker(dir));
    let check = |header: &SnapshotHeader| match () {
        () if !is_alone => Err("the node is now a member of a cluster"),
        // Builds without a consent log leave the marker alone, but each of their runs reserves time in the journal (V2).
        () if run_id != Some(header.run_id) || clock_floor.wall_ms() > header.clock_limit_ms => {
            Err("it is not from the node's last run")
        }
        () => Ok(()),
    };
    let mut saved = BTreeMap::new();
    // Opening a pipe or a device could block forever, and a user's own file may have the same name.
    let has_snapshot = path.is_file() && (run_id.is_some() || format::has_magic(&path));
    if has_snapshot {
        match SnapshotReader::open_all(&path, check) {
            Ok(groups) => saved = groups,
            Err(error) => tracing::warn!(path = %path.display(), reason = %error, "the snapshot is not used"),
        }
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "can't remove the snapshot, which no later start will use");
        }
    }
    if run_id.is_some() && !has_snapshot {
        tracing::warn!(dir = %dir.display(), "the last run left no snapshot, so groups with warm_restart start empty");
    }
    if run_id.is_some() {
        match fs::remove_file(dir.join(MARKER_NAME)).and_then(|()| private_files::sync_directory(dir)) {
            Err(error) if !has_snapshot => tracing::warn!(dir = %dir.display(), %error, "can't remove a run's marker"),
            removed => removed?,
        }
    }
    Ok(saved)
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
