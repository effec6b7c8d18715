//! The member lists of a test's cluster.
//!
//! A test writes a list as numbers and states. Before a node gets it, the cluster fills in each member's address and
//! zone, and its current run unless the list names one.

use std::{
    collections::BTreeMap,
    future::ready,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder::internal::SimulatedHost;
use larder_core::{
    Error, Member, MemberState, Members, Membership, Node, NodeIdentity, Proof,
    roll_call::{RollCall, RollEntry},
};
use larder_peer::grpc::GrpcTransport;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Cluster, Discovery, member_named};
use crate::network::number_of;

/// How long a proof is valid: nine tenths of a registry's lease of five seconds.
const PROOF_TIME: Duration = Duration::from_millis(4_500);

/// Returns a list of these nodes, which all serve.
#[must_use]
pub fn listed(indexes: &[usize]) -> Members {
    list_of(indexes.iter().map(|index| member_named(&format!("n{index}"), *index)))
}

/// Returns `members` with another state for one node.
#[must_use]
pub fn with_state(members: &Members, index: usize, state: MemberState) -> Members {
    let change = |member: &Member| match number_of(&member.address) == index {
        true => Member { state, ..member.clone() },
        false => member.clone(),
    };
    list_of(members.iter().map(change))
}

/// Returns `members` without one node.
#[must_use]
pub fn without(members: &Members, index: usize) -> Members {
    list_of(members.iter().filter(|member| number_of(&member.address) != index).cloned())
}

fn list_of(members: impl IntoIterator<Item = Member>) -> Members {
    Members::new(members).expect("the names are unique")
}

impl Cluster {
    /// Returns a list of all nodes. Those that `states` does not mention serve.
    #[must_use]
    pub fn members_with(&self, states: &[(usize, MemberState)]) -> Members {
        let all = listed(&Vec::from_iter(0..self.nodes.len()));
        states.iter().fold(all, |members, (index, state)| with_state(&members, *index, *state))
    }

    /// Gives these nodes the list `view`. They adopt it before this returns, even if their tasks are paused.
    pub fn change_views(&self, indexes: &[usize], view: &Members) {
        let view = self.directory.complete(view);
        indexes.iter().for_each(|index| self.membership(*index).show(view.clone()));
    }

    /// Gives every node the list `view`.
    pub fn change_all_views(&self, view: &Members) {
        self.change_views(&Vec::from_iter(0..self.nodes.len()), view);
    }

    /// Gives the nodes in `indexes` a list of exactly the `members`, which all serve.
    pub fn set_views(&self, indexes: &[usize], members: &[usize]) {
        self.change_views(indexes, &listed(members));
    }

    /// Gives every node a list of all nodes. Those that `states` does not mention serve.
    pub fn set_states(&self, states: &[(usize, MemberState)]) {
        self.change_all_views(&self.members_with(states));
    }

    /// Like [`set_states`](Self::set_states), and waits until all claims are complete.
    pub async fn settle_with_states(&self, states: &[(usize, MemberState)]) {
        self.set_states(states);
        self.wait_until_settled().await;
    }

    /// Removes a node from the lists of all others, as discovery does after a crash.
    pub fn unlist(&self, index: usize) {
        for other in (0..self.nodes.len()).filter(|other| *other != index) {
            let view = without(&self.membership(other).members.borrow(), index);
            self.change_views(&[other], &view);
        }
    }

