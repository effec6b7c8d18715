//! Lets Redis clients use a Larder cluster as if it were one standalone server, or a Redis Cluster.
//!
//! [`RedisServer`] serves strings, counters, expiry, hashes, sets, sorted sets, scripts and pub/sub, over RESP2 and
//! RESP3. `docs/reference/redis.md` lists the commands, and what differs from Redis.
//!
//! A request passes through these modules:
//!
//! 1. `connection` reads it, and `wire` parses it.
//! 2. `session` finds it in `commands`, checks its permissions, and answers it unless it names keys. `session` also
//!    runs the requests that need several keys at once, such as a watched transaction. On the port for cluster clients,
//!    `cluster` may send the client to another node instead.
//! 3. `batch` sorts a pipeline or transaction by key, and makes one get, put or edit of each key's commands.
//! 4. `key` and `script` implement the commands. They do no I/O, so the same code runs on a value that a get has
//!    fetched and, through `editor`, at the key's owner.
//! 5. `pubsub` publishes the messages that the commands have returned.

#![warn(clippy::print_stdout, clippy::print_stderr)]

mod batch;
mod clients;
mod cluster;
mod commands;
mod connection;
mod cut_off;
mod database;
mod editor;
mod glob;
mod key;
mod prefixes;
mod pubsub;
mod script;
mod server;
mod session;
#[cfg(test)]
mod tests;
mod timing;
mod transit;
mod unsupported;
mod wire;

#[doc(inline)]
pub use larder_peer::{RedisStats, SlowCommand};
pub use server::{RedisConfig, RedisServer};

/// Items that only Larder's own crates need. They are not offered to users, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::cluster::{AnnouncedAddress, redirect_last_clients};
}
