//! [`NodeIdentity`]: who a node is and how far it has come: what it tells in every exchange with another.
//!
//! The node moves it on, the transports read it and tell it what they hear. It knows neither of them.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;

use crate::{
    Clock, Error, ErrorKind, Member, Members, Version,
    clock::Now,
    peer_views::PeerViews,
    reserve::ClockReserve,
    version::{HybridClock, HybridTime},
};

/// How far another node's wall clock may be off this one's, in milliseconds (rule V2).
pub const WALL_APART_MS_MAX: u64 = 10_000;

/// How far a reading may be ahead of this node's wall clock, in milliseconds (rule V2).
pub const READING_AHEAD_MS_MAX: u64 = 60_000;

/// The longest text that is taken for where a member's HTTP API is, in bytes: a DNS name and a port, with room.
const HTTP_LEN_MAX: usize = 512;

/// A node's name, incarnation, clock reading and view digest; and where its HTTP API is, and that of each other member which
/// has said so.
///
/// The latter is for people and for clients. It is no part of a view: nodes that have heard less agree with the others on
/// who owns what all the same.
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "testing")] {
/// use std::sync::Arc;
/// use larder_core::{standing::NodeIdentity, testing::clock::TokioClock};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// let standing = Standing::new("a", 1, Arc::new(TokioClock::new()));
/// let earlier = identity.next_version();
/// assert!(identity.next_version() > earlier);
/// assert!(identity.check_wall(identity.wall_ms() + 11_000).is_err());
/// # });
/// # }
/// ```
pub struct NodeIdentity {
    name: Arc<str>,
    incarnation: u32,
    clock: Arc<dyn Clock>,
    versions: HybridClock,
    reserve: ClockReserve,
    view_digest: AtomicU64,
    views: PeerViews,
    http: Arc<str>,
    cluster: OnceLock<Arc<str>>,
    /// The other members of the present view, and where their HTTP APIs are, empty until they have said so.
    peer_http: Mutex<HashMap<Arc<str>, Arc<str>>>,
}

impl NodeIdentity {
    /// A node that has no view yet.
    pub fn new(name: impl Into<Arc<str>>, incarnation: u32, clock: Arc<dyn Clock>) -> Self {
        let versions = HybridClock::new(incarnation);
        Self {
            name: name.into(),
            incarnation,
            clock,
            versions,
            reserve: ClockReserve::default(),
            view_digest: AtomicU64::new(0),
            views: PeerViews::default(),
            http: Arc::from(""),
            cluster: OnceLock::new(),
            peer_http: Mutex::default(),
        }
    }

    /// The same node, whose HTTP API clients reach at `http`, `host:port`.
    #[must_use]
    pub fn with_http(self, http: impl Into<Arc<str>>) -> Self {
        Self { http: http.into(), ..self }
    }

    /// The node's name among the members.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Names the node's cluster, before the node talks to others. Only the first name counts.
    pub fn name_cluster(&self, name: Arc<str>) {
        self.cluster.get_or_init(|| name);
    }

    /// The name of its cluster; empty if that has none.
    #[must_use]
    pub fn cluster(&self) -> &str {
        self.cluster.get().map_or("", |name| name)
    }

    /// Tells this run of the node from its earlier ones.
    #[must_use]
    pub fn incarnation(&self) -> u32 {
        self.incarnation
    }

    /// Its wall clock: milliseconds since 1970.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    /// What its clocks say.
    #[must_use]
    pub fn now(&self) -> Now {
        Now::read(&*self.clock)
    }

    /// Its clock reading.
    #[must_use]
    pub fn reading(&self) -> HybridTime {
        self.versions.latest()
    }

    /// The next version.
    pub fn next_version(&self) -> Version {
        self.versions.next(self.wall_ms())
    }

    /// How far its clock is reserved on a disk, if one is kept for it (rule V2).
    #[must_use]
    pub fn reserve(&self) -> &ClockReserve {
        &self.reserve
    }

    /// The digest of its view; 0 before the first.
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

    /// Another node has the view of this digest; 0: none. One that this node doesn't know is looked for in its membership.
    /// Whether it can judge already what the other asks: the view is known, or was looked for (rule W1).
    pub fn observe_view(&self, digest: u64) -> bool {
        digest == 0 || digest == self.view_digest() || self.views.observe(digest)
    }

    /// Waits until this node can judge what a node of this view asks. That takes
    /// [`LOOK_TIME_MAX`](crate::membership::LOOK_TIME_MAX) at most, and the second time nothing.
    pub async fn wait_for_view(&self, digest: u64) {
        self.views.wait_for_refresh(digest).await;
    }

    /// The views that others have been heard to have.
    pub(crate) fn peer_views(&self) -> &PeerViews {
        &self.views
    }

    /// Where clients reach its HTTP API, `host:port`; empty if it has none.
    #[must_use]
    pub fn http(&self) -> &Arc<str> {
        &self.http
    }

    /// Takes down where another node says that its HTTP API is. Passed over is what no member of the view says, and what can't
    /// be an address.
    pub fn set_peer_http(&self, name: &str, http: &str) {
        let is_valid = (1..=HTTP_LEN_MAX).contains(&http.len()) && http.bytes().all(|byte| byte.is_ascii_graphic());
        if is_valid && let Some(known) = self.peer_http.lock().get_mut(name) {
            *known = http.into();
        }
    }

    /// Where clients reach a member's HTTP API, `host:port`: as the membership has it, else as the member itself has said;
    /// empty if neither is known.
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

    /// Moves the clock past what another node's reading is (rule V1).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if it is more than [`READING_AHEAD_MS_MAX`] ahead of this node's wall clock (rule V2); the clock
    /// then stays.
    pub fn observe(&self, timestamp: HybridTime) -> Result<(), Error> {
        // Readings that are behind are most of them, and the wall clock need not be asked for those.
        if timestamp <= self.reading() {
            return Ok(());
        }
        let ahead_ms = timestamp.wall_ms().saturating_sub(self.wall_ms());
        if ahead_ms > READING_AHEAD_MS_MAX {
            let message = format!("a clock reading is {ahead_ms} ms ahead of this node's wall clock");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        self.versions.observe(timestamp);
        Ok(())
    }

    /// Goes on above a reading of an earlier run of this node, however far ahead of its wall clock that is (rule V2).
    pub fn start_above(&self, timestamp: HybridTime) {
        self.versions.observe(timestamp);
    }

    /// Whether another node's wall clock is near enough to this one's (rule V2).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if it is more than [`WALL_APART_MS_MAX`] off.
    pub fn check_wall(&self, other_ms: u64) -> Result<(), Error> {
        let skew_ms = self.wall_ms().abs_diff(other_ms);
        if skew_ms > WALL_APART_MS_MAX {
            let message = format!(
                "the nodes' wall clocks are {skew_ms} ms apart, and {WALL_APART_MS_MAX} is the most: set the clocks"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Ok(())
    }
}

impl std::fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Standing").field("name", &self.name).field("incarnation", &self.incarnation).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Moment;

    struct FrozenClock;

    impl Clock for FrozenClock {
        fn now(&self) -> Moment {
            Moment::default()
        }

        fn wall_ms(&self) -> u64 {
            0
        }
    }

    fn view(identity: &NodeIdentity, names: &[&str]) {
        identity.set_view(1, &Members::new(names.iter().map(|name| member(name))).unwrap());
    }

    fn member(name: &str) -> Member {
        Member::new(name, format!("{name}:5274"))
    }

    #[test]
    fn only_valid_http_addresses_from_members_are_stored() {
        let identity = NodeIdentity::new("a", 1, Arc::new(FrozenClock)).with_http("a:5273");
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
        assert_eq!(&*identity.http_of(&listed), "told:1", "the membership knows better");
    }

    #[test]
    fn http_address_is_forgotten_when_the_member_leaves() {
        let identity = NodeIdentity::new("a", 1, Arc::new(FrozenClock));
        view(&identity, &["a", "b"]);
        identity.set_peer_http("b", "b:5273");
        view(&identity, &["a", "b", "c"]);
        assert_eq!(&*identity.http_of(&member("b")), "b:5273");
        view(&identity, &["a", "c"]);
        view(&identity, &["a", "b", "c"]);
        assert_eq!(&*identity.http_of(&member("b")), "");
    }
}
