//! [`Lookups`]: finds the keys of changed rows in other tables, with statements that stay prepared.

use std::collections::{HashMap, HashSet};

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio_postgres::{Client, Error, Statement, types::Type};

use super::affected::{Affected, Parts, SCOPES_MAX};
use crate::postgres::follow::rules::{Lookup, Rule};

/// The keys that the lookups of a query have found, each with the changed table.
pub(super) type FoundKeys = Vec<(u32, Vec<Parts>)>;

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

    /// Runs the lookups of one query, which must see its changes.
    pub(super) async fn run(&self, affected: &Affected, rules: &[Rule]) -> Result<FoundKeys, Error> {
        let lookups = affected.lookups.iter().filter_map(|(place, values)| {
            let Rule { table, lookup, .. } = &rules[*place];
            let found = self.run_one(lookup.as_ref()?, values);
            Some(async move { Ok((*table, found.await?)) })
        });
        try_join_all(lookups).await
    }

    async fn prepare(&self, sql: &str) -> Result<Statement, Error> {
        if let Some(statement) = self.statements.lock().get(sql) {
            return Ok(statement.clone());
        }
        let statement = self.client.prepare_typed(&format!("{sql} LIMIT {SCOPES_MAX}"), &[Type::TEXT_ARRAY]).await?;
        Ok(self.statements.lock().entry(sql.to_owned()).or_insert(statement).clone())
    }

    /// Returns one scope without parts if it finds too many.
    async fn run_one(&self, lookup: &Lookup, values: &HashMap<String, HashSet<Parts>>) -> Result<Vec<Parts>, Error> {
        let rows = self.client.query(&self.prepare(&lookup.sql).await?, &[&Vec::from_iter(values.keys())]).await?;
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
}
