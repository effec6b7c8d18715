//! Larder's built-in origins ([`HttpOrigin`], [`SqliteOrigin`], [`DirectoryOrigin`], `ObjectOrigin`, `PostgresOrigin`
//! and `RedisOrigin`), and the write-behind `journal` with its flusher.
//!
//! Each origin implements [`Loader`](larder_core::Loader) and [`Store`](larder_core::Store). The caller enforces
//! concurrency limits and timeouts; an origin bounds only the resources that cancelled operations may still hold.
//! Dropping the future of a load or write is always safe, but leaves the outcome of a write unknown.
//!
//! | origin | writes with | fences stale writes |
//! |---|---|---|
//! | `http` | PUT or DELETE | if the server does |
//! | `sqlite`, `postgres` | the `upsert` and `delete` statements | if they use `$3` |
//! | `directory` | an atomic rename over the old file | no |
//! | `redis` | SET and DEL | no |
//! | `object` | PUT (conditional if supported) and DELETE | puts only, if the store supports it |
//!
//! Each origin is behind a feature named after its module. `directory`, `http` and `sqlite` are enabled by default. The
//! journal requires the `journal` feature.

#![forbid(unsafe_code)]
// Printing panics on a closed pipe or a full disk, which would kill one of the node's tasks. Use `tracing` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[cfg(feature = "journal")]
pub mod behind;
#[cfg(any(feature = "directory", feature = "journal", feature = "sqlite"))]
mod blocking;
mod config_error;
#[cfg(any(
    feature = "directory",
    feature = "http",
    feature = "object",
    feature = "postgres",
    feature = "redis",
    feature = "sqlite"
))]
mod definition;
#[cfg(feature = "directory")]
pub mod directory;
#[cfg(feature = "journal")]
#[doc(hidden)]
pub mod flush;
#[cfg(all(test, any(feature = "http", feature = "postgres")))]
mod fuzz;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "journal")]
pub mod journal;
#[cfg(feature = "object")]
pub mod object;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "redis")]
pub mod redis;
#[cfg(any(feature = "postgres", feature = "redis"))]
mod renewal;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod shared;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod sql;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(feature = "journal")]
pub mod storage;
#[cfg(any(feature = "http", feature = "postgres"))]
mod tls;

pub use config_error::ConfigError;
#[cfg(feature = "directory")]
pub use directory::DirectoryOrigin;
#[cfg(feature = "http")]
pub use http::{HttpConfig, HttpOrigin};
#[cfg(feature = "object")]
pub use object::{ObjectConfig, ObjectOrigin};
#[cfg(feature = "postgres")]
pub use postgres::{Explanation, PostgresChanges, PostgresConfig, PostgresOrigin};
#[cfg(feature = "redis")]
pub use redis::{RedisChanges, RedisConfig, RedisOrigin};
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub use sql::SqlFormat;
#[cfg(feature = "sqlite")]
pub use sqlite::{SqliteConfig, SqliteOrigin};

/// Items that only Larder's own crates need. They are not offered to users, and may change in any release.
#[doc(hidden)]
pub mod internal {
    #[cfg(any(feature = "postgres", feature = "redis"))]
    pub use crate::renewal::feed::{FeedSource, FeedSubscription, RenewedFeed};
}

/// Builds the error for a value that exceeds the request's size limit.
#[cfg(any(feature = "directory", feature = "http", feature = "postgres", feature = "redis", feature = "sqlite"))]
fn too_large(value_len_max: usize) -> larder_core::Error {
    let message = format!("the value at the origin has more than {value_len_max} bytes, the group's max_value");
    larder_core::Error::new(larder_core::ErrorKind::TooLarge, message)
}

#[cfg(any(feature = "http", feature = "postgres", feature = "redis"))]
/// Returns the message of the innermost source error, which is usually the most specific. It may quote
/// the origin, so it is escaped and shortened.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    larder_core::Excerpt(larder_net::causes::root_cause(error)).to_string()
}

/// Returns the cause and the cure if a request failed over a certificate. It may quote the origin's names.
#[cfg(any(feature = "http", feature = "redis"))]
fn certificate_advice(error: &dyn std::error::Error) -> Option<String> {
    let advice = larder_net::causes::certificate_advice(error, "ca_file", "cert_file and key_file")?;
    Some(larder_core::Excerpt(advice).to_string())
}

/// Completes a sentence about an origin that gave no connection.
#[cfg(any(feature = "http", feature = "redis"))]
fn describe_unreached(error: &dyn std::error::Error) -> String {
    match certificate_advice(error) {
        Some(advice) => format!("can't be reached: {advice}"),
        None => format!("can't be reached ({}): check that it is running and that url is correct", root_cause(error)),
    }
}
