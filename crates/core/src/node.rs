//! [`Node`]: what the groups of one node share: its name, its view of the cluster, its clocks and its chance.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use futures_util::{StreamExt, stream};
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Clock, Error, ErrorKind, Loader, Locks, Member, Members, Membership, Moment, NodeIdentity, PeerService, Store,
    Transport, Version,
    authority::Authority,
    behind::ReplicaTracker,
    claim::{MemberHistory, PeerContact, PurgeExemptions, SlotOwnership, SlotPhase},
    group::{Group, GroupConfig, GroupWriteMode},
    link::Peer,
    lock::{EarlierLocks, LockManager},
    membership::LOOK_TIME_MAX,
    peer_service::NodePeerService,
    placement::{Slot, SlotSet},
    rules::{Rule, is_enabled},
    stats::{Counter, Protocol},
    version::HybridTime,
    view::{KeyRoute, Ring, View},
};

mod groups;
mod locks;
mod member_changes;
mod records;

use groups::{GroupRegistry, NodeResources};

/// The most groups of one node.
pub const GROUPS_MAX: usize = 1024;

/// How long members may take to say who they are. One that is there takes milliseconds.
const GREETING_TIMEOUT: Duration = Duration::from_millis(250);

/// How soon after that those who have not said it are asked again.
const GREETING_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How many members are asked at once who they are, each over a connection of its own.
const GREETINGS_MAX: usize = 32;

/// How soon after a look at the membership the next one is made: views that nobody has can be told by the thousand.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// What a node is made of.
pub struct NodeConfig {
    /// Its name among the members.
    pub name: Arc<str>,
    /// Where clients reach its HTTP API, `host:port`, as other nodes are told; empty if it has none.
    pub http: Arc<str>,
    /// How keys are placed; the same on every node.
    pub ring: Ring,
    /// Tells this run of the node from its earlier ones and from all other nodes (rule V1).
    pub incarnation: u32,
    /// The start of everything that chance decides here.
    pub seed: u64,
    /// The clocks.
    pub clock: Arc<dyn Clock>,
    /// How other members are reached.
    pub transport: Arc<dyn Transport>,
}

/// A member of the cluster. Cheap to clone. Owns everything that its groups share: two of them in one process have nothing in
/// common. Its groups stay open while any clone of it is held; a [`Group`] holds no other groups. Programs start one through the crate `larder`,
/// which adds the machine's clocks and the tasks that a node needs.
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
    /// `None` where this belongs to what they hold.
    Option<Arc<NodeResources>>,
);

struct NodeInner {
    config: NodeConfig,
    identity: Arc<NodeIdentity>,
    view: ArcSwap<View>,
    /// Which slots it acts for.
    ownership: SlotOwnership,
    /// The links to members that are none any more, and when they left: they may be claimed from.
    departed: Mutex<Vec<(Moment, Arc<Peer>)>>,
    /// Where others reached it before it was a member no more, if that happened to this run.
    former_address: Mutex<Option<Arc<str>>>,
    /// The locks that it keeps.
    lock_manager: LockManager,
    /// Until when locks may be held that were granted before it started.
    earlier_locks: Mutex<EarlierLocks>,
    /// Links to nodes that are no members, by their addresses.
    non_member_links: Mutex<HashMap<Arc<str>, Arc<Peer>>>,
    /// When it last heard of another member.
    contact: Arc<PeerContact>,
    /// What it can prove.
    authority: Authority,
    /// Held while it asks whether its view stands.
    liveness_lock: Arc<tokio::sync::Mutex<()>>,
    /// Since when there are the members that there are, and which were sent away.
    member_history: Mutex<MemberHistory>,
    /// Members that came or began to serve, to be asked for what they acted for (rule W5).
    newcomers: Mutex<Vec<Arc<str>>>,
    /// Members that are still to be asked: that did not answer, or were there before this node.
    unreconciled: Mutex<BTreeSet<Arc<str>>>,
    /// How many members have left, or started anew.
    departures: Counter,
    /// When this run of it began, if there were others then: what an earlier run lent them may be out. [`Moment::NEVER`]: there were none.
    started_at: Moment,
    /// What it knows of records of writes, if it keeps any.
    replica_tracker: OnceLock<ReplicaTracker>,
    /// Who took this node's marks and is no member of its view yet, and when (rule T1).
    pending_joiners: Mutex<HashMap<Arc<str>, Moment>>,
    /// Held while a view is put in the place of another.
    view_change_lock: Mutex<()>,
    view_changes: Counter,
    groups: RwLock<GroupRegistry>,
    /// What its handles keep alive. Not this: groups, and services that keep locks, hold the node.
    resources: Weak<NodeResources>,
    /// What loads take their locks by.
    load_locks: Weak<OnceLock<Locks>>,
    /// When members were last asked who they are. Held while they are.
    last_greeting: tokio::sync::Mutex<Option<Instant>>,
    rng: Mutex<fastrand::Rng>,
}

