//! The implicit tags of a cached page, by which it is purged.
//!
//! The keys of pages are hashes, so they can't be searched by prefix. Instead, a page has one tag for its URL and one
//! for each directory above it. These names start with a zero byte, which no tag in a header can contain.

use larder_core::{Error, ErrorKind};
use percent_encoding::percent_decode_str;

/// The most directories of a path that get a tag. A deeper prefix purges its ancestor at this depth.
const DEPTH_MAX: usize = 32;

/// Returns the host of a URL that a person has written, and its path and query. The host may be empty.
pub(crate) fn split_url(url: &str) -> (&str, String) {
    let url = url.trim().split('#').next().unwrap_or_default();
    let is_scheme = |scheme: &str| ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
    let url = url.split_once("://").filter(|(scheme, _)| is_scheme(scheme)).map_or(url, |(_, rest)| rest);
    let (host, path) = url.split_at(url.find(['/', '?']).unwrap_or(url.len()));
    (host, format!("{}{path}", if path.starts_with('/') { "" } else { "/" }))
}

/// Returns the tag of all variants of one URL.
pub(crate) fn of_url(host: &[u8], path_and_query: &str) -> Vec<u8> {
    name(b'u', host, &Vec::from_iter(percent_decode_str(path_and_query)))
}

/// Returns the tags of the directories that contain a path, from the root downwards.
pub(crate) fn of_directories(host: &[u8], path_and_query: &str) -> Vec<Vec<u8>> {
    let path = Vec::from_iter(percent_decode_str(path_and_query.split('?').next().unwrap_or_default()));
    let ends = (0..path.len()).filter(|index| path[*index] == b'/');
    ends.take(DEPTH_MAX).map(|end| name(b'd', host, &path[..=end])).collect()
}

/// Returns the tag of all pages whose path starts with `prefix`.
pub(crate) fn of_prefix(host: &[u8], prefix: &str) -> Result<Vec<u8>, Error> {
    let is_directory = prefix.starts_with('/') && prefix.ends_with('/') && !prefix.contains('?');
    of_directories(host, prefix).pop().filter(|_| is_directory).ok_or_else(|| {
        Error::new(ErrorKind::Invalid, "the path of a prefix starts and ends with a slash, and has no query")
    })
}

/// A purge covers both schemes, so their default ports are left out.
fn name(kind: u8, host: &[u8], path: &[u8]) -> Vec<u8> {
    let host = host.strip_suffix(b":80").or_else(|| host.strip_suffix(b":443")).unwrap_or(host);
    [&[0, kind], &*host.to_ascii_lowercase(), path].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_url_share_its_tag() {
        assert_eq!(of_url(b"Shop.example:443", "/caf%C3%a9?a"), of_url(b"shop.example", "/café?a"));
        assert_ne!(of_url(b"shop.example:8080", "/"), of_url(b"shop.example", "/"));
    }

    #[test]
    fn prefix_covers_whole_directories_at_any_depth() {
        let covers = |prefix: &str, path: &str| of_directories(b"h", path).contains(&of_prefix(b"h", prefix).unwrap());
        let deep = "/a".repeat(100) + "/";
        assert!(covers("/", "/") && covers("/a/", "/a/") && covers("/a/", "/a/b/c?d") && covers(&deep, &deep));
        assert!(!covers("/a/", "/a") && !covers("/a/", "/ab/") && !covers("/a/", "/?/a/"));
        assert!(["", "a/", "/a", "/a/?b/"].iter().all(|prefix| of_prefix(b"h", prefix).is_err()));
    }
}
