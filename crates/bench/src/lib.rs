//! A load generator. A [`Distribution`] chooses the keys, a [`Plan`] and its [`Pace`] schedule the requests, and a
//! [`Report`] holds the latencies.
//!
//! The generator is independent of any cache: the caller supplies a function from a key index to a future. It can
//! therefore drive in-process nodes, a daemon over HTTP, or other systems. The crate is internal: its API is hidden
//! from rustdoc, and may change in any release.
//!
//! ```
//! use std::time::Duration;
//! use larder_bench::{Distribution, Load, Outcome, Pace, Plan};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! let plan = Plan {
//!     distribution: Distribution::Zipf { exponent: 0.99 },
//!     keys: 10_000,
//!     pace: Pace::Closed { callers: 8 },
//!     duration: Duration::from_millis(20),
//!     seed: 1,
//! };
//! let load = Load::start(&plan, |key| async move { if key < 9_000 { Outcome::Found } else { Outcome::NotFound } });
//! let report = load.finish().await;
//! println!("{:.0} gets/s, p99 {:.1} µs", report.gets_per_second, report.latency.p99_us);
//! # assert!(report.gets > 0 && report.failed == 0);
//! # }
//! ```

#![doc(hidden)]
#![forbid(unsafe_code)]

mod distribution;
mod interleave;
mod load;
mod report;
mod scaled;
mod timetable;
mod zipf;

pub use distribution::{Distribution, DistributionError, Keys};
pub use interleave::{Spread, interleave};
pub use load::{CALLERS_MAX, Load, Outcome, Pace, Plan};
pub use report::{Latency, Report};
pub use scaled::Scaled;
pub use zipf::Zipf;
