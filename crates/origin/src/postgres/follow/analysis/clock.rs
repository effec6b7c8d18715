//! Refuses a query that reads the clock by parsing a text such as `'now'` or `'today'` as a date or a time.
//!
//! The server finds those words among any punctuation, and also inside arrays, ranges and rows. So a text passes only if
//! it is a plain literal that is known to lack them.

use tokio_postgres::{Client, Error, types::Type};

use super::FollowError;
use crate::postgres::watch::{QueryTree, TYPE_PARTS, TreeNode};

pub(super) const CLOCK_REMEDY: &str = "only compare a plain column with now(), plus or minus a literal interval without \
    months, as in created_at > now() - interval '30 days', or else make the time a part of the key";

/// The values of dates and times that depend on when they are parsed.
const CLOCK_WORDS: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];

/// Continues [`TYPE_PARTS`]. Returns the types that may have a date or a time in them, and the functions that parse the
/// members of a JSON object into a row.
const CLOCK_TYPES: &str = "
    SELECT ARRAY(SELECT whole FROM part WHERE id = ANY('{date, time, timetz, timestamp, timestamptz}'::regtype[])),
        ARRAY(SELECT oid FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace
            AND proname IN ('json_populate_record', 'json_populate_recordset', 'jsonb_populate_record', 'jsonb_populate_recordset'))";

/// `source` is the text from which the tree is parsed anew on each connection. A tree from the catalog has none.
pub(super) async fn check(client: &Client, tree: &QueryTree, source: Option<&str>) -> Result<(), FollowError> {
    let (clock_types, row_parsers) = read_clock_types(client, tree).await?;
    let has_clock_type = |types: &[u32]| types.iter().any(|oid| clock_types.contains(oid));
    for node in &tree.nodes {
        if has_clock_type(types_parsed_at_run_time(node, &row_parsers)) {
            let cause = "parses text as a date or a time, and so reads the clock with 'now' or 'today'";
            let remedy =
                "give the parameter or the column that type, or parse the text with to_date() or to_timestamp()";
            return Err(FollowError::refusal(cause, remedy));
        }
        // A constant without a location is from a view or a policy, and was fixed when that was created.
        if let Some((source, location)) = source.zip(node.number("location"))
            && has_clock_type(node.numbers("consttype"))
            && !node.numbers("constvalue").is_empty()
        {
            check_literal(source.get(location as usize..).unwrap_or_default())?;
        }
    }
    Ok(())
}

async fn read_clock_types(client: &Client, tree: &QueryTree) -> Result<(Vec<u32>, Vec<u32>), Error> {
    let sql = format!("WITH RECURSIVE start(id) AS (SELECT unnest($1)), {TYPE_PARTS} {CLOCK_TYPES}");
    let row = client.query_typed_one(&sql, &[(&Vec::from_iter(tree.types()), Type::OID_ARRAY)]).await?;
    Ok((row.try_get(0)?, row.try_get(1)?))
}

fn types_parsed_at_run_time<'tree>(node: &'tree TreeNode, row_parsers: &[u32]) -> &'tree [u32] {
    match node.kind.as_str() {
        "COERCEVIAIO" => node.numbers("resulttype"),
        "FUNCEXPR" if row_parsers.iter().any(|oid| node.number("funcid") == Some(*oid)) => {
            node.numbers("funcresulttype")
        }
        "RANGETBLFUNCTION" => node.numbers("funccoltypes"),
        "TABLEFUNC" => node.numbers("coltypes"),
        "JSONRETURNING" => node.numbers("typid"),
        _ => &[],
    }
}

/// Checks the literal with which `rest` begins.
fn check_literal(rest: &str) -> Result<(), FollowError> {
    // A further quote continues the literal, also on the next line and after a comment.
    let is_continued = |after: &str| ["'", "--"].iter().any(|start| after.trim_start().starts_with(start));
    let literal = rest.strip_prefix('\'').and_then(|rest| rest.split_once('\''));
    let Some((text, _)) = literal.filter(|(text, after)| !text.contains('\\') && !is_continued(after)) else {
        let cause = "has a date or a time that is not a plain literal, and so may read the clock";
        return Err(FollowError::refusal(cause, "write it as in '2025-03-04'::date"));
    };
    let letters = String::from_iter(text.chars().filter(char::is_ascii_alphabetic)).to_ascii_lowercase();
    match CLOCK_WORDS.into_iter().find(|word| letters.contains(word)) {
        Some(word) => Err(FollowError::refusal(format!("reads the clock with '{word}'"), CLOCK_REMEDY)),
        None => Ok(()),
    }
}
