//! Builds the TLS configuration for calling a server, from PEM files and the system's trust store.
//!
//! TLS between nodes is not built here, because it verifies a node's name instead of a host's.

use std::{
    fmt::{self, Display},
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore, SignatureScheme,
    client::{ResolvesClientCert, Resumption},
    crypto::ring::default_provider,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    sign::{CertifiedKey, SingleCertAndKey},
};

/// The authorities that a client trusts.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Roots<'a> {
    /// No authority, for a client that makes only plain connections.
    Empty,
    /// The system's trust store, which must not be empty.
    System,
    /// The system's trust store, even if it is empty.
    SystemIfAny,
    /// All certificates of a PEM file. A damaged one is an error, so a half-written file is not adopted.
    File(&'a Path),
    /// The usable certificates of a PEM file, which may start with a byte order mark. There must be one.
    UsableInFile(&'a Path),
}

/// The certificate that a client presents, as the paths of its chain and of its private key.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Identity<'a> {
    /// The files are read once.
    Fixed(&'a Path, &'a Path),
    /// The files are read again for each connection, so they can be rotated without a restart.
    Reloaded(&'a Path, &'a Path),
}

/// Why TLS can't be set up. The message names the file and never quotes it.
#[derive(Debug)]
#[non_exhaustive]
pub struct TlsError {
    /// The file at fault, if any.
    pub file: Option<PemFile>,
    message: String,
}

/// The role of a PEM file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum PemFile {
    /// The trusted authorities.
    Ca,
    /// The client's certificate and its chain.
    Cert,
    /// The client's private key.
    Key,
}

/// Builds a client's configuration. Fails if a file or the system's trust store is unusable.
pub fn client_config(roots: Roots<'_>, identity: Option<Identity<'_>>) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsError { file: None, message: format!("can't set up TLS: {error}") })?
        .with_root_certificates(roots.load()?);
    Ok(match identity {
        None => builder.with_no_client_auth(),
        Some(Identity::Fixed(cert, key)) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(load_certified_key(cert, key)?)))
        }
        Some(Identity::Reloaded(cert, key)) => {
            let last = Mutex::new(Arc::new(load_certified_key(cert, key)?));
            let resolver = ReloadingCertificate { cert: cert.to_owned(), key: key.to_owned(), last };
            let mut config = builder.with_client_cert_resolver(Arc::new(resolver));
            // A resumed session would keep using the identity of the old certificate.
            config.resumption = Resumption::disabled();
            config
        }
    })
}

impl Roots<'_> {
    /// Reads the certificates.
    pub fn load(self) -> Result<RootCertStore, TlsError> {
        let mut roots = RootCertStore::empty();
        match self {
            Self::Empty => {}
            Self::System | Self::SystemIfAny => {
                let found = rustls_native_certs::load_native_certs();
                // System trust stores may contain certificates that rustls cannot parse.
                roots.add_parsable_certificates(found.certs);
                if roots.is_empty() && matches!(self, Self::System) {
                    let detail = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
                    let message = format!(
                        "this system has no certificates to check a TLS server against{detail}: install them \
                         (ca-certificates), or name a CA file"
                    );
                    return Err(TlsError { file: None, message });
                }
            }
            Self::File(path) => {
                for certificate in PemFile::Ca.load_certificates(path)? {
                    roots.add(certificate).map_err(|error| PemFile::Ca.error(path, &error))?;
                }
            }
            Self::UsableInFile(path) => {
                let pem = std::fs::read(path).map_err(|error| TlsError {
                    file: Some(PemFile::Ca),
                    message: format!("{} can't be read: {error}", path.display()),
                })?;
                let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem);
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).flatten());
                if roots.is_empty() {
                    return Err(PemFile::Ca.error(path, &"name the file of the server's authority, such as ca.pem"));
                }
            }
        }
        Ok(roots)
    }
}

/// Loads a certificate and its private key, and checks that they match.
fn load_certified_key(cert: &Path, key: &Path) -> Result<CertifiedKey, TlsError> {
    let chain = PemFile::Cert.load_certificates(cert)?;
    let private = PrivateKeyDer::from_pem_file(key).map_err(|error| PemFile::Key.parse_error(key, &error))?;
    CertifiedKey::from_der(chain, private, &default_provider()).map_err(|error| TlsError {
        file: Some(PemFile::Cert),
        message: format!("{} can't be used with the key in {}: {error}", cert.display(), key.display()),
    })
}

impl PemFile {
    fn load_certificates(self, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        match CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
            Ok(certificates) if certificates.is_empty() => Err(self.error(path, &"the file contains none")),
            read => read.map_err(|error| self.parse_error(path, &error)),
        }
    }

    /// A syntax error's own message quotes the line, which may be a whole private key.
    fn parse_error(self, path: &Path, error: &pem::Error) -> TlsError {
        match error {
            pem::Error::Io(_) | pem::Error::NoItemsFound => self.error(path, error),
            _ => self.error(path, &"it is malformed: check its line breaks and its BEGIN and END lines"),
        }
    }

    fn error(self, path: &Path, cause: &dyn Display) -> TlsError {
        let item = if self == Self::Key { "private key" } else { "certificates" };
        TlsError { file: Some(self), message: format!("{} has no PEM {item} to read: {cause}", path.display()) }
    }
}

impl Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for TlsError {}

#[derive(Debug)]
struct ReloadingCertificate {
    cert: PathBuf,
    key: PathBuf,
    /// The last valid certificate. Used while the files are invalid, such as halfway through a rotation.
    last: Mutex<Arc<CertifiedKey>>,
}

impl ResolvesClientCert for ReloadingCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        match load_certified_key(&self.cert, &self.key) {
            Ok(reloaded) => *self.last.lock() = Arc::new(reloaded),
            Err(error) => tracing::warn!("can't reload the client certificate, using the previous one: {error}"),
        }
        Some(self.last.lock().clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use larder_testkit::certificates::SelfSigned;

    use super::*;

    /// An environment variable or a template easily turns a key's line breaks into spaces or `\n`.
    #[test]
    fn error_does_not_quote_a_key_that_lost_its_line_breaks() {
        let files = SelfSigned::new(&["localhost"]);
        let (cert, key) = (&files.cert_file, &files.key_file);
        for end in ["\n", "\\n"] {
            std::fs::write(key, format!("-----BEGIN PRIVATE KEY----- AAAA -----END PRIVATE KEY-----{end}")).unwrap();
            for (TlsError { file, message }, expected) in [
                (load_certified_key(cert, key).unwrap_err(), PemFile::Key),
                (load_certified_key(key, key).unwrap_err(), PemFile::Cert),
                (Roots::File(key).load().unwrap_err(), PemFile::Ca),
            ] {
                assert!(message.contains("line breaks") && !message.contains("65, 65"), "{message}");
                assert_eq!(file, Some(expected));
            }
        }
    }

    #[test]
    fn damaged_authority_is_skipped_only_on_request() {
        let files = SelfSigned::new(&["localhost"]);
        let (path, damaged) = (&files.cert_file, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
        std::fs::write(path, std::fs::read_to_string(path).unwrap() + damaged).unwrap();
        assert!(Roots::File(path).load().is_err());
        assert_eq!(Roots::UsableInFile(path).load().unwrap().len(), 1);
    }
}
