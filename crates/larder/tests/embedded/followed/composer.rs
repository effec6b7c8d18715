//! [`Composer`]: builds random queries from scans, joins, subqueries, aggregates, views and set operations.
//!
//! Every relation has the columns of a [table](super::schema), so each can take the place of any other. Rows are
//! deterministic, because whatever picks some of them sorts by all columns first.

use std::{mem, ops::RangeInclusive};

use fastrand::Rng;

use super::{
    query::{ARRAYS, NUMBERS, Query, SECOND_NUMBERS, TEXTS, Workload},
    schema::TABLES,
};

/// The queries of one seed.
pub(super) const QUERIES: usize = 40;

const COMPARISONS: u64 = 16;

/// How many joins, subqueries and set operations a query may have.
const SIZES: RangeInclusive<u8> = 2..=5;

const INTEGERS: [&str; 4] = ["id", "g", "r", "v"];

const ALL_COLUMNS: &str = "1, 2, 3, 4, 5";

pub(super) fn compose(rng: &mut Rng) -> Workload {
    let mut queries = Vec::new();
    while queries.len() < QUERIES {
        queries.extend(Composer::new(queries.len(), rng).query());
    }
    Workload { schema: "", tables: TABLES.into(), queries, nodes: 1, comparisons: COMPARISONS }
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Integer,
    Text,
    /// Only a part of the key can be an array. It is compared with integers.
    Array,
}

impl Kind {
    const fn constant(self) -> &'static str {
        if matches!(self, Self::Text) { "'k2'" } else { "2" }
    }
}

/// How a query grows at its start. An even mix would seldom leave a subquery directly on a partitioned table.
#[derive(Clone, Copy, PartialEq)]
enum Focus {
    Joins,
    Subqueries,
}

/// The names that an expression can use.
#[derive(Clone, Default)]
struct Scope {
    /// The aliases in the nearest `FROM`.
    own: Vec<String>,
    /// The aliases of the enclosing queries.
    outer: Vec<String>,
    ctes: Vec<String>,
    /// The parts of the key. A view has none.
    parts: Vec<Kind>,
}

impl Scope {
    /// Returns the scope of a correlated subquery.
    fn nested(&self) -> Self {
        Self { own: Vec::new(), outer: [&*self.outer, &*self.own].concat(), ..self.clone() }
    }

    fn with_own(&self, own: Vec<String>) -> Self {
        Self { own, ..self.clone() }
    }
}

/// A part of a statement, and the scope that it opens.
struct Clause {
    sql: String,
    scope: Scope,
}

struct Composer<'rng> {
    /// Tells its views from those of other queries.
    number: usize,
    /// The tables that the query does not read yet, in a random order.
    unread: Vec<&'static str>,
    rng: &'rng mut Rng,
    /// How much the query may still grow.
    room: u8,
    focus: Focus,
    aliases: usize,
    views: Vec<String>,
}

impl<'rng> Composer<'rng> {
    fn new(number: usize, rng: &'rng mut Rng) -> Self {
        let room = rng.u8(SIZES);
        let mut unread = Vec::from(TABLES);
        rng.shuffle(&mut unread);
        let focus = if rng.bool() { Focus::Joins } else { Focus::Subqueries };
        Self { number, unread, rng, room, focus, aliases: 0, views: Vec::new() }
    }

