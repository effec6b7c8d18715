//! Keeps a standalone node from starting while its journal has writes that no group would flush.
//!
//! Gets would miss those writes, and a later start with write-behind would flush them over newer ones. A cluster's
//! member is not checked, because its peers may have flushed the writes, and it could not flush them on its own.

use std::path::{self, Path};

use larder::{
    origin::{
        journal::{self, Journal, JournalConfig, JournalError},
        storage::DiskStorage,
    },
    setup::SystemClock,
};

use crate::{
    commands::Failure,
    config::{DiscoveryKind, LOCAL_DATA_DIR, Settings, WriteMode, data_dir_line},
};

/// Fails if a journal has unflushed writes that this run would not flush. `in_use` is the journal that the node has
/// just opened, if its configuration needs one.
pub(super) async fn check(config: &Settings, in_use: Option<&Journal>) -> Result<(), Failure> {
    if config.cluster.discovery != DiscoveryKind::None {
        return Ok(());
    }
    if let Some(dir) = &config.node.data_dir {
        let check = |journal: &Journal| check_groups(config, journal, &journal::path_in(dir));
        match in_use {
            Some(journal) => check(journal)?,
            None => check_closed(dir, check).await?,
        }
    }
    if config.node.data_dir.is_none() || config.groups.keys().any(|name| writes_behind(config, name)) {
        check_closed(Path::new(LOCAL_DATA_DIR), |journal| check_former_default(config, journal)).await?;
    }
    Ok(())
}

/// Opens the journal in `dir` for `check`, unless there is none or it is in use.
async fn check_closed(dir: &Path, check: impl FnOnce(&Journal) -> Result<(), Failure>) -> Result<(), Failure> {
    let path = journal::path_in(dir);
    if !path.exists() {
        return Ok(());
    }
    let journal = match Journal::open(DiskStorage::new(path), JournalConfig::default(), SystemClock).await {
        Ok(journal) => journal,
        Err(JournalError::Locked { .. }) => return Ok(()),
        Err(error) => return Err(Failure::failed(format!("node.data_dir: {error}"))),
    };
    let checked = check(&journal);
    journal.close().await;
    checked
}

fn writes_behind(config: &Settings, group: &str) -> bool {
    config.groups.get(group).is_some_and(|group| group.write == WriteMode::Behind)
}

/// Lists the number of unflushed writes of each selected group that has any.
fn unflushed(journal: &Journal, is_selected: impl Fn(&str) -> bool) -> Option<String> {
    // In a journal that was just opened, all groups with unflushed writes are unchecked.
    let groups = journal.unchecked_groups().into_keys().filter(|name| is_selected(name));
    let counts = Vec::from_iter(groups.map(|name| format!("{} in {name:?}", journal.group_stats(&name).records)));
    (!counts.is_empty()).then(|| counts.join(", "))
}

fn check_groups(config: &Settings, journal: &Journal, path: &Path) -> Result<(), Failure> {
    let Some(counts) = unflushed(journal, |name| !writes_behind(config, name)) else { return Ok(()) };
    Err(Failure::failed(format!(
        "{} has unflushed writes of groups that no longer write behind ({counts}): run those groups with write = \
         \"behind\" until larder_write_behind_pending is 0, or move the file away to give up all its writes",
        path.display()
    )))
}

/// Checks the journal that version 0.2.0 kept in the working directory. Beside a node with its own `data_dir`, the
/// writes of other groups are another node's.
fn check_former_default(config: &Settings, journal: &Journal) -> Result<(), Failure> {
    let is_own = |name: &str| config.node.data_dir.is_none() || writes_behind(config, name);
    let Some(counts) = unflushed(journal, is_own) else { return Ok(()) };
    let dir = path::absolute(LOCAL_DATA_DIR).unwrap_or_else(|_| LOCAL_DATA_DIR.into());
    Err(Failure::failed(format!(
        "{} has unflushed writes ({counts}): move the file away to give them up, or run those groups with write = \
         \"behind\" and this line under [node]: {}",
        journal::path_in(&dir).display(),
        data_dir_line(&dir)
    )))
}
