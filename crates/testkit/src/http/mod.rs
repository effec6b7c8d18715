//! Clients and servers that speak HTTP within the test's process.

pub mod channel;
pub mod client;
pub mod moves;
pub mod origin;
pub mod scripted;
pub mod server;
pub mod traffic;
