//! Builds the TLS configuration for calling a server or for serving browsers, from PEM files and the system's trust store.
//!
//! TLS between nodes is not built here, because it verifies a node's name instead of a host's.

use std::{
    fmt::{self, Display},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore, ServerConfig, SignatureScheme,
    client::{ResolvesClientCert, Resumption},
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    server::{ClientHello, ResolvesServerCert},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio::time::Instant;

use crate::{
    CREDENTIALS_LEN_MAX, check_file_len,
    keys::{KEY_KINDS, crypto_provider},
    read_file,
    verifier::ServerVerifier,
};

/// How long a server uses its certificate before a handshake reads the files again.
const SERVER_RELOAD_PAUSE: Duration = Duration::from_secs(2);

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
    let roots = Arc::new(roots.load()?);
    let builder = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(setup_error)?
        .with_root_certificates(roots.clone());
    let mut config = match identity {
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
    };
    ServerVerifier::install(&mut config, roots, true).map_err(setup_error)?;
    Ok(config)
}

/// Makes a client verify that one of `roots` has issued a server's certificate, but not for which host.
pub fn accept_any_name(config: &mut ClientConfig, roots: Roots<'_>) -> Result<(), TlsError> {
    ServerVerifier::install(config, Arc::new(roots.load()?), false).map_err(setup_error)
}

fn setup_error(error: impl Display) -> TlsError {
    TlsError { file: None, message: format!("can't set up TLS: {error}") }
}

/// Builds the configuration of a server that asks for no client certificate, and follows changes of its own files.
pub fn server_config(cert: &Path, key: &Path) -> Result<ServerConfig, TlsError> {
    let last = Mutex::new(Arc::new(load_certified_key(cert, key)?));
    let files = ReloadingCertificate { cert: cert.to_owned(), key: key.to_owned(), last };
    Ok(ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(setup_error)?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(ServerCertificate { files, read_at: Mutex::new(Instant::now()) })))
}

impl Roots<'_> {
    /// Reads the certificates.
    pub fn load(self) -> Result<RootCertStore, TlsError> {
        let mut roots = RootCertStore::empty();
        match self {
            Self::Empty => {}
            Self::System | Self::SystemIfAny => {
                if let Some(Err(error)) =
                    std::env::var_os("SSL_CERT_FILE").map(|path| check_file_len(path, CREDENTIALS_LEN_MAX))
                {
                    return Err(TlsError { file: None, message: format!("SSL_CERT_FILE can't be read: {error}") });
                }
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
                for certificate in PemFile::Ca.parse_certificates(path, &PemFile::Ca.read(path)?)? {
                    roots.add(certificate).map_err(|error| PemFile::Ca.error(path, &error))?;
                }
            }
            Self::UsableInFile(path) => {
                let pem = read_file(path, CREDENTIALS_LEN_MAX).map_err(|error| TlsError {
                    file: Some(PemFile::Ca),
                    message: format!("{} can't be read: {error}", path.display()),
                })?;
                let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem);
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).flatten());
                if roots.is_empty() {
                    return Err(PemFile::Ca.error(path, &"use the file of the server's CA, such as ca.pem"));
                }
            }
        }
        Ok(roots)
    }
}

/// Loads a certificate and its private key, and checks that they match.
pub fn load_certified_key(cert: &Path, key: &Path) -> Result<CertifiedKey, TlsError> {
    let chain = PemFile::Cert.parse_certificates(cert, &PemFile::Cert.read(cert)?)?;
    let private = PrivateKeyDer::from_pem_slice(&PemFile::Key.read(key)?);
    let private = private.map_err(|error| PemFile::Key.parse_error(key, &error))?;
    CertifiedKey::from_der(chain, private, &crypto_provider()).map_err(|error| {
        let error = match error {
            rustls::Error::General(_) => format!("use {KEY_KINDS}"),
            rustls::Error::InconsistentKeys(_) => "it is another certificate's key".to_owned(),
            error => error.to_string(),
        };
        TlsError {
            file: Some(PemFile::Cert),
            message: format!("{} can't be used with the key in {}: {error}", cert.display(), key.display()),
        }
    })
}

impl PemFile {
    fn read(self, path: &Path) -> Result<Vec<u8>, TlsError> {
        read_file(path, CREDENTIALS_LEN_MAX).map_err(|error| self.error(path, &error))
    }

    fn parse_certificates(self, path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
            Ok(certificates) if certificates.is_empty() => Err(self.error(path, &"the file contains none")),
            read => read.map_err(|error| self.parse_error(path, &error)),
        }
    }

    /// A syntax error's own message quotes the line, which may be a whole private key.
    fn parse_error(self, path: &Path, error: &pem::Error) -> TlsError {
        match error {
            pem::Error::NoItemsFound => self.error(path, error),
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

impl ReloadingCertificate {
    fn reload(&self, role: &str) {
        match load_certified_key(&self.cert, &self.key) {
            Ok(reloaded) => *self.last.lock() = Arc::new(reloaded),
            Err(error) => tracing::warn!("can't reload the {role} certificate, using the previous one: {error}"),
        }
    }
}

/// A server has too many handshakes to read its files for each.
#[derive(Debug)]
struct ServerCertificate {
    files: ReloadingCertificate,
    read_at: Mutex<Instant>,
}

impl ResolvesServerCert for ServerCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let Some(mut read_at) = self.read_at.try_lock().filter(|at| at.elapsed() >= SERVER_RELOAD_PAUSE) {
            *read_at = Instant::now();
            self.files.reload("server");
        }
        Some(self.files.last.lock().clone())
    }
}

impl ResolvesClientCert for ReloadingCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.reload("client");
        Some(self.last.lock().clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use larder_testkit::certificates::{SelfSigned, sample};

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
    fn endless_file_is_rejected_in_every_role() {
        let (files, endless) = (SelfSigned::new(&["localhost"]), Path::new("/dev/zero"));
        for error in [
            Roots::File(endless).load().unwrap_err(),
            Roots::UsableInFile(endless).load().unwrap_err(),
            load_certified_key(endless, &files.key_file).unwrap_err(),
            load_certified_key(&files.cert_file, endless).unwrap_err(),
        ] {
            assert!(error.message.contains("larger than 16 MiB"), "{error}");
        }
    }

    #[test]
    fn key_without_its_public_half_fits_only_its_own_certificate() {
        for curve in ["p256", "p384"] {
            let (java, other) = (sample(&format!("java-{curve}.pem")), SelfSigned::new(&["localhost"]));
            load_certified_key(&java, &java).unwrap();
            let error = load_certified_key(&other.cert_file, &java).unwrap_err();
            assert!(error.message.contains("another certificate's key"), "{error}");
        }
    }

    #[test]
    fn missing_public_half_is_taken_from_the_certificate() {
        for curve in ["p256", "p384"] {
            let file = sample(&format!("java-{curve}.pem"));
            let java = std::fs::read(&file).unwrap();
            let completed = crate::keys::with_public_half(&java, &java).unwrap();
            assert_eq!(crate::keys::with_public_half(&completed, &java), None, "it is complete");
            let chain = PemFile::Cert.parse_certificates(&file, &java).unwrap();
            let key = PrivateKeyDer::from_pem_slice(&completed).unwrap();
            CertifiedKey::from_der(chain, key, &crypto_provider()).unwrap();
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
