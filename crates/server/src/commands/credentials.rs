//! The token and the authority with which a command talks to a node.

use std::{path::PathBuf, sync::Arc};

use http::HeaderValue;
use hyper_rustls::ConfigBuilderExt;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

use crate::config::Secret;

/// The values of `--token` and `--ca`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Credentials {
    pub(crate) token: Option<Secret>,
    pub(crate) ca: Option<PathBuf>,
}

impl Credentials {
    /// Returns the value of the `Authorization` header, if there is a token.
    pub(super) fn authorization(&self) -> Result<Option<HeaderValue>, String> {
        let Some(token) = &self.token else { return Ok(None) };
        let value = HeaderValue::from_str(&format!("Bearer {}", token.reveal().trim_ascii()));
        let mut value = value.map_err(|_| "the token has a control character: check --token and LARDER_TOKEN")?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    /// Returns a TLS configuration that trusts the authority, or else the system's. For a plain connection it trusts
    /// no authority, and no file is read.
    pub(super) fn tls(&self, is_needed: bool) -> Result<ClientConfig, String> {
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        let mut roots = RootCertStore::empty();
        let builder = match &self.ca {
            _ if !is_needed => builder.with_root_certificates(roots),
            None => builder.with_native_roots().map_err(|error| format!("{error}: name an authority with --ca"))?,
            Some(path) => {
                let pem =
                    std::fs::read(path).map_err(|error| format!("--ca: {} can't be read: {error}", path.display()))?;
                let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem);
                if roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).flatten()).0 == 0 {
                    return Err(format!("--ca: {} has no PEM certificate: name the nodes' ca.pem", path.display()));
                }
                builder.with_root_certificates(roots)
            }
        };
        Ok(builder.with_no_client_auth())
    }
}
