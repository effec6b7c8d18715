//! Evaluates `Range` and `If-Range` (RFC 9110, sections 14.2 and 13.1.5).

use std::ops::Range;

use http::{HeaderMap, HeaderValue, header};

/// Returns the part of a value of `len` bytes that a GET asks for, which is empty if it lies outside the value.
///
/// Returns `None` if the whole value is due: the client has another version, or does not ask for one valid range of
/// bytes. `is_current` judges the value of `If-Range`.
pub(crate) fn requested(
    request: &HeaderMap,
    len: usize,
    is_current: impl FnOnce(&HeaderValue) -> bool,
) -> Option<Range<usize>> {
    let mut lines = request.get_all(header::RANGE).iter();
    let (unit, range) = lines.next()?.to_str().ok()?.split_once('=')?;
    let is_current = request.get(header::IF_RANGE).is_none_or(is_current);
    if !is_current || !unit.eq_ignore_ascii_case("bytes") || lines.next().is_some() {
        return None;
    }
    match range.trim().split_once('-')? {
        ("", _) if len == 0 => None,
        ("", count) => Some(len.saturating_sub(position(count)?)..len),
        (first, "") => Some(position(first)?.min(len)..len),
        (first, last) => {
            let (first, last) = (position(first)?, position(last)?);
            (first <= last).then(|| first.min(len)..last.saturating_add(1).min(len))
        }
    }
}

fn position(digits: &str) -> Option<usize> {
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(range: &str, if_range: Option<&str>) -> Option<Range<usize>> {
        let mut request = HeaderMap::from_iter([(header::RANGE, range.parse().unwrap())]);
        request.extend(if_range.map(|tag| (header::IF_RANGE, tag.parse().unwrap())));
        requested(&request, 10, |tag| tag == "current")
    }

    #[test]
    fn one_range_of_bytes_is_cut_to_the_value() {
        for (range, expected) in [
            ("2-4", 2..5),
            ("7-", 7..10),
            ("-3", 7..10),
            ("-30", 0..10),
            ("0-99999999999999999999", 0..10),
            ("10-", 10..10),
            ("-0", 10..10),
        ] {
            assert_eq!(part(&format!("bytes={range}"), None), Some(expected), "{range}");
        }
        for ignored in ["bytes=4-2", "bytes=0-1,3-4", "bytes=-", "bytes=+1-2", "items=0-1"] {
            assert_eq!(part(ignored, None), None, "{ignored}");
        }
    }

    #[test]
    fn if_range_needs_the_current_validator() {
        assert_eq!([part("bytes=7-", Some("current")), part("bytes=7-", Some("other"))], [Some(7..10), None]);
    }
}
