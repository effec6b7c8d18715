//! `larder dead-letters`: inspects, retries or drops writes that a node could not flush.

use bytes::Bytes;
use http::Method;
use serde_json::Value;

use super::{Failure, attempt::Attempt, client::NodeClient, format_timestamp, print, run_single_threaded};
use crate::cli::{DeadLetterArgs, DeadLettersArgs};

/// The number of dead letters fetched per request.
const PAGE_LEN: usize = 1000;

/// Prints a node's dead letters, one per line.
///
/// # Errors
///
/// Fails if the request to the node fails.
pub fn list(args: &DeadLettersArgs) -> Result<(), Failure> {
    run_single_threaded(async {
        let node = NodeClient::for_admin(args.admin.url.clone());
        let mut after = Value::from(0);
        loop {
            let page = node.get_json(&format!("/v1/dead-letters?after={after}&n={PAGE_LEN}")).await?;
            let letters = page["dead_letters"].as_array().map(Vec::as_slice).unwrap_or_default();
            let line = |letter| if args.json { format!("{letter}\n") } else { format!("{}\n", format_letter(letter)) };
            print(letters.iter().map(line).collect::<String>().as_bytes())?;
            after = page["next"].clone();
            if !after.is_u64() || letters.is_empty() {
                return Ok(());
            }
        }
    })
    .map_err(|failure| Attempt::read("the dead letters").explain(failure))
}

/// Prints one dead letter and its value.
///
/// # Errors
///
/// Fails if the dead letter does not exist or the node is unreachable.
pub fn show(args: &DeadLetterArgs) -> Result<(), Failure> {
    let letter = run_single_threaded(async { client(args).get_json(&path(args.id)).await })
        .map_err(|failure| Attempt::read(name(args.id)).explain(failure))?;
    print(format!("{letter:#}\n").as_bytes())
}

/// Resubmits a dead letter as a new write.
///
/// # Errors
///
/// Fails if the dead letter does not exist, the key has been written since, the write fails again, or the node is
/// unreachable.
pub fn retry(args: &DeadLetterArgs) -> Result<(), Failure> {
    let path = format!("{}/retry", path(args.id));
    run_single_threaded(async { client(args).request(Method::POST, &path, Bytes::new()).await.map(drop) })
        .map_err(|failure| Attempt::change(name(args.id), "retried").explain(failure))
}

/// Deletes a dead letter permanently.
///
/// # Errors
///
/// Fails if the dead letter does not exist or the node is unreachable.
pub fn drop_letter(args: &DeadLetterArgs) -> Result<(), Failure> {
    run_single_threaded(async { client(args).request(Method::DELETE, &path(args.id), Bytes::new()).await.map(drop) })
        .map_err(|failure| Attempt::change(name(args.id), "dropped").explain(failure))
}

fn client(args: &DeadLetterArgs) -> NodeClient {
    NodeClient::for_admin(args.admin.url.clone())
}

fn name(id: u64) -> String {
    format!("dead letter {id}")
}

fn path(id: u64) -> String {
    format!("/v1/dead-letters/{id}")
}

/// Formats a dead letter as one line.
fn format_letter(letter: &Value) -> String {
    let text = |name: &str| larder_core::Excerpt(letter[name].as_str().unwrap_or("-"));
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
