//! [`Affected`]: applies a query's rules to changed rows, and gathers the keys that they can affect.

use std::collections::{BTreeMap, HashMap, HashSet};

use larder_core::{changes::Changed, internal::LOOSE_TAGS_MARKER};

use super::{
    lookups::FoundKeys,
    row::{Cell, Row, RowChange},
};
use crate::{
    postgres::follow::{
        analysis::AnalysedQuery,
        rules::Rule,
        tags::{KnownParts, scope_of},
    },
    sql::KeyPattern,
};

/// Beyond this many sets of keys or values to look up, the whole group is invalidated instead.
pub(super) const SCOPES_MAX: usize = 10_000;

/// The values that a rule has to look up, each with the parts that its rows hold themselves.
pub(super) type WantedValues = HashMap<String, HashSet<KnownParts>>;

#[derive(Default)]
pub(super) struct Affected {
    /// The changed rows of the query's tables.
    pub(super) changes: u64,
    is_everything: bool,
    /// The table whose change has first affected everything.
    cause: Option<u32>,
    /// Whether everything is affected for another reason too.
    has_migrated: bool,
    scopes: HashSet<KnownParts>,
    /// By the places of their rules.
    pub(super) lookups: BTreeMap<usize, WantedValues>,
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
        let (cause, has_migrated) = (self.cause.or(table), self.has_migrated || table.is_none());
        *self = Self { changes: self.changes, is_everything: true, cause, has_migrated, ..Self::default() };
    }

    /// A changed row is no reason to empty a group that has one key.
    pub(super) fn narrow_to_only_key(&mut self) {
        if self.cause.is_some() && !self.has_migrated {
            *self = Self { changes: self.changes, scopes: [KnownParts::new()].into(), len: 1, ..Self::default() };
        }
    }

    /// Any row of these tables may have changed.
    pub(super) fn add_tables(&mut self, query: &AnalysedQuery, tables: &[u32]) {
        if let Some(table) = tables.iter().find(|table| query.tables.contains_key(table)) {
            self.changes += 1;
            self.add_everything(Some(*table));
        }
    }

    pub(super) fn add_change(&mut self, query: &AnalysedQuery, change: &RowChange) {
        let Some(table) = query.tables.get(&change.table) else { return };
        self.changes += 1;
        let is_update = change.old.is_some() && change.new.is_some();
        if self.is_everything || is_update && table.shape.used.iter().all(|column| change.keeps(column)) {
            return;
        }
        let first = query.rules.partition_point(|rule| rule.table < change.table);
        for (place, rule) in (first..).zip(query.rules_of(change.table)) {
            let rows = change.old.iter().chain(&change.new);
            rows.filter(|row| may_pass(rule, row)).for_each(|row| self.add_row(place, rule, row));
        }
    }

    fn add_row(&mut self, place: usize, rule: &Rule, row: &Row) {
        let known =
            rule.bound.iter().filter_map(|(part, binding)| Some((*part, binding.value(|column| row.text(column))?)));
        let parts = known.collect();
        match rule.lookup.as_ref().and_then(|lookup| row.text(&lookup.column)) {
            Some(value) if !self.is_everything => {
                let is_new = self.lookups.entry(place).or_default().entry(value.to_owned()).or_default().insert(parts);
                self.count(rule.table, is_new);
            }
            _ => self.add_scope(rule.table, parts),
        }
    }

    fn add_scope(&mut self, table: u32, parts: KnownParts) {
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
        found.into_iter().for_each(|(table, parts)| self.add_scope(table, parts));
    }

    pub(super) fn into_scopes(self, pattern: &KeyPattern) -> Vec<Changed> {
        if self.is_everything {
            return vec![Changed::Everything];
        }
        let mut scopes = HashSet::<_>::from_iter(self.scopes.iter().map(|parts| scope_of(parts, pattern)));
        let is_loose = self.scopes.iter().flat_map(KnownParts::values).any(|value| value.is_loose);
        scopes.extend(is_loose.then(|| Changed::Tag(LOOSE_TAGS_MARKER.into())));
        scopes.into_iter().collect()
    }
}

/// An unknown value may pass any test. NULL equals nothing.
fn may_pass(rule: &Rule, row: &Row) -> bool {
    rule.equated_columns().all(|column| row.cell(column) != Some(&Cell::Null))
        && rule.tests.iter().all(|test| match row.cell(&test.column) {
            Some(Cell::Null) => test.accepts(None),
            Some(Cell::Text(text)) => test.accepts(Some(text)),
            Some(Cell::Digest(_) | Cell::Unchanged) | None => true,
        })
}
