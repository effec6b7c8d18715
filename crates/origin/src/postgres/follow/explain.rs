//! [`Explanation`]: describes a query's rules in plain words, and what the database lacks for them.

use std::{collections::BTreeSet, fmt, iter::once};

use larder_core::{Excerpt, internal::QueryHazard};
use postgres_protocol::escape::escape_identifier;

use super::{
    analysis::{AnalysedQuery, FULL_IDENTITY_RISKS, OldRowsUse, Table},
    rules::{Binding, BoundTo, NarrowingObstacle, Rule},
    server::ServerState,
    setup::setup_sql,
};
use crate::sql::{KeyPattern, replace_parameters};

/// How a query is followed. Its `Display` says what a change to each table invalidates, and what is missing.
#[derive(Clone, Debug)]
pub struct Explanation {
    lines: Vec<String>,
    /// The names of the tables to publish, as SQL needs them.
    tables: BTreeSet<String>,
    /// The names of the partitioned tables that stand for some of those.
    roots: BTreeSet<String>,
    server: u64,
}

impl Explanation {
    pub(super) fn new(query: &AnalysedQuery, server: &ServerState, pattern: &KeyPattern) -> Self {
        let user = Excerpt(escape_identifier(&server.user));
        let mut lines = Vec::new();
        for table in query.tables.values() {
            lines.extend(describe_scopes(table, query, pattern));
            let rules = query.rules_of(table.shape.oid);
            let obstacles = BTreeSet::from_iter(rules.iter().filter_map(|rule| rule.obstacle.as_ref()));
            let causes =
                obstacles.into_iter().filter(|_| pattern.len() > 0).map(|it| describe_obstacle(it, query, pattern));
            lines.extend(causes.chain(describe_old_rows(table, query)).map(|line| format!("  {line}")));
        }
        for (relation, column) in query.lifetime.iter().flat_map(|lifetime| &lifetime.columns) {
            let (relation, column) = (Excerpt(relation), Excerpt(column));
            lines.push(format!(
                "A value expires when the clock passes {column} in a row of {relation} that can affect its key."
            ));
        }
        lines.extend(missing_indexes(query).iter().map(|index| format!("A lookup lacks an index on {index}.")));
        for table in query.secured.keys().map(Excerpt) {
            lines.push(format!("Row security applies to {table}, so all clients get the rows that {user} may see."));
        }
        for QueryHazard::UpdatesRefused(hazard) | QueryHazard::RowsHidden(hazard) in query.hazards() {
            lines.push(format!("Warning: {hazard}."));
        }
        if !server.may_replicate {
            lines.push(format!("The user may not stream changes yet: run ALTER ROLE {user} REPLICATION."));
        }
        let obstacles =
            [server.check(), query.check_publication().map_err(Into::into)].into_iter().filter_map(Result::err);
        lines.extend(obstacles.map(|obstacle| format!("The query is not followed yet, because {obstacle}.")));
        let tables = query.tables.values().map(|table| table.shape.name.clone()).collect();
        Self { lines, tables, roots: query.roots.clone(), server: server.id }
    }

    /// Returns whether the same statements can set both queries up.
    #[must_use]
    pub const fn has_same_database(&self, other: &Self) -> bool {
        self.server == other.server
    }

