//! Larder is a distributed read-through cache. Each key is owned by one node and is loaded from its origin once, no
//! matter how many nodes and callers request it.
//!
//! # Embedding a cache
//!
//! A [`Node`] has [groups](Group), and each group has a loader. Most programs only need [`Group::get`]:
//!
//! ```
//! use std::time::Duration;
//! use larder::{ByteSize, Key, Node, loader_fn};
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
//! let node = Node::builder().name("a").start().await?;
//! let loader = loader_fn(|key: Key| async move {
//!     // Query a database or a service here.
//!     Ok::<_, std::io::Error>(Some(format!("the value of {}", key.as_bytes().escape_ascii())))
//! });
//! let users = node.group("users", loader).capacity(ByteSize::mib(64)).ttl(Duration::from_secs(300)).open()?;
//! let value = users.get("42").await?.expect("this loader always finds something");
//! assert_eq!(&value[..], b"the value of 42");
//! # Ok(()) }
//! ```
//!
//! The loader runs once, even if many tasks request `"42"` concurrently. Cancelling one task does not affect the
//! others. If the loader panics, only the tasks waiting for that load get an error.
//!
//! # Running a cluster
//!
//! Give each node a name and a [membership](cluster), which lists all nodes and their addresses. Requests are then
//! forwarded to the key's owner, so each key is stored once and loaded once. `cluster::Static` is a list that your
//! program supplies and can replace at runtime.
//!
//! # Further reading
//!
//! - [`typed_loader_fn`] and [`Group::typed`]: values of your own type.
//! - [`Group::lookup`]: a value's version, age and source.
//! - `larder::origin`: ready-made loaders (features `origins`, `postgres` and `redis`).
//! - [`GroupBuilder`]: group settings such as TTL, stale windows and limits.
//! - [`Error`]: the ways a request can fail.
//! - [`larder_core`]: a tour of the internals.

#![forbid(unsafe_code)]
// Printing panics on a closed pipe or a full disk, which would kill one of the node's tasks. Log with `tracing`
// instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod clock;
#[cfg(feature = "origin-journal")]
mod clock_reservation;
mod group;
#[cfg(feature = "http-api")]
#[doc(hidden)]
pub mod http_api;
#[cfg(feature = "tower")]
mod layer;
#[doc(hidden)]
pub mod lifecycle;
mod loader;
mod metrics;
mod node;
#[cfg(feature = "axum")]
mod router;
mod store;
mod typed;

// Runs the manual's Rust examples as doc tests.
#[cfg(doctest)]
mod manual {
    #[doc = include_str!("../../../README.md")]
    mod readme {}
    #[doc = include_str!("../../../docs/guide.md")]
    mod guide {}
    #[cfg(feature = "gossip")]
    #[doc = include_str!("../../../docs/embedding.md")]
    mod embedding {}
    #[doc = include_str!("../../../docs/locks.md")]
    mod locks {}
    #[cfg(feature = "axum")]
    #[doc = include_str!("../../../docs/axum.md")]
    mod axum {}
}

pub use bytesize::ByteSize;
pub use clock::SystemClock;
pub use group::{Group, GroupBuilder};
pub use larder_cluster as cluster;
pub use larder_core as core;
pub use larder_core::{
    Answer, Change, Clock, Error, ErrorKind, GroupConfig, Key, LoadError, LoadRequest, Loaded, Loader, LockGuard,
    LockService, Locks, Member, Members, Membership, Outcome, Ring, Store, Transport, Update, UpdateError, Value,
    Version,
    group::Event,
    store::{Policy, Tag, Tags},
};
#[cfg(any(
    feature = "origin-directory",
    feature = "origin-http",
    feature = "origin-journal",
    feature = "origin-postgres",
    feature = "origin-redis",
    feature = "origin-sqlite",
))]
pub use larder_origin as origin;
pub use larder_peer as peer;
pub use larder_peer::grpc::PeerEndpoint;
#[cfg(feature = "tower")]
pub use layer::{CacheBody, CacheLayer, CacheService};
pub use loader::{LoaderFn, loader_fn};
pub use node::{Node, NodeBuilder};
pub use store::{StoreFn, store_fn, typed_store_fn};
#[cfg(feature = "postcard")]
pub use typed::Postcard;
pub use typed::{
    AsKey, Encoding, Events, GroupKey, GroupOf, GroupOfBuilder, Json, KeyBuffer, TypedGroup, typed_loader_fn,
};
