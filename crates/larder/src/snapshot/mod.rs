//! Warm restarts: a node that nobody can hand its entries to saves them at a clean stop, and loads them at its next start.
//!
//! A snapshot is stale once a later run has accepted a write, so every start removes it before it serves requests (N2).
//! A single node also writes its run's ID to both the snapshot and a *marker* file, and loads a snapshot only if the two
//! IDs match. A member of a static list asks its peers instead (`member.rs`). The core decides which entries are saved
//! and restored. Other nodes of a cluster use no snapshot, because their peers take their keys over.

mod format;
mod member;
mod member_record;
pub(crate) mod older_origins;
mod reader;
mod writer;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    mem,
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

use self::{
    format::{MEMBER_BLOCK, SnapshotHeader},
    member::MemberRestores,
    reader::SnapshotReader,
    writer::{SavedGroup, write_snapshot},
};

const FILE_NAME: &str = "snapshot";

/// The marker has the name of the consent log, which a single node does not keep. Builds that know that log but no
/// warm restarts remove or replace the file when they start, so their runs void the snapshot too.
const MARKER_NAME: &str = "consents";

/// The marker is this text, 32 hexadecimal digits and a newline.
const MARKER_PREFIX: &str = "warm restart ";
const MARKER_LEN_MAX: u64 = 64;

/// How long after the deadline a write that is under way may take. A disk that takes longer is not waited for.
const LAST_WRITE_TIME: Duration = Duration::from_millis(100);

/// Decides which of a node's groups can be saved.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum SnapshotRole {
    /// Any group.
    SingleNode,
    /// The groups with neither an origin nor copies, whose keys no peer serves while the node is down.
    StaticMember,
    #[default]
    None,
}

/// How a group is saved.
#[derive(Clone, Default)]
pub struct KeptGroup {
    /// The ways in which version 0.1.1 may have identified its origin in a snapshot.
    pub older_origins: Vec<Vec<u8>>,
    /// Whether even the values that can be made again are saved: those that were loaded or filled in, and pages.
    pub is_requested: bool,
}

/// The snapshot that a node has started from, and the one that it will leave. The default does nothing.
#[derive(Default)]
pub struct Snapshots {
    /// `None` if the node saves nothing.
    dir: Option<PathBuf>,
    role: SnapshotRole,
    /// The groups of the last run that have not been opened again.
    saved: Mutex<BTreeMap<String, SnapshotReader>>,
    kept: Mutex<BTreeMap<String, KeptGroup>>,
    /// Set once this run has written its marker.
    run_id: Mutex<Option<u128>>,
    member: MemberRestores,
    /// No earlier run has used a later time.
    clock_floor: HybridTime,
}

impl Snapshots {
    /// Opens the snapshot in `dir`, and removes it unless [`begin_run`](Self::begin_run) will. Every start must call this
    /// before it opens its consent log. `clock_floor` is that of the node's journal, if it has one.
    ///
    /// # Errors
    ///
    /// Fails if a snapshot's marker can't be removed, because it could then undo the writes of this run.
    pub(crate) async fn take(
        dir: Option<PathBuf>,
        role: SnapshotRole,
        clock_floor: Option<HybridTime>,
    ) -> Result<Self, Error> {
        let Some(dir) = dir else { return Ok(Self { role, ..Self::default() }) };
        let (marker, clock_floor) = (dir.join(MARKER_NAME), clock_floor.unwrap_or_default());
        let kept_in = (role != SnapshotRole::None).then(|| dir.clone());
        let taken = spawn_blocking(move || take_files(&dir, role, clock_floor)).await;
        let taken = taken.unwrap_or_else(|error| Err(error.into()));
        let mut saved = taken.map_err(|error| removal_error(&marker, &error))?;
        let member = MemberRestores::after(saved.remove(MEMBER_BLOCK).and_then(|reader| reader.member_record()));
        if role == SnapshotRole::StaticMember && member.last.is_none() && !saved.is_empty() {
            tracing::warn!("the snapshot is not used, because its first block is damaged");
            saved.clear();
        }
        Ok(Self { dir: kept_in, role, saved: Mutex::new(saved), member, clock_floor, ..Self::default() })
    }

