//! [`Lookups`]: finds the keys of changed rows in other tables, with statements that stay prepared.

use std::collections::HashMap;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio_postgres::{Client, Error, Row, Statement, types::Type};

use super::affected::{Affected, SCOPES_MAX, WantedValues};
use crate::postgres::follow::{
    rules::{Lookup, Rule},
    tags::KnownParts,
};

/// The keys that the lookups of a query have found, each with the changed table.
pub(super) type FoundKeys = Vec<(u32, KnownParts)>;

pub(super) struct Lookups<'feed> {
    client: &'feed Client,
    /// By their texts. Each rule of a subscriber has at most one.
    statements: Mutex<HashMap<String, Statement>>,
}

impl<'feed> Lookups<'feed> {
    pub(super) fn new(client: &'feed Client) -> Self {
        Self { client, statements: Mutex::default() }
    }

    /// A migration may have changed the types of a statement, and its subscriber may have left.
    pub(super) fn forget_statements(&self) {
        self.statements.lock().clear();
    }

    /// Runs the lookups of one query, which must see its changes. The rules for the items of a list share a statement.
    pub(super) async fn run(&self, affected: &Affected, rules: &[Rule]) -> Result<FoundKeys, Error> {
        let mut by_statement = HashMap::<_, Vec<_>>::new();
        for (place, values) in &affected.lookups {
            let Rule { table, lookup: Some(lookup), .. } = &rules[*place] else { continue };
            by_statement.entry(&lookup.sql).or_default().push((*table, lookup, values));
        }
        Ok(try_join_all(by_statement.iter().map(|(sql, askers)| self.run_one(sql, askers))).await?.concat())
    }

    async fn prepare(&self, sql: &str) -> Result<Statement, Error> {
        if let Some(statement) = self.statements.lock().get(sql) {
            return Ok(statement.clone());
        }
        let statement = self.client.prepare_typed(&format!("{sql} LIMIT {SCOPES_MAX}"), &[Type::TEXT_ARRAY]).await?;
        Ok(self.statements.lock().entry(sql.to_owned()).or_insert(statement).clone())
    }

    /// Returns one scope without parts if it finds too many.
    async fn run_one(&self, sql: &str, askers: &[(u32, &Lookup, &WantedValues)]) -> Result<FoundKeys, Error> {
        let wanted = Vec::from_iter(askers.iter().flat_map(|(_, _, values)| values.keys()));
        let rows = self.client.query(&self.prepare(sql).await?, &[&wanted]).await?;
        let mut scopes = Vec::new();
        for (row, (table, lookup, values)) in rows.iter().flat_map(|row| askers.iter().map(move |it| (row, it))) {
            if rows.len().max(scopes.len()) >= SCOPES_MAX {
                return Ok(vec![(*table, KnownParts::new())]);
            }
            let Some(found) = read_parts(row, lookup)? else { continue };
            for own in values.get(row.try_get::<_, &str>(0)?).into_iter().flatten() {
                scopes.push((*table, found.clone().into_iter().chain(own.clone()).collect()));
            }
        }
        Ok(scopes)
    }
}

/// Returns `None` if a column is NULL, and so matches no key.
fn read_parts(row: &Row, lookup: &Lookup) -> Result<Option<KnownParts>, Error> {
    let texts = (0..row.len()).map(|column| row.try_get(column)).collect::<Result<Vec<Option<&str>>, _>>()?;
    Ok(lookup.bound.iter().map(|(part, (binding, column))| Some((*part, binding.value(|_| texts[*column])?))).collect())
}
