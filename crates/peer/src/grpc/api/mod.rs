//! Client messages and services, generated from `proto/larder/v1`. `cache_client` and `lock_client` work with any
//! tonic-compatible connection.

// The node's side of these services.
mod cache_service;
mod call;
pub(super) mod client_services;
mod health;
mod lock_service;
mod reflection;

pub use self::generated::*;

#[allow(clippy::allow_attributes, clippy::allow_attributes_without_reason, missing_docs, reason = "generated code")]
mod generated {
    include!("../generated/larder.v1.rs");
}
