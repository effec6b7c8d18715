//! What Larder's crates share for calling other servers. It knows nothing of keys, groups or nodes.
//!
//! Each public module but [`causes`] is behind a feature of its name. The crate is internal: its API may change in any
//! release.

#![forbid(unsafe_code)]

pub mod causes;
#[cfg(feature = "client")]
pub mod client;
mod file;
#[cfg(feature = "headers")]
pub mod headers;
#[cfg(feature = "tls")]
pub mod tls;

pub use file::read_file;
