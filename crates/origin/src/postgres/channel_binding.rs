//! `tls-server-end-point` channel binding (RFC 5929). It ties authentication to the hash of the server's certificate,
//! so that a man in the middle can't relay it.

use ring::digest::{Algorithm, SHA256, SHA384, SHA512, digest};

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
    let (parts, _) = split_der_element(certificate)?;
    let (_signed, rest) = split_der_element(parts)?;
    let (algorithm, _) = split_der_element(rest)?;
    let (name, _) = split_der_element(algorithm)?;
    let (_, hash) = SIGNATURES.iter().find(|(signature, _)| *signature == name)?;
    Some(digest(hash, certificate).as_ref().to_vec())
}

/// Returns the contents of the first DER element and the remaining bytes.
fn split_der_element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&[_tag, first], rest) = der.split_first_chunk()?;
    if first < 0x80 {
        return rest.split_at_checked(first.into());
    }
    // Long form: the low bits give the number of length bytes.
    let (len, rest) = rest.split_at_checked((first & 0x7f).into())?;
    let len = len.iter().try_fold(0_usize, |len, byte| len.checked_mul(256)?.checked_add(usize::from(*byte)))?;
    rest.split_at_checked(len)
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
