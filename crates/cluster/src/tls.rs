//! The TLS settings for connections to a registry or lock service.

use std::path::{Path, PathBuf};

use larder_core::{Error, ErrorKind};
use larder_net::tls::{Identity, Roots, client_config};
use rustls::ClientConfig;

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
            _ => Err(invalid("a certificate and its key are both required: set both, or neither".into())),
        }
    }

    /// Reads and checks the files. `default_roots` apply if there is no CA file.
    pub(crate) fn load(&self, default_roots: Roots<'_>) -> Result<ClientConfig, Error> {
        let roots = self.ca.as_deref().map_or(default_roots, Roots::File);
        let identity = self.identity()?.map(|(cert, key)| Identity::Reloaded(cert, key));
        client_config(roots, identity).map_err(|error| invalid(error.to_string()))
    }
}

/// Builds the TLS configuration for a registry. Files are read only if `is_https` is true.
#[cfg(feature = "registry")]
pub(crate) fn tls_config(is_https: bool, files: &TlsFiles) -> Result<ClientConfig, Error> {
    if is_https { files.load(Roots::System) } else { TlsFiles::default().load(Roots::Empty) }
}

pub(crate) fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use larder_testkit::certificates::{Authority, SelfSigned};
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

    use super::*;

    #[test]
    fn error_names_the_invalid_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            Some(path)
        };
        let generated = SelfSigned::new(&["localhost"]);
        let ca = file("ca.pem", &std::fs::read_to_string(&generated.cert_file).unwrap());
        let key = Some(generated.key_file);
        let empty = file("empty.pem", "");
        for (files, expected) in [
            (TlsFiles { ca: empty.clone(), ..TlsFiles::default() }, "empty.pem has no PEM certificate"),
            (TlsFiles { ca: Some("/nowhere.pem".into()), ..TlsFiles::default() }, "/nowhere.pem has no PEM"),
            (TlsFiles { ca: ca.clone(), cert: ca.clone(), key: None }, "both required"),
            (TlsFiles { ca: ca.clone(), cert: ca.clone(), key: empty }, "empty.pem has no PEM private key"),
        ] {
            let error = tls_config(true, &files).unwrap_err();
            assert!(error.is_invalid() && error.message().contains(expected), "{error}");
            assert!(tls_config(false, &files).is_ok(), "nothing is read");
        }
        assert!(tls_config(true, &TlsFiles { ca: ca.clone(), cert: ca, key }).is_ok());
    }

    /// Runs an in-memory handshake and returns the client certificate that the server received.
    fn presented_certificate(config: &ClientConfig, server: &Arc<rustls::ServerConfig>) -> CertificateDer<'static> {
        let name = "localhost".try_into().unwrap();
        let mut client = rustls::ClientConnection::new(Arc::new(config.clone()), name).unwrap();
        let mut server = rustls::ServerConnection::new(server.clone()).unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            let mut bytes = Vec::new();
            client.write_tls(&mut bytes).unwrap();
            server.read_tls(&mut bytes.as_slice()).unwrap();
            server.process_new_packets().unwrap();
            let mut bytes = Vec::new();
            server.write_tls(&mut bytes).unwrap();
            client.read_tls(&mut bytes.as_slice()).unwrap();
            client.process_new_packets().unwrap();
        }
        server.peer_certificates().unwrap()[0].clone().into_owned()
    }

    #[test]
    fn client_certificate_is_reloaded_for_each_connection() {
        let authority = Authority::new();
        let provider = Arc::new(larder_net::keys::crypto_provider());
        let [server_cert, server_key] = authority.issue_for("localhost");
        let trusted = Arc::new(Roots::File(&authority.ca()).load().unwrap());
        let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(trusted, provider.clone());
        let server = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier.build().unwrap())
            .with_single_cert(
                vec![CertificateDer::from_pem_file(server_cert).unwrap()],
                PrivateKeyDer::from_pem_file(server_key).unwrap(),
            );
        let server = Arc::new(server.unwrap());

        let [cert, key] = authority.issue_for("client");
        let first = CertificateDer::from_pem_file(&cert).unwrap();
        let files = TlsFiles { ca: Some(authority.ca()), cert: Some(cert.clone()), key: Some(key.clone()) };
        let config = tls_config(true, &files).unwrap();
        assert_eq!(presented_certificate(&config, &server), first);
        let [new_cert, new_key] = authority.issue_for("replaced");
        std::fs::rename(new_cert, &cert).unwrap();
        assert_eq!(presented_certificate(&config, &server), first, "its key is not there yet");
        std::fs::rename(new_key, &key).unwrap();
        assert_eq!(presented_certificate(&config, &server), CertificateDer::from_pem_file(&cert).unwrap());
    }
}
