//! [`QueryFile`]: remembers the SQL statements with which a node has run.
//!
//! A database rejects a statement with a typo in the same way as one that a migration has broken. The first must stop a
//! rollout, and the second must not cost a restarted node its other groups. Only the second has been in use before.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use larder_net::{private_files, read_file};
use parking_lot::Mutex;

use crate::config::LOCAL_DATA_DIR;

const FILE_NAME: &str = "queries";
const FIRST_LINE: &str = "larder queries 1\n";

/// Leaves room for a line for each of the most groups that a node can have.
const FILE_LEN_MAX: u64 = 128 * larder_core::GROUPS_MAX as u64;

/// Identifies all statements of a group, on disk and between nodes.
pub(super) fn query_id(statements: &str) -> String {
    HEXLOWER.encode(digest(&SHA256, statements.as_bytes()).as_ref())
}

pub(super) struct QueryFile {
    path: PathBuf,
    /// The IDs in the file.
    saved: Mutex<BTreeSet<String>>,
}

impl QueryFile {
    /// Reads what the last run of the node `name` has saved. A file that can't be read counts as empty.
    pub(super) fn open(data_dir: Option<&Path>, name: &str) -> Self {
        let path = match data_dir {
            Some(dir) => dir.join(FILE_NAME),
            // Several nodes may share a working directory.
            None => Path::new(LOCAL_DATA_DIR).join(format!("{FILE_NAME}-{name}")),
        };
        let saved = read_ids(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "can't read the queries of the last run");
            }
            BTreeSet::new()
        });
        Self { path, saved: Mutex::new(saved) }
    }

    pub(super) fn contains(&self, id: &str) -> bool {
        self.saved.lock().contains(id)
    }

    /// Replaces the file if `ids` differ from its contents. This call blocks.
    pub(super) fn save(&self, ids: BTreeSet<String>) {
        let mut saved = self.saved.lock();
        if ids == *saved {
            return;
        }
        let lines = String::from_iter(ids.iter().flat_map(|id| [id.as_str(), "\n"]));
        match private_files::replace(&self.path, [FIRST_LINE, &lines].concat().as_bytes()) {
            Ok(()) => *saved = ids,
            Err(error) => tracing::warn!(
                path = %self.path.display(),
                %error,
                "can't save the queries, so one that a migration breaks may fail the next start: set node.data_dir to \
                 a writable directory"
            ),
        }
    }
}

fn read_ids(path: &Path) -> io::Result<BTreeSet<String>> {
    // Opening a pipe would block.
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let bytes = read_file(path, FILE_LEN_MAX)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.strip_prefix(FIRST_LINE).ok_or_else(|| io::Error::other("it has an unknown format"))?;
    Ok(lines.lines().map(str::to_owned).collect())
}
