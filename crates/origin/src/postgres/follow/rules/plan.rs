//! [`Plan`]: the nodes of `EXPLAIN (FORMAT JSON)`, and how a row gets from one to another.

use std::{collections::HashSet, iter::successors};

use serde_json::Value as Json;

use super::{
    PlanError,
    condition::{Term, equalities},
    subplans,
};

/// The nodes through which a row passes without affecting the fate of unrelated rows.
const ROW_WISE: [&str; 11] = [
    "Append",
    "Hash",
    "Hash Join",
    "Incremental Sort",
    "Materialize",
    "Memoize",
    "Merge Append",
    "Merge Join",
    "Nested Loop",
    "Result",
    "Sort",
];

/// The nodes above which a column bears the name of the first branch, whichever branch its value comes from.
const MIXING: [&str; 4] = ["Append", "Merge Append", "Recursive Union", "SetOp"];

/// The remaining nodes that are known to name every table that they read.
const OTHER: [&str; 23] = [
    "Aggregate",
    "Bitmap Heap Scan",
    "Bitmap Index Scan",
    "BitmapAnd",
    "BitmapOr",
    "CTE Scan",
    "Function Scan",
    "Gather",
    "Gather Merge",
    "Group",
    "Index Only Scan",
    "Index Scan",
    "Limit",
    "ProjectSet",
    "Seq Scan",
    "Subquery Scan",
    "Table Function Scan",
    "Tid Range Scan",
    "Tid Scan",
    "Unique",
    "Values Scan",
    "WindowAgg",
    "WorkTable Scan",
];

/// The index of a node in its [`Plan`].
pub(super) type NodeId = usize;

pub(super) struct Plan<'json> {
    /// Each node with its parent.
    nodes: Vec<(&'json Json, Option<NodeId>)>,
    /// The numbers of the parameters that stand for the results of subqueries, as in `InitPlan 1 (returns $0,$1)`.
    subquery_results: HashSet<usize>,
    /// The roots of the subplans whose conditions can't be trusted.
    shared_subplans: HashSet<NodeId>,
}

impl<'json> Plan<'json> {
    pub(super) fn new(root: &'json Json) -> Result<Self, PlanError> {
        let mut plan =
            Self { nodes: vec![(root, None)], subquery_results: HashSet::new(), shared_subplans: HashSet::new() };
        let mut node = 0;
        while let Some((json, _)) = plan.nodes.get(node).copied() {
            let kind = plan.text(node, "Node Type");
            if !ROW_WISE.iter().chain(&MIXING).chain(&OTHER).any(|known| *known == kind) {
                return Err(PlanError::UnknownNode { kind: kind.to_owned() });
            }
            plan.nodes.extend(json["Plans"].as_array().into_iter().flatten().map(|child| (child, Some(node))));
            let words = plan.text(node, "Subplan Name").split([' ', ',', ')']);
            plan.subquery_results.extend(words.filter_map(|word| word.strip_prefix('$')?.parse::<usize>().ok()));
            node += 1;
        }
        plan.shared_subplans = subplans::find_shared(&plan);
        Ok(plan)
    }

    pub(super) fn nodes_with(&self, field: &str) -> impl Iterator<Item = NodeId> {
        (0..self.nodes.len()).filter(move |node| self.nodes[*node].0.get(field).is_some())
    }

    /// Returns each field of each node, with its name.
    pub(super) fn fields(&self) -> impl Iterator<Item = (NodeId, &'json str, &'json Json)> {
        self.nodes.iter().enumerate().flat_map(|(node, (json, _))| {
            json.as_object().into_iter().flatten().map(move |(name, value)| (node, name.as_str(), value))
        })
    }

    /// Returns the empty text if the node lacks the field.
    pub(super) fn text(&self, node: NodeId, field: &str) -> &'json str {
        self.nodes[node].0[field].as_str().unwrap_or_default()
    }

    /// Returns the equalities in these conditions of a node, each in both directions.
    pub(super) fn equalities(&self, node: NodeId, conditions: [&str; 3]) -> Vec<[Term; 2]> {
        if self.upwards(node).any(|it| self.shared_subplans.contains(&it)) {
            return Vec::new();
        }
        let found = conditions.into_iter().flat_map(|field| equalities(self.text(node, field)));
        found.flat_map(|[left, right]| [[left.clone(), right.clone()], [right, left]]).collect()
    }

    pub(super) fn is_subquery_result(&self, parameter: usize) -> bool {
        self.subquery_results.contains(&parameter)
    }

    /// Returns whether a row of the scan `own` reaches the result only through `join`, and only if it has a partner from
    /// the scan `other`.
    pub(super) fn needs_partner(&self, own: NodeId, other: NodeId, join: NodeId) -> bool {
        let path = Vec::from_iter(self.upwards(own).take_while(|node| *node != join));
        let Some(side) = path.last().copied().filter(|side| self.nodes[*side].1 == Some(join)) else { return false };
        let discards_unmatched = matches!(
            (self.text(join, "Join Type"), self.text(side, "Parent Relationship")),
            ("Inner" | "Semi" | "Right Semi", "Outer" | "Inner")
                | ("Left" | "Anti", "Inner")
                | ("Right" | "Right Anti", "Outer")
        );
        discards_unmatched
            && !self.contains(side, other)
            && path[1..].iter().all(|node| ROW_WISE.contains(&self.text(*node, "Node Type")))
            && path.iter().all(|node| self.text(*node, "Subplan Name").is_empty())
    }

    /// Returns whether, in a condition on the scan `own`, the name of the scan `other` can stand for no other branch.
    pub(super) fn is_named_exactly(&self, own: NodeId, other: NodeId) -> bool {
        self.upwards(other).filter(|node| self.is_mixed(*node)).all(|branch| self.contains(branch, own))
    }

    /// Returns the nearest ancestor of which the planner may have made variants: a branch of an append, or the root of a
    /// subquery, of which each `min` and `max` can have its own.
    pub(super) fn branch_above(&self, node: NodeId) -> Option<NodeId> {
        self.upwards(node).skip(1).find(|it| self.is_mixed(*it) || !self.text(*it, "Subplan Name").is_empty())
    }

    fn is_mixed(&self, node: NodeId) -> bool {
        self.nodes[node].1.is_some_and(|parent| MIXING.contains(&self.text(parent, "Node Type")))
    }

    pub(super) fn contains(&self, ancestor: NodeId, node: NodeId) -> bool {
        self.upwards(node).any(|it| it == ancestor)
    }

    /// Returns a node and its ancestors.
    fn upwards(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        successors(Some(node), |node| self.nodes[*node].1)
    }
}
