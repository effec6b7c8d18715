//! [`Reload`] rereads the configuration, applies the changes that can take effect at runtime, and reports those that
//! need a restart.
//!
//! Reloadable keys are marked `live` in `config/keys.rs`.

mod parts;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    assemble::static_members,
    commands::Failure,
    config::{DiscoveryKind, KeyDifference, PeerProtocol, Settings},
    http::Api,
};

pub(crate) use self::parts::LiveParts;
use self::parts::takes_prefixes;

/// How often the files with secrets are read again.
pub(crate) const SECRETS_INTERVAL: Duration = Duration::from_secs(1);

/// Keys that determine how the member list is interpreted. If one of them changes, a new member list needs a restart
/// too.
const MEMBER_LIST_DEPENDENCIES: [&str; 5] =
    ["cluster.discovery", "cluster.ring", "node.name", "node.peer", "node.transport"];

/// Reads the configuration from the same sources as at startup.
type ReadConfigFn = dyn Fn() -> Result<Settings, Failure> + Send + Sync;

/// The result of reloading the configuration.
///
/// ```
/// use larder_server::reload::Reloaded;
///
/// let reloaded = Reloaded { changed: vec!["cluster.members".into()], needs_restart: Vec::new() };
/// assert_eq!(serde_json::to_string(&reloaded).unwrap(), r#"{"changed":["cluster.members"],"needs_restart":[]}"#);
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Reloaded {
    /// The changed keys that are now in effect.
    pub changed: Vec<String>,
    /// The changed keys that take effect only after a restart.
    pub needs_restart: Vec<String>,
}

/// Applies configuration changes to a running node. Clones share the same state.
#[derive(Clone)]
pub struct Reload {
    read: Arc<ReadConfigFn>,
    running: Arc<Mutex<ReloadTarget>>,
    /// Not part of `running`, whose lock is held during I/O.
    last_failure: Arc<Mutex<Option<Failure>>>,
}

/// The active configuration and the components that a reload updates.
struct ReloadTarget {
    config: Settings,
    parts: LiveParts,
    api: Api,
}

impl Reload {
    /// Reloading changes nothing until a source is set with [`reading_settings`](Self::reading_settings).
    pub(crate) fn new(config: Settings, parts: LiveParts, api: Api) -> Self {
        api.set_access_log(config.access_log_threshold());
        let unchanged = config.clone();
        let running = ReloadTarget { config, parts, api };
        Self {
            read: Arc::new(move || Ok(unchanged.clone())),
            running: Arc::new(Mutex::new(running)),
            last_failure: Arc::default(),
        }
    }

    /// Sets the function that reads the new configuration.
    pub(crate) fn reading_settings(self, read: impl Fn() -> Result<Settings, Failure> + Send + Sync + 'static) -> Self {
        Self { read: Arc::new(read), ..self }
    }

    /// Reads the configuration, applies it and logs the outcome. Blocks on file I/O.
    ///
    /// # Errors
    ///
    /// Returns all errors in the new configuration, and leaves the active one unchanged.
    pub fn reload(&self) -> Result<Reloaded, Failure> {
        // Lock before reading, so that a concurrent reload cannot overwrite a newer configuration with an older one.
        let mut running = self.running.lock();
        let rotated = running.refresh_secrets();
        let applied = (self.read)().and_then(|new| running.apply(&new));
        *self.last_failure.lock() = applied.as_ref().err().cloned();
        let mut reloaded = applied
            .inspect_err(|failure| tracing::error!(%failure, "the configuration is invalid; nothing was changed"))?;
        reloaded.changed.extend(rotated);
        tracing::info!(changed = ?reloaded.changed, needs_restart = ?reloaded.needs_restart, "the configuration was reloaded");
        Ok(reloaded)
    }

    /// Returns why the last reload failed, if it did.
    pub(crate) fn last_failure(&self) -> Option<Failure> {
        self.last_failure.lock().clone()
    }

    /// Keeps the secrets and certificates of origins, registries and tracing in step with their files.
    pub(crate) async fn follow_secrets(self) -> ! {
        loop {
            sleep(SECRETS_INTERVAL).await;
            let running = self.running.clone();
            if let Err(error) = spawn_blocking(move || running.lock().refresh_secrets()).await {
                tracing::error!(%error, "the files with secrets can't be checked");
            }
        }
    }
}

impl ReloadTarget {
    fn refresh_secrets(&mut self) -> Vec<String> {
        self.parts.refresh_secrets(&mut self.config)
    }

