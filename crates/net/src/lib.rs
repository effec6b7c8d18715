//! Code that Larder's crates share for calling other servers and for files. It knows nothing of keys, groups or nodes.
//!
//! Each public module except `causes`, `der`, `pattern` and `private_files` is behind a feature of the same name, and
//! `freshness` and `sharing` come with `headers`. The crate is internal: its API is hidden from rustdoc, and may change
//! in any release.

#![doc(hidden)]
#![forbid(unsafe_code)]

pub mod causes;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "client")]
mod connector;
pub mod der;
mod file;
#[cfg(feature = "headers")]
pub mod freshness;
#[cfg(feature = "headers")]
pub mod headers;
#[cfg(feature = "keys")]
pub mod keys;
pub mod pattern;
pub mod private_files;
#[cfg(feature = "headers")]
pub mod sharing;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "tls")]
mod verifier;

pub use file::{CREDENTIALS_LEN_MAX, check_file_len, read_file};

/// How long a connection to an origin or an application gets new requests. Without this limit, a busy connection would
/// never follow a change in DNS or in a load balancer. Dynamic DNS records usually have a TTL of about a minute.
pub const CONNECTION_AGE_MAX: std::time::Duration = std::time::Duration::from_secs(60);
