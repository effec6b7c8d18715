//! Stores a node's consent log in a file (Q3). The core decides what the file holds and when it is written.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use futures_util::future::BoxFuture;
use larder_core::{Error, internal};
use larder_net::{private_files, read_file};
use tokio::task::spawn_blocking;

use super::invalid;
use crate::snapshot::has_marker;

const FILE_NAME: &str = "consents";

pub(super) struct ConsentFile {
    dir: PathBuf,
    /// What the previous run has left.
    stored: Option<Vec<u8>>,
}

impl ConsentFile {
    /// Reads the file in `dir`. A node without a quorum takes slots without logging them, so it removes the file instead.
    /// If the node `has_snapshots` there, a single node's marker of that name stays until it goes with its snapshot.
    pub(super) async fn open(dir: PathBuf, needs_quorum: bool, has_snapshots: bool) -> Result<Option<Self>, Error> {
        let path = dir.join(FILE_NAME);
        let opened = blocking(move || {
            // Opening a pipe or a device could block forever.
            let exists = dir.join(FILE_NAME).is_file() && !(has_snapshots && has_marker(&dir));
            if !needs_quorum {
                return if exists { store(&dir, None).map(|()| None) } else { Ok(None) };
            }
            let stored = exists.then(|| read_file(dir.join(FILE_NAME), internal::CONSENT_LOG_LEN_MAX as u64));
            let stored = stored.transpose().unwrap_or_else(|error| {
                tracing::warn!(dir = %dir.display(), %error, "can't read the consent log: starting a new one");
                None
            });
            Ok(Some(Self { dir, stored }))
        });
        let advice = "which must not outlast a run without min_members";
        opened.await.map_err(|error| invalid(format!("can't remove {}, {advice}: {error}", path.display())))
    }

    /// Makes `node` log its consents here, and returns the task that writes them.
    pub(super) fn attach(self, node: &larder_core::Node) -> BoxFuture<'static, ()> {
        let Self { dir, stored } = self;
        Box::pin(node.log_consents(stored.as_deref(), move |log| {
            let dir = dir.clone();
            let in_dir = |dir: &Path, error| io::Error::other(format!("{}: {error}", dir.display()));
            blocking(move || store(&dir, log).map_err(|error| in_dir(&dir, error)))
        }))
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await?
}

/// Replaces or removes the file, atomically and durably.
fn store(dir: &Path, log: Option<Vec<u8>>) -> io::Result<()> {
    let path = dir.join(FILE_NAME);
    if let Some(log) = log {
        return private_files::replace(&path, &log);
    }
    if path.try_exists()? {
        fs::remove_file(path)?;
    }
    private_files::sync_directory(dir)
}
