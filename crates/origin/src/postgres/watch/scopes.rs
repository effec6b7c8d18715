//! How the nodes of a [`QueryTree`] refer to each other.

use std::iter::successors;

use super::tree::QueryTree;

/// The index of a node in [`QueryTree::nodes`].
pub(in crate::postgres) type TreePlace = usize;

impl QueryTree {
    pub(in crate::postgres) fn places_of(&self, kind: &str) -> impl Iterator<Item = TreePlace> {
        (0..self.nodes.len()).filter(move |place| self.nodes[*place].kind == kind)
    }

    pub(in crate::postgres) fn children(&self, place: TreePlace, field: &str) -> &[TreePlace] {
        self.nodes[place].children.get(field).map_or(&[], Vec::as_slice)
    }

    /// Returns a node's parent, and the field of it in which the node is.
    pub(in crate::postgres) fn parent(&self, place: TreePlace) -> Option<(TreePlace, &str)> {
        self.nodes[place].parent.as_ref().map(|(parent, field)| (*parent, field.as_str()))
    }

    pub(in crate::postgres) fn has_set_operations(&self, query: TreePlace) -> bool {
        !self.children(query, "setOperations").is_empty()
    }

    /// Returns the entry of a range table to which a `VAR` refers.
    pub(in crate::postgres) fn range_entry_of(&self, var: TreePlace) -> Option<TreePlace> {
        let node = &self.nodes[var];
        let query = self.query_above(var, node.number("varlevelsup")?)?;
        self.children(query, "rtable").get((node.number("varno")? as usize).checked_sub(1)?).copied()
    }

    /// Returns the subquery, the view's query or the CTE that an entry of a range table scans, if any.
    pub(in crate::postgres) fn queries_behind(&self, entry: TreePlace) -> impl Iterator<Item = TreePlace> {
        let node = &self.nodes[entry];
        let level = node.number("ctelevelsup").and_then(|levels| self.query_above(entry, levels));
        let ctes = level.into_iter().flat_map(|query| self.children(query, "cteList"));
        let named = ctes.filter(|cte| self.nodes[**cte].name == node.name);
        self.children(entry, "subquery").iter().chain(named.flat_map(|cte| self.children(*cte, "ctequery"))).copied()
    }

    /// Returns the alias of each subquery and of each use of a CTE, with the names of its columns.
    pub(in crate::postgres) fn subquery_columns(&self) -> Vec<(&str, &[String])> {
        let entries = self.places_of("RANGETBLENTRY").filter(|entry| self.queries_behind(*entry).next().is_some());
        let aliases = entries.flat_map(|entry| self.children(entry, "eref")).map(|alias| &self.nodes[*alias]);
        aliases.map(|alias| (alias.name.as_str(), &alias.strings[..])).collect()
    }

    fn query_above(&self, place: TreePlace, levels: u32) -> Option<TreePlace> {
        let ancestors = successors(Some(place), |place| Some(self.parent(*place)?.0));
        ancestors.filter(|place| self.nodes[*place].kind == "QUERY").nth(levels as usize)
    }
}
