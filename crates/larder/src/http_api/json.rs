//! Parses JSON requests and builds JSON responses.

use std::time::Duration;

use http::{HeaderValue, header};
use serde::{Deserialize, de::DeserializeOwned};

use super::{Response, body::Body, encoding, problem::Problem, typography};

/// Whole milliseconds. As in JSON Schema, `5000.0` is whole.
#[derive(Deserialize)]
#[serde(try_from = "serde_json::Number")]
pub(super) struct Millis(pub(super) Duration);

impl TryFrom<serde_json::Number> for Millis {
    type Error = String;

    fn try_from(number: serde_json::Number) -> Result<Self, String> {
        match number.as_f64().filter(|millis| *millis >= 0.0 && millis.fract() == 0.0) {
            Some(millis) => Ok(Self(Duration::from_millis(millis as u64))),
            None => Err(format!("expected whole milliseconds, not {number}")),
        }
    }
}

/// Parses a request body as a JSON object. Accepts a byte order mark and UTF-16, as found in files saved on Windows.
///
/// # Errors
///
/// Returns a [bad request](Problem::bad_request) that shows `example`.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T, Problem> {
    // serde would also accept an array as a struct.
    let is_object = |text: &[u8]| text.trim_ascii_start().starts_with(b"{");
    // Fast path: parse plain UTF-8 without copying.
    if is_object(body)
        && let Ok(parsed) = serde_json::from_slice(body)
    {
        return Ok(parsed);
    }
    let text = encoding::decode(body.to_vec())
        .map_err(|error| invalid_body(example, &format!("expected UTF-8 text, but {}", error.why)))?;
    if !is_object(text.as_bytes()) {
        let hint = if text.trim_ascii().is_empty() {
            Some("it is empty".to_owned())
        } else {
            syntax_hint(text.trim_ascii_start())
        };
        return Err(invalid_body(example, hint.as_deref().unwrap_or("this is not an object")));
    }
    serde_json::from_str(&text).map_err(|error| match hint_for_error(&text, &error) {
        Some(hint) => invalid_body(example, &format!("at line {} column {}, {hint}", error.line(), error.column())),
        None => invalid_body(example, &error.to_string()),
    })
}

/// Returns a hint if the parser stopped at a common error, such as a comment or a single quote.
fn hint_for_error(text: &str, error: &serde_json::Error) -> Option<String> {
    let line = text.lines().nth(error.line().checked_sub(1)?)?;
    syntax_hint(line.get(error.column().checked_sub(1)?..)?).filter(|_| error.is_syntax())
}

fn syntax_hint(rest: &str) -> Option<String> {
    match rest.chars().next()? {
        '/' | '#' => Some("JSON has no comments: delete the comment".to_owned()),
        '`' => Some("the backticks belong to the page that this was copied from: delete their lines".to_owned()),
        '\'' => Some("JSON has no single quotes: write \" around texts, and nothing around the object".to_owned()),
        ch => typography::lookalike_hint(ch),
    }
}

/// Builds the error for a body that does not have the form of `example`.
pub(super) fn invalid_body(example: &str, reason: &str) -> Problem {
    Problem::bad_request(format!("The body must be JSON like {example}: {reason}."))
}

/// Returns `value` in an uncacheable response.
pub fn json(value: &serde_json::Value) -> Response {
    json_bytes(value.to_string().into_bytes())
}

pub(super) fn json_bytes(body: impl Into<Body>) -> Response {
    json_response(body.into())
}

/// Wraps a JSON body in an uncacheable response.
pub(super) fn json_response(body: Body) -> Response {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
