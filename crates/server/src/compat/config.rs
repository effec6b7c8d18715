//! [`Config`] and [`DaemonConfig`]: the public views of [`Settings`].

#![expect(missing_docs, reason = "the re-exports are hidden, and hiding the types would hide their auto traits")]

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use larder::peer::security::SecuritySettings;

use crate::config::{
    ClusterConfig, Difference, GroupConfig, GroupSection, Location, NodeConfig, Override, Settings, ValidationErrors,
};
#[doc(hidden)]
pub use crate::config::{
    ERRORS_MAX as MISTAKES_MAX, Location as Place, LockBackend as LockKeeper, ValidationError as Mistake,
    ValidationErrors as Mistakes,
};

/// The frozen keys of a configuration. Parsing fails if other keys are set, because they would be lost.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    pub node: NodeConfig,
    pub cluster: ClusterConfig,
    pub security: SecurityConfig,
    pub groups: BTreeMap<String, GroupConfig>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct SecurityConfig {
    pub insecure: bool,
}

impl Config {
    pub fn load(path: Option<&Path>, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        Self::without_loss(&Settings::load(path, overrides)?)
    }

    pub fn parse(text: &str, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        Self::without_loss(&Settings::parse(text, overrides)?)
    }

    pub fn take_live(&mut self, new: &Self) -> Vec<Difference> {
        let mut settings = self.to_settings();
        let differences = settings.take_live(&new.to_settings());
        *self = Self::part_of(&settings);
        differences
    }

    #[must_use]
    pub fn data_dir(&self) -> Option<PathBuf> {
        self.to_settings().data_dir()
    }

    fn part_of(settings: &Settings) -> Self {
        Self {
            node: settings.node.frozen.clone(),
            cluster: settings.cluster.frozen.clone(),
            security: SecurityConfig { insecure: settings.security.insecure },
            groups: settings.groups.iter().map(|(name, group)| (name.clone(), group.frozen.clone())).collect(),
        }
    }

    /// Gives all other keys their defaults.
    pub(super) fn to_settings(&self) -> Settings {
        let (Self { node, cluster, security, groups }, (mut settings, group)) = (self.clone(), Settings::defaults());
        (settings.node.frozen, settings.cluster.frozen, settings.security.insecure) =
            (node, cluster, security.insecure);
        settings.groups =
            groups.into_iter().map(|(name, frozen)| (name, GroupSection { frozen, ..group.clone() })).collect();
        settings
    }

    /// Fails instead of dropping keys. Dropping certificates or tokens would leave the node open.
    pub(super) fn without_loss(settings: &Settings) -> Result<Self, ValidationErrors> {
        let config = Self::part_of(settings);
        let kept = config.to_settings();
        // A restated `negative_ttl` is no loss: its value is kept.
        let loses_group_keys = |(group, kept): (&GroupSection, &GroupSection)| {
            *kept != GroupSection { is_negative_ttl_set: false, ..group.clone() }
        };
        let lost = if settings.security.cert.is_some() || !settings.security.tokens.is_empty() {
            "certificates and tokens"
        } else if settings.console != kept.console || settings.tracing != kept.tracing {
            "[console] and [tracing]"
        } else if settings.redis != kept.redis {
            "[redis]"
        } else if settings.proxy != kept.proxy {
            "[proxy]"
        } else if settings.node != kept.node || settings.cluster != kept.cluster {
            "shutdown_delay, soft_drain_timeout, the access log, dns_server, min_members, gossip_timeout and failover_wait"
        } else if settings.groups.values().any(|group| group.copies > 1 || group.warm_restart) {
            "copies and warm_restart"
        } else if settings.groups.values().zip(kept.groups.values()).any(loses_group_keys) {
            "all of these origins' keys"
        } else {
            return Ok(config);
        };
        let message = format!("a Config can't hold {lost}: parse a DaemonConfig instead");
        Err(ValidationErrors::single(Location::Unwritten, message))
    }
}

/// A whole configuration, of which programs can read the frozen keys, the certificates and the tokens.
#[derive(Clone, PartialEq, Debug)]
pub struct DaemonConfig {
    config: Config,
    pub(super) settings: Settings,
}

impl From<Config> for DaemonConfig {
    fn from(config: Config) -> Self {
        Self { settings: config.to_settings(), config }
    }
}

impl DaemonConfig {
    pub(super) fn new(settings: Settings) -> Self {
        Self { config: Config::part_of(&settings), settings }
    }

    pub fn load(path: Option<&Path>, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        Settings::load(path, overrides).map(Self::new)
    }

    pub fn parse(text: &str, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        Settings::parse(text, overrides).map(Self::new)
    }

    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    #[must_use]
    pub fn security_settings(&self) -> SecuritySettings {
        self.settings.security_settings()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_takes_only_the_live_keys() {
        let mut config = Config::parse("[groups.users]\nttl = '5m'", &[]).unwrap();
        let new = DaemonConfig::parse("[groups.users]\nttl = '1h'\n[node]\nname = 'a'", &[]).unwrap();
        let differences = config.take_live(new.config());
        assert!(
            differences.iter().map(|it| (&*it.key, it.live)).eq([("node.name", false), ("groups.users.ttl", true)])
        );
        assert_eq!((&config.groups, &config.node.name), (&new.config().groups, &None));
    }
}
