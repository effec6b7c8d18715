//! Loads a node's certificate, key and CA, and reloads them when their files change.
//!
//! The files are compared by their contents, which works however a tool replaces them: in place, by renaming, or by
//! switching a symbolic link as Kubernetes does. A reload affects only new connections.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use arc_swap::ArcSwap;
use larder_core::Error;
use larder_net::{causes::UNSUPPORTED_SIGNATURE, keys::KEY_KINDS};
use parking_lot::Mutex;
use rustls::{
    CertificateError, CipherSuite, ClientConfig, RootCertStore, ServerConfig,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::{NoServerSessionStorage, WebPkiClientVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    expiry::{CertificateLifetime, ExpiryWarnings, unix_now},
    invalid,
    names::{NodeNames, PeerVerifier},
    validity::Validity,
};
use crate::security::{HttpVersion, Port};

/// How often the files are read. A change takes effect once two readings agree, so a half-written file never does.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The largest file. A system's whole trust store has a quarter of this size.
const FILE_LEN_MAX: u64 = 1 << 20;

/// The paths of a node's PEM files.
///
/// ```
/// let files = larder_peer::security::CertificateFiles::new("a.pem", "a-key.pem", "ca.pem");
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateFiles {
    cert: PathBuf,
    key: PathBuf,
    ca: PathBuf,
}

impl CertificateFiles {
    /// `cert` holds the node's certificate followed by its chain, `key` its private key, and `ca` the authorities that
    /// sign nodes.
    pub fn new(cert: impl Into<PathBuf>, key: impl Into<PathBuf>, ca: impl Into<PathBuf>) -> Self {
        Self { cert: cert.into(), key: key.into(), ca: ca.into() }
    }

    fn read(&self) -> Result<FileContents, String> {
        Ok([read_file(&self.cert)?, read_file(&self.key)?, read_file(&self.ca)?])
    }
}

/// The contents of the certificate, the key and the authority.
type FileContents = [Vec<u8>; 3];

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    // The message would quote the key.
    if path.to_string_lossy().contains("-----BEGIN") {
        return Err("expected the path of a PEM file, but found its contents".to_owned());
    }
    let bytes = larder_net::read_file(path, FILE_LEN_MAX);
    bytes.map(without_byte_order_mark).map_err(|error| format!("{} can't be read: {error}", path.display()))
}

fn without_byte_order_mark(bytes: Vec<u8>) -> Vec<u8> {
    bytes.strip_prefix("\u{feff}".as_bytes()).map(<[u8]>::to_vec).unwrap_or(bytes)
}

/// A node's current TLS configuration.
pub(super) struct Certificates {
    files: CertificateFiles,
    names: Arc<NodeNames>,
    current: ArcSwap<LoadedCertificates>,
    /// The host of the node's address as a member, if it has peers.
    own_host: OnceLock<String>,
    /// Held from reading the files until they are in use, so that an older reading can't replace a newer one.
    reloading: Mutex<()>,
}

impl Certificates {
    pub(super) fn load(files: CertificateFiles, names: Arc<NodeNames>) -> Result<Self, Error> {
        let loaded = files.read().and_then(|contents| LoadedCertificates::parse(&files, contents, &names));
        let current = ArcSwap::from_pointee(loaded.map_err(invalid)?);
        Ok(Self { current, files, names, own_host: OnceLock::new(), reloading: Mutex::new(()) })
    }

    /// Records the node's host, and returns why other nodes would refuse the current certificate.
    pub(super) fn adopt_host(&self, host: &str) -> Option<String> {
        self.own_host.get_or_init(|| host.to_owned());
        self.find_defect(&self.current())
    }

    fn find_defect(&self, loaded: &LoadedCertificates) -> Option<String> {
        loaded.defect.clone().or_else(|| {
            let host = self.own_host.get().filter(|host| !self.names.is_node(&loaded.leaf, [host.as_str()]))?;
            let mismatch = self.names.explain_mismatch(&loaded.leaf, &format!("{host:?}"));
            Some(format!("the certificate {} {mismatch}", self.files.cert.display()))
        })
    }

