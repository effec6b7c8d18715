//! Refuses a query whose result can change while no row does.
//!
//! Invalidating more would not help, because PostgreSQL reports neither the passing of time nor which tables a function
//! reads.

use std::collections::BTreeSet;

use tokio_postgres::{Client, types::Type};

use super::{
    FollowError,
    clock::{self, CLOCK_REMEDY},
};
use crate::postgres::watch::{QueryTree, TreePlace};

/// The nodes of a tree that only compute a value from their arguments. Some have had two names.
const KNOWN_NODES: &str = "
    AGGREF ALIAS ARRAY ARRAYCOERCEEXPR ARRAYEXPR BOOLEANTEST BOOLEXPR CASE CASEEXPR CASETESTEXPR CASEWHEN COALESCE
    COALESCEEXPR COERCETODOMAIN COERCEVIAIO COLLATEEXPR COMMONTABLEEXPR CONST CONVERTROWTYPEEXPR CTECYCLECLAUSE
    CTESEARCHCLAUSE DISTINCTEXPR FIELDSELECT FROMEXPR FUNCEXPR GROUPINGFUNC GROUPINGSET JOINEXPR JSONBEHAVIOR
    JSONCONSTRUCTOREXPR JSONEXPR JSONFORMAT JSONISPREDICATE JSONRETURNING JSONTABLEPATH JSONTABLEPATHSCAN
    JSONTABLESIBLINGJOIN JSONVALUEEXPR MINMAX MINMAXEXPR NAMEDARGEXPR NULLIFEXPR NULLTEST OPEXPR PARAM QUERY
    RANGETBLENTRY RANGETBLFUNCTION RANGETBLREF RELABELTYPE ROW ROWCOMPARE ROWCOMPAREEXPR ROWEXPR RTEPERMISSIONINFO
    SCALARARRAYOPEXPR SETOPERATIONSTMT SORTGROUPCLAUSE SQLVALUEFUNCTION SUBLINK SUBSCRIPTINGREF TABLEFUNC TARGETENTRY VAR
    WHEN WINDOWCLAUSE WINDOWFUNC XMLEXPR";

/// The `commandType` of a `SELECT`.
const SELECT_COMMAND: u32 = 1;

/// The `op` of `CURRENT_ROLE`. The keywords with lower numbers read the clock.
const FIRST_TIMELESS_KEYWORD: u32 = 9;

/// Finds a function among `$1`, or among the steps of their aggregates, that may read a table or the clock. The listed
/// built-in functions are not immutable only because they use settings such as the time zone. For a `timetz`, though,
/// they take the zone's offset from the clock.
const OPAQUE_FUNCTION: &str = "
    SELECT proname::text, proname ~ '^(now|age|timeofday|(clock|statement|transaction)_timestamp)$' FROM pg_proc
    WHERE oid = ANY($1 || ARRAY(
        SELECT unnest(ARRAY[aggtransfn, aggfinalfn, aggcombinefn, aggmtransfn, aggminvtransfn, aggmfinalfn]::oid[])
        FROM pg_aggregate WHERE aggfnoid::oid = ANY($1)))
    AND provolatile <> 'i'
    AND NOT (provolatile = 's' AND pronamespace = 'pg_catalog'::regnamespace AND prorettype <> 'timetz'::regtype
    AND proname ~ '(?x)^(
        jsonb?_.* | to_jsonb? | (row|array)_to_json | array_to_string | concat(_ws)? | format | textanycat | anytextcat
        | quote_(literal|nullable) | length | convert(_from|_to)? | money | numeric
        | to_(char|date|number|timestamp) | date | time | timestamp(tz)? | (date|timestamp|timestamptz|interval)_.*
        | extract | timezone | make_timestamptz | generate_series | overlaps | in_range
        | (plain|phrase|websearch_)?to_ts(query|vector) | ts_(headline|match_tq|match_tt))$')
    LIMIT 1";

