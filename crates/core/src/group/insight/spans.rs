//! The spans of a group's operations. `docs/operating/monitoring.md` lists their names and attributes.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::{
    Error, Key,
    flight::Leader,
    group::{
        answer::{Answer, Outcome},
        cache::LocalCache,
        fetch::FlightResult,
        host::GroupHost,
    },
    message::{PeerWrite, WriteOp},
    store::Tier,
    trace::{OpenSpan, SpanHandle, SpanKind, TraceHeaders, Tracer},
};

pub(in crate::group) struct GroupSpans {
    cache: Arc<LocalCache>,
    tracer: Option<Tracer>,
}

impl GroupSpans {
    pub(in crate::group) fn new(host: &GroupHost, cache: &Arc<LocalCache>) -> Self {
        Self { cache: cache.clone(), tracer: host.tracer.clone() }
    }

    #[inline]
    pub(in crate::group) fn is_tracing(&self) -> bool {
        self.tracer.is_some()
    }

    /// Starts the span of a caller's request, if the request is traced.
    #[inline]
    pub(in crate::group) fn start(&self, name: &'static str, key: Option<&[u8]>) -> Option<OpenSpan> {
        Some(self.describe(self.tracer.as_ref()?.start_or_pass_on(name)?, key))
    }

    pub(in crate::group) fn start_serving(
        &self,
        name: &'static str,
        key: &Key,
        parent: TraceHeaders,
    ) -> Option<OpenSpan> {
        Some(self.describe(self.tracer.as_ref()?.start_serving(name, parent), Some(key.as_bytes())))
    }

    #[cold]
    fn describe(&self, span: OpenSpan, key: Option<&[u8]>) -> OpenSpan {
        span.set("larder.group", self.cache.name().to_string());
        key.into_iter().for_each(|key| span.set_key(key));
        span
    }

    /// Records a hit. Its span starts after the lookup, which takes less time than reading the clock twice.
    #[cold]
    #[inline(never)]
    pub(in crate::group) fn trace_hit(&self, key: &[u8], answer: &Answer) {
        if let Some(span) = self.tracer.as_ref().and_then(|tracer| tracer.start("larder.get")) {
            let span = self.describe(span, Some(key));
            describe_answer(&span, answer);
            span.end();
        }
    }

    /// Gives a new flight a span, if the request that leads it is traced. Returns the flight's span.
    #[inline]
    pub(in crate::group) fn trace_flight<'a>(
        &self,
        leader: &'a Leader<FlightResult>,
        to: &'static str,
    ) -> Option<&'a SpanHandle> {
        self.tracer.as_ref()?;
        leader.span().or_else(|| {
            let span = self.describe(OpenSpan::child_of_current("larder.flight", SpanKind::Internal)?, None);
            span.set("larder.flight.to", to);
            Some(
                leader
                    .set_span(span, |result| if let FlightResult::Failed(error) = result { Some(error) } else { None }),
            )
        })
    }

    /// Starts the span of a caller's write, if it is traced.
    #[inline]
    pub(in crate::group) fn start_write(&self, write: &PeerWrite) -> Option<OpenSpan> {
        let span = self.start("larder.write", Some(write.key.as_bytes()))?;
        describe_write(&span, write);
        Some(span)
    }

    /// Starts the span of a caller's edit, if it is traced.
    pub(in crate::group) fn start_edit(&self, key: &[u8]) -> Option<OpenSpan> {
        self.start("larder.write", Some(key)).inspect(|span| span.set("larder.operation", "edit"))
    }

    /// Starts the span of a write that a peer forwarded, if it is traced.
    #[inline]
    pub(in crate::group) fn start_served_write(&self, write: &PeerWrite) -> Option<OpenSpan> {
        let span =
            self.start_serving("larder.serve.write", &write.key, TraceHeaders::with_current_state(write.trace?))?;
        describe_write(&span, write);
        Some(span)
    }
}

/// Runs `work` within `span`, and ends the span with its result.
#[cold]
pub(in crate::group) fn run_in<'a, T: 'a>(
    span: OpenSpan,
    work: BoxFuture<'a, Result<T, Error>>,
    describe: fn(&SpanHandle, &T),
) -> BoxFuture<'a, Result<T, Error>> {
    Box::pin(async move {
        let result = span.around(work).await;
        result.iter().for_each(|output| describe(&span, output));
        span.end_as(&result);
        result
    })
}

pub(in crate::group) fn describe_answer(span: &SpanHandle, answer: &Answer) {
    let outcome = match answer.outcome {
        Outcome::Hit(Tier::Main) => "hit",
        Outcome::Hit(Tier::Hot | Tier::StandIn) => "hot",
        Outcome::Stale { .. } => "stale",
        Outcome::Miss { source, collapsed, .. } => {
            span.set("larder.source", source.as_str());
            span.set("larder.collapsed", collapsed);
            "miss"
        }
    };
    span.set("larder.outcome", outcome);
    span.set("larder.found", answer.value.is_some());
}

fn describe_write(span: &SpanHandle, write: &PeerWrite) {
    let operation = match write.op {
        WriteOp::Put { .. } => "put",
        WriteOp::Delete => "delete",
        WriteOp::Invalidate { .. } => "invalidate",
    };
    span.set("larder.operation", operation);
}
