//! Asks the server for a query's generic plan, and has the rules derived from that.

use serde_json::Value as Json;
use tokio_postgres::Client;

use super::FollowError;
use crate::{
    postgres::{
        follow::rules::{self, QueryShape, Rule},
        pooler::query_text,
        row::unterminated,
    },
    sql::replace_parameters,
};

/// A plan also calls some values of its own `$0`, `$1` and so on, if it has subqueries. The key's parts are moved behind
/// this many unused parameters, so that they can be told from those.
const UNUSED_PARAMETERS: usize = 100;

/// Makes the plan hold for every key, and show every partition.
const PLANNER_SETTINGS: &str = "
    SET LOCAL plan_cache_mode = force_generic_plan; SET LOCAL enable_partition_pruning = off;
    SET LOCAL constraint_exclusion = off; SET LOCAL max_parallel_workers_per_gather = 0";

pub(super) async fn derive_rules(
    client: &Client,
    select: &str,
    shape: QueryShape<'_>,
) -> Result<Vec<Rule>, FollowError> {
    let parts = shape.parts;
    let derive = |plan: &Json, parts, unused: usize| {
        rules::derive(plan, QueryShape { parts, ..shape }, unused + 1)
            .map_err(|error| FollowError::refusal(error, "use listen instead"))
    };
    client.batch_execute(PLANNER_SETTINGS).await?;
    let plan = read_plan(client, select, parts.len(), UNUSED_PARAMETERS).await?;
    let rules = derive(&plan, parts, UNUSED_PARAMETERS)?;
    if parts.is_empty() || !has_subquery(&plan) {
        return Ok(rules);
    }
    // A large plan may have more values of its own. One that was taken for a part stays where it is when the parts move.
    let unused = UNUSED_PARAMETERS + parts.len();
    let other_plan = read_plan(client, select, parts.len(), unused).await?;
    if derive(&other_plan, parts, unused)? == rules { Ok(rules) } else { derive(&plan, &[], UNUSED_PARAMETERS) }
}

async fn read_plan(client: &Client, select: &str, parts: usize, unused: usize) -> Result<Json, FollowError> {
    let select = replace_parameters(unterminated(select), |number| format!("${}", number + unused));
    let types = vec!["int"; unused].join(",");
    let arguments = vec!["NULL"; unused + parts].join(",");
    client.execute_typed(&format!("PREPARE larder_query_{unused} ({types}) AS {select}"), &[]).await?;
    let explain = format!("EXPLAIN (VERBOSE, COSTS OFF, FORMAT JSON) EXECUTE larder_query_{unused} ({arguments})");
    let plan = serde_json::from_str::<Json>(&query_text(client, &explain).await?.unwrap_or_default());
    let mut plan =
        plan.map_err(|error| FollowError::refusal(format!("has an unreadable plan ({error})"), "simplify it"))?;
    Ok(plan.pointer_mut("/0/Plan").map(Json::take).unwrap_or_default())
}

fn has_subquery(node: &Json) -> bool {
    node.get("Subplan Name").is_some() || node["Plans"].as_array().into_iter().flatten().any(has_subquery)
}
