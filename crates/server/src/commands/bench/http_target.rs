//! Benchmarks a node through the client HTTP API.

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use larder_bench::Outcome;
use larder_core::{ErrorKind, Key};
use serde_json::Value;
use tokio::time::timeout;

use super::BenchTarget;
use crate::commands::{
    Failure, NodeUrl,
    attempt::{CommandAttempt, key_name},
    client::{self, NodeClient, RESPONSE_TIMEOUT, key_path},
};

/// A benchmark target that uses one keep-alive HTTP connection per concurrent get.
pub(super) struct HttpTarget {
    client: NodeClient,
    node: NodeUrl,
    group: String,
}

impl HttpTarget {
    pub(super) fn new(node: NodeUrl, group: &str) -> Self {
        Self { client: NodeClient::new(node.clone()), node, group: group.to_owned() }
    }

    async fn groups(&self) -> Result<Value, Failure> {
        self.client.get_json("/v1/groups").await.map_err(|failure| CommandAttempt::read("the groups").explain(failure))
    }

    async fn fetch(&self, key: &Key) -> Outcome {
        let Ok(response) = self.client.send(Method::GET, &key_path(&self.group, key), Bytes::new()).await else {
            return Outcome::Failed("unreachable");
        };
        if response.status() == StatusCode::OK {
            let mut body = response.into_body();
            while let Some(frame) = body.frame().await {
                if frame.is_err() {
                    return Outcome::Failed("broke-off");
                }
            }
            return Outcome::Found;
        }
        match client::read_problem(response).await {
            Some(problem) if problem.r#type == "not-found" => Outcome::NotFound,
            Some(problem) => Outcome::Failed(ErrorKind::from_slug(&problem.r#type).map_or("other", ErrorKind::slug)),
            None => Outcome::Failed("other"),
        }
    }
}

impl BenchTarget for HttpTarget {
    fn name(&self) -> String {
        self.node.to_string()
    }

    /// Lists the groups instead of reading a key, so that the check does not warm the cache.
    async fn check(&self, first: Key) -> Result<(), Failure> {
        // The list omits the groups that the token does not cover. This request needs the same permission as a get.
        let owner = self.client.get_json(&client::owner_path(&self.group, &first)).await;
        if let Err(failure @ Failure { refusal: Some((StatusCode::FORBIDDEN, _)), .. }) = owner {
            return Err(CommandAttempt::read(key_name(&self.group, &first)).explain(failure));
        }
        let groups = self.groups().await?;
        let names: Vec<&str> = groups["groups"].as_array().into_iter().flatten().filter_map(name).collect();
        if names.contains(&self.group.as_str()) {
            return Ok(());
        }
        let (node, names) = (&self.node, names.join(", "));
        Err(Failure::usage(format!("there is no group {:?} at {node}; its groups: {names}", self.group)))
    }

    async fn has_origin(&self, _first: Key) -> Result<bool, Failure> {
        let groups = self.groups().await?;
        let group = groups["groups"].as_array().into_iter().flatten().find(|group| name(group) == Some(&self.group));
        let has_origin = group.and_then(|group| group["settings"]["has_origin"].as_bool());
        has_origin.ok_or_else(|| Failure::failed(format!("{} does not describe the group {:?}", self.node, self.group)))
    }

    async fn get(&self, key: Key) -> Outcome {
        timeout(RESPONSE_TIMEOUT, self.fetch(&key)).await.unwrap_or(Outcome::Failed("no-answer"))
    }

    async fn put(&self, key: Key, value: Bytes) -> Result<(), Failure> {
        let (path, attempt) = (key_path(&self.group, &key), CommandAttempt::change(key_name(&self.group, &key), "set"));
        attempt.run_in_group(&self.node, &self.group, self.client.request(Method::PUT, &path, value)).await.map(drop)
    }
}

fn name(group: &Value) -> Option<&str> {
    group["name"].as_str()
}
