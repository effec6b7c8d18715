//! Rejects requests with ambiguous framing before hyper parses them.
//!
//! If two programs parse the same bytes as different requests, an attacker can smuggle one past them (RFC 9112, section
//! 11.2). hyper is lenient where the RFC allows it and does not expose the raw headers afterwards. This module
//! therefore inspects them first and rejects:
//!
//! - both `Content-Length` and `Transfer-Encoding`, or either of them twice,
//! - lines that end without a carriage return,
//! - a fragment in the target,
//! - a missing or repeated `Host`.
//!
//! All other validation is left to hyper, which remains the authoritative parser.

use memchr::memchr;

/// How a request's body is delimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Framing {
    /// A body of this many bytes.
    Length(u64),
    /// A body with chunked transfer encoding.
    Chunked,
}

/// The result of scanning the start of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HeaderScan {
    /// The headers are incomplete. The next scan can skip the first `scanned` bytes.
    Partial { scanned: usize },
    /// The headers are complete and unambiguous, and end after `len` bytes.
    Complete { len: usize, framing: Framing },
    /// The request must be rejected for the given reason.
    Rejected(&'static str),
}

/// The maximum number of digits in `Content-Length`. Any 19-digit number fits in a `u64`.
const LENGTH_DIGITS_MAX: usize = 19;

/// Scans `bytes` for a complete header section, resuming at offset `scanned`.
pub(super) fn scan_headers(bytes: &[u8], scanned: usize) -> HeaderScan {
    scan_lines(bytes, scanned).unwrap_or_else(HeaderScan::Rejected)
}

fn scan_lines(bytes: &[u8], scanned: usize) -> Result<HeaderScan, &'static str> {
    let (mut head, mut start) = (HeadSummary::default(), scanned);
    while let Some(len) = memchr(b'\n', &bytes[start..]) {
        let [line @ .., b'\r'] = &bytes[start..start + len] else {
            return Err("a line ends without a carriage return");
        };
        match line {
            // The head came in pieces, and the summary lacks the earlier ones.
            [] if scanned > 0 => return scan_lines(bytes, 0),
            [] => return Ok(HeaderScan::Complete { len: start + len + 1, framing: head.framing()? }),
            _ if start > 0 => head.add_header(line)?,
            _ if memchr(b'#', line).is_some() => return Err("the target has a fragment"),
            _ => head.is_http_1_1 = line.ends_with(b" HTTP/1.1"),
        }
        start += len + 1;
    }
    // A TLS handshake record. Its sender would otherwise wait for the timeout before it tries plain HTTP.
    if bytes.starts_with(b"\x16\x03") {
        Err("this port has no TLS")
    } else {
        Ok(HeaderScan::Partial { scanned: start })
    }
}

/// What a request's head says about its framing.
#[derive(Default)]
struct HeadSummary {
    is_http_1_1: bool,
    hosts: usize,
    length: Option<u64>,
    is_chunked: bool,
}

impl HeadSummary {
    fn add_header(&mut self, line: &[u8]) -> Result<(), &'static str> {
        if value_of(line, b"host").is_some() {
            self.hosts += 1;
        } else if let Some(value) = value_of(line, b"content-length") {
            let length = parse_length(value).ok_or("the Content-Length is not a number")?;
            if self.length.replace(length).is_some() {
                return Err("the Content-Length appears twice");
            }
        } else if let Some(value) = value_of(line, b"transfer-encoding") {
            if self.is_chunked || !value.eq_ignore_ascii_case(b"chunked") {
                return Err("the Transfer-Encoding is not just chunked");
            }
            self.is_chunked = true;
        }
        Ok(())
    }

    fn framing(&self) -> Result<Framing, &'static str> {
        match (self.length, self.is_chunked) {
            _ if self.hosts > 1 || (self.is_http_1_1 && self.hosts == 0) => Err("there is not exactly one Host"),
            (Some(_), true) => Err("there are both Content-Length and Transfer-Encoding"),
            (None, true) if !self.is_http_1_1 => Err("there is a Transfer-Encoding before HTTP/1.1"),
            (None, true) => Ok(Framing::Chunked),
            (length, false) => Ok(Framing::Length(length.unwrap_or(0))),
        }
    }
}

