//! [`Node`] holds the state that all groups on a node share: its name, cluster view, clocks and random number
//! generator.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock, Weak, atomic::AtomicBool},
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use futures_util::{StreamExt, stream};
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, timeout};

use crate::{
    Clock, Error, ErrorKind, Loader, Locks, Member, Members, Membership, Moment, NodeIdentity, PeerService, Store,
    Transport, Version,
    authority::Authority,
    behind::ReplicaTracker,
    claim::{PeerContact, PurgeExemptions, SlotOwnership, SlotPhase},
    group::{Group, GroupConfig, GroupWriteMode},
    link::Peer,
    lock::{EarlierLocks, LockManager},
    peer_service::NodePeerService,
    placement::{Slot, SlotSet},
    rules::{Rule, is_enabled},
    stats::{Counter, Protocol},
    trace::Tracer,
    version::HybridTime,
    view::{KeyRoute, Ring, View},
};

mod follow;
mod groups;
mod known_members;
mod late_groups;
mod locks;
mod member_changes;
mod records;
mod reports;
mod startup;
mod stopping;
mod traces;

use groups::{GroupRegistry, NodeResources};
pub(crate) use known_members::REPORT_TTL;
use known_members::{KnownMembers, ServingStatus};
pub use late_groups::GroupsExpected;
use late_groups::LateGroups;
pub use reports::{QUESTION_LEN_MAX, REPORT_LEN_MAX, Reporter};

/// The maximum number of groups on one node.
pub const GROUPS_MAX: usize = 1024;

/// The timeout for a round of greetings. A live member responds within milliseconds.
const GREETING_TIMEOUT: Duration = Duration::from_millis(250);

/// The minimum interval between rounds of greetings.
const GREETING_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The maximum number of concurrent greetings. Each uses its own connection.
const GREETINGS_MAX: usize = 32;

/// The settings and dependencies of a [`Node`].
pub struct NodeConfig {
    /// The node's name in the member list.
    pub name: Arc<str>,
    /// The `host:port` of the node's HTTP API, as advertised to peers. Empty if it has none.
    pub http: Arc<str>,
    /// The key placement algorithm. Must be the same on every node.
    pub ring: Ring,
    /// Distinguishes this run from the node's earlier runs and from all other nodes, which makes versions unique (V1).
    pub incarnation: u32,
    /// The seed for all of the node's random decisions.
    pub seed: u64,
    /// The source of monotonic and wall clock time.
    pub clock: Arc<dyn Clock>,
    /// The transport used to reach peers.
    pub transport: Arc<dyn Transport>,
}

/// A cache node. Cheap to clone.
///
/// A node owns all state that its groups share, so two nodes in one process are independent. Its groups stay open while
/// any clone exists; a [`Group`] does not keep other groups open. Applications start a node through the `larder` crate,
/// which adds the system clocks and the background tasks.
///
/// ```
/// # #[cfg(feature = "testing")] {
/// # use std::sync::Arc;
/// use larder_core::{Group, GroupConfig, Member, Members, Node, NodeConfig, Ring};
/// # use larder_core::testing::{clock::TokioClock, fake_peer::FakeNetwork};
///
/// # fn main() -> Result<(), larder_core::Error> {
/// # let (clock, transport) = (Arc::new(TokioClock::new()), Arc::new(FakeNetwork::default()));
/// let (name, http) = ("a".into(), "10.0.0.1:5273".into());
/// let config = NodeConfig { name, http, ring: Ring::Slots, incarnation: 1, seed: 42, clock, transport };
/// let node = Node::new(config, Members::new([Member::new("a", "10.0.0.1:5274")])?)?;
/// let group: Group = node.open_group("plain", GroupConfig::default(), None)?;
/// assert_eq!(node.place("plain", b"k").owner.as_deref(), Some("a"));
/// # Ok(()) } main().unwrap(); }
/// ```
pub struct Node(
    Arc<NodeInner>,
    /// Keeps the groups open. `None` in the handles that groups and lock services hold, to avoid a reference cycle.
    Option<Arc<NodeResources>>,
);

