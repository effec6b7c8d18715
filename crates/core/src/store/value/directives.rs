//! [`Reuse`] holds an origin's caching directives other than the TTL.

use std::time::Duration;

/// An origin's caching directives other than the TTL, modelled on HTTP `Cache-Control` (RFC 9111, RFC 5861). By default
/// the group's settings apply.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{Reuse, Value};
///
/// // must-revalidate, max-age=60
/// let reuse = Reuse {
///     clients_keep: Some(Duration::from_secs(60)),
///     stale_while_revalidate: Some(Duration::ZERO),
///     stale_if_error: Some(Duration::ZERO),
///     ..Reuse::default()
/// };
/// assert_eq!(Value::from("x").with_reuse(reuse).reuse(), reuse);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Reuse {
    /// Clients, and caches between them and Larder, must not store the value at all. If it is loaded with a TTL of
    /// zero, it is private: one caller gets it, and each concurrent caller runs a load of its own.
    pub no_store: bool,
    /// How long clients may cache the value, counted from the start of its load. `None` uses the group's setting.
    pub clients_keep: Option<Duration>,
    /// How long past its TTL the value may be served while it is reloaded. Overrides the group's setting.
    pub stale_while_revalidate: Option<Duration>,
    /// How long past its TTL the value may be served if reloading fails. Overrides the group's setting.
    pub stale_if_error: Option<Duration>,
}
