//! Derives from a query's generic plan which keys a changed row can affect. This needs no server.
//!
//! Each scan of a table gets a [`Rule`], and a change invalidates what any rule of its table gives for the old or the new
//! row. A rule narrows that in two ways:
//!
//! - **A binding.** If a scan requires `category_id = $1`, a row leaves it only for the keys with that part.
//! - **A lookup.** If a scan's rows count only with a partner that has `prices.product_id = products.id`, a price affects
//!   only the keys that its product affects. The lookup continues with the partner's own rule, so a later change to the
//!   partner covers whatever the lookup has missed.

mod condition;
mod plan;
mod subplans;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque, btree_map::Entry};

use larder_core::KEY_LEN_MAX;
use serde_json::Value as Json;
use tokio_postgres::types::Type;

use self::{
    condition::{Operand, Term},
    plan::{NodeId, Plan},
};

/// Why a plan yields no rules. The message completes "the query …".
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum PlanError {
    #[error("is run with an unknown node {kind:?}")]
    UnknownNode { kind: String },
    #[error("is run with an unknown table {path:?}")]
    UnknownTable { path: [String; 2] },
}

/// The types whose values are equal only if their texts are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Comparable {
    Integer,
    Text,
    Uuid,
}

impl Comparable {
    pub(super) fn of_type(oid: u32) -> Option<Self> {
        match Type::from_oid(oid)? {
            Type::INT2 | Type::INT4 | Type::INT8 => Some(Self::Integer),
            Type::TEXT | Type::VARCHAR => Some(Self::Text),
            Type::UUID => Some(Self::Uuid),
            _ => None,
        }
    }

    const fn sql_type(self) -> &'static str {
        match self {
            Self::Integer => "bigint",
            Self::Text => "text",
            Self::Uuid => "uuid",
        }
    }
}

/// What the rules depend on in a table.
#[derive(Default, Debug)]
pub(super) struct TableShape {
    pub(super) oid: u32,
    /// The name as SQL needs it, with its schema.
    pub(super) name: String,
    /// The schema and the name as a plan has them.
    pub(super) path: [String; 2],
    /// The columns whose equality may narrow.
    pub(super) comparable: BTreeMap<String, Comparable>,
    /// The columns that the query reads.
    pub(super) used: BTreeSet<String>,
    /// Whether a lookup would see all rows.
    pub(super) is_readable: bool,
}

/// Which keys a row can affect through one scan. If it has neither bindings nor a lookup, those are all.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Rule {
    pub(super) table: u32,
    /// An update that changes none of these columns affects no key.
    pub(super) used: BTreeSet<String>,
    /// For some parts of the key, the column that holds them.
    pub(super) bound: BTreeMap<usize, String>,
    pub(super) lookup: Option<Lookup>,
}

impl Rule {
    /// Returns the columns that decide which keys a row affects.
    pub(super) fn compared_columns(&self) -> impl Iterator<Item = &String> {
        self.bound.values().chain(self.lookup.as_ref().map(|lookup| &lookup.column))
    }
}

/// Finds further parts of the key in other tables.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Lookup {
    /// The column of the changed row whose values are looked up.
    pub(super) column: String,
    /// Takes those values as `$1`. Each row has one of them, and then the `parts`, all as text.
    pub(super) sql: String,
    pub(super) parts: Vec<usize>,
    /// Each table that it searches, with the column by which it does.
    pub(super) steps: Vec<(u32, String)>,
}

struct Scan<'tables> {
    node: NodeId,
    table: &'tables TableShape,
    bound: BTreeMap<usize, String>,
    /// The links whose partner it is.
    dependents: Vec<Link>,
    /// The link that its lookup follows.
    via: Option<Link>,
}

/// A row of the scan `own` counts only together with a row of the scan `partner` that has the same value.
#[derive(Clone)]
struct Link {
    own: usize,
    column: String,
    partner: usize,
    partner_column: String,
}