    /// Removes the snapshot of a member that is about to serve. Until now its start could fail or be cancelled, which
    /// must not cost it the values.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot stays, because it could then undo the writes of this run.
    pub(crate) fn begin_run(&self, node: &Node) -> Result<(), Error> {
        if self.role != SnapshotRole::StaticMember {
            return Ok(());
        }
        if let Some(dir) = self.dir.as_ref().filter(|dir| has_snapshot_file(dir)) {
            let path = dir.join(FILE_NAME);
            let removed = fs::remove_file(&path).and_then(|()| private_files::sync_directory(dir));
            removed.map_err(|error| removal_error(&path, &error))?;
        }
        let last = self.member.last.clone();
        // New tenures must be later than all that the last run has seen, even if that was ahead of the wall clock.
        let stopped_at = last.as_ref().map(|last| last.last_run.stopped_at);
        node.identity().start_above(self.clock_floor.max(stopped_at.unwrap_or_default()));
        let (tenures, backlog) = last.map(|last| (last.tenures, last.backlog)).unzip();
        node.record_tenures(tenures);
        node.inherit_invalidations(backlog.unwrap_or_default());
        Ok(())
    }

    /// Returns whether the node is a single one that has no directory for a snapshot.
    pub(crate) fn lacks_dir(&self) -> bool {
        self.role == SnapshotRole::SingleNode && self.dir.is_none()
    }

    /// Returns whether the node can save a group whose values are also at its origin or on a second node.
    pub(crate) fn can_keep_any_group(&self) -> bool {
        self.role == SnapshotRole::SingleNode
    }

    /// Returns whether the last run has left entries for `group`.
    pub(crate) fn has_saved(&self, group: &str) -> bool {
        self.saved.lock().contains_key(group)
    }

    /// Returns whether a clean stop has any group to save.
    pub fn keeps_groups(&self) -> bool {
        !self.kept.lock().is_empty()
    }

