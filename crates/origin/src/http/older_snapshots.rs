//! Decides which values of a snapshot of 0.1.1 or earlier are restored.
//!
//! By default, version 0.1.1 cached responses against their `Cache-Control`, and cached the body of a put.

use std::time::Duration;

use larder_core::Value;

use super::{CacheControlUse, HttpOrigin};

/// Returns whether `origin` could have cached `value` too. That version kept the origin's rules for clients with each
/// value, and they show which responses are private or have expired.
pub(super) fn accepts(origin: &HttpOrigin, value: &Value, age: Duration, was_put: bool) -> bool {
    let reuse = value.reuse();
    let is_uncacheable = reuse.no_store || reuse.clients_keep.is_some_and(|lifetime| lifetime <= age);
    let breaks_cache_control = is_uncacheable && origin.cache_control == CacheControlUse::Shortens;
    let may_be_request_body = was_put && origin.reads_back;
    !breaks_cache_control && !may_be_request_body
}
