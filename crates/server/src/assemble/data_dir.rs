//! [`DataDir`]: the directory that one run of a daemon uses, which is `node.data_dir` or else the node's default one.
//!
//! A snapshot is outdated once its node has run again (N2). A run that leaves the node's default directory aside
//! therefore removes the snapshot there, as the library does in the directory that it is given.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use larder::{internal::Snapshots, setup::SystemClock};
use larder_core::Clock;
use larder_net::private_files;
use tokio::time::{Instant, sleep};

use super::default_dir::{DefaultDirs, open_lock_file};
use crate::{
    commands::Failure,
    config::{DiscoveryKind, LOCAL_DATA_DIR, PeerProtocol, Settings},
};

/// How long a start waits for the default directory. The last run closes its ports a moment before its files.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(2);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The library's names for the snapshot, and for the marker without which a running node saves none.
const SNAPSHOT_NAME: &str = "snapshot";
const MARKER_NAME: &str = "consents";
const FILE_NAMES: [&str; 2] = [SNAPSHOT_NAME, MARKER_NAME];

const NO_IDENTITY: &str = "it has neither a node.name nor a fixed port";

#[derive(Default)]
pub(super) struct DataDir {
    pub(super) path: Option<PathBuf>,
    /// Why a single node has no directory.
    pub(super) failure: Option<String>,
    /// The other directories in which an earlier run may have recorded its locks.
    pub(super) earlier: Vec<PathBuf>,
    /// The node's default directories that this run does not use.
    unused: Vec<PathBuf>,
    /// Reserves the default directory.
    lock: Option<File>,
}

impl DataDir {
    /// Chooses the directory. A default one that can't be used is no reason not to start.
    pub(super) async fn open(config: &Settings) -> Self {
        let dirs = DefaultDirs::of(config);
        let is_single = config.cluster.discovery == DiscoveryKind::None;
        let mut this = Self::default();
        if let Ok(dirs) = &dirs {
            this.unused.extend(dirs.of_node(config));
            // A node often gets its name only when it joins a cluster.
            if !is_single && config.node.name.is_some() {
                this.unused.extend(dirs.of_unnamed_node(config));
            }
            this.earlier.clone_from(&this.unused);
        }
        if config.node.data_dir.is_some() {
            this.path.clone_from(&config.node.data_dir);
        } else if is_single {
            this.open_default(dirs).await;
        } else if let Some(dir) = this.unused.iter().find(|dir| dir.join(SNAPSHOT_NAME).exists()).cloned() {
            // A member has no default directory, but what it does with saved values must not depend on their place.
            if let Err(error) = this.lock(dir).await {
                tracing::warn!(%error, "can't use the directory of the node's last run");
            }
        }
        if let Some(path) = &this.path {
            tracing::info!(path = %path.display(), "using the data directory");
            // `node.data_dir` may name the default directory.
            let used = path.canonicalize().ok();
            this.unused.retain(|dir| dir.canonicalize().ok() != used);
        }
        this
    }

    async fn open_default(&mut self, dirs: io::Result<DefaultDirs>) {
        self.earlier.push(LOCAL_DATA_DIR.into());
        let created = match (dirs, self.unused.first().cloned()) {
            (Ok(dirs), Some(dir)) => self.create_default(&dirs, dir).await,
            (Ok(_), None) => {
                // Such a node is usually meant to be thrown away, so this is no warning.
                tracing::info!("the node has no data directory, because {NO_IDENTITY}");
                self.failure = Some(NO_IDENTITY.to_owned());
                return;
            }
            (Err(error), _) => Err(error),
        };
        if let Err(error) = created {
            tracing::warn!(%error, "the node has no data directory, so a restart loses its values: set node.data_dir");
            self.failure = Some(error.to_string());
        }
    }

    async fn create_default(&mut self, dirs: &DefaultDirs, dir: PathBuf) -> io::Result<()> {
        // A stopped node may be this one with another file or name.
        let stopped = dirs.create().and_then(|()| dirs.of_stopped_nodes());
        self.earlier.extend(stopped.map_err(|error| error_in(dirs.folder(), &error))?);
        self.lock(dir).await
    }

    async fn lock(&mut self, dir: PathBuf) -> io::Result<()> {
        self.lock = Some(wait_for_lock(&dir).await.map_err(|error| error_in(&dir, &error))?);
        self.path = Some(dir);
        Ok(())
    }

