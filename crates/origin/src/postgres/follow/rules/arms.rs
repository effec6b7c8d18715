//! [`Arm`]: one of the ways in which a row can pass a scan and the joins above it.
//!
//! The conditions on a scan are multiplied out, so that each arm is a plain list of what must hold.

use std::collections::{BTreeSet, HashMap};

use super::{
    condition::{ARMS_MAX, Condition, Term, conjuncts},
    operands::{Operand, OperandValue, PlanNames, ScanId},
    plan::{NodeId, ROW_WISE},
    rule::{AcceptedValues, Binding, Bindings, BoundTo, NarrowingObstacle, RowTest},
    shapes::Comparable,
};
use crate::sql::replace_parameters;

const SCAN_CONDITIONS: [&str; 3] = ["Index Cond", "Recheck Cond", "Filter"];
const JOIN_CONDITIONS: [&str; 3] = ["Hash Cond", "Merge Cond", "Join Filter"];

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Arm {
    pub(super) tests: BTreeSet<RowTest>,
    pub(super) bound: Bindings,
    pub(super) links: BTreeSet<ScanLink>,
}

/// A row counts only together with a row of the scan `partner` that has the same value.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ScanLink {
    pub(super) column: String,
    pub(super) partner: ScanId,
    pub(super) partner_column: String,
}

/// Reads the conditions of one node as far as they are about the rows of one scan.
struct ArmReader<'names, 'input> {
    names: &'names PlanNames<'input>,
    own: ScanId,
    /// For a join, these are the nodes from the scan up to its side of the join.
    path: &'names [NodeId],
}

/// Returns the arms of each scan.
pub(super) fn read_all(names: &PlanNames<'_>) -> Vec<Vec<Arm>> {
    let plan = &names.plan;
    let parse = |node, fields| Condition::All(plan.conditions(node, fields).map(Condition::parse).collect());
    let joins: HashMap<_, _> = plan.nodes_with("Join Type").map(|join| (join, parse(join, JOIN_CONDITIONS))).collect();
    let read_scan = |(own, (node, _)): (ScanId, &(NodeId, _))| {
        let mut arms = ArmReader { names, own, path: &[] }.read(&parse(*node, SCAN_CONDITIONS));
        for (join, path) in plan.joins_above(*node).filter(|(join, path)| plan.discards_unmatched(*join, path)) {
            arms = multiply(arms, &ArmReader { names, own, path: &path }.read(&joins[&join]));
        }
        // A table whose rows can't pass, as under row security without a policy, is still one of the query's.
        if arms.is_empty() { vec![Arm::default()] } else { arms }
    };
    names.scans.iter().enumerate().map(read_scan).collect()
}

/// Says what keeps an arm of a scan from narrowing.
pub(super) fn find_obstacle(names: &PlanNames<'_>, own: ScanId, arm: &Arm) -> NarrowingObstacle {
    let (plan, node) = (&names.plan, names.scans[own].0);
    let to_query =
        |text| replace_parameters(text, |number| names.part(number).map_or("…".into(), |it| format!("${}", it + 1)));
    let has_part = |text: &String| (1..=names.part_count()).any(|number| text.contains(&format!("${number}")));
    let mut own_conditions = plan.conditions(node, SCAN_CONDITIONS).flat_map(conjuncts).map(to_query);
    if let Some(condition) = own_conditions.find(|text| has_part(text) || text.contains("SubPlan")) {
        return NarrowingObstacle::Condition(condition);
    }
    let joins = Vec::from_iter(plan.joins_above(node));
    let mut kinds = joins.iter().flat_map(|(_, path)| &path[1..]).map(|node| plan.text(*node, "Node Type"));
    let join_conditions = joins.iter().flat_map(|(join, _)| plan.conditions(*join, [JOIN_CONDITIONS[2], "Filter", ""]));
    if let Some(condition) = join_conditions.flat_map(conjuncts).map(to_query).find(has_part) {
        NarrowingObstacle::Condition(condition)
    } else if let Some(link) = arm.links.first() {
        NarrowingObstacle::Partner(names.scans[link.partner].1.oid)
    } else if let Some(kind) = kinds.find(|kind| !ROW_WISE.contains(kind) || kind.contains("Append")) {
        NarrowingObstacle::Node(kind.to_owned())
    } else if joins.iter().any(|(join, path)| !plan.discards_unmatched(*join, path)) {
        NarrowingObstacle::OuterJoin
    } else {
        NarrowingObstacle::NoCondition
    }
}

