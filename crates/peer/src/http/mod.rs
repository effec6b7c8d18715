//! Client and server for the golang/groupcache peer protocol.
//!
//! A get is `GET /_groupcache/{group}/{key}` with a protobuf response, so Larder and Go nodes can share a cluster.
//! Between Larder nodes, `headers` add the value's version and age, "not found" results, error kinds and timeouts.
//! Writes use the owner's client API.
//!
//! The protocol has no leases, claims or handoff, so nodes do not cache values fetched with it. This module opens no
//! listener: the caller mounts `groupcache::serve` in its own HTTP server.
//!
//! - [`HttpTransport`] creates links to peers, each with a small connection pool.
//! - `groupcache` serves peer requests.
//! - `path` encodes keys in URLs.

mod client;
#[doc(hidden)]
pub mod groupcache;
#[doc(hidden)]
pub mod headers;
mod liveness;
mod message;
#[doc(hidden)]
pub mod path;
mod pool;

pub use client::{HttpTransport, SecureConnector};
