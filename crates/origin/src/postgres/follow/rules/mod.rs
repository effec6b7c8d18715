//! Derives from a query's generic plan which keys a changed row can affect. This needs no server.
//!
//! Each scan of a table gets a [`Rule`] for each way in which a row can pass it. A change invalidates what any rule of its
//! table gives for the old or the new row. A rule narrows that in three ways:
//!
//! - **A binding.** If a scan requires `category_id = $1`, a row leaves it only for the keys with that part.
//! - **A lookup.** If a scan's rows count only with a partner that has `prices.product_id = products.id`, a price affects
//!   only the keys that its product affects. The lookup continues with the partner's own rules, so a later change to the
//!   partner covers whatever the lookup has missed.
//! - **A test.** If a scan requires `deleted_at IS NULL`, other rows affect no key.
//!
//! | File | Job |
//! |---|---|
//! | `shapes.rs`, `rule.rs` | the input and the result |
//! | `plan.rs`, `subplans.rs` | how a row gets from one node to another |
//! | `condition.rs`, `operands.rs` | what a condition says, and what its terms stand for |
//! | `arms.rs` | what that means for the rows of one scan |

mod arms;
mod condition;
mod operands;
mod plan;
mod rule;
mod shapes;
mod subplans;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashSet, VecDeque};

use serde_json::Value as Json;

use self::{
    arms::{Arm, ScanLink},
    condition::ARMS_MAX,
    operands::{PlanNames, ScanId},
    plan::Plan,
    rule::LookupStep,
};
pub(super) use self::{
    rule::{Binding, BoundTo, Lookup, NarrowingObstacle, Rule},
    shapes::{Comparable, KnownOperations, PartShape, QueryShape, TableShape},
};

/// How many rules a scan may get from the arms of its partners. Beyond that, it keeps only what its own have in common.
const RULES_MAX: usize = 32;

/// Why a plan yields no rules. The message completes "the query …".
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum PlanError {
    #[error("is run with an unknown node {kind:?}")]
    UnknownNode { kind: String },
    #[error("is run with an unknown table {path:?}")]
    UnknownTable { path: [String; 2] },
}

#[derive(Default)]
struct Scan {
    arms: Vec<Arm>,
    /// The scans that have a link to this one.
    dependents: BTreeSet<ScanId>,
    /// For each arm, the link that its lookup follows.
    lookups: Vec<Option<ScanLink>>,
    /// How many rules it has, once they are final and all narrow.
    rule_count: Option<usize>,
}

struct Derivation<'input> {
    names: PlanNames<'input>,
    scans: Vec<Scan>,
}

/// Returns the rules of a plan in which the parts of the key are the parameters from `first_parameter` on.
pub(super) fn derive(plan: &Json, shape: QueryShape<'_>, first_parameter: usize) -> Result<Vec<Rule>, PlanError> {
    let names = PlanNames::new(Plan::new(plan)?, shape, first_parameter)?;
    let mut scans = Vec::from_iter(arms::read_all(&names).into_iter().map(|arms| Scan { arms, ..Scan::default() }));
    for own in 0..scans.len() {
        for partner in Vec::from_iter(scans[own].arms.iter().flat_map(|arm| &arm.links).map(|link| link.partner)) {
            scans[partner].dependents.insert(own);
        }
    }
    let mut derivation = Derivation { names, scans };
    derivation.spread_bindings();
    derivation.choose_lookups();
    let mut seen = HashSet::new();
    let rules = (0..derivation.scans.len()).flat_map(|scan| derivation.rules_of(scan));
    Ok(rules.filter(|rule| seen.insert(rule.clone())).collect())
}

