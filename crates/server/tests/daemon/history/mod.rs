//! Records client histories against a cluster and checks them for the consistency guarantees.
//!
//! The [`torture`] and [`strong`] tests run [`clients`], which log the start, end and outcome of each request
//! ([`record`]). Two black-box checkers verify the result:
//!
//! - [`freshness`] checks `consistency = "eventual"`: no read is older than a write acknowledged before it began.
//! - [`linearizability`] checks `consistency = "strong"`: the operations on each key are linearizable.

mod clients;
mod freshness;
mod ledger;
mod linearizability;
mod record;
mod strong;
mod torture;
