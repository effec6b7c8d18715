//! `larder status`: the cluster's problems, and its members, groups and held locks as one node sees them.

use clap::Args;
use comfy_table::{CellAlignment, Table, presets};
use larder_core::{Excerpt, internal::Escaped};
use serde_json::{Value, json};

use super::{
    Failure,
    attempt::CommandAttempt,
    client::get_json,
    print, run_single_threaded,
    top::{PLAIN_WIDTH, problem_lines},
};
use crate::cli::options::NodeArgs;

#[derive(Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Prints the node's responses as JSON: `{"cluster": …, "groups": …, "locks": …}`.
    #[arg(long)]
    json: bool,
}

/// Prints the problems, the members, the groups' counters, and the locks if there are any.
///
/// # Errors
///
/// Fails if a request to the node fails.
pub(crate) fn run(args: &StatusArgs) -> Result<(), Failure> {
    let node = &args.node.url()?;
    let (cluster, groups, locks) = run_single_threaded(async {
        let cluster = get_json(node, "/v1/cluster?problems=true").await?;
        let locks = async {
            // The node would log and count the refusal.
            if cluster["may_lock"] == false {
                return Ok(Value::Null);
            }
            get_json(node, "/v1/locks").await
        };
        let (groups, locks) = tokio::try_join!(get_json(node, "/v1/groups"), locks)?;
        Ok((cluster, groups, locks))
    })
    .map_err(|failure| CommandAttempt::read("the status").explain(failure))?;
    if args.json {
        return print(format!("{}\n", json!({ "cluster": cluster, "groups": groups, "locks": locks })).as_bytes());
    }
    let view = &cluster["view"];
    let settled = if view["settled"] == true { "settled" } else { "changing" };
    let heading = format!("asked {}, view {} ({settled})", text(&cluster["self"]), text(&view["digest"]));
    let failure = match &cluster["journal_failure"] {
        Value::String(failure) => format!("the journal has failed: {}\n", Excerpt(failure)),
        _ => String::new(),
    };
    let problems = problem_lines(&cluster["problems"], PLAIN_WIDTH);
    let mut output: String = problems.iter().map(|line| format!("{line}\n")).collect();
    output += &format!("{heading}\n{failure}\n{}\n\n{}\n", members_table(&cluster), counters_table(&groups));
    if groups["groups"].as_array().into_iter().flatten().any(has_hits_at_owners) {
        output += "\nThe misses include gets that the key's owner answered from its memory.\n";
    }
    if let Some(redis) = groups.get("redis") {
        let [commands, errors, passwords] = ["commands", "errors", "wrong_passwords"].map(|name| text(&redis[name]));
        output += &format!("\nRedis commands: {commands}, error replies: {errors}, wrong passwords: {passwords}\n");
    }
    if let Some(held) = locks_table(&locks) {
        output += &format!("\n{held}\n");
    }
    print(output.as_bytes())
}

fn members_table(cluster: &Value) -> Table {
    let columns = ["name", "state", "http", "peer", "slots", "weight", "zone"];
    let mut table = table(&["member", "state", "http", "peer", "slots", "weight", "zone"], &["slots", "weight"]);
    for member in cluster["members"].as_array().into_iter().flatten() {
        let mut row = columns.map(|column| text(&member[column]));
        if let Some(ms) = member["unreached_ms"].as_u64() {
            row[1] += &format!(", not reached for {} s", ms.div_ceil(1_000));
        }
        table.add_row(row);
    }
    table
}

/// The columns of the groups table, each with the JSON pointer to its value in the node's response.
const COUNTERS: [(&str, &str); 9] = [
    ("gets", "/counters/gets"),
    ("hits", "/counters/hits/main"),
    ("hot hits", "/counters/hits/hot"),
    ("stale hits", "/counters/stale_hits"),
    ("misses", "/counters/misses"),
    ("loads", "/counters/loads/origin"),
    ("deduped", "/counters/loads_deduped"),
    ("items", "/counters/cache_items/main"),
    ("bytes", "/counters/cache_bytes/main"),
];

/// The columns after the hit ratio, each named after its counter.
const LAST_COUNTERS: [&str; 3] = ["writes", "errors", "evictions"];

/// Returns whether a group's hit ratio is higher than its hits and misses suggest.
fn has_hits_at_owners(group: &Value) -> bool {
    let [hits, misses, gets] =
        ["cluster_hits", "misses", "gets"].map(|name| group["counters"][name].as_u64().unwrap_or(0));
    hits > gets.saturating_sub(misses)
}

fn counters_table(groups: &Value) -> Table {
    let names = COUNTERS.map(|(name, _)| name);
    let columns = [&["group"], names.as_slice(), &["hits here or at owner"], &LAST_COUNTERS].concat();
    let mut table = table(&columns, &columns[1..]);
    for group in groups["groups"].as_array().into_iter().flatten() {
        let cells = COUNTERS.map(|(_, pointer)| group.pointer(pointer).map_or("-".to_owned(), text));
        let ratio = match ["cluster_hits", "gets"].map(|name| group["counters"][name].as_f64()) {
            [Some(hits), Some(gets)] if gets > 0.0 => format!("{:.1}%", 100.0 * hits / gets),
            _ => "-".to_owned(),
        };
        let last = LAST_COUNTERS.map(|name| text(&group["counters"][name]));
        table.add_row(std::iter::once(text(&group["name"])).chain(cells).chain([ratio]).chain(last));
    }
    table
}

/// Returns a table of the held locks, or `None` if there are none.
fn locks_table(locks: &Value) -> Option<Table> {
    let locks = locks["locks"].as_array().filter(|locks| !locks.is_empty())?;
    let mut table = table(&["lock", "node", "fence", "ttl left ms", "waiters"], &["fence", "ttl left ms", "waiters"]);
    for lock in locks {
        // Escape the name, since it may contain terminal control characters.
        let name = match &lock["name"] {
            Value::String(name) => Escaped(name.as_bytes()).to_string(),
            _ => format!("{} (Base64)", text(&lock["name_b64"])),
        };
        let rest = ["node", "fence", "ttl_left_ms", "waiters"].map(|column| text(&lock[column]));
        table.add_row(std::iter::once(name).chain(rest));
    }
    Some(table)
}

/// Creates an empty table in which the columns listed in `numbers` are right-aligned.
fn table(columns: &[&str], numbers: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(columns);
    for (index, column) in columns.iter().enumerate() {
        if numbers.contains(column)
            && let Some(column) = table.column_mut(index)
        {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// Formats a JSON value for display. Null and the empty string become a dash.
fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => Excerpt(text).to_string(),
        other => other.to_string(),
    }
}