    fn apply(&mut self, new: &Settings) -> Result<Reloaded, Failure> {
        let to_failure = |error: larder::Error| Failure::failed(error.to_string());
        self.api.security().reload_files().map_err(|error| Failure::failed(format!("security: {error}")))?;
        let has_new_prefixes = takes_prefixes(&self.config, new);
        // This goes first, because it is the step that a valid file can fail.
        let regrouped = self.parts.regroup(&mut self.config, new, &self.api)?;
        let (mut config, old) = (self.config.clone(), &self.config);
        let mut differences = config.take_live(new);
        differences
            .extend(regrouped.into_iter().map(|name| KeyDifference { key: format!("groups.{name}"), live: true }));
        let moves_gossip = differences.iter().any(|it| it.key == "cluster.discovery" || it.key == "cluster.gossip");
        let mut defer = |key: &str| differences.iter_mut().filter(|it| it.key == key).for_each(|it| it.live = false);
        // The new file may be safe only together with keys that need a restart, so a reload never opens the node. Nor
        // may it demand tokens of peers that have no certificate to show instead, or of clients that lack TLS so far.
        let has_http_peers =
            config.node.transport == PeerProtocol::Http && config.cluster.discovery != DiscoveryKind::None;
        let is_early = has_http_peers || new.security.cert.is_some() && old.security.tokens.is_empty();
        if config.security.tokens.is_empty() || config.security.cert.is_none() && is_early {
            config.security.tokens.clone_from(&old.security.tokens);
            defer("security.tokens");
        }
        // Peers that have not been reloaded yet would not understand a key that was not on the list.
        let is_staged = config.gossip_keys().first().is_some_and(|first| old.gossip_keys().contains(first));
        if !is_staged || moves_gossip || config.exposes_gossip() || self.parts.cluster.gossip_keys.is_none() {
            config.cluster.gossip_key.clone_from(&old.cluster.gossip_key);
            defer("cluster.gossip_key");
        }
        // A prefix waits for its group, which may need a restart.
        config.redis.prefixes.retain(|name| config.groups.contains_key(name));
        if !has_new_prefixes {
            config.redis.prefixes.clone_from(&old.redis.prefixes);
        }
        if config.redis.prefixes != new.redis.prefixes {
            defer("redis.prefixes");
        }
        self.parts.redis.set_prefixes(&config.redis.prefixes);
        let is_reinterpreted = differences.iter().any(|it| MEMBER_LIST_DEPENDENCIES.contains(&it.key.as_str()));
        // A lower `min_members` needs a restart, and until then the node could not serve with so short a list.
        if is_reinterpreted
            || config.cluster.members.len() < old.cluster.min_members
            || self.parts.cluster.list.is_none()
        {
            config.cluster.members.clone_from(&old.cluster.members);
            differences.iter_mut().filter(|it| it.key == "cluster.members").for_each(|it| it.live = false);
        }
        // A table for another application, or the lack of one, must not remove the bypasses of this application.
        if old.proxy.upstream != new.proxy.upstream {
            config.proxy.clone_from(&old.proxy);
            differences.iter_mut().filter(|it| it.key.starts_with("proxy.")).for_each(|it| it.live = false);
        }
        if let Some(list) = &self.parts.cluster.list {
            list.set(static_members(&config)).map_err(to_failure)?;
        }
        if let Some(keys) = &self.parts.cluster.gossip_keys {
            keys.replace(config.gossip_keys()).map_err(to_failure)?;
        }
        if config.security != old.security {
            self.api
                .security()
                .replace_tokens(config.security.tokens(), config.security.open_metrics)
                .map_err(to_failure)?;
        }
        if let Some(proxy) = self.parts.proxy.upgrade() {
            proxy.reload(&config.proxy);
        }
        self.api.limit_handoffs(config.node.handoff);
        if let Some(groups) = self.parts.groups.upgrade() {
            for (name, group) in &config.groups {
                groups.update(name, group).map_err(|error| Failure::failed(format!("groups.{name}: {error}")))?;
            }
            self.api.serve_open_groups(&config.max_ages());
        }
        if config.security != old.security {
            new.security_warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        }
        new.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        self.api.set_access_log(config.access_log_threshold());
        self.parts.follow_references(&config, new);
        self.config = config;
        let (changed, needs_restart): (Vec<KeyDifference>, Vec<KeyDifference>) =
            differences.into_iter().partition(|difference| difference.live);
        let keys = |differences: Vec<KeyDifference>| differences.into_iter().map(|difference| difference.key).collect();
        Ok(Reloaded { changed: keys(changed), needs_restart: keys(needs_restart) })
    }
}
