//! [`Affected`]: applies a query's rules to changed rows, and gathers the keys that they can affect.

use std::collections::{BTreeMap, HashMap, HashSet};

use futures_util::future::try_join_all;
use larder_core::changes::Changed;
use tokio_postgres::{Client, Error, types::Type};

use super::row::{Cell, Row, RowChange};
use crate::{
    postgres::follow::{
        analysis::AnalysedQuery,
        rules::{Lookup, Rule},
    },
    sql::KeyPattern,
};

/// Beyond this many sets of keys or values to look up, the whole group is invalidated instead.
const SCOPES_MAX: usize = 10_000;

/// The known parts of some keys, by their places. It stands for all keys that have them.
type Parts = BTreeMap<usize, String>;

#[derive(Default)]
pub(super) struct Affected {
    /// The changed rows of the query's tables.
    pub(super) changes: u64,
    is_everything: bool,
    scopes: HashSet<Parts>,
    /// For each rule, the values to look up, with the parts that their rows hold themselves.
    lookups: BTreeMap<usize, HashMap<String, HashSet<Parts>>>,
    len: usize,
}

impl Affected {
    pub(super) fn is_empty(&self) -> bool {
        !self.is_everything && self.len == 0
    }

    pub(super) fn has_lookups(&self) -> bool {
        !self.lookups.is_empty()
    }

    pub(super) fn add_everything(&mut self) {
        *self = Self { changes: self.changes, is_everything: true, ..Self::default() };
    }

    /// Any row of these tables may have changed.
    pub(super) fn add_tables(&mut self, query: &AnalysedQuery, tables: &[u32]) {
        if tables.iter().any(|table| query.tables.contains_key(table)) {
            self.changes += 1;
            self.add_everything();
        }
    }

    pub(super) fn add_change(&mut self, rules: &[Rule], change: &RowChange) {
        let mut rules = rules.iter().enumerate().filter(|(_, rule)| rule.table == change.table).peekable();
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
                self.count(is_new);
            }
            _ => self.add_scope(parts),
        }
    }

    fn add_scope(&mut self, parts: Parts) {
        if parts.is_empty() || self.is_everything {
            return self.add_everything();
        }
        let is_new = self.scopes.insert(parts);
        self.count(is_new);
    }

    fn count(&mut self, is_new: bool) {
        self.len += usize::from(is_new);
        if self.len > SCOPES_MAX {
            self.add_everything();
        }
    }

    /// Runs the lookups, which must see the changes. If they fail, everything is affected.
    pub(super) async fn look_up(&mut self, rules: &[Rule], client: &Client) -> Result<(), Error> {
        let wanted = std::mem::take(&mut self.lookups);
        self.len = self.scopes.len();
        let lookups =
            wanted.iter().filter_map(|(place, values)| Some(run(rules[*place].lookup.as_ref()?, values, client)));
        let found = try_join_all(lookups).await.inspect_err(|_| self.add_everything())?;
        found.into_iter().flatten().for_each(|parts| self.add_scope(parts));
        Ok(())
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

/// Returns one scope without parts if it finds too many.
async fn run(lookup: &Lookup, values: &HashMap<String, HashSet<Parts>>, client: &Client) -> Result<Vec<Parts>, Error> {
    let sql = format!("{} LIMIT {SCOPES_MAX}", lookup.sql);
    let rows = client.query_typed(&sql, &[(&Vec::from_iter(values.keys()), Type::TEXT_ARRAY)]).await?;
    let mut scopes = Vec::new();
    for row in &rows {
        let found = lookup.parts.iter().zip(1..).map(|(part, column)| Ok(Some(*part).zip(row.try_get(column)?)));
        let Some(found) = found.collect::<Result<Option<Parts>, Error>>()? else { continue };
        for own in values.get(row.try_get::<_, &str>(0)?).into_iter().flatten() {
            scopes.push(found.clone().into_iter().chain(own.clone()).collect());
        }
        if scopes.len() >= SCOPES_MAX {
            break;
        }
    }
    Ok(if rows.len().max(scopes.len()) < SCOPES_MAX { scopes } else { vec![Parts::new()] })
}
