//! Tests of the gRPC peer transport over real sockets.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "test helpers fail the test by panicking")]

mod batches;
mod contract;
mod deadlines;
mod fairness;
mod faults;
mod faults_under_load;
mod forward_compatibility;
mod hostile;
mod large_values;
mod many_callers;
#[path = "../shared/node.rs"]
mod node;
#[path = "../shared/proxy.rs"]
mod proxy;
#[path = "../shared/raw.rs"]
#[expect(dead_code, reason = "shared with the fuzz tests")]
mod raw;
mod recorded;
#[path = "../shared/schema.rs"]
mod schema;
mod sizes;
mod slots;
mod views;