/// Where a key belongs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyPlace {
    /// Its slot.
    pub slot: Slot,
    /// The name of its owner.
    pub owner: Option<Arc<str>>,
    /// The name of who answers while the owner can't be reached.
    pub stand_in: Option<Arc<str>>,
}

impl Node {
    /// A node whose first view has these members.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a member's address can't be one.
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
        let owned = ownership.lose_all_but(|slot| view.is_mine(slot, &[]), |_| false, now, Duration::ZERO);
        // After a start it may have been away, and its stand-in in its place (rule C1).
        let stand_in = |slot| view.stand_in(slot, &[]).map(|member| member.name.clone());
        let previous = |slot| if config.uses_claims() { stand_in(slot) } else { None };
        // Those without weight never have keys.
        let others = || view.peers().map(|peer| peer.member()).filter(|member| member.weight > 0);
        if config.uses_claims() && view.is_serving() && !others().any(Member::takes_keys) {
            ownership.start_reconciliation(others().map(|member| member.name.clone()), true, now);
        }
        ownership.gain(&owned, previous, identity.next_version(), now, true);
        contact.set_has_peers(config.uses_claims() && view.peers().next().is_some(), now);
        let mut member_history = MemberHistory::default();
        // Those that were there before it may have acted for anything, as one did to which all others were joining.
        let mut unreconciled: BTreeSet<Arc<str>> =
            member_history.record_view(view.members(), now).all.into_iter().collect();
        unreconciled.remove(&config.name);
        let lock_manager = LockManager::default();
        lock_manager.set_tag(member_history.rank(&config.name));
        let started_at = if view.peers().next().is_some() { now } else { Moment::NEVER };
        let resources = Arc::new(NodeResources::default());
        let inner = Arc::new(NodeInner {
            departures: Counter::default(),
            started_at,
            pending_joiners: Mutex::default(),
            replica_tracker: OnceLock::new(),
            identity,
            ownership,
            departed: Mutex::default(),
            former_address: Mutex::default(),
            lock_manager,
            earlier_locks: Mutex::new(EarlierLocks::new(now)),
            non_member_links: Mutex::default(),
            authority: Authority::default(),
            contact,
            liveness_lock: Arc::default(),
            member_history: Mutex::new(member_history),
            newcomers: Mutex::default(),
            unreconciled: Mutex::new(unreconciled),
            view: ArcSwap::from_pointee(view),
            view_change_lock: Mutex::default(),
            view_changes: Counter::default(),
            groups: RwLock::default(),
            load_locks: Arc::downgrade(&resources.load_locks),
            resources: Arc::downgrade(&resources),
            last_greeting: tokio::sync::Mutex::default(),
            rng: Mutex::new(rng),
            config,
        });
        Ok(Self(inner, Some(resources)))
    }

    /// Its name among the members.
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.0.config.name
    }

    /// What it tells other nodes of itself.
    #[must_use]
    pub fn identity(&self) -> &Arc<NodeIdentity> {
        &self.0.identity
    }

    /// Its clocks.
    #[must_use]
    pub fn clock(&self) -> &dyn Clock {
        &*self.0.config.clock
    }

    /// The view as it is now.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.0.view.load_full()
    }

    #[inline]
    pub(crate) fn peek_view(&self) -> Guard<Arc<View>> {
        self.0.view.load()
    }

    /// Which slots it acts for.
    #[inline]
    pub(crate) fn ownership(&self) -> &SlotOwnership {
        &self.0.ownership
    }

    /// Whether slots are claimed before they are acted for.
    pub(crate) fn uses_claims(&self) -> bool {
        self.0.config.uses_claims()
    }

    /// Whether it answers for a key.
    #[inline]
    pub(crate) fn phase(&self, slot: Slot, key: &[u8]) -> SlotPhase {
        match self.0.config.ring {
            Ring::Slots => self.0.ownership.phase(slot),
            Ring::Groupcache if self.peek_view().is_mine(slot, key) => SlotPhase::Active,
            Ring::Groupcache => SlotPhase::Inactive,
        }
    }

    /// Whether it acts for a key and is sure of that: what it does as the key's owner counts (rule A1).
    pub(crate) fn is_active_now(&self, slot: Slot, key: &[u8]) -> bool {
        self.phase(slot, key) == SlotPhase::Active && self.contact().is_confirmed(|| self.clock().now())
    }

    /// Whether it acts for a slot, and has all that there is of it.
    #[inline]
    pub(crate) fn is_settled_at(&self, slot: Slot) -> bool {
        self.0.config.ring == Ring::Groupcache || self.0.ownership.is_settled_at(slot)
    }

    /// Waits until it is known whether it answers for a slot.
    pub(crate) async fn wait_until_claimed(&self, slot: Slot) {
        self.confirm_membership().await;
        if self.0.config.ring == Ring::Slots {
            self.0.ownership.wait_until_claimed(slot, self.clock()).await;
        }
    }

    /// Waits until it acts for a key, or another node does. Whether it does.
    pub(crate) async fn wait_until_active(&self, slot: Slot, key: &[u8]) -> bool {
        self.confirm_membership().await;
        match self.0.config.ring {
            Ring::Slots => self.0.ownership.wait_until_active(slot).await,
            Ring::Groupcache => self.phase(slot, key) == SlotPhase::Active,
        }
    }

    /// Who is to be asked for a key: its owner, or who has the slot of what is this node's own.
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

    /// The same, but for who goes on answering though its view says that another is the owner.
    pub(crate) fn route_by_view(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        match self.phase(slot, key) {
            SlotPhase::GracePeriod => self.peek_view().route_to_owner(slot, key),
            _ => self.route_to_owner(slot, key),
        }
    }

    /// The link to a member, or to one that was until lately.
    pub(crate) fn link_to(&self, name: &str) -> Option<Arc<Peer>> {
        let departed = || {
            let departed = self.0.departed.lock();
            departed.iter().rev().find(|(_, peer)| *peer.member().name == *name).map(|(_, peer)| peer.clone())
        };
        self.peek_view().peer(name).cloned().or_else(departed)
    }

    /// How often the view has changed.
    #[must_use]
    pub fn view_changes(&self) -> u64 {
        self.0.view_changes.sum()
    }

    /// The next version.
    pub(crate) fn next_version(&self) -> Version {
        self.0.identity.next_version()
    }

    /// The clock reading that belongs to a load that began `age` ago.
    pub(crate) fn timestamp_before(&self, age: Duration) -> HybridTime {
        HybridTime::before(self.clock().wall_ms(), age)
    }

    pub(crate) fn with_rng<R>(&self, draw: impl FnOnce(&mut fastrand::Rng) -> R) -> R {
        draw(&mut self.0.rng.lock())
    }

    /// Where a key of a group belongs.
    #[must_use]
    pub fn place(&self, group: &str, key: &[u8]) -> KeyPlace {
        let slot = Slot::of(group, key);
        let view = self.peek_view();
        let name = |member: Option<&Member>| member.map(|member| member.name.clone());
        KeyPlace { slot, owner: name(view.owner(slot, key)), stand_in: name(view.stand_in(slot, key)) }
    }

    /// Opens a group. Without a loader it holds what is put into it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the name is not `[a-z0-9][a-z0-9_-]{0,63}` or taken, or a setting is impossible, or there
    /// are [`GROUPS_MAX`] groups.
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
            return Err(Error::new(ErrorKind::Invalid, format!("{GROUPS_MAX} groups are open: that is the most")));
        }
        self.0.contact.limit_to_lease(config.hot_lease);
        let group = Group::new(self.clone().without_resources(), name, config, loader, writes);
        groups.insert(&group);
        if let Some(resources) = self.resources() {
            resources.insert(group.clone());
        }
        drop(groups);
        // It has to learn what is void.
        self.0.ownership.work.notify_one();
        Ok(group)
    }

    /// Puts a view of these members in the place of the present one, unless they are the same. Works out its owner table
    /// first: some milliseconds, more for hundreds of members, so that it should not run where requests are served.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a member's address can't be one; the present view stays.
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
        // Before anybody is answered under the new view.
        let (newcomers, must_reconcile) = self.record_arrivals(&old, &new, self.clock().now());
        // From here on no hit counts of a slot that is another's, or comes from one.
        // Who comes after may not have heard yet; but one that was sent away has nothing to say, and who may have acted all the time has
        // nobody to wait for.
        let allows_grace = new.contains_self() && !must_reconcile;
        let grace = if self.uses_claims() && allows_grace { self.hot_lease() } else { Duration::ZERO };
        self.save_proof_for_lost_slots(|slot| !new.is_mine(slot, &[]));
        let is_member = |name: &str| new.members().position(name).is_some();
        let mut gained = ownership.lose_all_but(|slot| new.is_mine(slot, &[]), is_member, self.clock().now(), grace);
        if self.has_group_without_origin() && is_enabled(Rule::H1Back) {
            gained = gained.difference(&ownership.expect_back(&gained, is_member, self.clock().now()));
        }
        // Who boards a flight after this sees the new view; who boarded before is found by the groups below.
        self.0.view.store(new.clone());
        self.0.identity.set_view(new.digest(), new.members());
        self.0.view_changes.add(1);
        self.redirect_lock_waiters(|slot| !new.is_mine(slot, &[]));
        self.forget_locks(|slot| gained.contains(slot));
        // Slots that come back before anybody has claimed them.
        let intact = if old.is_serving() { gained.intersection(&ownership.lost()) } else { SlotSet::default() };
        let kept = PurgeExemptions { intact, ..PurgeExemptions::default() };
        for group in self.groups() {
            group.change_view(&old, &new);
            if is_enabled(Rule::W4) {
                group.drop_slots_except(&gained, &kept);
            }
            if !self.uses_claims() {
                group.drop_unowned(&new);
            }
        }
        self.gain_slots(&gained, &old);
        ownership.mark_intact(&kept.intact);
        self.finish_view_change(&new, newcomers);
        Ok(())
    }

    pub(crate) fn authority(&self) -> &Authority {
        &self.0.authority
    }

    pub(crate) fn contact(&self) -> &PeerContact {
        &self.0.contact
    }

    pub(crate) fn waking(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.0.liveness_lock
    }

    /// Has those members say who they are of whom it is not known where their HTTP API is, so that
    /// [`NodeIdentity::http_of`] tells it. Takes a quarter of a second at most, and nothing once all are known.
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
        // Who takes longer is asked the next time that somebody wants to know.
        let _in_time = timeout(GREETING_TIMEOUT, greetings).await;
        *last = Some(Instant::now());
    }

    /// This node as the server side of a transport sees it.
    #[must_use]
    pub fn service(&self, protocol: Protocol) -> Arc<dyn PeerService> {
        Arc::new(NodePeerService { node: self.clone(), protocol })
    }

    /// Follows a membership for as long as it lasts, and looks at it when another node is heard to have a view that this
    /// one doesn't know (rule W1). A list that can't be used is logged and passed over.
    pub async fn follow(self, membership: Arc<dyn Membership>) {
        let (proofs, proof_source) = (membership.authority(), membership.clone());
        let proving = async {
            match proofs {
                Some(proofs) => self.clone().follow_authority(proofs, proof_source).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = proving => {}
            () = self.clone().follow_members(membership) => {}
        }
    }

    async fn follow_members(self, membership: Arc<dyn Membership>) {
        let (mut members, views) = (membership.members(), self.0.identity.peer_views());
        let mut wanted = Vec::new();
        loop {
            let list = members.borrow_and_update().clone();
            let node = self.clone();
            let changed = tokio::task::spawn_blocking(move || node.change_view(list)).await;
            if let Ok(Err(error)) = changed {
                tracing::error!(%error, "the new member list is not used");
            }
            if !wanted.is_empty() {
                views.mark_refreshed(&wanted);
                sleep(REFRESH_INTERVAL_MIN).await;
            }
            wanted = tokio::select! {
                changed = members.changed() => match changed {
                    Ok(()) => Vec::new(),
                    Err(_) => return,
                },
                wanted = views.next_pending() => {
                    // A look that takes too long is as good as one that found nothing.
                    let _in_time = timeout(LOOK_TIME_MAX, membership.look()).await;
                    wanted
                }
            };
        }
    }
}

impl NodeConfig {
    fn uses_claims(&self) -> bool {
        self.ring == Ring::Slots && self.transport.supports_claims()
    }
}

/// Says whether `name` could be a group's: `[a-z0-9][a-z0-9_-]{0,63}`.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] if it could not.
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
