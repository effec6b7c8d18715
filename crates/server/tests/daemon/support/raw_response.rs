//! [`RawResponse`]: a minimal parser for HTTP responses.

/// An HTTP response parsed from raw bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RawResponse {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl RawResponse {
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("text")
    }

    /// Returns a header's value, or `""` if it is missing.
    pub(crate) fn header(&self, name: &str) -> &str {
        let mut lines = self.head.lines().skip(1).filter_map(|line| line.split_once(": "));
        lines.find_map(|(it, value)| it.eq_ignore_ascii_case(name).then_some(value)).unwrap_or_default()
    }

    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).expect("JSON")
    }

    /// Returns the problem `type`, or `""` if this is not a problem response.
    pub(crate) fn problem(&self) -> String {
        if self.header("content-type") != "application/problem+json" {
            return String::new();
        }
        let json = self.json();
        assert_eq!(json["status"], self.status);
        assert!(json["title"].as_str().is_some_and(|title| title.ends_with('.')), "{json}");
        assert!(json["detail"].as_str().is_some_and(|detail| !detail.is_empty()), "{json}");
        json["type"].as_str().expect("a type").to_owned()
    }

    /// Returns whether the response has `Connection: close`.
    pub(crate) fn closes_connection(&self) -> bool {
        self.head.to_ascii_lowercase().contains("connection: close")
    }

    /// Removes one response from the front of `bytes`. Returns `None` if it is incomplete.
    pub(crate) fn parse(bytes: &mut Vec<u8>) -> Option<Self> {
        Self::parse_for_method("GET", bytes)
    }

    pub(crate) fn body_length(method: &str, head: &[u8]) -> usize {
        let head = String::from_utf8_lossy(head).to_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
        // Responses to HEAD and 304 responses have no body, regardless of `Content-Length`.
        let is_bare = method == "HEAD" || head.starts_with("http/1.1 304");
        length.filter(|_| !is_bare).unwrap_or(0)
    }

    /// Like `parse`, for the response to a request with the given method.
    pub(crate) fn parse_for_method(method: &str, bytes: &mut Vec<u8>) -> Option<Self> {
        let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")? + 4;
        let head = String::from_utf8(bytes[..end].to_vec()).expect("the head is text");
        let status = head.strip_prefix("HTTP/1.").expect("an HTTP/1 status line")[2..5].parse().expect("a status");
        let length = Self::body_length(method, head.as_bytes());
        let body = bytes.get(end..end + length)?.to_vec();
        bytes.drain(..end + length);
        Some(Self { status, head, body })
    }
}