/// What one side of an equality is.
enum Side {
    Part(usize),
    Column { scan: usize, name: String },
}

struct Derivation<'input> {
    plan: Plan<'input>,
    scans: Vec<Scan<'input>>,
    /// The scan that each alias stands for. The server makes aliases unique; one that is not stands for no scan.
    aliases: HashMap<&'input str, Option<usize>>,
    parts: &'input [Option<Comparable>],
    first_parameter: usize,
}

/// Returns the rules of a plan in which the key's `parts` are the parameters from `first_parameter` on.
pub(super) fn derive(
    plan: &Json,
    tables: &[&TableShape],
    parts: &[Option<Comparable>],
    first_parameter: usize,
) -> Result<Vec<Rule>, PlanError> {
    let plan = Plan::new(plan)?;
    let tables: HashMap<_, _> =
        tables.iter().map(|table| (table.path.each_ref().map(String::as_str), *table)).collect();
    let mut scans = Vec::new();
    let mut aliases = HashMap::new();
    for node in plan.nodes_with("Relation Name") {
        let path = [plan.text(node, "Schema"), plan.text(node, "Relation Name")];
        let table = tables.get(&path).ok_or_else(|| PlanError::UnknownTable { path: path.map(str::to_owned) })?;
        aliases.entry(plan.text(node, "Alias")).and_modify(|scan| *scan = None).or_insert(Some(scans.len()));
        scans.push(Scan { node, table, bound: BTreeMap::new(), dependents: Vec::new(), via: None });
    }
    let mut derivation = Derivation { plan, scans, aliases, parts, first_parameter };
    derivation.read_scan_conditions();
    derivation.read_join_conditions();
    derivation.spread_bindings();
    derivation.choose_lookups();
    let mut seen = HashSet::new();
    let rules = derivation.scans.iter().map(|scan| derivation.rule_of(scan));
    Ok(rules.filter(|rule| seen.insert(rule.clone())).collect())
}