    /// Returns `None` if the query happens to leave a part of the key out.
    fn query(mut self) -> Option<Query> {
        let part_count = self.pick(&[0, 1, 1, 1, 1, 1, 1, 2, 2, 2]);
        let parts = Vec::from_iter((0..part_count).map(|_| if self.chance(12) { Kind::Array } else { self.kind() }));
        let values = parts.iter().zip([NUMBERS, SECOND_NUMBERS]).map(|(kind, numbers)| match kind {
            Kind::Integer => numbers,
            Kind::Text => TEXTS,
            Kind::Array => ARRAYS,
        });
        let values = values.collect();
        let relation = self.relation(&Scope { parts, ..Scope::default() });
        let has_all_parts = (1..=part_count).all(|number| relation.contains(&format!("${number}")));
        // Most queries leave some columns unused. A long text would only cost time.
        let outputs = self.pick(&["id, g, r, v, left(t, 2)", "id, v", "g, r, v", "v, left(t, 2)"]);
        let select = format!("SELECT {outputs} FROM ({relation}) result");
        has_all_parts.then(|| Query { select, views: self.views.concat(), parts: values })
    }

    fn relation(&mut self, scope: &Scope) -> String {
        if self.grows(10) {
            return self.set_operation(scope);
        }
        if self.grows(6) {
            return self.with(scope);
        }
        // A step in which rows affect each other tests the rules only below a join or a condition.
        let forms = if self.is_at_start() { 25 } else { 11 };
        let Clause { sql, scope } = self.filtered_rows(scope);
        match self.rng.u8(..forms) {
            0 | 1 => self.grouped(&sql, &scope),
            2 => format!("SELECT DISTINCT {} {sql}", self.outputs(&scope)),
            3 => format!("SELECT DISTINCT ON (2) {} {sql} ORDER BY 2, {ALL_COLUMNS}", self.outputs(&scope)),
            4 | 5 => {
                let limit = self.pick(&["LIMIT 1", "LIMIT 3", "OFFSET 1"]);
                format!("SELECT {} {sql} ORDER BY 4, {ALL_COLUMNS} {limit}", self.outputs(&scope))
            }
            6 => {
                let window = self.window(&scope);
                format!("SELECT {} {sql}", self.outputs_with(&window, &scope))
            }
            _ => format!("SELECT {} {sql}", self.outputs(&scope)),
        }
    }

    fn set_operation(&mut self, scope: &Scope) -> String {
        let operator = self.pick(&["UNION ALL", "UNION ALL", "UNION", "INTERSECT", "EXCEPT", "EXCEPT ALL"]);
        format!("({}) {operator} ({})", self.relation(scope), self.relation(scope))
    }

    /// The planner treats a branch without `WHERE` like a partition, and gives it a copy of the conditions on the union.
    fn flat_union(&mut self, scope: &Scope) -> String {
        let mut branch = || {
            let table = self.table();
            let alias = self.alias();
            let scope = scope.with_own(vec![alias.clone()]);
            let outputs = self.outputs(&scope);
            let part = self.part(Kind::Integer, &scope).filter(|_| self.chance(30));
            let filter = part.map(|part| format!(" WHERE {alias}.g = {part}")).unwrap_or_default();
            format!("SELECT {outputs} FROM {table} {alias}{filter}")
        };
        format!("{} UNION ALL {}", branch(), branch())
    }

    fn with(&mut self, scope: &Scope) -> String {
        let name = format!("with_{}", self.alias());
        let mode = self.pick(&["", "MATERIALIZED", "NOT MATERIALIZED"]);
        let definition = self.relation(scope);
        let mut scope = scope.clone();
        scope.ctes.push(name.clone());
        format!("WITH {name} AS {mode} ({definition}) SELECT * FROM ({}) body", self.relation(&scope))
    }

    /// Creates a view, and returns its name. Its aliases repeat those of the query.
    fn view(&mut self) -> String {
        let aliases = mem::take(&mut self.aliases);
        let definition = self.relation(&Scope::default());
        self.aliases = aliases;
        let name = format!("view_{}_{}", self.number, self.views.len());
        let options = self.pick(&["", "", "WITH (security_barrier)"]);
        self.views.push(format!("CREATE VIEW {name} {options} AS {definition};\n"));
        name
    }

