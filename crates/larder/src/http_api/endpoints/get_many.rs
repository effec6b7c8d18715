//! The `get-many` endpoint, which reads several keys in one request.

use std::{collections::HashSet, hash::Hash, mem, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use larder_core::{Answer, Error, Group, internal::Gathered};
use serde::Deserialize;
use tokio::time::Instant;

use crate::http_api::{
    api::time_remaining,
    body::Body,
    downloads::{DownloadBudget, NoRoom},
    encoded_values::EncodedValues,
    json,
    problem::Problem,
};

/// The maximum request size: enough for 1,000 keys of 1 KiB with every byte escaped as six characters.
pub(crate) const REQUEST_LEN_MAX: usize = 8 << 20;

/// The error of a key whose value would make the response too long.
const RESPONSE_FULL: &str = "the answer is full: ask for this key in another request";

/// What a response needs besides its keys and values: the names of its fields, and each key's punctuation and padding.
const FIELDS_LEN: usize = 128;
const KEY_OVERHEAD_LEN: usize = 10;

/// The JSON body of a `get-many` request.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GetManyRequest {
    #[serde(default)]
    keys: Vec<String>,
    #[serde(default)]
    keys_b64: Vec<String>,
}

impl GetManyRequest {
    pub(crate) fn parse(body: &[u8]) -> Result<Self, Problem> {
        let Self { keys, keys_b64 } = json::parse(body, r#"{"keys":["a","b"]}, with keys or keys_b64"#)?;
        Ok(Self { keys: deduplicate(keys), keys_b64: deduplicate(keys_b64) })
    }

    /// Gets the keys, and returns the response's body, which counts against `downloads` until it is dropped.
    pub(in crate::http_api) async fn answer(
        &self,
        group: &Group,
        downloads: &Arc<DownloadBudget>,
        deadline: Instant,
    ) -> Result<Body, Problem> {
        let keys = self.keys()?;
        let keys_len: usize = self.keys.iter().chain(&self.keys_b64).map(|key| key.len() + KEY_OVERHEAD_LEN).sum();
        let response_len = |values_len: usize| FIELDS_LEN + keys_len + values_len.div_ceil(3) * 4;
        let mut room = None;
        loop {
            let reserve = |values_len| downloads.grow(&mut room, response_len(values_len)).is_ok();
            let lack =
                match group.reads().gather_answers(&keys, time_remaining(deadline), RESPONSE_FULL, reserve).await? {
                    Gathered::NoRoom { values_len } => NoRoom::for_response(response_len(values_len)),
                    Gathered::Answers(answers) => {
                        let body = self.encode_response(answers);
                        match downloads.fit(room.take(), body.len()) {
                            Ok(room) => return Ok(Body::Encoded(Box::new(body.holding(room)))),
                            Err(lack) => lack,
                        }
                    }
                };
            // Requests that waited with a part of their room would block each other.
            drop(room);
            room = Some(downloads.wait(lack, deadline).await?);
        }
    }

    /// Returns the decoded keys, in the order in which [`encode_response`](Self::encode_response) expects their
    /// results.
    fn keys(&self) -> Result<Vec<Vec<u8>>, Problem> {
        let texts = self.keys.iter().map(|key| Ok(key.clone().into_bytes()));
        let encoded = self.keys_b64.iter().map(|key| {
            STANDARD.decode(key).map_err(|_| Problem::bad_request("One of keys_b64 is not Base64, padded (RFC 4648)."))
        });
        texts.chain(encoded).collect()
    }

    fn encode_response(&self, answers: Vec<Result<Answer, Error>>) -> EncodedValues {
        let (mut body, mut answers) = (EncodedValues::default(), answers.into_iter());
        body.push_text("{");
        encode_results(&mut body, "", self.keys.iter().zip(answers.by_ref()));
        if !self.keys_b64.is_empty() {
            body.push_text(",");
            encode_results(&mut body, "_b64", self.keys_b64.iter().zip(answers));
        }
        body.push_text("}");
        body
    }
}

/// Adds the fields for the found, the missing and the failed keys. Their names end with `suffix`.
fn encode_results<'a>(
    body: &mut EncodedValues,
    suffix: &str,
    answers: impl Iterator<Item = (&'a String, Result<Answer, Error>)>,
) {
    let (mut missing, mut errors, mut separator) = (Vec::new(), serde_json::Map::new(), "");
    body.push_text(format_args!(r#""values{suffix}":{{"#));
    for (key, answer) in answers {
        match answer {
            Ok(Answer { value: Some(value), .. }) => {
                body.push_text(mem::replace(&mut separator, ","));
                body.push_field(key, value);
            }
            Ok(_) => missing.push(key.as_str()),
            Err(error) => drop(errors.insert(key.clone(), error.message().into())),
        }
    }
    let (missing, errors) = (serde_json::Value::from(missing), serde_json::Value::from(errors));
    body.push_text(format_args!(r#"}},"missing{suffix}":{missing},"errors{suffix}":{errors}"#));
}

/// Removes duplicate keys, since each can appear only once in the response.
fn deduplicate<K: Clone + Eq + Hash>(keys: Vec<K>) -> Vec<K> {
    let mut seen = HashSet::with_capacity(keys.len());
    keys.into_iter().filter(|key| seen.insert(key.clone())).collect()
}

#[cfg(test)]
mod tests {
    use larder_core::{Outcome, Value, store::Tier, version::HybridTime};
    use serde_json::json;

    use super::*;

    fn found(value: Option<&'static str>) -> Result<Answer, Error> {
        Ok(Answer {
            value: value.map(Value::from),
            version: None,
            load_start: HybridTime::default(),
            ttl_left: None,
            outcome: Outcome::Hit(Tier::Main),
            is_owner_hit: false,
        })
    }

    fn text_of(request: &GetManyRequest, answers: Vec<Result<Answer, Error>>) -> Vec<u8> {
        request.encode_response(answers).flatten().collect()
    }

    #[test]
    fn keys_are_grouped_by_outcome() {
        let request =
            GetManyRequest::parse(br#"{"keys":["a","b","\u00fc"],"keys_b64":["/w==","AA==","AQ=="]}"#).unwrap();
        assert_eq!(request.keys().unwrap(), [&b"a"[..], b"b", "ü".as_bytes(), b"\xff", b"\0", b"\x01"]);
        let failed = || Err(Error::origin("down"));
        let answers = [found(Some("va")), found(None), failed(), found(Some("")), found(None), failed()];
        let response: serde_json::Value = serde_json::from_slice(&text_of(&request, answers.into())).unwrap();
        let expected = json!({
            "values": { "a": "dmE=" }, "missing": ["b"], "errors": { "ü": "down" },
            "values_b64": { "/w==": "" }, "missing_b64": ["AA=="], "errors_b64": { "AQ==": "down" },
        });
        assert_eq!(response, expected);
    }

    #[test]
    fn base64_fields_are_omitted_unless_requested() {
        let response = text_of(&GetManyRequest::parse(br#"{"keys":["a"]}"#).unwrap(), vec![found(None)]);
        assert_eq!(response, br#"{"values":{},"missing":["a"],"errors":{}}"#);
    }

    #[test]
    fn duplicate_keys_are_fetched_once() {
        let request = GetManyRequest::parse(br#"{"keys":["a","b","a"]}"#).unwrap();
        assert_eq!(request.keys().unwrap().len(), 2);
    }

    #[test]
    fn malformed_request_is_rejected_with_an_example() {
        for body in ["", "[]", "{\"keys\":\"a\"}", "{\"key\":[\"a\"]}", "{\"keys\":[1]}", "{\"keys\":[\"a\"]} x"] {
            let Err(problem) = GetManyRequest::parse(body.as_bytes()) else { panic!("{body}") };
            assert!(problem.detail().contains(r#"{"keys":["a","b"]}"#));
        }
        assert!(GetManyRequest::parse(b"{\"keys_b64\":[\"/w\"]}").unwrap().keys().is_err());
    }
}
