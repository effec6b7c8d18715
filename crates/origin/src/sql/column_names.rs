//! Finds columns that share a name. In JSON they would be equal keys, of which a parser keeps only the last.

use std::collections::BTreeSet;

use larder_core::{Error, Excerpt};

use crate::ConfigError;

/// Fails if two columns of `select` have one name.
pub(crate) fn check_column_names<'name>(names: impl IntoIterator<Item = &'name str>) -> Result<(), ConfigError> {
    describe_repeated(names).map_or(Ok(()), |message| Err(ConfigError::new("select", message)))
}

/// Fails if the first row in `json`, which is a row or a list of rows, has two members of one name. Every load needs
/// this check, because a migration can add a column to a `SELECT *` without any error.
pub(super) fn check_member_names(database: &str, json: &[u8]) -> Result<(), Error> {
    let Some(message) = describe_repeated(member_names(json)) else { return Ok(()) };
    Err(Error::origin(format_args!("the {database} origin's query {message}")))
}

fn describe_repeated<'name>(names: impl IntoIterator<Item = &'name str>) -> Option<String> {
    let mut seen = BTreeSet::new();
    let repeated = BTreeSet::from_iter(names.into_iter().filter(|name| !seen.insert(*name)));
    if repeated.is_empty() {
        return None;
    }
    let quoted = Vec::from_iter(repeated.iter().map(|name| format!("\"{}\"", Excerpt(name))));
    Some(format!("returns several columns named {}: list its columns, and rename those with AS", quoted.join(", ")))
}

/// Returns the names in the first object of valid JSON, with their escapes.
fn member_names(json: &[u8]) -> Vec<&str> {
    let mut rest = json;
    let mut names = Vec::new();
    let mut depth = 0;
    while let [first, after @ ..] = rest {
        rest = after;
        match first {
            b'{' => depth += 1,
            b'}' if depth == 1 => break,
            b'}' => depth -= 1,
            b'"' => {
                let text = take_string(&mut rest);
                if depth == 1 && rest.starts_with(b":") {
                    names.extend(str::from_utf8(text));
                }
            }
            _ => {}
        }
    }
    names
}

/// Takes the contents of a string and its closing quote from `rest`, and returns the contents.
fn take_string<'json>(rest: &mut &'json [u8]) -> &'json [u8] {
    let whole = *rest;
    loop {
        match *rest {
            [b'"', after @ ..] => {
                *rest = after;
                return &whole[..whole.len() - after.len() - 1];
            }
            [b'\\', _, after @ ..] | [_, after @ ..] => *rest = after,
            [] => return whole,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_columns_of_the_first_row_count() {
        let rows = br#"[{"a":{"a":1,"a":"}"},"b\"":["a",{"a":2}],"c":"\\","d":"\",\"a\":"},{"a":1}]"#;
        assert_eq!(member_names(rows), ["a", r#"b\""#, "c", "d"]);
    }
}
