//! The [`Error`] type that is returned to callers and sent to peers.

use std::{error::Error as StdError, fmt, iter, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use super::{
    Refusal,
    key::KEY_LEN_MAX,
    update_error::{has_verdict, texts_of},
};
use crate::Excerpt;

/// How many causes of a loader's error are examined. A chain can be circular.
const CAUSES_MAX: usize = 16;

/// The error of a failed request. Cheap to clone, because all waiters of a flight share it.
///
/// A missing key is not an error; it is returned as `None`.
///
/// `{error:#}` prints the message and each of its causes once, on every node. On the node that ran a failed loader or
/// writer, [`source`](std::error::Error::source) returns that function's own error, whose text the message quotes. On
/// other nodes the sources are the texts of the causes under it.
///
/// ```
/// use larder_core::{Error, ErrorKind};
///
/// let error = Error::new(ErrorKind::Overloaded, "too many keys are being fetched at once: try again");
/// assert!(error.is_retryable() && !error.is_origin());
/// assert_eq!(error.kind().slug(), "overloaded");
/// ```
#[derive(Clone)]
pub struct Error(Arc<ErrorInner>);

#[derive(Clone)]
struct ErrorInner {
    kind: ErrorKind,
    message: Box<str>,
    retry_after: Option<Duration>,
    is_about_one_key: bool,
    is_for_all_keys: bool,
    refusal: Option<Refusal>,
    is_refused: bool,
    is_premature: bool,
    withdraws_key: bool,
    reason: Option<Box<str>>,
    /// Only ever read, so a panic cannot leave it half changed.
    source: Option<Arc<AssertUnwindSafe<LoadError>>>,
}

/// A cause of which only the text is kept, such as that of an error on another node.
#[derive(Debug)]
struct TextCause {
    text: String,
    source: Option<LoadError>,
}

/// The category of an [`Error`]. Each kind means the same over HTTP and gRPC.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The key, group or another part of the request is malformed.
    Invalid,
    /// There is no such group.
    UnknownGroup,
    /// The group has an origin and does not accept writes.
    ReadOnly,
    /// A condition of a write was not met.
    VersionMismatch,
    /// The idempotency key was already used for a different write to the same key.
    IdempotencyKeyReused,
    /// The key or the value is over its limit.
    TooLarge,
    /// The origin returned an error, its connection broke, or the loader panicked.
    Origin,
    /// A limit on waiting work was reached; nothing was done.
    Overloaded,
    /// No node that can serve the key was reachable.
    OwnerUnreachable,
    /// The node has no proof that it owns the key.
    NoAuthority,
    /// The node is leaving.
    Draining,
    /// The deadline passed.
    TimedOut,
    /// A write was sent and its outcome is unknown.
    Indeterminate,
    /// The request has no token, or an unknown one.
    Unauthenticated,
    /// The token does not permit the request.
    Forbidden,
}

impl ErrorKind {
    /// The kinds with which a listener refuses a request before the cache sees it.
    pub const OF_ACCESS: [Self; 2] = [Self::Unauthenticated, Self::Forbidden];

    /// Every kind that the cache returns, for tables and tests. See also [`OF_ACCESS`](Self::OF_ACCESS).
    pub const ALL: [Self; 13] = [
        Self::Invalid,
        Self::UnknownGroup,
        Self::ReadOnly,
        Self::VersionMismatch,
        Self::IdempotencyKeyReused,
        Self::TooLarge,
        Self::Origin,
        Self::Overloaded,
        Self::OwnerUnreachable,
        Self::NoAuthority,
        Self::Draining,
        Self::TimedOut,
        Self::Indeterminate,
    ];

