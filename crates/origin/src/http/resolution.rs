//! Predicts what web servers make of a path, so that a key names only an item below the origin's URL.
//!
//! Encoding a key does not confine it. nginx decodes a path before it resolves dots and merges slashes, and each proxy
//! on the way may decode it again. Windows takes `\` for `/` and drops a name's trailing dots and spaces, and servlet
//! containers cut a segment at `;`. These functions assume all of that at once.

use percent_encoding::percent_decode;

/// How many layers of escapes a path may have. Each proxy on the way may remove one.
pub(super) const DECODINGS_MAX: usize = 8;

/// The bytes at which a server may end a path that it has decoded.
const PATH_ENDS: &[u8] = b"?#\0";

/// Returns whether some server would find a `..` segment in `path`.
pub(crate) fn may_have_parent_segment(path: &[u8]) -> bool {
    decode_fully(path).is_none_or(|path| names(&path).any(|name| before_any(name, PATH_ENDS).trim_ascii() == b".."))
}

/// Returns whether some server would take the absolute `path` for a host and a path.
pub(super) fn may_have_host(path: &[u8]) -> bool {
    decode_fully(path).is_none_or(|path| matches!(path[..], [_, b'/' | b'\\', ..]))
}

/// Returns whether some server would find no name in `key`, and so resolve it to the collection of all items.
pub(super) fn may_be_nameless(key: &[u8]) -> bool {
    let is_blank = |name: &[u8]| name.iter().all(|byte| *byte == b'.' || byte.is_ascii_whitespace());
    decode_fully(key).is_none_or(|key| names(before_any(&key, PATH_ENDS)).all(is_blank))
}

/// Returns whether some server would resolve `key` to a collection: that of all items, or one below it, as for `a/`.
pub(crate) fn may_name_collection(key: &[u8]) -> bool {
    let ends_without_name = |key: Vec<u8>| matches!(names(&key).next_back(), Some(b"" | b"."));
    may_be_nameless(key) || decode_fully(key).is_none_or(ends_without_name)
}

/// Returns the segments of a decoded path, without their parameters.
fn names(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| b"/\\".contains(byte)).map(|segment| before_any(segment, b";").trim_ascii())
}

fn before_any<'a>(text: &'a [u8], ends: &[u8]) -> &'a [u8] {
    text.split(|byte| ends.contains(byte)).next().unwrap_or_default()
}

/// Removes all layers of escapes, and the tabs and line breaks that URL parsers drop. Returns `None` if there are too
/// many layers.
fn decode_fully(path: &[u8]) -> Option<Vec<u8>> {
    let decode = |path: &[u8]| percent_decode(path).collect::<Vec<u8>>();
    let mut path = (0..DECODINGS_MAX).fold(path.to_vec(), |path, _| decode(&path));
    path.retain(|byte| !b"\t\r\n".contains(byte));
    (decode(&path) == path).then_some(path)
}
