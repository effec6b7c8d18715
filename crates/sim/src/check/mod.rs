//! Checkers for the promises in `docs/concepts/consistency.md`, `locks.md` and `fills.md`.
//!
//! Each reads the [`Operation`]s on one key, sorted by start time, and knows nothing of the cluster that served them.

pub mod counters;
pub mod exclusion;
pub mod expiry;
pub mod freshness;
pub mod linearizability;
pub mod loads;
mod operation;
pub mod versions;

pub use self::operation::{Allowances, OpKind, Operation, Outcome, Period, Version, Violation, WriteId, overlap};