    /// Returns the statements that the owner of the tables runs so that these queries, which must be of one database, can
    /// be followed. They only add to the publication `larder`, and can be run again.
    #[must_use]
    pub fn setup_sql<'all>(explanations: impl IntoIterator<Item = &'all Self>) -> String {
        let mut tables = BTreeSet::new();
        let mut roots = BTreeSet::new();
        for explanation in explanations {
            tables.extend(&explanation.tables);
            roots.extend(&explanation.roots);
        }
        setup_sql(&tables, &roots)
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

fn describe_scopes(table: &Table, query: &AnalysedQuery, pattern: &KeyPattern) -> Vec<String> {
    let rules = query.rules_of(table.shape.oid);
    let widest = rules.iter().find(|rule| rule.obstacle.is_some() && rule.tests.is_empty());
    let shown = widest.map_or(rules, std::slice::from_ref);
    let scopes = BTreeSet::from_iter(shown.iter().map(|rule| describe_rule(rule, query, pattern)));
    let start = format!("A change to {} invalidates", Excerpt(&table.shape.name));
    match &Vec::from_iter(scopes)[..] {
        [only] => vec![format!("{start} {only}.")],
        several => once(format!("{start}:")).chain(several.iter().map(|scope| format!("  - {scope}"))).collect(),
    }
}

fn describe_rule(rule: &Rule, query: &AnalysedQuery, pattern: &KeyPattern) -> String {
    let name = |part: usize, binding: &Binding| {
        format!("{{{}}} {}", pattern.name(part), if binding.is_element { "contains a value that is" } else { "is" })
    };
    let spelling = |binding: &Binding| if binding.is_loose { " in any spelling" } else { "" };
    let describe = |part: usize, binding: &Binding, column: String| match &binding.source {
        BoundTo::Column(_) => format!("{} {column}{}", name(part, binding), spelling(binding)),
        BoundTo::Constant(text) => format!("{} '{}'", name(part, binding), Excerpt(text)),
    };
    let own = |binding: &Binding| format!("its {}", Excerpt(binding.column().map_or("", String::as_str)));
    let mut conditions =
        Vec::from_iter(rule.bound.iter().map(|(part, binding)| describe(*part, binding, own(binding))));
    if let Some(lookup) = &rule.lookup {
        let tables = lookup.steps.iter().filter_map(|(oid, _)| query.tables.get(oid));
        let tables = Excerpt(Vec::from_iter(tables.map(|table| table.shape.name.as_str())).join(" and "));
        let found = format!("found in {tables} by its {}", Excerpt(&lookup.column));
        let further = lookup.bound.iter().filter(|(part, _)| !rule.bound.contains_key(part));
        conditions.extend(further.map(|(part, (binding, _))| describe(*part, binding, found.clone())));
    }
    let keys = match (&conditions[..], pattern.len()) {
        ([], 0) => "the only key".to_owned(),
        ([], _) => "the whole group".to_owned(),
        _ => format!("the keys whose {}", conditions.join(", and whose ")),
    };
    let tests = Vec::from_iter(rule.tests.iter().map(|test| Excerpt(test.to_sql(&test.column)).to_string()));
    if tests.is_empty() { keys } else { format!("{keys} if the row has or had {}", tests.join(" and ")) }
}

/// Says which part of the query makes a change invalidate the whole group.
fn describe_obstacle(obstacle: &NarrowingObstacle, query: &AnalysedQuery, pattern: &KeyPattern) -> String {
    let cause = match obstacle {
        NarrowingObstacle::Condition(text) => {
            let part = |number: usize| (1..=pattern.len()).contains(&number).then(|| pattern.name(number - 1));
            let text = replace_parameters(text, |number| format!("{{{}}}", part(number).unwrap_or_default()));
            format!("the condition {}, or one of its arms, is no equality with a part of the key", Excerpt(text))
        }
        NarrowingObstacle::Node(kind) if kind.contains("Append") => {
            "it is joined as a partition or as a branch of a union".into()
        }
        NarrowingObstacle::Node(kind) => {
            format!("its rows affect each other in the plan's step {kind} before they are joined")
        }
        NarrowingObstacle::OuterJoin => "an outer join or a NOT EXISTS keeps its rows even without a partner".into(),
        NarrowingObstacle::Partner(oid) => match query.tables.get(oid).map(|table| &table.shape) {
            Some(shape) if !shape.is_readable => {
                format!("Larder may not read all rows of {} for a lookup", Excerpt(&shape.name))
            }
            shape => format!(
                "it is joined with {}, whose rows don't lead to a key",
                Excerpt(shape.map_or("a table", |it| &it.name))
            ),
        },
        NarrowingObstacle::NoCondition => "no equality that Larder can use ties its rows to a part of the key".into(),
    };
    format!("All keys count because {cause}.")
}

/// Says which updates count, and what the table's replica identity costs.
fn describe_old_rows(table: &Table, query: &AnalysedQuery) -> Vec<String> {
    let is_readable = query.needs.get(&table.shape.oid).is_some_and(|needs| needs.old_rows.is_some());
    let loss = match OldRowsUse::of(table, query.rules_of(table.shape.oid)) {
        OldRowsUse::FindingKeys if !is_readable => "an update or a delete may invalidate the whole group",
        OldRowsUse::SkippingUpdates if !is_readable => {
            "every update counts, also one that leaves the query's columns as they were"
        }
        _ => return describe_updates(table),
    };
    let (cause, remedy) = if table.hides_rows {
        ("row security hides them from its role", "To avoid that,")
    } else {
        ("its role lacks SELECT on the table or USAGE on its schema", "To avoid that, grant those, or")
    };
    let name = Excerpt(&table.shape.name);
    vec![
        format!("Larder can't read its old rows, because {cause}. So {loss}."),
        format!("{remedy} run ALTER TABLE {name} REPLICA IDENTITY FULL."),
        format!("{FULL_IDENTITY_RISKS}."),
    ]
}

fn describe_updates(table: &Table) -> Vec<String> {
    let used = Vec::from_iter(table.shape.used.iter().map(|column| Excerpt(column).to_string())).join(", ");
    let mut lines = vec![if used.is_empty() {
        "Updates don't count.".to_owned()
    } else if !table.generated.is_disjoint(&table.shape.used) {
        "Every update may count, because the query uses a generated column.".to_owned()
    } else {
        format!("An update counts only if it changes one of: {used}.")
    }];
    if table.has_needless_full_identity() {
        let reset = table.reset_statement();
        lines.push(format!(
            "Larder doesn't need its full replica identity. Once no node of 0.2.0 is left, you may {reset}."
        ));
        lines.push(
            "Another consumer may need the full identity, and you must restore a former USING INDEX by hand."
                .to_owned(),
        );
    }
    lines
}

fn missing_indexes(query: &AnalysedQuery) -> BTreeSet<String> {
    let steps = query.rules.iter().filter_map(|rule| rule.lookup.as_ref()).flat_map(|lookup| &lookup.steps);
    let missing = steps.filter_map(|(oid, column)| {
        let table = query.tables.get(oid).filter(|table| !table.indexed.contains(column))?;
        Some(format!("{} ({})", Excerpt(&table.shape.name), Excerpt(column)))
    });
    missing.collect()
}
