//! Records client histories against a cluster and checks them for the consistency guarantees.
//!
//! The [`torture`] and [`strong`] tests run [`clients`], which log the start, end and outcome of each request
//! ([`record`]). The simulator's checkers verify the result. Unlike the simulator, these tests have real threads,
//! transports and membership.

pub(super) mod clients;
mod ledger;
mod record;
mod strong;
pub(super) mod torture;
