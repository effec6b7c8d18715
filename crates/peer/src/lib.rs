//! The implementations of [`larder_core::Transport`], which carries the messages between Larder nodes.
//!
//! [`grpc`] batches requests and responses on a long-lived stream and is by far the faster transport. [`http`]
//! implements the golang/groupcache protocol, so it also works with Go nodes. This crate only moves messages. The core
//! crate decides what to send and how to respond. [`accept`] is the accept loop that all listeners share, and
//! [`security`] authenticates their callers.

#![forbid(unsafe_code)]
// Printing panics on a closed pipe or a full disk, which would take down part of the node. Use `tracing` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod accept;
pub mod grpc;
pub mod http;
mod redis_stats;
pub mod security;

pub use redis_stats::{RedisStats, SlowCommand};

/// Items that only Larder's own crates need. They are not offered to users, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::grpc::link::exchange::UnfinishedWork;
    #[cfg(feature = "tls")]
    pub use crate::security::guard::expiry::{CertificateLifetime, ExpiryWarnings};
}
