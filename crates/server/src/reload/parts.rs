//! [`LiveParts`]: the groups and clients of a running daemon, which reloads and rotated secrets change.

use std::{
    sync::{Arc, Weak},
    thread,
};

use larder::core::group::Consistency;
use larder_redis::RedisServer;
use tokio::runtime::{Builder, Handle};

use crate::{
    assemble::{ClusterClients, DaemonGroups, HostedOrigin},
    certificates::OtherCertificates,
    commands::Failure,
    config::{DEFAULT_GROUP, GroupSection, SecretWatch, Settings, WriteMode},
    http::Api,
    memory,
    otlp::{OtlpClient, SharedOtlpClient},
    proxy::ProxyCounters,
};

pub(crate) struct LiveParts {
    /// Weak, so that the groups' tasks end with the daemon.
    pub(crate) groups: Weak<DaemonGroups>,
    pub(crate) cluster: ClusterClients,
    pub(crate) tracing: Option<(SecretWatch, SharedOtlpClient)>,
    pub(crate) proxy: Weak<ProxyCounters>,
    pub(crate) redis: RedisServer,
    pub(crate) certificates: Arc<OtherCertificates>,
    pub(crate) runtime: Handle,
}

impl LiveParts {
    /// Puts the secrets that have changed in their files to use, and returns the keys of their tables.
    pub(super) fn refresh_secrets(&mut self, running: &mut Settings) -> Vec<String> {
        let _context = self.runtime.enter();
        let mut keys = self.groups.upgrade().map(|groups| groups.refresh_secrets(running)).unwrap_or_default();
        keys.extend(self.cluster.refresh_secrets(&mut running.cluster));
        if let Some((secrets, client)) = &mut self.tracing {
            keys.extend(secrets.refresh(&mut running.tracing, |new| {
                OtlpClient::new(new).map(|new| new.into_iter().for_each(|new| client.store(Arc::new(new))))
            }));
        }
        self.certificates.refresh(running);
        keys
    }

    /// Watches the files that `new` names, in each table whose settings are those in use. A secret may have moved to
    /// another file, or out of the configuration.
    pub(super) fn follow_references(&mut self, running: &Settings, new: &Settings) {
        if let Some(groups) = self.groups.upgrade() {
            groups.follow_references(running, new);
        }
        if running.cluster == new.cluster {
            self.cluster.secrets.follow_references(new);
        }
        if let Some((secrets, _)) = &mut self.tracing
            && running.tracing == new.tracing
        {
            secrets.follow_references(new);
        }
    }

    /// Opens and closes groups until `running` has those of `new`, except any that need a restart. Returns their names.
    pub(super) fn regroup(&self, running: &mut Settings, new: &Settings, api: &Api) -> Result<Vec<Arc<str>>, Failure> {
        let Some(host) = self.groups.upgrade() else { return Ok(Vec::new()) };
        let (_context, old) = (self.runtime.enter(), &*running);
        if is_unrelated(running, new) {
            tracing::warn!("the file names none of the running groups, so they stay: check it before you restart");
            return Ok(Vec::new());
        }
        // The Redis port keeps its databases until a restart, and the proxy its pages.
        let mut redis = running.redis.clone();
        if takes_prefixes(running, new) {
            redis.prefixes.clear();
        }
        let is_served = |name| redis.serves(name) || running.proxy.serves(name);
        let removed = old.groups.keys().filter(|name| !new.groups.contains_key(*name) && !is_served(name));
        let mut changed: Vec<Arc<str>> = removed.map(|name| name.as_str().into()).collect();
        let mut added = Vec::new();
        for (name, group) in &new.groups {
            if !old.groups.contains_key(name) && can_open(group, old, new, host.has_journal()) {
                let origin = HostedOrigin::new(new, name, &host.origin_scope)?;
                check_origin(&origin, name)?;
                added.push((name, group, origin));
            }
        }
        host.close(&changed).map_err(|error| Failure::failed(error.to_string()))?;
        for name in &changed {
            running.groups.remove(&**name);
        }
        let opened = added.into_iter().try_for_each(|(name, group, origin)| {
            host.open(name, group, origin, &|loader| loader)
                .map_err(|error| Failure::failed(format!("groups.{name}: {error}")))?;
            running.groups.insert(name.clone(), group.clone());
            changed.push(name.as_str().into());
            Ok(())
        });
        if !changed.is_empty() {
            api.serve_open_groups(&running.max_ages());
            host.save_queries();
        }
        memory::capacity_warning(new).iter().for_each(|warning| tracing::warn!("{warning}"));
        memory::takeover_hint(new).iter().for_each(|hint| tracing::warn!("{hint}"));
        opened.map(|()| changed)
    }
}

/// Returns whether `redis.prefixes` follows `new`. A file without the running Redis port must leave it as it is.
pub(super) fn takes_prefixes(running: &Settings, new: &Settings) -> bool {
    !is_unrelated(running, new) && (new.redis.has_port() || !running.redis.has_port())
}

/// Returns whether `new` looks like an empty file or another node's, which must not empty the cache. The groups that
/// any file gets without a table are no evidence against that.
fn is_unrelated(running: &Settings, new: &Settings) -> bool {
    let is_implied = |name: &str| running.redis.implies(name) || running.proxy.implies(name);
    let [old, new] = [running, new].map(|config| Vec::from_iter(config.groups.keys().filter(|name| !is_implied(name))));
    let keeps_none = !old.is_empty() && !old.iter().any(|name| new.contains(name));
    keeps_none || old.len() > 1 && new == [DEFAULT_GROUP]
}

/// Returns whether the running node has what `group` needs. The new file may rely on keys that need a restart.
fn can_open(group: &GroupSection, running: &Settings, new: &Settings, has_journal: bool) -> bool {
    let has_storage = match group.write {
        WriteMode::None => true,
        WriteMode::Through => has_journal || new.journal_dir().is_none(),
        // The next start must find the unflushed writes.
        WriteMode::Behind => has_journal && running.node.data_dir == new.node.data_dir,
    };
    let has_registry = group.consistency != Consistency::Strong || running.cluster.discovery == new.cluster.discovery;
    has_storage
        && has_registry
        && running.node.transport == new.node.transport
        && running.cluster.ring == new.cluster.ring
}

/// Checks an origin on a runtime of its own, because a reload may block the daemon's.
fn check_origin(origin: &HostedOrigin, name: &str) -> Result<(), Failure> {
    let failed =
        |reason: &dyn std::fmt::Display| Failure::failed(format!("groups.{name}.origin can't be checked: {reason}"));
    let check = || {
        Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| failed(&error))?
            .block_on(origin.check())
            .map_err(|error| Failure::failed(format!("groups.{name}.origin: {error}")))
    };
    thread::scope(|scope| scope.spawn(check).join()).map_err(|_| failed(&"the check panicked"))?
}
