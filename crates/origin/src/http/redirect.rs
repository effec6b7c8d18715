//! Decides whether a redirect is followed, and where it leads.

use http::{
    HeaderMap, StatusCode, Uri,
    header::LOCATION,
    uri::{Authority, Scheme},
};

use super::reserved::{encode, split_query};
use crate::ConfigError;

/// The highest `follow_redirects`. Browsers give up there too.
const REDIRECTS_MAX: usize = 20;

/// Which redirects a load follows.
pub(super) struct RedirectRules {
    pub(super) count_max: usize,
    /// The other hosts that may be asked. One without a port may be asked on any.
    pub(super) hosts: Vec<Authority>,
    /// The configured `Host` header, by which the origin knows itself.
    pub(super) virtual_host: Option<Authority>,
}

impl RedirectRules {
    pub(super) fn new(count_max: usize, hosts: &[String]) -> Result<Self, ConfigError> {
        if count_max > REDIRECTS_MAX {
            return Err(ConfigError::new("follow_redirects", format!("must be at most {REDIRECTS_MAX}")));
        }
        if count_max == 0 && !hosts.is_empty() {
            return Err(ConfigError::new("redirect_hosts", "has no effect: set follow_redirects too"));
        }
        let hosts: Option<_> = hosts.iter().map(|host| host.parse().ok().filter(is_plain)).collect();
        let invalid = || ConfigError::new("redirect_hosts", "must list hosts such as cdn.example.com or 10.0.0.7:8080");
        Ok(Self { count_max, hosts: hosts.ok_or_else(invalid)?, virtual_host: None })
    }

    /// Returns the target of a redirect from `current`, the last of `count` since `first`, or why it is not followed.
    pub(super) fn target(&self, first: &Uri, current: &Uri, count: usize, response: &HeaderMap) -> Result<Uri, String> {
        if self.count_max == 0 {
            return Err(
                "redirects are not followed: set follow_redirects, or set url to the redirect target".to_owned()
            );
        }
        if count > self.count_max {
            return Err(format!("that makes {count} redirects: raise follow_redirects, unless they form a loop"));
        }
        let target = response.get(LOCATION).and_then(|location| resolve(current, location.as_bytes()));
        let target = target.ok_or("its Location is missing or is not a plain HTTP URL: see its log")?;
        if is_https(current) && !is_https(&target) {
            return Err("a redirect from https to http is not followed: correct its Location".to_owned());
        }
        let (host, port) = address(&target);
        let is_listed = |listed: &Authority| {
            listed.host().eq_ignore_ascii_case(&host) && listed.port_u16().is_none_or(|listed| listed == port)
        };
        if let Some(own) = self.resolve_virtual_host(first, &target) {
            return Ok(own);
        }
        if !is_same_host(first, &target) && !self.hosts.iter().any(is_listed) {
            return Err(format!("it leads to another host: add {host:.255}:{port} to redirect_hosts"));
        }
        Ok(target)
    }

    /// If `target` names the origin by its `Host` header, returns the same URL at the origin's own address. A server
    /// puts either that header's port in a redirect, or the one that it listens on.
    fn resolve_virtual_host(&self, first: &Uri, target: &Uri) -> Option<Uri> {
        let (name, (host, port)) = (self.virtual_host.as_ref()?, address(target));
        let is_its_port = port == name.port_u16().unwrap_or(default_port(target)) || port == address(first).1;
        if !name.host().eq_ignore_ascii_case(&host) || !is_its_port || target.scheme() != first.scheme() {
            return None;
        }
        let mut parts = target.clone().into_parts();
        parts.authority = first.authority().cloned();
        Uri::from_parts(parts).ok()
    }
}

pub(super) fn is_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}

/// Returns whether `target` may see the credentials for `first`: it is the same server, or its usual HTTPS port.
pub(super) fn is_same_host(first: &Uri, target: &Uri) -> bool {
    let ((first_host, first_port), (host, port)) = (address(first), address(target));
    first_host == host && (first_port == port || (first_port, port) == (80, 443) && is_https(target))
}

fn is_https(url: &Uri) -> bool {
    url.scheme() == Some(&Scheme::HTTPS)
}

fn default_port(url: &Uri) -> u16 {
    if is_https(url) { 443 } else { 80 }
}

fn address(url: &Uri) -> (String, u16) {
    (url.host().unwrap_or_default().to_ascii_lowercase(), url.port_u16().unwrap_or(default_port(url)))
}

/// Returns whether `authority` is one host with an optional valid port.
fn is_plain(authority: &Authority) -> bool {
    !authority.as_str().contains(['@', '*']) && (authority.host() == authority.as_str() || authority.port().is_some())
}

/// Resolves a reference (RFC 3986, section 5.2). The crate `url` would add Unicode's tables to the build for this.
fn resolve(base: &Uri, location: &[u8]) -> Option<Uri> {
    let reference = encode(location.split(|byte| *byte == b'#').next()?);
    let (scheme, authority, (path, query)) = (base.scheme()?, base.authority()?, split_query(&reference));
    let url = if path.split('/').next()?.contains(':') {
        reference
    } else if path.starts_with("//") {
        format!("{scheme}:{reference}")
    } else {
        let query = query.map(|query| format!("?{query}")).unwrap_or_default();
        format!("{scheme}://{authority}{}{query}", merge_paths(base.path(), path))
    };
    url.parse()
        .ok()
        .filter(|url: &Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.authority().is_some_and(is_plain))
}

fn merge_paths(base: &str, path: &str) -> String {
    if path.is_empty() {
        return base.to_owned();
    }
    let (base, path) = path.strip_prefix('/').map_or((base, path), |path| ("/", path));
    let mut segments: Vec<&str> = base.split('/').skip(1).collect();
    segments.pop();
    for segment in path.split('/') {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    if matches!(path.rsplit('/').next(), Some("." | "..")) {
        segments.push("");
    }
    format!("/{}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn follow(location: &str) -> Result<Uri, String> {
        let (rules, first) =
            (RedirectRules::new(1, &["cdn:8443".to_owned()]).unwrap(), Uri::from_static("https://shop/jars/7?old"));
        rules.target(&first, &first, 1, &HeaderMap::from_iter([(LOCATION, location.parse().unwrap())]))
    }

    #[test]
    fn location_is_resolved_against_the_request() {
        for (location, expected) in [
            ("8#top", "https://shop/jars/8"),
            ("?new", "https://shop/jars/7?new"),
            ("../../lids/.", "https://shop/lids/"),
            ("/a b?at=1:2", "https://shop/a%20b?at=1:2"),
            ("//cdn:8443/x", "https://cdn:8443/x"),
            ("https://SHOP:443/x", "https://SHOP:443/x"),
        ] {
            assert_eq!(follow(location).unwrap(), expected);
        }
    }

    #[test]
    fn unlisted_hosts_and_downgrades_are_not_followed() {
        for location in [
            "//other/x",
            "//cdn/x",
            "//shop:444/x",
            "//shop:99999/",
            "http://shop:443/x",
            "//shop@other/",
            "ftp://shop/",
        ] {
            assert!(follow(location).is_err(), "{location}");
        }
    }
}