struct NodeInner {
    config: NodeConfig,
    identity: Arc<NodeIdentity>,
    view: ArcSwap<View>,
    ownership: SlotOwnership,
    known_members: KnownMembers,
    /// The address that this incarnation had when it was removed from the member list, if it ever was.
    former_address: Mutex<Option<Arc<str>>>,
    /// The cluster locks that this node manages as their owner.
    lock_manager: LockManager,
    /// Tracks when locks granted before this node started will have expired.
    earlier_locks: Mutex<EarlierLocks>,
    /// Links to non-members, by address.
    non_member_links: Mutex<HashMap<Arc<str>, Arc<Peer>>>,
    /// Tracks when a peer last responded, to detect that this node was paused.
    contact: Arc<PeerContact>,
    /// The latest registry read that shows this node owns its slots. Strongly consistent groups need it.
    authority: Authority,
    /// Held while the node asks a peer whether its view is still current.
    liveness_lock: Arc<tokio::sync::Mutex<()>>,
    /// The number of members that have left or restarted.
    departures: Counter,
    /// When this incarnation started; peers may still hold leases from the previous one. [`Moment::NEVER`] if there
    /// were no peers.
    started_at: Moment,
    /// Write-behind state, set if the node has a journal.
    replica_tracker: OnceLock<ReplicaTracker>,
    /// Serializes view changes.
    view_change_lock: Mutex<()>,
    view_changes: Counter,
    groups: RwLock<GroupRegistry>,
    late_groups: LateGroups,
    membership: OnceLock<Weak<dyn Membership>>,
    issues_no_tickets: AtomicBool,
    reporter: Mutex<Option<Weak<dyn Reporter>>>,
    /// Weak, because groups and lock services hold the node. The application's handles hold the strong references.
    resources: Weak<NodeResources>,
    /// The lock service used for load locks.
    load_locks: Weak<OnceLock<Locks>>,
    /// When the last round of greetings ended. Locked for the duration of a round.
    last_greeting: tokio::sync::Mutex<Option<Instant>>,
    rng: Mutex<fastrand::Rng>,
    tracer: OnceLock<Tracer>,
}

/// The slot of a key and the members responsible for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyPlace {
    /// The key's slot.
    pub slot: Slot,
    /// The name of the key's owner.
    pub owner: Option<Arc<str>>,
    /// The name of the member that serves the key while the owner is unreachable.
    pub stand_in: Option<Arc<str>>,
}

impl Node {
    /// Creates a node whose first view contains `members`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a member's address is invalid.
    pub fn new(config: NodeConfig, members: Members) -> Result<Self, Error> {
        let mut rng = fastrand::Rng::with_seed(config.seed);
        let identity = NodeIdentity::new(config.name.clone(), config.incarnation, config.clock.clone());
        let identity = Arc::new(identity.with_http(config.http.clone()));
        config.transport.set_identity(identity.clone());
        let contact = Arc::new(PeerContact::new());
        let view = View::new(members, (&config.name, config.incarnation), config.ring, 0, |member| {
            let client = config.transport.link(member)?;
            Ok(Arc::new(Peer::new(member.clone(), client, config.clock.clone(), contact.clone(), rng.u64(..))))
        })?;
        identity.set_view(view.digest(), view.members());
        let ownership = SlotOwnership::new(&config.name);
        let now = config.clock.now();
        let owned = ownership.lose_unowned_slots(|slot| view.is_mine(slot, &[]), |_| false, now, Duration::ZERO);
        // Ask for each slot from the member that would have served it while this node was down (C1).
        let stand_in = |slot| view.stand_in(slot, &[]).map(|member| member.name.clone());
        let previous = |slot| if config.uses_claims() { stand_in(slot) } else { None };
        // Members with zero weight never own keys.
        let others = || view.peers().map(|peer| peer.member()).filter(|member| member.weight > 0);
        if config.uses_claims() && view.is_serving() && !others().any(Member::takes_keys) {
            ownership.start_reconciliation(others().map(|member| member.name.clone()), true, now);
        }
        ownership.gain(&owned, previous, identity.next_version(), now, true);
        contact.set_has_peers(config.uses_claims() && view.peers().next().is_some(), now);
        let known_members = KnownMembers::default();
        // Existing members may have served any slot, for example if they saw all their peers as joining.
        let existing = known_members.record_view(view.members(), ServingStatus::NotYet, now).all;
        for name in existing.into_iter().filter(|name| *name != config.name) {
            known_members.queue_for_reconciliation(name);
        }
        let lock_manager = LockManager::default();
        lock_manager.set_tag(known_members.rank(&config.name));
        let started_at = if view.peers().next().is_some() { now } else { Moment::NEVER };
        let resources = Arc::new(NodeResources::default());
        let inner = Arc::new(NodeInner {
            departures: Counter::default(),
            started_at,
            replica_tracker: OnceLock::new(),
            identity,
            ownership,
            known_members,
            former_address: Mutex::default(),
            lock_manager,
            earlier_locks: Mutex::new(EarlierLocks::new(now)),
            non_member_links: Mutex::default(),
            authority: Authority::default(),
            contact,
            liveness_lock: Arc::default(),
            view: ArcSwap::from_pointee(view),
            view_change_lock: Mutex::default(),
            view_changes: Counter::default(),
            groups: RwLock::default(),
            late_groups: LateGroups::default(),
            membership: OnceLock::new(),
            issues_no_tickets: AtomicBool::new(false),
            reporter: Mutex::default(),
            load_locks: Arc::downgrade(&resources.load_locks),
            resources: Arc::downgrade(&resources),
            last_greeting: tokio::sync::Mutex::default(),
            rng: Mutex::new(rng),
            tracer: OnceLock::new(),
            config,
        });
        Ok(Self(inner, Some(resources)))
    }