    /// Returns the kind's wire name, used between nodes and as the `type` of an RFC 9457 problem.
    #[must_use]
    pub const fn slug(self) -> &'static str {
        match self {
            Self::Invalid => "bad-request",
            Self::UnknownGroup => "unknown-group",
            Self::ReadOnly => "read-only",
            Self::VersionMismatch => "version-mismatch",
            Self::IdempotencyKeyReused => "idempotency-key-reused",
            Self::TooLarge => "too-large",
            Self::Origin => "origin-failed",
            Self::Overloaded => "overloaded",
            Self::OwnerUnreachable => "owner-unreachable",
            Self::NoAuthority => "no-authority",
            Self::Draining => "draining",
            Self::TimedOut => "timed-out",
            Self::Indeterminate => "indeterminate",
            Self::Unauthenticated => "unauthenticated",
            Self::Forbidden => "forbidden",
        }
    }

    /// Parses a wire name. Returns `None` if it is unknown.
    ///
    /// ```
    /// use larder_core::ErrorKind;
    ///
    /// assert_eq!(ErrorKind::from_slug("origin-failed"), Some(ErrorKind::Origin));
    /// assert_eq!(ErrorKind::from_slug("not-found"), None, "a missing key is not an error");
    /// ```
    #[must_use]
    pub fn from_slug(slug: &str) -> Option<Self> {
        Self::ALL.into_iter().chain(Self::OF_ACCESS).find(|kind| kind.slug() == slug)
    }
}

impl Error {
    /// Creates an error. `message` should be one sentence that says what happened and what to do.
    pub fn new(kind: ErrorKind, message: impl Into<Box<str>>) -> Self {
        Self(Arc::new(ErrorInner {
            kind,
            message: message.into(),
            retry_after: None,
            is_about_one_key: false,
            refusal: None,
            is_refused: false,
            is_premature: false,
            withdraws_key: false,
            reason: None,
            source: None,
            is_for_all_keys: false,
        }))
    }

    /// Adds a hint for how long to wait before retrying.
    #[must_use]
    pub fn with_retry_after(self, after: Duration) -> Self {
        Self(Arc::new(ErrorInner { retry_after: Some(after), ..ErrorInner::clone(&self.0) }))
    }

    /// Marks the error as the origin's request to back off for all keys. The group sends nothing for `after`, up to one
    /// minute, and then repeats the request if its caller is still waiting.
    ///
    /// ```
    /// use std::time::Duration;
    /// use larder_core::Error;
    ///
    /// let error = Error::origin("the origin answered 503: it restarts").leave_origin_alone(Duration::from_secs(5));
    /// assert_eq!(error.retry_after(), Some(Duration::from_secs(5)));
    /// ```
    #[must_use]
    pub fn leave_origin_alone(self, after: Duration) -> Self {
        Self(Arc::new(ErrorInner { retry_after: Some(after), is_for_all_keys: true, ..ErrorInner::clone(&self.0) }))
    }

    /// Returns how long the origin asked the whole group to back off, if it did.
    pub(crate) fn origin_backoff(&self) -> Option<Duration> {
        self.0.retry_after.filter(|_| self.0.is_for_all_keys)
    }

    /// Clears the group-wide backoff before the error is returned. The caller may be the loader of another group, which
    /// should not back off for all its keys.
    pub(crate) fn without_origin_backoff(self) -> Self {
        if !self.0.is_for_all_keys {
            return self;
        }
        Self(Arc::new(ErrorInner { is_for_all_keys: false, ..ErrorInner::clone(&self.0) }))
    }

    /// Marks the error as specific to the requested key, so that it does not count against the origin's health. An
    /// origin with unmarked errors for several keys is considered unavailable.
    ///
    /// ```
    /// use larder_core::Error;
    ///
    /// assert!(Error::origin("the origin answered 403 Forbidden").about_one_key().is_about_one_key());
    /// assert!(!Error::origin("the origin answered 500 Internal Server Error").is_about_one_key());
    /// ```
    #[must_use]
    pub fn about_one_key(self) -> Self {
        Self(Arc::new(ErrorInner { is_about_one_key: true, ..ErrorInner::clone(&self.0) }))
    }

    /// Marks the error as the origin's answer that it no longer serves the key, such as HTTP's 403.
    #[doc(hidden)]
    #[must_use]
    pub fn withdrawing_key(self) -> Self {
        Self(Arc::new(ErrorInner { is_about_one_key: true, withdraws_key: true, ..ErrorInner::clone(&self.0) }))
    }

    pub(crate) fn withdraws_key(&self) -> bool {
        self.0.withdraws_key
    }

    /// Adds the origin's own words. The node logs them, but does not send them to clients, because they may quote data.
    #[must_use]
    pub fn with_reason(self, reason: impl fmt::Display) -> Self {
        Self(Arc::new(ErrorInner { reason: Some(Excerpt(reason).to_string().into()), ..ErrorInner::clone(&self.0) }))
    }

