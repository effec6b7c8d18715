//! A model checker that visits every state of one slot on three nodes, with up to two view changes and one crash.
//!
//! The nodes run the production [`SlotState`]. A sent message may be delivered at any later time, repeatedly or never,
//! which models loss, duplication, reordering and pauses. Each node receives views independently and may skip some. The
//! search is bounded by the number of new terms.

mod concurrent_start;

use std::collections::{BTreeSet, HashSet, VecDeque};

use crate::{
    Version,
    ownership::{
        claim::{ClaimDecision, ClaimRequest, ClaimStep},
        node_names::NodeId,
        state::{SlotRole, SlotState},
    },
    types::HybridTime,
};

const NODES: usize = 3;
const VIEWS: u8 = 3;
/// The bounds of one search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ClaimSearchBounds {
    /// How many new terms the nodes may take in total: one per view change, plus extras for refused claims and for
    /// claiming back.
    terms: u8,
    /// Whether one node may crash, with or without a restart.
    has_crash: bool,
    /// Whether the owner may discover at any time that a peer also served the slot, and claim it from that peer (W5).
    has_reconciliation: bool,
}

/// Searches without a crash can afford more terms.
const SEARCH_BOUNDS: [ClaimSearchBounds; 3] = [
    ClaimSearchBounds { terms: 4, has_crash: false, has_reconciliation: false },
    ClaimSearchBounds { terms: 3, has_crash: false, has_reconciliation: true },
    ClaimSearchBounds { terms: 2, has_crash: true, has_reconciliation: true },
];
/// The cluster must converge within this many steps once delivery is reliable.
const STEPS_MAX: usize = 40;

/// A rule to disable, in order to show that it is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DisabledClaimRule {
    Nothing,
    /// A node that receives a claim stops serving the slot (C2).
    Stopping,
    /// A claim with a lower term is refused (C3).
    Refusing,
    /// A node abandons its own pending claim when it receives one for the same slot (C3).
    GivingUp,
    /// A node that does not hold the slot redirects the claimer (C3).
    Redirecting,
    /// A release is retained until it is confirmed, and passes to the next claimer if the first gives up (C2).
    Retaining,
    /// A node claims back a released slot that its view still assigns to it (C5).
    ClaimingBack,
}

