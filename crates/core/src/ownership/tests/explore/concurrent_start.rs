//! Explores the states of one slot when three nodes start together, each initially seeing the others as joining.
//!
//! With two nodes that end up serving, the search is exhaustive and checks that they never serve the slot at the same
//! time. With three it uses random walks.
//!
//! A node may start serving at any time, and its peers learn of it later. The model runs the real [`Reconciliation`]
//! and [`SlotState`]. Each message is delivered once, in any order; loss is not modelled, because a retry leads to no
//! new state.

use std::{
    collections::{BTreeSet, HashSet, VecDeque},
    sync::Arc,
};

use super::{fingerprint, id, node_index, version};
use crate::{
    Moment, Version,
    ownership::{
        claim::{ClaimDecision, ClaimRequest, ClaimStep},
        reconciliation::Reconciliation,
        state::{SlotRole, SlotState},
    },
};

const NODES: usize = 3;

/// The number of rounds within which the cluster must settle once all nodes know each other.
const ROUNDS_MAX: usize = 100;

/// The total number of fresh terms available in the exhaustive search.
const TERMS: u8 = 5;

/// The number of random walks, and the number of steps in each.
const WALKS: u64 = 20_000;
const WALK_LEN: usize = 50;

/// A rule to disable, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DisabledStartRule {
    Nothing,
    /// A starting node reconciles with its peers before it serves (W5).
    Reconcile,
    /// A node reconciles again with a peer that starts later and has a smaller name (W5).
    ReconcileAgain,
}

#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
enum StartMessage {
    /// Asks which slots the receiver is active for.
    Reconcile {
        from: usize,
        to: usize,
        is_starting: bool,
        round: Option<u32>,
    },
    /// Reports whether the sender is or was active for the slot.
    ReconcileReply {
        from: usize,
        to: usize,
        has_slot: bool,
        round: Option<u32>,
    },
    Claim {
        from: usize,
        to: usize,
        request: ClaimRequest,
    },
    ClaimReply {
        from: usize,
        to: usize,
        term: Version,
        answer: ClaimDecision,
    },
}

