//! Distributed traces: spans for gets, flights, requests to peers, origin calls and writes.
//!
//! [`Node::start_tracing`](crate::Node::start_tracing) turns tracing on and returns the queue of finished spans. This
//! module has no exporter: the daemon sends the spans over OTLP, and an application may hand them to any tracer.
//!
//! The current span is a task-local value, so it reaches a [`Loader`](crate::Loader) without an argument. A request
//! outside any trace has no span, and each place that could start one then costs a single check. If the caller's trace
//! is not sampled, the spans record nothing and only carry the caller's context to the origin.
//!
//! # Examples
//!
//! ```
//! use larder_core::{Error, Node, trace::TraceConfig};
//!
//! async fn print_spans(node: &Node) -> Result<(), Error> {
//!     let mut spans = node.start_tracing(TraceConfig::default().sample_ratio(1.0))?;
//!     // Open the groups now.
//!     while let Some(span) = spans.next().await {
//!         println!("{} took {:?}", span.name, span.duration);
//!     }
//!     Ok(())
//! }
//! ```

mod context;
mod headers;
mod open_span;
mod span;
mod tracer;

pub use context::{TRACEPARENT, TraceContext};
pub use headers::{TRACESTATE, TraceHeaders};
pub(crate) use open_span::{OpenSpan, SpanHandle, within};
pub use span::{AttributeValue, Span, SpanKind};
pub(crate) use tracer::Tracer;
pub use tracer::{QUEUED_SPANS_MAX, SpanQueue, TraceConfig, TraceStats};