#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
enum ClaimModelMessage {
    Claim { claimer: usize, to: usize, request: ClaimRequest },
    Response { from: usize, to: usize, term: Version, answer: ClaimDecision },
    Confirm { claimer: usize, to: usize, term: Version },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct ClaimModelNode {
    slot: SlotState,
    /// The number of the node's current view, or 0 if it has none.
    view: u8,
    is_down: bool,
    clock: u64,
    incarnation: u32,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct ClaimModelState {
    members: [ClaimModelNode; NODES],
    sent: BTreeSet<ClaimModelMessage>,
    has_crashed: bool,
    terms: u8,
}

#[derive(Clone, Copy)]
struct ClaimModel {
    /// The owner in each view.
    owners: [usize; VIEWS as usize],
    bounds: ClaimSearchBounds,
    without: DisabledClaimRule,
}

impl ClaimModelState {
    /// Removes messages that can no longer have an effect: replies that no node is waiting for, and claims sent to a
    /// dead node.
    fn prune_obsolete_messages(&mut self) {
        let members = &self.members;
        self.sent.retain(|message| match *message {
            ClaimModelMessage::Claim { to, .. } => !members[to].is_down,
            ClaimModelMessage::Response { from, to, term, .. } => {
                members[to].slot.pending_request().is_some_and(|(_, request)| request.term == term)
                    || members[to].slot.has_abandoned(id(from), term)
            }
            ClaimModelMessage::Confirm { claimer, to, term } => {
                members[to].slot.waits_for_confirmation(id(claimer), term)
            }
        });
    }

    /// Hashes only the nodes' states, since convergence does not depend on the messages in flight.
    fn members_fingerprint(&self) -> u64 {
        fingerprint(&self.members)
    }
}

fn id(node: usize) -> NodeId {
    NodeId::try_from(node).unwrap()
}

fn node_index(node: NodeId) -> usize {
    node as usize
}

impl ClaimModel {
    fn owner(&self, view: u8) -> Option<usize> {
        (view > 0).then(|| self.owners[usize::from(view) - 1])
    }

    fn is_mine(&self, node: usize, view: u8) -> bool {
        self.owner(view) == Some(node)
    }

    /// Returns the state in which all nodes have the first view and its owner is active.
    fn initial_state(&self) -> ClaimModelState {
        let member = ClaimModelNode { slot: SlotState::NEW, view: 1, is_down: false, clock: 0, incarnation: 0 };
        let mut members = [member; NODES];
        let owner = self.owners[0];
        members[owner].slot.on_gained(None, version(&mut members[owner].clock, owner, 0));
        ClaimModelState {
            members,
            sent: BTreeSet::new(),
            has_crashed: !self.bounds.has_crash,
            terms: self.bounds.terms,
        }
    }

    fn next_term(&self, state: &mut ClaimModelState, node: usize) -> Option<Version> {
        state.terms = state.terms.checked_sub(1)?;
        let member = &mut state.members[node];
        Some(version(&mut member.clock, node, member.incarnation))
    }

    fn deliver_view(&self, state: &mut ClaimModelState, node: usize, view: u8) -> Option<()> {
        let before = state.members[node].view;
        // A restarted node may find that it was the previous owner itself. It then claims from its stand-in.
        let previous = self.owner(if before == 0 { view - 1 } else { before });
        let previous = if before == 0 && previous == Some(node) { Some((node + 1) % NODES) } else { previous };
        state.members[node].view = view;
        if self.is_mine(node, view) {
            let needs_term =
                !matches!(state.members[node].slot.role(), SlotRole::Active { .. } | SlotRole::Claiming(_));
            let term = if needs_term { self.next_term(state, node)? } else { Version::ZERO };
            let previous = previous.filter(|previous| *previous != node).map(id);
            state.members[node].slot.on_gained(previous, term);
            self.send_claim(state, node);
        } else {
            state.members[node].slot.on_lost(false);
        }
        Some(())
    }

    fn send_claim(&self, state: &mut ClaimModelState, node: usize) {
        let ClaimModelNode { slot, .. } = state.members[node];
        if let Some((to, mut request)) = slot.pending_request() {
            if self.without == DisabledClaimRule::Retaining {
                request.redirected_by = None;
            }
            state.sent.insert(ClaimModelMessage::Claim { claimer: node, to: node_index(to), request });
        }
    }

    fn deliver(&self, state: &mut ClaimModelState, message: &ClaimModelMessage) -> Option<()> {
        match *message {
            ClaimModelMessage::Claim { claimer, to, request } => {
                let ClaimModelNode { slot, view: mine, .. } = state.members[to];
                if state.members[to].is_down {
                    return None;
                }
                let member = &mut state.members[to];
                member.clock = member.clock.max(request.term.reading().to_bits());
                if self.without == DisabledClaimRule::Refusing {
                    member.slot.forget_term();
                }
                let answer = member.slot.handle_claim(id(claimer), request, self.is_mine(to, mine));
                match (self.without, answer) {
                    (DisabledClaimRule::Stopping, ClaimDecision::Released { .. }) if slot.is_active() => {
                        member.slot = slot;
                    }
                    (DisabledClaimRule::GivingUp, ClaimDecision::Redirect { .. })
                        if matches!(slot.role(), SlotRole::Claiming(_)) =>
                    {
                        member.slot = slot;
                    }
                    (DisabledClaimRule::Redirecting, ClaimDecision::Redirect { .. }) => {
                        member.slot = slot;
                        return None;
                    }
                    _ => {}
                }
                state.sent.insert(ClaimModelMessage::Response { from: to, to: claimer, term: request.term, answer });
            }
            ClaimModelMessage::Response { from, to, term, answer } => {
                if state.members[to].is_down {
                    return None;
                }
                let waits = state.members[to]
                    .slot
                    .pending_request()
                    .is_some_and(|(at, request)| node_index(at) == from && request.term == term);
                if !waits && !state.members[to].slot.has_abandoned(id(from), term) {
                    return None;
                }
                let mut fresh = Version::ZERO;
                if let ClaimDecision::Refused { known, .. } = answer {
                    let member = &mut state.members[to];
                    member.clock = member.clock.max(known.reading().to_bits());
                    fresh = self.next_term(state, to)?;
                }
                let outcome = state.members[to].slot.handle_response(id(to), id(from), term, answer, fresh);
                if matches!(outcome, ClaimStep::Activate | ClaimStep::Resume | ClaimStep::Hold) {
                    state.sent.insert(ClaimModelMessage::Confirm { claimer: to, to: from, term });
                }
                self.send_claim(state, to);
            }
            ClaimModelMessage::Confirm { claimer, to, term } => {
                if state.members[to].is_down {
                    return None;
                }
                state.members[to].slot.handle_confirm(id(claimer), term);
            }
        }
        Some(())
    }

    fn give_up(&self, state: &mut ClaimModelState, node: usize) -> Option<()> {
        let (from, _) = state.members[node].slot.pending_request()?;
        if !state.members[node_index(from)].is_down {
            return None;
        }
        state.members[node].slot.take_over();
        Some(())
    }

    fn claim_back(&self, state: &mut ClaimModelState, node: usize, is_unreachable: bool) -> Option<()> {
        let ClaimModelNode { slot, view, is_down, .. } = state.members[node];
        let released = match slot.role() {
            SlotRole::Released { .. } | SlotRole::Yielded { .. } => true,
            SlotRole::Claiming(claim) => {
                claim.is_polite() && is_unreachable && state.members[node_index(claim.from)].is_down
            }
            _ => false,
        };
        if is_down || !released || !self.is_mine(node, view) || self.without == DisabledClaimRule::ClaimingBack {
            return None;
        }
        let term = self.next_term(state, node)?;
        state.members[node].slot.claim_back(is_unreachable, term);
        self.send_claim(state, node);
        Some(())
    }

    /// Lets the owner discover that `from` serves or served the slot.
    fn reconcile(&self, state: &mut ClaimModelState, node: usize, from: usize) -> Option<()> {
        let ClaimModelNode { slot, view, is_down, .. } = state.members[node];
        let is_active = |slot: &SlotState| slot.is_active();
        let other = state.members[from].slot;
        let acted = is_active(&other) || matches!(other.role(), SlotRole::Lost);
        if is_down || node == from || !is_active(&slot) || !acted || !self.is_mine(node, view) {
            return None;
        }
        let term = self.next_term(state, node)?;
        state.members[node].slot.on_contested(id(from), false, false, term);
        self.send_claim(state, node);
        Some(())
    }

    fn crash(&self, state: &mut ClaimModelState, node: usize, restarts: bool) {
        state.has_crashed = true;
        let member = &mut state.members[node];
        *member =
            ClaimModelNode { slot: SlotState::NEW, view: 0, is_down: !restarts, clock: member.clock, incarnation: 1 };
    }

    /// Returns every state that is reachable in one step.
    fn successors(&self, state: &ClaimModelState) -> Vec<ClaimModelState> {
        let mut states = Vec::new();
        let mut step = |step: &dyn Fn(&mut ClaimModelState) -> Option<()>| {
            let mut next = state.clone();
            if step(&mut next).is_some() {
                next.prune_obsolete_messages();
                if next != *state {
                    states.push(next);
                }
            }
        };
        for node in 0..NODES {
            if !state.members[node].is_down {
                for view in state.members[node].view + 1..=VIEWS {
                    step(&|state| self.deliver_view(state, node, view));
                }
                for is_unreachable in [false, true] {
                    step(&|state| self.claim_back(state, node, is_unreachable));
                }
                step(&|state| self.give_up(state, node));
                for from in (0..NODES).filter(|_| self.bounds.has_reconciliation) {
                    step(&|state| self.reconcile(state, node, from));
                }
            }
            if !state.has_crashed {
                for restarts in [false, true] {
                    step(&|state| {
                        self.crash(state, node, restarts);
                        Some(())
                    });
                }
            }
        }
        for message in &state.sent {
            step(&|state| self.deliver(state, message));
        }
        states
    }

    /// Checks the invariants that must hold in every state.
    fn check_safety(&self, state: &ClaimModelState) -> Result<(), String> {
        let active = || state.members.iter().filter(|member| member.slot.is_active());
        let terms: HashSet<Version> = active().map(|member| member.slot.term()).collect();
        if terms.len() < active().count() {
            return Err("two nodes are active under the same term".into());
        }
        // A node that took over without a release may overlap with a partitioned owner. Two nodes that both got a
        // release must not overlap.
        let by_release = active().filter(|member| *member.slot.role() == SlotRole::Active { unilateral: false });
        if by_release.count() > 1 {
            return Err("two active nodes both received a release".into());
        }
        Ok(())
    }

    /// Checks that only the owner ends up active once all nodes have the final view and delivery is reliable.
    fn check_convergence(&self, state: &ClaimModelState) -> Result<(), String> {
        let mut state = ClaimModelState { sent: BTreeSet::new(), ..state.clone() };
        let owner = self.owners[usize::from(VIEWS) - 1];
        if state.members[owner].is_down {
            return Ok(());
        }
        state.terms = u8::MAX;
        for node in 0..NODES {
            if !state.members[node].is_down && state.members[node].view < VIEWS {
                self.deliver_view(&mut state, node, VIEWS).ok_or("no term")?;
            }
        }
        let is_active = |state: &ClaimModelState, node: usize| state.members[node].slot.is_active();
        for _ in 0..STEPS_MAX {
            let others = (0..NODES).filter(|node| *node != owner && !state.members[*node].is_down);
            if is_active(&state, owner) && others.clone().all(|node| !is_active(&state, node)) {
                return Ok(());
            }
            state.sent.clear();
            for node in 0..NODES {
                self.send_claim(&mut state, node);
                self.give_up(&mut state, node);
                let to = match *state.members[node].slot.role() {
                    SlotRole::Released { to, .. } | SlotRole::Yielded { to, .. } => Some(node_index(to)),
                    SlotRole::Claiming(claim) if claim.is_polite() => Some(node_index(claim.from)),
                    _ => None,
                };
                let is_unreachable = to.is_some_and(|to| state.members[to].is_down);
                self.claim_back(&mut state, node, is_unreachable);
            }
            for _ in 0..STEPS_MAX {
                let Some(message) = state.sent.pop_first() else { break };
                // Within these bounds, a claim must get by without the limit on redirects. So start it over instead.
                if let ClaimModelMessage::Response { to, .. } = message
                    && let SlotRole::Claiming(claim) = *state.members[to].slot.role()
                    && state.members[to].slot.is_out_of_hops()
                {
                    state.members[to].slot.redirect(claim.first);
                    self.send_claim(&mut state, to);
                    continue;
                }
                self.deliver(&mut state, &message);
            }
        }
        Err("the slot does not converge on its owner".into())
    }
}

fn version(clock: &mut u64, node: usize, incarnation: u32) -> Version {
    *clock += 1;
    Version::new(HybridTime::from_bits(*clock), incarnation * 8 + u32::try_from(node).unwrap() + 1)
}

/// Searches all states breadth-first. Returns their number, or the first violation.
fn explore(model: ClaimModel) -> Result<usize, String> {
    let initial = model.initial_state();
    let mut settled = HashSet::new();
    let mut seen = HashSet::from([fingerprint(&initial)]);
    let mut queue = VecDeque::from([initial]);
    while let Some(state) = queue.pop_front() {
        let violation = |what: String| format!("{what}: owners {:?}, {state:#?}", model.owners);
        model.check_safety(&state).map_err(violation)?;
        if settled.insert(state.members_fingerprint()) {
            model.check_convergence(&state).map_err(violation)?;
        }
        queue.extend(model.successors(&state).into_iter().filter(|next| seen.insert(fingerprint(next))));
    }
    Ok(seen.len())
}

/// Hashes a state. With 64 bits, a collision among a million states is very unlikely.
fn fingerprint(value: &impl std::hash::Hash) -> u64 {
    use std::hash::BuildHasher;
    foldhash::fast::FixedState::with_seed(7).hash_one(value)
}

/// Every sequence of owners over three views, up to renaming of the nodes.
const OWNERS: [[usize; 3]; 5] = [[0, 0, 1], [0, 1, 1], [0, 1, 0], [0, 1, 2], [0, 0, 0]];

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn claims_are_exclusive_and_converge_on_the_owner() {
    let states = SEARCH_BOUNDS.map(|bounds| {
        let explored = OWNERS.map(|owners| explore(ClaimModel { owners, bounds, without: DisabledClaimRule::Nothing }));
        explored.map(|states| states.unwrap_or_else(|violation| panic!("{violation}"))).iter().sum::<usize>()
    });
    assert_eq!(states, [175_822, 20_020, 28_938], "the number of reachable states has changed");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn each_rule_is_needed() {
    for without in [
        DisabledClaimRule::Stopping,
        DisabledClaimRule::Refusing,
        DisabledClaimRule::GivingUp,
        DisabledClaimRule::Redirecting,
        DisabledClaimRule::Retaining,
        DisabledClaimRule::ClaimingBack,
    ] {
        let mut scopes =
            SEARCH_BOUNDS.iter().flat_map(|scope| OWNERS.map(|owners| ClaimModel { owners, bounds: *scope, without }));
        let violation = scopes.find_map(|model| explore(model).err());
        assert!(violation.is_some(), "nothing goes wrong without {without:?}");
    }
}
