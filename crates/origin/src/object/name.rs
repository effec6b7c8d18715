//! Maps keys to object names, including names that the `object_store` crate can't represent.
//!
//! Cloud stores allow empty segments, as in `a//b` and `dir/`, but `object_store` does not. We pass [`EMPTY_SEGMENT`]
//! in their place, then restore the real path (and re-sign, for S3) just before the request is sent.

use std::sync::{Arc, OnceLock};

use data_encoding::HEXLOWER_PERMISSIVE;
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

/// The maximum length of an object name in S3 and the other cloud stores, in bytes.
const NAME_LEN_MAX: usize = 1024;

/// The placeholder for an empty segment: a Unicode noncharacter. A key with exactly this segment is treated as not
/// found.
const EMPTY_SEGMENT: &str = "\u{10ffff}";

/// [`EMPTY_SEGMENT`], percent-encoded.
const EMPTY_SEGMENT_ENCODED: &str = "%F4%8F%BF%BF";

/// The kind of object names that a store accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NamingScheme {
    /// File paths, which can't have empty segments.
    Paths,
    /// Arbitrary text, in which `/` has no special meaning.
    Flat,
}

impl NamingScheme {
    /// Returns the object name for `key` under `base`, or `None` if the key is not a valid name.
    pub(super) fn object_name(self, base: &Path, key: &Key) -> Option<Path> {
        let text = str::from_utf8(key.as_bytes()).ok()?;
        let (base, slash) = if base.as_ref().is_empty() { ("", "") } else { (base.as_ref(), "/") };
        if base.len() + slash.len() + text.len() > NAME_LEN_MAX {
            return None;
        }
        // A server that merges slashes would take this for the bucket or the base.
        if text.bytes().all(|byte| byte == b'/') {
            return None;
        }
        let mut name = format!("{base}{slash}");
        for (number, part) in text.split('/').enumerate() {
            let part = match part {
                // Dropping the empty segment would collide with another key.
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

/// The S3 credential provider, set once the store has been built.
pub(super) type Signer = Arc<OnceLock<AwsCredentialProvider>>;

/// The request could not be re-signed, so it was not sent.
#[derive(Debug, thiserror::Error)]
#[error("a name with an empty segment can't be signed for this store")]
pub(super) struct SigningError;

/// Replaces the placeholders in a request's path with empty segments, and re-signs the request if needed.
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

    // Bearer tokens don't depend on the path.
    let Some(signed) = request.headers().get(AUTHORIZATION).filter(|value| !value.as_bytes().starts_with(b"Bearer "))
    else {
        return Ok(());
    };
    let region = parse_region(signed).ok_or_else(|| failed(SigningError))?.to_owned();
    let credentials = signer.get().ok_or_else(|| failed(SigningError))?.get_credential().await;
    let credentials = credentials.map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
    // The body is unchanged, so reuse the hash from the first signature.
    let hash =
        request.headers().get(PAYLOAD_HASH_HEADER).and_then(|hash| hash.to_str().ok()).unwrap_or_default().to_owned();
    request.headers_mut().remove(AUTHORIZATION);
    let authorizer = AwsAuthorizer::new(&credentials, "s3", &region).with_sign_payload(hash != "UNSIGNED-PAYLOAD");
    let signed = authorizer.try_authorize(request, HEXLOWER_PERMISSIVE.decode(hash.as_bytes()).ok().as_deref());
    signed.map_err(|error| HttpError::new(HttpErrorKind::Request, error))
}

/// The header with the hash of a request's body.
const PAYLOAD_HASH_HEADER: &str = "x-amz-content-sha256";

/// Extracts the region from `AWS4-HMAC-SHA256 Credential=ID/20260101/eu-central-1/s3/aws4_request, …`.
fn parse_region(signed: &HeaderValue) -> Option<&str> {
    let scope = signed.to_str().ok()?.strip_prefix("AWS4-HMAC-SHA256 ")?.split(',').next()?;
    // Count from the right, because the key ID may contain slashes.
    scope.rsplit('/').nth(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_keys_in_object_names() {
        for case in larder_core::testing::fuzz::cases(&["a/b", "a/.b/c.", "é/%2e%2e/x"], 2_000) {
            let Ok(key) = Key::copy_from(&case.bytes) else { continue };
            for scheme in [NamingScheme::Paths, NamingScheme::Flat] {
                let Some(name) = scheme.object_name(&Path::from("base"), &key) else {
                    assert!(!case.is_intact);
                    continue;
                };
                let rest = name.as_ref().strip_prefix("base/").unwrap().replace(EMPTY_SEGMENT, "");
                assert_eq!(rest.as_bytes(), case.bytes);
                assert!(!rest.split('/').any(|part| matches!(part, "." | "..")) && !rest.contains(['\0', '\n']));
            }
        }
    }
}
