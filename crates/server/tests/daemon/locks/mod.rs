//! Locks that the cluster or an external service manages.

mod in_cluster;
mod load_lock;
mod owners;
pub(super) mod services;
