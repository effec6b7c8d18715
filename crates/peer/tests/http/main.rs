//! Tests the node-to-node HTTP transport over real sockets.

#![expect(clippy::unwrap_used, reason = "test helpers fail the test by panicking")]

mod contract;
mod foreign;
#[path = "../shared/proxy.rs"]
#[expect(dead_code, reason = "some helpers are used only by the gRPC tests")]
mod proxy;
