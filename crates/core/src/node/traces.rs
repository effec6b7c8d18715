//! Turns a node's [tracing](crate::trace) on.

use super::Node;
use crate::{
    Error, ErrorKind,
    trace::{SpanQueue, TraceConfig, TraceStats, Tracer},
};

impl Node {
    /// Turns tracing on, and returns the queue of finished spans. Call it once, before opening a group.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `config` is invalid, a group is open, or tracing is already on.
    pub fn start_tracing(&self, config: TraceConfig) -> Result<SpanQueue, Error> {
        // Nodes that share a seed must still issue different IDs.
        let seed = self.0.cluster.with_rng(|rng| rng.u64(..))
            ^ u64::from(self.identity().incarnation()) << 32
            ^ self.clock().wall_ms();
        let (tracer, spans) = Tracer::new(config, self.0.cluster.clock().clone(), seed)?;
        if !self.groups().is_empty() || self.0.tracer.set(tracer).is_err() {
            return Err(Error::new(ErrorKind::Invalid, "call start_tracing once, before the first group is opened"));
        }
        Ok(spans)
    }

    /// Returns the counters of spans, or `None` if tracing is off.
    #[inline]
    #[must_use]
    pub fn trace_stats(&self) -> Option<&TraceStats> {
        self.0.tracer.get().map(Tracer::stats)
    }
}
