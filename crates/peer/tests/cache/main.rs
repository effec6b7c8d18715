//! Tests of the gRPC client API, using tonic clients against a real listener.

#![expect(clippy::unwrap_used, reason = "test helpers fail the test by panicking")]

mod calls;
mod channel;
mod limits;
mod locks;
mod node;
mod services;