    fn grouped(&mut self, rows: &str, scope: &Scope) -> String {
        let key = self.column(Kind::Integer, &scope.own);
        let [id, r, v] = [(); 3].map(|()| self.aggregate(scope));
        let text = self.column(Kind::Text, &scope.own);
        let grouping = if self.chance(20) { format!("ROLLUP ({key})") } else { key.clone() };
        let having = self.pick(&["", "", "HAVING count(*) > 1"]);
        format!(
            "SELECT {id} AS id, {key} AS g, {r} AS r, {v} AS v, min({text}) AS t {rows} GROUP BY {grouping} {having}"
        )
    }

    fn aggregate(&mut self, scope: &Scope) -> String {
        let function = self.pick(&["count", "sum", "min", "max"]);
        format!("{function}({})::int", self.column(Kind::Integer, &scope.own))
    }

    fn window(&mut self, scope: &Scope) -> String {
        let [value, partition, order] = [(); 3].map(|()| self.column(Kind::Integer, &scope.own));
        if self.rng.bool() {
            format!("(rank() OVER (ORDER BY {order}))::int")
        } else {
            format!("(sum({value}) OVER (PARTITION BY {partition} ORDER BY {order}))::int")
        }
    }

    fn outputs(&mut self, scope: &Scope) -> String {
        let value = if self.grows(25) { self.scalar_subquery(scope) } else { self.output("v", scope) };
        self.outputs_with(&value, scope)
    }

    fn outputs_with(&mut self, value: &str, scope: &Scope) -> String {
        let [id, g, r] = ["id", "g", "r"].map(|name| self.output(name, scope));
        let text = self.column(Kind::Text, &scope.own);
        format!("{id} AS id, {g} AS g, {r} AS r, {value} AS v, {text} AS t")
    }

    /// Returns an integer, which is mostly a column of this name.
    fn output(&mut self, name: &str, scope: &Scope) -> String {
        let column = format!("{}.{name}", self.pick(&scope.own));
        match self.rng.u8(..20) {
            0 => format!("coalesce({column}, 1)"),
            1 => self.rng.u8(1..=3).to_string(),
            2 => self.part(Kind::Integer, scope).map_or(column, |part| format!("{part}::int")),
            3 | 4 => self.column(Kind::Integer, &scope.own),
            _ => column,
        }
    }

    /// Returns `FROM` and `WHERE`.
    fn filtered_rows(&mut self, scope: &Scope) -> Clause {
        let key_percent = if self.is_at_start() { 75 } else { 15 };
        let subquery_percent = if self.is_at_start() && self.focus == Focus::Subqueries { 80 } else { 25 };
        let Clause { sql, scope } = self.join_tree(scope);
        let mut conditions = Vec::new();
        if !scope.outer.is_empty() && self.chance(85) {
            conditions.push(self.equality(&scope.own, &scope.outer));
        }
        for (kind, number) in scope.parts.iter().zip(1..) {
            if self.chance(key_percent) {
                conditions.push(self.key_condition(*kind, number, &scope));
            }
        }
        if self.grows(subquery_percent) {
            conditions.push(self.subquery_condition(&scope));
        }
        if self.chance(20) {
            conditions.push(self.condition(&scope));
        }
        let keyword = if conditions.is_empty() { "" } else { " WHERE " };
        Clause { sql: format!("FROM {sql}{keyword}{}", conditions.join(" AND ")), scope }
    }

