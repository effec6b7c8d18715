//! [`Problem`]: an HTTP error response (RFC 9457). The statuses of the cache's own errors come from the core.

use std::{borrow::Cow, time::Duration};

use http::{HeaderValue, StatusCode, header};
use larder_core::{Error, ErrorKind, internal::Refusal};
use larder_peer::http::headers::{ERROR, LOCK_HELD, LOCK_LOST};
use serde::{Serialize, Serializer};

use super::{Response, route::unknown_path, text};

/// The default `Retry-After` of a 503: long enough for a full queue to advance or a new view to settle, short enough
/// that clients don't give up.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The methods allowed on a key of a read-only group.
const READ_ONLY_ALLOW: &str = "GET, HEAD, DELETE";

/// The path prefix of the help page for each problem `type`.
pub const PROBLEMS: &str = "/problems/";

/// The media type of a problem.
const PROBLEM_JSON: HeaderValue = HeaderValue::from_static("application/problem+json");

/// The kind of a problem, which determines its `type`, status and title.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProblemKind {
    /// A cache error. Its `type` is [`ErrorKind::slug`].
    Error(ErrorKind),
    /// There is no such key.
    NotFound,
    /// Another client holds the lock.
    LockHeld,
    /// The lock is not held with this token.
    LockLost,
    /// No route matches the path.
    UnknownPath,
    /// The path does not support the method.
    MethodNotAllowed,
    /// The reloaded configuration is invalid.
    BadConfiguration,
    /// The node has no such dead letter.
    UnknownDeadLetter,
    /// A newer write to the key has superseded the dead letter.
    Overtaken,
    /// The request has a `Content-Encoding`, which is not supported.
    ContentEncoding,
}

impl ProblemKind {
    /// The kinds that have no corresponding [`ErrorKind`].
    pub const OF_HTTP: [Self; 9] = [
        Self::NotFound,
        Self::LockHeld,
        Self::LockLost,
        Self::UnknownPath,
        Self::MethodNotAllowed,
        Self::BadConfiguration,
        Self::UnknownDeadLetter,
        Self::Overtaken,
        Self::ContentEncoding,
    ];

    /// The problem's `type`.
    #[must_use]
    pub const fn slug(self) -> &'static str {
        match self {
            Self::Error(kind) => kind.slug(),
            Self::NotFound => "not-found",
            Self::LockHeld => LOCK_HELD,
            Self::LockLost => LOCK_LOST,
            Self::UnknownPath => "unknown-path",
            Self::MethodNotAllowed => "method-not-allowed",
            Self::BadConfiguration => "bad-configuration",
            Self::UnknownDeadLetter => "unknown-dead-letter",
            Self::Overtaken => "overtaken",
            Self::ContentEncoding => "content-encoding",
        }
    }

    /// Returns the HTTP status and the title for this kind.
    #[must_use]
    pub const fn status_and_title(self) -> (StatusCode, &'static str) {
        match self {
            Self::NotFound => (StatusCode::NOT_FOUND, "There is no such key."),
            Self::LockHeld => (StatusCode::CONFLICT, "Another client holds the lock."),
            Self::LockLost => (StatusCode::CONFLICT, "The lock is not, or no longer, held with this token."),
            Self::UnknownPath => (StatusCode::NOT_FOUND, "There is nothing at this path."),
            Self::MethodNotAllowed => (StatusCode::METHOD_NOT_ALLOWED, "The path does not support this method."),
            Self::BadConfiguration => {
                (StatusCode::BAD_REQUEST, "The configuration is invalid, so nothing was changed.")
            }
            Self::UnknownDeadLetter => (StatusCode::NOT_FOUND, "The node has no such dead letter."),
            Self::Overtaken => (StatusCode::CONFLICT, "A newer write has superseded the dead letter."),
            Self::ContentEncoding => {
                (StatusCode::UNSUPPORTED_MEDIA_TYPE, "Request bodies with a Content-Encoding are not supported.")
            }
            Self::Error(kind) => {
                let (status, title) = kind.http_status_and_title();
                // The core has only valid statuses.
                (if let Ok(status) = StatusCode::from_u16(status) { status } else { StatusCode::BAD_GATEWAY }, title)
            }
        }
    }
}

