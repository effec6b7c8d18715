//! Warm restarts: at a clean stop, a node with a data directory saves the entries that it can't hand over.
//!
//! A single node loads them at its next start. A member gives the core its record and its blocks instead, because the
//! other members have to confirm the values, and another node may own them by then (N4). The core decides which entries
//! are saved and restored.

mod files;
mod format;
pub(crate) mod older_origins;
mod reader;
mod writer;

use std::{
    collections::BTreeMap,
    io, mem,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use larder_core::{
    Error, Group, Node,
    internal::{FrozenGroup, MemberRecord, SavedBlocks, spawn_blocking},
    version::HybridTime,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::files::has_marker;
use self::{
    files::SnapshotFiles,
    format::{MEMBER_BLOCK, SnapshotVersion},
    reader::SnapshotReader,
    writer::SnapshotContents,
};

/// How long after the deadline a write that is under way may take. A disk that takes longer is not waited for.
const LAST_WRITE_TIME: Duration = Duration::from_millis(100);

/// Decides which of a node's groups can be saved.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum SnapshotRole {
    /// Any group.
    SingleNode,
    /// The groups without an origin.
    Member,
    /// A member whose peers can't tell who has served a key.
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
    files: Option<SnapshotFiles>,
    role: SnapshotRole,
    /// The groups of the last run that have not been opened again.
    saved: Mutex<BTreeMap<String, Arc<SnapshotReader>>>,
    kept: Mutex<BTreeMap<String, KeptGroup>>,
    /// Whether a group's entries wait for [`restore_all`](Self::restore_all), so that opening it does not block.
    defers_loading: AtomicBool,
    /// No earlier run has used a later time.
    clock_floor: HybridTime,
}

impl Snapshots {
    /// Opens the snapshot in `dir`, which stays valid until [`begin_run`](Self::begin_run). `clock_floor` is that of the
    /// node's journal.
    ///
    /// # Errors
    ///
    /// Fails if the node can neither use nor remove the snapshot.
    pub(crate) fn open(
        dir: Option<PathBuf>,
        role: SnapshotRole,
        clock_floor: HybridTime,
        now_ms: u64,
    ) -> Result<Self, Error> {
        let Some(files) = dir.map(|dir| SnapshotFiles::new(dir, role)) else {
            return Ok(Self { role, ..Self::default() });
        };
        let readers = files.open(clock_floor, now_ms).into_iter();
        let saved = Mutex::new(readers.map(|(name, reader)| (name, Arc::new(reader))).collect());
        if role == SnapshotRole::None {
            return files.void().map(|()| Self::default());
        }
        Ok(Self { files: Some(files), role, saved, clock_floor, ..Self::default() })
    }

    /// Returns whether a single node has saved values without an origin in `dir`. It blocks.
    #[must_use]
    pub fn has_single_node_values(dir: &Path, now_ms: u64) -> bool {
        let files = SnapshotFiles::new(dir.to_owned(), SnapshotRole::SingleNode);
        has_marker(dir) && files.open(HybridTime::default(), now_ms).values().any(|reader| reader.has_values(now_ms))
    }

    /// Removes the snapshot of a node that is about to serve. Until now its start could fail or be cancelled, which must
    /// not cost it the values. A server calls [`restore_all`](Self::restore_all) once it has opened its groups.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot stays, because it could then undo the writes of this run.
    pub(crate) fn begin_run(&self, node: &Node, is_server: bool) -> Result<(), Error> {
        let Some(files) = &self.files else { return Ok(()) };
        files.void()?;
        self.defers_loading.store(is_server, Relaxed);
        if self.role == SnapshotRole::Member {
            let saved = &mut *self.saved.lock();
            node.identity().start_above(self.clock_floor);
            let unwritten = saved.values().next().map(|reader| Arc::new(reader.without_blocks()));
            let record = take_member_record(saved, node);
            node.resume(record, |group| saved.get(group).or(unwritten.as_ref()).map(|reader| reader.clone() as _));
        }
        Ok(())
    }

    /// Returns whether the node is a single one that has no directory for a snapshot.
    pub(crate) fn lacks_dir(&self) -> bool {
        self.role == SnapshotRole::SingleNode && self.files.is_none()
    }

    /// Returns whether the node is a member that saves its values.
    pub(crate) fn is_saving_member(&self) -> bool {
        self.role == SnapshotRole::Member && self.files.is_some()
    }

    /// Returns whether the node can save a group whose values are also at its origin.
    pub(crate) fn can_keep_any_group(&self) -> bool {
        self.role == SnapshotRole::SingleNode
    }

    /// Returns whether a clean stop has any group to save.
    pub fn keeps_groups(&self) -> bool {
        !self.kept.lock().is_empty() || self.saved.lock().values().any(|reader| reader.count() > 0)
    }

    /// Opens the group `name` of `node` with `open`, which must pass its argument on to
    /// [`open_group_with`](Node::open_group_with). A group that is `kept` gets its saved entries, and a clean stop saves
    /// it. On a single node, this blocks while it reads the file.
    ///
    /// # Errors
    ///
    /// Returns the error of `open`.
    pub fn open_group(
        &self,
        node: &Node,
        name: &str,
        kept: Option<KeptGroup>,
        open: impl FnOnce(Option<&dyn Fn(&Group)>) -> Result<Group, Error>,
    ) -> Result<Group, Error> {
        let Some(how) = kept else {
            node.drop_saved_values(name);
            return open(None).inspect(|_| self.forget(name));
        };
        let loads_now = self.role == SnapshotRole::SingleNode && !self.defers_loading.load(Relaxed);
        let restore: &dyn Fn(&Group) = &|group| self.restore(group, &how.older_origins);
        let has_saved = self.saved.lock().contains_key(name);
        let group = open((loads_now && has_saved).then_some(restore))?;
        self.keep(name, how);
        Ok(group)
    }

    /// Makes a clean stop save the open `group`.
    pub fn keep(&self, group: &str, how: KeptGroup) {
        let Some(files) = &self.files else { return };
        self.kept.lock().insert(group.to_owned(), how);
        if self.role == SnapshotRole::Member {
            self.saved.lock().remove(group);
        }
        // Writing it now lets a process that starts before this one has stopped remove it.
        if let Err(error) = files.mark_run() {
            tracing::warn!(dir = %files.dir.display(), %error, "can't write to the data directory, as a warm restart has to");
        }
    }

    /// Makes sure that `group` is neither saved nor restored.
    pub fn forget(&self, group: &str) {
        self.saved.lock().remove(group);
        self.kept.lock().remove(group);
    }

    /// Loads the saved entries of a single node's `group`, which no request may reach yet.
    fn restore(&self, group: &Group, older_origins: &[Vec<u8>]) {
        let Some(reader) = self.saved.lock().remove(&**group.name()) else { return };
        if let Err(reason) = reader.load(group, older_origins) {
            tracing::warn!(group = %group.name(), "the saved entries are not used, because {reason}");
        }
    }

    /// Loads all groups that are kept, and declares that no other opens soon. No request may reach `node` yet. It blocks.
    pub fn restore_all(&self, node: &Node) {
        for group in self.kept_groups(node) {
            let kept = self.kept.lock().get(&**group.name()).cloned().unwrap_or_default();
            self.restore(&group, &kept.older_origins);
        }
        self.defers_loading.store(false, Relaxed);
        self.stop_expecting_groups(node);
        let (now_ms, open) = (node.clock().wall_ms(), node.groups());
        let is_open = |name: &str| open.iter().any(|group| **group.name() == *name);
        self.saved.lock().retain(|name, reader| !is_open(name) && reader.has_values(now_ms));
    }

    /// Returns the groups whose saved values a single node keeps, although it has not opened them.
    pub fn unopened_groups(&self) -> Vec<String> {
        self.saved.lock().keys().cloned().collect()
    }

    /// Discards what a member has saved of the groups that are not open. From now on, its peers take it that those have
    /// no values to invalidate (T7). A single node refuses their invalidations, so it keeps them for a later start.
    pub(crate) fn stop_expecting_groups(&self, node: &Node) {
        if self.is_saving_member() {
            node.drop_unopened_values();
            self.saved.lock().clear();
        }
    }

    /// Stops `node` for good and saves the kept groups until `until`, if there is anything to save (N1). The next start
    /// rejects the snapshot if its journal's clock is beyond `clock_limit_ms`.
    pub(crate) async fn save(self: Arc<Self>, node: &Node, until: Instant, clock_limit_ms: u64) {
        let Some(dir) = self.files.as_ref().map(|files| files.dir.clone()) else { return };
        if !self.keeps_groups() && !self.is_saving_member() {
            return;
        }
        node.stop_serving();
        let (node, saved_at_ms) = (node.clone(), node.clock().wall_ms());
        let write = move || {
            let contents = self.freeze(&node);
            let has_record = contents.record.as_ref().is_some_and(|it| !it.groups.is_empty() || !it.backlog.is_empty());
            let is_needed = has_record || !contents.groups.is_empty() || !contents.unopened.is_empty();
            let files = self.files.as_ref().filter(|_| is_needed);
            files.map_or(Ok(()), |files| files.write(&contents, saved_at_ms, clock_limit_ms, until))
        };
        let error = match timeout_at(until.max(Instant::now()) + LAST_WRITE_TIME, spawn_blocking(write)).await {
            Ok(Ok(Ok(()))) => return,
            Ok(Ok(Err(error))) => error,
            Ok(Err(error)) => error.into(),
            Err(_) => io::Error::other("the disk did not finish within the drain timeout: raise it"),
        };
        tracing::error!(dir = %dir.display(), %error, "the next start may lack entries, because saving them failed");
    }

    fn freeze(&self, node: &Node) -> SnapshotContents {
        // After a start that has failed, these include the groups that were open but not loaded.
        let unopened = mem::take(&mut *self.saved.lock());
        let mut groups = Vec::new();
        for group in self.kept_groups(node).iter().filter(|group| !unopened.contains_key(&**group.name())) {
            match FrozenGroup::new(group, self.saves_loaded_values(group)) {
                Some(frozen) => groups.push(frozen),
                None => {
                    tracing::warn!(group = %group.name(), "the entries are not saved, because their change feed would have a gap");
                }
            }
        }
        let records = || groups.iter().map(|frozen| (frozen.group().name().clone(), frozen.record())).collect();
        let record = self.is_saving_member().then(|| node.final_record(records()));
        SnapshotContents { record, groups, unopened: unopened.into_iter().filter(|(_, it)| it.count() > 0).collect() }
    }

    /// Returns the open groups to save.
    pub(crate) fn kept_groups(&self, node: &Node) -> Vec<Group> {
        let mut groups = node.groups();
        groups.retain(|group| self.kept.lock().contains_key(&**group.name()));
        groups.retain(|group| !group.cache().is_reproducible() || self.saves_loaded_values(group));
        groups
    }

    fn saves_loaded_values(&self, group: &Group) -> bool {
        self.can_keep_any_group() && self.kept.lock().get(&**group.name()).is_some_and(|how| how.is_requested)
    }
}

/// Returns the record of the last run. Without one, it discards the `saved` groups too.
fn take_member_record(saved: &mut BTreeMap<String, Arc<SnapshotReader>>, node: &Node) -> MemberRecord {
    let Some(header) = saved.values().next().map(|reader| reader.header) else { return MemberRecord::default() };
    let bytes = saved.remove(MEMBER_BLOCK).and_then(|reader| reader.member_record()).unwrap_or_default();
    let (name, groups) = (node.name(), saved.keys().map(|group| group.as_str().into()).collect());
    let record = match header.version {
        SnapshotVersion::SingleNode => Some(MemberRecord::of_single_node(name, header.saved_at_ms, groups)),
        SnapshotVersion::ListedMember => {
            MemberRecord::decode_version_2(&bytes, name, node.min_members() as u32, groups)
        }
        SnapshotVersion::Member => MemberRecord::decode(&bytes),
    };
    record.unwrap_or_else(|| {
        tracing::warn!("the snapshot is not used, because its first block is damaged");
        saved.clear();
        MemberRecord::default()
    })
}