    /// Tells a node of its own new state, and each other node after a `delay` of its own. `None` means that it has left.
    pub fn announce_late(&self, index: usize, state: Option<MemberState>, mut delay: impl FnMut() -> Duration) {
        let number = self.directory.last_rank.fetch_add(1, Relaxed) + 1;
        for (other, host) in self.hosts.iter().enumerate() {
            let membership = host.membership.clone();
            let delay = if other == index { Duration::ZERO } else { delay() };
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                membership.hear(index, number, state);
            });
        }
    }

    /// Returns a roll call (W6) for which the node's list stands for DNS. The node answers its peers' calls with it.
    #[must_use]
    pub fn begin_roll_call(&self, index: usize) -> Arc<dyn Membership> {
        let host = &self.hosts[index];
        let me = self.directory.member(index);
        let identity = NodeIdentity::new(me.name, me.incarnation, self.settings.clock.clone());
        let transport = GrpcTransport::new().simulated(host.dialer());
        let roll_call = Arc::new(RollCall::new(host.membership.clone(), identity, transport));
        *host.membership.roll_call.lock() = Arc::downgrade(&roll_call);
        roll_call
    }

    /// Returns what a node's latest run takes its lists from.
    #[must_use]
    pub fn membership(&self, index: usize) -> &TestMembership {
        &self.hosts[index].membership
    }
}

/// What discovery knows of all nodes.
pub(super) struct Directory {
    discovery: Discovery,
    /// The latest run of each node.
    members: Mutex<Vec<Member>>,
    memberships: Mutex<Vec<Weak<TestMembership>>>,
    last_rank: AtomicU64,
}

impl Directory {
    pub(super) fn new(discovery: Discovery) -> Arc<Self> {
        Arc::new(Self { discovery, members: Mutex::default(), memberships: Mutex::default(), last_rank: 0.into() })
    }

    pub(super) fn enrol(&self, member: Member) {
        self.members.lock().push(member);
    }

    pub(super) fn member(&self, index: usize) -> Member {
        self.members.lock()[index].clone()
    }

    pub(super) fn begin_next_run(&self, index: usize) {
        self.members.lock()[index].incarnation += 100;
    }

    /// Replaces a node's earlier run in the lists that have it.
    pub(super) fn list_new_run(&self, index: usize) {
        self.edit_lists(index, |member| Some(Member { incarnation: 0, ..member.clone() }));
    }

    /// Returns the membership for a new run of a node.
    pub(super) fn connect(self: &Arc<Self>, index: usize, view: &Members) -> Arc<TestMembership> {
        let membership = Arc::new(TestMembership {
            index,
            directory: self.clone(),
            members: watch::Sender::new(self.complete(view)),
            node: Mutex::default(),
            proofs: watch::Sender::new(None),
            proves_on_refresh: AtomicBool::new(false),
            suspects: Mutex::default(),
            heard: Mutex::default(),
            roll_call: Mutex::default(),
            announcement_delay: Mutex::default(),
        });
        self.memberships.lock().push(Arc::downgrade(&membership));
        membership
    }

    fn complete(&self, view: &Members) -> Members {
        let known = self.members.lock();
        let complete = |member: &Member| {
            let Some(known) = known.get(number_of(&member.address)) else { return member.clone() };
            let names_runs = self.discovery != Discovery::Static;
            let incarnation =
                if member.incarnation == 0 && names_runs { known.incarnation } else { member.incarnation };
            Member { incarnation, zone: known.zone.clone(), ..member.clone() }
        };
        let members = list_of(view.iter().map(complete));
        match self.discovery {
            Discovery::Registry => members.ranked(self.last_rank.fetch_add(1, Relaxed) + 1),
            Discovery::Gossip | Discovery::Static => members,
        }
    }

    /// Replaces or removes a node's entry in every list that has one. A static list does not change by itself.
    fn edit_lists(&self, index: usize, edit: impl Fn(&Member) -> Option<Member>) {
        if self.discovery == Discovery::Static {
            return;
        }
        let is_edited = |member: &Member| number_of(&member.address) == index;
        let memberships = Vec::from_iter(self.memberships.lock().iter().filter_map(Weak::upgrade));
        for membership in memberships {
            let view = membership.members.borrow().clone();
            if view.iter().any(is_edited) {
                let edited = view.iter().filter_map(|it| if is_edited(it) { edit(it) } else { Some(it.clone()) });
                membership.show(self.complete(&list_of(edited)));
            }
        }
    }
}

