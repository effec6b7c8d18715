//! [`NodeIdentity`] holds the identity, clock and view digest that a node sends in every exchange with a peer.
//!
//! The node updates the identity. Transports read it, and report what they receive from peers. This module depends on
//! neither the node nor the transports.

pub(crate) mod clock_checks;
mod clock_reserve;
mod cluster_clock;
mod peer_views;

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use self::{clock_reserve::ClockReserve, cluster_clock::ClusterClock, peer_views::PeerViews};
use crate::{
    Clock, Error, ErrorKind, Member, Members, Moment, Version,
    types::{HybridTime, Now},
};

/// The maximum difference between a peer's wall clock and this node's, in milliseconds (V2).
pub const WALL_APART_MS_MAX: u64 = 10_000;

/// How far a received timestamp may be ahead of this node's clock, in milliseconds (V2). Only a handshake can move the
/// clock further.
pub(crate) const READING_AHEAD_MS_MAX: u64 = 60_000;

/// The maximum length of a member's HTTP address, in bytes. Ample for a DNS name and a port.
const HTTP_LEN_MAX: usize = 512;

/// A node's name, incarnation, hybrid clock and view digest, plus the HTTP addresses of the node and its peers.
///
/// HTTP addresses are for operators and clients only. They are not part of the view, so nodes agree on ownership even
/// if they know different addresses.
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "testing")] {
/// use std::sync::Arc;
/// use larder_core::{NodeIdentity, testing::clock::TokioClock};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// let identity = NodeIdentity::new("a", 1, Arc::new(TokioClock::new()));
/// let earlier = identity.next_version();
/// assert!(identity.next_version() > earlier);
/// assert!(identity.check_wall(identity.wall_ms() + 11_000).is_err());
/// # });
/// # }
/// ```
pub struct NodeIdentity {
    name: Arc<str>,
    incarnation: u32,
    clock: ClusterClock,
    /// When a handshake was last refused because of a clock, and why.
    clock_refusal: Mutex<Option<(Moment, Error)>>,
    reserve: ClockReserve,
    view_digest: AtomicU64,
    views: PeerViews,
    http: Arc<str>,
    cluster: OnceLock<Arc<str>>,
    /// The HTTP address of each peer in the current view. Empty until the peer reports it.
    peer_http: Mutex<HashMap<Arc<str>, Arc<str>>>,
}

impl NodeIdentity {
    /// Creates the identity of a node that has no view yet.
    pub fn new(name: impl Into<Arc<str>>, incarnation: u32, clock: Arc<dyn Clock>) -> Self {
        Self {
            name: name.into(),
            incarnation,
            clock: ClusterClock::new(clock, incarnation),
            clock_refusal: Mutex::default(),
            reserve: ClockReserve::default(),
            view_digest: AtomicU64::new(0),
            views: PeerViews::default(),
            http: Arc::from(""),
            cluster: OnceLock::new(),
            peer_http: Mutex::default(),
        }
    }

    /// Sets the `host:port` at which clients reach the node's HTTP API.
    #[must_use]
    pub fn with_http(self, http: impl Into<Arc<str>>) -> Self {
        Self { http: http.into(), ..self }
    }

    /// Returns the node's name in the member list.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Sets the cluster name. Call this before contacting peers; only the first call has an effect.
    pub fn name_cluster(&self, name: Arc<str>) {
        self.cluster.get_or_init(|| name);
    }

    /// Returns the cluster name, or an empty string if none is set.
    #[must_use]
    pub fn cluster(&self) -> &str {
        self.cluster.get().map_or("", |name| name)
    }

    /// Returns the number that distinguishes this run of the node from earlier ones.
    #[must_use]
    pub fn incarnation(&self) -> u32 {
        self.incarnation
    }

    /// Returns the wall clock time in milliseconds since the Unix epoch.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.clock.system.wall_ms()
    }

    /// Returns the clock that timestamps follow, and by which their age is measured. It shows the wall clock's time,
    /// but runs ahead of it for a while after a clock in the cluster was set back by more than a minute (V2).
    #[must_use]
    pub fn cluster_clock(&self) -> &dyn Clock {
        &self.clock
    }

    /// Reads the [cluster clock](Self::cluster_clock).
    #[inline]
    pub(crate) fn time_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    /// Like [`time_ms`](Self::time_ms), for a caller that has just read the wall clock.
    #[inline]
    pub(crate) fn time_at(&self, wall_ms: u64) -> u64 {
        self.clock.time_at(wall_ms)
    }

    /// Lets the cluster clock run for `margin` from now, and no further. If it has jumped past its last limit,
    /// `on_overrun` runs before any timestamp shows that (V2).
    pub(crate) fn renew_clock_limit(&self, margin: Duration, on_overrun: impl FnOnce()) {
        self.clock.renew_limit(margin, on_overrun);
    }

    /// Returns how far the cluster clock has moved since `start`, at its present rate.
    pub(crate) fn progress_since(&self, start: Moment) -> Duration {
        self.clock.progress_in(self.moment().since(start))
    }

    /// Reads the monotonic clock.
    #[doc(hidden)]
    #[must_use]
    pub fn moment(&self) -> Moment {
        self.clock.system.now()
    }

    /// Reads the monotonic clock and the wall clock.
    #[must_use]
    pub fn now(&self) -> Now {
        Now::read(&*self.clock.system)
    }

    /// Returns the latest hybrid timestamp issued or observed.
    #[must_use]
    pub fn reading(&self) -> HybridTime {
        self.clock.versions.latest()
    }

    /// Issues a new version, greater than all issued or observed so far.
    pub fn next_version(&self) -> Version {
        self.clock.next_version()
    }

    /// Like [`next_version`](Self::next_version), for a caller that has just read the wall clock.
    #[inline]
    pub(crate) fn next_version_at(&self, wall_ms: u64) -> Version {
        self.clock.next_version_at(wall_ms)
    }

    /// Returns the persisted clock limit that keeps versions increasing across restarts (V2).
    #[must_use]
    pub fn reserve(&self) -> &ClockReserve {
        &self.reserve
    }

    /// Returns the digest of the current view, or 0 if there is none yet.
    #[must_use]
    pub fn view_digest(&self) -> u64 {
        self.view_digest.load(Ordering::Relaxed)
    }

    pub(crate) fn set_view(&self, digest: u64, members: &Members) {
        self.view_digest.store(digest, Ordering::Relaxed);
        self.views.adopt(digest);
        let mut peer_http = self.peer_http.lock();
        let known = std::mem::take(&mut *peer_http);
        let peers = members.iter().filter(|member| member.name != self.name);
        peer_http.extend(peers.map(|member| {
            let http = known.get(&member.name).cloned().unwrap_or_default();
            (member.name.clone(), http)
        }));
    }

    /// Records a peer's view digest (0 for none). An unknown view triggers a membership refresh.
    ///
    /// Returns whether the peer's request can be handled now, because the view is known or a refresh was already tried
    /// (W1).
    pub fn observe_view(&self, digest: u64) -> bool {
        digest == 0 || digest == self.view_digest() || self.views.observe(digest)
    }

    /// Waits until requests made under the given view can be handled. Waits only once per view, for at most
    /// [`LOOK_TIME_MAX`](crate::membership::LOOK_TIME_MAX).
    pub async fn wait_for_view(&self, digest: u64) {
        self.views.wait_for_refresh(digest).await;
    }

    pub(crate) fn peer_views(&self) -> &PeerViews {
        &self.views
    }

    /// Returns the `host:port` of the node's HTTP API, or an empty string if it has none.
    #[must_use]
    pub fn http(&self) -> &Arc<str> {
        &self.http
    }

    /// Stores the HTTP address that a peer reported. Ignores non-members and invalid addresses.
    pub fn set_peer_http(&self, name: &str, http: &str) {
        let is_valid = (1..=HTTP_LEN_MAX).contains(&http.len()) && http.bytes().all(|byte| byte.is_ascii_graphic());
        if is_valid && let Some(known) = self.peer_http.lock().get_mut(name) {
            *known = http.into();
        }
    }

    /// Returns the `host:port` of a member's HTTP API, or an empty string if unknown. The member list takes precedence
    /// over the address that the member reported.
    #[must_use]
    pub fn http_of(&self, member: &Member) -> Arc<str> {
        if !member.http.is_empty() {
            return member.http.clone();
        }
        if member.name == self.name {
            return self.http.clone();
        }
        self.peer_http.lock().get(&member.name).cloned().unwrap_or_default()
    }

    /// Advances the clock past a timestamp received from a peer (V1).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the timestamp is more than `READING_AHEAD_MS_MAX` ahead of the cluster clock
    /// (V2), or if this node's wall clock has leapt ahead and needs a new handshake. The clock is left unchanged.
    pub fn observe(&self, timestamp: HybridTime) -> Result<(), Error> {
        if self.clock.awaits_handshake() {
            return Err(Error::new(ErrorKind::Invalid, "this node's wall clock has leapt ahead: connect again"));
        }
        // Fast path: most timestamps are not ahead, and need no wall clock read.
        if timestamp <= self.reading() {
            return Ok(());
        }
        let time_ms = self.clock.unlimited_ms();
        let ahead_ms = timestamp.wall_ms().saturating_sub(time_ms);
        if ahead_ms > READING_AHEAD_MS_MAX {
            let message = format!("a clock reading is {ahead_ms} ms ahead of this node's clock");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        self.clock.creep_from(timestamp, time_ms);
        self.clock.versions.observe(timestamp);
        Ok(())
    }

    /// Advances the clock past a timestamp from an earlier incarnation, however far it is ahead of the wall clock (V2).
    pub fn start_above(&self, timestamp: HybridTime) {
        self.clock.jump_to(timestamp);
    }

    /// Checks that a peer's wall clock is close enough to this node's (V2).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if they differ by more than [`WALL_APART_MS_MAX`].
    pub fn check_wall(&self, other_ms: u64) -> Result<(), Error> {
        let skew_ms = self.wall_ms().abs_diff(other_ms);
        if skew_ms > WALL_APART_MS_MAX {
            let message = format!(
                "the nodes' wall clocks are {skew_ms} ms apart, and the limit is {WALL_APART_MS_MAX}: set the clocks"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Ok(())
    }
}

impl std::fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeIdentity").field("name", &self.name).field("incarnation", &self.incarnation).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::clock::TokioClock;

    fn view(identity: &NodeIdentity, names: &[&str]) {
        identity.set_view(1, &Members::new(names.iter().map(|name| member(name))).unwrap());
    }

    fn member(name: &str) -> Member {
        Member::new(name, format!("{name}:5274"))
    }

    #[test]
    fn only_valid_http_addresses_from_members_are_stored() {
        let identity = NodeIdentity::new("a", 1, Arc::new(TokioClock::new())).with_http("a:5273");
        view(&identity, &["a", "b"]);
        let http_of = |name| identity.http_of(&member(name));
        assert_eq!((&*http_of("a"), &*http_of("b")), ("a:5273", ""));
        for (name, http) in [("b", "b:1"), ("b", "b:5273"), ("c", "c:5273"), ("a", "elsewhere:1")] {
            identity.set_peer_http(name, http);
        }
        assert_eq!([&*http_of("a"), &*http_of("b"), &*http_of("c")], ["a:5273", "b:5273", ""]);
        for invalid in ["", "b 1", "b\n", "b\u{7f}", "ä:1", &"b".repeat(HTTP_LEN_MAX + 1)] {
            identity.set_peer_http("b", invalid);
        }
        assert_eq!(&*http_of("b"), "b:5273");
        let listed = Member { http: "told:1".into(), ..member("b") };
        assert_eq!(&*identity.http_of(&listed), "told:1", "the member list takes precedence");
    }

    #[test]
    fn http_address_is_forgotten_when_the_member_leaves() {
        let identity = NodeIdentity::new("a", 1, Arc::new(TokioClock::new()));
        view(&identity, &["a", "b"]);
        identity.set_peer_http("b", "b:5273");
        view(&identity, &["a", "b", "c"]);
        assert_eq!(&*identity.http_of(&member("b")), "b:5273");
        view(&identity, &["a", "c"]);
        view(&identity, &["a", "b", "c"]);
        assert_eq!(&*identity.http_of(&member("b")), "");
    }
}
