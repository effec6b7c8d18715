//! Finds the subplans whose conditions may be printed for only one of their callers.
//!
//! The planner gives each branch of an append a copy of the expressions on it, and all copies call the same subplan with
//! arguments of their own. `EXPLAIN` prints that subplan once, with the first caller's arguments in place of its
//! parameters. Such an argument looks like a column of one partition, or even like a part of the key.

use std::collections::{HashMap, HashSet};

use serde_json::Value as Json;

use super::{
    condition::split_word,
    plan::{NodeId, Plan},
};

/// What precedes the name of a subplan, in its own node and in the expressions that call it.
const PREFIX: &str = "SubPlan ";

/// The fields in which a node repeats the expressions that the nodes below it have computed.
const REPEATING_FIELDS: [&str; 4] = ["Group Key", "Output", "Presorted Key", "Sort Key"];

/// The fields that have no expression of the node itself.
const OTHER_FIELDS: [&str; 2] = ["Plans", "Subplan Name"];

/// A place where an expression names a subplan.
struct Mention<'json> {
    node: NodeId,
    field: &'json str,
    /// The server hashes only the rows of a subplan without arguments.
    is_hashed: bool,
}

/// Returns the roots of the subplans that are not known to have one set of arguments.
pub(super) fn find_shared(plan: &Plan<'_>) -> HashSet<NodeId> {
    let mentions = find_mentions(plan);
    let is_shared = |root: &NodeId| {
        // Outside all branches, arguments have the names by which the whole plan knows them.
        let Some(branch) = plan.branch_above(*root) else { return false };
        let name = plan.text(*root, "Subplan Name").strip_prefix(PREFIX);
        let Some(mentions) = name.and_then(|name| mentions.get(name)) else { return true };
        !mentions.iter().all(|mention| mention.is_hashed || mention.belongs_to(branch, plan))
    };
    let roots = plan.nodes_with("Subplan Name").filter(|root| plan.text(*root, "Parent Relationship") != "InitPlan");
    roots.filter(is_shared).collect()
}

impl Mention<'_> {
    fn belongs_to(&self, branch: NodeId, plan: &Plan<'_>) -> bool {
        let repeats_branch = plan.contains(self.node, branch) && REPEATING_FIELDS.contains(&self.field);
        plan.contains(branch, self.node) || repeats_branch
    }
}

/// Returns the mentions of each name, which is a number before PostgreSQL 19, and a word such as `expr_1` since.
fn find_mentions<'json>(plan: &Plan<'json>) -> HashMap<&'json str, Vec<Mention<'json>>> {
    let mut mentions = HashMap::<_, Vec<_>>::new();
    for (node, field, value) in plan.fields().filter(|(_, field, _)| !OTHER_FIELDS.contains(field)) {
        for text in texts_in(value) {
            for (start, _) in text.match_indices(PREFIX) {
                let (name, _) = split_word(&text[start + PREFIX.len()..]);
                let is_hashed = text[..start].ends_with("(hashed ");
                mentions.entry(name).or_default().push(Mention { node, field, is_hashed });
            }
        }
    }
    mentions
}

fn texts_in(value: &Json) -> Vec<&str> {
    match value {
        Json::String(text) => vec![text],
        Json::Array(values) => values.iter().flat_map(texts_in).collect(),
        Json::Object(fields) => fields.values().flat_map(texts_in).collect(),
        _ => Vec::new(),
    }
}
