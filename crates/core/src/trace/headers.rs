//! [`TraceHeaders`]: the `traceparent` and `tracestate` values that a request propagates.

use std::{future::poll_fn, pin::pin, sync::Arc};

use super::{TraceContext, open_span::TraceScope};

/// The name of the HTTP header and the gRPC metadata key that carry [`TraceHeaders::state`].
pub const TRACESTATE: &str = "tracestate";

/// The longest `tracestate` that is passed on, in bytes: twice what W3C Trace Context asks for.
const STATE_LEN_MAX: usize = 1024;

/// The values of `traceparent` and `tracestate`. They are apart because a [`TraceContext`] is `Copy`.
///
/// ```
/// use larder_core::trace::{TraceContext, TraceHeaders};
///
/// let headers = TraceHeaders::new(TraceContext::new(7, 8, false).unwrap(), b"vendor=1");
/// assert_eq!(headers.state(), Some("vendor=1"));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TraceHeaders {
    pub(super) context: TraceContext,
    pub(super) state: Option<Arc<str>>,
}

impl TraceHeaders {
    /// Drops a `state` that is not printable ASCII, and the members that end beyond its first 1,024 bytes.
    #[must_use]
    pub fn new(context: TraceContext, state: &[u8]) -> Self {
        let state = match state.get(..=STATE_LEN_MAX) {
            Some(start) => &start[..start.iter().rposition(|byte| *byte == b',').unwrap_or(0)],
            None => state,
        };
        let is_valid = !state.is_empty() && state.iter().all(|byte| matches!(byte, b'\t' | b' '..=b'~'));
        Self { context, state: str::from_utf8(state).ok().filter(|_| is_valid).map(Arc::from) }
    }

    /// Like [`TraceContext::current`], with the state.
    #[must_use]
    pub fn current() -> Option<Self> {
        TraceScope::with_current(|scope| Some(scope.headers.clone()))
    }

    /// Pairs `context` with the state of the running task, if that is in the same trace.
    #[must_use]
    pub fn with_current_state(context: TraceContext) -> Self {
        let current = Self::current().filter(|current| current.context.trace_id == context.trace_id);
        Self { context, state: current.and_then(|current| current.state) }
    }

    /// Returns the value of `traceparent`.
    #[must_use]
    pub const fn context(&self) -> TraceContext {
        self.context
    }

    /// Returns the value of `tracestate`, which Larder passes on without reading it.
    #[must_use]
    pub fn state(&self) -> Option<&str> {
        self.state.as_deref()
    }

    /// Returns the name and the value of each header to send.
    pub fn to_pairs(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let state = self.state().map(|state| (TRACESTATE, state.to_owned()));
        [(super::TRACEPARENT, self.context.to_string())].into_iter().chain(state)
    }

    /// Like [`TraceContext::scope`], with the state.
    pub async fn scope<F: Future>(self, future: F) -> F::Output {
        let (scope, mut future) = (TraceScope::foreign(self), pin!(future));
        poll_fn(|cx| scope.enter(|| future.as_mut().poll(cx))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_cut_between_members_and_dropped_if_unprintable() {
        let longest = format!("a={}", "x".repeat(STATE_LEN_MAX - 2));
        for (state, expected) in [
            (longest.clone(), Some(&*longest)),
            (format!("{longest},b=1"), Some(&longest)),
            (format!("b=1,{longest}"), Some("b=1")),
            (format!("{longest}x"), None),
            ("a=1\r\n".to_owned(), None),
            (String::new(), None),
        ] {
            assert_eq!(TraceHeaders::new(TraceContext::new(7, 8, true).unwrap(), state.as_bytes()).state(), expected);
        }
    }
}
