//! [`Cluster`]: who this node is, who the other members are, and how to reach them. It does not know which slots
//! this node serves.

mod calls;
mod consent_log;
mod contact;
mod departures;
mod failover;
mod given_consents;
pub mod health;
mod known_members;
mod member_events;
mod peer;
mod quorum;
mod roll_call;
mod runs;
mod takers;
pub mod view;
mod voter;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use futures_util::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

pub(crate) use self::takers::SPLIT_TIME_MAX;
pub(crate) use self::{
    calls::{Backoff, CallFailure, CallResult, fan_out},
    consent_log::ConsentLog,
    contact::QUORUM_TTL,
    departures::Departure,
    failover::report_refusals,
    known_members::{ContactFailure, NEVER_LISTED, NewMembers, REPORT_TTL, ServingStatus},
    peer::STOP_NOTICE_TTL,
    runs::EndedRun,
    view::{KeyRoute, no_owner_error},
    voter::{LastVouch, NodeRun},
};
pub use self::{
    consent_log::CONSENT_LOG_LEN_MAX,
    departures::DepartureCause,
    failover::FAILOVER_WAIT_DEFAULT,
    member_events::MemberEvent,
    peer::{Peer, PeerStats},
    roll_call::RollCall,
    view::{Ring, View},
};
use self::{
    contact::PeerContact, failover::Failover, known_members::KnownMembers, quorum::warn_of_two_quorums, runs::RunLog,
    takers::TakerLog, voter::QuorumVoter,
};
use crate::{
    Clock, Error, ErrorKind, Member, MemberState, Members, Moment, NodeIdentity, Transport, Version,
    ports::origin_scope::OriginScope,
    stats::Counter,
    support::{NodeRuntime, Rule, is_enabled},
    types::HybridTime,
};

/// The timeout for a round of greetings. A live member responds within milliseconds.
const GREETING_TIMEOUT: Duration = Duration::from_millis(250);

/// The minimum interval between rounds of greetings.
const GREETING_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The maximum number of links to non-members. Static member lists differ in only a few entries.
const NON_MEMBER_LINKS_MAX: usize = 64;

/// The settings and dependencies of a [`Node`](crate::Node).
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

impl NodeConfig {
    fn uses_claims(&self) -> bool {
        self.ring == Ring::Slots && self.transport.supports_claims()
    }

    fn link(&self, member: &Member, contact: &Arc<PeerContact>, seed: u64) -> Result<Arc<Peer>, Error> {
        let client = self.transport.link(member)?;
        Ok(Arc::new(Peer::new(member.clone(), client, self.clock.clone(), contact.clone(), seed)))
    }
}

/// A node's view, links, clocks and random numbers. Every other part has a handle to it.
pub(crate) struct Cluster {
    config: NodeConfig,
    identity: Arc<NodeIdentity>,
    view: ArcSwap<View>,
    /// Serializes view changes.
    view_change_lock: Mutex<()>,
    view_changes: Counter,
    known_members: KnownMembers,
    runs: RunLog,
    takers: Mutex<TakerLog>,
    /// The address that this incarnation had when it was removed from the member list, if it ever was.
    former_address: Mutex<Option<Arc<str>>>,
    /// Links to non-members, by address.
    non_member_links: Mutex<HashMap<Arc<str>, Arc<Peer>>>,
    /// Tracks when a peer last responded, to detect that this node was paused.
    contact: Arc<PeerContact>,
    min_members: usize,
    voter: QuorumVoter,
    in_touch_at: Mutex<Option<Moment>>,
    replaced_at: Mutex<Option<Moment>>,
    /// Whether this node has tried for a while to get a quorum. Until then, requests wait for one.
    is_isolated: AtomicBool,
    has_announced_drain: AtomicBool,
    has_stopped_claiming: AtomicBool,
    /// The number of members that have left or restarted. Requests read it without locking the log.
    departures: Counter,
    pub(crate) failover: Failover,
    /// When this incarnation started; peers may still hold leases from the previous one. [`Moment::NEVER`] if there
    /// were no peers.
    started_at: Moment,
    /// When the last round of greetings ended. Locked for the duration of a round.
    last_greeting: tokio::sync::Mutex<Option<Instant>>,
    rng: Mutex<fastrand::Rng>,
    runtime: NodeRuntime,
    pub(crate) origin_scope: OriginScope,
}

