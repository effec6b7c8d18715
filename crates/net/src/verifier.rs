//! [`ServerVerifier`]: verifies a server's certificate as rustls does, and also accepts a trusted one itself.
//!
//! `openssl req -x509` makes a self-signed certificate that is marked as an authority, and names its host only in the
//! subject. Clients that use OpenSSL accept it from a server if they were told to trust it, and rustls does not.

use std::sync::Arc;

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        VerifierBuilderError, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime},
    server::ParsedCertificate,
};

use crate::der::{take_sequence, take_value};

/// The object identifier of a subject's common name, 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];

#[derive(Debug)]
pub(crate) struct ServerVerifier {
    chains: Arc<WebPkiServerVerifier>,
    roots: Arc<RootCertStore>,
    checks_name: bool,
}

impl ServerVerifier {
    /// Makes `config` use this verifier. Without any `roots`, it keeps its own, which accepts nothing.
    pub(crate) fn install(
        config: &mut ClientConfig,
        roots: Arc<RootCertStore>,
        checks_name: bool,
    ) -> Result<(), VerifierBuilderError> {
        if !roots.is_empty() {
            let chains =
                WebPkiServerVerifier::builder_with_provider(roots.clone(), config.crypto_provider().clone()).build()?;
            config.dangerous().set_certificate_verifier(Arc::new(Self { chains, roots, checks_name }));
        }
        Ok(())
    }

    /// Returns the trusted authority that has the certificate's subject and key, and may vouch for any name.
    fn anchor_of(&self, certificate: &CertificateDer<'_>) -> Option<TrustAnchor<'static>> {
        let mut presented = RootCertStore::empty();
        presented.add(certificate.clone()).ok()?;
        presented.roots.pop().filter(|anchor| anchor.name_constraints.is_none() && self.roots.roots.contains(anchor))
    }
}

/// Checks the name in a certificate that is itself trusted. The subject counts only if it has no other names.
fn verify_own_name(certificate: &CertificateDer<'_>, subject: &[u8], name: &ServerName<'_>) -> Result<(), Error> {
    match verify_server_name(&ParsedCertificate::try_from(certificate)?, name) {
        Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }))
            if presented.is_empty()
                && common_name(subject).is_some_and(|own| own.eq_ignore_ascii_case(name.to_str().as_bytes())) =>
        {
            Ok(())
        }
        verified => verified,
    }
}

fn common_name(mut subject: &[u8]) -> Option<&[u8]> {
    loop {
        let (_set, mut attributes) = take_value(&mut subject)?;
        let mut attribute = take_sequence(&mut attributes)?;
        if take_value(&mut attribute)?.1 == COMMON_NAME {
            return Some(take_value(&mut attribute)?.1);
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Err(error) = self.chains.verify_server_cert(certificate, intermediates, name, ocsp, now) else {
            return Ok(ServerCertVerified::assertion());
        };
        let Error::InvalidCertificate(defect) = &error else { return Err(error) };
        // The period of validity is checked first and the name last, so both defects imply that it is current.
        let has_other_name =
            matches!(defect, CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. });
        let is_authority = matches!(defect, CertificateError::Other(other) if other.to_string() == "CaUsedAsEndEntity");
        match self.anchor_of(certificate).filter(|_| is_authority || has_other_name) {
            Some(anchor) if self.checks_name => verify_own_name(certificate, &anchor.subject, name)?,
            Some(_) => {}
            None if has_other_name && !self.checks_name => {}
            None => return Err(error),
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
