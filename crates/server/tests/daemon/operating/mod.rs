//! Starting, reloading and stopping a daemon, and the resources that it uses.

mod access_log;
pub(super) mod data_dir;
mod default_dir;
pub(super) mod lifecycle;
mod log_failures;
mod memory;
mod probes;
mod quorum;
mod reachability;
mod rejected_queries;
pub(super) mod reload;
pub(super) mod secrets;
mod stored_files;
mod warm_restart;
