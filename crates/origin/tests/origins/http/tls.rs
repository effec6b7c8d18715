//! HTTPS: trusted certificates and client certificates.

use larder_origin::{ObjectConfig, ObjectOrigin, RedisConfig, RedisOrigin};
use larder_testkit::{certificates::SelfSigned, isolation::passed_in_own_process};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{self, crypto::CryptoProvider},
};

use super::*;
use crate::loads;

/// Starts a TLS server and returns it with its self-signed certificate.
async fn tls_server() -> (Server, SelfSigned) {
    let generated = SelfSigned::new(&["127.0.0.1"]);
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(generated.key_der.clone());
    let provider = Arc::new(larder_net::keys::crypto_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![generated.cert_der.clone().into()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    (Server::start_with(Some(acceptor), |_| MockResponse::new("200 OK", "over TLS")).await, generated)
}

#[tokio::test]
async fn https_trusts_the_given_certificates_and_no_others() {
    let (server, own) = tls_server().await;
    let (_other, others) = tls_server().await;
    let config = HttpConfig::new(format!("https://{}/{{key}}", server.addr()));

    let origin = HttpOrigin::new(config.clone().ca_file(&own.cert_file)).unwrap();
    assert_eq!(load(&origin, "./a").await.unwrap(), Loaded::value("over TLS"));
    assert_eq!(server.requests()[0].target(), "/.%2Fa");

    let origin = HttpOrigin::new(config.ca_file(&others.cert_file)).unwrap();
    let error = load(&origin, "k").await.unwrap_err().to_string();
    assert!(error.contains("can't be reached") && error.contains("CA in ca_file"), "{error}");
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn other_origins_name_ca_file_for_an_untrusted_certificate_too() {
    let ((server, _), other) = (tls_server().await, SelfSigned::new(&["h"]));
    let object = ObjectOrigin::open(ObjectConfig::new(format!("https://{}/", server.addr())).ca_file(&other.cert_file));
    let redis = RedisOrigin::new(RedisConfig::new(format!("rediss://{}", server.addr())).ca_file(&other.cert_file));
    for error in
        [loads::load(&object.unwrap(), "k").await, loads::load(&redis.unwrap(), "k").await].map(Result::unwrap_err)
    {
        assert!(error.to_string().ends_with("CA in ca_file"), "{error}");
    }
}

#[test]
fn endless_file_of_credentials_is_refused() {
    let object = ObjectOrigin::open(ObjectConfig::new("s3://b").option("aws_web_identity_token_file", "/dev/zero"));
    let redis = RedisOrigin::new(RedisConfig::new("rediss://h").ca_file("/dev/zero"));
    for error in [object.unwrap_err(), redis.unwrap_err()] {
        assert!(error.to_string().contains("larger than 16 MiB"), "{error}");
    }
}

#[tokio::test]
async fn client_certificate_is_sent_when_requested() {
    let generated = SelfSigned::new(&["127.0.0.1"]);
    let mut trusted = rustls::RootCertStore::empty();
    trusted.add(generated.cert_der.clone().into()).unwrap();
    let provider = Arc::new(larder_net::keys::crypto_provider());
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(trusted), provider.clone());
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(generated.key_der.clone());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![generated.cert_der.clone().into()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let server = Server::start_with(Some(acceptor), |_| MockResponse::new("200 OK", "to you")).await;

    let config = HttpConfig::new(format!("https://{}/{{key}}", server.addr())).ca_file(&generated.cert_file);
    load(&HttpOrigin::new(config.clone()).unwrap(), "k").await.unwrap_err();
    let origin = HttpOrigin::new(config.cert_file(&generated.cert_file).key_file(&generated.key_file)).unwrap();
    assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("to you"));
    assert_eq!(server.requests().len(), 1);
}

#[test]
fn invalid_client_certificate_is_rejected() {
    let [own, other] = [(); 2].map(|()| SelfSigned::new(&["h"]));
    let empty = tempfile::NamedTempFile::new().unwrap();
    let (cert, key, others_key, empty) = (own.cert_file, own.key_file, other.key_file, empty.path().to_owned());
    for (cert, key, setting) in [
        (Some(&cert), None, "cert_file"),
        (None, Some(&key), "key_file"),
        (Some(&empty), Some(&key), "cert_file"),
        (Some(&cert), Some(&empty), "key_file"),
        (Some(&cert), Some(&others_key), "cert_file"),
    ] {
        let mut config = HttpConfig::new("http://h/{key}");
        config = if let Some(cert) = cert { config.cert_file(cert) } else { config };
        config = if let Some(key) = key { config.key_file(key) } else { config };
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

#[tokio::test]
async fn program_can_install_its_own_provider_until_the_first_tls_connection_to_redis() {
    if passed_in_own_process() {
        return;
    }
    let (server, own) = tls_server().await;
    let other = SelfSigned::new(&["h"]);
    let redis = RedisOrigin::new(RedisConfig::new(format!("rediss://{}", server.addr())).ca_file(&other.cert_file));
    let http = HttpOrigin::new(HttpConfig::new(format!("https://{}/{{key}}", server.addr())).ca_file(&own.cert_file));
    let http = http.unwrap();
    load(&http, "k").await.unwrap();

    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.cipher_suites.truncate(1);
    provider.install_default().expect("none is installed yet");
    let error = loads::load(&redis.unwrap(), "k").await.unwrap_err();
    assert!(error.to_string().ends_with("CA in ca_file"), "the handshake gets to the certificate: {error}");
    load(&http, "k").await.unwrap();
    assert_eq!(CryptoProvider::get_default().unwrap().cipher_suites.len(), 1);
}
