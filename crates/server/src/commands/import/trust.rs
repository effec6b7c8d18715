//! [`AnyNameVerifier`] checks the source's certificate as `redis-cli --cacert` does, for `--source-any-name`.

use rustls::{
    DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, Der, ServerName, UnixTime},
    server::ParsedCertificate,
};

/// Accepts a certificate that one of the `roots` has signed, or that has the key of one, whatever host it names.
#[derive(Debug)]
pub(super) struct AnyNameVerifier {
    pub(super) roots: RootCertStore,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyNameVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let key = key_of(certificate)?;
        if !self.roots.roots.iter().any(|root| root.subject_public_key_info == key) {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(
            message,
            &sequence_of(&key_of(certificate)?).into(),
            signed,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the contents of a certificate's public key. Without extensions, OpenSSL makes certificates of version 1,
/// which rustls parses only as roots.
fn key_of(certificate: &CertificateDer<'_>) -> Result<Der<'static>, Error> {
    let mut store = RootCertStore::empty();
    store.add(certificate.clone())?;
    store.roots.pop().map(|root| root.subject_public_key_info).ok_or(Error::NoCertificatesPresented)
}

/// Encodes a `SEQUENCE` in DER. A certificate has less than 64 KiB.
fn sequence_of(contents: &[u8]) -> Vec<u8> {
    let header: &[u8] = match (contents.len() as u16).to_be_bytes() {
        [0, len @ ..0x80] => &[0x30, len],
        [0, len] => &[0x30, 0x81, len],
        [high, low] => &[0x30, 0x82, high, low],
    };
    [header, contents].concat()
}
