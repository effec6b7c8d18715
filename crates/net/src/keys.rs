//! The cryptography behind all TLS connections, which is AWS-LC's, and the private keys that it accepts.

use base64::{Engine, engine::general_purpose::STANDARD};
use rustls::{
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::ParsedCertificate,
};

use crate::der::{SEQUENCE, take_sequence, take_value};

/// The keys that the provider signs with, for messages.
pub const KEY_KINDS: &str = "RSA with 2,048 to 8,192 bits, P-256, P-384, P-521 or Ed25519";

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const PUBLIC_KEY: u8 = 0xa1;

/// The bytes of a private key on P-256 and on P-384.
const SCALAR_LENS: [usize; 2] = [32, 48];

/// Returns the algorithms for TLS. They don't depend on the process's default provider, which the program chooses.
#[must_use]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}

/// Makes ours the process's default provider, unless it has one. Call this just before the redis crate connects with
/// TLS, so that the program has had every chance to install its own.
///
/// That crate can use only the default. Without one, rustls picks the provider that its features enable, and panics if
/// the program has enabled a second.
pub fn install_provider_if_missing() {
    if CryptoProvider::get_default().is_none() {
        // This fails only if another thread has just installed one.
        let _is_ours = crypto_provider().install_default();
    }
}

/// Returns `key` with the public half from the first certificate of `chain`, or `None` if it is not an EC key that
/// lacks one. All three are PEM.
///
/// Java writes such keys, and RFC 5915 allows them. The redis crate gives its keys to the process's default provider,
/// which may be one that requires the public half, as ring's does.
#[must_use]
pub fn with_public_half(key: &[u8], chain: &[u8]) -> Option<Vec<u8>> {
    let (key, leaf) = (PrivateKeyDer::from_pem_slice(key).ok()?, CertificateDer::from_pem_slice(chain).ok()?);
    let scalar = lone_scalar(&key)?;
    // The point comes last: a byte for its format, and two coordinates.
    let public = ParsedCertificate::try_from(&leaf).ok()?.subject_public_key_info();
    let point = &public[public.len().saturating_sub(1 + 2 * scalar.len())..];
    let public = encode(PUBLIC_KEY, &encode(BIT_STRING, &[&[0], point].concat())?)?;
    let whole = encode(SEQUENCE, &[encode(INTEGER, &[1])?, encode(OCTET_STRING, scalar)?, public].concat())?;
    Some(format!("-----BEGIN EC PRIVATE KEY-----\n{}\n-----END EC PRIVATE KEY-----\n", STANDARD.encode(whole)).into())
}

/// Returns the secret number of an EC key that has no public half.
fn lone_scalar<'a>(key: &'a PrivateKeyDer<'_>) -> Option<&'a [u8]> {
    let mut fields = take_sequence(&mut key.secret_der())?;
    if matches!(key, PrivateKeyDer::Pkcs8(_)) {
        let (_version, _algorithm) = (take_value(&mut fields)?, take_sequence(&mut fields)?);
        fields = take_sequence(&mut take_value(&mut fields)?.1)?;
    }
    let (_version, (tag, scalar)) = (take_value(&mut fields)?, take_value(&mut fields)?);
    let has_public_half = std::iter::from_fn(|| take_value(&mut fields)).any(|(tag, _)| tag == PUBLIC_KEY);
    (tag == OCTET_STRING && SCALAR_LENS.contains(&scalar.len()) && !has_public_half).then_some(scalar)
}

/// Returns `None` beyond 255 bytes, which no key on these curves reaches.
fn encode(tag: u8, contents: &[u8]) -> Option<Vec<u8>> {
    let len = u8::try_from(contents.len()).ok()?;
    let head: &[u8] = if len < 0x80 { &[tag, len] } else { &[tag, 0x81, len] };
    Some([head, contents].concat())
}
