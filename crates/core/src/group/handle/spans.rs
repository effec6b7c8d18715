//! Spans for work that is no operation of a group.

use futures_util::future::BoxFuture;

use super::Group;
use crate::trace::{AttributeValue, OpenSpan, SpanHandle, SpanKind, TraceHeaders};

/// Keeps `work` within the running task's span or trace when another task runs it.
pub fn in_current_trace<T: Send + 'static>(work: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    match (SpanHandle::current(), TraceHeaders::current()) {
        (Some(span), _) => span.around(work),
        (None, Some(trace)) => Box::pin(trace.scope(work)),
        (None, None) => work,
    }
}

/// The span of a request that is no operation of a group, although it causes some.
pub struct RequestSpan(OpenSpan);

impl RequestSpan {
    /// Starts the span of a client's request, if that is traced.
    #[must_use]
    pub fn serving(group: &Group, name: &'static str) -> Option<Self> {
        group.0.parts.spans.start(name, None).map(Self)
    }

    /// Starts the span of a call to another server, if the task has a span.
    #[must_use]
    pub fn calling(name: &'static str) -> Option<Self> {
        OpenSpan::child_of_current(name, SpanKind::Client).map(Self)
    }

    /// Adds an attribute.
    pub fn set(&self, name: &'static str, value: impl Into<AttributeValue>) {
        self.0.set(name, value);
    }

    /// Adds the key, if the configuration allows it.
    pub fn set_key(&self, key: &[u8]) {
        self.0.set_key(key);
    }

    /// Runs `work` within the span.
    pub fn around<'a, T: 'a>(&self, work: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        self.0.around(work)
    }

    /// Ends the span, as a failure if there is a kind of one.
    pub fn end(self, failure: Option<&'static str>) {
        failure.map_or_else(|| self.0.end(), |kind| self.0.fail(kind, &kind));
    }
}