    fn join_tree(&mut self, scope: &Scope) -> Clause {
        let percent = match self.focus {
            Focus::Joins if self.is_at_start() => 65,
            Focus::Subqueries if self.is_at_start() => 0,
            _ => 20,
        };
        if !self.grows(percent) {
            let source = self.source(scope);
            return self.aliased(&source, scope);
        }
        let left = self.join_tree(scope);
        if self.chance(20) {
            let kind = self.pick(&["JOIN", "LEFT JOIN"]);
            let source = format!("LATERAL ({})", self.relation(&left.scope.nested()));
            let right = self.aliased(&source, scope);
            let scope = scope.with_own([left.scope.own, right.scope.own].concat());
            return Clause { sql: format!("({} {kind} {} ON true)", left.sql, right.sql), scope };
        }
        let kind = self.pick(&["JOIN", "JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"]);
        let right = self.join_tree(scope);
        let mut condition = self.equality(&left.scope.own, &right.scope.own);
        let scope = scope.with_own([left.scope.own, right.scope.own].concat());
        if let Some(part) = self.part(Kind::Integer, &scope)
            && self.chance(30)
        {
            condition = format!("{condition} AND {} = {part}", self.column(Kind::Integer, &scope.own));
        }
        if self.chance(20) {
            // A full join needs an equality that must hold.
            let operator = if kind != "FULL JOIN" && self.chance(20) { "OR" } else { "AND" };
            condition = format!("{condition} {operator} {}", self.condition(&scope));
        }
        Clause { sql: format!("({} {kind} {} ON {condition})", left.sql, right.sql), scope }
    }

    fn source(&mut self, scope: &Scope) -> String {
        if !scope.ctes.is_empty() && self.chance(60) {
            return self.pick(&scope.ctes);
        }
        if self.grows(25) {
            return format!("({})", self.relation(scope));
        }
        if self.grows(20) {
            return format!("({})", self.flat_union(scope));
        }
        if self.grows(10) {
            return self.view();
        }
        self.table().to_owned()
    }

