//! TCP and TLS setup for connections to a registry.

use std::{
    error::Error as StdError,
    fmt::Write,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hyper_rustls::ConfigBuilderExt;
use hyper_util::client::legacy::connect::HttpConnector;
use larder_core::Error;
use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore, SignatureScheme,
    client::{ResolvesClientCert, Resumption},
    crypto::CryptoProvider,
    sign::CertifiedKey,
};

use crate::tls::{TlsFiles, invalid, load_certified_key, load_roots};

/// Creates a TCP connector with the given connect timeout.
pub(crate) fn connector(connect_time_max: Duration) -> HttpConnector {
    let mut http = HttpConnector::new();
    http.enforce_http(false);
    http.set_nodelay(true);
    http.set_connect_timeout(Some(connect_time_max));
    http
}

/// Formats an error and its chain of sources on one line.
pub(crate) fn format_error_chain(error: &dyn StdError) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        // Writing to a string doesn't fail.
        let _written = write!(text, ": {cause}");
        source = cause.source();
    }
    text
}

/// Builds the TLS configuration. Files are read only if `is_https` is true. The client certificate is reloaded for each
/// connection, so it can be rotated without a restart.
///
/// # Errors
///
/// Returns [`ErrorKind::Invalid`](larder_core::ErrorKind::Invalid), naming the unusable file.
pub(crate) fn tls_config(is_https: bool, files: &TlsFiles) -> Result<ClientConfig, Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| invalid(format!("can't set up TLS: {error}")))?;
    if !is_https {
        return Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth());
    }
    let builder = match &files.ca {
        Some(file) => builder.with_root_certificates(load_roots(file)?),
        None => builder.with_native_roots().map_err(|error| {
            invalid(format!(
                "this system has no certificates to check an https URL against ({error}): install them \
                 (ca-certificates), or name a file with those of the registry"
            ))
        })?,
    };
    let Some((cert, key)) = files.identity()? else { return Ok(builder.with_no_client_auth()) };
    let mut config = builder.with_client_cert_resolver(Arc::new(ReloadingCertificate::read(cert, key, provider)?));
    // A resumed session would keep using the identity of the old certificate.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// A client certificate that is reloaded from disk for each connection.
#[derive(Debug)]
struct ReloadingCertificate {
    cert: PathBuf,
    key: PathBuf,
    provider: Arc<CryptoProvider>,
    /// The last valid certificate. Used while the files are invalid, such as halfway through a rotation.
    last: Mutex<Arc<CertifiedKey>>,
}

impl ReloadingCertificate {
    fn read(cert: &Path, key: &Path, provider: Arc<CryptoProvider>) -> Result<Self, Error> {
        let last = Mutex::new(load_certified_key(cert, key, &provider)?);
        Ok(Self { cert: cert.to_owned(), key: key.to_owned(), provider, last })
    }
}

impl ResolvesClientCert for ReloadingCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        match load_certified_key(&self.cert, &self.key, &self.provider) {
            Ok(reloaded) => *self.last.lock() = reloaded,
            Err(error) => {
                tracing::warn!("can't reload the client certificate, using the previous one: {}", error.message());
            }
        }
        Some(self.last.lock().clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use larder_testkit::certificates::{Authority, SelfSigned};
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

    use super::*;
    use crate::tls::load_certificates;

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
            (TlsFiles { ca: ca.clone(), cert: ca.clone(), key: None }, "go together"),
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
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let [server_cert, server_key] = authority.issue_for("localhost");
        let trusted = Arc::new(load_roots(&authority.ca()).unwrap());
        let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(trusted, provider.clone());
        let server = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier.build().unwrap())
            .with_single_cert(
                load_certificates(&server_cert).unwrap(),
                PrivateKeyDer::from_pem_file(server_key).unwrap(),
            );
        let server = Arc::new(server.unwrap());

        let [cert, key] = authority.issue_for("client");
        let first = load_certificates(&cert).unwrap();
        let files = TlsFiles { ca: Some(authority.ca()), cert: Some(cert.clone()), key: Some(key.clone()) };
        let config = tls_config(true, &files).unwrap();
        assert_eq!(presented_certificate(&config, &server), first[0]);
        let [new_cert, new_key] = authority.issue_for("replaced");
        std::fs::rename(new_cert, &cert).unwrap();
        assert_eq!(presented_certificate(&config, &server), first[0], "its key is not there yet");
        std::fs::rename(new_key, &key).unwrap();
        assert_eq!(presented_certificate(&config, &server), load_certificates(&cert).unwrap()[0]);
    }
}
