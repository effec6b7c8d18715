//! Larder is a distributed read-through cache. Each key is owned by one node and is loaded from its origin once, no
//! matter how many nodes and callers request it. After a write or an invalidation, no node serves an older value.
//!
//! Most programs need only these types:
//!
//! | Type | Purpose |
//! |---|---|
//! | [`Node`], from a [`NodeBuilder`] | This process's part of the cache. It finds the other nodes and opens groups. |
//! | [`GroupOf`], from a [`GroupOfBuilder`] | A cache with your key and value types, and the function that loads a value. |
//! | [`Error`], with its [`ErrorKind`] | Why a request has failed, and whether to retry it. |
//! | [`LoadError`], [`UpdateError`] | What your loader and your writer return when they fail. |
//! | [`ByteSize`] | A group's capacity. |
//!
//! The following tour leads from an empty project to three nodes in ten minutes. For a complete service with axum and
//! SQLite, read [`examples/axum_sqlite`](https://github.com/larder-cache/larder/tree/main/crates/larder/examples/axum_sqlite).
//!
//! ```console
//! $ cargo new shop && cd shop
//! $ cargo add --path ../larder/crates/larder --features gossip    # your checkout of Larder
//! $ cargo add tokio --features full
//! $ cargo add serde --features derive
//! ```
//!
//! # One node
//!
//! A [`Node`] has groups. A [group](GroupOf) has a key type, a value type and a loader:
//!
//! ```
//! use std::time::Duration;
//!
//! #[derive(serde::Serialize, serde::Deserialize, Debug)]
//! struct User { name: String, team: String }
//!
//! async fn find_user(id: i64) -> Result<Option<User>, std::io::Error> {
//!     println!("loading user {id}"); // Query your database here. `None` means "not found".
//!     Ok(Some(User { name: format!("user {id}"), team: "red".into() }))
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), larder::Error> {
//!     let node = larder::Node::builder().start().await?;
//!     let users = node
//!         .typed_group::<i64, User>("users")
//!         .ttl(Duration::from_secs(300))
//!         .tags(|user: &User| [format!("team:{}", user.team)])
//!         .load(find_user)
//!         .open()?;
//!
//!     println!("{:?}", users.get(42).await?); // loads
//!     println!("{:?}", users.get(42).await?); // does not
//!     users.invalidate_tags(["team:red"]).await?;
//!     println!("{:?}", users.get(42).await?); // loads again
//!     Ok(())
//! }
//! ```
//!
//! The loader runs once, even if many tasks request 42 concurrently. Cancelling one task does not affect the others. If
//! the loader fails or panics, only the tasks waiting for that load get an error. If only the caller can load a key, leave
//! the loader out and use [`get_with`](GroupOf::get_with).
//!
//! # Three nodes
//!
//! To join a cluster, a node needs a name, a port for its peers and a way to find them. Replace `main`:
//!
//! ```no_run
//! # #[derive(serde::Serialize, serde::Deserialize, Debug)] struct User;
//! # async fn find_user(id: i64) -> Result<Option<User>, std::io::Error> { Ok(None) }
//! # #[cfg(not(feature = "gossip"))] fn main() {}
//! # #[cfg(feature = "gossip")]
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let number: u16 = std::env::args().nth(1).ok_or("pass this node's number: 1, 2 or 3")?.parse()?;
//!     let node = larder::Node::builder()
//!         .name(format!("node-{number}"))
//!         .listen(format!("127.0.0.1:{}", 5280 + number))
//!         .gossip(format!("127.0.0.1:{}", 5290 + number), ["127.0.0.1:5291", "127.0.0.1:5292", "127.0.0.1:5293"])
//!         .start()
//!         .await?;
//!     let users = node.typed_group::<i64, User>("users").load(find_user).open()?;
//!     node.ready().await?; // has taken over its share of the keys
//!
//!     for (id, user) in users.get_many(1..=5).await {
//!         println!("{id}: {:?}", user?);
//!     }
//!     tokio::signal::ctrl_c().await?;
//!     node.shutdown().await; // hands this node's values to the others
//!     Ok(())
//! }
//! ```
//!
//! Run `cargo run 1`, `cargo run 2` and `cargo run 3` in three terminals. Only the first loads the five users. Stop any
//! node with Ctrl-C and start it again: still nothing is loaded, because values move with their keys.
//!
//! Nodes on several machines also need [`advertise`](NodeBuilder::advertise), [`cluster`](NodeBuilder::cluster),
//! `gossip_key`, and `tls` or [`insecure`](NodeBuilder::insecure). If one is missing, `start` fails and names it.
//!
//! # Further reading
//!
//! | To | Use | Feature |
//! |---|---|---|
//! | find members in another way | [`members`](NodeBuilder::members), `dns`, `etcd` or `consul` on the [builder](NodeBuilder) | of that name |
//! | encrypt the calls between nodes, and require tokens | `tls` and `token` on the builder | `tls` |
//! | serve peers on your own port | [`Node::peer_service`] | |
//! | write to the origin through the cache | [`write_through`](GroupOfBuilder::write_through) | |
//! | choose an encoding, or skip decoding | [`encoding`], [`keep_decoded`](GroupOfBuilder::keep_decoded) | `postcard` |
//! | keep more values in a full group, with zstd | nothing else | `compress` |
//! | cache bytes, and see versions and ages | [`Node::group`], [`untyped`] | |
//! | use a ready-made loader | `larder::origin` | `origin-http`, `origin-postgres` and others |
//! | watch the cache | [`Node::metrics_text`], [`GroupOf::events`] | |
//! | report through the `metrics` crate | `Node::record_metrics` | `metrics` |
//! | serve metrics, health checks and the HTTP API | `Node::router` | `axum` |
//! | cache a handler's responses | `CacheLayer` | `tower` |
//! | load many keys with one query, with a pool | [`load_many_with`](GroupOfBuilder::load_many_with) | |
//! | change a value atomically | [`GroupOf::update`] | |
//! | change what values mean in a rolling deploy | [`schema_version`](GroupOfBuilder::schema_version) | |
//! | fail one key without suspecting the origin | [`Error::for_one_key`] | |
//! | test with a cluster in one process and paused time | `TestCluster` | `test-util` |
//! | take a cluster-wide lock | [`Node::lock`] | |
//!
//! [`Error`] lists the ways a request can fail, and [`larder_core`] has the less common operations.

#![forbid(unsafe_code)]
// Printing panics on a closed pipe or a full disk, which would kill one of the node's tasks. Log with `tracing`
// instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod clock;
#[cfg(feature = "origin-journal")]
mod clock_reservation;
mod facade;
mod group;
#[cfg(feature = "http-api")]
#[doc(hidden)]
pub mod http_api;
#[cfg(feature = "tower")]
mod layer;
mod loader;
mod metrics;
mod node;
#[cfg(any(feature = "http-api", feature = "tower"))]
mod page_tags;
#[cfg(any(feature = "http-api", feature = "tower"))]
mod range;
mod readiness;
#[cfg(feature = "axum")]
mod router;
mod snapshot;
mod store;
mod typed;

/// Items that only Larder's own crates need. They are not offered to users, and may change in any release.
#[doc(hidden)]
pub mod internal {
    #[cfg(feature = "http-api")]
    pub use crate::http_api::api::UNKNOWN_HOST_HEADER;
    #[cfg(feature = "tower")]
    pub use crate::layer::proxy::*;
    #[cfg(feature = "simulation")]
    pub use crate::node::simulation::SimulatedHost;
    pub use crate::{
        metrics::{ClientCounts, ProxyStats},
        node::{
            drain::{COPY_OVERTIME_MAX, DrainBudget},
            server::{RegistryHandle, ServerPorts, ServerSetup, SettingNames},
            start_condition::StartCondition,
        },
        snapshot::{KeptGroup, Snapshots},
    };
}

// Runs the manual's Rust examples as doc tests.
#[cfg(doctest)]
mod manual {
    #[cfg(feature = "gossip")]
    #[doc = include_str!("../../../README.md")]
    mod readme {}
    #[cfg(all(feature = "etcd", feature = "gossip", feature = "origin-journal", feature = "tls"))]
    #[doc = include_str!("../../../docs/library/embedding.md")]
    mod embedding {}
    #[cfg(feature = "test-util")]
    #[doc = include_str!("../../../docs/library/typed.md")]
    mod typed {}
    #[doc = include_str!("../../../docs/concepts/fills.md")]
    mod fills {}
    #[doc = include_str!("../../../docs/library/migrating.md")]
    mod migrating {}
    #[doc = include_str!("../../../docs/concepts/locks.md")]
    mod locks {}
    #[cfg(feature = "axum")]
    #[doc = include_str!("../../../docs/library/axum.md")]
    mod axum {}
    #[doc = include_str!("../tests/embedded/programs_0_2_0/manual.md")]
    mod release_0_2_0 {}
}

pub use bytesize::ByteSize;
pub use facade::*;
pub use larder_cluster as cluster;
pub use larder_core as core;
pub use larder_core::{Error, ErrorKind, LoadError, LockGuard, UpdateError};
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
#[cfg(feature = "tower")]
pub use layer::CacheLayer;
#[cfg(feature = "test-util")]
pub use node::TestCluster;
pub use node::{Node, NodeBuilder};
pub use typed::{GroupOf, GroupOfBuilder};