/// Returns the value in `line` if it is the header `name`.
#[inline]
fn value_of<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let is_named = line.get(name.len()) == Some(&b':') && line[..name.len()].eq_ignore_ascii_case(name);
    is_named.then(|| line[name.len() + 1..].trim_ascii())
}

/// Parses a length that consists only of digits, with no sign, commas or spaces.
fn parse_length(value: &[u8]) -> Option<u64> {
    if !(1..=LENGTH_DIGITS_MAX).contains(&value.len()) {
        return None;
    }
    value.iter().try_fold(0, |sum: u64, byte| byte.is_ascii_digit().then(|| sum * 10 + u64::from(byte - b'0')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framing_of(headers: &str) -> Result<Framing, &'static str> {
        let head = format!("PUT /k HTTP/1.1\r\nHost: h\r\n{headers}\r\n");
        match scan_headers(head.as_bytes(), 0) {
            HeaderScan::Complete { len, framing } => {
                assert_eq!(len, head.len());
                Ok(framing)
            }
            HeaderScan::Rejected(reason) => Err(reason),
            HeaderScan::Partial { .. } => panic!("{head:?} should be complete"),
        }
    }

    #[test]
    fn framing_is_detected_from_the_headers() {
        assert_eq!(framing_of(""), Ok(Framing::Length(0)));
        assert_eq!(framing_of("content-LENGTH:\t 42 \r\n"), Ok(Framing::Length(42)));
        assert_eq!(framing_of("Transfer-Encoding: Chunked\r\n"), Ok(Framing::Chunked));
        assert_eq!(framing_of("X-Content-Length: 7\r\nX: Content-Length: 8\r\n"), Ok(Framing::Length(0)));
    }

    #[test]
    fn ambiguous_framing_is_refused() {
        for headers in [
            "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
            "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
            "Content-Length: 5\r\nContent-Length: 5\r\n",
            "Content-Length: 5\r\nContent-Length: 6\r\n",
            "Content-Length: 5, 5\r\n",
            "Content-Length: +5\r\n",
            "Content-Length: -5\r\n",
            "Content-Length: 0x5\r\n",
            "Content-Length: 5 5\r\n",
            "Content-Length:\r\n",
            "Content-Length: 99999999999999999999\r\n",
            "Transfer-Encoding: gzip, chunked\r\n",
            "Transfer-Encoding: chunked, chunked\r\n",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
            "Transfer-Encoding: identity\r\n",
            "Transfer-Encoding:\r\n",
            "Host: other\r\n",
        ] {
            assert!(framing_of(headers).is_err(), "{headers:?}");
        }
    }

    #[test]
    fn ambiguous_line_endings_targets_and_hosts_are_rejected() {
        for head in [
            "GET /k HTTP/1.1\nHost: h\r\n\r\n",
            "GET /k HTTP/1.1\r\nHost: h\n\r\n",
            "GET /k HTTP/1.1\r\nHost: h\r\n\n",
            "\nGET /k HTTP/1.1\r\nHost: h\r\n\r\n",
            "GET /k#f HTTP/1.1\r\nHost: h\r\n\r\n",
            "GET /k HTTP/1.1\r\n\r\n",
            "GET /k HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n",
            "GET /k HTTP/1.0\r\nHost: h\r\nHost: h\r\n\r\n",
        ] {
            assert!(matches!(scan_headers(head.as_bytes(), 0), HeaderScan::Rejected(_)), "{head:?}");
        }
        assert!(matches!(scan_headers(b"GET /k HTTP/1.0\r\n\r\n", 0), HeaderScan::Complete { .. }));
    }

    #[test]
    fn incremental_scan_matches_a_single_scan() {
        let bytes = b"PUT /k HTTP/1.1\r\nHost: h\r\nContent-Length: 3\r\n\r\nabc";
        let mut scanned = 0;
        for end in 0..bytes.len() - 3 {
            match scan_headers(&bytes[..end], scanned) {
                HeaderScan::Partial { scanned: now } => scanned = now,
                verdict => panic!("{verdict:?} after {end} bytes"),
            }
        }
        let verdict = HeaderScan::Complete { len: bytes.len() - 3, framing: Framing::Length(3) };
        assert_eq!(scan_headers(bytes, scanned), verdict);
        assert_eq!(scan_headers(bytes, 0), verdict);
    }
}
