//! Loads PEM files for TLS connections to a registry or lock service.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
};

use larder_core::{Error, ErrorKind};
use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    sign::CertifiedKey,
};

/// Paths of the PEM files for TLS connections to a registry or lock service.
///
/// ```
/// use larder_cluster::TlsFiles;
///
/// let tls = TlsFiles { ca: Some("/etc/larder/etcd-ca.pem".into()), ..TlsFiles::default() };
/// assert!(tls.cert.is_none(), "no certificate of our own");
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TlsFiles {
    /// CA certificates for verifying the server. `None` uses the system's trust store.
    pub ca: Option<PathBuf>,
    /// This node's client certificate, followed by its chain.
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate.
    pub key: Option<PathBuf>,
}

impl TlsFiles {
    /// Returns the paths of the client certificate and its key, if configured.
    pub(crate) fn identity(&self) -> Result<Option<(&Path, &Path)>, Error> {
        match (&self.cert, &self.key) {
            (None, None) => Ok(None),
            (Some(cert), Some(key)) => Ok(Some((cert, key))),
            _ => Err(invalid("a certificate and its key go together: give both or neither".into())),
        }
    }
}

/// Loads a certificate and its private key, and checks that they match.
pub(crate) fn load_certified_key(
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, Error> {
    let private =
        PrivateKeyDer::from_pem_file(key).map_err(|error| pem_error(key, "private key", &describe_pem(&error)))?;
    let certified = CertifiedKey::from_der(load_certificates(cert)?, private, provider).map_err(|error| {
        let (cert, key) = (cert.display(), key.display());
        invalid(format!("the certificate {cert} can't be used with the key {key}: {error}"))
    })?;
    Ok(Arc::new(certified))
}

pub(crate) fn load_roots(file: &Path) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in load_certificates(file)? {
        roots.add(certificate).map_err(|error| pem_error(file, "certificate", &error))?;
    }
    Ok(roots)
}

/// Loads all certificates from a PEM file. Fails if there are none.
pub(crate) fn load_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let read = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match read {
        Ok(certificates) if certificates.is_empty() => Err(pem_error(file, "certificate", &"the file contains none")),
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(pem_error(file, "certificate", &describe_pem(&error))),
    }
}

/// Describes a PEM error. A syntax error's own message quotes the line, which may be a whole private key.
fn describe_pem(error: &pem::Error) -> String {
    match error {
        pem::Error::Io(_) | pem::Error::NoItemsFound => error.to_string(),
        _ => "it is malformed: check its line breaks and its BEGIN and END lines".to_owned(),
    }
}

fn pem_error(file: &Path, item: &str, cause: &dyn Display) -> Error {
    invalid(format!("{} has no PEM {item} to read: {cause}", file.display()))
}

pub(crate) fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An environment variable or a template easily turns a key's line breaks into spaces or `\n`.
    #[test]
    fn error_does_not_quote_a_key_that_lost_its_line_breaks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for end in ["\n", "\\n"] {
            std::fs::write(&file, format!("-----BEGIN PRIVATE KEY----- AAAA -----END PRIVATE KEY-----{end}")).unwrap();
            for message in [
                load_certified_key(file.path(), file.path(), &rustls::crypto::ring::default_provider())
                    .unwrap_err()
                    .to_string(),
                load_roots(file.path()).unwrap_err().to_string(),
            ] {
                assert!(message.contains("line breaks") && !message.contains("65, 65"), "{message}");
            }
        }
    }
}
