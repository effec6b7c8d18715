//! Tests of a node inside a program's own web server: the router and the caching layer.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod layer_cluster;
mod layer_rules;
mod router;
mod server;