/// Returns the trees of the default arguments of the functions `$1`, if a call with `$2` arguments leaves any out.
const DEFAULTS: &str = "SELECT coalesce(string_agg(proargdefaults::text, ' '), '')
    FROM unnest($1, $2) AS call (id, arguments) JOIN pg_proc ON oid = id WHERE pronargs > arguments";

/// The `clock_nodes` may read the clock.
pub(super) async fn check(
    client: &Client,
    tree: &QueryTree,
    select: &str,
    clock_nodes: &BTreeSet<TreePlace>,
) -> Result<(), FollowError> {
    if !tree.nodes.iter().any(|node| node.kind == "QUERY") {
        return Err(FollowError::refusal("has no tree that Larder can read", "use listen instead"));
    }
    check_tree(client, tree, Some(select), clock_nodes).await?;
    // Only the planner adds default arguments to a call, and those may have calls of their own.
    let mut seen = BTreeSet::from_iter(tree.calls());
    let mut pending = Vec::from_iter(seen.clone());
    while !pending.is_empty() {
        let (functions, arguments): (Vec<_>, Vec<_>) = pending.iter().map(|(id, len)| (*id, *len as i64)).unzip();
        let row =
            client.query_typed_one(DEFAULTS, &[(&functions, Type::OID_ARRAY), (&arguments, Type::INT8_ARRAY)]).await?;
        let defaults = QueryTree::parse(row.try_get(0)?);
        if !defaults.nodes.is_empty() {
            check_tree(client, &defaults, None, &BTreeSet::new()).await?;
        }
        pending = defaults.calls().filter(|call| seen.insert(*call)).collect();
    }
    Ok(())
}

async fn check_tree(
    client: &Client,
    tree: &QueryTree,
    source: Option<&str>,
    clock_nodes: &BTreeSet<TreePlace>,
) -> Result<(), FollowError> {
    check_nodes(tree, clock_nodes)?;
    check_functions(client, tree.functions(clock_nodes)).await?;
    clock::check(client, tree, source).await
}

fn check_nodes(tree: &QueryTree, clock_nodes: &BTreeSet<TreePlace>) -> Result<(), FollowError> {
    for (_, node) in tree.nodes.iter().enumerate().filter(|(place, _)| !clock_nodes.contains(place)) {
        let (cause, remedy) = match node.kind.as_str() {
            "QUERY" if node.number("commandType") != Some(SELECT_COMMAND) => ("writes", "use a plain SELECT"),
            "SQLVALUEFUNCTION" if node.number("op") < Some(FIRST_TIMELESS_KEYWORD) => ("reads the clock", CLOCK_REMEDY),
            "ROWMARKCLAUSE" => ("locks rows", "remove FOR UPDATE or FOR SHARE"),
            "TABLESAMPLECLAUSE" => ("takes a random sample", "remove TABLESAMPLE"),
            kind if KNOWN_NODES.split_whitespace().any(|known| known == kind) => continue,
            kind => return Err(FollowError::refusal(format!("has an unknown node {kind}"), "use listen instead")),
        };
        return Err(FollowError::refusal(cause, remedy));
    }
    Ok(())
}

async fn check_functions(client: &Client, functions: BTreeSet<u32>) -> Result<(), FollowError> {
    let functions = Vec::from_iter(functions);
    let Some(row) = client.query_typed_opt(OPAQUE_FUNCTION, &[(&functions, Type::OID_ARRAY)]).await? else {
        return Ok(());
    };
    let name: &str = row.try_get(0)?;
    Err(if row.try_get(1)? {
        FollowError::refusal(format!("reads the clock with {name}()"), CLOCK_REMEDY)
    } else {
        let remedy = "write its logic into the query or a view, or declare it IMMUTABLE if it uses only its arguments";
        FollowError::refusal(format!("calls {name}(), whose result may change by itself"), remedy)
    })
}
