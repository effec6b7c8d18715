//! [`VisitedHosts`] tells whether a purge names a host under which no page is cached, and so removes nothing.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use http::{HeaderValue, request::Parts};
use larder::internal::forwarded_hosts;

/// Hosts that share a place are taken for each other, which can only hide a mistake. Most sites have a few hosts.
const PLACES: usize = 16_381;

pub(in crate::proxy) struct VisitedHosts(Box<[AtomicBool]>);

impl Default for VisitedHosts {
    fn default() -> Self {
        Self((0..PLACES).map(|_| AtomicBool::default()).collect())
    }
}

impl VisitedHosts {
    pub(in crate::proxy) fn of_request(
        &self,
        request: &Parts,
        upstream_host: Option<&HeaderValue>,
    ) -> RequestHosts<'_> {
        let hosts = forwarded_hosts(request).into_iter().chain(upstream_host.map(HeaderValue::as_bytes));
        // A store would take the cache line from the other threads at each request.
        RequestHosts(hosts.map(|host| self.place(host)).filter(|is_visited| !is_visited.load(Relaxed)).collect())
    }

    pub(super) fn has_any(&self, hosts: &[&[u8]]) -> bool {
        hosts.iter().any(|host| self.place(host).load(Relaxed))
    }

    /// Returns whether only other hosts were visited. A node that has had no visitors can't tell.
    pub(in crate::proxy) fn lacks_all(&self, hosts: &[&[u8]]) -> bool {
        !self.has_any(hosts) && self.0.iter().any(|is_visited| is_visited.load(Relaxed))
    }

    /// Like a purge, this ignores the case and the default ports.
    fn place(&self, host: &[u8]) -> &AtomicBool {
        let host = host.strip_suffix(b":80").or_else(|| host.strip_suffix(b":443")).unwrap_or(host);
        let add = |hash: usize, byte: &u8| hash.wrapping_mul(257).wrapping_add(byte.to_ascii_lowercase().into());
        &self.0[host.iter().fold(0, add) % PLACES]
    }
}

/// The new hosts of one request. They count only if its page is cacheable, which a health check's usually is not.
pub(in crate::proxy) struct RequestHosts<'a>(Vec<&'a AtomicBool>);

impl RequestHosts<'_> {
    pub(in crate::proxy) fn mark_visited(self) {
        for is_visited in self.0 {
            is_visited.store(true, Relaxed);
        }
    }
}