    /// Fails if a single node starts as the member of a cluster that would drop its values, unless the command allows that.
    pub(super) fn check_values_can_follow(&self, config: &Settings) -> Result<(), Failure> {
        let Settings { node, cluster, .. } = config;
        let needs_others = cluster.min_members > 1 || cluster.members.len() > 1;
        let remedy = match cluster.discovery {
            DiscoveryKind::None => return Ok(()),
            _ if node.transport == PeerProtocol::Http => "node.transport must be \"grpc\"",
            _ if node.data_dir.is_none() && needs_others => "every member needs a node.data_dir",
            _ => return Ok(()),
        };
        for dir in self.path.iter().chain(&self.unused).filter(|dir| has_single_node_values(dir)) {
            if !config.drops_unused_values {
                return Err(Failure::failed(format!(
                    "this node has saved values in {} as a single node. To take them into the cluster, {remedy}. To \
                     start without them, pass --drop-unused-values",
                    dir.display()
                )));
            }
            void_or_fail(dir)?;
        }
        Ok(())
    }

    /// Keeps every later run from loading what the node has saved in a directory that this run does not use.
    /// `node.data_dir` gets those values first.
    pub(super) fn void_unused_snapshots(&self, config: &Settings) -> Result<(), Failure> {
        self.void_overtaken_snapshot(config)?;
        for dir in &self.unused {
            match self.path.as_deref().filter(|path| !has_run_files(path)) {
                _ if !dir.join(SNAPSHOT_NAME).exists() => {}
                Some(path) => copy_snapshot(dir, path).map_err(|error| {
                    let (from, to) = (dir.display(), path.display());
                    Failure::failed(format!("can't move the saved values from {from} to {to}: {error}"))
                })?,
                None => {
                    tracing::warn!(dir = %dir.display(), "dropping the saved values of a directory that is not in use");
                }
            }
            void_or_fail(dir)?;
        }
        Ok(())
    }

    /// Each run with `node.data_dir` clears the default directory, so a marker there is from a later run.
    fn void_overtaken_snapshot(&self, config: &Settings) -> Result<(), Failure> {
        let (Some(path), Some(default)) = (&self.path, self.unused.first()) else { return Ok(()) };
        let marker = default.join(MARKER_NAME);
        if !marker.exists() || !has_run_files(path) {
            return Ok(());
        }
        // The same name may stand for a member's consent log.
        if config.cluster.discovery == DiscoveryKind::None || has_single_node_values(path) {
            tracing::warn!(dir = %path.display(), "dropping the saved values, because the node has run without them");
            void_or_fail(path)?;
        }
        if default.join(SNAPSHOT_NAME).exists() {
            return Ok(());
        }
        // If it stayed, every later start would drop the values.
        fs::remove_file(&marker).map_err(|error| {
            Failure::failed(format!("can't remove {}: make its directory writable: {error}", marker.display()))
        })
    }
}

fn has_single_node_values(dir: &Path) -> bool {
    dir.join(SNAPSHOT_NAME).exists() && Snapshots::has_single_node_values(dir, SystemClock.wall_ms())
}

fn has_run_files(dir: &Path) -> bool {
    FILE_NAMES.iter().any(|name| dir.join(name).exists())
}

fn void_or_fail(dir: &Path) -> Result<(), Failure> {
    void_snapshot(dir).map_err(|error| {
        Failure::failed(format!(
            "can't remove the snapshot in {}, which must not outlast this start: make that directory writable, or \
             remove it: {error}",
            dir.display()
        ))
    })
}

async fn wait_for_lock(dir: &Path) -> io::Result<File> {
    let file = open_lock_file(dir)?;
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => sleep(LOCK_RETRY_INTERVAL).await,
            Err(TryLockError::WouldBlock) => return Err(io::Error::other("another node is using it")),
        }
    }
}

/// Leaves no partial copy, which would make the next attempt take `to` for a directory with values of its own.
fn copy_snapshot(from: &Path, to: &Path) -> io::Result<()> {
    private_files::create_directory(to)?;
    let mut names = FILE_NAMES.into_iter().filter(|name| from.join(name).exists());
    let copied = names.try_for_each(|name| fs::copy(from.join(name), to.join(name)).map(drop));
    copied.or_else(|error| void_snapshot(to).and(Err(error)))?;
    tracing::info!(from = %from.display(), "moving the saved values to the data directory");
    Ok(())
}

/// The marker goes first, because a process that still has the directory may be about to save.
fn void_snapshot(dir: &Path) -> io::Result<()> {
    let snapshot = dir.join(SNAPSHOT_NAME);
    for path in [&dir.join(MARKER_NAME), &snapshot] {
        match fs::remove_file(path) {
            Ok(()) => private_files::sync_directory(dir)?,
            Err(error) if snapshot.exists() => return Err(error),
            // Without a snapshot, nothing can return.
            Err(_) => {}
        }
    }
    Ok(())
}

fn error_in(dir: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", dir.display()))
}
