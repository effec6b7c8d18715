//! Translates an origin's TLS settings, and names the setting at fault in an error.

use std::path::Path;

use larder_net::tls::{PemFile, Roots, TlsError};

use crate::ConfigError;

/// Whether a connection uses TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TlsUsage {
    Never,
    IfOffered,
    Always,
}

impl TlsUsage {
    /// Without a CA file the system's trust store applies, which must not be empty if TLS is required.
    pub(crate) fn roots(self, ca_file: Option<&Path>) -> Roots<'_> {
        match (ca_file, self) {
            (Some(file), _) => Roots::File(file),
            (None, Self::Always) => Roots::System,
            (None, Self::IfOffered) => Roots::SystemIfAny,
            (None, Self::Never) => Roots::Empty,
        }
    }
}

pub(crate) fn config_error(error: &TlsError) -> ConfigError {
    match error.file {
        Some(PemFile::Ca) => ConfigError::new("ca_file", error.to_string()),
        Some(PemFile::Cert) => ConfigError::new("cert_file", error.to_string()),
        Some(PemFile::Key) => ConfigError::new("key_file", error.to_string()),
        _ => ConfigError::new("url", format!("asks for TLS, and {error}")),
    }
}
