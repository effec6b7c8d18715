//! Distinguishes a node's certificate from other certificates that the same CA has signed.
//!
//! This is stricter than a browser's check: a wildcard in a certificate counts only if the operator has listed that
//! exact name. Otherwise a company's `*.example.com` for its web servers would make each of them a node.

use std::{net::IpAddr, sync::Arc};

use larder_core::{Error, Excerpt};
use rustls::{
    CertificateError, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use webpki::EndEntityCert;

use super::invalid;

/// The maximum number of node names. It equals the member limit, so an operator can list every member.
pub const NODE_NAMES_MAX: usize = larder_core::membership::MEMBERS_MAX;

/// The most names of a certificate that an error quotes.
const QUOTED_NAMES_MAX: usize = 4;

const SPIFFE_SCHEME: &str = "spiffe://";

/// Returns whether `text` is a host name, which may start with `*.`, an IP address, or a workload's SPIFFE ID, which
/// may end in `/*`.
#[must_use]
pub fn is_node_name(text: &str) -> bool {
    if let Some(id) = text.strip_prefix(SPIFFE_SCHEME) {
        return id.contains('/') && id.strip_suffix("/*").unwrap_or(id).split('/').all(is_spiffe_segment);
    }
    match text.strip_prefix("*.") {
        Some(domain) => matches!(ServerName::try_from(domain), Ok(ServerName::DnsName(_))),
        None => ServerName::try_from(text).is_ok(),
    }
}

/// Returns whether a client that connects to `host` accepts the names in `certificate`. Here a wildcard does count.
pub(super) fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(certificate) = EndEntityCert::try_from(certificate) else { return false };
    ServerName::try_from(host).is_ok_and(|name| certificate.verify_is_valid_for_subject_name(&name).is_ok())
}

/// The names that make a certificate a node's. If there are none, the members' hosts do.
#[derive(Debug)]
pub(super) struct NodeNames(Vec<String>);

impl NodeNames {
    pub(super) fn new(names: Vec<String>) -> Result<Self, Error> {
        match names.iter().find(|name| !is_node_name(name)) {
            Some(name) => Err(invalid(format!("{name:?} is not a node name: use one such as \"*.larder.svc\""))),
            None if names.len() > NODE_NAMES_MAX => Err(invalid(format!("give at most {NODE_NAMES_MAX} node names"))),
            None => Ok(Self(names)),
        }
    }

    pub(super) fn uses_hosts(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the certificate `der` bears a node name or, if there are none, one of `hosts`.
    pub(super) fn is_node<'a>(&self, der: &[u8], hosts: impl IntoIterator<Item = &'a str>) -> bool {
        let der = CertificateDer::from(der);
        let Ok(certificate) = EndEntityCert::try_from(&der) else { return false };
        let bears = |name: &str| match name.parse::<IpAddr>() {
            Ok(ip) => certificate.verify_is_valid_for_subject_name(&ServerName::from(ip.to_canonical())).is_ok(),
            Err(_) => certificate.valid_dns_names().any(|borne| is_same_name(borne, name)),
        };
        if self.uses_hosts() {
            // A member list may come from a registry, which must not be able to admit a wildcard.
            return hosts.into_iter().any(|host| !host.contains('*') && bears(host));
        }
        self.0.iter().any(|name| match name.strip_prefix("*.") {
            Some(domain) => certificate
                .valid_dns_names()
                .any(|borne| borne.split_once('.').is_some_and(|(_, rest)| is_same_name(rest, domain))),
            None if name.starts_with(SPIFFE_SCHEME) => {
                // SPIFFE forbids a second URI name.
                matches!(Vec::from_iter(certificate.valid_uri_names())[..], [id] if covers_id(name, id))
            }
            None => bears(name),
        })
    }

    /// Completes a sentence about a certificate that is not a node's. `host` describes the host that it should bear.
    pub(super) fn explain_mismatch(&self, der: &[u8], host: &str) -> String {
        let der = CertificateDer::from(der);
        let certificate = EndEntityCert::try_from(&der);
        let borne = certificate.iter().flat_map(|it| it.valid_uri_names().chain(it.valid_dns_names()));
        let borne: Vec<String> = borne.take(QUOTED_NAMES_MAX).map(|name| Excerpt(name).to_string()).collect();
        let borne = if borne.is_empty() { String::new() } else { format!("for {} ", borne.join(", ")) };
        match self.uses_hosts() {
            true => format!("{borne}does not bear {host}: check the member list, issue it anew, or set node_names"),
            false => format!("{borne}bears none of node_names: issue it anew, or add its name there"),
        }
    }
}