impl Cluster {
    pub(crate) fn new(config: NodeConfig, members: Members, min_members: usize) -> Result<Self, Error> {
        if min_members == 0 || min_members > 1 && !config.uses_claims() {
            let message = "min_members must be at least 1, and more needs the gRPC transport and the ring of slots";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        warn_of_two_quorums(min_members, 0, members.len());
        let mut rng = fastrand::Rng::with_seed(config.seed);
        let identity = NodeIdentity::new(config.name.clone(), config.incarnation, config.clock.clone());
        let identity = Arc::new(identity.with_http(config.http.clone()));
        config.transport.set_identity(identity.clone());
        let contact = Arc::new(if min_members > 1 { PeerContact::by_quorum() } else { PeerContact::new() });
        let link = |member: &Member| config.link(member, &contact, rng.u64(..));
        let view = View::new(members, (&config.name, config.incarnation), config.ring, 0, link)?;
        identity.set_view(view.digest(), view.members());
        let now = config.clock.now();
        let has_peers = view.has_peers();
        contact.set_has_peers(config.uses_claims() && has_peers, now);
        Ok(Self {
            config,
            identity,
            view: ArcSwap::from_pointee(view),
            view_change_lock: Mutex::default(),
            view_changes: Counter::default(),
            origin_scope: OriginScope::default(),
            known_members: KnownMembers::default(),
            runs: RunLog::default(),
            takers: Mutex::default(),
            former_address: Mutex::default(),
            non_member_links: Mutex::default(),
            contact,
            min_members,
            voter: QuorumVoter::new(now),
            in_touch_at: Mutex::default(),
            replaced_at: Mutex::default(),
            is_isolated: AtomicBool::new(false),
            has_announced_drain: AtomicBool::default(),
            has_stopped_claiming: AtomicBool::default(),
            departures: Counter::default(),
            failover: Failover::default(),
            started_at: if has_peers { now } else { Moment::NEVER },
            last_greeting: tokio::sync::Mutex::default(),
            rng: Mutex::new(rng),
            runtime: NodeRuntime::current(),
        })
    }

    #[inline]
    pub(crate) fn runtime(&self) -> &NodeRuntime {
        &self.runtime
    }

    #[inline]
    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.config.clock
    }

    #[inline]
    pub(crate) fn now(&self) -> Moment {
        self.config.clock.now()
    }

    #[inline]
    pub(crate) fn name(&self) -> &Arc<str> {
        &self.config.name
    }

    #[inline]
    pub(crate) fn identity(&self) -> &Arc<NodeIdentity> {
        &self.identity
    }

    #[inline]
    pub(crate) fn ring(&self) -> Ring {
        self.config.ring
    }

    /// Returns whether a slot must be claimed before it is served.
    pub(crate) fn uses_claims(&self) -> bool {
        self.config.uses_claims()
    }

    pub(crate) fn next_version(&self) -> Version {
        self.identity.next_version()
    }

    /// Returns the start timestamp of a load that began `age` ago.
    pub(crate) fn timestamp_before(&self, age: Duration) -> HybridTime {
        HybridTime::before(self.identity.time_ms(), age)
    }

    pub(crate) fn with_rng<R>(&self, draw: impl FnOnce(&mut fastrand::Rng) -> R) -> R {
        draw(&mut self.rng.lock())
    }

    /// Shortens `delay` by up to half, so that nodes do not retry in lockstep.
    pub(crate) fn jittered(&self, delay: Duration) -> Duration {
        delay.mul_f64(self.with_rng(|rng| 0.5 + rng.f64() / 2.0))
    }

    pub(crate) fn known_members(&self) -> &KnownMembers {
        &self.known_members
    }

    pub(crate) fn runs(&self) -> &RunLog {
        &self.runs
    }

    /// Notes the incarnation that a peer has given, if the peer is a member.
    pub(crate) fn hear_run(&self, name: &str, incarnation: u32) {
        if let Some(peer) = self.peek_view().peer(name)
            && self.runs.hear(peer.member(), incarnation, self.now())
        {
            self.note_new_run(peer.member(), incarnation);
        }
    }

    #[inline]
    pub(crate) fn contact(&self) -> &PeerContact {
        &self.contact
    }

