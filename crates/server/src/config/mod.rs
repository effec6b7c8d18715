//! Parses a TOML file, variables and flags into typed structs, and reports every error with its key and line.
//!
//! `keys.rs`, `access.rs`, `node_options.rs`, `observability.rs`, `redis.rs` and `origin*.rs` define all keys. The
//! parser, the defaults and `docs/reference/configuration.md` are derived from them. `values/` validates individual
//! values, and `rules/` checks constraints between keys. Acting on the settings is left to the `assemble` module.

use std::{fs, io::Read, path::Path};

mod access;
mod daemon;
mod difference;
mod document;
mod effective;
mod environment;
mod error;
mod keys;
mod node_name;
mod node_options;
mod observability;
mod origin;
mod origin_options;
mod origin_settings;
mod redis;
mod reference;
mod rules;
mod secret_watch;
mod section;
mod values;

use difference::Differences;
use document::LineIndex;
use larder::http_api::{
    encoding::{self, DecodeError},
    typography,
};
use section::Section;

pub use daemon::DaemonConfig;
pub use difference::Difference;
pub use document::Override;
pub(crate) use document::without_credentials;
pub use error::{ERRORS_MAX, Location, ValidationError, ValidationErrors};
pub(crate) use keys::DATA_DIR;
pub use keys::{
    ClusterConfig, Config, Discovery, GroupConfig, LockBackend, NodeConfig, SecurityConfig, Transport, WriteMode,
};
pub(crate) use observability::TracingConfig;
pub(crate) use origin::DEFAULT_GROUP;
pub use origin::{
    DirectoryOriginConfig, HttpOriginConfig, ObjectOriginConfig, OriginConfig, PostgresOriginConfig, RedisOriginConfig,
    Secret, SqliteOriginConfig,
};
pub(crate) use origin_options::OriginOptions;
pub(crate) use redis::RedisPortConfig;
pub use reference::reference;
pub(crate) use secret_watch::SecretWatch;
pub(crate) use values::formats::is_valid_authority;
pub use values::formats::{GossipKey, MemberConfig};
pub(crate) use values::path::expand_home;
pub(crate) use values::units::{DurationError, parse_duration};

pub use crate::compat::config::*;

/// The maximum file size, enough for a thousand groups with every key set.
const FILE_BYTES_MAX: u64 = 4 << 20;

impl Config {
    /// Reads the file at `path`, if given, and applies `overrides`.
    ///
    /// # Errors
    ///
    /// Returns all errors, ordered by line. Certificates and tokens are errors too: they need a [`DaemonConfig`].
    ///
    /// # Examples
    ///
    /// ```
    /// use larder_server::config::{Config, OriginConfig};
    ///
    /// let config = Config::load(None, &[])?;
    /// assert_eq!(config.groups["default"].origin, OriginConfig::None);
    /// # Ok::<(), larder_server::config::ValidationErrors>(())
    /// ```
    pub fn load(path: Option<&Path>, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        DaemonConfig::load(path, overrides)?.into_config()
    }

    /// Parses a configuration from `text` and applies `overrides`.
    ///
    /// # Errors
    ///
    /// Returns all errors, ordered by line. Certificates and tokens are errors too: they need a [`DaemonConfig`].
    ///
    /// # Examples
    ///
    /// ```
    /// use larder_server::config::Config;
    ///
    /// let config = Config::parse("[groups.users]\ncapacity = '64MiB'", &[])?;
    /// assert_eq!(config.groups["users"].capacity, 64 << 20);
    /// assert_eq!(config.node.listen.port(), 5273);
    /// # Ok::<(), larder_server::config::ValidationErrors>(())
    /// ```
    pub fn parse(text: &str, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        DaemonConfig::parse(text, overrides)?.into_config()
    }

    /// Copies the reloadable settings from `new`. Returns all keys that differ, including those that need a restart.
    ///
    /// # Examples
    ///
    /// ```
    /// use larder_server::config::Config;
    ///
    /// let mut config = Config::parse("[groups.users]\nttl = '5m'", &[])?;
    /// let new = Config::parse("[groups.users]\nttl = '1h'\n[node]\nname = 'a'", &[])?;
    /// let differences = config.take_live(&new).into_iter().map(|difference| (difference.key, difference.live));
    /// assert!(differences.eq([("node.name".to_owned(), false), ("groups.users.ttl".to_owned(), true)]));
    /// assert_eq!(config.groups, new.groups);
    /// assert_eq!(config.node.name, None);
    /// # Ok::<(), larder_server::config::ValidationErrors>(())
    /// ```
    pub fn take_live(&mut self, new: &Self) -> Vec<Difference> {
        let mut differences = Vec::new();
        Section::take_live(self, new, &mut Differences::new(&mut differences));
        differences
    }
}

fn read_file(path: &Path) -> Result<String, ValidationErrors> {
    let mut bytes = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| ValidationErrors::single(Location::Unwritten, format!("the file can't be read: {error}")))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(ValidationErrors::single(
            Location::Unwritten,
            format!("the file is too long: the limit is {FILE_BYTES_MAX} bytes"),
        ));
    }
    encoding::decode(bytes).map_err(|DecodeError { before, why }| {
        let line = LineIndex::new(&before).line(before.len());
        ValidationErrors::single(Location::Line(line), format!("this is not TOML: expected UTF-8 text, but {why}"))
    })
}

#[cfg(test)]
mod tests;
