//! The token and the CA certificate that a command uses to talk to a node.

use std::path::PathBuf;

use http::HeaderValue;
use larder_net::tls::{Roots, client_config};
use rustls::ClientConfig;

use crate::config::Secret;

/// The values of `--token` and `--ca`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    pub(crate) token: Option<Secret>,
    pub(crate) ca: Option<PathBuf>,
}

impl Credentials {
    /// Returns the value of the `Authorization` header, if there is a token.
    pub(super) fn authorization(&self) -> Result<Option<HeaderValue>, String> {
        let Some(token) = &self.token else { return Ok(None) };
        let value = HeaderValue::from_bytes(format!("Bearer {}", token.reveal().trim_ascii()).as_bytes());
        let mut value = value.map_err(|_| "the token has a control character: check --token and LARDER_TOKEN")?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    /// Returns a TLS configuration that trusts the authority, or else the system's. For a plain connection it trusts
    /// no authority, and no file is read.
    pub(super) fn tls(&self, is_needed: bool) -> Result<ClientConfig, String> {
        let roots =
            if is_needed { self.ca.as_deref().map_or(Roots::System, Roots::UsableInFile) } else { Roots::Empty };
        client_config(roots, None).map_err(|error| format!("--ca: {error}"))
    }
}