impl From<ErrorKind> for ProblemKind {
    fn from(kind: ErrorKind) -> Self {
        Self::Error(kind)
    }
}

/// An error to report to an HTTP client.
///
/// # Examples
///
/// ```
/// # use larder::http_api::{Problem, ProblemKind, Response};
/// let response = Response::from(Problem::new(ProblemKind::NotFound, "The origin has no such key."));
/// assert_eq!(response.status(), 404);
/// assert_eq!(response.headers()["content-type"], "application/problem+json");
/// ```
#[derive(Clone, Debug)]
pub struct Problem {
    kind: ProblemKind,
    detail: Cow<'static, str>,
    retry_after: Option<Duration>,
    allow: Option<&'static str>,
    /// The length of the value that a requested range lies outside of.
    unsatisfied_len: Option<usize>,
    refusal: Option<Refusal>,
    /// Whether the origin has refused a write, as opposed to failing.
    is_refused: bool,
}

impl Problem {
    /// Creates a problem. `detail` is one sentence that tells the client what to do.
    pub fn new(kind: impl Into<ProblemKind>, detail: impl Into<Cow<'static, str>>) -> Self {
        let kind = kind.into();
        let allow = (kind == ErrorKind::ReadOnly.into()).then_some(READ_ONLY_ALLOW);
        Self {
            kind,
            detail: detail.into(),
            retry_after: None,
            allow,
            unsatisfied_len: None,
            refusal: None,
            is_refused: false,
        }
    }

    /// Creates a 400 for a malformed request.
    pub fn bad_request(detail: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Invalid, detail)
    }

    /// Creates a 416 for a range outside a value of `len` bytes.
    pub(super) fn unsatisfiable_range(len: usize) -> Self {
        Self {
            unsatisfied_len: Some(len),
            ..Self::bad_request(format!("The value has {len} bytes: ask for a range within them."))
        }
    }

    /// Creates a 405. `allow` lists the supported methods, in the format of the `Allow` header.
    #[must_use]
    pub fn method_not_allowed(allow: &'static str) -> Self {
        let detail = format!("Use one of the methods that this path supports: {allow}.");
        Self { allow: Some(allow), ..Self::new(ProblemKind::MethodNotAllowed, detail) }
    }

    /// Returns the kind of the problem.
    #[must_use]
    pub const fn kind(&self) -> ProblemKind {
        self.kind
    }

    /// Returns the one-sentence advice for the client.
    #[must_use]
    pub fn detail(&self) -> &str {
        &self.detail
    }
}

impl From<&Error> for Problem {
    fn from(error: &Error) -> Self {
        let problem = Self::new(error.kind(), error.message().to_owned());
        Self {
            retry_after: error.retry_after(),
            refusal: Refusal::of(error),
            is_refused: error.is_refused(),
            ..problem
        }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        Self::from(&error)
    }
}

/// The JSON body of an error response.
#[derive(Serialize)]
struct ProblemBody<'a> {
    r#type: &'a str,
    title: &'a str,
    status: u16,
    detail: &'a str,
    /// A link to the help page. It is a separate field because `type` is a fixed slug, not a URI reference to resolve
    /// against the request path.
    help: HelpLink,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    refused: bool,
}

/// A problem slug that serializes as the path of its help page.
struct HelpLink(&'static str);

impl Serialize for HelpLink {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{PROBLEMS}{}", self.0))
    }
}

/// Returns every kind that has a help page.
pub(crate) fn all_kinds() -> impl Iterator<Item = ProblemKind> {
    ErrorKind::ALL.into_iter().chain(ErrorKind::OF_ACCESS).map(ProblemKind::from).chain(ProblemKind::OF_HTTP)
}

/// Returns the help page for a problem `type`.
pub fn help_page(slug: &str) -> Result<Response, Problem> {
    let kind = all_kinds().find(|kind| kind.slug() == slug).ok_or_else(unknown_path)?;
    let (status, title) = kind.status_and_title();
    Ok(text(format!("{} {slug}: {title}\n", status.as_str()), "text/plain; charset=utf-8"))
}

