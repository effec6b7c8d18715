//! The options that several commands share. Each command declares its other options in its own file.

use std::{ffi::OsString, path::PathBuf};

use clap::Args;
use larder_core::Key;

use super::parsers::{group, key_parser};
use crate::{
    commands::{Credentials, Failure, NodeUrl},
    config::{Secret, expand_home},
    logging::LogFormat,
};

/// The environment variable that selects the node to connect to.
pub(crate) const NODE_ENV: &str = "LARDER_NODE";
/// The same for the commands that use the admin port.
pub(super) const ADMIN_ENV: &str = "LARDER_ADMIN";
pub(crate) const NODE_DEFAULT: &str = "127.0.0.1:5273";

#[derive(Args, Clone)]
pub(crate) struct LogArgs {
    /// The log level: error, warn, info, debug, trace, or a filter such as info,larder_peer=debug.
    #[arg(long = "log", value_name = "LEVEL", env = "LARDER_LOG", default_value = "info")]
    pub(crate) level: String,
    /// The format of log lines.
    #[arg(long = "log-format", value_name = "FORMAT", value_enum, default_value_t)]
    pub(crate) format: LogFormat,
}

/// Identifies a key, and the node to ask for it.
#[derive(Args)]
pub(crate) struct KeyArgs {
    /// The group name.
    #[arg(value_parser = group)]
    pub(crate) group: String,
    /// The key: 1 to 1024 arbitrary bytes.
    #[arg(value_parser = key_parser())]
    pub(crate) key: Key,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
}

/// Selects the node whose client port to connect to.
#[derive(Args)]
pub(crate) struct NodeArgs {
    /// The client address of the node to connect to.
    #[arg(long = "node", value_name = "URL", env = NODE_ENV, default_value = NODE_DEFAULT)]
    url: NodeUrl,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl NodeArgs {
    /// Returns the address with its credentials.
    pub(crate) fn url(&self) -> Result<NodeUrl, Failure> {
        self.url.with_credentials(self.credentials.read()?)
    }
}

/// Selects the node whose admin port to connect to.
#[derive(Args)]
pub(crate) struct AdminArgs {
    #[command(flatten)]
    address: AdminAddressArgs,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl AdminArgs {
    /// Returns the address with its credentials.
    pub(crate) fn url(&self) -> Result<NodeUrl, Failure> {
        self.address.url.with_credentials(self.credentials.read()?)
    }
}

#[derive(Args)]
pub(crate) struct AdminAddressArgs {
    /// The admin address of the node to connect to (node.admin).
    #[arg(long = "admin", value_name = "URL", env = ADMIN_ENV, default_value = "127.0.0.1:5276")]
    pub(crate) url: NodeUrl,
}

/// `--token` and `--ca`. An empty variable counts as unset, as it does for most programs.
#[derive(Args)]
pub(crate) struct CredentialArgs {
    /// The token to send. Prefer the variable, since other users can see arguments.
    #[arg(long, value_name = "TOKEN", env = "LARDER_TOKEN", hide_env_values = true, allow_hyphen_values = true)]
    token: Option<String>,
    #[command(flatten)]
    trust: CaArgs,
}

impl CredentialArgs {
    pub(crate) fn read(&self) -> Result<Credentials, Failure> {
        let token = self.token.as_ref().filter(|token| !token.is_empty());
        Ok(Credentials { token: token.map(Secret::new), ca: self.trust.path()? })
    }
}

#[derive(Args)]
pub(crate) struct CaArgs {
    /// The CA certificate to verify the node with. An address without a scheme then uses TLS.
    #[arg(long, value_name = "FILE", env = "LARDER_CA")]
    ca: Option<OsString>,
}

impl CaArgs {
    pub(crate) fn path(&self) -> Result<Option<PathBuf>, Failure> {
        let path = self.ca.clone().filter(|path| !path.is_empty());
        let path = path.map(expand_home).transpose().map_err(Failure::usage)?;
        Ok(path.map(PathBuf::from))
    }
}
