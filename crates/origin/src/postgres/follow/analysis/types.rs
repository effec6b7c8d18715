//! [`QueryTypes`]: finds out which of a query's types the rules can compare, and which casts they can see through.

use std::collections::{BTreeSet, HashMap};

use tokio_postgres::{
    Client, Error,
    types::{Kind, Type},
};

use crate::postgres::{
    follow::rules::{Comparable, KnownOperations, PartShape},
    watch::QueryTree,
};

/// Returns the base type of each of the types `$1`.
const BASE_TYPES: &str = "
    WITH RECURSIVE chain(id, base) AS (SELECT id, id FROM unnest($1) AS id
        UNION SELECT id, typbasetype FROM chain JOIN pg_type ON oid = base WHERE typtype = 'd')
    SELECT id, base, format_type(base, -1), typtype::text,
        typname = 'citext' AND EXISTS (SELECT FROM pg_extension WHERE extname = 'citext' AND extnamespace = typnamespace)
    FROM chain JOIN pg_type ON oid = base WHERE typtype <> 'd'";

/// A plan prints a user's operator or cast like the built-in one that it hides. Returns the types of each, and
/// whether it is a cast.
const LOOK_ALIKES: &str = "
    SELECT oprleft, oprright, false FROM pg_operator JOIN pg_proc ON pg_proc.oid = oprcode
        WHERE pg_operator.oid >= 16384 AND oprname IN ('=', '<>') AND prosrc NOT IN ('citext_eq', 'citext_ne')
    UNION SELECT castsource, casttarget, true FROM pg_cast WHERE oid >= 16384 AND castmethod = 'f'";

/// The same goes for a function, if it is among the functions `$1`, or may be in the body of one that the planner inlines.
const HAS_LOOK_ALIKE_FUNCTION: &str = "
    SELECT FROM pg_proc AS alike JOIN pg_proc AS called ON called.oid = ANY($1) AND called.oid >= 16384
        AND (called.oid = alike.oid OR called.prolang = (SELECT oid FROM pg_language WHERE lanname = 'sql'))
    WHERE alike.oid >= 16384 AND alike.proname IN ('lower', 'upper', 'min', 'max', 'cardinality')
        AND NOT EXISTS (SELECT FROM pg_type WHERE oid = alike.proargtypes[0] AND typname = 'citext') LIMIT 1";

const HAS_LOOSE_COLLATION: &str = "SELECT FROM pg_collation WHERE oid = ANY($1) AND NOT collisdeterministic LIMIT 1";

/// The `funcformat` of an implicit cast.
const IMPLICIT_CAST: u32 = 2;

const BUILT_IN: [(Type, Comparable); 9] = [
    (Type::INT2, Comparable::Integer),
    (Type::INT4, Comparable::Integer),
    (Type::INT8, Comparable::Integer),
    (Type::TEXT, Comparable::Text),
    (Type::VARCHAR, Comparable::Text),
    (Type::UUID, Comparable::Uuid),
    (Type::BOOL, Comparable::Boolean),
    (Type::DATE, Comparable::Date),
    (Type::BPCHAR, Comparable::Padded),
];

#[derive(Default)]
pub(super) struct QueryTypes {
    /// A row type is left out, because `IS NULL` looks at its fields.
    by_oid: HashMap<u32, Comparable>,
    pub(super) known: KnownOperations,
}

impl QueryTypes {
    /// `others` are the types of the columns and of the parameters.
    pub(super) async fn read(client: &Client, tree: &QueryTree, others: Vec<u32>) -> Result<Self, Error> {
        let mut look_alikes = Vec::<([u32; 2], bool)>::new();
        for row in client.query_typed(LOOK_ALIKES, &[]).await? {
            look_alikes.push(([row.try_get(0)?, row.try_get(1)?], row.try_get(2)?));
        }
        let mut ids = tree.types();
        ids.extend(BUILT_IN.map(|(it, _)| it.oid()).into_iter().chain(others));
        ids.extend(look_alikes.iter().flat_map(|(pair, _)| pair));
        let mut types = Self::default();
        for row in client.query_typed(BASE_TYPES, &[(&Vec::from_iter(ids), Type::OID_ARRAY)]).await? {
            let base = row.try_get(1)?;
            let comparable = match row.try_get(3)? {
                "c" => continue,
                "e" => Comparable::Enum(base),
                _ if row.try_get(4)? => Comparable::Citext,
                _ => BUILT_IN.iter().find(|(it, _)| it.oid() == base).map_or(Comparable::Other, |(_, it)| *it),
            };
            types.by_oid.insert(row.try_get(0)?, comparable);
            types.known.targets.insert(row.try_get(2)?, comparable);
        }
        let functions = Vec::from_iter(tree.functions(&BTreeSet::new()));
        let look_alike = client.query_typed_opt(HAS_LOOK_ALIKE_FUNCTION, &[(&functions, Type::OID_ARRAY)]).await?;
        types.known.trusts_calls = look_alike.is_none();

        let mut inexact = BTreeSet::from([Comparable::Other]);
        let collations = Vec::from_iter(tree.collations());
        if client.query_typed_opt(HAS_LOOSE_COLLATION, &[(&collations, Type::OID_ARRAY)]).await?.is_some() {
            inexact.extend([Comparable::Text, Comparable::Citext, Comparable::Padded]);
        }
        for (pair, is_cast) in look_alikes {
            match pair.map(|oid| types.of(oid)) {
                [Some(Comparable::Text), Some(other)] | [Some(other), Some(Comparable::Text)] if is_cast => {
                    types.known.doubtful.insert(other);
                }
                [left, right] if !is_cast && left == right => inexact.extend(left),
                _ => {}
            }
        }
        types.known.doubtful.extend(may_hide_rounding(tree).then_some(Comparable::Integer));
        types.known.targets.retain(|_, comparable| !inexact.contains(comparable));
        types.by_oid.values_mut().filter(|it| inexact.contains(it)).for_each(|it| *it = Comparable::Other);
        Ok(types)
    }

    pub(super) fn of(&self, oid: u32) -> Option<Comparable> {
        self.by_oid.get(&oid).copied()
    }

    pub(super) fn of_part(&self, parameter: &Type) -> PartShape {
        let element = element_or_own(parameter);
        PartShape { comparable: self.of(element.oid()).unwrap_or(Comparable::Other), is_array: element != parameter }
    }
}

pub(super) fn element_or_own(sql_type: &Type) -> &Type {
    if let Kind::Array(element) = sql_type.kind() { element } else { sql_type }
}

/// A plan does not print an implicit cast inside another, and one to a float may round an integer.
fn may_hide_rounding(tree: &QueryTree) -> bool {
    let floats = [Type::FLOAT4, Type::FLOAT8].map(|it| Some(it.oid()));
    let mut implicit_casts = tree.nodes.iter().filter(|node| node.number("funcformat") == Some(IMPLICIT_CAST));
    implicit_casts.any(|node| floats.contains(&node.number("funcresulttype")))
}