    pub(super) fn current(&self) -> Arc<LoadedCertificates> {
        self.current.load_full()
    }

    pub(super) fn reload(&self) -> Result<(), Error> {
        let _reloading = self.reloading.lock();
        self.files.read().and_then(|contents| self.install(contents)).map_err(invalid)
    }

    fn install(&self, contents: FileContents) -> Result<(), String> {
        let old = self.current();
        if contents == old.contents {
            return Ok(());
        }
        let new = LoadedCertificates::parse(&self.files, contents, &self.names)?;
        // The authority may be about to change too. Until then, a certificate that works is the better one.
        if let Some(defect) =
            self.find_defect(&new).filter(|_| self.find_defect(&old).is_none() && old.lifetime.seconds_left() > 0)
        {
            return Err(defect);
        }
        tracing::info!(expires_in_seconds = new.lifetime.seconds_left(), "the certificate files were reloaded");
        self.current.store(Arc::new(new));
        Ok(())
    }

    pub(super) async fn watch(self: Arc<Self>) -> ! {
        let (mut previous, mut last_error, mut warnings) = (None, None, ExpiryWarnings::default());
        loop {
            warnings.log_if_due(&self.files.cert, self.current().lifetime);
            sleep(POLL_INTERVAL).await;
            let (this, earlier) = (self.clone(), previous.take());
            let poll = spawn_blocking(move || {
                let _reloading = this.reloading.lock();
                let read = this.files.read();
                let is_stable = earlier.as_ref() == Some(&read);
                (is_stable.then(|| read.clone().and_then(|contents| this.install(contents))), read)
            });
            // This fails only while the runtime shuts down.
            let Ok((installed, read)) = poll.await else { continue };
            previous = Some(read);
            let Some(error) = installed.map(Result::err) else { continue };
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::error!("the changed certificate files are not used, and the previous ones stay: {error}");
            }
            last_error = error;
        }
    }
}

/// One consistent set of files, ready for handshakes.
pub(super) struct LoadedCertificates {
    contents: FileContents,
    /// For each [`Port`], in the order of its variants.
    servers: [Arc<ServerConfig>; 4],
    /// For HTTP/1.1 and HTTP/2.
    clients: [Arc<ClientConfig>; 2],
    pub(super) leaf: CertificateDer<'static>,
    pub(super) lifetime: CertificateLifetime,
    /// Why a node with the same authority would refuse this certificate.
    defect: Option<String>,
}

impl LoadedCertificates {
    fn parse(files: &CertificateFiles, contents: FileContents, names: &Arc<NodeNames>) -> Result<Self, String> {
        let (cert_path, key_path, ca_path) = (files.cert.display(), files.key.display(), files.ca.display());
        let (chain, authorities) = (parse_pem(&files.cert, &contents[0])?, parse_pem(&files.ca, &contents[2])?);
        // The parser's error may quote a line of the key.
        let key = PrivateKeyDer::from_pem_slice(&contents[1]).map_err(|_| {
            format!("{key_path} has no PEM private key: name the key of {cert_path}, without a password")
        })?;
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots.add(authority.clone()).map_err(|error| format!("{ca_path} has an invalid certificate: {error}"))?;
        }
        let lifetime =
            CertificateLifetime::of(&chain, &authorities).ok_or_else(|| format!("{cert_path} is not a certificate"))?;
        if Validity::parse(&chain[0]).is_some_and(|leaf| leaf.not_after < unix_now()) {
            return Err(format!(
                "the certificate {cert_path} has expired: renew it, for example with `larder cert node`"
            ));
        }

