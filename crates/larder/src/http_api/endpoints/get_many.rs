//! The `get-many` endpoint, which reads several keys in one request.

use std::{collections::HashSet, hash::Hash, sync::Arc};

use base64::{Engine, display::Base64Display, engine::general_purpose::STANDARD};
use bytes::Bytes;
use larder_core::{Answer, Error, Group, Value, internal::Gathered};
use serde::{Deserialize, Serialize, Serializer, ser::SerializeMap};
use tokio::time::Instant;

use crate::http_api::{
    api::time_remaining,
    downloads::{DownloadBudget, NoRoom},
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
    ) -> Result<Bytes, Problem> {
        let keys = self.keys()?;
        let keys_len: usize = self.keys.iter().chain(&self.keys_b64).map(|key| key.len() + KEY_OVERHEAD_LEN).sum();
        let response_len = |values_len: usize| FIELDS_LEN + keys_len + values_len.div_ceil(3) * 4;
        let mut room = None;
        loop {
            let mut expected_len = response_len(0);
            let reserve = |values_len| {
                expected_len = response_len(values_len);
                downloads.grow(&mut room, expected_len).is_ok()
            };
            let lack = match group.gather_answers(&keys, time_remaining(deadline), RESPONSE_FULL, reserve).await? {
                Gathered::NoRoom { values_len } => NoRoom::for_response(response_len(values_len)),
                Gathered::Answers(answers) => {
                    match downloads.hold(self.encode_response(&answers, expected_len).into(), room.take()) {
                        Ok(body) => return Ok(body),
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

    /// Serializes the results into the response body.
    fn encode_response(&self, answers: &[Result<Answer, Error>], expected_len: usize) -> Vec<u8> {
        let (texts, encoded) = answers.split_at(self.keys.len().min(answers.len()));
        let texts = GroupedResults::new(&self.keys, texts);
        let encoded = (!self.keys_b64.is_empty()).then(|| GroupedResults::new(&self.keys_b64, encoded));
        let mut body = Vec::with_capacity(expected_len);
        // Serialization cannot fail, because the response contains only strings.
        serde_json::to_writer(&mut body, &GetManyResponse { texts, encoded }).map(|()| body).unwrap_or_default()
    }
}

/// Removes duplicate keys, since each can appear only once in the response.
fn deduplicate<K: Clone + Eq + Hash>(keys: Vec<K>) -> Vec<K> {
    let mut seen = HashSet::with_capacity(keys.len());
    keys.into_iter().filter(|key| seen.insert(key.clone())).collect()
}

/// Results grouped into found, missing and failed keys.
#[derive(Default)]
struct GroupedResults<'a> {
    values: Vec<(&'a str, &'a Value)>,
    missing: Vec<&'a str>,
    errors: Vec<(&'a str, &'a str)>,
}

impl<'a> GroupedResults<'a> {
    fn new(keys: &'a [String], answers: &'a [Result<Answer, Error>]) -> Self {
        let mut grouped = Self::default();
        for (key, answer) in keys.iter().zip(answers) {
            match answer {
                Ok(Answer { value: Some(value), .. }) => grouped.values.push((key, value)),
                Ok(_) => grouped.missing.push(key),
                Err(error) => grouped.errors.push((key, error.message())),
            }
        }
        grouped
    }
}

struct GetManyResponse<'a> {
    texts: GroupedResults<'a>,
    /// Present only if the request used `keys_b64`.
    encoded: Option<GroupedResults<'a>>,
}

impl Serialize for GetManyResponse<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { texts, encoded } = self;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("values", &AsMap(&texts.values, encode))?;
        map.serialize_entry("missing", &texts.missing)?;
        map.serialize_entry("errors", &AsMap(&texts.errors, verbatim))?;
        if let Some(encoded) = encoded {
            map.serialize_entry("values_b64", &AsMap(&encoded.values, encode))?;
            map.serialize_entry("missing_b64", &encoded.missing)?;
            map.serialize_entry("errors_b64", &AsMap(&encoded.errors, verbatim))?;
        }
        map.end()
    }
}

/// Serializes key-value pairs as a map, formatting each value with `F`.
struct AsMap<'a, V, F>(&'a [(&'a str, V)], F);

impl<'a, V, D: std::fmt::Display, F: Fn(&'a V) -> D> Serialize for AsMap<'a, V, F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (key, value) in self.0 {
            map.serialize_entry(key, &AsString(self.1(value)))?;
        }
        map.end()
    }
}

/// Serializes a `Display` value as a string without an intermediate buffer.
struct AsString<D>(D);

impl<D: std::fmt::Display> Serialize for AsString<D> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

fn verbatim<'a>(text: &'a &str) -> &'a str {
    text
}

fn encode<'a>(value: &'a &Value) -> Base64Display<'a, 'static, base64::engine::GeneralPurpose> {
    Base64Display::new(value, &STANDARD)
}

#[cfg(test)]
mod tests {
    use larder_core::{Outcome, store::Tier, version::HybridTime};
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

    #[test]
    fn keys_are_grouped_by_outcome() {
        let request =
            GetManyRequest::parse(br#"{"keys":["a","b","\u00fc"],"keys_b64":["/w==","AA==","AQ=="]}"#).unwrap();
        assert_eq!(request.keys().unwrap(), [&b"a"[..], b"b", "ü".as_bytes(), b"\xff", b"\0", b"\x01"]);
        let failed = || Err(Error::origin("down"));
        let answers = [found(Some("va")), found(None), failed(), found(Some("")), found(None), failed()];
        let response: serde_json::Value = serde_json::from_slice(&request.encode_response(&answers, 0)).unwrap();
        let expected = json!({
            "values": { "a": "dmE=" }, "missing": ["b"], "errors": { "ü": "down" },
            "values_b64": { "/w==": "" }, "missing_b64": ["AA=="], "errors_b64": { "AQ==": "down" },
        });
        assert_eq!(response, expected);
    }

    #[test]
    fn base64_fields_are_omitted_unless_requested() {
        let response = GetManyRequest::parse(br#"{"keys":["a"]}"#).unwrap().encode_response(&[found(None)], 0);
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
