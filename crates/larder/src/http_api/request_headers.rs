//! Parses request headers: preconditions (RFC 9110, section 13.1), TTL (RFC 9111, section 5.2.2), tags and the
//! idempotency key.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue, header};
use larder_core::{
    ErrorKind, Version,
    peer::{Condition, IDEMPOTENCY_KEY_LEN_MAX},
    store::TagList,
};
use larder_net::headers::directives;
use larder_peer::http::headers;

use super::problem::Problem;

/// The precondition of a write.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Precondition {
    /// A condition that the key's owner can evaluate directly.
    Simple(Condition),
    /// A condition that more than one version can satisfy.
    Versions(VersionFilter),
}

/// The versions that a request's `If-Match` and `If-None-Match` headers allow.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct VersionFilter {
    if_match: Option<EntityTags>,
    if_none_match: Option<EntityTags>,
}

impl VersionFilter {
    /// Returns whether only explicitly listed versions are allowed. A mismatch is then final, because a key never
    /// returns to an earlier version.
    pub(super) fn is_explicit_list(&self) -> bool {
        matches!((&self.if_match, &self.if_none_match), (Some(EntityTags::Listed(_)), None))
    }

    /// Returns whether a key at `version` may be written. `None` means that the key has no value.
    pub(super) fn allows(&self, version: Option<Version>) -> bool {
        let names = |tags: &EntityTags, allow_weak| version.is_some_and(|version| tags.matches(version, allow_weak));
        // The origin may have revised the bytes of a put, whose version then still counts for a write (V3).
        let names_its_put = |tags: &EntityTags| version.is_some_and(|version| tags.matches(version.unrevised(), false));
        // RFC 9110, section 8.8.3.2: If-Match compares strongly, If-None-Match weakly.
        self.if_match.as_ref().is_none_or(|tags| names(tags, false) || names_its_put(tags))
            && !self.if_none_match.as_ref().is_some_and(|tags| names(tags, true))
    }
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(PartialEq, Eq, Debug)]
enum EntityTags {
    /// The wildcard `*`.
    Any,
    /// A list of ETags. Those that are not Larder versions can never match and are omitted.
    Listed(Vec<ListedVersion>),
}

#[derive(PartialEq, Eq, Debug)]
struct ListedVersion {
    version: Version,
    is_weak: bool,
}

impl EntityTags {
    fn matches(&self, version: Version, allow_weak: bool) -> bool {
        match self {
            Self::Any => true,
            Self::Listed(tags) => tags.iter().any(|tag| tag.version == version && (allow_weak || !tag.is_weak)),
        }
    }

