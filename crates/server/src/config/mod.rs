//! Parses a TOML file, variables and flags into typed structs, and reports every error with its key and line.
//!
//! [`Settings`] is the result. `keys.rs`, `access.rs`, `observability.rs`,
//! `redis.rs` and `origin.rs` define the keys of its tables. The parser, the defaults, the comparison on a reload and
//! `docs/reference/configuration.md` are derived from them. `values/` validates individual values, and `rules/` checks
//! constraints between keys. Acting on the settings is left to the `assemble` module.

use std::{fs, io::Read, path::Path};

mod access;
mod difference;
mod document;
mod drain_time;
mod effective;
mod environment;
mod error;
mod keys;
mod node_name;
mod observability;
mod origin;
mod origin_settings;
mod proxy;
mod redis;
mod reference;
mod rules;
mod secret_watch;
mod section;
mod settings;
mod values;

use document::LineIndex;
use larder::http_api::{
    encoding::{self, DecodeError},
    typography,
};

pub(crate) use difference::KeyDifference;
pub use document::Override;
pub(crate) use document::without_credentials;
pub use error::ValidationErrors;
pub(crate) use error::{Location, ValidationError};
pub(crate) use keys::{
    ClusterSection, DiscoveryKind, GroupSection, LockBackendKind, PeerProtocol, WhenFull, WriteMode,
};
pub(crate) use observability::TracingConfig;
pub(crate) use origin::{
    DEFAULT_GROUP, HttpOriginConfig, ObjectOriginConfig, OriginConfig, PostgresOriginConfig, RedisOriginConfig,
    SqliteOriginConfig,
};
pub(crate) use proxy::ProxyConfig;
pub use reference::reference;
pub(crate) use secret_watch::SecretWatch;
pub(crate) use settings::LOCAL_DATA_DIR;
pub use settings::Settings;
pub(crate) use values::formats::{GossipKey, MemberConfig, is_valid_authority};
pub(crate) use values::path::expand_home;
pub(crate) use values::secret::Secret;
pub(crate) use values::units::{DurationError, parse_duration};

/// The maximum file size, enough for a thousand groups with every key set.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Returns the line of `[node]` that selects `dir`.
pub(crate) fn data_dir_line(dir: &Path) -> String {
    format!("data_dir = {}", toml::Value::from(dir.to_string_lossy().as_ref()))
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
