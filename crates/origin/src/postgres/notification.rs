//! Parses `NOTIFY` payloads into changed keys and tags.

use base64::{Engine, prelude::BASE64_STANDARD};
use larder_core::{Key, changes::Changed};
use serde_json::{Map, Value};

/// Parses a payload. An empty one means that everything changed. A JSON object has the same format as `POST
/// …/invalidate`. Any other text is a key.
pub(super) fn parse(text: &str) -> Vec<Changed> {
    if text.is_empty() {
        return vec![Changed::Everything];
    }
    let object = text.starts_with('{').then(|| serde_json::from_str(text).ok()).flatten();
    // JSON that is not a valid invalidation may still be a key.
    object.and_then(|object| parse_object(&object)).unwrap_or_else(|| key_change(text.as_bytes()).into_iter().collect())
}

/// Parses a JSON invalidation. Returns `None` if it is empty or has an unknown or invalid field.
fn parse_object(object: &Map<String, Value>) -> Option<Vec<Changed>> {
    let mut changes = Vec::new();
    for (name, value) in object {
        match (name.as_str(), value) {
            ("all", Value::Bool(true)) => changes.push(Changed::Everything),
            ("keys", Value::Array(keys)) => {
                for text in keys {
                    changes.extend(key_change(text.as_str()?.as_bytes()));
                }
            }
            ("keys_b64", Value::Array(keys)) => {
                for text in keys {
                    changes.extend(key_change(&BASE64_STANDARD.decode(text.as_str()?).ok()?));
                }
            }
            ("tags", Value::Array(tags)) => {
                for text in tags {
                    changes.push(Changed::Tag(text.as_str()?.as_bytes().into()));
                }
            }
            _ => return None,
        }
    }
    (!object.is_empty()).then_some(changes)
}

/// Returns `None` for an invalid key, which can't have been cached.
fn key_change(bytes: &[u8]) -> Option<Changed> {
    Key::copy_from(bytes).ok().map(Changed::Key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_is_parsed_as_a_key_or_a_json_invalidation() {
        let key = |bytes: &[u8]| Changed::Key(Key::copy_from(bytes).unwrap());
        for (text, changes) in [
            ("", vec![Changed::Everything]),
            ("42", vec![key(b"42")]),
            (r#"{"keys":["a","b"]}"#, vec![key(b"a"), key(b"b")]),
            (r#"{"keys_b64":["/w=="]}"#, vec![key(b"\xff")]),
            (r#"{"tags":["team:red"]}"#, vec![Changed::Tag(b"team:red"[..].into())]),
            (r#"{"all":true}"#, vec![Changed::Everything]),
            // Keys that merely look like JSON.
            ("{42}", vec![key(b"{42}")]),
            (r#"{"id":1}"#, vec![key(br#"{"id":1}"#)]),
            ("{}", vec![key(b"{}")]),
            (&"x".repeat(2_000), vec![]),
        ] {
            assert_eq!(parse(text), changes, "{text}");
        }
    }

    #[test]
    fn fuzz_payloads() {
        let corpus = [r#"{"keys":["42","a"],"tags":["t"]}"#, r#"{"all":true,"keys_b64":["/w=="]}"#, "user:42"];
        for case in larder_core::testing::fuzz::cases(&corpus, 3_000) {
            let text = String::from_utf8_lossy(&case.bytes);
            let changes = parse(&text);
            assert!(changes.len() == [3, 2, 1][case.entry] || !case.is_intact);
            // Text that can't be JSON must invalidate the key that it spells.
            if !text.starts_with('{')
                && let Some(key) = key_change(text.as_bytes())
            {
                assert_eq!(changes, [key]);
            }
        }
    }
}
