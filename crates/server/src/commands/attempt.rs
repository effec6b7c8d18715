//! [`Attempt`]: turns a node's refusal into a command's error, which states the fact first and the advice after it.
//!
//! A node words its advice for HTTP clients. Here it is replaced where a command, a flag or a setting of the group helps more.

use larder_core::Key;
use serde_json::Value;

use super::{Failure, NodeUrl, client::get_json};

/// The most groups that an error lists: about one line.
const GROUPS_SHOWN_MAX: usize = 10;

/// What a command asked of a node.
pub(super) struct Attempt {
    subject: String,
    /// The past participle of the change, such as "removed"; `None` for a read.
    change: Option<&'static str>,
}

impl Attempt {
    pub(super) fn read(subject: impl Into<String>) -> Self {
        Self { subject: subject.into(), change: None }
    }

    pub(super) fn change(subject: impl Into<String>, participle: &'static str) -> Self {
        Self { subject: subject.into(), change: Some(participle) }
    }

    /// Puts the fact before a node's refusal. Other failures, such as an unreachable node, begin with their own fact.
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

    /// Awaits a request about `group`. A refusal gets the fact, and advice that fits the group.
    pub(super) async fn run_in_group<T>(
        &self,
        node: &NodeUrl,
        group: &str,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        match request.await {
            Ok(answer) => Ok(answer),
            Err(failure) => Err(self.explain_for_group(node, group, failure).await),
        }
    }

    /// As [`explain`](Self::explain), with advice that fits `group`.
    pub(super) async fn explain_for_group(&self, node: &NodeUrl, group: &str, mut failure: Failure) -> Failure {
        if let Some((_, problem)) = &failure.refusal
            && let Some(advice) = advice(node, group, problem).await
        {
            failure.message = advice;
        }
        self.explain(failure)
    }
}

/// `GROUP/KEY`, escaped: a key may hold anything, and is shown on a terminal.
pub(super) fn key_name(group: &str, key: &Key) -> String {
    match str::from_utf8(key.as_bytes()) {
        Ok(text) => format!("{group}/{}", text.escape_debug()),
        Err(_) => format!("{group}/{}", key.as_bytes().escape_ascii()),
    }
}

/// One setting of a group; `None` if the node doesn't tell it.
pub(super) async fn fetch_setting(node: &NodeUrl, group: &str, name: &str) -> Option<Value> {
    fetch_groups(node).await?.iter().find(|listed| listed["name"] == group)?["settings"].get(name).cloned()
}

/// Best effort: the command has failed already, and only its advice depends on the answer.
async fn fetch_groups(node: &NodeUrl) -> Option<Vec<Value>> {
    get_json(node, "/v1/groups").await.ok()?["groups"].as_array().cloned()
}

/// `None`: the node's own words stand.
async fn advice(node: &NodeUrl, group: &str, problem: &str) -> Option<String> {
    Some(match problem {
        "not-found" => match fetch_setting(node, group, "has_origin").await.and_then(|has| has.as_bool()) {
            Some(true) => "check the key, or add it at the group's origin, which has none such",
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
