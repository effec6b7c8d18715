//! JSON: what requests bring, and what answers tell.

use bytes::Bytes;
use http::{HeaderValue, header};
use serde::de::DeserializeOwned;

use super::{Response, body::Body, problem::Problem};
use crate::config::{encoding, typography};

/// Reads a request's body, which is an object like `example`. It may be a file as Windows saves it: with a byte order mark, or in UTF-16.
///
/// # Errors
///
/// [Malformed](Problem::bad_request), with the example.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T, Problem> {
    // serde would take a list for an object without names.
    let is_object = |text: &[u8]| text.trim_ascii_start().starts_with(b"{");
    // The usual body is read without a copy.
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
        return Err(invalid_body(example, hint.as_deref().unwrap_or("this is no object")));
    }
    serde_json::from_str(&text).map_err(|error| match hint_for_error(&text, &error) {
        Some(hint) => invalid_body(example, &format!("at line {} column {}, {hint}", error.line(), error.column())),
        None => invalid_body(example, &error.to_string()),
    })
}

/// The cure, if the parser stopped at something that people take for JSON.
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

/// A body that is not like `example`, for this reason.
pub(super) fn invalid_body(example: &str, reason: &str) -> Problem {
    Problem::bad_request(format!("The body must be JSON like {example}: {reason}."))
}

pub(super) fn json(value: &serde_json::Value) -> Response {
    json_bytes(value.to_string().into_bytes())
}

pub(super) fn json_bytes(bytes: Vec<u8>) -> Response {
    json_response(Bytes::from(bytes).into())
}

/// An answer with this JSON.
pub(super) fn json_response(body: Body) -> Response {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
