//! `larder dead-letters`: inspects, retries or drops writes that a node could not flush.

use std::collections::BTreeMap;

use bytes::Bytes;
use clap::Subcommand;
use http::Method;
use larder_core::{Excerpt, internal::Escaped};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{
    Exit, Failure, attempt::CommandAttempt, client::NodeClient, format_timestamp, print, print_error,
    run_single_threaded,
};
use crate::cli::{options::AdminArgs, parsers::group};

/// The number of dead letters fetched per request.
const PAGE_LEN: usize = 1000;

/// The most dead letters that `retry --all` sorts in memory. It is more than a full journal of 1 KiB values holds.
const SORTED_MAX: usize = 2_000_000;

#[derive(Subcommand)]
pub(crate) enum DeadLettersCommand {
    /// Lists the dead letters, oldest first.
    List {
        #[command(flatten)]
        admin: AdminArgs,
        /// Prints one JSON object per line.
        #[arg(long)]
        json: bool,
        /// Lists the dead letters of all members.
        #[arg(long)]
        cluster: bool,
    },
    /// Prints a dead letter as JSON, with its value in Base64.
    Show {
        /// The ID shown by `larder dead-letters list`.
        #[arg(value_name = "ID")]
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Resubmits a dead letter as a new write to its key.
    Retry {
        /// The ID shown by `larder dead-letters list`.
        #[arg(value_name = "ID", required_unless_present = "all", conflicts_with_all = ["all", "group", "force"])]
        id: Option<u64>,
        #[command(flatten)]
        admin: AdminArgs,
        /// The member that holds the dead letter, as `list --cluster` shows it.
        #[arg(long, value_name = "NAME", conflicts_with = "all")]
        member: Option<String>,
        /// Retries the dead letters of all members.
        #[arg(long)]
        all: bool,
        /// With --all, also retries those that may undo a later write.
        #[arg(long)]
        force: bool,
        /// With --all, retries only this group's.
        #[arg(long, value_name = "G", value_parser = group)]
        group: Option<String>,
    },
    /// Deletes a dead letter permanently.
    Drop {
        /// The ID shown by `larder dead-letters list`.
        #[arg(value_name = "ID")]
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
        /// The member that holds the dead letter, as `list --cluster` shows it.
        #[arg(long, value_name = "NAME")]
        member: Option<String>,
    },
}

pub(crate) fn run(command: DeadLettersCommand) -> Result<(), Failure> {
    use DeadLettersCommand::{Drop, List, Retry, Show};
    let (List { admin, .. } | Show { admin, .. } | Retry { admin, .. } | Drop { admin, .. }) = &command;
    let node = &NodeClient::for_admin(admin.url()?);
    run_single_threaded(async {
        match command {
            List { json, cluster: false, .. } => list(node, json).await,
            List { json, cluster: true, .. } => visit_cluster(node, |letter| print_letter(&letter, json)).await,
            Show { id, .. } => show(node, id).await,
            Retry { id: Some(id), all: false, member, .. } => settle(node, member.as_deref(), id, true).await,
            Retry { group, force, .. } => retry_all(node, group.as_deref(), force).await,
            Drop { id, member, .. } => settle(node, member.as_deref(), id, false).await,
        }
    })
}

/// Prints a node's dead letters, one per line, and says if other members have some too.
async fn list(node: &NodeClient, as_json: bool) -> Result<(), Failure> {
    let listed = visit_letters(node, None, |letter| print_letter(&letter, as_json)).await;
    listed.map_err(|failure| CommandAttempt::read("the dead letters").explain(failure))?;
    let overview = get_overview(node).await?;
    if items(&overview["dead_letters"]).any(|letter| letter["node"] != overview["node"]) {
        print_error("other members hold dead letters: list them with --cluster");
    }
    Ok(())
}

/// Retries each key's newest dead letter in the cluster, and then drops the key's older ones. Unless `is_forced`, it leaves
/// the keys that may have been written since.
async fn retry_all(node: &NodeClient, group: Option<&str>, is_forced: bool) -> Result<(), Failure> {
    let (mut by_key, mut count) = (BTreeMap::<_, Vec<_>>::new(), 0);
    // A member that can't be asked may hold a key's newest letter, so nothing is retried without it.
    visit_cluster(node, |letter| {
        let text = |name: &str| letter[name].as_str().unwrap_or_default().to_owned();
        if let Some(id) = letter["id"].as_u64().filter(|_| group.is_none_or(|group| letter["group"] == group)) {
            let is_safe = is_forced || letter["may_be_outdated"] == false;
            let letters = by_key.entry(["group", "key", "key_b64"].map(text)).or_default();
            letters.push((text("version"), text("node"), id, is_safe));
            count += 1;
        }
        if count > SORTED_MAX {
            return Err(Failure::failed(format!("there are more than {SORTED_MAX}: retry one --group at a time")));
        }
        Ok(())
    })
    .await?;
    let (mut retried, mut dropped) = (0, 0);
    for mut letters in by_key.into_values() {
        letters.sort_unstable();
        for (rank, (_, member, id, is_safe)) in letters.iter().rev().enumerate() {
            if rank == 0 && !is_safe {
                let advice = "may undo a later write: check the origin, then drop it or add --force";
                print_error(&format!("dead letter {id} of {} {advice}", Excerpt(member)));
                break;
            }
            match settle(node, Some(member), *id, rank == 0).await {
                Ok(()) if rank == 0 => retried += 1,
                Ok(()) => dropped += 1,
                Err(failure) if failure.exit() == Exit::Unreachable => return Err(failure),
                Err(failure) => {
                    print_error(&failure.to_string());
                    break;
                }
            }
        }
    }
    let summary = format!("retried {retried}, and dropped {dropped} older ones of the same keys");
    print(format!("{summary}; any that the origin refuses again will return\n").as_bytes())?;
    match count - retried - dropped {
        0 => Ok(()),
        left => Err(Failure::failed(format!("{left} of {count} are left: see `larder dead-letters list --cluster`"))),
    }
}

/// Prints one dead letter and its value.
async fn show(node: &NodeClient, id: u64) -> Result<(), Failure> {
    let letter = node.get_json(&format!("{}/{id}", path(None))).await;
    let letter = letter.map_err(|failure| CommandAttempt::read(format!("dead letter {id}")).explain(failure))?;
    print(format!("{letter:#}\n").as_bytes())
}

/// Retries or drops a dead letter of `member`, or else of the node that is asked.
async fn settle(node: &NodeClient, member: Option<&str>, id: u64, is_retry: bool) -> Result<(), Failure> {
    let (method, suffix, done) =
        if is_retry { (Method::POST, "/retry", "retried") } else { (Method::DELETE, "", "dropped") };
    let settled = node.request(method, &format!("{}/{id}{suffix}", path(member)), Bytes::new()).await;
    let holder = member.map(|member| format!(" of {}", Excerpt(member))).unwrap_or_default();
    settled
        .map(drop)
        .map_err(|failure| CommandAttempt::change(format!("dead letter {id}{holder}"), done).explain(failure))
}

async fn get_overview(node: &NodeClient) -> Result<Value, Failure> {
    node.get_json("/v1/overview").await.map_err(|failure| CommandAttempt::read("the members").explain(failure))
}

/// Passes on the dead letters of every member that answers, and then fails if any did not.
async fn visit_cluster(node: &NodeClient, mut visit: impl FnMut(Value) -> Result<(), Failure>) -> Result<(), Failure> {
    let overview = get_overview(node).await?;
    let members = items(&overview["members"]).filter(|member| member["state"] != "left");
    let mut failures = Vec::new();
    for member in members.filter_map(|member| member["name"].as_str()) {
        if let Err(failure) = visit_letters(node, Some(member), &mut visit).await {
            failures.push(
                CommandAttempt::read(format!("the dead letters of {}", Excerpt(member))).explain(failure).to_string(),
            );
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::failed(failures.join("\n"))) }
}

/// Passes on the dead letters of the node that is asked, or those of `member` with its name as `node`.
async fn visit_letters(
    node: &NodeClient,
    member: Option<&str>,
    mut visit: impl FnMut(Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut after = 0;
    loop {
        let page = node.get_json(&format!("{}?after={after}&n={PAGE_LEN}", path(member))).await?;
        for mut letter in items(&page["dead_letters"]).filter_map(Value::as_object).cloned() {
            letter.extend(member.map(|member| ("node".to_owned(), member.into())));
            visit(letter.into())?;
        }
        match page["next"].as_u64() {
            Some(next) if next > after => after = next,
            _ => return Ok(()),
        }
    }
}

fn path(member: Option<&str>) -> String {
    let member = member.map(|member| format!("/members/{}", utf8_percent_encode(member, NON_ALPHANUMERIC)));
    format!("/v1{}/dead-letters", member.unwrap_or_default())
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn print_letter(letter: &Value, as_json: bool) -> Result<(), Failure> {
    let line = match letter["node"].as_str() {
        _ if as_json => format!("{letter}\n"),
        Some(member) => format!("{}  {}\n", Excerpt(member), format_letter(letter)),
        None => format!("{}\n", format_letter(letter)),
    };
    print(line.as_bytes())
}

/// Formats a dead letter as one line.
fn format_letter(letter: &Value) -> String {
    let text = |name: &str| Excerpt(letter[name].as_str().unwrap_or("-"));
    let at = |name: &str| letter[name].as_u64().map_or_else(|| "-".to_owned(), format_timestamp);
    let change = match letter["len"].as_u64() {
        Some(len) => format!("put of {len} bytes"),
        None => "delete".to_owned(),
    };
    let key = letter["key"].as_str().map(|key| Escaped(key.as_bytes()).to_string());
    let key = key.unwrap_or_else(|| format!("base64:{}", text("key_b64")));
    format!(
        "{}  {}/{key}  version {}  {change}  written {}  given up {}: {}",
        letter["id"],
        text("group"),
        text("version"),
        at("written_ms"),
        at("buried_ms"),
        text("reason")
    )
}
