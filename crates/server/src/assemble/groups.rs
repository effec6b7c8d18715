//! [`GroupHost`]: opens and closes a daemon's groups, at its start and on a reload.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::FutureExt;
use larder::{
    Error, ErrorKind,
    core::{Loader, Node},
    origin::{behind::Behind, journal::Journal},
};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::{
    Origin,
    origins::{check_statements, create_origin},
    replaceable::ReplaceableOrigin,
};
use crate::{
    commands::Failure,
    config::{DaemonConfig, Discovery, GroupConfig, SecretWatch, WriteMode},
};

/// A group's origin, and what keeps it current.
pub(crate) struct HostedOrigin {
    origin: ReplaceableOrigin,
    secrets: SecretWatch,
    feed_task: JoinSet<()>,
}

impl HostedOrigin {
    /// Checks the statements of the group `name` against its database.
    pub(crate) async fn check(whole: &DaemonConfig, name: &str) -> Result<(), Failure> {
        let checked = check_statements(&whole.config.groups[name].origin, whole.origin_options.get(name)).await;
        checked.map_err(|error| Failure::failed(format!("groups.{name}.origin: {error}")))
    }

    /// Creates the origin of the group `name`.
    pub(crate) fn new(whole: &DaemonConfig, name: &str) -> Result<Self, Failure> {
        let (group, key) = (&whole.config.groups[name], format!("groups.{name}.origin"));
        let secrets = SecretWatch::new(whole, key.clone(), &group.origin);
        let origin = create_origin(&group.origin, whole.origin_options.get(name))
            .map_err(|error| Failure::failed(format!("{key}: {error}")))?;
        if group.write != WriteMode::None && origin.store.is_none() {
            return Err(Failure::failed(format!("groups.{name}.write: the origin does not support writes")));
        }
        Ok(Self { origin: ReplaceableOrigin::new(origin), secrets, feed_task: JoinSet::new() })
    }
}

/// The origins and background tasks of a daemon's groups.
pub(crate) struct GroupHost {
    node: Node,
    journal: Option<Journal>,
    has_fixed_members: bool,
    masks_keys: bool,
    origins: Mutex<BTreeMap<String, HostedOrigin>>,
    flushing: Mutex<Flushing>,
}

#[derive(Default)]
struct Flushing {
    /// Set once a group writes behind.
    behind: Option<Behind>,
    /// Recovers and replicates records, if the node was started without them.
    task: JoinSet<()>,
    /// The `write_delay` of each group that writes behind.
    delays: BTreeMap<String, Duration>,
    is_stopping: bool,
}

impl GroupHost {
    pub(super) fn new(node: Node, whole: &DaemonConfig, journal: Option<Journal>, behind: Option<Behind>) -> Self {
        let has_fixed_members = matches!(whole.config().cluster.discovery, Discovery::None | Discovery::Static);
        Self {
            node,
            journal,
            has_fixed_members,
            masks_keys: whole.observability.console.mask_keys,
            origins: Mutex::default(),
            flushing: Mutex::new(Flushing { behind, ..Flushing::default() }),
        }
    }

    pub(crate) fn has_journal(&self) -> bool {
        self.journal.is_some()
    }

    pub(crate) fn write_delay(&self, group: &str) -> Option<Duration> {
        self.flushing.lock().delays.get(group).copied()
    }

    pub(crate) fn shared_private_responses(&self, group: &str) -> u64 {
        let loader = self.origins.lock().get(group).and_then(|hosted| hosted.origin.interfaces().loader);
        loader.map_or(0, |loader| loader.shared_private_responses())
    }

    pub(crate) fn open(
        &self,
        name: &str,
        config: &GroupConfig,
        mut hosted: HostedOrigin,
        wrap_loader: &dyn Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
    ) -> Result<(), Error> {
        let (Origin { loader, store, changes }, settings) = (hosted.origin.interfaces(), config.settings());
        let group = match (config.write, loader.map(wrap_loader), store) {
            (WriteMode::Through, Some(loader), Some(store)) => {
                self.node.open_group_through(name, settings, loader, store)?
            }
            (WriteMode::Behind, Some(loader), Some(store)) => {
                self.start_flushing()?;
                self.flushing.lock().delays.insert(name.to_owned(), config.write_delay);
                self.node.open_group_behind(name, settings, loader, store, config.write_delay)?
            }
            (_, loader, _) => self.node.open_group(name, settings, loader)?,
        };
        if !self.masks_keys {
            larder_core::internal::name_failed_keys(&group);
        }
        if let Some(changes) = changes {
            hosted.feed_task.spawn(async move { match group.follow_feed(changes).await {} }.boxed());
        }
        self.origins.lock().insert(name.to_owned(), hosted);
        Ok(())
    }

    pub(crate) fn mark_negative_ttls(&self, whole: &DaemonConfig) {
        for group in self.node.groups() {
            larder_core::internal::mark_negative_ttl(&group, whole.restated_negative_ttls.contains(&**group.name()));
        }
    }

    fn start_flushing(&self) -> Result<(), Error> {
        let mut flushing = self.flushing.lock();
        if flushing.is_stopping {
            return Err(Error::new(ErrorKind::Draining, "the node is stopping"));
        }
        if let (None, Some(journal)) = (&flushing.behind, &self.journal) {
            let behind = Behind::from_journal(journal.clone());
            self.node.set_records(Arc::new(behind.clone()), self.has_fixed_members)?;
            flushing.task.spawn(self.node.clone().keep_records().boxed());
            flushing.behind = Some(behind);
        }
        Ok(())
    }

    /// Closes all of the named groups, or none if one has unflushed writes.
    pub(crate) fn close(&self, names: &[Arc<str>]) -> Result<(), Error> {
        self.node.close_groups(names)?;
        let stays = |name: &String| names.iter().all(|closed| **closed != **name);
        self.flushing.lock().delays.retain(|name, _| stays(name));
        self.origins.lock().retain(|name, _| stays(name));
        Ok(())
    }

    /// Replaces the origins whose secrets have changed in their files, and returns their keys.
    pub(crate) fn refresh_secrets(&self, whole: &mut DaemonConfig) -> Vec<String> {
        let mut origins = self.origins.lock();
        let refreshed = origins.iter_mut().filter_map(|(name, HostedOrigin { origin, secrets, .. })| {
            secrets.refresh(&mut whole.config.groups.get_mut(name)?.origin, |new| {
                create_origin(new, whole.origin_options.get(name))
                    .map(|new| origin.replace(new))
                    .map_err(|error| error.to_string())
            })
        });
        refreshed.collect()
    }

    /// Returns the flushers, if there are any, and starts no more.
    pub(super) fn final_flushers(&self) -> Option<Behind> {
        let mut flushing = self.flushing.lock();
        flushing.is_stopping = true;
        flushing.behind.clone()
    }
}
