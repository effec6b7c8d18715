//! The state of SQLite's files that belongs to the process and not to a node. It is Larder's only global state.
//!
//! POSIX locks belong to a process, and SQLite keeps its own table of open files for the whole process. Two nodes in
//! one process are therefore one user of a file, whether Larder treats them so or not:
//!
//! - Outside WAL mode, their readers hold one lock together. If each node took its own turns, their queries could
//!   overlap forever, and no other process could commit.
//! - One node's connection to a replaced file keeps the old WAL in force, and the other node could apply that to the
//!   new file.

use std::{path::Path, sync::Arc};

use tokio::sync::Mutex;

use super::file::PathUsers;
use crate::shared::SharedByKey;

pub(super) static OPEN_FILES: OpenFiles = OpenFiles { users: SharedByKey::new(), read_turns: SharedByKey::new() };

/// An entry lasts only while an origin has the file open.
pub(super) struct OpenFiles {
    /// By the path as it is configured, because a symbolic link may come to lead to another file.
    pub(super) users: SharedByKey<Arc<Path>, PathUsers>,
    /// The turn to read each file that is not in WAL mode, by its resolved path.
    pub(super) read_turns: SharedByKey<Option<String>, Mutex<()>>,
}
