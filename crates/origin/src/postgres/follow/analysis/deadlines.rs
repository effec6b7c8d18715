//! [`Deadline`]: a comparison of a column with the clock, such as `expires_at > now()`.
//!
//! Its result changes by itself only when the clock passes the column's value in some row. So a value can be cached until
//! that next happens in a row that can affect its key.

use std::collections::BTreeSet;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::{Client, Error, types::Type};

use super::{FollowError, relations::Relations};
use crate::postgres::{
    follow::rules::Rule,
    watch::{FIRST_USER_OID, QueryTree, TreeNode, TreePlace},
};

/// The OIDs of `now`, `transaction_timestamp` and `statement_timestamp`.
const CLOCK_FUNCTIONS: [u32; 3] = [1299, 2647, 2648];

/// The `op` of `CURRENT_TIMESTAMP`.
const CURRENT_TIMESTAMP: u32 = 3;

/// The OIDs of the functions that add an interval to a `timestamptz`, and that subtract one.
const PLUS_INTERVAL: u32 = 1189;
const MINUS_INTERVAL: u32 = 1190;

const DEFAULT_COLLATION: u32 = 100;

/// A tree shows a constant as the server has it in memory. This default argument is `true`.
const IS_LITTLE_ENDIAN: &str =
    "SELECT FROM pg_proc WHERE proname = 'jsonb_set' AND proargdefaults::text LIKE '%[ 1 0 %'";

/// With more different rules than this, all rows count that meet what those have in common.
const CONDITIONS_MAX: usize = 8;

/// The lifetimes, in seconds, that are tried for an interval in days. No zone changes its offset twice within the longest.
const STEADY_TIMES: &str = "'{0, 1, 60, 3600, 86400}'::int[]";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Deadline {
    relation: u32,
    column: u32,
    /// What is added to the clock.
    days: i64,
    micros: i64,
}

/// The comparisons with the clock in a query.
#[derive(Default)]
pub(super) struct Deadlines {
    found: BTreeSet<Deadline>,
    /// The nodes that read the clock for them.
    pub(super) clock_nodes: BTreeSet<TreePlace>,
    /// Whether the tree shows that the query has only the default collation. A plan does not print any.
    has_default_collation: bool,
}

/// Finds out how long a value of the query is right if no row changes.
pub(in crate::postgres::follow) struct LifetimeQuery {
    /// Takes the parameters of the query, and returns seconds or NULL.
    pub(in crate::postgres::follow) sql: String,
    /// The relations and their columns that are compared.
    pub(in crate::postgres::follow) columns: BTreeSet<(String, String)>,
}

impl Deadlines {
    pub(super) async fn find(client: &Client, tree: &QueryTree) -> Result<Self, Error> {
        let has_default_collation = tree.collations().iter().all(|id| *id == DEFAULT_COLLATION)
            && tree.functions(&BTreeSet::new()).iter().all(|id| *id < FIRST_USER_OID);
        let mut deadlines = Self { has_default_collation, ..Self::default() };
        let clocks = Vec::from_iter((0..tree.nodes.len()).filter(|place| reads_clock(&tree.nodes[*place])));
        let can_read_intervals = clocks.is_empty() || client.query_typed_opt(IS_LITTLE_ENDIAN, &[]).await?.is_some();
        for clock in clocks {
            if let Some(deadline) = Deadline::around(tree, clock).filter(|it| can_read_intervals || !it.has_interval())
            {
                deadlines.found.insert(deadline);
                deadlines.clock_nodes.insert(clock);
            }
        }
        Ok(deadlines)
    }

    /// Returns `None` if the query does not read the clock.
    pub(super) fn lifetime_query(
        &self,
        relations: &Relations,
        rules: &[Rule],
        is_load_user: bool,
    ) -> Result<Option<LifetimeQuery>, FollowError> {
        let (mut terms, mut columns) = (BTreeSet::new(), BTreeSet::new());
        let has_default_collation = self.has_default_collation && !relations.uses_generated_column();
        for deadline in &self.found {
            if !is_load_user {
                return Err(FollowError::refusal("reads the clock", "give url and listen_url the same user"));
            }
            let (relation, column) = relations.readable_column(deadline.relation, deadline.column)?;
            let own_rules = rules.iter().filter(|rule| relations.is_part_of(rule.table, deadline.relation));
            let mut conditions = BTreeSet::from_iter(own_rules.map(|rule| rule.to_sql(has_default_collation)));
            let common = conditions.iter().cloned().reduce(|common, next| &common & &next).unwrap_or_default();
            if !(1..=CONDITIONS_MAX).contains(&conditions.len()) || conditions.contains(&common) {
                conditions = [common].into();
            }
            terms.extend(conditions.iter().map(|condition| deadline.time_to_next_row(relation, column, condition)));
            terms.extend(deadline.time_to_next_jump());
            columns.insert((relation.to_owned(), column.to_owned()));
        }
        let sql = format!("SELECT least({})::float8", Vec::from_iter(terms).join(", "));
        Ok((!columns.is_empty()).then_some(LifetimeQuery { sql, columns }))
    }
}

