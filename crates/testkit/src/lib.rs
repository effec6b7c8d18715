//! What the tests and benchmarks of several crates share: daemons, real servers, a faulty network, certificates and
//! clients.
//!
//! This crate is not published. The fakes and contract suites of the core's own traits are in
//! [`larder_core::testing`], where the core's unit tests and implementors of those traits can use them.

#![expect(clippy::expect_used, clippy::unwrap_used, reason = "a helper fails its test by panicking")]
#![expect(missing_docs, reason = "only tests use these items, and many names say it all")]

pub mod certificates;
pub mod child;
pub mod clock;
pub mod daemon;
pub mod env;
pub mod http;
pub mod isolation;
pub mod log;
pub mod loopback;
pub mod needs;
pub mod poll;
pub mod pool;
pub mod proxy;
pub mod servers;