    /// Returns [the origin's own words](Self::with_reason), on the node that asked it.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        self.0.reason.as_deref()
    }

    /// Creates the error with which a node refuses a write of a key that it does not serve.
    pub(crate) fn not_owner() -> Self {
        let message = "the node that received the write does not own the key: nothing was written";
        Refusal::NotOwner.error(ErrorKind::OwnerUnreachable, message).with_retry_after(Duration::from_secs(1))
    }

    pub(crate) fn is_not_owner(&self) -> bool {
        self.refusal() == Some(Refusal::NotOwner)
    }

    pub(crate) fn refusal(&self) -> Option<Refusal> {
        self.0.refusal
    }

    pub(crate) fn with_refusal(mut self, refusal: Option<Refusal>) -> Self {
        Arc::make_mut(&mut self.0).refusal = refusal;
        self
    }

    pub(crate) fn into_premature(self) -> Self {
        Self(Arc::new(ErrorInner { is_premature: true, ..ErrorInner::clone(&self.0) }))
    }

    pub(crate) fn is_premature(&self) -> bool {
        self.0.is_premature
    }

    /// Creates an [`ErrorKind::Origin`] error.
    pub fn origin(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Origin, message.to_string())
    }

    /// Wraps a loader's error that is [specific to one key](Self::about_one_key), such as "the user is suspended".
    /// Without this, a few such errors in a row look like an outage, and the loads of all keys back off.
    ///
    /// ```
    /// use larder_core::Error;
    ///
    /// let error = "x".parse::<u32>().map_err(Error::for_one_key).unwrap_err();
    /// assert!(error.is_origin() && error.is_about_one_key());
    /// ```
    #[doc(alias = "about_one_key")]
    pub fn for_one_key(error: impl Into<LoadError>) -> Self {
        Self::from_origin(error.into()).about_one_key()
    }

    /// Converts the error of a loader or a writer, and keeps it as the source.
    pub(crate) fn from_origin(error: LoadError) -> Self {
        let source = match error.downcast::<Self>() {
            // The function may pass on the error of its own put, which says nothing about this request.
            Ok(error) => return error.with_origin_refusal(false).with_refusal(None),
            Err(source) => source,
        };
        // The program's own error type may wrap a marked error.
        let is_about_one_key = sources_of(&*source)
            .any(|cause| cause.downcast_ref::<Self>().is_some_and(|cause| cause.0.is_about_one_key));
        if has_verdict(&*source) {
            let described = texts_of(&*source);
            return if is_about_one_key { described.about_one_key() } else { described };
        }
        let plain = Self::origin(&source);
        let source = Some(Arc::new(AssertUnwindSafe(source)));
        Self(Arc::new(ErrorInner { is_about_one_key, source, ..ErrorInner::clone(&plain.0) }))
    }

    pub(crate) fn with_source_of(self, other: &Self) -> Self {
        Self(Arc::new(ErrorInner { source: other.0.source.clone(), ..ErrorInner::clone(&self.0) }))
    }

    /// Returns a copy that has another message and no source.
    pub(crate) fn with_message(&self, message: &str) -> Self {
        Self(Arc::new(ErrorInner {
            message: message.into(),
            source: None,
            refusal: None,
            ..ErrorInner::clone(&self.0)
        }))
    }

    pub(crate) fn invalid_key_len(len: usize) -> Self {
        if len == 0 {
            return Self::new(ErrorKind::Invalid, "the key is empty: give it 1 to 1024 bytes");
        }
        Self::new(ErrorKind::TooLarge, format!("the key has {len} bytes: the limit is {KEY_LEN_MAX}"))
    }

    pub(crate) fn timed_out(activity: &str) -> Self {
        Self::new(ErrorKind::TimedOut, format!("the deadline passed while {activity}: allow more time or try again"))
    }

    /// Returns the error's kind.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the message, without the kind. If a loader or a writer failed, it has the text of that function's error
    /// on every node, but not the causes under it.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// Returns how long to wait before retrying, if known.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }

    /// Returns whether the error is [specific to one key](Self::about_one_key). Oversized and invalid input always is.
    #[must_use]
    pub fn is_about_one_key(&self) -> bool {
        self.0.is_about_one_key || self.is_too_large() || self.is_invalid()
    }

    /// Returns whether the request was malformed.
    #[must_use]
    pub fn is_invalid(&self) -> bool {
        self.kind() == ErrorKind::Invalid
    }

    /// Returns whether the key or the value exceeded its size limit.
    #[must_use]
    pub fn is_too_large(&self) -> bool {
        self.kind() == ErrorKind::TooLarge
    }

    /// Returns whether the origin failed.
    #[must_use]
    pub fn is_origin(&self) -> bool {
        self.kind() == ErrorKind::Origin
    }

    /// Returns whether a write-through was [refused](crate::UpdateError::Refused), as for a violated constraint.
    /// The same write can succeed only once other data, the schema or the release has changed. This is false if the
    /// origin could not be reached.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        self.0.is_refused && !self.is_retryable()
    }

    /// Returns whether the deadline passed.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        self.kind() == ErrorKind::TimedOut
    }

    /// Returns whether the same request may succeed if it is retried later. Of the requests with an
    /// [unknown outcome](ErrorKind::Indeterminate), only invalidations are safe to retry.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        use ErrorKind::{Draining, NoAuthority, Overloaded, OwnerUnreachable, TimedOut};
        let is_safe_to_repeat = self.kind() == ErrorKind::Indeterminate && self.retry_after().is_some();
        is_safe_to_repeat || matches!(self.kind(), Overloaded | OwnerUnreachable | NoAuthority | Draining | TimedOut)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            return write_with_causes(f, self.message(), self.causes());
        }
        f.write_str(&self.0.message)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Error({:?}: {self:#})", self.0.kind)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&*self.0.source.as_ref()?.0)
    }
}

