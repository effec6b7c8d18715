//! [`Plan`]: the nodes of `EXPLAIN (FORMAT JSON)`, and how a row gets from one to another.

use std::{
    collections::{HashMap, HashSet},
    iter::successors,
};

use serde_json::Value as Json;

use super::{PlanError, subplans};

/// The nodes through which a row passes without affecting the fate of unrelated rows.
pub(super) const ROW_WISE: [&str; 12] = [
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
    "Subquery Scan",
];

/// The nodes above which a column bears the name of the first branch, whichever branch its value comes from.
const MIXING: [&str; 4] = ["Append", "Merge Append", "Recursive Union", "SetOp"];

/// The remaining nodes that are known to name every table that they read.
const OTHER: [&str; 22] = [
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
    /// The numbers of the parameters that stand for the results of subqueries, as in `InitPlan 1 (returns $0,$1)`, each with
    /// the subquery's root and the place of its column.
    subquery_results: HashMap<usize, (NodeId, usize)>,
    /// The roots of the subplans, by their names. A name that occurs twice has none.
    subplans: HashMap<&'json str, Option<NodeId>>,
    /// The roots of the subplans whose conditions can't be trusted.
    shared_subplans: HashSet<NodeId>,
}

impl<'json> Plan<'json> {
    pub(super) fn new(root: &'json Json) -> Result<Self, PlanError> {
        let (subquery_results, subplans, shared_subplans) = Default::default();
        let mut plan = Self { nodes: vec![(root, None)], subquery_results, subplans, shared_subplans };
        let mut node = 0;
        while let Some((json, _)) = plan.nodes.get(node).copied() {
            let kind = plan.text(node, "Node Type");
            if !ROW_WISE.iter().chain(&MIXING).chain(&OTHER).any(|known| *known == kind) {
                return Err(PlanError::UnknownNode { kind: kind.to_owned() });
            }
            plan.nodes.extend(json["Plans"].as_array().into_iter().flatten().map(|child| (child, Some(node))));
            let name = plan.text(node, "Subplan Name");
            plan.subplans.entry(name).and_modify(|root| *root = None).or_insert(Some(node));
            let results = name.split([' ', ',', ')']).filter(|_| !name.starts_with("CTE "));
            let numbers = results.filter_map(|word| word.strip_prefix('$')?.parse::<usize>().ok());
            plan.subquery_results.extend(numbers.enumerate().map(|(column, number)| (number, (node, column))));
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

    /// Returns the texts in a field that is a list.
    pub(super) fn list(&self, node: NodeId, field: &str) -> impl Iterator<Item = &'json str> + use<'json> {
        self.nodes[node].0[field].as_array().into_iter().flatten().map(|item| item.as_str().unwrap_or_default())
    }

    /// Returns the texts of these conditions of a node, if they can be trusted.
    pub(super) fn conditions(&self, node: NodeId, fields: [&str; 3]) -> impl Iterator<Item = &'json str> + use<'json> {
        let is_trusted = !self.upwards(node).any(|it| self.shared_subplans.contains(&it));
        fields.map(|field| self.text(node, field)).into_iter().filter(move |text| is_trusted && !text.is_empty())
    }

    /// Returns the root of the subquery whose result a parameter is, and the place of that column.
    pub(super) fn subquery_behind(&self, parameter: usize) -> Option<(NodeId, usize)> {
        self.subquery_results.get(&parameter).copied()
    }

    pub(super) fn subplan(&self, name: &str) -> Option<NodeId> {
        *self.subplans.get(name)?
    }

    /// Returns the root of the subquery or of the CTE that a node scans.
    pub(super) fn subquery_of(&self, scan: NodeId) -> Option<NodeId> {
        match self.text(scan, "Node Type") {
            "CTE Scan" => self.subplan(&format!("CTE {}", self.text(scan, "CTE Name"))),
            "Subquery Scan" => {
                // The children of a node follow each other, in the order of their parents.
                let first = self.nodes.partition_point(|(_, parent)| *parent < Some(scan));
                let mut children = (first..self.nodes.len()).take_while(|node| self.nodes[*node].1 == Some(scan));
                children.find(|child| self.text(*child, "Parent Relationship") == "Subquery")
            }
            _ => None,
        }
    }

    /// Returns the joins through which all rows of a scan must go, each with the nodes from the scan up to its side.
    pub(super) fn joins_above(&self, scan: NodeId) -> impl Iterator<Item = (NodeId, Vec<NodeId>)> {
        let within_subplan = self.upwards(scan).take_while(|node| self.text(*node, "Subplan Name").is_empty());
        let path = Vec::from_iter(within_subplan);
        (0..path.len()).filter_map(move |place| {
            let join = self.nodes[path[place]].1.filter(|parent| !self.text(*parent, "Join Type").is_empty())?;
            Some((join, path[..=place].to_vec()))
        })
    }

    /// Returns whether the rows that come to a join by this path have no effect unless they meet its conditions.
    pub(super) fn discards_unmatched(&self, join: NodeId, path: &[NodeId]) -> bool {
        matches!(
            (self.text(join, "Join Type"), path.last().map_or("", |side| self.text(*side, "Parent Relationship"))),
            ("Inner" | "Semi" | "Right Semi", "Outer" | "Inner")
                | ("Left" | "Anti", "Inner")
                | ("Right" | "Right Anti", "Outer")
        )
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
