//! Explores every order in which one slot's labels can be begun, recorded and forgotten, and checks that no quorum of
//! covering nodes ever confirms an outdated copy (K2 to K4).
//!
//! Any node can hold a copy, so the model does not say which one does. A restart stands for a replacement too. Cuts and
//! pauses need no events, because any step can be put off for ever, and a search can hear from any set of nodes.

use std::collections::BTreeSet;

use super::coverage::{is_covered_in_every_quorum, nodes_max};

/// The copy under test has the first label, and the owner or its successors begin the others.
const LABEL_MAX: u8 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    /// An owner relies on a label that one node too few has recorded.
    SmallQuorum,
    /// A restarted node covers every copy at once.
    CoverageAfterRestart,
    /// A node that has answered a search still records the labels of the replaced owner.
    NoFence,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
struct ModelNode {
    /// The highest label that this run knows.
    label: u8,
    /// Whether it has started since the copy was last known to be the latest.
    is_young: bool,
    /// Whether the owner counts it for its newest label. The owner need not notice a restart.
    is_counted: bool,
    /// Whether the owner's announcement is on its way to this run.
    has_mail: bool,
    is_fenced: bool,
    /// Its reply to the search: the label, and whether it was young.
    reply: Option<(u8, bool)>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ModelState {
    /// Sorted, because the nodes are interchangeable.
    nodes: Vec<ModelNode>,
    newest_label: u8,
    /// Whether a write has been acknowledged under a later label than the first.
    is_outdated: bool,
    /// A takeover comes only after the owner has lost its quorum (Q2), and the owner then sends nothing that counts.
    is_taken_over: bool,
}

struct Model {
    nodes: usize,
    min_members: usize,
    flaw: Option<Flaw>,
}

impl Model {
    /// Returns whether the copy is ever restored while it is current, and whether it is while it is outdated.
    fn explore(&self) -> (bool, bool) {
        let nodes = vec![ModelNode::default(); self.nodes];
        let mut open = vec![ModelState { nodes, newest_label: 1, is_outdated: false, is_taken_over: false }];
        let mut seen = BTreeSet::new();
        let mut restores_current = false;
        while let Some(state) = open.pop() {
            if self.restores(&state) {
                if state.is_outdated {
                    return (restores_current, true);
                }
                restores_current = true;
            }
            for mut next in self.successors(&state) {
                next.nodes.sort_unstable();
                if seen.insert(next.clone()) {
                    open.push(next);
                }
            }
        }
        (restores_current, false)
    }

    fn restores(&self, state: &ModelState) -> bool {
        let replies = || state.nodes.iter().filter_map(|node| node.reply);
        let latest_at = 1;
        let coverage_starts = replies().map(|(_, is_young)| if is_young { 2 } else { 0 });
        let is_covered = is_covered_in_every_quorum(coverage_starts, &latest_at, self.min_members, self.nodes);
        replies().all(|(label, _)| label <= 1) && is_covered
    }

    fn successors(&self, state: &ModelState) -> Vec<ModelState> {
        let mut all = vec![ModelState { is_taken_over: true, ..state.clone() }];
        let with_nodes = |change: fn(ModelNode) -> ModelNode| state.nodes.iter().copied().map(change).collect();
        if !state.is_taken_over && state.newest_label == 1 {
            // A heartbeat shows that the copy is still the latest.
            all.push(ModelState { nodes: with_nodes(|node| ModelNode { is_young: false, ..node }), ..state.clone() });
        }
        if !state.is_taken_over && state.newest_label < LABEL_MAX {
            let nodes = with_nodes(|node| ModelNode { is_counted: false, has_mail: false, ..node });
            all.push(ModelState { nodes, newest_label: state.newest_label + 1, ..state.clone() });
        }
        let needed = self.min_members - usize::from(self.flaw == Some(Flaw::SmallQuorum));
        if state.nodes.iter().filter(|node| node.is_counted).count() >= needed {
            all.push(ModelState { is_outdated: true, ..state.clone() });
        }
        for (index, node) in state.nodes.iter().enumerate() {
            for changed in self.steps_of(*node, state) {
                let mut next = state.clone();
                next.nodes[index] = changed;
                all.push(next);
            }
        }
        all
    }

    fn steps_of(&self, node: ModelNode, state: &ModelState) -> Vec<ModelNode> {
        let is_young = self.flaw != Some(Flaw::CoverageAfterRestart);
        let restarted = ModelNode { is_young, is_counted: node.is_counted, reply: node.reply, ..ModelNode::default() };
        let mut steps = vec![restarted];
        if !state.is_taken_over && state.newest_label > 1 && !node.is_counted {
            steps.push(ModelNode { has_mail: true, ..node });
        }
        if node.has_mail && !node.is_fenced {
            steps.push(ModelNode { label: state.newest_label, is_counted: true, has_mail: false, ..node });
        }
        // A reply with a later label ends the search, so only the others are worth following.
        if state.is_taken_over && node.reply.is_none() && node.label <= 1 {
            let is_fenced = self.flaw != Some(Flaw::NoFence);
            steps.push(ModelNode { reply: Some((node.label, node.is_young)), is_fenced, ..node });
        }
        steps
    }
}

#[test]
fn quorum_of_witnesses_confirms_a_current_copy_and_never_an_outdated_one() {
    assert_eq!(Model { nodes: nodes_max(2), min_members: 2, flaw: None }.explore(), (true, false));
}

#[test]
fn fewer_witnesses_suffice_among_fewer_nodes() {
    assert_eq!(Model { nodes: 2, min_members: 2, flaw: None }.explore(), (true, false));
    assert_eq!(Model { nodes: 3, min_members: 3, flaw: None }.explore(), (true, false));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "run by `cargo xtask explore`, in an optimized build")]
fn witnesses_among_four_or_five_nodes_never_confirm_an_outdated_copy() {
    for nodes in [4, nodes_max(3)] {
        assert_eq!(Model { nodes, min_members: 3, flaw: None }.explore(), (true, false), "{nodes} nodes");
    }
}

#[test]
fn each_part_of_the_rule_is_needed() {
    for flaw in [Flaw::SmallQuorum, Flaw::CoverageAfterRestart, Flaw::NoFence] {
        let (_, restores_outdated) = Model { nodes: nodes_max(2), min_members: 2, flaw: Some(flaw) }.explore();
        assert!(restores_outdated, "{flaw:?}");
    }
}
