//! What the rules depend on besides the plan: the query's tables, the parts of its key, and their types.

use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The types whose values the rules can compare by their texts. A domain counts as its base type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(in crate::postgres::follow) enum Comparable {
    Integer,
    Text,
    Uuid,
    Boolean,
    Enum(u32),
    Date,
    Citext,
    /// `char(n)`, which ignores trailing spaces.
    Padded,
    /// Only NULL can be told from its other values.
    Other,
}

impl Comparable {
    /// Returns whether equal values are only known to have the same [loose spelling](crate::postgres::follow::tags).
    pub(super) const fn is_loose(self) -> bool {
        matches!(self, Self::Date | Self::Citext | Self::Padded)
    }

    /// Returns the type in which a lookup takes values of this one, if it can.
    pub(super) const fn lookup_type(self) -> Option<&'static str> {
        match self {
            Self::Integer => Some("bigint"),
            Self::Text => Some("text"),
            Self::Uuid => Some("uuid"),
            _ => None,
        }
    }
}

/// The casts and functions whose effect is known.
#[derive(Default)]
pub(in crate::postgres::follow) struct KnownOperations {
    /// The types by the names that a plan has for them. A domain is left out, because a cast to it may cut a text short.
    pub(in crate::postgres::follow) targets: HashMap<String, Comparable>,
    /// The types for which a printed cast may stand for more than a change of the type.
    pub(in crate::postgres::follow) doubtful: BTreeSet<Comparable>,
    /// Whether `lower`, `upper`, `min`, `max` and `cardinality` are the built-in ones.
    pub(in crate::postgres::follow) trusts_calls: bool,
}

impl KnownOperations {
    /// Returns the type of a cast's result, and whether that has only the same loose spelling as the argument.
    pub(super) fn apply(&self, from: Comparable, type_name: &str) -> Option<(Comparable, bool)> {
        use Comparable::{Citext, Enum, Padded, Text, Uuid};
        let to = *self.targets.get(type_name)?;
        let is_loose = match (from, to) {
            _ if self.doubtful.contains(&from) || self.doubtful.contains(&to) => return None,
            _ if from == to => false,
            (Text, Citext | Padded | Enum(_)) | (Citext | Enum(_) | Uuid, Text) => false,
            (Text, Uuid) | (Padded, Text) => true,
            _ => return None,
        };
        Some((to, is_loose))
    }
}

/// What the rules depend on in a table.
#[derive(Default, Debug)]
pub(in crate::postgres::follow) struct TableShape {
    pub(in crate::postgres::follow) oid: u32,
    /// The name as SQL needs it, with its schema.
    pub(in crate::postgres::follow) name: String,
    /// The schema and the name as a plan has them.
    pub(in crate::postgres::follow) path: [String; 2],
    /// The columns whose conditions may narrow.
    pub(in crate::postgres::follow) comparable: BTreeMap<String, Comparable>,
    /// The columns on which the query's results depend.
    pub(in crate::postgres::follow) used: BTreeSet<String>,
    /// Whether a lookup would see all rows.
    pub(in crate::postgres::follow) is_readable: bool,
}

#[derive(Clone, Copy)]
pub(in crate::postgres::follow) struct PartShape {
    /// For an array, this is the type of its elements.
    pub(in crate::postgres::follow) comparable: Comparable,
    pub(in crate::postgres::follow) is_array: bool,
}

#[derive(Clone, Copy)]
pub(in crate::postgres::follow) struct QueryShape<'all> {
    pub(in crate::postgres::follow) tables: &'all [&'all TableShape],
    pub(in crate::postgres::follow) parts: &'all [PartShape],
    pub(in crate::postgres::follow) known: &'all KnownOperations,
    /// The alias of each subquery and of each use of a CTE, with the names of its columns.
    pub(in crate::postgres::follow) subqueries: &'all [(&'all str, &'all [String])],
}
