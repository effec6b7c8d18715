//! Membership logic shared by the registry backends, etcd and Consul.
//!
//! Each node registers itself under a lease and keeps renewing it. It also makes a linearizable read of all members
//! every second, and whenever the registry signals a change. Each read yields the complete member list, so the list
//! cannot drift, and a lost signal delays an update by one second at most. A read that lists this node also serves as
//! its *proof of authority*: evidence, valid for a limited time, that it is still a member (A2).
//!
//! - [`Registry`] is the interface that etcd and Consul implement. Each call enforces its own timeout.
//! - [`Registrant`] builds a membership on top of it, with tasks that renew, poll and watch.
//! - [`member_tracker`] decides which reads become the member list and yield a proof. It performs no I/O.
//!
//! While the registry is unavailable, the last list stays in effect. Registrations of live nodes may expire during an
//! outage; the tracker keeps those nodes from being removed afterwards.

mod member_tracker;
mod metadata;
mod registrant;
mod registration;
#[cfg(test)]
pub(crate) mod tests;

use std::{fmt, future::Future, time::Duration};

use larder_core::{Member, Members};

pub(crate) use metadata::RegistryMetadata;
pub use registrant::Registrant;

/// The minimum lease TTL. Registries measure leases in seconds, and nodes renew three times per TTL.
pub const LEASE_TTL_MIN: Duration = Duration::from_secs(1);

/// The maximum lease TTL. A crashed node remains a member until its lease expires.
pub const LEASE_TTL_MAX: Duration = Duration::from_secs(600);

/// A request may take a third of the lease TTL, so a renewal that times out leaves time for two more.
const REQUESTS_PER_LEASE: u32 = 3;

/// The upper bound on the request timeout, regardless of the lease TTL.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(2);

/// Returns the request timeout to use with this lease TTL.
pub(crate) fn request_time_max(lease_ttl: Duration) -> Duration {
    (lease_ttl / REQUESTS_PER_LEASE).min(REQUEST_TIME_MAX)
}

/// An error from a registry call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegistryError {
    /// A transient failure: the registry is unreachable, timed out, or cannot serve the request now.
    Unavailable(String),
    /// The registry rejected the request. Retries will fail until an operator intervenes.
    Refused(String),
}

impl fmt::Display for RegistryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Unavailable(reason) | Self::Refused(reason)) = self;
        f.write_str(reason)
    }
}

/// The outcome of a registration attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegisterOutcome {
    /// The node is registered.
    Done,
    /// Another member already has the name.
    NameTaken(Member),
    /// The registry has no room for a write, for this reason. It still renews and removes registrations.
    Full(String),
}

/// A service that stores member registrations and expires those that are not renewed. Every call has a timeout.
pub trait Registry: Send + Sync + 'static {
    /// How long after an outage the registry may still report live members as missing.
    const RECOVERY_LAG_MAX: Duration = Duration::ZERO;

    /// Creates or updates this node's registration, reusing the current lease if there is one. The callback decides
    /// whether an existing registration with the same name may be replaced.
    fn register(
        &self,
        me: &Member,
        can_replace: impl Fn(&Member) -> bool + Send + Sync,
    ) -> impl Future<Output = Result<RegisterOutcome, RegistryError>> + Send;

    /// Renews the lease. Returns `false` if the lease and the registration no longer exist.
    fn renew(&self) -> impl Future<Output = Result<bool, RegistryError>> + Send;

    /// Removes this node's registration.
    fn deregister(&self) -> impl Future<Output = Result<(), RegistryError>> + Send;

    /// Makes a linearizable read of all members.
    fn read(&self) -> impl Future<Output = Result<Members, RegistryError>> + Send;

    /// Waits until the members may have changed since registry revision `since`. May return without a change.
    fn wait_for_change(&self, since: u64) -> impl Future<Output = Result<(), RegistryError>> + Send;
}

/// Parses a URL that has only an HTTP(S) scheme, a host and an optional port.
#[cfg(any(feature = "consul", feature = "etcd"))]
pub(crate) fn parse_base_url(url: &str) -> Option<http::Uri> {
    let uri: http::Uri = url.trim_end_matches('/').parse().ok()?;
    let has_no_path = uri.path_and_query().is_none_or(|path| path == "/");
    (has_no_path && uri.host().is_some() && matches!(uri.scheme_str(), Some("http" | "https"))).then_some(uri)
}

/// Returns `url` without its user information, query and fragment, which may hold secrets. It need not be valid.
#[cfg(any(feature = "consul", feature = "etcd"))]
pub(crate) fn redact_url(url: &str) -> String {
    let is_scheme = |scheme: &str| scheme.chars().all(|letter| letter.is_ascii_alphanumeric());
    let (scheme, rest) = url.split_at(url.find("://").filter(|end| is_scheme(&url[..*end])).map_or(0, |end| end + 3));
    // A password may contain `?`, and a query `@`. If they overlap, nothing is safe to show.
    let (start, end) = (rest.rfind('@').map_or(0, |at| at + 1), rest.find(['?', '#']).unwrap_or(rest.len()));
    let hidden = |is_hidden: bool, text| if is_hidden { text } else { "" };
    let shown = rest.get(start..end).unwrap_or_default();
    format!("{scheme}{}{shown}{}", hidden(start > 0, "...@"), hidden(end < rest.len(), "?..."))
}
