//! [`DaemonGroups`]: opens and closes a daemon's groups, at its start and on a reload.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use larder::{
    Error, ErrorKind, Node,
    core::{
        GroupConfig, Loader,
        internal::{OriginScope, OriginWrites},
    },
    internal::KeptGroup,
    origin::{ConfigError, behind::Behind, journal::Journal},
};
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::sleep};

use super::{
    NodeFiles, OriginInterfaces,
    known_queries::{QueryFile, query_id},
    older_snapshots,
    origins::{SqlOrigin, create_origin},
    replaceable::{Replaceable, ReplaceableOrigin},
};
use crate::{
    commands::Failure,
    config::{GroupSection, SecretWatch, Settings, WriteMode},
};

/// How often rejected statements are checked again. Each check may cost the database a connection and a log line.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The groups that have started with rejected statements, each with the database's latest reason.
type Rejections = Arc<Mutex<BTreeMap<String, ConfigError>>>;

/// A group's origin, and what keeps it current.
pub(crate) struct HostedOrigin {
    origin: ReplaceableOrigin,
    secrets: SecretWatch,
    /// Identifies the statements of an SQL origin.
    pub(super) query_id: Option<String>,
    /// Why the database has rejected the statements, if the group opens nevertheless.
    pub(super) rejection: Option<ConfigError>,
    tasks: JoinSet<()>,
}

impl HostedOrigin {
    /// Creates the origin of the group `name`.
    pub(crate) fn new(config: &Settings, name: &str, scope: &OriginScope) -> Result<Self, Failure> {
        let (group, key) = (&config.groups[name], format!("groups.{name}.origin"));
        let secrets = SecretWatch::new(config, key.clone(), &group.origin);
        let origin = create_origin(&group.origin, scope).map_err(|error| Failure::failed(format!("{key}: {error}")))?;
        if group.write != WriteMode::None && origin.store.is_none() {
            return Err(Failure::failed(format!("groups.{name}.write: the origin does not support writes")));
        }
        Ok(Self {
            query_id: origin.sql.as_ref().map(|sql| query_id(&sql.statements())),
            origin: ReplaceableOrigin::new(origin),
            secrets,
            rejection: None,
            tasks: JoinSet::new(),
        })
    }

    /// Checks the statements against the database, if there are any and it can be reached.
    pub(crate) async fn check(&self) -> Result<(), ConfigError> {
        let Some(sql) = &self.origin.sql else { return Ok(()) };
        if !sql.get().check_statements().await? {
            tracing::warn!(
                "a PostgreSQL origin can't be reached or is not ready: loads will fail until it is available"
            );
        }
        Ok(())
    }

    /// Keeps checking statements that were rejected.
    fn watch_rejection(&mut self, group: &str, rejections: &Rejections) {
        let Some(error) = self.rejection.take() else { return };
        let Some(sql) = self.origin.sql.clone() else { return };
        tracing::error!(group, %error, "a query that was in use no longer works, but the other groups start");
        rejections.lock().insert(group.to_owned(), error);
        self.tasks.spawn(wait_until_accepted(group.to_owned(), sql, rejections.clone()).boxed());
    }
}

async fn wait_until_accepted(group: String, sql: Arc<Replaceable<dyn SqlOrigin>>, rejections: Rejections) {
    loop {
        sleep(RECHECK_INTERVAL).await;
        match sql.get().check_statements().await {
            Ok(true) => break,
            Ok(false) => {}
            Err(error) => {
                rejections.lock().entry(group.clone()).and_modify(|latest| *latest = error);
            }
        }
    }
    rejections.lock().remove(&group);
    tracing::info!(group, "the group's query works again");
}

/// The origins and background tasks of a daemon's groups.
pub(crate) struct DaemonGroups {
    node: Node,
    pub(crate) origin_scope: OriginScope,
    journal: Option<Journal>,
    /// Only the keys that need a restart are read from this.
    started_with: Box<Settings>,
    origins: Mutex<BTreeMap<String, HostedOrigin>>,
    flushing: Mutex<Flushing>,
    query_file: Arc<QueryFile>,
    /// Not part of `origins`, whose lock is held during I/O.
    rejections: Rejections,
    /// The groups that a clean stop saves, if the node has a data directory.
    warm: Mutex<BTreeSet<String>>,
}

#[derive(Default)]
struct Flushing {
    /// Set once a group writes behind.
    behind: Option<Behind>,
    /// The `write_delay` of each group that writes behind.
    delays: BTreeMap<String, Duration>,
    is_stopping: bool,
}

