//! Tests of the gRPC peer transport over real sockets.

mod batches;
mod contract;
mod deadlines;
mod edits_and_scans;
mod fairness;
mod faults;
mod faults_under_load;
mod forward_compatibility;
mod hostile;
mod large_values;
mod late;
mod many_callers;
mod many_tags;
mod protocol_versions;
mod recorded;
mod sizes;
mod slots;
#[cfg(feature = "simulation")]
mod slow_links;
mod views;