fn is_spiffe_segment(text: &str) -> bool {
    !matches!(text, "" | "." | "..") && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

fn covers_id(name: &str, id: &str) -> bool {
    name.strip_suffix('*').map_or(name == id, |parent| id.strip_prefix(parent).is_some_and(is_spiffe_segment))
}

fn is_same_name(one: &str, other: &str) -> bool {
    one.trim_end_matches('.').eq_ignore_ascii_case(other.trim_end_matches('.'))
}

/// Verifies the certificate of a peer that this node calls.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    pub(super) roots: Arc<RootCertStore>,
    pub(super) names: Arc<NodeNames>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl PeerVerifier {
    /// Checks everything about a server's certificate but its name.
    pub(super) fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let leaf = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, intermediates, now, self.algorithms.all)
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_chain(leaf, intermediates, now)?;
        let host = host.to_str();
        if self.names.is_node(leaf, [&*host]) {
            return Ok(ServerCertVerified::assertion());
        }
        let mismatch = self.names.explain_mismatch(leaf, &format!("{host:?}"));
        let error = invalid(format!("the peer's certificate {mismatch}"));
        Err(CertificateError::Other(OtherError(Arc::new(error))).into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use larder_testkit::certificates::{Authority, YEAR};
    use rustls::pki_types::pem::PemObject;

    use super::*;

    fn is_node(borne: &str, node_names: &[&str], host: &str) -> bool {
        let authority = Authority::new();
        let [file, _] = authority.issue("a", &["other.test", borne], YEAR);
        let certificate = CertificateDer::from_pem_file(file).unwrap();
        NodeNames::new(node_names.iter().map(ToString::to_string).collect()).unwrap().is_node(&certificate, [host])
    }

    #[test]
    fn without_node_names_a_certificate_must_bear_the_host_itself() {
        for (borne, host, expected) in [
            ("a.example.com", "A.example.com.", true),
            ("127.0.0.2", "127.0.0.2", true),
            ("::1", "0::1", true),
            ("b.example.com", "a.example.com", false),
            ("127.0.0.2", "127.0.0.1", false),
            ("*.example.com", "a.example.com", false),
            ("*.example.com", "*.example.com", false),
        ] {
            assert_eq!(is_node(borne, &[], host), expected, "{borne} at {host}");
        }
    }

    #[test]
    fn spiffe_id_must_match_exactly_and_a_wildcard_covers_one_segment() {
        for (borne, expected) in [
            ("spiffe://a.org/cache", true),
            ("spiffe://a.org/nodes/1", true),
            ("spiffe://a.org/Cache", false),
            ("spiffe://a.org/cache/1", false),
            ("spiffe://b.org/cache", false),
            ("spiffe://a.org/nodes/", false),
            ("spiffe://a.org/nodes/1/2", false),
        ] {
            assert_eq!(is_node(borne, &["spiffe://a.org/cache", "spiffe://a.org/nodes/*"], "h"), expected, "{borne}");
        }
        for name in ["spiffe://a.org", "spiffe://a.org/", "spiffe://*/a", "spiffe://a.org/a*", "https://a.org/a"] {
            assert!(!is_node_name(name), "{name}");
        }
    }

    #[test]
    fn node_names_replace_the_hosts_and_a_wildcard_covers_one_label() {
        for (borne, expected) in [
            ("a.larder.svc", true),
            ("*.larder.svc", true),
            ("cache", true),
            ("larder.svc", false),
            ("a.b.larder.svc", false),
            ("a.evil-larder.svc", false),
            ("a.larder.svc.example.com", false),
            ("127.0.0.1", false),
        ] {
            assert_eq!(is_node(borne, &["*.larder.svc", "cache"], "127.0.0.1"), expected, "{borne}");
        }
    }
}