    /// Prefers an unread table, because the rule of one scan can hide that the rule of another is too narrow.
    fn table(&mut self) -> &'static str {
        let unread = if self.chance(90) { self.unread.pop() } else { None };
        let table = unread.unwrap_or_else(|| self.pick(&TABLES));
        if table == "parent" && self.chance(20) { "ONLY parent" } else { table }
    }

    fn aliased(&mut self, source: &str, scope: &Scope) -> Clause {
        let alias = self.alias();
        Clause { sql: format!("{source} {alias}"), scope: scope.with_own(vec![alias]) }
    }

    /// Returns a condition with a part of the key. Some have an arm that is true for every key.
    fn key_condition(&mut self, kind: Kind, number: u8, scope: &Scope) -> String {
        let [column, other] = [(); 2].map(|()| self.column(kind, &scope.own));
        if kind == Kind::Array {
            let is_empty = self.pick(&[String::new(), format!("cardinality(${number}::int[]) = 0 OR ")]);
            return format!("({is_empty}{column} = ANY(${number}::int[]))");
        }
        let part = format!("${number}::{}", if kind == Kind::Text { "text" } else { "int" });
        let (constant, second) = (kind.constant(), self.part(kind, scope).unwrap_or_default());
        match self.rng.u8(..20) {
            0..8 if kind == Kind::Text => format!("{0}({column}) = {0}({part})", self.pick(&["lower", "upper"])),
            8 => format!("({column} = {part} OR {other} = {part})"),
            9 => format!("({column} = {part} OR {})", self.condition(scope)),
            10 => format!("{column} IN ({part}, {second})"),
            11 => format!("({part} = {constant} OR {column} = {part})"),
            12 => format!("({part} IS NULL OR {column} = {part})"),
            13 => format!("CASE WHEN {part} <> {constant} THEN {column} = {part} ELSE true END"),
            14 => format!(
                "CASE WHEN {other} <> {constant} THEN {column} = {part} ELSE {} END",
                self.pick(&["true", "false"])
            ),
            _ => format!("{column} = ${number}"),
        }
    }

    fn condition(&mut self, scope: &Scope) -> String {
        if self.grows(30) {
            return self.subquery_condition(scope);
        }
        let kind = self.kind();
        let column = self.column(kind, &scope.own);
        let value = self.part(kind, scope).filter(|_| self.chance(70)).unwrap_or_else(|| kind.constant().to_owned());
        match self.rng.u8(..11) {
            0 => format!("{column} IS NULL"),
            1 => format!("{column} IS NOT DISTINCT FROM {value}"),
            2 => format!("{column} IN ({value}, {})", kind.constant()),
            3 => format!("{column} > {value}"),
            4 => format!("({} OR {})", self.condition(scope), self.condition(scope)),
            5 => format!("NOT ({})", self.condition(scope)),
            7 => format!("{column} <> {value}"),
            6 => self.equality(&scope.own, &scope.own),
            _ => format!("{column} = {value}"),
        }
    }

    fn subquery_condition(&mut self, scope: &Scope) -> String {
        let column = self.column(Kind::Integer, &scope.own);
        if self.chance(30) {
            let operator = self.pick(&["=", "=", "=", "<=", ">="]);
            return format!("{column} {operator} {}", self.scalar_subquery(scope));
        }
        let rows = self.subquery_rows(scope);
        let output = self.column(Kind::Integer, &rows.scope.own);
        if self.chance(10) {
            return format!("{column} = ANY(ARRAY(SELECT {output} {}))", rows.sql);
        }
        let test = if self.rng.bool() {
            self.pick(&["EXISTS", "NOT EXISTS"]).to_owned()
        } else {
            format!("{column} {}", self.pick(&["IN", "IN", "NOT IN", "< ANY", ">= ALL"]))
        };
        format!("{test} (SELECT {output} {})", rows.sql)
    }

    fn scalar_subquery(&mut self, scope: &Scope) -> String {
        let Clause { sql, scope } = self.subquery_rows(scope);
        match self.rng.u8(..6) {
            2 => format!("(2 IN (SELECT {} {sql}))::int", self.column(Kind::Integer, &scope.own)),
            0 | 3 => format!("(SELECT {} {sql} ORDER BY 1 LIMIT 1)", self.column(Kind::Integer, &scope.own)),
            1 => format!("(EXISTS (SELECT * {sql}))::int"),
            _ => format!("(SELECT {} {sql})", self.aggregate(&scope)),
        }
    }

    fn subquery_rows(&mut self, scope: &Scope) -> Clause {
        let mut scope = scope.nested();
        if self.chance(20) {
            scope.outer.clear();
        }
        self.filtered_rows(&scope)
    }

    fn equality(&mut self, left: &[String], right: &[String]) -> String {
        // Tables are partitioned by their IDs.
        if self.chance(15) {
            return format!("{}.id = {}.id", self.pick(left), self.pick(right));
        }
        let kind = self.kind();
        format!("{} = {}", self.column(kind, left), self.column(kind, right))
    }

    fn column(&mut self, kind: Kind, aliases: &[String]) -> String {
        let name = match kind {
            Kind::Integer | Kind::Array => self.pick(&INTEGERS),
            Kind::Text => "t",
        };
        format!("{}.{name}", self.pick(aliases))
    }

    fn part(&mut self, kind: Kind, scope: &Scope) -> Option<String> {
        let places = Vec::from_iter((0..scope.parts.len()).filter(|place| scope.parts[*place] == kind));
        self.rng.choice(places).map(|place| format!("${}", place + 1))
    }

    fn kind(&mut self) -> Kind {
        if self.chance(20) { Kind::Text } else { Kind::Integer }
    }

    fn alias(&mut self) -> String {
        self.aliases += 1;
        format!("x{}", self.aliases)
    }

    /// Returns whether the query or view has no scan yet.
    const fn is_at_start(&self) -> bool {
        self.aliases == 0
    }

    /// Decides whether the query grows here, and takes the room for that.
    fn grows(&mut self, percent: u8) -> bool {
        let grows = self.room > 0 && self.chance(percent);
        self.room -= u8::from(grows);
        grows
    }

    fn chance(&mut self, percent: u8) -> bool {
        self.rng.u8(..100) < percent
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        self.rng.choice(choices).unwrap().clone()
    }
}
