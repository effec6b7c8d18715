//! [`TableNeeds`]: what a stream has to know of a table's changed rows, so that it can apply the rules of some queries.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use super::{publication::ReplicaIdentity, table::Table};
use crate::postgres::follow::rules::Rule;

/// The needs for each table, by its OID.
pub(in crate::postgres::follow) type Needs = HashMap<u32, TableNeeds>;

type Columns = BTreeSet<Arc<str>>;

#[derive(Clone, Default)]
pub(in crate::postgres::follow) struct TableNeeds {
    /// The stream skips all other columns.
    pub(in crate::postgres::follow) columns: Columns,
    /// The columns for which a NULL in the stream may stand for a value.
    pub(in crate::postgres::follow) doubtful_nulls: Columns,
    /// `None` if old rows are not needed, or can't be read.
    pub(in crate::postgres::follow) old_rows: Option<OldRowSource>,
}

/// How the old rows of a table are read.
#[derive(Clone)]
pub(in crate::postgres::follow) struct OldRowSource {
    /// The text between a query's `FROM` and its condition.
    pub(in crate::postgres::follow) table_and_where: String,
    /// The columns of the replica identity.
    pub(in crate::postgres::follow) key: Vec<Arc<str>>,
    /// The columns that decide whether an update counts, including the compared ones.
    pub(in crate::postgres::follow) used: Columns,
    /// The columns that decide which keys a row affects.
    pub(in crate::postgres::follow) compared: Columns,
}

/// What it costs to have only the replica identity of a table's old rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::postgres::follow) enum OldRowsUse {
    None,
    /// An update would count although it leaves the used columns as they were.
    SkippingUpdates,
    /// An update or a delete could invalidate the whole group.
    FindingKeys,
}

impl OldRowsUse {
    pub(in crate::postgres::follow) fn of(table: &Table, rules: &[Rule]) -> Self {
        let ReplicaIdentity::Key(key) = &table.identity else { return Self::None };
        if !rules.iter().flat_map(Rule::compared_columns).all(|column| key.contains(column)) {
            Self::FindingKeys
        } else if !table.shape.used.is_subset(key) {
            Self::SkippingUpdates
        } else {
            Self::None
        }
    }
}

impl TableNeeds {
    pub(super) fn new(table: &Table, rules: &[Rule]) -> Self {
        let compared = to_columns(rules.iter().flat_map(Rule::compared_columns));
        let used = &to_columns(&table.shape.used) | &compared;
        let old_rows = match &table.identity {
            ReplicaIdentity::Key(key) if OldRowsUse::of(table, rules) != OldRowsUse::None => {
                table.access_by(key).map(|access| OldRowSource {
                    table_and_where: access.table_and_where.clone(),
                    key: Vec::from_iter(to_columns(key)),
                    used: used.clone(),
                    compared,
                })
            }
            _ => None,
        };
        let key = old_rows.iter().flat_map(|source| source.key.clone());
        Self { columns: key.chain(used).collect(), doubtful_nulls: to_columns(&table.doubtful_nulls), old_rows }
    }
}

/// Returns what several queries need together.
pub(in crate::postgres::follow) fn merge_needs<'all>(queries: impl Iterator<Item = &'all Needs>) -> Needs {
    let mut merged = Needs::new();
    for (table, needs) in queries.flatten() {
        let sum = merged.entry(*table).or_default();
        sum.columns.extend(needs.columns.iter().cloned());
        sum.doubtful_nulls.extend(needs.doubtful_nulls.iter().cloned());
        if let Some(source) = &needs.old_rows {
            let sum = sum.old_rows.get_or_insert_with(|| source.clone());
            sum.used.extend(source.used.iter().cloned());
            sum.compared.extend(source.compared.iter().cloned());
        }
    }
    merged
}

fn to_columns<'all>(names: impl IntoIterator<Item = &'all String>) -> Columns {
    names.into_iter().map(|name| name.as_str().into()).collect()
}