impl DaemonGroups {
    pub(super) fn new(
        node: Node,
        config: &Settings,
        files: &NodeFiles,
        behind: Option<Behind>,
        origin_scope: OriginScope,
    ) -> Self {
        Self {
            node,
            origin_scope,
            journal: files.journal.clone(),
            query_file: files.queries.clone(),
            rejections: Arc::default(),
            warm: Mutex::default(),
            started_with: Box::new(config.clone()),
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

    pub(crate) fn restarts_warm(&self, group: &str) -> bool {
        self.warm.lock().contains(group)
    }

    /// Returns the groups whose saved values the node keeps, although it has been started without them.
    pub(crate) fn unopened(&self) -> Vec<String> {
        self.node.snapshots().unopened_groups()
    }

    /// Returns whether an open group has the statements with this ID.
    pub(crate) fn has_query(&self, id: &str) -> bool {
        self.origins.lock().values().any(|hosted| hosted.query_id.as_deref() == Some(id))
    }

    /// Records the statements of the open groups for the next start. This call blocks.
    pub(crate) fn save_queries(&self) {
        let ids = self.origins.lock().values().filter_map(|hosted| hosted.query_id.clone()).collect();
        self.query_file.save(ids);
    }

    /// Returns why the database rejects the statements of `group`, if it has since the start.
    pub(crate) fn rejection(&self, group: &str) -> Option<ConfigError> {
        self.rejections.lock().get(group).cloned()
    }

    pub(crate) fn open(
        &self,
        name: &str,
        config: &GroupSection,
        mut hosted: HostedOrigin,
        wrap_loader: &dyn Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
    ) -> Result<(), Error> {
        let OriginInterfaces { loader, store, changes } = hosted.origin.interfaces();
        let writes = match (config.write, store) {
            (WriteMode::Through, Some(store)) => OriginWrites::Through(store),
            (WriteMode::Behind, Some(store)) => {
                self.start_flushing()?;
                self.flushing.lock().delays.insert(name.to_owned(), config.write_delay);
                OriginWrites::Behind(store, config.write_delay)
            }
            (WriteMode::None, _) | (_, None) => OriginWrites::None,
        };
        let (core, settings) = (self.node.core(), self.settings_of(name, config));
        let group = self.node.snapshots().open_group(core, name, self.decide_keeping(name, config), |prepare| {
            core.open_group_with(name, settings, loader.map(wrap_loader), writes, prepare)
        })?;
        if let Some(changes) = changes {
            hosted.tasks.spawn(async move { match group.follow_feed(changes).await {} }.boxed());
        }
        hosted.watch_rejection(name, &self.rejections);
        self.origins.lock().insert(name.to_owned(), hosted);
        Ok(())
    }

    /// Replaces all settings of the open group `name`.
    pub(crate) fn update(&self, name: &str, config: &GroupSection) -> Result<(), Error> {
        self.node.core().group(name)?.parts().update_config(|settings| *settings = self.settings_of(name, config))?;
        match self.decide_keeping(name, config) {
            Some(how) => self.node.snapshots().keep(name, how),
            None => self.node.snapshots().forget(name),
        }
        Ok(())
    }

    /// Also records the answer for [`restarts_warm`](Self::restarts_warm).
    fn decide_keeping(&self, name: &str, config: &GroupSection) -> Option<KeptGroup> {
        if !self.started_with.restarts_warm(name, config) {
            self.warm.lock().remove(name);
            return None;
        }
        self.warm.lock().insert(name.to_owned());
        let older_origins = older_snapshots::origin_identities(config);
        Some(KeptGroup { older_origins, is_requested: config.warm_restart.is_some() })
    }

    fn settings_of(&self, name: &str, config: &GroupSection) -> GroupConfig {
        let Settings { redis, console, .. } = &*self.started_with;
        let has_redis_slots = redis.routed_group().is_some_and(|routed| routed == name);
        GroupConfig { has_redis_slots, names_failed_keys: !console.mask_keys, ..config.settings() }
    }

    fn start_flushing(&self) -> Result<(), Error> {
        let mut flushing = self.flushing.lock();
        if flushing.is_stopping {
            return Err(Error::new(ErrorKind::Draining, "the node is stopping"));
        }
        if let (None, Some(journal)) = (&flushing.behind, &self.journal) {
            let behind = Behind::from_journal(journal.clone());
            self.node.add_journal(Arc::new(behind.clone()))?;
            flushing.behind = Some(behind);
        }
        Ok(())
    }

    /// Closes all of the named groups, or none if one has unflushed writes.
    pub(crate) fn close(&self, names: &[Arc<str>]) -> Result<(), Error> {
        self.node.core().close_groups(names)?;
        let stays = |name: &String| names.iter().all(|closed| **closed != **name);
        self.flushing.lock().delays.retain(|name, _| stays(name));
        self.rejections.lock().retain(|name, _| stays(name));
        self.origins.lock().retain(|name, _| stays(name));
        self.warm.lock().retain(stays);
        Ok(())
    }

    /// Replaces the origins whose secrets have changed in their files, and returns their keys.
    pub(crate) fn refresh_secrets(&self, config: &mut Settings) -> Vec<String> {
        let mut origins = self.origins.lock();
        let refreshed = origins.iter_mut().filter_map(|(name, HostedOrigin { origin, secrets, .. })| {
            let group = config.groups.get_mut(name)?;
            secrets.refresh(&mut group.origin, |new| {
                origin.replace(create_origin(new, &self.origin_scope).map_err(|error| error.to_string())?);
                Ok(())
            })
        });
        refreshed.collect()
    }

    /// Watches the files that `new` names for each origin whose settings are those in use.
    pub(crate) fn follow_references(&self, running: &Settings, new: &Settings) {
        for (name, hosted) in &mut *self.origins.lock() {
            let [old_origin, new_origin] = [running, new].map(|config| config.groups.get(name).map(|it| &it.origin));
            if old_origin == new_origin {
                hosted.secrets.follow_references(new);
            }
        }
    }

    /// Returns the flushers, if there are any, and starts no more.
    pub(super) fn final_flushers(&self) -> Option<Behind> {
        let mut flushing = self.flushing.lock();
        flushing.is_stopping = true;
        flushing.behind.clone()
    }
}