    /// Returns the node's name in the member list.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.0.config.name
    }

    /// Returns the identity, clock and view digest that this node sends to its peers.
    #[must_use]
    pub fn identity(&self) -> &Arc<NodeIdentity> {
        &self.0.identity
    }

    /// Returns the node's clock.
    #[must_use]
    pub fn clock(&self) -> &dyn Clock {
        &*self.0.config.clock
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.0.view.load_full()
    }

    #[inline]
    pub(crate) fn peek_view(&self) -> Guard<Arc<View>> {
        self.0.view.load()
    }

    #[inline]
    pub(crate) fn ownership(&self) -> &SlotOwnership {
        &self.0.ownership
    }

    #[inline]
    pub(crate) fn ring(&self) -> Ring {
        self.0.config.ring
    }

    /// Returns whether a slot must be claimed before it is served.
    pub(crate) fn uses_claims(&self) -> bool {
        self.0.config.uses_claims()
    }

    /// Returns the phase of a key's slot, which determines whether this node serves the key.
    #[inline]
    pub(crate) fn phase(&self, slot: Slot, key: &[u8]) -> SlotPhase {
        match self.0.config.ring {
            Ring::Slots => self.0.ownership.phase(slot),
            Ring::Groupcache if self.peek_view().is_mine(slot, key) => SlotPhase::Active,
            Ring::Groupcache => SlotPhase::Inactive,
        }
    }

    /// Returns where to send a request for a key: normally its owner, but the current holder if a peer has taken one of
    /// this node's slots.
    pub(crate) fn route_to_owner(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        let view = self.peek_view();
        let route = view.route_to_owner(slot, key);
        match (&route, self.phase(slot, key)) {
            (KeyRoute::Local, SlotPhase::Inactive) => {
                let other = self.0.ownership.likely_holder(slot);
                other.and_then(|other| view.peer(&other).cloned()).map_or(KeyRoute::Local, KeyRoute::Remote)
            }
            (_, SlotPhase::GracePeriod) => KeyRoute::Local,
            _ => route,
        }
    }

    /// Like [`Self::route_to_owner`], but picks the new owner even while this node still serves a slot it just lost.
    pub(crate) fn route_by_view(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        match self.phase(slot, key) {
            SlotPhase::GracePeriod => self.peek_view().route_to_owner(slot, key),
            _ => self.route_to_owner(slot, key),
        }
    }

    /// Returns the link to a current or recently departed member.
    pub(crate) fn link_to(&self, name: &str) -> Option<Arc<Peer>> {
        self.peek_view().peer(name).cloned().or_else(|| self.known_members().link_to_departed(name))
    }

    /// Returns the number of view changes so far.
    #[must_use]
    pub fn view_changes(&self) -> u64 {
        self.0.view_changes.sum()
    }

    pub(crate) fn next_version(&self) -> Version {
        self.0.identity.next_version()
    }

    /// Returns the start timestamp of a load that began `age` ago.
    pub(crate) fn timestamp_before(&self, age: Duration) -> HybridTime {
        HybridTime::before(self.clock().wall_ms(), age)
    }

    pub(crate) fn with_rng<R>(&self, draw: impl FnOnce(&mut fastrand::Rng) -> R) -> R {
        draw(&mut self.0.rng.lock())
    }

    /// Returns the slot, owner and stand-in of a key in `group`.
    #[must_use]
    pub fn place(&self, group: &str, key: &[u8]) -> KeyPlace {
        let slot = Slot::of(group, key);
        let view = self.peek_view();
        let name = |member: Option<&Member>| member.map(|member| member.name.clone());
        KeyPlace { slot, owner: name(view.owner(slot, key)), stand_in: name(view.stand_in(slot, key)) }
    }

    /// Opens a group. Without a loader, the group contains only the values put into it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the name is in use or does not match `[a-z0-9][a-z0-9_-]{0,63}`, a setting is invalid,
    /// or [`GROUPS_MAX`] groups are already open.
    pub fn open_group(&self, name: &str, config: GroupConfig, loader: Option<Arc<dyn Loader>>) -> Result<Group, Error> {
        self.open_group_with(name, config, loader, GroupWriteMode::None)
    }

    /// Opens a group whose puts and deletes are written to `store` before they are acknowledged.
    ///
    /// # Errors
    ///
    /// As for [`open_group`](Self::open_group).
    pub fn open_group_through(
        &self,
        name: &str,
        config: GroupConfig,
        loader: Arc<dyn Loader>,
        store: Arc<dyn Store>,
    ) -> Result<Group, Error> {
        self.open_group_with(name, config, Some(loader), GroupWriteMode::Through(store))
    }

    /// Opens a group whose puts change only the cache, for an application that writes to the origin itself. A value
    /// that was put can be evicted and loaded again like any other.
    ///
    /// # Errors
    ///
    /// As for [`open_group`](Self::open_group).
    pub fn open_group_aside(&self, name: &str, config: GroupConfig, loader: Arc<dyn Loader>) -> Result<Group, Error> {
        self.open_group_with(name, config, Some(loader), GroupWriteMode::Aside)
    }

    fn open_group_with(
        &self,
        name: &str,
        config: GroupConfig,
        loader: Option<Arc<dyn Loader>>,
        writes: GroupWriteMode,
    ) -> Result<Group, Error> {
        check_group_name(name)?;
        config.check()?;
        let name: Arc<str> = Arc::from(name);
        let mut groups = self.0.groups.write();
        groups.remove_closed();
        if groups.by_name.contains_key(&name) {
            return Err(Error::new(ErrorKind::Invalid, format!("group {name:?} is open already")));
        }
        if groups.by_name.len() >= GROUPS_MAX {
            return Err(Error::new(ErrorKind::Invalid, format!("{GROUPS_MAX} groups are open, which is the limit")));
        }
        self.0.contact.limit_to_lease(config.hot_lease);
        if let Some(until) = groups.take_closed_lease(&name).filter(|until| self.clock().now() < *until) {
            self.0.ownership.inherit_leases(&Slot::all().collect(), until);
        }
        let group = Group::new(self.clone().without_resources(), name, config, loader, writes);
        self.import_kept_write_state(&group);
        groups.insert(&group);
        if let Some(resources) = self.resources() {
            resources.insert(group.clone());
        }
        drop(groups);
        self.notify_group_opened();
        // Wake the background task to fetch the group's invalidation marks.
        self.0.ownership.work.notify_one();
        Ok(group)
    }

    /// Replaces the current view with one of `members`. Does nothing if the members are unchanged.
    ///
    /// Computing the owner table takes milliseconds, more with hundreds of members, so do not call this on a thread
    /// that serves requests.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a member's address is invalid. The current view is kept.
    pub fn change_view(&self, members: Members) -> Result<(), Error> {
        let _changing = self.0.view_change_lock.lock();
        let old = self.view();
        if old.members() == &members {
            return Ok(());
        }
        let NodeInner { config, .. } = &*self.0;
        let new = View::new(members, (&config.name, config.incarnation), config.ring, old.number() + 1, |member| {
            if let Some(peer) = old.peer(&member.name).filter(|peer| peer.is_link_to(member)) {
                return Ok(peer.clone());
            }
            let client = config.transport.link(member)?;
            let seed = self.with_rng(|rng| rng.u64(..));
            Ok(Arc::new(Peer::new(member.clone(), client, config.clock.clone(), self.0.contact.clone(), seed)))
        })?;
        tracing::info!(members = new.members().len(), digest = format_args!("{:016x}", new.digest()), "view changed");
        let new = Arc::new(new);
        let ownership = &self.0.ownership;
        self.record_departures(&old, &new, self.clock().now());
        // Start reconciliation before any request is served under the new view.
        let (newcomers, must_reconcile) = self.record_arrivals(&old, &new, self.clock().now());
        // Stop serving hits for slots that are moving in or out. This node serves a lost slot a little longer, because
        // the new owner may not have this view yet. It stops at once if it was removed from the cluster, or if the new
        // owner may have been serving the slot all along.
        let allows_grace = new.contains_self() && !must_reconcile;
        let grace = if self.uses_claims() && allows_grace { self.hot_lease() } else { Duration::ZERO };
        self.save_proof_for_lost_slots(|slot| !new.is_mine(slot, &[]));
        let is_member = |name: &str| new.members().position(name).is_some();
        if allows_grace {
            ownership.resume(|slot| new.is_mine(slot, &[]), || self.next_version(), self.clock().now());
        } else {
            ownership.forbid_resuming();
        }
        let mut gained =
            ownership.lose_unowned_slots(|slot| new.is_mine(slot, &[]), is_member, self.clock().now(), grace);
        if self.has_group_without_origin() && is_enabled(Rule::H1Back) {
            gained =
                gained.difference(&ownership.expect_back(&gained, is_member, self.next_version(), self.clock().now()));
        }
        // Fetches that start after this line see the new view. Earlier ones are dealt with per group below.
        self.0.view.store(new.clone());
        self.0.identity.set_view(new.digest(), new.members());
        self.0.view_changes.add(1);
        self.redirect_lock_waiters(|slot| !new.is_mine(slot, &[]));
        self.forget_locks(&gained);
        // Slots that return before any peer has claimed them keep their entries.
        let intact = if old.is_serving() { gained.intersection(&ownership.lost()) } else { SlotSet::default() };
        let kept = PurgeExemptions { intact, ..PurgeExemptions::default() };
        for group in self.groups() {
            group.change_view(&old, &new);
            if is_enabled(Rule::W4) {
                group.drop_slots_except(&gained, &kept);
            }
            if !self.uses_claims() {
                group.drop_unowned_entries(&new);
            }
        }
        ownership.keep_intact(kept.intact);
        self.gain_slots(&gained, &old);
        self.finish_view_change(&new, &newcomers);
        Ok(())
    }

    pub(crate) fn known_members(&self) -> &KnownMembers {
        &self.0.known_members
    }

    pub(crate) fn authority(&self) -> &Authority {
        &self.0.authority
    }

    pub(crate) fn contact(&self) -> &PeerContact {
        &self.0.contact
    }

    pub(crate) fn liveness_lock(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.0.liveness_lock
    }

    /// Greets the members whose HTTP address is unknown, so that [`NodeIdentity::http_of`] can return it.
    ///
    /// Takes at most 250 ms, and returns immediately once all addresses are known.
    pub async fn discover_http_addresses(&self) {
        let unknown = || {
            let view = self.view();
            let members = view.members().iter().filter(|member| member.name != *self.name());
            let unknown = members.filter(|member| self.0.identity.http_of(member).is_empty());
            unknown.cloned().collect::<Vec<Member>>()
        };
        if unknown().is_empty() {
            return;
        }
        let mut last = self.0.last_greeting.lock().await;
        if last.is_some_and(|last| last.elapsed() < GREETING_INTERVAL_MIN) {
            return;
        }
        let transport = &self.0.config.transport;
        let greetings =
            stream::iter(unknown()).for_each_concurrent(GREETINGS_MAX, async |member| transport.greet(&member).await);
        // Members that time out are greeted again on the next call.
        let _in_time = timeout(GREETING_TIMEOUT, greetings).await;
        *last = Some(Instant::now());
    }

    /// Returns the handler that a transport's server calls for incoming peer requests.
    #[must_use]
    pub fn service(&self, protocol: Protocol) -> Arc<dyn PeerService> {
        Arc::new(NodePeerService { node: self.clone(), protocol })
    }
}

impl NodeConfig {
    fn uses_claims(&self) -> bool {
        self.ring == Ring::Slots && self.transport.supports_claims()
    }
}

/// Checks that `name` is a valid group name: `[a-z0-9][a-z0-9_-]{0,63}`.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] if it is not.
pub fn check_group_name(name: &str) -> Result<(), Error> {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid = matches!(name.as_bytes(), [first, rest @ ..]
        if is_alphanumeric(*first) && rest.len() < 64 && rest.iter().all(|byte| is_alphanumeric(*byte) || matches!(byte, b'_' | b'-')));
    if is_valid {
        return Ok(());
    }
    let message =
        format!("{name:?} can't name a group: 1 to 64 of a-z, 0-9, _ and -, beginning with a letter or a digit");
    Err(Error::new(ErrorKind::Invalid, message))
}