    /// Makes a clean stop save `group`.
    pub fn keep(&self, group: &str, how: KeptGroup) {
        let Some(dir) = &self.dir else { return };
        self.kept.lock().insert(group.to_owned(), how);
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

    /// Loads the saved entries of `group`, which no request may reach yet. On a single node, this blocks while it reads
    /// the file.
    pub(crate) fn restore(&self, group: &Group, older_origins: &[Vec<u8>]) {
        let Some(reader) = self.saved.lock().remove(&**group.name()) else { return };
        if self.role == SnapshotRole::StaticMember {
            self.member.start(group, reader);
        } else if let Err(reason) = reader.load(group, None, older_origins) {
            warn_of_unused_entries(group.name(), reason);
        }
    }

    /// Loads all groups that are [kept](Self::keep), and discards the other saved ones. No request may reach `node` yet.
    pub fn restore_all(&self, node: &Node) {
        for group in self.kept_groups(node) {
            let kept = self.kept.lock().get(&**group.name()).cloned().unwrap_or_default();
            self.restore(&group, &kept.older_origins);
        }
        self.saved.lock().clear();
    }

    /// Discards what a member has saved of the groups that are not open. From now on, its peers take it that those have
    /// no values to invalidate (T7).
    pub(crate) fn stop_expecting_groups(&self) {
        if self.role == SnapshotRole::StaticMember {
            for name in mem::take(&mut *self.saved.lock()).keys() {
                warn_of_unused_entries(name, "the group was not opened soon after the start");
            }
        }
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
        let member = self.member.finish(node, &groups).await;
        let (path, saved_at_ms) = (dir.join(FILE_NAME), node.clock().wall_ms());
        let to_saved = |group| SavedGroup { has_loaded_values: self.saves_loaded_values(&group), group };
        let groups = Vec::from_iter(groups.into_iter().map(to_saved));
        let write = move || {
            let is_from_member = member.is_some();
            let header = SnapshotHeader { is_from_member, run_id: self.mark_run(&dir)?, saved_at_ms, clock_limit_ms };
            // A snapshot that another process has left meanwhile lacks this run's changes.
            let path = dir.join(FILE_NAME);
            remove_if_present(&path)?;
            if !is_from_member && read_marker(&dir) != Some(header.run_id) {
                return Err(io::Error::other("another process has used the data directory: give each node its own"));
            }
            let is_unconfirmed = self.member.has_unconfirmed_values();
            write_snapshot(&path, header, member.as_ref(), &groups, is_unconfirmed, until)?;
            if !is_from_member {
                File::open(dir.join(MARKER_NAME))?.sync_all()?;
            }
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
    pub(crate) fn kept_groups(&self, node: &Node) -> Vec<Group> {
        let mut groups = node.groups();
        groups.retain(|group| self.kept.lock().contains_key(&**group.name()));
        groups.retain(|group| !group.cache().is_reproducible() || self.saves_loaded_values(group));
        groups.sort_by_key(Group::has_origin);
        groups
    }

    fn saves_loaded_values(&self, group: &Group) -> bool {
        self.can_keep_any_group() && self.kept.lock().get(&**group.name()).is_some_and(|how| how.is_requested)
    }

    /// Returns this run's ID, and writes a single node's marker the first time.
    fn mark_run(&self, dir: &Path) -> io::Result<u128> {
        let mut run_id = self.run_id.lock();
        if let Some(id) = *run_id {
            return Ok(id);
        }
        let mut bits = [0; 16];
        getrandom::fill(&mut bits).map_err(|error| io::Error::other(error.to_string()))?;
        let (id, path) = (u128::from_le_bytes(bits), dir.join(MARKER_NAME));
        private_files::create_directory(dir)?;
        if self.role == SnapshotRole::SingleNode {
            remove_if_present(&path)?;
            let mut marker = private_files::open(&path, File::options().write(true).create_new(true))?;
            marker.write_all(format!("{MARKER_PREFIX}{id:032x}\n").as_bytes())?;
        }
        Ok(*run_id.insert(id))
    }
}

fn warn_of_unused_entries(group: &str, reason: &str) {
    tracing::warn!(group, "the saved entries are not used, because {reason}");
}

fn removal_error(path: &Path, error: &io::Error) -> Error {
    let advice = "which must not outlast this start: make its directory writable";
    Error::new(ErrorKind::Invalid, format!("can't remove {}, {advice}: {error}", path.display()))
}

/// Opening a pipe or a device could block forever, and a user's own file may have the same name.
fn has_snapshot_file(dir: &Path) -> bool {
    let path = dir.join(FILE_NAME);
    path.is_file() && format::has_magic(&path)
}

/// Opens the snapshot if it is valid, and then removes its marker. A member's snapshot is left for later.
fn take_files(dir: &Path, role: SnapshotRole, clock_floor: HybridTime) -> io::Result<BTreeMap<String, SnapshotReader>> {
    let (path, run_id) = (dir.join(FILE_NAME), read_marker(dir));
    let check = |header: &SnapshotHeader| match role {
        SnapshotRole::StaticMember if header.is_from_member => Ok(()),
        _ if header.is_from_member => Err("the node is no longer a member of a static list"),
        SnapshotRole::StaticMember | SnapshotRole::None => Err("the node is now a member of a cluster"),
        // Builds without a consent log leave the marker alone, but each of their runs reserves time in the journal (V2).
        SnapshotRole::SingleNode if run_id != Some(header.run_id) || clock_floor.wall_ms() > header.clock_limit_ms => {
            Err("it is not from the node's last run")
        }
        SnapshotRole::SingleNode => Ok(()),
    };
    let mut saved = BTreeMap::new();
    let has_snapshot = has_snapshot_file(dir) || run_id.is_some() && path.is_file();
    if has_snapshot {
        match SnapshotReader::open_all(&path, check) {
            Ok(groups) => saved = groups,
            Err(error) => tracing::warn!(path = %path.display(), reason = %error, "the snapshot is not used"),
        }
        if role != SnapshotRole::StaticMember
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::warn!(path = %path.display(), %error, "can't remove the snapshot, which no later start will use");
        }
    }
    if run_id.is_some() && !has_snapshot {
        tracing::warn!(dir = %dir.display(), "the last run left no snapshot, so the groups start empty");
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
