//! [`Rule`]: which keys a row can affect in one of the ways in which it can pass one scan.

use std::collections::{BTreeMap, BTreeSet};

use larder_core::KEY_LEN_MAX;
use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::shapes::{Comparable, TableShape};
use crate::postgres::follow::tags::PartValue;

/// What is known about some parts of a key, by their places.
pub(in crate::postgres::follow) type Bindings = BTreeMap<usize, Binding>;

/// A row that passes the tests affects the keys that fit the bindings and the lookup. Without either, those are all.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::postgres::follow) struct Rule {
    pub(in crate::postgres::follow) table: u32,
    pub(in crate::postgres::follow) tests: BTreeSet<RowTest>,
    pub(in crate::postgres::follow) bound: Bindings,
    pub(in crate::postgres::follow) lookup: Option<Lookup>,
    /// Why the rule covers all keys, if it does.
    pub(in crate::postgres::follow) obstacle: Option<NarrowingObstacle>,
}

/// Gives a part of the key its value.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::postgres::follow) struct Binding {
    pub(in crate::postgres::follow) source: BoundTo,
    /// The type of the source.
    pub(in crate::postgres::follow) comparable: Comparable,
    /// Whether the part only has the same loose spelling.
    pub(in crate::postgres::follow) is_loose: bool,
    /// Whether the part is an array that contains the value.
    pub(in crate::postgres::follow) is_element: bool,
    /// The SQL before and after the source that says the same, if that is known.
    pub(super) sql: Option<[String; 2]>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::postgres::follow) enum BoundTo {
    Column(String),
    Constant(String),
}

/// A condition that depends neither on the key nor on other rows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(in crate::postgres::follow) struct RowTest {
    pub(in crate::postgres::follow) column: String,
    pub(in crate::postgres::follow) accepts: AcceptedValues,
}

/// The values are spelled as in the stream.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(in crate::postgres::follow) enum AcceptedValues {
    Null,
    OneOf(Vec<String>),
    /// All but NULL and these.
    AllBut(Vec<String>),
}

/// Finds further parts of the key in other tables.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::postgres::follow) struct Lookup {
    /// The column of the changed row whose values are looked up.
    pub(in crate::postgres::follow) column: String,
    /// Takes those values as `$1`. Each row has one of them, and then some columns, all as text. Rules that differ only
    /// in their bindings share it.
    pub(in crate::postgres::follow) sql: String,
    /// For each part, its binding and the place of that one's column in a row.
    pub(in crate::postgres::follow) bound: BTreeMap<usize, (Binding, usize)>,
    /// Each table that it searches, with the column by which it does.
    pub(in crate::postgres::follow) steps: Vec<(u32, String)>,
    /// Is true if the lookup would find the key that the parameters have for the row `t`.
    finds_key: String,
}

/// One table of a lookup, whose `column` must equal the column `from` of the table before.
pub(super) struct LookupStep<'scans> {
    pub(super) from: &'scans str,
    pub(super) table: &'scans TableShape,
    pub(super) column: &'scans str,
    pub(super) bound: &'scans Bindings,
    /// The columns that any arm of the scan binds.
    pub(super) bound_columns: BTreeSet<&'scans String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(in crate::postgres::follow) enum NarrowingObstacle {
    /// The scan uses the key or a subquery only in this condition, whose parameters are those of the query.
    Condition(String),
    /// A node of this kind lies between the scan and its join.
    Node(String),
    /// Its rows are kept without a partner.
    OuterJoin,
    /// It is joined with this table, which can't be read or has no narrow rule itself.
    Partner(u32),
    NoCondition,
}

impl Rule {
    /// Returns the columns that must equal a part of the key, or a partner's column.
    pub(in crate::postgres::follow) fn equated_columns(&self) -> impl Iterator<Item = &String> {
        self.bound.values().filter_map(Binding::column).chain(self.lookup.as_ref().map(|lookup| &lookup.column))
    }

    /// Returns the columns without whose values a row may affect all keys.
    pub(in crate::postgres::follow) fn compared_columns(&self) -> impl Iterator<Item = &String> {
        let tested = self.tests.iter().filter(|_| self.obstacle.is_some()).map(|test| &test.column);
        self.equated_columns().chain(tested)
    }

    /// Returns conditions that are true at least for the rows `t` that affect the key in the query's parameters.
    /// Those that fold the case are right only `with_default_collation`.
    pub(in crate::postgres::follow) fn to_sql(&self, with_default_collation: bool) -> BTreeSet<String> {
        let tests = self.tests.iter().map(|test| test.to_sql(&format!("t.{}", escape_identifier(&test.column))));
        let lookup = self.lookup.iter().map(|lookup| lookup.finds_key.clone());
        let holds = |sql: &String| with_default_collation || !sql.contains("lower(") && !sql.contains("upper(");
        bindings_to_sql(&self.bound, "t").chain(tests).chain(lookup).filter(holds).collect()
    }
}

