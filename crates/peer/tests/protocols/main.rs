//! Tests of the protocols between nodes and of the gRPC client API, over real sockets.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod cache;
mod fuzz;
mod grpc;
mod http;
mod node;
mod raw;
mod schema;