/// One node's view of which nodes are serving.
type ServingView = [bool; NODES];

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct StartingNode {
    slot: SlotState,
    reconciliation: Reconciliation,
    view: ServingView,
    clock: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct StartingCluster {
    members: [StartingNode; NODES],
    sent: BTreeSet<StartMessage>,
    terms: u8,
}

#[derive(Clone, Copy)]
struct StartModel {
    /// The ownership ranking: the first serving node in this list owns the slot.
    order: [usize; NODES],
    /// How many nodes end up serving. The rest stay in the joining state.
    serving: usize,
    disabled: DisabledStartRule,
}

fn name(node: usize) -> Arc<str> {
    ["a", "b", "c"][node].into()
}

fn node(name: &str) -> usize {
    (0..NODES).find(|node| *self::name(*node) == *name).unwrap()
}

fn initial_state(terms: u8) -> StartingCluster {
    let member = StartingNode {
        slot: SlotState::NEW,
        reconciliation: Reconciliation::default(),
        view: [false; NODES],
        clock: 0,
    };
    StartingCluster { members: [(); NODES].map(|()| member.clone()), sent: BTreeSet::new(), terms }
}

impl StartingCluster {
    /// Drops messages that can no longer have any effect.
    fn drop_obsolete_messages(&mut self) {
        let members = &self.members;
        self.sent.retain(|message| match *message {
            StartMessage::Reconcile { .. } | StartMessage::Claim { .. } => true,
            StartMessage::ReconcileReply { from, to, has_slot, round } => {
                has_slot || (round.is_some() && members[to].reconciliation.pending_round(&name(from)) == round)
            }
            StartMessage::ClaimReply { to, term, .. } => {
                members[to].slot.pending_request().is_some_and(|(_, request)| request.term == term)
            }
        });
    }
}

impl StartModel {
    fn owner(&self, seen: &ServingView) -> Option<usize> {
        self.order.into_iter().find(|node| seen[*node])
    }

    fn is_owner(&self, world: &StartingCluster, node: usize) -> bool {
        self.owner(&world.members[node].view) == Some(node)
    }

    fn fresh_term(world: &mut StartingCluster, node: usize) -> Option<Version> {
        world.terms = world.terms.checked_sub(1)?;
        Some(version(&mut world.members[node].clock, node, 0))
    }

    /// Lets `node` learn that a node, possibly itself, has started serving.
    fn learn(&self, world: &mut StartingCluster, node: usize, serving_node: usize) -> Option<()> {
        let before = world.members[node].view;
        let is_known = node == serving_node || world.members[serving_node].view[serving_node];
        if before[serving_node] || !is_known || serving_node >= self.serving {
            return None;
        }
        world.members[node].view[serving_node] = true;
        if serving_node == node && self.disabled != DisabledStartRule::Reconcile {
            let others = (0..NODES).filter(|other| *other != node && !before[*other]).map(name);
            world.members[node].reconciliation.await_members(others, true, Moment::default());
        }
        if self.is_owner(world, node) {
            let is_active = matches!(world.members[node].slot.role(), SlotRole::Active { .. } | SlotRole::Claiming(_));
            let term = if is_active { Version::ZERO } else { Self::fresh_term(world, node)? };
            let previous = self.owner(&before).filter(|previous| *previous != node).map(id);
            world.members[node].slot.on_gained(previous, term);
        } else {
            let is_starting = world.members[node].reconciliation.is_starting();
            world.members[node].slot.on_lost(is_starting);
        }
        self.send(world, node);
        Some(())
    }

    /// Sends the requests that the state of `node` calls for.
    fn send(&self, world: &mut StartingCluster, node: usize) {
        for peer in world.members[node].reconciliation.take_unsent() {
            Self::send_reconcile(world, node, self::node(&peer));
        }
        if let Some((to, request)) = world.members[node].slot.pending_request() {
            world.sent.insert(StartMessage::Claim { from: node, to: node_index(to), request });
        }
    }

    fn send_reconcile(world: &mut StartingCluster, from: usize, to: usize) {
        let reconciliation = &world.members[from].reconciliation;
        let message = StartMessage::Reconcile {
            from,
            to,
            is_starting: reconciliation.is_starting(),
            round: reconciliation.pending_round(&name(to)),
        };
        world.sent.insert(message);
    }

    fn deliver(&self, world: &mut StartingCluster, message: &StartMessage) -> Option<()> {
        world.sent.remove(message);
        match *message {
            StartMessage::Reconcile { from, to, is_starting, round } => {
                let member = &mut world.members[to];
                let before = member.reconciliation.clone();
                let should_report = member.reconciliation.should_report_slots(
                    &name(to),
                    &name(from),
                    true,
                    is_starting,
                    Moment::default(),
                );
                if self.disabled == DisabledStartRule::ReconcileAgain {
                    member.reconciliation = before;
                }
                let is_held = matches!(member.slot.role(), SlotRole::Active { .. } | SlotRole::Lost);
                let is_claimed = match member.slot.role() {
                    SlotRole::Claiming(claim) => !(claim.is_polite() && node_index(claim.from) == from),
                    _ => false,
                };
                let has_slot = should_report && (is_held || (is_starting && is_claimed));
                world.sent.insert(StartMessage::ReconcileReply { from: to, to: from, has_slot, round });
                self.send(world, to);
            }
            StartMessage::ReconcileReply { from, to, has_slot, round } => {
                let mut is_premature = false;
                if has_slot && self.is_owner(world, to) {
                    let is_starting = world.members[to].reconciliation.is_starting();
                    let defers_to_larger_name =
                        world.members[to].slot.deferred_to().is_some_and(|other| from < node_index(other));
                    let is_active = world.members[to].slot.is_active();
                    if is_active || (is_starting && defers_to_larger_name) {
                        let term = Self::fresh_term(world, to)?;
                        world.members[to].slot.on_contested(
                            id(from),
                            is_starting,
                            is_starting && defers_to_larger_name,
                            term,
                        );
                    }
                    let slot = &world.members[to].slot;
                    is_premature = !slot.expects_slot_at(id(from)) && slot.is_claiming();
                }
                if is_premature {
                    Self::send_reconcile(world, to, from);
                } else if let Some(round) = round {
                    world.members[to].reconciliation.record_reply(&name(from), round);
                }
                self.send(world, to);
            }
            StartMessage::Claim { from, to, request } => {
                if world.members[to].reconciliation.is_starting() {
                    // A starting node refuses the claim, and the claimer retries.
                    return None;
                }
                let is_owner = self.is_owner(world, to);
                let member = &mut world.members[to];
                member.clock = member.clock.max(request.term.reading().to_bits());
                let answer = member.slot.handle_claim(id(from), request, is_owner);
                world.sent.insert(StartMessage::ClaimReply { from: to, to: from, term: request.term, answer });
            }
            StartMessage::ClaimReply { from, to, term, answer } => {
                let member = &world.members[to];
                let waits = member
                    .slot
                    .pending_request()
                    .is_some_and(|(at, request)| node_index(at) == from && request.term == term);
                let was_polite = member.slot.deferred_to().is_some();
                if !waits {
                    return Some(());
                }
                let mut fresh = Version::ZERO;
                if let ClaimDecision::Refused { known, .. } = answer {
                    let member = &mut world.members[to];
                    member.clock = member.clock.max(known.reading().to_bits());
                    fresh = Self::fresh_term(world, to)?;
                }
                let outcome = world.members[to].slot.handle_response(id(to), id(from), term, answer, fresh);
                if matches!(outcome, ClaimStep::Activate | ClaimStep::Resume) {
                    world.members[from].slot.handle_confirm(id(to), term);
                    if was_polite {
                        let others = (0..NODES).filter(|node| *node != to).map(name);
                        world.members[to].reconciliation.await_members(others, false, Moment::default());
                    }
                }
                // A slot that was left to a peer is claimed again only after something changes.
                if !(was_polite && outcome == ClaimStep::RetryLater) {
                    self.send(world, to);
                }
            }
        }
        Some(())
    }

    fn successors(&self, world: &StartingCluster) -> Vec<StartingCluster> {
        let mut worlds = Vec::new();
        let mut step = |step: &dyn Fn(&mut StartingCluster) -> Option<()>| {
            let mut next = world.clone();
            if step(&mut next).is_some() {
                next.drop_obsolete_messages();
                worlds.push(next);
            }
        };
        for (node, serving_node) in (0..NODES).flat_map(|node| (0..NODES).map(move |serving_node| (node, serving_node)))
        {
            step(&|world| self.learn(world, node, serving_node));
        }
        for message in &world.sent {
            step(&|world| self.deliver(world, message));
        }
        worlds
    }

    fn check_single_owner(&self, world: &StartingCluster) -> Result<(), String> {
        let is_serving = |member: &&StartingNode| member.slot.is_active() && !member.reconciliation.is_pending();
        let count = world.members.iter().filter(is_serving).count();
        if count > 1 { Err(format!("{count} nodes serve the slot at the same time")) } else { Ok(()) }
    }

    /// Checks that no two nodes with the same view serve the slot. Among three nodes with different views, two may
    /// serve it until they discover each other and reconcile; that case is not modelled.
    fn check_single_owner_per_view(&self, world: &StartingCluster) -> Result<(), String> {
        let is_serving = |member: &&StartingNode| member.slot.is_active() && !member.reconciliation.is_pending();
        let views: Vec<ServingView> = world.members.iter().filter(is_serving).map(|member| member.view).collect();
        let agree = views.iter().enumerate().any(|(place, seen)| views[..place].contains(seen));
        if agree { Err("two nodes with the same view serve the slot".into()) } else { Ok(()) }
    }

    /// Checks that the slot reaches its owner once all nodes have the final view.
    fn check_converges(&self, world: &StartingCluster) -> Result<(), String> {
        let mut world = StartingCluster { terms: u8::MAX, ..world.clone() };
        for (node, serving_node) in (0..NODES).map(|node| (node, node)).chain(pairs()) {
            self.learn(&mut world, node, serving_node);
        }
        for _ in 0..ROUNDS_MAX {
            for message in world.sent.clone() {
                let mut next = world.clone();
                if self.deliver(&mut next, &message).is_some() {
                    world = next;
                }
                self.check_single_owner_per_view(&world)?;
            }
            let is_active = |node: usize| world.members[node].slot.is_active();
            let is_reconciled = world.members.iter().all(|member| !member.reconciliation.is_pending());
            let owner = self.order.into_iter().find(|node| *node < self.serving);
            if is_reconciled && (0..NODES).all(|node| is_active(node) == (Some(node) == owner)) {
                return Ok(());
            }
            for node in 0..NODES {
                let is_taken =
                    matches!(world.members[node].slot.role(), SlotRole::Released { .. } | SlotRole::Yielded { .. });
                if is_taken && self.is_owner(&world, node) {
                    let term = Self::fresh_term(&mut world, node).ok_or("no term")?;
                    world.members[node].slot.claim_back(false, term);
                }
                self.send(&mut world, node);
            }
        }
        Err(format!("the slot never reaches its owner: {world:#?}"))
    }
}

fn pairs() -> impl Iterator<Item = (usize, usize)> {
    (0..NODES).flat_map(|node| (0..NODES).map(move |serving_node| (node, serving_node)))
}

/// Visits every reachable state. Returns the number of states, or the first violation.
fn explore(rules: StartModel) -> Result<usize, String> {
    let initial = initial_state(TERMS);
    let mut seen = HashSet::from([fingerprint(&initial)]);
    let mut queue = VecDeque::from([initial]);
    let mut settled = HashSet::new();
    while let Some(world) = queue.pop_front() {
        let violation = |error: String| format!("{error}: order {:?}, {world:#?}", rules.order);
        rules.check_single_owner(&world).map_err(violation)?;
        if settled.insert(fingerprint(&world.members)) {
            rules.check_converges(&world).map_err(violation)?;
        }
        queue.extend(rules.successors(&world).into_iter().filter(|next| seen.insert(fingerprint(next))));
    }
    Ok(seen.len())
}

/// Checks one random path from the initial state.
fn random_walk(rules: StartModel, seed: u64) -> Result<(), String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut world = initial_state(u8::MAX);
    for _ in 0..WALK_LEN {
        let Some(next) = rng.choice(rules.successors(&world)) else { break };
        world = next;
        let violation = |error: String| format!("{error}: order {:?}, seed {seed}, {world:#?}", rules.order);
        rules.check_single_owner_per_view(&world).map_err(violation)?;
    }
    rules.check_converges(&world).map_err(|error| format!("{error}: order {:?}, seed {seed}", rules.order))
}

