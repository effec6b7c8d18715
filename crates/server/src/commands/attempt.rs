//! [`CommandAttempt`] turns a node's error response into a command error that states what failed, then what to do.
//!
//! A node's advice is written for HTTP clients. It is replaced here when a command, flag or group setting is more
//! helpful.

use larder_core::{Key, internal::Escaped};
use serde_json::Value;

use super::{Failure, NodeUrl, client::get_json, print_error};

/// The maximum number of groups listed in an error, about one line's worth.
const GROUPS_SHOWN_MAX: usize = 10;

/// Describes the operation that a command attempted, for use in error messages.
pub(super) struct CommandAttempt {
    subject: String,
    /// The past participle of the change, such as "removed"; `None` for a read.
    change: Option<&'static str>,
}

impl CommandAttempt {
    pub(super) fn read(subject: impl Into<String>) -> Self {
        Self { subject: subject.into(), change: None }
    }

    pub(super) fn change(subject: impl Into<String>, participle: &'static str) -> Self {
        Self { subject: subject.into(), change: Some(participle) }
    }

    /// Prefixes a node's error response with the operation that failed. Other failures, such as an unreachable node,
    /// are returned unchanged.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        let Some((status, problem)) = &failure.refusal else { return failure };
        let fact = match self.change {
            _ if matches!(problem.as_str(), "not-found" | "unknown-dead-letter") => "was not found".to_owned(),
            None => "could not be read".to_owned(),
            Some(done) if status.is_client_error() => format!("was not {done}"),
            // The change may have reached the origin, or some of the nodes.
            Some(done) => format!("may not have been {done}"),
        };
        Failure::new(failure.exit, format!("{} {fact}: {}", self.subject, failure.message))
    }

    /// Awaits `request`. If the node rejects it, adds the failed operation and advice specific to `group`.
    pub(super) async fn run_in_group<T>(
        &self,
        node: &NodeUrl,
        group: &str,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut failure = match request.await {
            Ok(answer) => return Ok(answer),
            Err(failure) => failure,
        };
        if let Some((_, problem)) = &failure.refusal
            && let Some(advice) = advice(node, group, problem).await
        {
            failure.message = advice;
        }
        Err(self.explain(failure))
    }
}

/// Formats `GROUP/KEY` for a terminal, escaping the key because it may contain any bytes.
pub(super) fn key_name(group: &str, key: &Key) -> String {
    format!("{group}/{}", Escaped(key.as_bytes()))
}

/// Prints a hint for the first key that looks like a path or a pattern. Any bytes make a valid key, and nodes don't
/// report whether a key existed, so such a mistake would otherwise pass for a success.
pub(super) fn hint_at_mistaken_key(group: &str, keys: &[Key]) {
    let hint = keys.iter().find_map(|key| {
        let advice = match key.as_bytes() {
            bytes if bytes.contains(&b'*') => {
                "* is not a wildcard; for many keys, use `larder invalidate` with --tag or --all"
            }
            bytes if [&b"/"[..], b"http://", b"https://"].iter().any(|start| bytes.starts_with(start)) => {
                "a key is only the part that replaces {key} or {+key} in an origin's url, usually without a leading /; \
                 to purge a page of the proxy, use `larder invalidate` with --url"
            }
            _ => return None,
        };
        Some(format!("hint: the key in {} was taken literally: {advice}", key_name(group, key)))
    });
    hint.iter().for_each(|hint| print_error(hint));
}

/// Fetches one setting of a group, or returns `None` if it is unavailable.
pub(super) async fn fetch_setting(node: &NodeUrl, group: &str, name: &str) -> Option<Value> {
    fetch_groups(node).await?.iter().find(|listed| listed["name"] == group)?["settings"].get(name).cloned()
}

/// Fetches the group list. Errors are ignored, because the list only improves the message of a command that has already
/// failed.
async fn fetch_groups(node: &NodeUrl) -> Option<Vec<Value>> {
    get_json(node, "/v1/groups").await.ok()?["groups"].as_array().cloned()
}

/// Returns command-line advice for `problem`, or `None` to keep the node's message.
async fn advice(node: &NodeUrl, group: &str, problem: &str) -> Option<String> {
    Some(match problem {
        "not-found" => match fetch_setting(node, group, "has_origin").await.and_then(|has| has.as_bool()) {
            Some(true) => "the origin does not have it; check the key, or add it there",
            Some(false) => {
                "check the key, or put a value there with `larder set`, as it may have expired or been evicted"
            }
            None => "check the key",
        }
        .to_owned(),
        "unknown-group" => {
            let groups = fetch_groups(node).await?;
            let names: Vec<&str> = groups.iter().filter_map(|listed| listed["name"].as_str()).collect();
            match names.len() {
                1..=GROUPS_SHOWN_MAX => format!("there is no group {group:?}; use one of: {}", names.join(", ")),
                _ => format!("there is no group {group:?}; `larder status` lists the groups"),
            }
        }
        "read-only" => format!(
            "the group only reads from its origin; change the value there and run `larder invalidate`, or set groups.{group}.write"
        ),
        _ => return None,
    })
}
