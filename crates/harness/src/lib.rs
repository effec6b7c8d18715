//! Runs several nodes in one process: the [`cluster`] of a test, and the [`network`] and the [`database`] that it shares
//! with the simulator.
//!
//! The tests of the protocol are in this crate's `tests/in_process`.

#![cfg(feature = "simulation")]

pub mod cluster;
pub mod database;
pub mod network;
