//! Matches paths, which servers read in different ways.
//!
//! To Tomcat, `/account;x.css` is the account page, and to nginx it is a stylesheet. The cache does not know which
//! server it has, so it compares its patterns with every reading.

use std::iter;

use larder_net::pattern::StarPattern;
use percent_encoding::percent_decode;

use super::patterns::MatchWidth;

type ReadingStep = fn(&[u8]) -> Vec<u8>;

/// What a server may do to a path before it picks a handler, in order. It may leave out any of these steps.
const READING_STEPS: [ReadingStep; 7] =
    [without_parameters, up_to_delimiter, resolved, decoded, without_parameters, up_to_delimiter, resolved];

/// The most readings that are compared. A path with more was made to confuse, and is given no benefit of the doubt.
const READINGS_MAX: usize = 16;

/// All that a request's path may mean.
pub(super) enum PathReadings<'a> {
    One(&'a [u8]),
    Several(Vec<Vec<u8>>),
    TooMany,
}

impl<'a> PathReadings<'a> {
    pub(super) fn of(path: &'a str) -> Self {
        let path = path.as_bytes();
        if !path.windows(2).any(|pair| matches!(pair, [_, b'%' | b';' | b'\\'] | b"//" | b"/.")) {
            return Self::One(path);
        }
        let mut readings = vec![with_plain_letters(path)];
        for step in READING_STEPS {
            for index in 0..readings.len() {
                let reading = step(&readings[index]);
                if !readings.contains(&reading) {
                    readings.push(reading);
                }
            }
            if readings.len() > READINGS_MAX {
                return Self::TooMany;
            }
        }
        Self::Several(readings)
    }
}

#[derive(Clone, Debug)]
pub(super) struct PathPatterns {
    patterns: Vec<StarPattern>,
    outline: PathOutline,
    width: MatchWidth,
}

impl PathPatterns {
    /// Returns `None` for an empty list.
    pub(super) fn new(texts: &[String], width: MatchWidth) -> Option<Self> {
        let mut patterns = Vec::new();
        for text in texts {
            let text = width.apply(text);
            let without_slash = without_final_slash(&text).filter(|_| width == MatchWidth::Wide);
            for spelling in iter::once(&*text).chain(without_slash) {
                let pattern = StarPattern::new(spelling);
                patterns.push(pattern.map_pieces(with_plain_letters));
                patterns.push(pattern.map_pieces(decoded));
            }
        }
        patterns.dedup();
        let outline = PathOutline::of(&patterns);
        (!patterns.is_empty()).then_some(Self { patterns, outline, width })
    }

    #[inline]
    pub(super) fn matches(&self, path: &PathReadings<'_>) -> bool {
        !matches!(path, PathReadings::One(path) if self.outline.rules_out(path)) && self.matches_readings(path)
    }

    fn matches_readings(&self, path: &PathReadings<'_>) -> bool {
        match (path, self.width) {
            (PathReadings::One(path), _) => self.matches_reading(path),
            (PathReadings::Several(all), MatchWidth::Wide) => all.iter().any(|path| self.matches_reading(path)),
            (PathReadings::Several(all), MatchWidth::Narrow) => all.iter().all(|path| self.matches_reading(path)),
            (PathReadings::TooMany, width) => width == MatchWidth::Wide,
        }
    }

    fn matches_reading(&self, path: &[u8]) -> bool {
        if self.width == MatchWidth::Narrow {
            return self.patterns.iter().any(|pattern| pattern.matches(path));
        }
        // Express and ASP.NET ignore the case of a path, and a slash at its end.
        let is_listed = |path| self.patterns.iter().any(|pattern| pattern.matches_in_any_case(path));
        is_listed(path) || path.strip_suffix(b"/").is_some_and(is_listed)
    }
}

/// Every request meets every rule, and most rules can be ruled out by the path's first or last letter. Each field is a
/// set of such letters, and a path that matches is in at least one of them.
#[derive(Clone, Default, Debug)]
struct PathOutline {
    after_first_slash: u32,
    before_final_slash: u32,
}

impl PathOutline {
    fn of(patterns: &[StarPattern]) -> Self {
        let mut outline = Self::default();
        for pattern in patterns {
            match pattern.ends() {
                ([_, first, ..], _) => outline.after_first_slash |= letter_bit(*first),
                (_, [.., last]) if *last != b'/' => outline.before_final_slash |= letter_bit(*last),
                _ => outline.after_first_slash = u32::MAX,
            }
        }
        outline
    }

    #[inline]
    fn rules_out(&self, path: &[u8]) -> bool {
        let [_, first, .., last] = *path.strip_suffix(b"/").unwrap_or(path) else { return false };
        self.after_first_slash & letter_bit(first) == 0 && self.before_final_slash & letter_bit(last) == 0
    }
}

