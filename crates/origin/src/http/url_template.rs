//! Builds the origin URL for a key.

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{
    HeaderValue, Uri,
    uri::{Authority, PathAndQuery, Scheme},
};
use larder_core::{Error, ErrorKind, KEY_LEN_MAX, Key};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use super::{
    reserved,
    resolution::{may_have_parent_segment, may_name_collection},
};
use crate::ConfigError;

/// Everything but the unreserved characters of RFC 3986, section 2.3.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

const PLACEHOLDER: &str = "{key}";

/// Stands for a path with an optional query (RFC 6570, section 3.2.3).
const RESERVED_PLACEHOLDER: &str = "{+key}";

/// A parsed URL template with `{key}` or `{+key}` in its path or query.
///
/// URLs are assembled from the parts and never reparsed. WHATWG parsers would drop the key `.`, even when it is encoded
/// as `%2E`.
#[derive(Debug)]
pub(super) struct UrlTemplate {
    scheme: Scheme,
    /// The host and port, without credentials.
    authority: Authority,
    /// The path and query, split at each `{key}`. Always has at least two parts.
    parts: Vec<Box<str>>,
    /// The segments of the path that contain `{key}`.
    key_segments: Vec<Box<str>>,
    /// Whether the placeholder is `{+key}`, which appears only once.
    pub(super) is_reserved: bool,
    /// Whether the server is known to take a key such as `a/` for the name of one item.
    pub(super) has_opaque_keys: bool,
}

impl UrlTemplate {
    /// Parses `url`. If it contains credentials, also returns them as an `Authorization` header value.
    pub(super) fn parse(url: &str) -> Result<(Self, Option<HeaderValue>), ConfigError> {
        let fail = |message: &str| ConfigError::new("url", message);
        let (scheme, rest) = match url.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (Scheme::HTTP, rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (Scheme::HTTPS, rest),
            _ => return Err(fail("must begin with http:// or https://")),
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (userinfo, authority) = match authority.rsplit_once('@') {
            Some((userinfo, host)) => (Some(userinfo), host),
            None => (None, authority),
        };
        if authority.contains(['{', '}']) {
            return Err(fail("may have {key} in its path or query, not in its host"));
        }
        let authority = Authority::try_from(authority)
            .ok()
            .filter(|authority| !authority.host().is_empty())
            .filter(|authority| authority.host() == authority.as_str() || authority.port_u16().is_some())
            .ok_or_else(|| fail("must have a host, optionally followed by a colon and a port up to 65535"))?;
        if path.contains('#') {
            return Err(fail("has a fragment (#…), which is never sent: remove it"));
        }

        let slash = if path.starts_with('/') { "" } else { "/" };
        let is_reserved = path.contains(RESERVED_PLACEHOLDER);
        let placeholder = if is_reserved { RESERVED_PLACEHOLDER } else { PLACEHOLDER };
        let parts: Vec<Box<str>> = format!("{slash}{path}").split(placeholder).map(Box::from).collect();
        if is_reserved && (parts.len() > 2 || path.contains(PLACEHOLDER)) {
            return Err(fail("may have {+key} only once, and then no {key}"));
        }
        if parts.len() < 2 {
            return Err(fail("has no {key}, so every key would get the same value"));
        }
        if parts.iter().any(|part| part.contains(['{', '}'])) {
            return Err(fail("has braces other than {key}: write them as %7B and %7D"));
        }
        let segments = reserved::split_query(path).0.split('/');
        let key_segments = segments.filter(|segment| segment.contains(PLACEHOLDER)).map(Box::from).collect();
        let template = Self { scheme, authority, parts, key_segments, is_reserved, has_opaque_keys: false };
        // If the URL is valid for the longest encoded key, it is valid for every key.
        let longest = "%FF".repeat(KEY_LEN_MAX);
        template
            .with_target(template.parts.join(&longest))
            .map_err(|error| fail(&format!("can't be requested: {error}")))?;
        let authorization = match userinfo {
            Some(userinfo) => {
                Some(basic_auth(userinfo).ok_or_else(|| fail("has a user or password that can't be sent"))?)
            }
            None => None,
        };
        Ok((template, authorization))
    }

    /// Returns the URL for `key`. Fails unless the key names an item below the template's path.
    pub(super) fn for_key(&self, key: &Key) -> Result<Uri, Error> {
        let target = match key.as_bytes() {
            key if self.is_reserved => reserved::expand(&self.parts[0], key, &self.parts[1])?,
            // In a query, a proxy may take `.` and `..` for relative path segments too.
            b"." => self.expand("%2E")?,
            b".." => self.expand("%2E%2E")?,
            key => self.expand(&percent_encode(key, ENCODED).to_string())?,
        };
        self.with_target(target).map_err(Error::origin)
    }

    /// Like [`for_key`](Self::for_key), but a key that is a path must not end like a folder either.
    pub(super) fn for_delete(&self, key: &Key) -> Result<Uri, Error> {
        let path = key.as_bytes().split(|byte| *byte == b'?').next().unwrap_or_default();
        let is_path = self.is_reserved && !self.parts[0].contains('?');
        if is_path && !self.has_opaque_keys && may_name_collection(path) {
            return Err(collection_error());
        }
        self.for_key(key)
    }

    /// Returns the path and query with `encoded` in place of `{key}`.
    fn expand(&self, encoded: &str) -> Result<String, Error> {
        let mut segments = self.key_segments.iter().map(|segment| segment.replace(PLACEHOLDER, encoded));
        if segments.any(|segment| may_have_parent_segment(segment.as_bytes())) {
            return Err(Error::new(ErrorKind::Invalid, "the key may lead out of the origin's path: remove its .."));
        }
        // Every server resolves a lone dot.
        let is_one_name = self.has_opaque_keys && encoded != "%2E";
        if !self.key_segments.is_empty() && !is_one_name && may_name_collection(encoded.as_bytes()) {
            return Err(collection_error());
        }
        Ok(self.parts.join(encoded))
    }

    fn with_target(&self, target: String) -> Result<Uri, http::Error> {
        Uri::builder()
            .scheme(self.scheme.clone())
            .authority(self.authority.clone())
            .path_and_query(PathAndQuery::try_from(target)?)
            .build()
    }

    pub(super) fn authority(&self) -> &str {
        self.authority.as_str()
    }

    pub(super) fn is_https(&self) -> bool {
        self.scheme == Scheme::HTTPS
    }
}

/// Shows only the scheme, host and port. The credentials, path and query may contain secrets.
impl std::fmt::Display for UrlTemplate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}", self.scheme, self.authority)
    }
}

