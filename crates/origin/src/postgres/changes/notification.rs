//! Parses `NOTIFY` payloads into changed keys and tags.

use std::slice;

use base64::{Engine, prelude::BASE64_STANDARD};
use larder_core::{Key, changes::Changed};
use serde_json::Value;

/// The changes that a payload reports.
pub(super) struct Notified {
    pub(super) changes: Vec<Changed>,
    /// False if some of the payload means nothing to us.
    pub(super) is_understood: bool,
}

/// Parses a payload. An empty one means that everything changed. A JSON object has the members of `POST …/invalidate`,
/// but may also have the integers and nulls that SQL's aggregates give. Any other text is a key.
pub(super) fn parse(text: &str) -> Notified {
    let mut parts: Vec<Option<Changed>> = match serde_json::from_str(text) {
        _ if text.is_empty() => vec![Some(Changed::Everything)],
        Ok(Value::Object(object)) if !object.is_empty() => object.iter().flat_map(parse_member).collect(),
        Ok(Value::Object(_) | Value::Array(_)) => vec![None],
        Err(_) if text.starts_with("{\"") => vec![None],
        _ => vec![key_change(text.as_bytes())],
    };
    let is_understood = !parts.contains(&None);
    if !is_understood {
        // JSON that is not a valid invalidation may still be a key.
        parts.push(key_change(text.as_bytes()));
    }
    Notified { changes: parts.into_iter().flatten().collect(), is_understood }
}

/// Returns a member's changes, with `None` for each part that is invalid.
fn parse_member((name, value): (&String, &Value)) -> Vec<Option<Changed>> {
    let to_change: fn(&[u8]) -> Option<Changed> = match (name.as_str(), value) {
        ("all", Value::Bool(true)) => return vec![Some(Changed::Everything)],
        ("all", Value::Bool(false) | Value::Null) => return Vec::new(),
        ("keys", _) => key_change,
        ("keys_b64", _) => |text| key_change(&BASE64_STANDARD.decode(text).ok()?),
        ("tags", _) => |name| Some(Changed::Tag(name.into())),
        // Only pages have these. A feed can't refuse the payload, and ignoring it would leave old values cached.
        ("prefixes" | "urls", _) if !names_nothing(value) => return vec![Some(Changed::Everything), None],
        _ => return vec![None],
    };
    let parse_element = |element: &Value| match element {
        Value::String(text) => to_change(text.as_bytes()),
        Value::Number(number) if !number.is_f64() => to_change(number.to_string().as_bytes()),
        _ => None,
    };
    let elements = value.as_array().map_or(slice::from_ref(value), Vec::as_slice);
    elements.iter().filter(|element| !element.is_null()).map(parse_element).collect()
}

fn names_nothing(value: &Value) -> bool {
    value.is_null() || value.as_array().is_some_and(|elements| elements.iter().all(Value::is_null))
}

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
            (r#" {"keys":[42,null],"tags":null,"all":false}"#, vec![key(b"42")]),
            // Keys that merely look like JSON.
            ("{42}", vec![key(b"{42}")]),
            (r#"{"id":1}"#, vec![key(br#"{"id":1}"#)]),
            ("{}", vec![key(b"{}")]),
            (&"x".repeat(2_000), vec![]),
        ] {
            assert_eq!(parse(text).changes, changes, "{text}");
        }
    }

    #[test]
    fn prefix_or_url_is_reported_and_invalidates_the_group() {
        for text in [r#"{"prefixes":["shops/7/"]}"#, r#"{"keys":[42],"urls":"shops/7/jars"}"#] {
            let Notified { changes, is_understood } = parse(text);
            assert!(!is_understood && changes.contains(&Changed::Everything), "{text}");
        }
        assert!(!parse(r#"{"keys":[42],"prefixes":[],"urls":null}"#).changes.contains(&Changed::Everything));
    }

    #[test]
    fn fuzz_payloads() {
        let corpus = [r#"{"keys":["42","a"],"tags":["t"]}"#, r#"{"all":true,"keys_b64":["/w=="]}"#, "user:42"];
        for case in larder_core::testing::fuzz::cases(&corpus, 3_000) {
            let text = String::from_utf8_lossy(&case.bytes);
            let changes = parse(&text).changes;
            assert!(changes.len() == [3, 2, 1][case.entry] || !case.is_intact);
            // Text that can't be JSON must invalidate the key that it spells.
            if !text.trim_start().starts_with('{')
                && let Some(key) = key_change(text.as_bytes())
            {
                assert_eq!(changes, [key]);
            }
        }
    }

    #[test]
    fn payload_with_an_unknown_part_is_reported_and_the_rest_applies() {
        for text in [r#"{"keys":[42],"table":"jars"}"#, r#"{"keys":[42,true]}"#, r#"{"keys":[42],"all":"yes"}"#] {
            let Notified { changes, is_understood } = parse(text);
            assert!(!is_understood && changes.contains(&key_change(b"42").unwrap()), "{text}");
        }
        assert!(parse("{user}:42").is_understood && !parse(r#"{"keys":["#).is_understood);
    }
}
