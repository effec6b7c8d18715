//! Membership and distributed lock backends for Larder.
//!
//! A node discovers its peers through [`larder_core::Membership`], which provides the current member list and its
//! updates. This crate has these implementations:
//!
//! - [`Static`]: a list supplied by the operator or the application. [`parse_member`] parses its entries.
//! - `dns` (feature `dns`): members come from the DNS records of a name.
//! - `gossip` (feature `gossip`): nodes discover each other without an external service.
//! - `Etcd` and `Consul` (features `etcd` and `consul`): nodes register themselves under a lease.
//!
//! The `locks` module implements [`larder_core::LockService`] with `EtcdLocks`, `ConsulLocks` and `RedisLocks`, each
//! behind the matching feature.
//!
//! This crate does not send cache requests to members or track whether those requests get through.

#![forbid(unsafe_code)]
// Printing panics on a closed pipe or a full disk, which would kill one of the node's tasks. Use `tracing` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[cfg(any(feature = "registry", feature = "redis"))]
mod backoff;
#[cfg(feature = "consul")]
mod consul;
#[cfg(feature = "dns")]
pub mod dns;
#[cfg(feature = "etcd")]
mod etcd;
#[cfg(feature = "gossip")]
pub mod gossip;
#[cfg(any(feature = "consul", feature = "etcd", feature = "redis"))]
pub mod locks;
mod member_entry;
#[cfg(feature = "registry")]
mod registry;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
mod static_list;
#[cfg(any(feature = "registry", feature = "redis"))]
mod tls;

#[cfg(feature = "consul")]
pub use consul::{Consul, ConsulConfig, ConsulScope};
#[cfg(feature = "etcd")]
pub use etcd::{ENDPOINTS_MAX as ETCD_ENDPOINTS_MAX, Etcd, EtcdConfig};
pub use member_entry::parse_member;
#[cfg(feature = "registry")]
pub use registry::{LEASE_TTL_MAX, LEASE_TTL_MIN, Registrant};
pub use static_list::Static;
#[cfg(any(feature = "registry", feature = "redis"))]
pub use tls::TlsFiles;

/// Items that only Larder's own crates need. They are not offered to users, and may change in any release.
#[doc(hidden)]
pub mod internal {
    #[cfg(feature = "etcd")]
    pub use crate::etcd::quota::EtcdQuotaWatch;
}
