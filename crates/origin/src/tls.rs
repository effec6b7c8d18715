//! Builds TLS client configurations for origins.

use std::{path::Path, sync::Arc};

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
};

use crate::ConfigError;

/// Whether a connection uses TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TlsUsage {
    Never,
    IfOffered,
    Always,
}

/// Paths of a TLS client's PEM files.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClientTlsFiles<'a> {
    /// The trusted CA certificates. `None` uses the system's trust store.
    pub(crate) ca: Option<&'a Path>,
    /// The client certificate to present, if any.
    pub(crate) identity: Option<ClientIdentity<'a>>,
}

/// Paths of a client certificate and its private key.
#[derive(Clone, Copy)]
pub(crate) struct ClientIdentity<'a> {
    cert: &'a Path,
    key: &'a Path,
}

/// Builds a TLS client configuration. Without a CA file it uses the system's trust store, which must not be empty if
/// TLS is required.
pub(crate) fn client_config(usage: TlsUsage, files: ClientTlsFiles<'_>) -> Result<ClientConfig, ConfigError> {
    let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| ConfigError::new("url", format!("can't be reached by TLS: {error}")))?;
    let tls = tls.with_root_certificates(load_roots(usage, files.ca)?);
    match files.identity {
        None => Ok(tls.with_no_client_auth()),
        Some(identity) => {
            let (chain, key) = identity.read()?;
            tls.with_client_auth_cert(chain, key).map_err(|error| {
                let (cert, key) = (identity.cert.display(), identity.key.display());
                ConfigError::new("cert_file", format!("{cert} can't be used with the key in {key}: {error}"))
            })
        }
    }
}

/// Loads the trusted root certificates from `ca_file` or the system.
pub(crate) fn load_roots(usage: TlsUsage, ca_file: Option<&Path>) -> Result<RootCertStore, ConfigError> {
    match (ca_file, usage) {
        (Some(file), _) => load_ca_file(file),
        (None, TlsUsage::Always) => load_system_roots(),
        (None, TlsUsage::IfOffered) => Ok(load_system_roots().unwrap_or_else(|_| RootCertStore::empty())),
        (None, TlsUsage::Never) => Ok(RootCertStore::empty()),
    }
}

impl<'a> ClientIdentity<'a> {
    /// Combines the `cert_file` and `key_file` settings. Fails if only one is set.
    #[cfg(feature = "http")]
    pub(crate) fn from_settings(cert: Option<&'a Path>, key: Option<&'a Path>) -> Result<Option<Self>, ConfigError> {
        let incomplete =
            |setting| ConfigError::new(setting, "a certificate and its key go together: set cert_file and key_file");
        match (cert, key) {
            (Some(cert), Some(key)) => Ok(Some(Self { cert, key })),
            (None, None) => Ok(None),
            (Some(_), None) => Err(incomplete("cert_file")),
            (None, Some(_)) => Err(incomplete("key_file")),
        }
    }

    fn read(&self) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), ConfigError> {
        let Self { cert, key } = self;
        let chain = CertificateDer::pem_file_iter(cert).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let chain = chain.map_err(|error| {
            ConfigError::new(
                "cert_file",
                format!("{} has no PEM certificates to read: {}", cert.display(), describe_pem(&error)),
            )
        })?;
        let key = PrivateKeyDer::from_pem_file(key).map_err(|error| {
            ConfigError::new("key_file", format!("{} has no PEM key to read: {}", key.display(), describe_pem(&error)))
        })?;
        Ok((chain, key))
    }
}

/// Describes a PEM error. A syntax error's own message quotes the line, which may be a whole private key.
fn describe_pem(error: &pem::Error) -> String {
    match error {
        pem::Error::Io(_) | pem::Error::NoItemsFound => error.to_string(),
        _ => "it is malformed: check its line breaks and its BEGIN and END lines".to_owned(),
    }
}

fn load_system_roots() -> Result<RootCertStore, ConfigError> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    // System trust stores may contain certificates that rustls cannot parse.
    let (added, _ignored) = roots.add_parsable_certificates(found.certs);
    if added == 0 {
        let detail = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
        let message = format!(
            "asks for TLS, and this system has no certificates to check it against{detail}: install them (ca-certificates), or name \
             a ca_file"
        );
        return Err(ConfigError::new("url", message));
    }
    Ok(roots)
}

/// Loads the CA certificates from a PEM file. Fails if there are none.
fn load_ca_file(file: &Path) -> Result<RootCertStore, ConfigError> {
    let fail = |error: &dyn std::fmt::Display| {
        ConfigError::new("ca_file", format!("{} has no PEM certificates to read: {error}", file.display()))
    };
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(file).map_err(|error| fail(&describe_pem(&error)))? {
        let certificate = certificate.map_err(|error| fail(&describe_pem(&error)))?;
        roots.add(certificate).map_err(|error| fail(&error))?;
    }
    if roots.is_empty() {
        return Err(fail(&"the file contains none"));
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An environment variable or a template easily turns a key's line breaks into spaces or `\n`.
    #[test]
    fn error_does_not_quote_a_key_that_lost_its_line_breaks() {
        let [file, empty] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        for end in ["\n", "\\n"] {
            std::fs::write(&file, format!("-----BEGIN PRIVATE KEY----- AAAA -----END PRIVATE KEY-----{end}")).unwrap();
            for message in [
                ClientIdentity { cert: empty.path(), key: file.path() }.read().unwrap_err().to_string(),
                ClientIdentity { cert: file.path(), key: file.path() }.read().unwrap_err().to_string(),
                load_ca_file(file.path()).unwrap_err().to_string(),
            ] {
                assert!(message.contains("line breaks") && !message.contains("65, 65"), "{message}");
            }
        }
    }
}
