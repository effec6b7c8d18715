//! HTTPS: trusted certificates and client certificates.

use tokio_rustls::{TlsAcceptor, rustls};

use super::*;

/// Starts a TLS server and returns it with its self-signed certificate.
async fn tls_server() -> (Server, tempfile::NamedTempFile) {
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, generated.cert.pem()).unwrap();
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![generated.cert.der().clone()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    (Server::start_with(Some(acceptor), |_| MockResponse::new("200 OK", "over TLS")).await, file)
}

#[tokio::test]
async fn https_trusts_the_given_certificates_and_no_others() {
    let (server, ca_file) = tls_server().await;
    let (_other, other_ca_file) = tls_server().await;
    let config = HttpConfig::new(format!("https://{}/{{key}}", server.addr()));

    let origin = HttpOrigin::new(config.clone().ca_file(ca_file.path())).unwrap();
    assert_eq!(load(&origin, "..").await.unwrap(), Loaded::value("over TLS"));
    assert_eq!(server.requests()[0].target(), "/%2E%2E");

    let origin = HttpOrigin::new(config.ca_file(other_ca_file.path())).unwrap();
    let error = load(&origin, "k").await.unwrap_err().to_string();
    assert!(error.contains("can't be reached") && error.contains("certificate"), "{error}");
    assert_eq!(server.requests().len(), 1);
}

/// Writes `text` to a temporary file.
fn pem_file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    file
}

#[tokio::test]
async fn client_certificate_is_sent_when_requested() {
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (cert_file, key_file) = (pem_file(&generated.cert.pem()), pem_file(&generated.signing_key.serialize_pem()));
    let mut trusted = rustls::RootCertStore::empty();
    trusted.add(generated.cert.der().clone()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(trusted), provider.clone());
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![generated.cert.der().clone()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let server = Server::start_with(Some(acceptor), |_| MockResponse::new("200 OK", "to you")).await;

    let config = HttpConfig::new(format!("https://{}/{{key}}", server.addr())).ca_file(cert_file.path());
    load(&HttpOrigin::new(config.clone()).unwrap(), "k").await.unwrap_err();
    let origin = HttpOrigin::new(config.cert_file(cert_file.path()).key_file(key_file.path())).unwrap();
    assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("to you"));
    assert_eq!(server.requests().len(), 1);
}

#[test]
fn invalid_client_certificate_is_rejected() {
    let generated = || rcgen::generate_simple_self_signed(["h".to_owned()]).unwrap();
    let (generated, other, empty) = (generated(), generated(), pem_file(""));
    let (cert, key) = (pem_file(&generated.cert.pem()), pem_file(&generated.signing_key.serialize_pem()));
    let others_key = pem_file(&other.signing_key.serialize_pem());
    for (cert, key, setting) in [
        (Some(&cert), None, "cert_file"),
        (None, Some(&key), "key_file"),
        (Some(&empty), Some(&key), "cert_file"),
        (Some(&cert), Some(&empty), "key_file"),
        (Some(&cert), Some(&others_key), "cert_file"),
    ] {
        let mut config = HttpConfig::new("http://h/{key}");
        config = if let Some(cert) = cert { config.cert_file(cert.path()) } else { config };
        config = if let Some(key) = key { config.key_file(key.path()) } else { config };
        assert_eq!(HttpOrigin::new(config).unwrap_err().setting(), setting);
    }
}

#[test]
fn a_ca_file_without_certificates_is_refused() {
    let empty = tempfile::NamedTempFile::new().unwrap();
    for path in [empty.path(), empty.path().with_extension("missing").as_path()] {
        let error = HttpOrigin::new(HttpConfig::new("https://h/{key}").ca_file(path)).unwrap_err();
        assert_eq!(error.setting(), "ca_file");
    }
}
