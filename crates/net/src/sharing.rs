//! Decides whether a response may reach other clients than the one that asked for it. The HTTP origin and the response
//! cache both decide here, and each adds only its own settings. Section numbers refer to RFC 9111.

use http::{HeaderMap, HeaderName, header};

use crate::headers::{CacheControl, list};

/// Why a response must not be shared, whatever its lifetime.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Prohibition {
    /// Its directives say `private`.
    Private,
    /// Its directives say `no-store`, or are malformed.
    NoStore,
    /// It sets a cookie. The RFC allows storing it, but the response belongs to one client's session.
    SetCookie,
}

/// Checks a response whose `directives` apply to this cache. `is_ignored` gets the name of each cookie that it sets.
///
/// # Errors
///
/// Returns the first reason why the response must not be shared.
pub fn check_prohibitions(
    directives: &CacheControl,
    response: &HeaderMap,
    is_ignored: impl Fn(&[u8]) -> bool,
) -> Result<(), Prohibition> {
    if directives.private {
        return Err(Prohibition::Private);
    }
    if directives.no_store {
        return Err(Prohibition::NoStore);
    }
    if !set_cookie_names(response).all(is_ignored) {
        return Err(Prohibition::SetCookie);
    }
    Ok(())
}

/// Parses a header with the syntax of `Cache-Control`. A typo may hide directives, so it counts as `no-store`.
#[must_use]
pub fn cache_control(headers: &HeaderMap, name: &HeaderName) -> CacheControl {
    let mut directives = CacheControl::parse_header(headers, name);
    if directives.is_malformed {
        directives.no_store = true;
    }
    directives
}

/// Returns the directives that a response has for caches like Larder, in place of its `Cache-Control` (RFC 9213). Those
/// of the header with precedence come first.
pub fn targeted_directives(response: &HeaderMap) -> impl Iterator<Item = CacheControl> {
    let read = |name| {
        let found = cache_control(response, &HeaderName::from_static(name));
        let states_lifetime = found.max_age.is_some() || found.s_maxage.is_some();
        let forbids_reuse = found.no_store || found.no_cache || found.private;
        (states_lifetime || forbids_reuse).then_some(found)
    };
    // The RFC would let these headers override `private`. But they are often set for a whole site, while `private`
    // marks one personal page.
    ["cdn-cache-control", "surrogate-control"]
        .into_iter()
        .filter_map(read)
        .filter(|_| !CacheControl::parse(response).private)
}

/// Returns the request headers that a response depends on, or `None` if no other request can match (section 4.1).
#[must_use]
pub fn vary(response: &HeaderMap) -> Option<Vec<HeaderName>> {
    list(response, &header::VARY).map(|name| HeaderName::from_bytes(name).ok().filter(|name| name != "*")).collect()
}

/// Returns the name of each cookie that a response sets. Without a `=`, a cookie has a value and an empty name.
pub fn set_cookie_names(response: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    response.get_all(header::SET_COOKIE).into_iter().map(|line| {
        let pair = line.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default();
        let name_len = pair.iter().position(|byte| *byte == b'=').unwrap_or(0);
        pair[..name_len].trim_ascii()
    })
}