/// Both cases of a letter have the same bit, which they share with a few other bytes.
fn letter_bit(byte: u8) -> u32 {
    1 << (byte % 32)
}

/// Returns the pattern for a directory's own page, unless the slash is all that narrows the pattern.
fn without_final_slash(pattern: &str) -> Option<&str> {
    match pattern.strip_suffix("/*") {
        Some(directory) => (!directory.ends_with('*')).then_some(directory),
        None => pattern.strip_suffix('/').filter(|rest| !matches!(*rest, "*" | "/*")),
    }
}

/// Decodes spaces and the bytes beyond ASCII. A URL must escape those, so their escapes are no other spelling.
fn with_plain_letters(mut path: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(path.len());
    while let Some(&first) = path.first() {
        let (byte, len) = match percent_decode(path).next() {
            Some(byte @ (b' ' | 0x80..)) if first == b'%' => (byte, "%20".len()),
            _ => (first, 1),
        };
        plain.push(byte);
        path = &path[len..];
    }
    plain
}

fn decoded(path: &[u8]) -> Vec<u8> {
    percent_decode(path).collect()
}

/// Java servers remove what follows a semicolon in each segment.
fn without_parameters(path: &[u8]) -> Vec<u8> {
    let names = path.split(|byte| *byte == b'/').filter_map(|segment| segment.split(|byte| *byte == b';').next());
    Vec::from_iter(names).join(&b'/')
}

fn up_to_delimiter(path: &[u8]) -> Vec<u8> {
    path.iter().copied().take_while(|byte| !b";?#".contains(byte) && !byte.is_ascii_control()).collect()
}

/// Removes repeated slashes and dot segments. On Windows, a backslash is a slash.
fn resolved(path: &[u8]) -> Vec<u8> {
    let path = Vec::from_iter(path.iter().map(|&byte| if byte == b'\\' { b'/' } else { byte }));
    let mut segments = Vec::new();
    for segment in path.split_inclusive(|byte| *byte == b'/') {
        match segment {
            b"/" | b"./" | b"." => {}
            b"../" | b".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    [b"/", &*segments.concat()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_selects(width: MatchWidth, patterns: &str, matching: &str, others: &str) {
        let patterns = PathPatterns::new(&Vec::from_iter(patterns.split(' ').map(String::from)), width).unwrap();
        for (paths, expected) in [(matching, true), (others, false)] {
            for path in paths.split_whitespace() {
                assert_eq!(patterns.matches(&PathReadings::of(path)), expected, "{path}");
            }
        }
    }

    #[test]
    fn path_is_bypassed_however_it_is_spelled() {
        assert_selects(
            MatchWidth::Wide,
            "/admin/* /a*a /*/b/*.php /cart /me/ /caf%C3%A9 /thé /account/.* /.* /files/*.* /users/*/ /.*/*",
            r"/admin/ //admin/x /%61dmin/ /x/../admin/. /aa /x/b/b/c.php /cart;jsessionid=1 /admin;x/y /x/..;/cart
              /users/bob /admin /CART /cart/ /me /caf%c3%a9 /th%C3%A9 /account/orders /admin\x /cart%3Bx /.env",
            "/ /admins /files/a /x/admin/ /a /b/c.php /carts /x;/y",
        );
    }

    #[test]
    fn path_is_cached_only_if_all_its_readings_match() {
        assert_selects(
            MatchWidth::Narrow,
            "/static/* *.css /thé/*",
            "/static/a /a.css /static/a%20b%2Cc /static/a;v=1 /static//a /th%c3%a9/a",
            r"/account;x.css /account%3Bx.css /account%3F.css /account%00.css /account;/x.css /static/../account
              /static/..%2Faccount /static/..;/account /static/..\account /account/../static/a /%73tatic/a /STATIC/a",
        );
    }

    #[test]
    fn outline_rules_out_no_path_that_matches() {
        let texts = |parts: [&str; 5]| {
            let text = |number: usize| (0..4).map(|place| parts[number / 5_usize.pow(place) % 5]).collect::<String>();
            (0..5_usize.pow(4)).map(text).collect::<std::collections::BTreeSet<_>>()
        };
        let paths = texts(["", "/", "a", "A", "b"]);
        for text in texts(["", "/", "a", "b", "*"]) {
            for width in [MatchWidth::Wide, MatchWidth::Narrow] {
                let patterns = PathPatterns::new(std::slice::from_ref(&text), width).unwrap();
                for path in paths.iter().filter(|path| patterns.matches_reading(path.as_bytes())) {
                    assert!(!patterns.outline.rules_out(path.as_bytes()), "{patterns:?} {path}");
                }
            }
        }
    }
}