const ORDERS: [[usize; NODES]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn nodes_that_start_together_converge_on_one_owner() {
    let worlds = ORDERS.map(|order| explore(StartModel { order, serving: 2, disabled: DisabledStartRule::Nothing }));
    let worlds: usize = worlds.map(|worlds| worlds.unwrap_or_else(|violation| panic!("{violation}"))).iter().sum();
    for (order, seed) in ORDERS.into_iter().flat_map(|order| (0..WALKS).map(move |seed| (order, seed))) {
        random_walk(StartModel { order, serving: 3, disabled: DisabledStartRule::Nothing }, seed)
            .unwrap_or_else(|violation| panic!("{violation}"));
    }
    assert_eq!(worlds, 103_926, "the number of reachable states changed");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn each_reconciliation_rule_is_needed() {
    for disabled in [DisabledStartRule::Reconcile, DisabledStartRule::ReconcileAgain] {
        let rules = |order, serving| StartModel { order, serving, disabled };
        let all = ORDERS.iter().find_map(|order| explore(rules(*order, 2)).err());
        let walk = |seed| ORDERS.iter().find_map(|order| random_walk(rules(*order, 3), seed).err());
        assert!(all.or_else(|| (0..WALKS).find_map(walk)).is_some(), "nothing goes wrong without {disabled:?}");
    }
}
