//! [`Tracer`]: decides which requests are traced, issues IDs and queues the finished spans.

use std::{
    cell::RefCell,
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use thread_local::ThreadLocal;
use tokio::sync::mpsc;

use super::{
    OpenSpan, Span, SpanKind, TraceHeaders,
    open_span::{SpanParent, TraceScope},
};
use crate::{Clock, Error, ErrorKind, stats::Counter};

/// The most finished spans that wait in a [`SpanQueue`], usually 8 MiB, or 64 with the most links or the longest keys.
/// Later ones are dropped and counted, so that a slow consumer never delays a request.
pub const QUEUED_SPANS_MAX: usize = 16_384;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// What a node traces.
///
/// ```
/// use larder_core::trace::TraceConfig;
///
/// let everything = TraceConfig::default().sample_ratio(1.0).record_keys(true);
/// ```
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct TraceConfig {
    sample_ratio: f64,
    records_keys: bool,
}

impl Default for TraceConfig {
    /// Samples 1% of the requests and records no keys.
    fn default() -> Self {
        Self { sample_ratio: 0.01, records_keys: false }
    }
}

impl TraceConfig {
    /// Sets the share of the requests without a parent that start a trace, from 0 to 1. A request with a parent is
    /// traced if the parent is sampled.
    #[must_use]
    pub const fn sample_ratio(self, sample_ratio: f64) -> Self {
        Self { sample_ratio, ..self }
    }

    /// Sets whether spans contain keys and the text of errors, which may quote keys.
    #[must_use]
    pub const fn record_keys(self, records_keys: bool) -> Self {
        Self { records_keys, ..self }
    }
}

/// The counters of a node's tracing.
///
/// ```
/// fn dropped_spans(node: &larder_core::Node) -> u64 {
///     node.trace_stats().map_or(0, |stats| stats.dropped.sum())
/// }
/// ```
#[derive(Default, Debug)]
#[non_exhaustive]
pub struct TraceStats {
    /// Spans that ended, including the dropped ones.
    pub finished: Counter,
    /// Spans that were lost, because the queue was full or closed or its consumer could not deliver them.
    pub dropped: Counter,
}

/// The finished spans of a node, in the order in which they ended. See the [module's example](super).
#[derive(Debug)]
pub struct SpanQueue {
    spans: mpsc::Receiver<Span>,
    stats: Arc<TraceStats>,
}

impl SpanQueue {
    /// Waits for the next span. Returns `None` once the node and its groups are gone.
    pub async fn next(&mut self) -> Option<Span> {
        self.spans.recv().await
    }

    /// Returns the next span if one is waiting.
    pub fn try_next(&mut self) -> Option<Span> {
        self.spans.try_recv().ok()
    }

    /// Returns the node's counters. A consumer that loses spans adds them to `dropped`.
    #[must_use]
    pub fn stats(&self) -> &TraceStats {
        &self.stats
    }
}

#[derive(Clone)]
pub(crate) struct Tracer(Arc<TracerInner>);

struct TracerInner {
    config: TraceConfig,
    clock: Arc<dyn Clock>,
    /// The wall clock minus the monotonic clock, in nanoseconds, wrapping.
    clock_offset: AtomicU64,
    /// Seeds `rngs`.
    rng: Mutex<fastrand::Rng>,
    rngs: ThreadLocal<RefCell<fastrand::Rng>>,
    spans: mpsc::Sender<Span>,
    stats: Arc<TraceStats>,
}

impl Tracer {
    pub(crate) fn new(config: TraceConfig, clock: Arc<dyn Clock>, seed: u64) -> Result<(Self, SpanQueue), Error> {
        if !(0.0..=1.0).contains(&config.sample_ratio) {
            return Err(Error::new(ErrorKind::Invalid, "sample_ratio must be from 0 to 1"));
        }
        let ((sender, spans), stats) = (mpsc::channel(QUEUED_SPANS_MAX), Arc::<TraceStats>::default());
        let inner = TracerInner {
            config,
            clock,
            clock_offset: AtomicU64::new(0),
            rng: Mutex::new(fastrand::Rng::with_seed(seed)),
            rngs: ThreadLocal::new(),
            spans: sender,
            stats: stats.clone(),
        };
        Ok((Self(Arc::new(inner)), SpanQueue { spans, stats }))
    }

    pub(crate) fn stats(&self) -> &TraceStats {
        &self.0.stats
    }

    /// Starts the span of a caller's request, if the task's context is sampled or the request is chosen as a root.
    pub(crate) fn start(&self, name: &'static str) -> Option<OpenSpan> {
        let parent = match TraceScope::with_current(|scope| Some((scope.headers.context, scope.is_foreign()))) {
            Some((context, _)) if !context.is_sampled => return None,
            Some((context, true)) => return Some(self.start_serving(name, TraceHeaders::with_current_state(context))),
            Some((context, false)) => SpanParent::Span(TraceHeaders::with_current_state(context)),
            None if self.with_rng(fastrand::Rng::f64) < self.0.config.sample_ratio => {
                SpanParent::Root(self.with_rng(|rng| rng.u128(1..)).to_be_bytes())
            }
            None => return None,
        };
        Some(OpenSpan::new(self.clone(), (name, SpanKind::Internal), parent, self.clock_offset()))
    }

    /// Like [`start`](Self::start), for a request that may leave the node. An unsampled context gets a span too, which
    /// only passes it on.
    pub(crate) fn start_or_pass_on(&self, name: &'static str) -> Option<OpenSpan> {
        self.start(name).or_else(|| Some(self.start_serving(name, TraceHeaders::current()?)))
    }

    /// Starts the span that handles a request from another process.
    pub(crate) fn start_serving(&self, name: &'static str, parent: TraceHeaders) -> OpenSpan {
        OpenSpan::new(self.clone(), (name, SpanKind::Server), SpanParent::Span(parent), self.clock_offset())
    }

    pub(super) fn new_span_id(&self) -> NonZeroU64 {
        NonZeroU64::new(self.with_rng(|rng| rng.u64(..))).unwrap_or(NonZeroU64::MIN)
    }

    pub(super) fn clock(&self) -> &dyn Clock {
        &*self.0.clock
    }

    pub(super) fn records_keys(&self) -> bool {
        self.0.config.records_keys
    }

    pub(super) fn submit(&self, span: Span) {
        self.0.stats.finished.add(1);
        if self.0.spans.try_send(span).is_err() {
            self.0.stats.dropped.add(1);
        }
    }

    fn with_rng<R>(&self, draw: impl FnOnce(&mut fastrand::Rng) -> R) -> R {
        draw(&mut self.0.rngs.get_or(|| RefCell::new(self.0.rng.lock().fork())).borrow_mut())
    }

    /// Returns what to add to the monotonic clock to get Unix time.
    ///
    /// The wall clock has only milliseconds, so each reading gives a lower bound of the offset. The highest bound is
    /// kept until a reading shows that the wall clock was set back.
    fn clock_offset(&self) -> u64 {
        let wall = self.0.clock.wall_ms().saturating_mul(NANOS_PER_MILLI);
        let bound = wall.wrapping_sub(self.0.clock.now().as_nanos());
        let known = self.0.clock_offset.load(Ordering::Relaxed);
        if known.wrapping_sub(bound) < 2 * NANOS_PER_MILLI {
            return known;
        }
        self.0.clock_offset.store(bound, Ordering::Relaxed);
        bound
    }
}
