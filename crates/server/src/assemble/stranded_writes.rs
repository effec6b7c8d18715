//! Keeps a standalone node from starting while its journal has writes that no group would flush.
//!
//! Gets would miss those writes, and a later start with write-behind would flush them over newer ones. A cluster's
//! member is not checked, because its peers may have flushed the writes, and it could not flush them on its own.

use std::path::Path;

use larder::{
    origin::{
        journal::{self, Journal, JournalConfig, JournalError},
        storage::DiskStorage,
    },
    setup::SystemClock,
};

use crate::{
    commands::Failure,
    config::{DATA_DIR, DiscoveryKind, Settings, WriteMode},
};

/// Fails if a group has unflushed writes and does not write behind. `in_use` is the journal that the node has just
/// opened, if its configuration needs one.
pub(super) async fn check(config: &Settings, in_use: Option<&Journal>) -> Result<(), Failure> {
    if config.cluster.discovery != DiscoveryKind::None {
        return Ok(());
    }
    let path = journal::path_in(config.node.data_dir.as_deref().unwrap_or(Path::new(DATA_DIR)));
    if let Some(journal) = in_use {
        return check_groups(config, journal, &path);
    }
    if !path.exists() {
        return Ok(());
    }
    let journal = match Journal::open(DiskStorage::new(path.clone()), JournalConfig::default(), SystemClock).await {
        Ok(journal) => journal,
        // It belongs to another node that is running in this directory.
        Err(JournalError::Locked { .. }) => return Ok(()),
        Err(error) => return Err(Failure::failed(format!("node.data_dir: {error}"))),
    };
    let checked = check_groups(config, &journal, &path);
    journal.close().await;
    checked
}

fn check_groups(config: &Settings, journal: &Journal, path: &Path) -> Result<(), Failure> {
    let writes_behind = |name: &str| config.groups.get(name).is_some_and(|group| group.write == WriteMode::Behind);
    // In a journal that was just opened, all groups with unflushed writes are unchecked.
    let stranded = journal.unchecked_groups().into_keys().filter(|name| !writes_behind(name));
    let counts = Vec::from_iter(stranded.map(|name| format!("{} in {name:?}", journal.group_stats(&name).records)));
    if counts.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "{} has unflushed writes of groups that no longer write behind ({}): run those groups with write = \"behind\" \
         until larder_write_behind_pending is 0, or move the file away to give up all its writes",
        path.display(),
        counts.join(", ")
    )))
}
