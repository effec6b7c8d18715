//! [`NamingScheme`]: how a key is the name of an object, also where the crate `object_store` has no word for it.
//!
//! Stores know names with empty parts, such as `a//b` and `folder/`; `object_store` doesn't. So an empty part goes through it as [`EMPTY_SEGMENT`],
//! and the request that it makes gets its real path, and with S3 a new signature, before it is sent.

use std::sync::{Arc, OnceLock};

use http::{
    HeaderValue, Uri,
    header::AUTHORIZATION,
    uri::{Parts, PathAndQuery},
};
use larder_core::Key;
use object_store::{
    aws::{AwsAuthorizer, AwsCredentialProvider},
    client::{HttpError, HttpErrorKind, HttpRequest},
    path::{Path, PathPart},
};

/// The longest name of an object, in bytes: that of S3, and of the others.
const NAME_LEN_MAX: usize = 1024;

/// What stands for an empty part of a name: a character that Unicode has set aside and no text has. A key that has it alone in a part is
/// nothing.
const EMPTY_SEGMENT: &str = "\u{10ffff}";

/// The same in a request's path.
const EMPTY_SEGMENT_ENCODED: &str = "%F4%8F%BF%BF";

/// Which names a store has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NamingScheme {
    /// Those of files.
    Paths,
    /// Any text, in which `/` has no meaning to the store.
    Flat,
}

impl NamingScheme {
    /// The name of a key's object below `base`, if there can be one.
    pub(super) fn object_name(self, base: &Path, key: &Key) -> Option<Path> {
        let text = str::from_utf8(key.as_bytes()).ok()?;
        let (base, slash) = if base.as_ref().is_empty() { ("", "") } else { (base.as_ref(), "/") };
        if base.len() + slash.len() + text.len() > NAME_LEN_MAX {
            return None;
        }
        let mut name = format!("{base}{slash}");
        for (number, part) in text.split('/').enumerate() {
            let part = match part {
                // Left out of the name, it would be that of another key.
                "" if self == Self::Paths => return None,
                "" => EMPTY_SEGMENT,
                EMPTY_SEGMENT => return None,
                part => PathPart::parse(part).ok().map(|_| part)?,
            };
            name += if number == 0 { "" } else { "/" };
            name += part;
        }
        Path::parse(name).ok()
    }
}

/// Where the credentials of an S3 are, once it is built.
pub(super) type Signer = Arc<OnceLock<AwsCredentialProvider>>;

/// Why a request was not sent.
#[derive(Debug, thiserror::Error)]
#[error("a name with an empty part can't be signed for this store")]
pub(super) struct SigningError;

/// Gives a request its real path.
pub(super) async fn restore_empty_segments(request: &mut HttpRequest, signer: &Signer) -> Result<(), HttpError> {
    let path = request.uri().path();
    if !path.contains(EMPTY_SEGMENT_ENCODED) {
        return Ok(());
    }
    let failed = |error| HttpError::new(HttpErrorKind::Request, error);
    let parts: Vec<&str> = path.split('/').map(|part| if part == EMPTY_SEGMENT_ENCODED { "" } else { part }).collect();
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let path = PathAndQuery::try_from(parts.join("/") + &query).map_err(|_| failed(SigningError))?;
    let mut uri = Parts::from(request.uri().clone());
    uri.path_and_query = Some(path);
    *request.uri_mut() = Uri::from_parts(uri).map_err(|_| failed(SigningError))?;

    // A token is good for any path.
    let Some(signed) = request.headers().get(AUTHORIZATION).filter(|value| !value.as_bytes().starts_with(b"Bearer "))
    else {
        return Ok(());
    };
    let region = parse_region(signed).ok_or_else(|| failed(SigningError))?.to_owned();
    let credentials = signer.get().ok_or_else(|| failed(SigningError))?.get_credential().await;
    let credentials = credentials.map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
    // The body is as it was, and so is its hash, which the first signature was made with.
    let hash =
        request.headers().get(PAYLOAD_HASH_HEADER).and_then(|hash| hash.to_str().ok()).unwrap_or_default().to_owned();
    request.headers_mut().remove(AUTHORIZATION);
    let authorizer = AwsAuthorizer::new(&credentials, "s3", &region).with_sign_payload(hash != "UNSIGNED-PAYLOAD");
    let signed = authorizer.try_authorize(request, from_hex(&hash).as_deref());
    signed.map_err(|error| HttpError::new(HttpErrorKind::Request, error))
}

/// The header with the hash of a request's body.
const PAYLOAD_HASH_HEADER: &str = "x-amz-content-sha256";

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.chars().map(|digit| u8::try_from(digit.to_digit(16)?).ok()).collect::<Option<Vec<u8>>>()?;
    Some(digits.chunks(2).map(|pair| pair.iter().fold(0, |byte, digit| byte << 4 | digit)).collect())
}

/// The region that a signature is for: `AWS4-HMAC-SHA256 Credential=ID/20260101/eu-central-1/s3/aws4_request, …`.
fn parse_region(signed: &HeaderValue) -> Option<&str> {
    let scope = signed.to_str().ok()?.strip_prefix("AWS4-HMAC-SHA256 ")?.split(',').next()?;
    // An ID may have slashes.
    scope.rsplit('/').nth(2)
}
