//! What Larder's crates share for calling other servers. It knows nothing of keys, groups or nodes.
//!
//! Each module but [`causes`] is behind a feature of its name. The crate is internal: its API may change in any release.

#![forbid(unsafe_code)]

pub mod causes;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "headers")]
pub mod headers;
#[cfg(feature = "tls")]
pub mod tls;