impl Arm {
    /// Returns the arm in which both hold.
    pub(super) fn and(&self, other: &Self) -> Self {
        let mut both = self.clone();
        both.tests.extend(other.tests.iter().cloned());
        both.links.extend(other.links.iter().cloned());
        for (part, binding) in &other.bound {
            both.bound.entry(*part).or_insert_with(|| binding.clone());
        }
        both
    }

    /// Returns an arm that holds whenever this one or the other does.
    pub(super) fn or(mut self, other: &Self) -> Self {
        self.tests.retain(|test| other.tests.contains(test));
        self.links.retain(|link| other.links.contains(link));
        self.bound.retain(|part, binding| other.bound.get(part) == Some(binding));
        self
    }

    fn is_selective(&self) -> bool {
        !self.links.is_empty() || self.bound.values().any(|binding| !binding.is_coarse())
    }
}

/// Returns the arms in which one of each list holds, or `first` if they are too many.
fn multiply(first: Vec<Arm>, second: &[Arm]) -> Vec<Arm> {
    if first.len() * second.len() > ARMS_MAX {
        return first;
    }
    let mut product = Vec::<Arm>::new();
    for arm in first.iter().flat_map(|one| second.iter().map(|other| one.and(other))) {
        // Arms that lead to the same keys would repeat each other's lookups.
        let is_twin = |other: &&mut Arm| {
            other.bound == arm.bound && other.links == arm.links && arm.is_selective() || **other == arm
        };
        match product.iter_mut().find(is_twin) {
            Some(twin) => *twin = arm.or(twin),
            None => product.push(arm),
        }
    }
    product
}

impl ArmReader<'_, '_> {
    fn read(&self, condition: &Condition) -> Vec<Arm> {
        let resolve = |term| self.names.resolve(term);
        let arms = match condition {
            Condition::All(all) => {
                let mut factors = Vec::from_iter(all.iter().map(|it| self.read(it)));
                factors.sort_by_key(|arms| !arms.iter().all(Arm::is_selective));
                Some(factors.iter().fold(vec![Arm::default()], |arms, factor| multiply(arms, factor)))
            }
            Condition::Any(any) => {
                let mut arms = Vec::from_iter(any.iter().flat_map(|it| self.read(it)));
                // The query may try such a cast only for the keys for which it succeeds.
                for binding in arms.iter_mut().flat_map(|arm| arm.bound.values_mut()) {
                    let may_fail = matches!(binding.comparable, Comparable::Uuid | Comparable::Enum(_));
                    binding.sql.take_if(|[_, after]| may_fail && after.contains("::"));
                }
                (!arms.contains(&Arm::default())).then_some(arms)
            }
            Condition::Equal(left, right) => self.resolve_pair(left, right).and_then(|[left, right]| {
                self.read_equality(&left, &right).or_else(|| self.read_equality(&right, &left))
            }),
            Condition::Unequal(left, right) => self
                .resolve_pair(left, right)
                .and_then(|[left, right]| self.test(&left, AcceptedValues::AllBut(stream_texts(&right)?))),
            Condition::IsNull(term) => resolve(term).and_then(|operand| match operand.value {
                OperandValue::Part { .. } => Some(Vec::new()),
                _ => self.test(&operand, AcceptedValues::Null),
            }),
            Condition::IsNotNull(term) => {
                resolve(term).and_then(|it| self.test(&it, AcceptedValues::AllBut(Vec::new())))
            }
            Condition::IsEmpty(term) => self.read_emptiness(term),
        };
        arms.unwrap_or_else(|| vec![Arm::default()])
    }

    /// Returns both sides, if they are compared in the same known type.
    fn resolve_pair(&self, left: &Term, right: &Term) -> Option<[Operand; 2]> {
        let (left, right) = (self.names.resolve(left)?, self.names.resolve(right)?);
        (left.compared_as == right.compared_as && left.compared_as != Comparable::Other).then_some([left, right])
    }