    fn parse(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Self>, Problem> {
        // Repeated header lines form one list (RFC 9110, section 5.2).
        let lines: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        let tags = match &lines[..] {
            [] => return Ok(None),
            [line] if line.trim_ascii() == b"*" => Some(Self::Any),
            lines => parse_etag_list(&lines.join(&b',')).map(Self::Listed),
        };
        let invalid = || {
            Problem::bad_request(format!(
                "The header {name} takes *, or ETags in their quotes with commas between them: \"0193a5c8e00000010000002a\"."
            ))
        };
        tags.map(Some).ok_or_else(invalid)
    }
}

/// Extracts the versions from a list of ETags, which may themselves contain commas. Returns `None` if the list is
/// malformed or empty.
fn parse_etag_list(mut list: &[u8]) -> Option<Vec<ListedVersion>> {
    let (mut versions, mut is_empty) = (Vec::new(), true);
    loop {
        while let [b',' | b' ' | b'\t', rest @ ..] = list {
            list = rest;
        }
        if list.is_empty() {
            return (!is_empty).then_some(versions);
        }
        let (tag, is_weak) = list.strip_prefix(b"W/").map_or((list, false), |tag| (tag, true));
        let tag = tag.strip_prefix(b"\"")?;
        let end = tag.iter().position(|byte| *byte == b'"')?;
        let version = str::from_utf8(&tag[..end]).ok().and_then(|text| text.parse().ok());
        versions.extend(version.map(|version| ListedVersion { version, is_weak }));
        (list, is_empty) = (tag[end + 1..].trim_ascii_start(), false);
        if !matches!(list, [] | [b',', ..]) {
            return None;
        }
    }
}

/// Parses a write's `If-Match` and `If-None-Match` headers.
pub(super) fn precondition(headers: &HeaderMap) -> Result<Precondition, Problem> {
    let if_match = EntityTags::parse(headers, &header::IF_MATCH)?;
    let if_none_match = EntityTags::parse(headers, &header::IF_NONE_MATCH)?;
    Ok(match (&if_match, &if_none_match) {
        (None, None) => Precondition::Simple(Condition::Always),
        (None, Some(EntityTags::Any)) => Precondition::Simple(Condition::IfAbsent),
        // No version can match, so fail without contacting the owner.
        (Some(EntityTags::Listed(tags)), _) if tags.iter().all(|tag| tag.is_weak) => {
            let detail = "No value has such an ETag, or it is a weak one, which If-Match never matches: read the key and try again.";
            return Err(Problem::new(ErrorKind::VersionMismatch, detail));
        }
        (Some(EntityTags::Listed(tags)), None) if tags.len() == 1 => {
            Precondition::Simple(Condition::IfVersion(tags[0].version))
        }
        _ => Precondition::Versions(VersionFilter { if_match, if_none_match }),
    })
}

/// Evaluates `If-Match` for a read that found a value. A value from a Go node has no version and matches only `*`.
pub(super) fn check_match(headers: &HeaderMap, version: Option<Version>) -> Result<(), Problem> {
    match EntityTags::parse(headers, &header::IF_MATCH)? {
        None | Some(EntityTags::Any) => Ok(()),
        Some(tags) if version.is_some_and(|version| tags.matches(version, false)) => Ok(()),
        Some(_) => Err(Problem::new(
            ErrorKind::VersionMismatch,
            "The key's version does not match If-Match: read it without the condition.",
        )),
    }
}

/// Returns whether a read's `If-None-Match` matches the current version.
pub(super) fn is_not_modified(headers: &HeaderMap, version: Option<Version>) -> bool {
    let is_match = |tag: &[u8]| {
        let tag = tag.strip_prefix(b"W/").unwrap_or(tag);
        // A text comparison is enough, because Larder's ETags are always lower-case hexadecimal.
        tag == b"*" || version.is_some_and(|version| headers::etag(version).as_bytes() == tag)
    };
    let mut values = headers.get_all(header::IF_NONE_MATCH).iter();
    values.any(|value| value.as_bytes().split(|byte| *byte == b',').any(|tag| is_match(tag.trim_ascii())))
}

/// Returns the TTL that a client requested, or `None` for the group's default. A zero TTL is allowed only if an origin
/// also stores the value.
pub(super) fn client_ttl(headers: &HeaderMap, has_origin: bool) -> Result<Option<Duration>, Problem> {
    match ttl(headers)? {
        Some(ttl) if ttl.is_zero() && is_added_by_browser(headers) => Ok(None),
        Some(ttl) if ttl.is_zero() && !has_origin => Err(Problem::bad_request(
            "With a ttl of 0 there would be no value: DELETE the key to remove it, or give a ttl of at least 1 ms, or none.",
        )),
        ttl => Ok(ttl),
    }
}

/// Returns whether a browser added `max-age=0` automatically. That only asks proxies to revalidate and is not meant as
/// the value's TTL.
///
/// `fetch` with `cache: "no-cache"` adds `Cache-Control: max-age=0` and nothing else where a script set no `Cache-Control` (Fetch Standard,
/// HTTP-network-or-cache fetch). Browsers add `Origin` to every request that is neither GET nor HEAD, and most add `Sec-Fetch-Mode` too.
fn is_added_by_browser(headers: &HeaderMap) -> bool {
    let mut cache_control = headers.get_all(header::CACHE_CONTROL).iter();
    let is_alone = cache_control.next().is_some_and(|value| value == "max-age=0") && cache_control.next().is_none();
    let is_browser = headers.contains_key(header::ORIGIN) || headers.contains_key("sec-fetch-mode");
    is_alone && is_browser && !headers.contains_key(headers::TTL_MS)
}

/// Parses a write's TTL from `Larder-Ttl-Ms`, or else from `Cache-Control: max-age`.
pub(super) fn ttl(headers: &HeaderMap) -> Result<Option<Duration>, Problem> {
    if headers.contains_key(headers::TTL_MS) {
        let ttl =
            single_header(headers, &headers::TTL_MS)?.and_then(|_| headers::parse_millis(headers, &headers::TTL_MS));
        return ttl.map(Some).ok_or_else(|| Problem::bad_request("Larder-Ttl-Ms takes whole milliseconds."));
    }
    let mut max_age = None;
    for (_, seconds) in directives(headers).filter(|(name, _)| name.eq_ignore_ascii_case(b"max-age")) {
        let seconds = seconds.ok_or_else(|| Problem::bad_request("max-age takes whole seconds."))?;
        if max_age.replace(Duration::from_secs(seconds)).is_some() {
            return Err(Problem::bad_request("There is more than one max-age: give one."));
        }
    }
    Ok(max_age)
}

/// Parses the comma-separated `Larder-Tags` header.
pub(super) fn tags(headers: &HeaderMap) -> Result<TagList, Problem> {
    let values = headers.get_all(headers::TAGS).iter();
    let names = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    TagList::from_names(names.filter(|name| !name.is_empty())).ok_or_else(|| {
        Problem::bad_request(format!("Larder-Tags has too many tags: the limit is {}.", TagList::LEN_MAX))
    })
}

/// Parses `Idempotency-Key`, which identifies retries of the same write.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<Arc<str>>, Problem> {
    let Some(value) = single_header(headers, &headers::IDEMPOTENCY_KEY)? else { return Ok(None) };
    let text = value.to_str().ok().filter(|text| (1..=IDEMPOTENCY_KEY_LEN_MAX).contains(&text.len()));
    let invalid = || {
        Problem::bad_request(format!("Idempotency-Key takes 1 to {IDEMPOTENCY_KEY_LEN_MAX} visible ASCII characters."))
    };
    text.map(|text| Some(Arc::from(text))).ok_or_else(invalid)
}

