//! [`TraceContext`]: identifies a span across processes, as in W3C Trace Context.

use std::{fmt, future::poll_fn, num::NonZeroU64, pin::pin};

use super::{TraceHeaders, open_span::TraceScope};

/// The name of the HTTP header and the gRPC metadata key that carry a [`TraceContext`].
pub const TRACEPARENT: &str = "traceparent";

/// The length of a `traceparent` value of version 0.
const TRACEPARENT_LEN: usize = 55;

/// The identity of a span, and whether its trace is recorded. It displays as a `traceparent` value.
///
/// ```
/// use larder_core::trace::TraceContext;
///
/// let header = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
/// let context = TraceContext::from_traceparent(header.as_bytes()).unwrap();
/// assert_eq!((context.span_id(), context.is_sampled()), (0xf0_67aa_0ba9_02b7, true));
/// assert_eq!(context.to_string(), header);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceContext {
    /// Bytes, because a `u128` would align every message that holds a context to 16.
    pub(super) trace_id: [u8; 16],
    pub(super) span_id: NonZeroU64,
    pub(super) is_sampled: bool,
}

impl TraceContext {
    /// Creates a context, or returns `None` if an ID is zero.
    #[must_use]
    pub fn new(trace_id: u128, span_id: u64, is_sampled: bool) -> Option<Self> {
        let span_id = NonZeroU64::new(span_id)?;
        (trace_id != 0).then_some(Self { trace_id: trace_id.to_be_bytes(), span_id, is_sampled })
    }

    /// Parses a `traceparent` value. Returns `None` if it is malformed; the standard then asks for a new trace.
    #[must_use]
    pub fn from_traceparent(value: &[u8]) -> Option<Self> {
        let (known, rest) = value.trim_ascii().split_at_checked(TRACEPARENT_LEN)?;
        let mut fields = known.split(|byte| *byte == b'-');
        let mut field = |len: usize| parse_hex(fields.next().filter(|field| field.len() == len)?);
        let (version, trace_id, span_id, flags) = (field(2)?, field(32)?, field(16)?, field(2)?);
        // Later versions may append fields.
        let is_valid = version != 0xff && (rest.is_empty() || version != 0 && rest[0] == b'-');
        Self::new(trace_id, span_id as u64, flags & 1 == 1).filter(|_| is_valid)
    }

    /// Returns the ID that all spans of the trace share.
    #[must_use]
    pub const fn trace_id(&self) -> u128 {
        u128::from_be_bytes(self.trace_id)
    }

    /// Returns the span's ID within its trace.
    #[must_use]
    pub const fn span_id(&self) -> u64 {
        self.span_id.get()
    }

    /// Returns whether the trace is recorded.
    #[must_use]
    pub const fn is_sampled(&self) -> bool {
        self.is_sampled
    }

    /// Returns the context of the running task. In a [`Loader`](crate::Loader) or [`Store`](crate::Store), that is the
    /// span of the origin call, the caller's context if that is not sampled, or `None` outside any trace.
    #[must_use]
    pub fn current() -> Option<Self> {
        TraceScope::with_current(|scope| Some(scope.headers.context))
    }

    /// Runs `future` with this context as the parent of the spans that it starts. Log lines carry the trace's ID
    /// meanwhile. If the context is not sampled, no spans are recorded.
    pub async fn scope<F: Future>(self, future: F) -> F::Output {
        let (scope, mut future) = (TraceScope::foreign(TraceHeaders::with_current_state(self)), pin!(future));
        poll_fn(|cx| scope.enter(|| future.as_mut().poll(cx))).await
    }
}

fn parse_hex(digits: &[u8]) -> Option<u128> {
    digits.iter().try_fold(0, |number: u128, digit| {
        let digit = char::from(*digit).to_digit(16).filter(|_| !digit.is_ascii_uppercase())?;
        Some(number << 4 | u128::from(digit))
    })
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id(), self.span_id(), u8::from(self.is_sampled))
    }
}

impl fmt::Debug for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traceparent_is_parsed_as_the_standard_says() {
        let (trace, span) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
        for (text, is_sampled) in [
            (format!(" 00-{trace}-{span}-01\t"), Some(true)),
            (format!("00-{trace}-{span}-02"), Some(false)),
            (format!("01-{trace}-{span}-03-more"), Some(true)),
            (format!("01-{trace}-{span}-01more"), None),
            (format!("00-{trace}-{span}-01-more"), None),
            (format!("ff-{trace}-{span}-01"), None),
            (format!("00-{}-{span}-01", trace.to_uppercase()), None),
            (format!("00-{:032}-{span}-01", 0), None),
            (format!("00-{trace}-{:016}-01", 0), None),
            (format!("00-{span}-{trace}-01"), None),
            (format!("00-{trace}-{span}-+1"), None),
            (format!("00-{trace}-{span}"), None),
        ] {
            let parsed = TraceContext::from_traceparent(text.as_bytes());
            assert_eq!(parsed.map(|context| context.is_sampled()), is_sampled, "{text}");
        }
    }
}
