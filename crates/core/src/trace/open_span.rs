//! [`OpenSpan`]: a span that is still running, and the task-local scope that makes it the parent of others.

use std::{fmt, future::poll_fn, ops::Deref, pin::Pin, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::{AttributeValue, Span, SpanKind, TraceContext, TraceHeaders, Tracer};
use crate::{Error, Moment};

/// The most links of one span, as in OpenTelemetry's SDKs. A batch can wait for a thousand flights.
const LINKS_MAX: usize = 128;

tokio::task_local! {
    static CURRENT: TraceScope;
}

/// What a task knows about its trace.
#[derive(Clone)]
pub(super) struct TraceScope {
    pub(super) headers: TraceHeaders,
    /// `None` if the application or another process owns the span.
    span: Option<SpanHandle>,
    /// Adds the trace's ID to log lines.
    log_span: tracing::Span,
}

impl TraceScope {
    pub(super) fn foreign(headers: TraceHeaders) -> Self {
        Self { span: None, log_span: log_span(headers.context), headers }
    }

    pub(super) const fn is_foreign(&self) -> bool {
        self.span.is_none()
    }

    #[inline]
    pub(super) fn with_current<R>(read: impl FnOnce(&Self) -> Option<R>) -> Option<R> {
        CURRENT.try_with(read).ok()?
    }

    pub(super) fn enter<R>(&self, work: impl FnOnce() -> R) -> R {
        let _entered = self.log_span.enter();
        CURRENT.sync_scope(self.clone(), work)
    }
}

/// Returns the `tracing` span that carries the trace's ID. Its level is the highest, so that every filter keeps it.
fn log_span(context: TraceContext) -> tracing::Span {
    let of_same_trace =
        |scope: &TraceScope| (scope.headers.context.trace_id == context.trace_id).then(|| scope.log_span.clone());
    TraceScope::with_current(of_same_trace)
        .unwrap_or_else(|| tracing::error_span!("trace", trace_id = %format_args!("{:032x}", context.trace_id())))
}

pub(super) enum SpanParent {
    /// The span starts the trace with this ID.
    Root([u8; 16]),
    Span(TraceHeaders),
}

/// A running span. Dropping it ends the span.
pub(crate) struct OpenSpan(SpanHandle);

/// A reference to a span that does not keep it running. Changes after its end are ignored.
#[derive(Clone)]
pub(crate) struct SpanHandle(Arc<SpanState>);

struct SpanState {
    tracer: Tracer,
    headers: TraceHeaders,
    start: Moment,
    /// Children inherit this, so that they never seem to start before their parent.
    clock_offset: u64,
    log_span: tracing::Span,
    /// `None` once the span has ended, or if its trace is not sampled.
    record: Mutex<Option<Span>>,
}

impl OpenSpan {
    pub(super) fn new(
        tracer: Tracer,
        (name, kind): (&'static str, SpanKind),
        parent: SpanParent,
        clock_offset: u64,
    ) -> Self {
        let sampled = |trace_id| TraceContext { trace_id, span_id: tracer.new_span_id(), is_sampled: true };
        let (context, parent_id, state) = match parent {
            SpanParent::Root(trace_id) => (sampled(trace_id), None, None),
            SpanParent::Span(TraceHeaders { context, state }) if context.is_sampled => {
                (sampled(context.trace_id), Some(context.span_id()), state)
            }
            SpanParent::Span(TraceHeaders { context, state }) => (context, None, state),
        };
        let start = tracer.clock().now();
        let record = Mutex::new(context.is_sampled.then(|| Span {
            name,
            kind,
            context,
            trace_state: state.clone(),
            parent_id,
            start_unix_nanos: start.as_nanos().wrapping_add(clock_offset),
            duration: Duration::ZERO,
            attributes: Vec::new(),
            links: Vec::new(),
            error: None,
        }));
        let (log_span, headers) = (log_span(context), TraceHeaders { context, state });
        Self(SpanHandle(Arc::new(SpanState { tracer, headers, start, clock_offset, log_span, record })))
    }

    /// Starts a child of the task's span, if it has one.
    #[inline]
    pub(crate) fn child_of_current(name: &'static str, kind: SpanKind) -> Option<Self> {
        SpanHandle::current().map(|parent| parent.child(name, kind))
    }
}

impl Deref for OpenSpan {
    type Target = SpanHandle;

    fn deref(&self) -> &SpanHandle {
        &self.0
    }
}

/// A span that nothing ended belongs to an operation that was cancelled.
impl Drop for OpenSpan {
    fn drop(&mut self) {
        self.0.end_with(|span| span.attributes.push(("larder.cancelled", true.into())));
    }
}

impl SpanHandle {
    #[inline]
    pub(crate) fn current() -> Option<Self> {
        TraceScope::with_current(|scope| scope.span.clone())
    }

    pub(crate) fn context(&self) -> TraceContext {
        self.0.headers.context
    }

    pub(crate) fn headers(&self) -> TraceHeaders {
        self.0.headers.clone()
    }

    #[cold]
    fn child(&self, name: &'static str, kind: SpanKind) -> OpenSpan {
        OpenSpan::new(self.0.tracer.clone(), (name, kind), SpanParent::Span(self.headers()), self.0.clock_offset)
    }

    pub(crate) fn set(&self, name: &'static str, value: impl Into<AttributeValue>) {
        if let Some(span) = &mut *self.0.record.lock() {
            span.attributes.push((name, value.into()));
        }
    }

    /// Records the key if the configuration allows it.
    pub(crate) fn set_key(&self, key: &[u8]) {
        if self.0.tracer.records_keys() {
            self.set("larder.key", str::from_utf8(key).map_or_else(|_| key.escape_ascii().to_string(), str::to_owned));
        }
    }

    pub(crate) fn link(&self, to: TraceContext) {
        if let Some(span) = self.0.record.lock().as_mut().filter(|span| to.is_sampled && span.links.len() < LINKS_MAX) {
            span.links.push(to);
        }
    }

    /// Ends the span as a success.
    pub(crate) fn end(&self) {
        self.end_with(|_| {});
    }

    /// Ends the span without a record, because its operation has not run.
    pub(crate) fn discard(&self) {
        self.0.record.lock().take();
    }

    /// Ends the span as a failure. The message may quote a key, so by default only the kind is recorded.
    pub(crate) fn fail(&self, kind: &'static str, message: &dyn fmt::Display) {
        self.end_with(|span| {
            self.0.log_span.in_scope(|| tracing::debug!(operation = span.name, kind, "a traced operation failed"));
            span.attributes.push(("error.type", kind.into()));
            span.error = Some(if self.0.tracer.records_keys() { format!("{message:#}") } else { kind.to_owned() });
        });
    }

    pub(crate) fn end_as<T>(&self, result: &Result<T, Error>) {
        self.end_with_error(result.as_ref().err());
    }

    #[cold]
    pub(crate) fn end_with_error(&self, error: Option<&Error>) {
        match error {
            None => self.end(),
            Some(error) => self.fail(error.kind().slug(), error),
        }
    }

    fn end_with(&self, complete: impl FnOnce(&mut Span)) {
        let Some(mut span) = self.0.record.lock().take() else { return };
        span.duration = self.0.tracer.clock().now().since(self.0.start);
        complete(&mut span);
        self.0.tracer.submit(span);
    }

    /// Runs `work` with this span as the current one.
    pub(crate) fn enter<R>(&self, work: impl FnOnce() -> R) -> R {
        TraceScope { headers: self.headers(), span: Some(self.clone()), log_span: self.0.log_span.clone() }.enter(work)
    }

    /// Makes this span the current one whenever `future` runs.
    #[cold]
    pub(crate) fn around<'a, T: 'a>(&self, mut future: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        let span = self.clone();
        Box::pin(poll_fn(move |cx| span.enter(|| future.as_mut().poll(cx))))
    }
}

/// Runs `future` with `span` as the current span, if there is one.
#[inline]
pub(crate) fn within<F: Future>(span: Option<&SpanHandle>, mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| match span {
        None => future.as_mut().poll(cx),
        Some(span) => span.enter(|| future.as_mut().poll(cx)),
    })
}