impl fmt::Display for TextCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl StdError for TextCause {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.source.as_deref()?)
    }
}

#[doc(hidden)]
impl Error {
    /// Returns the causes that the [message](Error::message) of this error leaves out, outermost first. They are for peers and
    /// logs, and never for clients.
    pub fn causes(&self) -> impl Iterator<Item = &(dyn StdError + 'static)> {
        let is_quoted = self.source().is_some_and(|source| !source.is::<TextCause>());
        sources_of(self).skip(is_quoted.into())
    }

    /// Returns a peer's error with the texts of its [causes](Self::causes) as its sources.
    #[must_use]
    pub fn with_remote_causes(mut self, causes: Vec<String>) -> Error {
        let link = |source, text| Some(text_error(text, source));
        let source = causes.into_iter().take(CAUSES_MAX).rev().fold(None, link);
        Arc::make_mut(&mut self.0).source = source.map(|source| Arc::new(AssertUnwindSafe(source)));
        self
    }

    /// Sets whether this error is the origin's [refusal](Error::is_refused) of a write.
    #[must_use]
    pub fn with_origin_refusal(mut self, is_refused: bool) -> Error {
        Arc::make_mut(&mut self.0).is_refused = is_refused;
        self
    }
}

pub(super) fn text_error(text: String, source: Option<LoadError>) -> LoadError {
    Box::new(TextCause { text, source })
}

pub(super) fn sources_of(error: &dyn StdError) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    iter::successors(error.source(), |cause| (*cause).source()).take(CAUSES_MAX)
}

/// Writes `message` and its causes on one line. Some errors quote their source, which is then not repeated.
pub(super) fn write_with_causes<'a>(
    f: &mut fmt::Formatter<'_>,
    message: &str,
    causes: impl Iterator<Item = &'a (dyn StdError + 'static)>,
) -> fmt::Result {
    let add = |line: String, cause: String| if line.ends_with(&cause) { line } else { format!("{line}: {cause}") };
    f.write_str(&causes.map(ToString::to_string).fold(message.to_owned(), add))
}

/// The error of a failed load. Its text is shown to clients, so it must not contain secrets. A boxed
/// [`Error`] keeps its kind; any other error becomes [`ErrorKind::Origin`].
pub type LoadError = Box<dyn std::error::Error + Send + Sync>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn circular_chain_of_causes_is_cut_off() {
        #[derive(Debug)]
        struct Circular;
        impl fmt::Display for Circular {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("again")
            }
        }
        impl StdError for Circular {
            fn source(&self) -> Option<&(dyn StdError + 'static)> {
                Some(self)
            }
        }
        let error = Error::from_origin(Box::new(Circular));
        assert_eq!((format!("{error:#}"), error.causes().count()), ("again".into(), CAUSES_MAX - 1));
    }

    #[test]
    fn every_kind_has_a_unique_slug() {
        for kind in ErrorKind::ALL {
            assert_eq!(ErrorKind::from_slug(kind.slug()), Some(kind));
        }
    }
}
