//! Checks, and on request rewrites, the files that are generated and committed.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod protos;
mod public_api;
