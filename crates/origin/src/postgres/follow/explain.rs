//! [`Explanation`]: describes a query's rules in plain words, and writes the statements that set the database up.

use std::{collections::BTreeSet, fmt};

use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::{
    analysis::{AnalysedQuery, HAS_SAFE_IDENTITY, MAY_BE_FULL, Table},
    rules::Rule,
    server::ServerState,
};
use crate::sql::KeyPattern;

/// How a query is followed. Its `Display` says what a change to each table invalidates, and what is missing.
#[derive(Clone, Debug)]
pub struct Explanation {
    lines: Vec<String>,
    /// The names of the tables, as SQL needs them.
    tables: BTreeSet<String>,
    server: u64,
}

impl Explanation {
    pub(super) fn new(query: &AnalysedQuery, server: &ServerState, pattern: &KeyPattern) -> Self {
        let mut lines = Vec::new();
        let mut unindexed = BTreeSet::new();
        for table in &query.tables {
            let rules = Vec::from_iter(query.rules.iter().filter(|rule| rule.table == table.shape.oid));
            describe_table(&mut lines, table, &rules, query, pattern);
            for (oid, column) in rules.iter().filter_map(|rule| rule.lookup.as_ref()).flat_map(|lookup| &lookup.steps) {
                let searched = query.tables.iter().filter(|it| it.shape.oid == *oid && !it.indexed.contains(column));
                unindexed.extend(searched.map(|it| format!("{} ({column})", it.shape.name)));
            }
        }
        lines.extend(unindexed.iter().map(|index| format!("A lookup lacks an index on {index}.")));
        if !server.may_replicate {
            lines.push(format!(
                "The user may not stream changes yet: run ALTER ROLE {} REPLICATION.",
                escape_identifier(&server.user)
            ));
        }
        let obstacles = [server.check(), query.check_publication()].into_iter().filter_map(Result::err);
        lines.extend(obstacles.map(|obstacle| format!("The query is not followed yet, because {obstacle}.")));
        Self { lines, tables: query.tables.iter().map(|table| table.shape.name.clone()).collect(), server: server.id }
    }

    /// Returns whether the same statements can set both queries up.
    #[must_use]
    pub const fn has_same_database(&self, other: &Self) -> bool {
        self.server == other.server
    }

    /// Returns the statements that an administrator runs so that these queries, which must be of one database, can be
    /// followed. They only add to the publication `larder`, and can be run again.
    #[must_use]
    pub fn setup_sql<'all>(explanations: impl IntoIterator<Item = &'all Self>) -> String {
        let tables: BTreeSet<_> = explanations.into_iter().flat_map(|explanation| &explanation.tables).collect();
        let calls = tables.iter().map(|table| format!("CALL pg_temp.larder_publish({});\n", escape_literal(table)));
        let calls = String::from_iter(calls);
        format!(
            "\
DO $$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = 'larder') THEN
    CREATE PUBLICATION larder;
    IF current_setting('server_version_num')::int >= 180000 THEN
      EXECUTE 'ALTER PUBLICATION larder SET (publish_generated_columns = stored)';
    END IF;
  END IF;
END $$;

-- Gives up rather than keep the application waiting behind its lock. Run it again if it does.
CREATE OR REPLACE PROCEDURE pg_temp.larder_publish(followed regclass) LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
BEGIN
  -- With the old values of all columns, a change invalidates less. A table whose updates would then fail is left as it is.
  IF EXISTS (SELECT FROM pg_class WHERE oid = followed AND relreplident <> 'f'
    AND {MAY_BE_FULL})
  THEN
    EXECUTE format('ALTER TABLE ONLY %s REPLICA IDENTITY FULL', followed);
  END IF;
  IF EXISTS (SELECT FROM pg_publication_tables
    WHERE pubname = 'larder' AND format('%I.%I', schemaname, tablename)::regclass = followed)
  THEN
    RETURN;
  END IF;
  -- The changes of a transaction that is still open would never be published.
  EXECUTE format('LOCK TABLE ONLY %s IN SHARE MODE', followed);
  IF NOT EXISTS (SELECT FROM pg_class WHERE oid = followed
    AND {HAS_SAFE_IDENTITY})
  THEN
    RAISE 'publishing % would make its updates fail: give it a primary key', followed;
  END IF;
  EXECUTE format('ALTER PUBLICATION larder ADD TABLE ONLY %s', followed);
END $$;

{calls}"
        )
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

fn describe_table(
    lines: &mut Vec<String>,
    table: &Table,
    rules: &[&Rule],
    query: &AnalysedQuery,
    pattern: &KeyPattern,
) {
    let scopes = rules.iter().map(|rule| describe_rule(rule, query, pattern)).collect::<Option<BTreeSet<_>>>();
    let scopes = scopes.map_or_else(|| "the whole group".to_owned(), |it| Vec::from_iter(it).join(", and also "));
    lines.push(format!("A change to {} invalidates {scopes}.", table.shape.name));
    let used = Vec::from_iter(table.shape.used.iter().map(String::as_str)).join(", ");
    lines.push(if !table.has_old_values {
        "  It keeps its replica identity, which may lack the old values of those columns. An update or a delete then \
         invalidates more."
            .to_owned()
    } else if used.is_empty() {
        "  Updates don't count.".to_owned()
    } else {
        format!("  An update counts only if it changes one of: {used}.")
    });
}

/// Returns `None` if the rule invalidates the whole group.
fn describe_rule(rule: &Rule, query: &AnalysedQuery, pattern: &KeyPattern) -> Option<String> {
    let name = |part: &usize| format!("{{{}}}", pattern.name(*part));
    let mut conditions =
        Vec::from_iter(rule.bound.iter().map(|(part, column)| format!("{} is its {column}", name(part))));
    if let Some(lookup) = &rule.lookup {
        let tables = lookup.steps.iter().filter_map(|(oid, _)| query.tables.iter().find(|it| it.shape.oid == *oid));
        let tables = Vec::from_iter(tables.map(|table| table.shape.name.as_str())).join(" and ");
        let found = lookup.parts.iter().filter(|part| !rule.bound.contains_key(part));
        conditions.extend(found.map(|part| format!("{} is found in {tables} by its {}", name(part), lookup.column)));
    }
    (!conditions.is_empty()).then(|| format!("the keys whose {}", conditions.join(", and whose ")))
}
