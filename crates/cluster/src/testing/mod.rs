//! Runs real etcd, Consul and Redis servers as processes that tests can stop, kill and pause.
//!
//! Requires the `testing` feature and is not used in production. Use [`needs`](larder_core::testing::needs::needs) to
//! check whether a server is installed.

#![allow(
    clippy::allow_attributes,
    clippy::expect_used,
    clippy::unwrap_used,
    reason = "test helpers panic on failure, and some are unused without their feature"
)]

mod clock;
#[cfg(feature = "consul")]
mod consul;
#[cfg(feature = "etcd")]
mod etcd;
mod log;
mod process;
#[cfg(feature = "registry")]
mod proxy;
#[cfg(feature = "redis")]
mod redis;
#[cfg(all(test, any(feature = "consul", feature = "etcd")))]
mod scripted;
#[cfg(all(test, any(feature = "registry", feature = "redis")))]
mod test_ca;

pub use clock::BootClock;
#[cfg(feature = "consul")]
pub use consul::ConsulServer;
#[cfg(feature = "etcd")]
pub use etcd::EtcdServer;
pub use log::LogCapture;
pub use process::Server;
#[cfg(feature = "registry")]
pub use proxy::Proxy;
#[cfg(feature = "redis")]
pub use redis::RedisServer;
#[cfg(all(test, any(feature = "consul", feature = "etcd")))]
pub(crate) use scripted::ScriptedServer;
#[cfg(all(test, any(feature = "registry", feature = "redis")))]
pub(crate) use test_ca::TestCa;