    fn read_equality(&self, left: &Operand, right: &Operand) -> Option<Vec<Arm>> {
        let is_loose = left.is_loose || right.is_loose || left.compared_as.is_loose();
        let bind = |place: usize, source, is_element| {
            let ([before, after], [before_part, after_part]) = (&left.around, &right.around);
            let any = if is_element { "ANY" } else { "" };
            let sql = Some([before.clone(), format!("{after} = {any}({before_part}${}{after_part})", place + 1)]);
            let binding = Binding { source, comparable: left.own_type, is_loose, is_element, sql };
            Arm { bound: [(place, binding)].into(), ..Arm::default() }
        };
        match (&left.value, &right.value) {
            (OperandValue::Constants(texts), &OperandValue::Part { place, is_element }) => {
                Some(texts.iter().map(|text| bind(place, BoundTo::Constant(text.clone()), is_element)).collect())
            }
            (_, OperandValue::Constants(_)) => self.test(left, AcceptedValues::OneOf(stream_texts(right)?)),
            (_, &OperandValue::Part { place, is_element }) => {
                Some(vec![bind(place, BoundTo::Column(self.own_column(left)?.to_owned()), is_element)])
            }
            (_, OperandValue::Column { scan, name }) => {
                let (column, partner_column) = (self.own_column(left)?.to_owned(), name.clone());
                let can_link = left.is_plain()
                    && right.is_plain()
                    && left.own_type.lookup_type().is_some()
                    && self.is_partner(*scan, &right.named_through);
                let links = [ScanLink { column, partner: *scan, partner_column }].into();
                can_link.then(|| vec![Arm { links, ..Arm::default() }])
            }
        }
    }

    fn read_emptiness(&self, array: &Term) -> Option<Vec<Arm>> {
        let elements = self.names.resolve(&Term::Elements(Box::new(array.clone())))?;
        let OperandValue::Part { place, .. } = elements.value else { return None };
        let (source, sql) = (BoundTo::Constant("{}".to_owned()), Some([String::new(), format!(" = ${}", place + 1)]));
        let binding = Binding { source, comparable: Comparable::Text, is_loose: false, is_element: false, sql };
        (elements.own_type != Comparable::Other && self.names.trusts_calls())
            .then(|| vec![Arm { bound: [(place, binding)].into(), ..Arm::default() }])
    }

    /// A join sees NULL in place of a row that an outer join below it lacks, so only the scan's own conditions are tests.
    fn test(&self, operand: &Operand, accepts: AcceptedValues) -> Option<Vec<Arm>> {
        let column = self.own_column(operand).filter(|_| self.path.is_empty() && operand.is_plain())?.to_owned();
        Some(vec![Arm { tests: [RowTest { column, accepts }].into(), ..Arm::default() }])
    }

    /// Returns the name of a column of the scan, if a row affects only rows with the same value on the way to the join.
    fn own_column<'operand>(&self, operand: &'operand Operand) -> Option<&'operand str> {
        let OperandValue::Column { scan, name } = &operand.value else { return None };
        let plan = &self.names.plan;
        // A group of a loose type shows only one of its spellings.
        let is_column = |key: Operand| key.value == operand.value && key.is_plain() && !key.own_type.is_loose();
        let keeps_values_apart = |node: &NodeId| match plan.text(*node, "Node Type") {
            "Aggregate" | "Group" => {
                plan.list(*node, "Group Key").filter_map(|key| self.names.resolve(&Term::parse(key)?)).any(is_column)
            }
            kind => ROW_WISE.contains(&kind),
        };
        (*scan == self.own && self.path.iter().skip(1).all(keeps_values_apart)).then_some(name)
    }

    fn is_partner(&self, other: ScanId, named_through: &[NodeId]) -> bool {
        let (plan, [own_node, other_node]) = (&self.names.plan, [self.own, other].map(|scan| self.names.scans[scan].0));
        other != self.own
            && named_through.iter().chain([&other_node]).all(|named| plan.is_named_exactly(own_node, *named))
            && self.path.last().is_none_or(|side| !plan.contains(*side, other_node))
    }
}

/// Returns the texts that the stream has for the values that equal some constants.
fn stream_texts(operand: &Operand) -> Option<Vec<String>> {
    let OperandValue::Constants(texts) = &operand.value else { return None };
    let spell = |text: &String| match operand.own_type {
        Comparable::Boolean => text.chars().take(1).collect(),
        _ => text.clone(),
    };
    (operand.is_plain() && !operand.own_type.is_loose()).then(|| texts.iter().map(spell).collect())
}