impl Problem {
    fn into_http_response(self) -> Response {
        let r#type = self.kind.slug();
        let (status, title) = match self.unsatisfied_len {
            Some(_) => (StatusCode::RANGE_NOT_SATISFIABLE, "The range lies outside the value."),
            None => self.kind.status_and_title(),
        };
        let problem_body = ProblemBody {
            r#type,
            title,
            status: status.as_u16(),
            detail: &self.detail,
            help: HelpLink(r#type),
            refused: self.is_refused,
        };
        // Serializing strings and a number cannot fail.
        let body = serde_json::to_vec(&problem_body).unwrap_or_default();
        let mut response = Response::new(body.into());
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, PROBLEM_JSON);
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if status == StatusCode::UNSUPPORTED_MEDIA_TYPE {
            // RFC 9110, section 12.5.3.
            headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        }
        let default_retry_after = (status == StatusCode::SERVICE_UNAVAILABLE).then_some(RETRY_AFTER);
        if let Some(after) = self.retry_after.or(default_retry_after) {
            // Round up to whole seconds, so that the client never retries too early.
            let seconds = after.as_secs() + u64::from(after.subsec_nanos() > 0);
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        if let Some(Ok(range)) = self.unsatisfied_len.map(|len| format!("bytes */{len}").try_into()) {
            headers.insert(header::CONTENT_RANGE, range);
        }
        // The HTTP transport sends its writes to this API.
        if let Some(refusal @ (Refusal::GroupFull | Refusal::NotOwner)) = self.refusal {
            headers.insert(ERROR, HeaderValue::from_static(refusal.slug()));
        }
        if let Some(allow) = self.allow {
            headers.insert(header::ALLOW, HeaderValue::from_static(allow));
        }
        response
    }
}

impl From<Problem> for Response {
    fn from(problem: Problem) -> Self {
        problem.into_http_response()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    async fn json(problem: Problem) -> (Response, serde_json::Value) {
        let (head, body) = Response::from(problem).into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        (Response::from_parts(head, Default::default()), serde_json::from_slice(&bytes).unwrap())
    }

    #[tokio::test]
    async fn problem_body_has_type_title_status_and_detail() {
        let (response, body) = json(Problem::new(ErrorKind::UnknownGroup, "There is no group \"x\".")).await;
        assert_eq!(response.status(), 404);
        assert_eq!(body["type"], "unknown-group");
        assert_eq!(body["title"], "There is no such group.");
        assert_eq!(body["status"], 404);
        assert_eq!(body["detail"], "There is no group \"x\".");
    }

    #[tokio::test]
    async fn retry_after_of_a_503_is_rounded_up_to_whole_seconds() {
        let (response, _) = json(Problem::new(ErrorKind::Draining, "Ask another node.")).await;
        assert_eq!(response.headers()["retry-after"], "1");
        let error = Error::new(ErrorKind::Overloaded, "later").with_retry_after(Duration::from_millis(2_001));
        let (response, _) = json(error.into()).await;
        assert_eq!(response.headers()["retry-after"], "3");
        let (response, _) = json(Error::new(ErrorKind::TimedOut, "late").into()).await;
        assert!(!response.headers().contains_key("retry-after"));
    }

    #[test]
    fn error_kinds_map_to_the_expected_statuses() {
        let statuses = ErrorKind::ALL.map(|kind| (kind.slug(), ProblemKind::from(kind).status_and_title().0.as_u16()));
        let expected = [
            ("bad-request", 400),
            ("unknown-group", 404),
            ("read-only", 405),
            ("version-mismatch", 412),
            ("idempotency-key-reused", 422),
            ("too-large", 413),
            ("origin-failed", 502),
            ("overloaded", 503),
            ("owner-unreachable", 503),
            ("no-authority", 503),
            ("draining", 503),
            ("timed-out", 504),
            ("indeterminate", 504),
        ];
        assert_eq!(statuses, expected);
    }
}
