//! `tls-server-end-point` channel binding (RFC 5929). It ties authentication to the hash of the server's certificate,
//! so that a man in the middle can't relay it.

use aws_lc_rs::digest::{Algorithm, SHA256, SHA384, SHA512, digest};
use larder_net::der::{take_sequence, take_value};

/// Maps DER-encoded signature algorithm OIDs to their hash functions. MD5 and SHA-1 map to SHA-256.
const SIGNATURES: [(&[u8], &Algorithm); 9] = [
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x04", &SHA256),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05", &SHA256),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0b", &SHA256),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0c", &SHA384),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0d", &SHA512),
    (b"\x2a\x86\x48\xce\x3d\x04\x01", &SHA256),
    (b"\x2a\x86\x48\xce\x3d\x04\x03\x02", &SHA256),
    (b"\x2a\x86\x48\xce\x3d\x04\x03\x03", &SHA384),
    (b"\x2a\x86\x48\xce\x3d\x04\x03\x04", &SHA512),
];

/// Returns the binding hash of a DER certificate, or `None` if the RFC defines none, as for Ed25519.
pub(super) fn certificate_hash(certificate: &[u8]) -> Option<Vec<u8>> {
    // A certificate is a sequence of the signed data, the algorithm and the signature.
    let mut parts = take_sequence(&mut &*certificate)?;
    let (_signed, mut algorithm) = (take_sequence(&mut parts)?, take_sequence(&mut parts)?);
    let (_, name) = take_value(&mut algorithm)?;
    let (_, hash) = SIGNATURES.iter().find(|(signature, _)| *signature == name)?;
    Some(digest(hash, certificate).as_ref().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_function_follows_the_signature_algorithm() {
        let signed = |algorithm| {
            let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
            rcgen::CertificateParams::new(["db".to_owned()]).unwrap().self_signed(&key).unwrap().der().to_vec()
        };
        for (algorithm, hash) in [(&rcgen::PKCS_ECDSA_P256_SHA256, &SHA256), (&rcgen::PKCS_ECDSA_P384_SHA384, &SHA384)]
        {
            let certificate = signed(algorithm);
            assert_eq!(certificate_hash(&certificate).unwrap(), digest(hash, &certificate).as_ref());
        }
        assert_eq!(certificate_hash(&signed(&rcgen::PKCS_ED25519)), None);
    }

    #[test]
    fn malformed_certificate_has_no_hash() {
        for der in [&b""[..], b"\x30", b"\x30\x05\x01", b"\x30\x88\xff\xff\xff\xff\xff\xff\xff\xff", b"\x30\x80"] {
            assert_eq!(certificate_hash(der), None, "{der:?}");
        }
    }

    #[test]
    fn fuzz_certificates() {
        // The outline of a certificate, with its outer length in the short and in the long form.
        let parts = b"\x30\x01\0\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02\x03\x01\0";
        let corpus = [&b"\x30\x12"[..], b"\x30\x88\0\0\0\0\0\0\0\x12"].map(|head| [head, parts].concat());
        for case in larder_core::testing::fuzz::cases(&corpus, 3_000) {
            assert!(certificate_hash(&case.bytes).is_some() || !case.is_intact);
        }
    }
}
