//! Tests of the HTTP API, and of how the listener handles valid, slow, malformed and hostile connections.

mod admin;
mod api;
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