    /// Fails once the node has stopped serving, and while it lacks a quorum.
    #[inline]
    pub(crate) fn check_running(&self) -> Result<(), Error> {
        if self.contact().has_ended() { Err(stopped_error()) } else { self.check_quorum() }
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    pub(crate) fn view_changes(&self) -> u64 {
        self.view_changes.sum()
    }

    #[inline]
    pub(crate) fn peek_view(&self) -> Guard<Arc<View>> {
        self.view.load()
    }

    /// Returns whether a view change is in progress.
    pub(crate) fn is_changing_view(&self) -> bool {
        self.view_change_lock.try_lock().is_none()
    }

    /// Waits for any other view change. This one lasts until the guard is dropped.
    pub(crate) fn begin_view_change(&self) -> MutexGuard<'_, ()> {
        self.view_change_lock.lock()
    }

    /// Computes the view that follows `old`. Unchanged members keep their links.
    pub(crate) fn next_view(&self, old: &View, members: Members) -> Result<View, Error> {
        let Self { config, contact, .. } = self;
        View::new(members, (&config.name, config.incarnation), config.ring, old.number() + 1, |member| {
            match old.peer(&member.name).filter(|peer| peer.is_link_to(member)) {
                Some(peer) => Ok(peer.clone()),
                None => config.link(member, contact, self.with_rng(|rng| rng.u64(..))),
            }
        })
    }

    /// Makes `view` the one that requests and peers see.
    pub(crate) fn publish_view(&self, view: &Arc<View>) {
        let old = self.view.swap(view.clone());
        self.end_quorum_if_too_small(view);
        warn_of_two_quorums(self.min_members, old.members().len(), view.members().len());
        self.identity.set_view(view.digest(), view.members());
        self.view_changes.add(1);
        self.failover.note_view_change();
    }

    /// Counts and remembers the members that a view change removed or restarted, and calls `on_removal` for each.
    pub(crate) fn record_departures(&self, old: &View, new: &View, now: Moment, on_removal: impl Fn(&Member)) {
        if let Some(me) = old.me().filter(|_| !new.contains_self()) {
            *self.former_address.lock() = Some(me.address.clone());
        }
        for departure in Departure::between(old, new, now) {
            self.departures.add(1);
            self.runs.record_departure(&departure);
            if departure.member.state == MemberState::Serving {
                self.failover.note_loss();
            }
            on_removal(&departure.member);
        }
        self.known_members.keep_departed_links(old, new, now);
    }

    /// Returns the number of members that have left or restarted so far.
    pub(crate) fn departures(&self) -> u64 {
        self.departures.sum()
    }

    /// Returns the names of recently departed members.
    pub(crate) fn departed(&self) -> Vec<Arc<str>> {
        self.known_members().departed().into_iter().filter(|name| name != self.name()).collect()
    }

    /// Returns the address that this incarnation had when it was removed from the member list, if it ever was.
    pub(crate) fn former_address(&self) -> Option<Arc<str>> {
        self.former_address.lock().clone()
    }

    /// Returns whether a member was recently serving on the other side of a partition.
    pub(crate) fn was_partitioned_from(&self, name: &str) -> bool {
        self.known_members().was_partitioned(name, self.now())
    }

    /// Removes and returns the members queued for reconciliation. Departed members are skipped; they are reconciled if
    /// they return.
    pub(crate) fn take_unreconciled(&self) -> Vec<Arc<str>> {
        let unreconciled = self.known_members().take_unreconciled();
        let view = self.peek_view();
        unreconciled.into_iter().filter(|name| view.lists(name)).collect()
    }

    /// Returns when peers stop serving the copies that this node let them cache before it restarted. `lease` is how
    /// long such a copy lasts (C4).
    pub(crate) fn startup_lease_expiry(&self, lease: Duration) -> Moment {
        if self.started_at == Moment::NEVER || !is_enabled(Rule::C4) {
            Moment::default()
        } else {
            self.started_at + lease
        }
    }

    /// Returns whether invalidation marks can be sent to all members.
    pub(crate) fn can_broadcast_marks(&self) -> bool {
        self.uses_claims() || !self.peek_view().has_peers()
    }

    /// Records that node `name` fetched the invalidation marks, if it is not a member yet.
    pub(crate) fn note_marks_fetched_by(&self, name: &Arc<str>) {
        if self.peek_view().peer(name).is_none() {
            self.known_members().record_joiner(name, self.now());
        }
    }

