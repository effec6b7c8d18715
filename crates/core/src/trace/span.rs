//! [`Span`]: the record of one finished operation.

use std::{borrow::Cow, sync::Arc, time::Duration};

use super::TraceContext;

/// A finished operation. The fields follow OpenTelemetry's data model; `docs/operating/monitoring.md` lists names and
/// attributes.
///
/// ```
/// use larder_core::trace::Span;
///
/// fn is_slow_load(span: &Span) -> bool {
///     span.name == "larder.origin.load" && span.duration.as_millis() > 100
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Span {
    /// The kind of operation, such as `larder.get`.
    pub name: &'static str,
    /// The span's role in a call between processes.
    pub kind: SpanKind,
    /// The IDs of the trace and of this span.
    pub context: TraceContext,
    /// The caller's `tracestate`.
    pub trace_state: Option<Arc<str>>,
    /// The ID of the parent span, or `None` at the root of a trace.
    pub parent_id: Option<u64>,
    /// When the operation started, in nanoseconds since the Unix epoch.
    pub start_unix_nanos: u64,
    /// How long the operation took, on the monotonic clock.
    pub duration: Duration,
    /// Details by name, such as `larder.group`.
    pub attributes: Vec<(&'static str, AttributeValue)>,
    /// Related spans, usually of other traces: the flight that a get waited for, or the flights of a batch.
    pub links: Vec<TraceContext>,
    /// Why the operation failed, or `None` if it succeeded.
    pub error: Option<String>,
}

impl Span {
    /// Returns the attribute called `name`.
    #[must_use]
    pub fn attribute(&self, name: &str) -> Option<&AttributeValue> {
        self.attributes.iter().find(|(known, _)| *known == name).map(|(_, value)| value)
    }
}

/// A span's role in a call between processes.
///
/// ```
/// use larder_core::trace::{Span, SpanKind};
///
/// fn leaves_the_node(span: &Span) -> bool {
///     span.kind == SpanKind::Client
/// }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum SpanKind {
    /// Work within the process.
    Internal,
    /// The handling of a client's or a peer's request.
    Server,
    /// A request to a peer or an origin.
    Client,
}

/// The value of a span's attribute.
///
/// ```
/// use larder_core::trace::AttributeValue;
///
/// assert_eq!(AttributeValue::from("hit"), AttributeValue::Text("hit".into()));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum AttributeValue {
    /// A name or a keyword.
    Text(Cow<'static, str>),
    /// A count or a size.
    Integer(i64),
    /// A flag.
    Boolean(bool),
}

impl From<&'static str> for AttributeValue {
    fn from(text: &'static str) -> Self {
        Self::Text(text.into())
    }
}

impl From<String> for AttributeValue {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}

impl From<usize> for AttributeValue {
    fn from(number: usize) -> Self {
        Self::Integer(i64::try_from(number).unwrap_or(i64::MAX))
    }
}

impl From<bool> for AttributeValue {
    fn from(flag: bool) -> Self {
        Self::Boolean(flag)
    }
}