        let mut provider = larder_net::keys::crypto_provider();
        // Of the ciphers that every client has, this is the fastest.
        provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let (provider, roots) = (Arc::new(provider), Arc::new(roots));
        let own = CertifiedKey::from_der(chain.clone(), key, &provider).map_err(|error| match error {
            rustls::Error::InvalidCertificate(error) => format!("the certificate {cert_path} {}", explain(&error)),
            rustls::Error::General(_) => {
                format!("the key {key_path} is not supported: use {KEY_KINDS}")
            }
            _ => format!("the key {key_path} does not fit the first certificate in {cert_path}"),
        })?;
        let own = Arc::new(SingleCertAndKey::from(own));
        let unusable = |error: &dyn Display| format!("TLS can't be set up with {ca_path}: {error}");
        // Clients have tokens instead of certificates.
        let callers = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let callers = callers.allow_unauthenticated().build().map_err(|error| unusable(&error))?;
        let algorithms = provider.signature_verification_algorithms;
        let peers = Arc::new(PeerVerifier { roots, names: names.clone(), algorithms });

        let (leaf, intermediates, now) = (&chain[0], &chain[1..], UnixTime::now());
        let verified = callers.verify_client_cert(leaf, intermediates, now);
        let defect = verified.and_then(|_| peers.verify_chain(leaf, intermediates, now)).err().map(|error| {
            let why = match &error {
                rustls::Error::InvalidCertificate(error) => explain(error),
                error => error.to_string(),
            };
            format!("checked against the CA {ca_path}, the certificate {cert_path} {why}")
        });

        // Sessions are not resumed, because a resumed session skips the check of a certificate that may have expired.
        let server = ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
        let server = server.map_err(|error| unusable(&error))?;
        let server = |verifier, protocols: &[&str]| {
            let mut config = server.clone().with_client_cert_verifier(verifier).with_cert_resolver(own.clone());
            (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
            config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
            Arc::new(config)
        };
        let http = ["h2", "http/1.1", "http/1.0"];
        let servers = [
            server(callers.clone(), &["h2"]),
            server(WebPkiClientVerifier::no_client_auth(), &http),
            server(callers, &http),
            server(WebPkiClientVerifier::no_client_auth(), &[]),
        ];
        let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let client = client.map_err(|error| unusable(&error))?.dangerous().with_custom_certificate_verifier(peers);
        let clients = ["http/1.1", "h2"].map(|protocol| {
            let mut config = client.clone().with_client_cert_resolver(own.clone());
            (config.resumption, config.alpn_protocols) = (Resumption::disabled(), vec![protocol.into()]);
            Arc::new(config)
        });
        Ok(Self { contents, servers, clients, leaf: leaf.clone(), lifetime, defect })
    }

    pub(super) fn server(&self, port: Port) -> Arc<ServerConfig> {
        self.servers[port as usize].clone()
    }

    pub(super) fn client(&self, version: HttpVersion) -> Arc<ClientConfig> {
        self.clients[version as usize].clone()
    }
}

/// Completes a sentence about the node's own certificate.
fn explain(error: &CertificateError) -> String {
    use CertificateError as E;
    let webpki_error = if let E::Other(other) = error { other.0.downcast_ref() } else { None };
    let why = match (error, webpki_error) {
        (E::UnknownIssuer | E::BadSignature, _) => {
            "has an unknown signer: check ca, and append any intermediates to cert"
        }
        (E::InvalidPurpose | E::InvalidPurposeContext { .. }, _) => "must allow both server and client authentication",
        (E::NotValidYet | E::NotValidYetContext { .. }, _) => "is not valid yet: check the clock",
        _ if is_unsupported_signature(error) => UNSUPPORTED_SIGNATURE,
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => "is a CA certificate: use it to sign a certificate for the node",
        (_, Some(webpki::Error::UnsupportedCertVersion)) => "has no extensions: issue it with subjectAltName",
        _ => return format!("is not acceptable: {error}"),
    };
    why.to_owned()
}

pub(super) fn is_unsupported_signature(error: &CertificateError) -> bool {
    use CertificateError as E;
    matches!(
        error,
        E::UnsupportedSignatureAlgorithmContext { .. } | E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
    )
}

/// Returns the certificates in a PEM file. Fails if there are none.
fn parse_pem(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    // The parser's error is left out, because the file may also hold the key.
    let parsed = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok().filter(|all| !all.is_empty());
    parsed.ok_or_else(|| format!("{} has no complete certificate: name a file in PEM format", path.display()))
}