fn reads_clock(node: &TreeNode) -> bool {
    match node.kind.as_str() {
        "FUNCEXPR" => node.number("funcid").is_some_and(|id| CLOCK_FUNCTIONS.contains(&id)),
        "SQLVALUEFUNCTION" => node.number("op") == Some(CURRENT_TIMESTAMP),
        _ => false,
    }
}

impl Deadline {
    /// Recognizes the comparison of which `clock` is a part.
    fn around(tree: &QueryTree, clock: TreePlace) -> Option<Self> {
        let (mut operator, mut other) = operator_above(tree, clock)?;
        let (mut days, mut micros) = (0, 0);
        if let Some(function @ (PLUS_INTERVAL | MINUS_INTERVAL)) = tree.nodes[operator].number("opfuncid") {
            let sign = if function == PLUS_INTERVAL { 1 } else { -1 };
            let (time, rest) = tree.nodes[other].bytes.split_first_chunk()?;
            // Adding a month is not monotonic.
            let (own_days, [0, 0, 0, 0]) = rest.split_first_chunk()? else { return None };
            days = i64::from(i32::from_le_bytes(*own_days)) * sign;
            micros = i64::from_le_bytes(*time).checked_mul(sign)?;
            (operator, other) = operator_above(tree, operator)?;
        }
        let node = &tree.nodes[operator];
        let is_comparison = node.number("opresulttype")? == Type::BOOL.oid() && node.number("opno")? < FIRST_USER_OID;
        let other_type = tree.nodes[other].number("vartype").or_else(|| tree.nodes[other].number("resulttype"))?;
        let is_time = [Type::TIMESTAMPTZ, Type::TIMESTAMP, Type::DATE].iter().any(|it| it.oid() == other_type);
        let (relation, column) = column_behind(tree, other).filter(|_| is_comparison && is_time)?;
        Some(Self { relation, column, days, micros })
    }

    const fn has_interval(&self) -> bool {
        self.days != 0 || self.micros != 0
    }

    /// Returns the time with which the column is compared when the clock shows `now`.
    fn boundary_at(&self, now: &str) -> String {
        let Self { days, micros, .. } = self;
        format!("({now} + ({days} * interval '1 day' + {micros} * interval '1 microsecond'))")
    }

    /// A local time that a change of the zone's offset skips counts as later than those just after it. So it is also read with
    /// the offset that applies some hours later.
    fn time_to_next_row(&self, relation: &str, column: &str, conditions: &BTreeSet<String>) -> String {
        let (column, boundary) = (escape_identifier(column), self.boundary_at("now()"));
        let conditions = String::from_iter(conditions.iter().map(|condition| format!(" AND {condition}")));
        format!(
            "(SELECT extract(epoch FROM least(next::timestamptz, (next + interval '3h')::timestamptz - interval '3h')) \
            - extract(epoch FROM {boundary}) \
            FROM (SELECT min(t.{column}) FROM {relation} t WHERE t.{column} >= {boundary}{conditions}) AS it (next))"
        )
    }

    /// A day is longer or shorter when the zone's offset changes, so the boundary jumps when the clock passes that change,
    /// and again when the boundary itself does.
    fn time_to_next_jump(&self) -> Option<String> {
        let (boundary, later_boundary) = (self.boundary_at("now()"), self.boundary_at("later"));
        (self.days != 0).then(|| {
            format!(
                "(SELECT max(seconds) FROM unnest({STEADY_TIMES}) AS seconds, \
                LATERAL (SELECT now() + seconds * interval '1 second') AS it (later) \
                WHERE extract(timezone FROM later) = extract(timezone FROM now()) \
                AND {later_boundary} - {boundary} = later - now())"
            )
        })
    }
}

/// Returns the operator of which a node is an operand, and its other operand.
fn operator_above(tree: &QueryTree, operand: TreePlace) -> Option<(TreePlace, TreePlace)> {
    let (operator, _) = tree.parent(operand).filter(|(parent, _)| tree.nodes[*parent].kind == "OPEXPR")?;
    Some((operator, *tree.children(operator, "args").iter().find(|other| **other != operand)?))
}

/// Returns the relation and the number of the column that an expression is, also through subqueries and views.
fn column_behind(tree: &QueryTree, expression: TreePlace) -> Option<(u32, u32)> {
    let node = &tree.nodes[expression];
    if node.kind == "RELABELTYPE" {
        return column_behind(tree, *tree.children(expression, "arg").first()?);
    }
    let (entry, column) = (tree.range_entry_of(expression)?, node.number("varattno")?);
    match Vec::from_iter(tree.queries_behind(entry))[..] {
        [] => Some((tree.nodes[entry].number("relid").filter(|id| *id != 0)?, column)),
        [query] if !tree.has_set_operations(query) => {
            let target = *tree.children(query, "targetList").get((column as usize).checked_sub(1)?)?;
            column_behind(tree, *tree.children(target, "expr").first()?)
        }
        _ => None,
    }
}
