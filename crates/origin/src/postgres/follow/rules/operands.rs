//! [`PlanNames`]: finds out what the terms of a plan's conditions stand for.

use std::collections::HashMap;

use super::{
    PlanError,
    condition::Term,
    plan::{NodeId, Plan},
    shapes::{Comparable, QueryShape, TableShape},
};

/// The server may cut a longer alias short before it numbers it.
const ALIAS_LEN_MAX: usize = 58;

/// The index of a scan of a table in [`PlanNames::scans`].
pub(super) type ScanId = usize;

pub(super) struct PlanNames<'input> {
    pub(super) plan: Plan<'input>,
    pub(super) scans: Vec<(NodeId, &'input TableShape)>,
    shape: QueryShape<'input>,
    /// The number that the plan has for the first part of the key.
    first_parameter: usize,
    /// The server makes aliases unique; one that is not stands for no node.
    aliases: HashMap<&'input str, Option<NodeId>>,
}

/// One side of a comparison.
#[derive(Clone)]
pub(super) struct Operand {
    pub(super) value: OperandValue,
    /// The type of `value`.
    pub(super) own_type: Comparable,
    /// The type in which it is compared.
    pub(super) compared_as: Comparable,
    /// Whether what is compared only has the same loose spelling as `value`.
    pub(super) is_loose: bool,
    /// The scans of subqueries and CTEs through whose names it was found.
    pub(super) named_through: Vec<NodeId>,
    /// Whether it is the result of a subquery in an expression.
    is_subquery: bool,
    /// The SQL before and after `value` that computes what is compared.
    pub(super) around: [String; 2],
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum OperandValue {
    Part {
        place: usize,
        is_element: bool,
    },
    /// The value comes from some row that has passed this scan.
    Column {
        scan: ScanId,
        name: String,
    },
    Constants(Vec<String>),
}

impl Operand {
    const fn new(value: OperandValue, comparable: Comparable) -> Self {
        Self {
            value,
            own_type: comparable,
            compared_as: comparable,
            is_loose: false,
            named_through: Vec::new(),
            is_subquery: false,
            around: [String::new(), String::new()],
        }
    }

    fn inside(self, before: &str, after: &str) -> Self {
        let [inner_before, inner_after] = &self.around;
        Self { around: [format!("{before}{inner_before}"), format!("{inner_after}{after}")], ..self }
    }

    /// Returns whether the value is compared as it is.
    pub(super) fn is_plain(&self) -> bool {
        self.own_type == self.compared_as && !self.is_loose
    }
}

impl<'input> PlanNames<'input> {
    pub(super) fn new(
        plan: Plan<'input>,
        shape: QueryShape<'input>,
        first_parameter: usize,
    ) -> Result<Self, PlanError> {
        let tables: HashMap<_, _> =
            shape.tables.iter().map(|it| (it.path.each_ref().map(String::as_str), *it)).collect();
        let mut scans = Vec::new();
        for node in plan.nodes_with("Relation Name") {
            let path = [plan.text(node, "Schema"), plan.text(node, "Relation Name")];
            scans.push((
                node,
                *tables.get(&path).ok_or_else(|| PlanError::UnknownTable { path: path.map(str::to_owned) })?,
            ));
        }
        let mut aliases = HashMap::new();
        for node in plan.nodes_with("Alias") {
            aliases.entry(plan.text(node, "Alias")).and_modify(|node| *node = None).or_insert(Some(node));
        }
        Ok(Self { plan, scans, shape, first_parameter, aliases })
    }

    pub(super) const fn part_count(&self) -> usize {
        self.shape.parts.len()
    }

    pub(super) const fn trusts_calls(&self) -> bool {
        self.shape.known.trusts_calls
    }

    /// Returns the place of the part of the key that has this number in the plan.
    pub(super) fn part(&self, number: usize) -> Option<usize> {
        let place = number.checked_sub(self.first_parameter).filter(|place| *place < self.part_count());
        place.filter(|_| self.plan.subquery_behind(number).is_none())
    }