impl Derivation<'_> {
    fn read_scan_conditions(&mut self) {
        for own in 0..self.scans.len() {
            for terms in self.plan.equalities(self.scans[own].node, ["Filter", "Index Cond", "Recheck Cond"]) {
                match self.resolve_equality(terms) {
                    Some([Side::Column { scan, name }, Side::Part(part)]) if scan == own => {
                        self.scans[own].bound.insert(part, name);
                    }
                    Some([Side::Column { scan, name }, Side::Column { scan: partner, name: partner_column }])
                        if scan == own =>
                    {
                        self.link(Link { own, column: name, partner, partner_column });
                    }
                    _ => {}
                }
            }
        }
    }

    fn read_join_conditions(&mut self) {
        for join in Vec::from_iter(self.plan.nodes_with("Join Type")) {
            for terms in self.plan.equalities(join, ["Hash Cond", "Merge Cond", "Join Filter"]) {
                if let Some([Side::Column { scan, name }, Side::Column { scan: partner, name: partner_column }]) =
                    self.resolve_equality(terms)
                    && self.plan.needs_partner(self.scans[scan].node, self.scans[partner].node, join)
                {
                    self.link(Link { own: scan, column: name, partner, partner_column });
                }
            }
        }
    }

    fn link(&mut self, link: Link) {
        let Link { own, partner, .. } = link;
        if own != partner && self.plan.is_named_exactly(self.scans[own].node, self.scans[partner].node) {
            self.scans[partner].dependents.push(link);
        }
    }

    /// Returns both sides, if they are of the same comparable type.
    fn resolve_equality(&self, [left, right]: [Term; 2]) -> Option<[Side; 2]> {
        let ((left, left_type), (right, right_type)) = (self.resolve(left)?, self.resolve(right)?);
        (left_type == right_type).then_some([left, right])
    }

    fn resolve(&self, Term { operand, is_cast }: Term) -> Option<(Side, Comparable)> {
        let (side, comparable) = match operand {
            Operand::Parameter(number) if self.plan.is_subquery_result(number) => return None,
            Operand::Parameter(number) => {
                let part = number.checked_sub(self.first_parameter)?;
                (Side::Part(part), (*self.parts.get(part)?)?)
            }
            Operand::Column { alias, name } => {
                let scan = (*self.aliases.get(alias.as_str())?)?;
                let comparable = *self.scans[scan].table.comparable.get(&name)?;
                (Side::Column { scan, name }, comparable)
            }
        };
        (!is_cast || comparable == Comparable::Text).then_some((side, comparable))
    }

    /// A column that must equal a bound one is bound too, and needs no lookup.
    fn spread_bindings(&mut self) {
        let mut pending = VecDeque::from_iter(0..self.scans.len());
        while let Some(partner) = pending.pop_front() {
            let bound = self.scans[partner].bound.clone();
            for link in self.scans[partner].dependents.clone() {
                for (part, _) in bound.iter().filter(|(_, name)| **name == link.partner_column) {
                    if let Entry::Vacant(binding) = self.scans[link.own].bound.entry(*part) {
                        binding.insert(link.column.clone());
                        pending.push_back(link.own);
                    }
                }
            }
        }
    }

    /// Gives each scan the shortest way to one that binds a part. Earlier parts are preferred, as they usually select more.
    fn choose_lookups(&mut self) {
        let mut settled = HashSet::new();
        for part in 0..self.parts.len() {
            let binders = (0..self.scans.len()).filter(|scan| self.scans[*scan].bound.contains_key(&part));
            let mut pending = VecDeque::from_iter(binders.filter(|scan| settled.insert(*scan)));
            while let Some(partner) = pending.pop_front() {
                if !self.scans[partner].table.is_readable {
                    continue;
                }
                for link in self.scans[partner].dependents.clone() {
                    let own = link.own;
                    if settled.insert(own) {
                        self.scans[own].via = Some(link);
                        pending.push_back(own);
                    }
                }
            }
        }
    }

    fn rule_of(&self, scan: &Scan<'_>) -> Rule {
        let lookup = scan.via.as_ref().map(|link| self.lookup_through(link, scan.table.comparable[&link.column]));
        Rule { table: scan.table.oid, used: scan.table.used.clone(), bound: scan.bound.clone(), lookup }
    }

    fn lookup_through(&self, first: &Link, comparable: Comparable) -> Lookup {
        let column = |step: usize, name: &str| format!("t{step}.\"{}\"", name.replace('"', "\"\""));
        let (mut tables, mut parts, mut steps) = (String::new(), BTreeMap::new(), Vec::new());
        for (step, link) in std::iter::successors(Some(first), |link| self.scans[link.partner].via.as_ref()).enumerate()
        {
            let Scan { table, bound, .. } = &self.scans[link.partner];
            tables += &match step.checked_sub(1) {
                None => format!("ONLY {} t0", table.name),
                Some(previous) => {
                    let (theirs, ours) = (column(step, &link.partner_column), column(previous, &link.column));
                    format!(" JOIN ONLY {} t{step} ON {theirs} = {ours}", table.name)
                }
            };
            for (part, name) in bound {
                parts.entry(*part).or_insert_with(|| format!(", {}", as_part(&column(step, name))));
            }
            steps.push((table.oid, link.partner_column.clone()));
        }
        let (searched, sql_type) = (column(0, &first.partner_column), comparable.sql_type());
        let found = String::from_iter(parts.values().map(String::as_str));
        let sql =
            format!("SELECT DISTINCT {searched}::text{found} FROM {tables} WHERE {searched} = ANY($1::{sql_type}[])");
        Lookup { column: first.column.clone(), sql, parts: parts.into_keys().collect(), steps }
    }
}

/// Leaves out a value that is too long for a key, because the listener would have to hold it.
fn as_part(column: &str) -> String {
    format!("CASE WHEN length({column}::text) <= {KEY_LEN_MAX} THEN {column}::text END")
}