/// One node's source of member lists. A node that drains announces that to all lists at once.
pub struct TestMembership {
    index: usize,
    directory: Arc<Directory>,
    members: watch::Sender<Members>,
    /// `None` unless the node runs.
    node: Mutex<Option<Node>>,
    proofs: watch::Sender<Option<Proof>>,
    proves_on_refresh: AtomicBool,
    suspects: Mutex<Vec<Arc<str>>>,
    /// The number of the latest [announcement](Cluster::announce_late) of each node.
    heard: Mutex<BTreeMap<usize, u64>>,
    roll_call: Mutex<Weak<RollCall>>,
    announcement_delay: Mutex<Option<Duration>>,
}

impl TestMembership {
    pub(super) fn attach(&self, node: Node) {
        *self.node.lock() = Some(node);
    }

    pub(super) fn detach(&self) {
        *self.node.lock() = None;
    }

    fn show(&self, view: Members) {
        if let Some(node) = self.node.lock().clone() {
            node.change_view(view.clone()).expect("the node accepts the list");
        }
        self.members.send_replace(view);
    }

    /// Applies an announcement, unless a later one has overtaken it.
    fn hear(&self, index: usize, number: u64, state: Option<MemberState>) {
        let mut heard = self.heard.lock();
        if heard.get(&index).is_none_or(|latest| *latest < number) {
            heard.insert(index, number);
            let others = without(&self.members.borrow(), index);
            let member = state.map(|state| Member { state, ..self.directory.member(index) });
            self.show(list_of(others.iter().cloned().chain(member)));
        }
    }

    /// Like [`Cluster::change_views`], but the node adopts the list only when its task gets to it.
    pub fn publish(&self, view: &Members) {
        self.members.send_replace(self.directory.complete(view));
    }

    /// Issues a proof for the current list, as a successful read from the registry would.
    pub fn prove(&self) {
        let Some(node) = self.node.lock().clone() else { return };
        let members = self.members.borrow().clone();
        let sent = node.clock().now();
        self.proofs.send_replace(Some(Proof { members, sent, until: sent + PROOF_TIME }));
    }

    /// From now on, issues a proof whenever the node refreshes its list.
    pub fn prove_on_refresh(&self) {
        self.proves_on_refresh.store(true, Relaxed);
    }

    /// Lets each of the node's announcements take this long, as with a slow registry.
    pub fn delay_announcements(&self, delay: Duration) {
        *self.announcement_delay.lock() = Some(delay);
    }

    /// Returns the members that the node has reported as gone, in order.
    #[must_use]
    pub fn suspects(&self) -> Vec<Arc<str>> {
        self.suspects.lock().clone()
    }
}

impl Membership for TestMembership {
    fn members(&self) -> watch::Receiver<Members> {
        self.members.subscribe()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        let delay = *self.announcement_delay.lock();
        Box::pin(async move {
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            self.directory.edit_lists(self.index, |member| Some(Member { state, ..member.clone() }));
            Ok(())
        })
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        self.directory.edit_lists(self.index, |_| None);
        Box::pin(ready(()))
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        if self.proves_on_refresh.load(Relaxed) {
            self.prove();
        }
        Box::pin(ready(()))
    }

    fn suspect(&self, member: &Member) -> bool {
        self.suspects.lock().push(member.name.clone());
        self.directory.discovery == Discovery::Gossip
    }

    fn authority(&self) -> Option<watch::Receiver<Option<Proof>>> {
        (self.directory.discovery == Discovery::Registry).then(|| self.proofs.subscribe())
    }

    fn exchange_roll(&self, entries: Vec<RollEntry>) -> Option<Vec<RollEntry>> {
        self.roll_call.lock().upgrade()?.exchange_roll(entries)
    }

    fn is_fixed(&self) -> bool {
        self.directory.discovery == Discovery::Static
    }
}
