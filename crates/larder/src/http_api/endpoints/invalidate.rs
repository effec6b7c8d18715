//! The `invalidate` endpoint, which removes cached entries from every node by key, tag or group.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use larder_core::Group;
use serde::Deserialize;

use crate::http_api::{json, problem::Problem};

/// The JSON body of an `invalidate` request.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InvalidateRequest {
    #[serde(default)]
    keys: Vec<String>,
    #[serde(default)]
    keys_b64: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default)]
    all: bool,
}

/// Performs the invalidations in `body`. `time_remaining` provides the timeout for each step.
pub(crate) async fn execute(group: &Group, body: &[u8], time_remaining: impl Fn() -> Duration) -> Result<(), Problem> {
    let InvalidateRequest { keys, keys_b64, tags, all } = parse(body)?;
    let decoded = keys_b64.iter().map(|key| {
        STANDARD.decode(key).map_err(|_| Problem::bad_request("One of keys_b64 is not Base64, padded (RFC 4648)."))
    });
    let keys = keys.into_iter().map(|key| Ok(key.into_bytes())).chain(decoded).collect::<Result<Vec<_>, Problem>>()?;
    if all {
        group.invalidate_all(time_remaining()).await?;
    }
    if !tags.is_empty() {
        let trimmed: Vec<&[u8]> = tags.iter().map(|tag| tag.as_bytes().trim_ascii()).collect();
        group.invalidate_tags(&trimmed, time_remaining()).await?;
    }
    Ok(group.invalidate_many(&keys, time_remaining()).await?)
}

fn parse(body: &[u8]) -> Result<InvalidateRequest, Problem> {
    let examples = r#"{"keys":["a","b"]}, {"tags":["c"]} or {"all":true}"#;
    let request: InvalidateRequest = json::parse(body, examples)?;
    let InvalidateRequest { keys, keys_b64, tags, all } = &request;
    if keys.is_empty() && keys_b64.is_empty() && tags.is_empty() && !all {
        return Err(json::invalid_body(examples, "it names nothing"));
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_or_malformed_request_is_rejected() {
        for body in ["", "[]", "{}", r#"{"all":false}"#, r#"{"keys":[]}"#, r#"{"keys":[1]}"#, r#"{"everything":true}"#]
        {
            assert!(parse(body.as_bytes()).is_err(), "{body}");
        }
        for body in [r#"{"all":true}"#, r#"{"keys":["a"]}"#, r#"{"keys_b64":["_"]}"#, r#" {"tags":["a"]}"#] {
            assert!(parse(body.as_bytes()).is_ok(), "{body}");
        }
    }
}
