//! Finds the columns on which a query's results depend.
//!
//! An inner `SELECT *` names every column, but one that nothing above it refers to can't show in a result.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::postgres::watch::{QueryTree, TreePlace};

/// The `subLinkType` of `EXISTS`.
const EXISTS_LINK: u32 = 0;

/// Stands for all columns.
pub(super) const WHOLE_ROW: u32 = 0;

/// What a reference to a column needs in order to count.
enum Reader {
    /// It counts in any case.
    Always,
    /// One of these range entries is asked for the column, or with `None` for any.
    Entries(Vec<TreePlace>, Option<u32>),
}

/// Returns the numbers of the columns that count in each relation, or `None` if the tree is not understood.
pub(super) fn find_used(tree: &QueryTree) -> Option<BTreeMap<u32, BTreeSet<u32>>> {
    let mut scanners = HashMap::<_, Vec<_>>::new();
    for entry in tree.places_of("RANGETBLENTRY") {
        tree.queries_behind(entry).for_each(|query| scanners.entry(query).or_default().push(entry));
    }
    let mut pending = Vec::new();
    for var in tree.places_of("VAR") {
        let column = tree.nodes[var].number("varattno").unwrap_or(WHOLE_ROW);
        pending.push((tree.range_entry_of(var)?, column, reader_of(tree, var, &scanners)?));
    }
    let mut used = HashMap::<TreePlace, BTreeSet<u32>>::new();
    loop {
        let counts = |(_, _, reader): &mut (_, _, Reader)| match reader {
            Reader::Always => true,
            Reader::Entries(entries, column) => entries
                .iter()
                .filter_map(|entry| used.get(entry))
                .any(|asked| column.is_none_or(|column| asked.contains(&column) || asked.contains(&WHOLE_ROW))),
        };
        let counted = Vec::from_iter(pending.extract_if(.., counts));
        if counted.is_empty() {
            break;
        }
        for (entry, column, _) in counted {
            used.entry(entry).or_default().insert(column);
        }
    }
    let mut by_relation = BTreeMap::<_, BTreeSet<_>>::new();
    for (entry, columns) in used {
        by_relation.entry(tree.nodes[entry].number("relid").unwrap_or_default()).or_default().extend(columns);
    }
    Some(by_relation)
}

/// `scanners` has the range entries that scan each subquery.
fn reader_of(tree: &QueryTree, var: TreePlace, scanners: &HashMap<TreePlace, Vec<TreePlace>>) -> Option<Reader> {
    let (parent, field) = tree.parent(var)?;
    let target = &tree.nodes[parent];
    if field == "joinaliasvars" {
        return Some(Reader::Entries(vec![parent], None));
    }
    // A column by which a query sorts or groups, or which `DISTINCT` compares, has such a reference.
    if target.kind != "TARGETENTRY" || target.number("ressortgroupref") != Some(0) {
        return Some(Reader::Always);
    }
    let (query, "targetList") = tree.parent(parent)? else { return Some(Reader::Always) };
    let is_combined = |entry: &TreePlace| tree.parent(*entry).is_none_or(|(query, _)| tree.has_set_operations(query));
    Some(match (scanners.get(&query), tree.parent(query)) {
        (Some(entries), _) if !entries.iter().any(is_combined) => {
            Reader::Entries(entries.clone(), Some(target.number("resno")?))
        }
        (_, Some((link, _))) if tree.nodes[link].number("subLinkType") == Some(EXISTS_LINK) => {
            Reader::Entries(Vec::new(), None)
        }
        _ => Reader::Always,
    })
}
