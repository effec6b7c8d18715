//! `larder dead-letters`: inspects, retries or drops writes that a node could not flush.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::Method;
use larder_core::Excerpt;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{
    Exit, Failure, NodeUrl, attempt::Attempt, client::NodeClient, format_timestamp, print, print_error,
    run_single_threaded,
};
use crate::cli::{DeadLetterArgs, DeadLettersArgs};
#[doc(hidden)]
pub use crate::compat::cli::{drop_letter, retry};

/// The number of dead letters fetched per request.
const PAGE_LEN: usize = 1000;

/// The most dead letters that `retry --all` sorts in memory. It is more than a full journal of 1 KiB values holds.
const SORTED_MAX: usize = 2_000_000;

/// Prints a node's dead letters, one per line.
///
/// # Errors
///
/// Fails if the request to the node fails.
pub fn list(args: &DeadLettersArgs) -> Result<(), Failure> {
    run_single_threaded(async {
        let node = NodeClient::for_admin(args.admin.url.clone());
        visit_letters(&node, None, |letter| print_letter(&letter, args.json)).await?;
        // An older node has no overview, and its own list is complete without this hint.
        let Ok(overview) = node.get_json("/v1/overview").await else { return Ok(()) };
        if items(&overview["dead_letters"]).any(|letter| letter["node"] != overview["node"]) {
            print_error("other members hold dead letters: list them with --cluster");
        }
        Ok(())
    })
    .map_err(|failure| Attempt::read("the dead letters").explain(failure))
}

/// Prints the dead letters of all members. Fails at the end if any could not be asked.
pub(crate) fn list_cluster(args: &DeadLettersArgs) -> Result<(), Failure> {
    let node = NodeClient::for_admin(args.admin.url.clone());
    run_single_threaded(visit_cluster(&node, |letter| print_letter(&letter, args.json)))
}

/// Retries each key's newest dead letter in the cluster, and then drops the key's older ones. Unless `is_forced`, it leaves
/// the keys that may have been written since.
pub(crate) fn retry_all(admin: &NodeUrl, group: Option<&str>, is_forced: bool) -> Result<(), Failure> {
    run_single_threaded(async {
        let node = NodeClient::for_admin(admin.clone());
        let (mut by_key, mut count) = (BTreeMap::<_, Vec<_>>::new(), 0);
        // A member that can't be asked may hold a key's newest letter, so nothing is retried without it.
        visit_cluster(&node, |letter| {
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
                match settle(&node, Some(member), *id, rank == 0).await {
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
            left => {
                Err(Failure::failed(format!("{left} of {count} are left: see `larder dead-letters list --cluster`")))
            }
        }
    })
}

/// Prints one dead letter and its value.
///
/// # Errors
///
/// Fails if the dead letter does not exist or the node is unreachable.
pub fn show(args: &DeadLetterArgs) -> Result<(), Failure> {
    let node = NodeClient::for_admin(args.admin.url.clone());
    let letter = run_single_threaded(node.get_json(&format!("{}/{}", path(None), args.id)))
        .map_err(|failure| Attempt::read(format!("dead letter {}", args.id)).explain(failure))?;
    print(format!("{letter:#}\n").as_bytes())
}

/// Retries or drops a dead letter of `member`, or else of the node that is asked.
pub(crate) fn settle_one(args: &DeadLetterArgs, member: Option<&str>, is_retry: bool) -> Result<(), Failure> {
    run_single_threaded(settle(&NodeClient::for_admin(args.admin.url.clone()), member, args.id, is_retry))
}

async fn settle(node: &NodeClient, member: Option<&str>, id: u64, is_retry: bool) -> Result<(), Failure> {
    let (method, suffix, done) =
        if is_retry { (Method::POST, "/retry", "retried") } else { (Method::DELETE, "", "dropped") };
    let settled = node.request(method, &format!("{}/{id}{suffix}", path(member)), Bytes::new()).await;
    let holder = member.map(|member| format!(" of {}", Excerpt(member))).unwrap_or_default();
    settled.map(drop).map_err(|failure| Attempt::change(format!("dead letter {id}{holder}"), done).explain(failure))
}

/// Passes on the dead letters of every member that answers, and then fails if any did not.
async fn visit_cluster(node: &NodeClient, mut visit: impl FnMut(Value) -> Result<(), Failure>) -> Result<(), Failure> {
    let overview =
        node.get_json("/v1/overview").await.map_err(|failure| Attempt::read("the members").explain(failure))?;
    let members = items(&overview["members"]).filter(|member| member["state"] != "left");
    let mut failures = Vec::new();
    for member in members.filter_map(|member| member["name"].as_str()) {
        if let Err(failure) = visit_letters(node, Some(member), &mut visit).await {
            failures
                .push(Attempt::read(format!("the dead letters of {}", Excerpt(member))).explain(failure).to_string());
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
    let key = letter["key"].as_str().map(|key| key.escape_debug().to_string());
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