impl Binding {
    pub(in crate::postgres::follow) const fn column(&self) -> Option<&String> {
        if let BoundTo::Column(name) = &self.source { Some(name) } else { None }
    }

    /// Returns whether many rows are bound to share their value.
    pub(super) const fn is_coarse(&self) -> bool {
        self.column().is_none() || matches!(self.comparable, Comparable::Boolean | Comparable::Enum(_))
    }

    /// Returns the value of the part, if `read` knows that of the column.
    pub(in crate::postgres::follow) fn value<'row>(
        &'row self,
        read: impl FnOnce(&str) -> Option<&'row str>,
    ) -> Option<PartValue> {
        let text = match &self.source {
            BoundTo::Column(name) => read(name)?,
            BoundTo::Constant(text) => text,
        };
        let text = match (self.comparable, text) {
            (Comparable::Boolean, "t") => "true",
            (Comparable::Boolean, "f") => "false",
            _ => text,
        };
        let Self { is_loose, is_element, .. } = *self;
        Some(PartValue { text: text.to_owned(), is_loose, is_element, is_coarse: self.is_coarse() })
    }
}

impl RowTest {
    /// `None` stands for NULL.
    pub(in crate::postgres::follow) fn accepts(&self, value: Option<&str>) -> bool {
        match (&self.accepts, value) {
            (accepted, None) => *accepted == AcceptedValues::Null,
            (AcceptedValues::Null, Some(_)) => false,
            (AcceptedValues::OneOf(texts), Some(value)) => texts.iter().any(|text| text == value),
            (AcceptedValues::AllBut(texts), Some(value)) => texts.iter().all(|text| text != value),
        }
    }

    pub(in crate::postgres::follow) fn to_sql(&self, column: &str) -> String {
        let list = |texts: &[String]| Vec::from_iter(texts.iter().map(|text| escape_literal(text))).join(", ");
        match &self.accepts {
            AcceptedValues::Null => format!("{column} IS NULL"),
            AcceptedValues::OneOf(texts) if texts.is_empty() => "false".to_owned(),
            AcceptedValues::OneOf(texts) => format!("{column} IN ({})", list(texts)),
            AcceptedValues::AllBut(texts) if texts.is_empty() => format!("{column} IS NOT NULL"),
            AcceptedValues::AllBut(texts) => format!("{column} NOT IN ({})", list(texts)),
        }
    }
}

impl Lookup {
    /// Returns `None` without steps.
    pub(super) fn through(steps: &[LookupStep<'_>]) -> Option<Self> {
        let column = |step: usize, name: &str| format!("t{step}.{}", escape_identifier(name));
        let first = steps.first()?;
        let (mut tables, mut found, mut conditions) = (String::new(), BTreeMap::new(), Vec::new());
        let mut selected = Vec::new();
        for (place, step) in steps.iter().enumerate() {
            tables += &match place.checked_sub(1) {
                None => format!("ONLY {} t0", step.table.name),
                Some(previous) => {
                    let (theirs, ours) = (column(place, step.column), column(previous, step.from));
                    format!(" JOIN ONLY {} t{place} ON {theirs} = {ours}", step.table.name)
                }
            };
            for (part, binding) in step.bound {
                let earlier = step.bound_columns.iter().take_while(|name| Some(**name) < binding.column()).count();
                found.entry(*part).or_insert_with(|| (binding.clone(), 1 + selected.len() + earlier));
            }
            selected.extend(step.bound_columns.iter().map(|name| format!(", {}", as_part(&column(place, name)))));
            conditions.extend(bindings_to_sql(step.bound, &format!("t{place}")));
        }
        let (searched, sql_type) = (column(0, first.column), first.table.comparable.get(first.column)?.lookup_type()?);
        let parts = selected.concat();
        conditions.push(format!("{searched} = t.{}", escape_identifier(first.from)));
        Some(Self {
            column: first.from.to_owned(),
            sql: format!(
                "SELECT DISTINCT {searched}::text{parts} FROM {tables} WHERE {searched} = ANY($1::{sql_type}[])"
            ),
            bound: found,
            steps: steps.iter().map(|step| (step.table.oid, step.column.to_owned())).collect(),
            finds_key: format!("EXISTS (SELECT FROM {tables} WHERE {})", conditions.join(" AND ")),
        })
    }
}

/// Leaves out a value that is too long to match a key in any case, because the listener would have to hold it.
pub(super) fn as_part(column: &str) -> String {
    format!("CASE WHEN length({column}::text) <= {} THEN {column}::text END", 2 * KEY_LEN_MAX)
}

fn bindings_to_sql(bound: &Bindings, alias: &str) -> impl Iterator<Item = String> {
    bound.values().filter_map(move |binding| {
        let [before, after] = binding.sql.as_ref()?;
        Some(match &binding.source {
            BoundTo::Column(name) => format!("{before}{alias}.{}{after}", escape_identifier(name)),
            BoundTo::Constant(text) => format!("{before}{}{after}", escape_literal(text)),
        })
    })
}
