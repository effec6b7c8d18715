//! Validates the `Content-*` headers of a request.

use http::{HeaderMap, Method, header, request::Parts};

use super::problem::{Problem, ProblemKind};

/// The media type that curl, wget and many libraries send by default, regardless of the content.
const CLIENT_DEFAULT_TYPE: &str = "application/x-www-form-urlencoded";

/// Rejects encoded or partial bodies, which would otherwise be stored as if they were the plain, complete value.
pub(super) fn check(parts: &Parts) -> Result<(), Problem> {
    if is_encoded(&parts.headers) {
        return Err(Problem::new(
            ProblemKind::ContentEncoding,
            "Send the body as it is, without Content-Encoding; or declare the encoding as the value's type: Content-Type: application/gzip.",
        ));
    }
    // RFC 9110, section 14.5.
    if parts.method == Method::PUT && parts.headers.contains_key(header::CONTENT_RANGE) {
        return Err(Problem::bad_request(
            "A PUT replaces the whole value: send all of it, without Content-Range (with curl: without -C).",
        ));
    }
    Ok(())
}

fn is_encoded(headers: &HeaderMap) -> bool {
    let codings =
        headers.get_all(header::CONTENT_ENCODING).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    codings.map(<[u8]>::trim_ascii).any(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case(b"identity"))
}

/// Returns the value's media type, or `None` if the header is absent or is just the client's default.
pub(super) fn media_type(headers: &HeaderMap) -> Option<&str> {
    let media_type = headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
    (!media_type.trim_ascii().eq_ignore_ascii_case(CLIENT_DEFAULT_TYPE)).then_some(media_type)
}