impl Derivation<'_> {
    /// A column that must equal a bound one is bound too, and needs no lookup.
    fn spread_bindings(&mut self) {
        let mut pending = VecDeque::from_iter(0..self.scans.len());
        while let Some(partner) = pending.pop_front() {
            for own in self.scans[partner].dependents.clone() {
                while self.spread_from(partner, own) {
                    pending.push_back(own);
                }
            }
        }
    }

    /// Returns whether the scan `own` has gained a binding.
    fn spread_from(&mut self, partner: ScanId, own: ScanId) -> bool {
        let spread = |arm: &Arm| {
            let mut links = arm.links.iter().filter(|link| link.partner == partner);
            links
                .find_map(|link| bind_through(arm, link, &self.scans[partner].arms))
                .unwrap_or_else(|| vec![arm.clone()])
        };
        let arms = Vec::from_iter(self.scans[own].arms.iter().flat_map(spread));
        let has_gained = arms.len() <= ARMS_MAX && arms != self.scans[own].arms;
        if has_gained {
            self.scans[own].arms = arms;
        }
        has_gained
    }

    /// Gives each scan the shortest way to one that binds a part. Earlier parts are preferred, as they usually select more,
    /// and a binding that many rows share comes last.
    fn choose_lookups(&mut self) {
        self.scans.iter_mut().for_each(|scan| scan.lookups = vec![None; scan.arms.len()]);
        let parts = 0..self.names.part_count();
        for (may_be_coarse, part) in [false, true].into_iter().flat_map(|it| parts.clone().map(move |part| (it, part)))
        {
            let counts = |binding: &Binding| may_be_coarse || !binding.is_coarse();
            let mut pending = VecDeque::new();
            for scan in 0..self.scans.len() {
                let binds_part = self.scans[scan].arms.iter().any(|arm| arm.bound.get(&part).is_some_and(counts));
                pending.extend((binds_part && self.settle(scan, counts)).then_some(scan));
            }
            while let Some(partner) = pending.pop_front() {
                for own in self.scans[partner].dependents.clone() {
                    pending.extend((self.look_up(own, partner) && self.settle(own, counts)).then_some(own));
                }
            }
        }
    }

    /// Gives the arms of a scan that have no lookup yet one through `partner`. Returns whether any has got one.
    fn look_up(&mut self, own: ScanId, partner: ScanId) -> bool {
        let partner_rules = self.scans[partner].rule_count.filter(|_| self.names.scans[partner].1.is_readable);
        let Scan { arms, lookups, rule_count, .. } = &mut self.scans[own];
        let Some(partner_rules) = partner_rules.filter(|_| rule_count.is_none()) else { return false };
        if partner_rules * arms.len() > RULES_MAX {
            let common = arms.iter().cloned().reduce(|common, arm| common.or(&arm));
            let Some(common) = common.filter(|it| it.links.iter().any(|link| link.partner == partner)) else {
                return false;
            };
            (*arms, *lookups) = (vec![common], vec![None]);
        }
        let mut has_new = false;
        for (arm, lookup) in arms.iter().zip(lookups).filter(|(_, lookup)| lookup.is_none()) {
            *lookup = arm.links.iter().find(|link| link.partner == partner).cloned();
            has_new |= lookup.is_some();
        }
        has_new
    }

    /// Makes the rules of a scan final if each arm has a lookup, or a binding that `counts`. Returns whether that is new.
    fn settle(&mut self, scan: ScanId, counts: impl Fn(&Binding) -> bool) -> bool {
        let Scan { arms, lookups, rule_count: None, .. } = &self.scans[scan] else { return false };
        let count_rules = |(arm, lookup): (&Arm, &Option<ScanLink>)| match lookup {
            Some(link) => self.scans[link.partner].rule_count,
            None => arm.bound.values().any(&counts).then_some(1),
        };
        self.scans[scan].rule_count = arms.iter().zip(lookups).map(count_rules).sum();
        self.scans[scan].rule_count.is_some()
    }

    fn rules_of(&self, scan: ScanId) -> impl Iterator<Item = Rule> {
        let Scan { arms, lookups, .. } = &self.scans[scan];
        arms.iter().zip(lookups).flat_map(move |(arm, link)| {
            self.ways_through(link.as_ref()).into_iter().map(move |steps| {
                let lookup = Lookup::through(&steps);
                let is_wide = arm.bound.is_empty() && lookup.is_none();
                let obstacle = is_wide.then(|| arms::find_obstacle(&self.names, scan, arm));
                Rule {
                    table: self.names.scans[scan].1.oid,
                    tests: arm.tests.clone(),
                    bound: arm.bound.clone(),
                    lookup,
                    obstacle,
                }
            })
        })
    }

    /// Returns the steps of a lookup for each rule of the link's partner.
    fn ways_through<'scans>(&'scans self, link: Option<&'scans ScanLink>) -> Vec<Vec<LookupStep<'scans>>> {
        let Some(ScanLink { column: from, partner, partner_column: column }) = link else { return vec![Vec::new()] };
        let (Scan { arms, lookups, .. }, table) = (&self.scans[*partner], self.names.scans[*partner].1);
        let bound_columns =
            BTreeSet::from_iter(arms.iter().flat_map(|arm| arm.bound.values()).filter_map(Binding::column));
        let mut ways = Vec::new();
        for (arm, next) in arms.iter().zip(lookups) {
            for mut steps in self.ways_through(next.as_ref()) {
                steps.insert(
                    0,
                    LookupStep { from, table, column, bound: &arm.bound, bound_columns: bound_columns.clone() },
                );
                ways.push(steps);
            }
        }
        ways
    }
}

/// Splits `arm` into one for each arm of the link's partner, if each of those tells it about a further part.
fn bind_through(arm: &Arm, link: &ScanLink, partner_arms: &[Arm]) -> Option<Vec<Arm>> {
    let carry_over = |(part, binding): (&usize, &Binding)| match &binding.source {
        _ if arm.bound.contains_key(part) => None,
        BoundTo::Column(name) if *name != link.partner_column => None,
        BoundTo::Column(_) => {
            // The two columns may have different collations, and so fold their case differently.
            let sql = binding.sql.clone().filter(|[before, _]| before.chars().all(|char| char == '('));
            Some((*part, Binding { source: BoundTo::Column(link.column.clone()), sql, ..binding.clone() }))
        }
        BoundTo::Constant(_) => Some((*part, binding.clone())),
    };
    let split = partner_arms.iter().map(|partner| {
        let further = Arm { bound: partner.bound.iter().filter_map(carry_over).collect(), ..Arm::default() };
        (!further.bound.is_empty()).then(|| arm.and(&further))
    });
    split.collect()
}