/// Builds a Basic `Authorization` header from a URL's `user:password` (RFC 7617).
fn basic_auth(userinfo: &str) -> Option<HeaderValue> {
    let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
    let mut credentials: Vec<u8> = percent_decode_str(user).collect();
    if credentials.contains(&b':') {
        return None;
    }
    credentials.push(b':');
    credentials.extend(percent_decode_str(password));
    let mut value = HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(credentials))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

fn collection_error() -> Error {
    let message = "the key may name a whole collection at the origin: begin and end it with the name of an item, or set \
                   the origin's opaque_keys if it has no folders";
    Error::new(ErrorKind::Invalid, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(url: &str) -> UrlTemplate {
        UrlTemplate::parse(url).unwrap().0
    }

    fn expand(url: &str, key: impl AsRef<[u8]>) -> String {
        template(url).for_key(&Key::copy_from(key.as_ref()).unwrap()).unwrap().to_string()
    }

    #[test]
    fn all_but_the_unreserved_characters_are_encoded() {
        assert_eq!(expand("http://h/u/{key}", "aZ09-._~"), "http://h/u/aZ09-._~");
        assert_eq!(expand("http://h/u/{key}", "a/b c+d%2F?#é"), "http://h/u/a%2Fb%20c%2Bd%252F%3F%23%C3%A9");
        assert_eq!(expand("http://h/u/{key}", b"\xff\x00"), "http://h/u/%FF%00");
    }

    #[test]
    fn dot_segment_keys_are_encoded() {
        assert_eq!(expand("http://h/u?k={key}", "."), "http://h/u?k=%2E");
        assert_eq!(expand("http://h/u?k={key}", ".."), "http://h/u?k=%2E%2E");
    }

    #[test]
    fn key_replaces_every_placeholder() {
        assert_eq!(expand("HTTPS://h:8443?k={key}&again={key}", "1&2"), "https://h:8443/?k=1%262&again=1%262");
        assert_eq!(expand("http://[::1]:80/{key}", "1"), "http://[::1]:80/1");
    }

    #[test]
    fn a_user_and_password_become_a_header() {
        let (template, authorization) = UrlTemplate::parse("http://me:p%40ss@h/{key}").unwrap();
        let authorization = authorization.unwrap();
        assert_eq!(authorization, "Basic bWU6cEBzcw==");
        assert!(authorization.is_sensitive());
        assert_eq!(template.for_key(&Key::new("1").unwrap()).unwrap(), "http://h/1");
        assert_eq!(template.to_string(), "http://h");
    }

    #[test]
    fn invalid_template_is_rejected() {
        let too_long = format!("http://h/{{key}}/{}", "x".repeat(65_000));
        for url in [
            "",
            "h/{key}",
            "ftp://h/{key}",
            "http:/h/{key}",
            "http://",
            "http:///{key}",
            "http://h",
            "http://h/",
            "http://{key}/",
            "http://{key}.h/{key}",
            "http://h/{key}#a",
            "http://h/{group}/{key}",
            "http://h/{key",
            "http://h/a b/{key}",
            "http://h:port/{key}",
            "http://h:65536/{key}",
            "http://:80/{key}",
            "http://a b/{key}",
            "http://u%3A:p@h/{key}",
            &too_long,
        ] {
            let error = UrlTemplate::parse(url).expect_err(url);
            assert_eq!(error.setting(), "url");
        }
    }

    #[test]
    fn fuzz_keys_in_urls() {
        let (template, _) = UrlTemplate::parse("http://origin/v/{key}?k={key}&end").unwrap();
        for case in larder_core::testing::fuzz::cases(&["a/b", "..", "a?b=c&d#e", "%2e%2e/@x y"], 2_000) {
            let Ok(key) = Key::copy_from(&case.bytes) else { continue };
            let Ok(url) = template.for_key(&key) else {
                let is_special = |byte: &u8| b"./\\%;?#\0".contains(byte) || byte.is_ascii_whitespace();
                assert!(case.bytes.iter().any(is_special), "{key:?}");
                continue;
            };
            assert!(!case.bytes.split(|byte| *byte == b'/').any(|segment| segment == b".."), "{url}");
            assert!(!case.bytes.ends_with(b"/") && !case.bytes.ends_with(b"/."), "{url}");
            let segment = url.path().strip_prefix("/v/").unwrap();
            assert!(!segment.contains(['/', '\\', '&', ';']) && !matches!(segment, "." | ".."), "{url}");
            assert_eq!((url.host(), url.query()), (Some("origin"), Some(&*format!("k={segment}&end"))));
            assert_eq!(percent_decode_str(segment).collect::<Vec<_>>(), case.bytes);
        }
    }
}
