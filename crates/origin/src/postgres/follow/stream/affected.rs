//! [`Affected`]: applies a query's rules to changed rows, and gathers the keys that they can affect.

use std::collections::{BTreeMap, HashMap, HashSet};

use larder_core::changes::Changed;

use super::{
    lookups::FoundKeys,
    row::{Cell, Row, RowChange},
};
use crate::{
    postgres::follow::{analysis::AnalysedQuery, rules::Rule},
    sql::KeyPattern,
};

/// Beyond this many sets of keys or values to look up, the whole group is invalidated instead.
pub(super) const SCOPES_MAX: usize = 10_000;

/// The known parts of some keys, by their places. It stands for all keys that have them.
pub(super) type Parts = BTreeMap<usize, String>;

#[derive(Default)]
pub(super) struct Affected {
    /// The changed rows of the query's tables.
    pub(super) changes: u64,
    is_everything: bool,
    /// The table whose change has first affected everything.
    cause: Option<u32>,
    scopes: HashSet<Parts>,
    /// For each rule, the values to look up, with the parts that their rows hold themselves.
    pub(super) lookups: BTreeMap<usize, HashMap<String, HashSet<Parts>>>,
    len: usize,
}

impl Affected {
    pub(super) fn is_empty(&self) -> bool {
        !self.is_everything && self.len == 0
    }

    pub(super) fn has_lookups(&self) -> bool {
        !self.lookups.is_empty()
    }

    pub(super) const fn cause(&self) -> Option<u32> {
        self.cause
    }

    pub(super) fn add_everything(&mut self, table: Option<u32>) {
        *self = Self { changes: self.changes, is_everything: true, cause: self.cause.or(table), ..Self::default() };
    }

    /// Any row of these tables may have changed.
    pub(super) fn add_tables(&mut self, query: &AnalysedQuery, tables: &[u32]) {
        if let Some(table) = tables.iter().find(|table| query.tables.contains_key(table)) {
            self.changes += 1;
            self.add_everything(Some(*table));
        }
    }

    pub(super) fn add_change(&mut self, query: &AnalysedQuery, change: &RowChange) {
        let first = query.rules.partition_point(|rule| rule.table < change.table);
        let mut rules =
            (first..).zip(&query.rules[first..]).take_while(|(_, rule)| rule.table == change.table).peekable();
        self.changes += u64::from(rules.peek().is_some());
        for (place, rule) in rules {
            if !self.is_everything && !is_irrelevant(rule, change) {
                change.old.iter().chain(&change.new).for_each(|row| self.add_row(place, rule, row));
            }
        }
    }

    fn add_row(&mut self, place: usize, rule: &Rule, row: &Row) {
        // NULL equals nothing, so such a row reaches no result.
        let mut compared = rule.compared_columns();
        if compared.any(|column| row.cell(column) == Some(&Cell::Null)) {
            return;
        }
        let value = |column: &String| row.text(column).map(str::to_owned);
        let parts: Parts = rule.bound.iter().filter_map(|(part, column)| Some((*part, value(column)?))).collect();
        match rule.lookup.as_ref().and_then(|lookup| value(&lookup.column)) {
            Some(value) if !self.is_everything => {
                let is_new = self.lookups.entry(place).or_default().entry(value).or_default().insert(parts);
                self.count(rule.table, is_new);
            }
            _ => self.add_scope(rule.table, parts),
        }
    }

    fn add_scope(&mut self, table: u32, parts: Parts) {
        if parts.is_empty() || self.is_everything {
            return self.add_everything(Some(table));
        }
        let is_new = self.scopes.insert(parts);
        self.count(table, is_new);
    }

    fn count(&mut self, table: u32, is_new: bool) {
        self.len += usize::from(is_new);
        if self.len > SCOPES_MAX {
            self.add_everything(Some(table));
        }
    }

    /// Replaces the lookups with what they have found. If they have failed, everything is affected.
    pub(super) fn add_found(&mut self, found: Option<FoundKeys>, rules: &[Rule]) {
        let first = std::mem::take(&mut self.lookups).into_keys().next().map(|place| rules[place].table);
        self.len = self.scopes.len();
        let Some(found) = found else { return self.add_everything(first) };
        for (table, scopes) in found {
            scopes.into_iter().for_each(|parts| self.add_scope(table, parts));
        }
    }

    pub(super) fn into_scopes(self, pattern: &KeyPattern) -> Vec<Changed> {
        if self.is_everything {
            return vec![Changed::Everything];
        }
        let to_scope =
            |parts: &Parts| pattern.scope(&Vec::from_iter((0..pattern.len()).map(|place| parts.get(&place))));
        self.scopes.iter().filter_map(to_scope).collect::<HashSet<_>>().into_iter().collect()
    }
}

/// Returns whether a change is an update that is known to leave all used columns as they were.
fn is_irrelevant(rule: &Rule, change: &RowChange) -> bool {
    change.old.is_some() && change.new.is_some() && rule.used.iter().all(|column| change.keeps(column))
}