/// Returns a header's value, or `None` if it is absent. Fails if the header is repeated.
pub(super) fn single_header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a HeaderValue>, Problem> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.next()) {
        (value, None) => Ok(value),
        _ => Err(Problem::bad_request(format!("The header {name} appears more than once: give it once."))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http_api::problem::ProblemKind;

    const VERSION: &str = "0193a5c8e00000010000002a";

    fn headers_of(lines: &[(HeaderName, &str)]) -> HeaderMap {
        lines.iter().map(|(name, value)| (name.clone(), HeaderValue::from_bytes(value.as_bytes()).unwrap())).collect()
    }

    fn condition(lines: &[(HeaderName, &str)]) -> Result<Precondition, ProblemKind> {
        precondition(&headers_of(lines)).map_err(|problem| problem.kind())
    }

    #[test]
    fn write_can_require_a_version_or_absence() {
        let version = VERSION.parse().unwrap();
        let quoted = format!("\"{VERSION}\"");
        let simple = |condition| Ok(Precondition::Simple(condition));
        assert_eq!(condition(&[]), simple(Condition::Always));
        assert_eq!(condition(&[(header::IF_MATCH, &quoted)]), simple(Condition::IfVersion(version)));
        assert_eq!(condition(&[(header::IF_NONE_MATCH, "*")]), simple(Condition::IfAbsent));
    }

    #[test]
    fn unknown_etag_is_a_mismatch_and_malformed_etag_is_a_bad_request() {
        let [invalid, mismatch] = [ErrorKind::Invalid, ErrorKind::VersionMismatch].map(|kind| Some(kind.into()));
        let weak = format!("W/\"{VERSION}\"");
        for (value, expected) in [
            ("\"another\"", mismatch),
            ("\"\"", mismatch),
            (&weak, mismatch),
            ("\"a\", \"b,\"", mismatch),
            (VERSION, invalid),
            ("\"a\", *", invalid),
            ("\"a\" \"b\"", invalid),
            ("\"", invalid),
            (",", invalid),
            ("", invalid),
        ] {
            assert_eq!(condition(&[(header::IF_MATCH, value)]).err(), expected, "{value}");
        }
        assert_eq!(condition(&[(header::IF_NONE_MATCH, "*"), (header::IF_NONE_MATCH, "*")]).err(), invalid);
    }

    #[test]
    fn write_can_list_allowed_and_forbidden_versions() {
        let [one, two]: [Version; 2] = [VERSION, "0193a5c8e00000020000002a"].map(|text| text.parse().unwrap());
        let allowed = |lines: &[(HeaderName, &str)]| {
            let Ok(Precondition::Versions(versions)) = condition(lines) else { panic!("{lines:?}") };
            [None, Some(one), Some(two)].map(|version| versions.allows(version))
        };
        let (quoted, weak) = (format!("\"{VERSION}\""), format!("W/\"{VERSION}\""));
        let both = format!("\"a,b\" ,, W/\"{two}\",{quoted}");
        assert_eq!(allowed(&[(header::IF_MATCH, "*")]), [false, true, true]);
        assert_eq!(allowed(&[(header::IF_MATCH, &both)]), [false, true, false]);
        assert_eq!(allowed(&[(header::IF_MATCH, "\"a\""), (header::IF_MATCH, &both)]), [false, true, false]);
        for tag in [&quoted, &weak] {
            assert_eq!(allowed(&[(header::IF_NONE_MATCH, tag)]), [true, false, true], "{tag}");
        }
        assert_eq!(allowed(&[(header::IF_MATCH, "*"), (header::IF_NONE_MATCH, &quoted)]), [false, false, true]);
        assert_eq!(allowed(&[(header::IF_MATCH, "*"), (header::IF_NONE_MATCH, "*")]), [false; 3]);
    }

    #[test]
    fn version_of_a_put_names_its_revised_bytes_only_for_a_write() {
        let revised = "0193a5c8e00000010000002b".parse().ok();
        let list = format!("\"{VERSION}\", \"0193a5c8e00000000000002a\"");
        let Ok(Precondition::Versions(versions)) = condition(&[(header::IF_MATCH, &list)]) else { panic!("{list}") };
        assert!(versions.allows(revised));
        assert!(!is_not_modified(&headers_of(&[(header::IF_NONE_MATCH, &list)]), revised));
    }

    #[test]
    fn a_read_matches_any_tag_of_the_list() {
        let version = VERSION.parse().ok();
        let matches = |value: &str| is_not_modified(&headers_of(&[(header::IF_NONE_MATCH, value)]), version);
        for value in ["*", &format!("\"{VERSION}\""), &format!("W/\"{VERSION}\""), &format!("\"a\" ,\t\"{VERSION}\"")] {
            assert!(matches(value), "{value}");
        }
        for value in ["\"a\"", VERSION, "", "\"0193a5c8e00000010000002b\""] {
            assert!(!matches(value), "{value}");
        }
        assert!(!is_not_modified(&HeaderMap::new(), version));
        let unknown = headers_of(&[(header::IF_NONE_MATCH, "\"a\"")]);
        assert!(!is_not_modified(&unknown, None));
    }

    #[test]
    fn max_age_is_a_ttl() {
        let ttl_of =
            |value: &str| ttl(&headers_of(&[(header::CACHE_CONTROL, value)])).map_err(|problem| problem.kind());
        let seconds = |seconds| Ok(Some(Duration::from_secs(seconds)));
        assert_eq!(ttl(&HeaderMap::new()).unwrap(), None);
        assert_eq!(ttl_of("no-store, private"), Ok(None));
        assert_eq!(ttl_of("max-age=60"), seconds(60));
        assert_eq!(ttl_of("private,\tMAX-AGE = \"5\" , x=max-age"), seconds(5));
        assert_eq!(ttl_of(r#"x="a, max-age=1, b", max-age=5"#), seconds(5));
        assert_eq!(ttl_of("max-age=99999999999999999999999"), seconds(u64::MAX));
        for bad in ["max-age", "max-age=", "max-age=-1", "max-age=1s", "max-age=1.5", "max-age=1, max-age=1"] {
            assert_eq!(ttl_of(bad), Err(ErrorKind::Invalid.into()), "{bad}");
        }
    }

    #[test]
    fn zero_ttl_is_ignored_from_browsers_and_rejected_otherwise() {
        let ttl_of =
            |lines: &[(HeaderName, &str)]| client_ttl(&headers_of(lines), false).map_err(|problem| problem.kind());
        let (origin, zero) = ((header::ORIGIN, "null"), (header::CACHE_CONTROL, "max-age=0"));
        assert_eq!(ttl_of(&[origin.clone(), zero.clone()]), Ok(None));
        let with_more = (header::CACHE_CONTROL, "private, max-age=0");
        for lines in [vec![zero.clone()], vec![origin.clone(), with_more], vec![origin, zero, (headers::TTL_MS, "0")]] {
            assert_eq!(ttl_of(&lines), Err(ErrorKind::Invalid.into()), "{lines:?}");
        }
    }

    #[test]
    fn ttl_header_overrides_max_age() {
        let both = headers_of(&[(headers::TTL_MS, "250"), (header::CACHE_CONTROL, "max-age=60")]);
        assert_eq!(ttl(&both).unwrap(), Some(Duration::from_millis(250)));
        assert!(ttl(&headers_of(&[(headers::TTL_MS, "soon")])).is_err());
    }
}
