//! Refuses a query whose result can change while no row does.
//!
//! Invalidating more would not help, because PostgreSQL reports neither the passing of time nor which tables a function
//! reads.

use tokio_postgres::{Client, types::Type};

use super::FollowError;
use crate::postgres::watch::{QueryTree, TreeNode};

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

/// The constants of dates and times that depend on when they are parsed.
const CLOCK_WORDS: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];

const CLOCK_TYPES: [Type; 5] = [Type::DATE, Type::TIME, Type::TIMETZ, Type::TIMESTAMP, Type::TIMESTAMPTZ];

const CLOCK_REMEDY: &str = "make the date or the time a part of the key";

/// Finds a function among `$1`, or among the steps of their aggregates, that may read a table or the clock. The listed
/// built-in functions are not immutable only because they use settings such as the time zone.
const OPAQUE_FUNCTION: &str = "
    SELECT proname::text, proname ~ '^(now|age|timeofday|(clock|statement|transaction)_timestamp)$' FROM pg_proc
    WHERE oid = ANY($1 || ARRAY(
        SELECT unnest(ARRAY[aggtransfn, aggfinalfn]::oid[]) FROM pg_aggregate WHERE aggfnoid::oid = ANY($1)))
    AND provolatile <> 'i'
    AND NOT (provolatile = 's' AND pronamespace = 'pg_catalog'::regnamespace AND proname ~ '(?x)^(
        jsonb?_.* | to_jsonb? | (row|array)_to_json | array_to_string | concat(_ws)? | format | textanycat | anytextcat
        | quote_(literal|nullable) | length | convert(_from|_to)? | money | numeric
        | to_(char|date|number|timestamp) | date | time | timestamp(tz)? | (date|timestamp|timestamptz|interval)_.*
        | extract | timezone | make_timestamptz | generate_series | overlaps | in_range
        | (plain|phrase|websearch_)?to_ts(query|vector) | ts_(headline|match_tq|match_tt))$')
    LIMIT 1";

/// Returns the text of the views and the policies of the relations `$1`.
const DEFINITIONS: &str = "
    SELECT concat_ws(' ', (SELECT string_agg(pg_get_ruledef(oid), ' ') FROM pg_rewrite WHERE ev_class = ANY($1)),
        (SELECT string_agg(pg_get_expr(polqual, polrelid), ' ') FROM pg_policy WHERE polrelid = ANY($1)))";

pub(super) async fn check(client: &Client, tree: &QueryTree, select: &str) -> Result<(), FollowError> {
    check_nodes(tree)?;
    if tree.nodes.iter().any(parses_time) {
        let row = client.query_typed_one(DEFINITIONS, &[(&Vec::from_iter(tree.relations()), Type::OID_ARRAY)]).await?;
        if let Some(word) = [select, row.try_get(0)?].into_iter().find_map(find_clock_word) {
            return Err(FollowError::refusal(format!("reads the clock with '{word}'"), CLOCK_REMEDY));
        }
    }
    check_functions(client, tree).await
}

fn check_nodes(tree: &QueryTree) -> Result<(), FollowError> {
    if !tree.nodes.iter().any(|node| node.kind == "QUERY") {
        return Err(FollowError::refusal("has no tree that Larder can read", "use listen instead"));
    }
    for node in &tree.nodes {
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

fn parses_time(node: &TreeNode) -> bool {
    let field = if node.kind == "COERCEVIAIO" { "resulttype" } else { "consttype" };
    CLOCK_TYPES.iter().any(|clock_type| node.number(field) == Some(clock_type.oid()))
}

/// Looks at the first word after each quote.
fn find_clock_word(select: &str) -> Option<&'static str> {
    let mut words = select.split('\'').skip(1).filter_map(|text| text.split_whitespace().next());
    words.find_map(|word| CLOCK_WORDS.into_iter().find(|clock_word| word.eq_ignore_ascii_case(clock_word)))
}

async fn check_functions(client: &Client, tree: &QueryTree) -> Result<(), FollowError> {
    let functions = Vec::from_iter(tree.functions());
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