    pub(super) fn resolve(&self, term: &Term) -> Option<Operand> {
        match term {
            Term::Parameter(number) => self.resolve_parameter(*number, false),
            Term::Elements(array) => match &**array {
                Term::Parameter(number) => self.resolve_parameter(*number, true),
                // `ARRAY(SELECT …)` has the values of its column as elements.
                subquery @ Term::Subquery { .. } => self.resolve(subquery),
                _ => None,
            },
            Term::Column { alias, name } => self.resolve_column(alias, name),
            Term::Subquery { name, column } => self.resolve_subquery(self.plan.subplan(name)?, *column),
            Term::Constants { texts, type_name } => {
                // How a date is printed depends on a setting.
                let comparable = self.shape.known.targets.get(type_name).filter(|it| **it != Comparable::Date)?;
                Some(Operand::new(OperandValue::Constants(texts.clone()), *comparable))
            }
            Term::Cast(argument, type_name) => {
                // What is cast may be the result of `EXISTS` or `ARRAY`, and so no value of the subquery's column.
                let operand = self.resolve(argument).filter(|it| !it.is_subquery)?;
                let (compared_as, is_loose) = self.shape.known.apply(operand.compared_as, type_name)?;
                let brackets =
                    if matches!(operand.value, OperandValue::Part { is_element: true, .. }) { "[]" } else { "" };
                let operand = Operand { compared_as, is_loose: is_loose || operand.is_loose, ..operand };
                Some(operand.inside("(", &format!(")::{type_name}{brackets}")))
            }
            Term::Folded(..) | Term::Extreme(_) if !self.trusts_calls() => None,
            Term::Folded(function, argument) => {
                let operand = self.resolve(argument).filter(|it| it.compared_as == Comparable::Text)?;
                Some(Operand { is_loose: true, ..operand }.inside(&format!("{function}("), ")"))
            }
            Term::Extreme(argument) => self
                .resolve(argument)
                .filter(|it| matches!(it.value, OperandValue::Column { .. }) && it.own_type.lookup_type().is_some()),
        }
    }

    fn resolve_parameter(&self, number: usize, is_element: bool) -> Option<Operand> {
        if let Some((root, column)) = self.plan.subquery_behind(number) {
            return self.resolve_subquery(root, column);
        }
        let place = self.part(number)?;
        let part = self.shape.parts[place];
        let comparable = if part.is_array == is_element { part.comparable } else { Comparable::Other };
        Some(Operand::new(OperandValue::Part { place, is_element }, comparable))
    }

    fn resolve_column(&self, alias: &str, name: &str) -> Option<Operand> {
        let node = (*self.aliases.get(alias)?)?;
        if let Ok(scan) = self.scans.binary_search_by_key(&node, |(node, _)| *node) {
            let comparable = *self.scans[scan].1.comparable.get(name)?;
            return Some(Operand::new(OperandValue::Column { scan, name: name.to_owned() }, comparable));
        }
        let root = self.plan.subquery_of(node)?;
        let column = if self.plan.list(root, "Output").count() == 1 { 0 } else { self.place_of_column(alias, name)? };
        let mut operand = self.resolve_output(root, column)?;
        operand.named_through.push(node);
        Some(operand)
    }

    /// The server numbers an alias that it has used before, so the names of all subqueries that may be meant must agree.
    fn place_of_column(&self, alias: &str, name: &str) -> Option<usize> {
        let stem = alias.trim_end_matches(|char: char| char.is_ascii_digit()).strip_suffix('_');
        let candidates = self.shape.subqueries.iter().filter(|(other, _)| *other == alias || Some(*other) == stem);
        let mut places = candidates.map(|(_, names)| {
            let is_distinct = names.iter().enumerate().all(|(place, name)| !names[..place].contains(name));
            names.iter().position(|other| other == name).filter(|_| is_distinct)
        });
        let first = places.next().filter(|_| alias.len() <= ALIAS_LEN_MAX)?;
        places.all(|place| place == first).then_some(first)?
    }

    /// A Boolean may be the result of `EXISTS` or `IN`, and so no value of the subquery's column.
    fn resolve_subquery(&self, root: NodeId, column: usize) -> Option<Operand> {
        let operand = self.resolve_output(root, column).filter(|it| it.compared_as.lookup_type().is_some())?;
        Some(Operand { is_subquery: true, ..operand })
    }

    /// Any other output than a column of its own scans may be printed for only one of a subquery's callers.
    fn resolve_output(&self, root: NodeId, column: usize) -> Option<Operand> {
        let operand = self.resolve(&Term::parse(self.plan.list(root, "Output").nth(column)?)?)?;
        let OperandValue::Column { scan, .. } = operand.value else { return None };
        self.plan.contains(root, self.scans[scan].0).then_some(operand)
    }
}
