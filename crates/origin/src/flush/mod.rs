//! Flushes write-behind records from the [journal](crate::journal) to the origin.
//!
//! [`Flusher`] is a state machine without I/O that schedules the flushes. [`Flush`] drives it, with one instance per
//! group.
//!
//! - A write waits for `write_delay`. Then only the key's newest write is sent, and the older ones count as done (B2).
//! - A key has one flush in flight at a time, in version order. The next starts only after the previous result is
//!   saved to disk, which may include another node's disk (B5).
//! - Keys are batched if the origin supports it. A failed key is retried with full jitter while other keys proceed.
//! - An origin that is down gets one batch at a time, and the keys take turns.
//! - A write that the origin rejects permanently becomes a dead letter. If the rejection may be temporary (a missing
//!   parent row, for example), the write is retried for five minutes first.
//! - When a slot moves to another node, its in-flight flushes finish and no new ones start (C2).
//!
//! **This module knows nothing about nodes.** The [`Ledger`] tells peers what was flushed, so that they drop their
//! replicas. The [`FlushLimit`] shares the origin's concurrency limit with loads.

mod driver;
mod outage;
mod state;

pub use driver::{BATCHES_UNDER_WAY_MAX, Flush, FlushConfig, FlushLimit, FlushStats, Ledger};
pub use larder_core::behind::{Settled, Settlement};
pub use state::{Batch, Flusher, Outcome, RETRY_MAX, RETRY_MIN};
