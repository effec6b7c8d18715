//! Tests of the HTTP API, and of how the listener handles valid, slow, malformed and hostile connections.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "test helpers fail by panicking")]

mod admin;
mod answer;
mod api;
mod broken;
mod client;
mod cluster;
mod early_rejection;
mod fills;
mod framing;
mod fuzz;
mod limits;
mod locks;
mod peers;
mod shutdown;
mod uploads;
mod writes;