    /// Returns a joining node that has fetched the past invalidations but is not in the view yet. It would miss a new
    /// invalidation, because those are sent only to members.
    pub(crate) fn pending_joiner(&self) -> Option<Arc<str>> {
        let now = self.now();
        let view = self.view();
        self.known_members().pending_joiner(&view, now)
    }

    /// Returns the link to a current or recently departed member.
    pub(crate) fn link_to(&self, name: &str) -> Option<Arc<Peer>> {
        self.peek_view().peer(name).cloned().or_else(|| self.known_members().link_to_departed(name))
    }

    /// Returns a link to the node `name` at `address`, whether or not it is a member.
    pub(crate) fn link_to_address(&self, name: &str, address: &str) -> Option<Arc<Peer>> {
        if let Some(peer) = self.peek_view().peer(name).filter(|peer| *peer.member().address == *address) {
            return Some(peer.clone());
        }
        let mut unknown = self.non_member_links.lock();
        if let Some(known) = unknown.get(address).filter(|known| *known.member().name == *name) {
            return Some(known.clone());
        }
        let seed = self.with_rng(|rng| rng.u64(..));
        let peer = self.config.link(&Member::new(name, address), &self.contact, seed).ok()?;
        if unknown.len() >= NON_MEMBER_LINKS_MAX {
            unknown.clear();
        }
        unknown.insert(address.into(), peer.clone());
        Some(peer)
    }

    /// Returns the link to a previous owner, which is a member or another incarnation of this node.
    pub(crate) fn link_to_previous_owner(&self, name: &str) -> Option<Arc<Peer>> {
        if name == &**self.name() { self.link_to(name) } else { self.view().peer(name).cloned() }
    }

    /// Makes calls to this node's own name go to the other process with that name, at `address`. The link expires like
    /// one to a departed member. Returns `false` if no link can be created.
    pub(crate) fn link_other_incarnation(&self, address: &str) -> bool {
        let Some(peer) = self.link_to_address(self.name(), address) else { return false };
        self.known_members().keep_link_as_departed(&peer, self.now());
        true
    }

    pub(crate) fn note_drain_announcement(&self) {
        self.has_announced_drain.store(true, Ordering::Relaxed);
    }

    /// Returns whether peers may list this node as draining, even if its own view does not.
    pub(crate) fn has_announced_drain(&self) -> bool {
        self.has_announced_drain.load(Ordering::Relaxed)
    }

    /// Takes no more slots from peers, whatever the views say, because this node is about to stop.
    pub(crate) fn stop_claiming(&self) {
        self.has_stopped_claiming.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_stopped_claiming(&self) -> bool {
        self.has_stopped_claiming.load(Ordering::Relaxed)
    }

    /// Greets the members whose HTTP address is unknown.
    pub(crate) async fn discover_http_addresses(&self) {
        let unknown = || {
            let view = self.view();
            let members = view.members().iter().filter(|member| member.name != *self.name());
            let unknown = members.filter(|member| self.identity.http_of(member).is_empty());
            unknown.cloned().collect::<Vec<Member>>()
        };
        if unknown().is_empty() {
            return;
        }
        let mut last = self.last_greeting.lock().await;
        if last.is_some_and(|last| last.elapsed() < GREETING_INTERVAL_MIN) {
            return;
        }
        let transport = &self.config.transport;
        let greetings = fan_out(unknown(), |member| transport.greet(&member)).collect::<()>();
        // Members that time out are greeted again on the next call.
        let _in_time = timeout(GREETING_TIMEOUT, greetings).await;
        *last = Some(Instant::now());
    }

    /// Returns whether all peers answer a ping by `deadline`.
    pub(crate) async fn probe_peers(&self, deadline: Instant) -> bool {
        let view = self.view();
        let answers: Vec<bool> = fan_out(view.peers(), |peer| peer.probe_afresh(deadline)).collect().await;
        !answers.contains(&false)
    }

    pub(crate) fn needs_confirmation(&self) -> bool {
        !self.contact().is_confirmed(|| self.now()) && !self.contact().has_ended() && !self.needs_quorum()
    }

    pub(crate) fn serving_peers(&self, view: &View) -> Vec<Arc<str>> {
        let serving = view.members().iter().filter(|member| member.takes_keys() && member.name != *self.name());
        serving.map(|member| member.name.clone()).collect()
    }
}

#[cold]
fn stopped_error() -> Error {
    Error::new(ErrorKind::Draining, "the node was shut down or dropped: keep it alive while its groups are in use")
}
