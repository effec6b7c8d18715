//! What the SQLite and PostgreSQL origins share.

mod batch;
mod column_names;
#[cfg(feature = "postgres")]
mod comparisons;
mod key_pattern;
mod parameters;
mod rows;
mod shape;
mod text;

use std::time::Duration;

use larder_core::{Error, UpdateError};

pub(crate) use self::{
    batch::{find_batch_flaw, warn_of_unused_batch},
    column_names::check_column_names,
    key_pattern::KeyPattern,
    parameters::{counts_rows, focus_on_part, has_parameter, uses_parameter},
    rows::{BatchRows, KeyRows, Reads, RowCollector},
    shape::{KeyUse, Unchanged, WriteShape},
    text::with_line_feeds,
};
#[cfg(feature = "postgres")]
pub(crate) use self::{
    comparisons::ComparedKey,
    key_pattern::{KeyParts, fold_uuid},
    parameters::replace_parameters,
    shape::{compared_column, inserted_table, is_call},
    text::unterminated,
};
#[cfg(feature = "sqlite")]
pub(crate) use self::{
    parameters::{is_cast_to_integer, is_compared_with_expression},
    shape::qualifying_table,
};
use crate::{ConfigError, definition::Definition};

/// How long an origin relies on what it has learned about the spellings of its keys. After a migration, an alias may
/// get the row of another key for this long. Only the requests for aliases make the origin ask again.
pub(crate) const SPELLINGS_AGE_MAX: Duration = Duration::from_secs(1);

/// How long a request waits for a database, only to learn how that compares keys.
pub(crate) const LEARN_TIME_MAX: Duration = Duration::from_secs(2);

/// After such a wait has failed, requests skip it for this many times as long, so that a database that does not answer
/// barely slows them. One that refuses connections is soon asked again.
pub(crate) const LEARN_PAUSE_FACTOR: u32 = 10;

/// How an SQL origin turns the row that `select` returns into a value.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub enum SqlFormat {
    /// The row's only column is the value.
    #[default]
    Value,
    /// The value is a JSON object with a member for each column. A query with two columns of one name fails.
    ///
    /// The first column of `select_many` must be the key. It is either the first column of `select` too, or an extra
    /// one before those.
    Row,
    /// The value is a JSON array with such an object for each row, in the query's order. It may be empty. The origin
    /// is then read-only, and has no `select_many`.
    Rows,
}

/// Returns the part of an origin's definition that comes from its statements. A `select_many` that is not used is left
/// out, so that no value is taken over from a release that has used it.
pub(crate) fn define_reads(kind: &str, select: &str, select_many: Option<&str>, format: SqlFormat) -> Definition {
    let format = match format {
        SqlFormat::Value => "value",
        SqlFormat::Row => "row",
        SqlFormat::Rows => "rows",
    };
    // The name of the first column matters only after a `*`, where the schema decides it.
    let key_column = find_key_column(select).unwrap_or_default();
    let select_many = select_many.filter(|many| find_batch_flaw(select, many, &key_column).is_none());
    Definition::of(kind).with("select", [select]).with("select_many", select_many).with("format", [format])
}

/// Adds the statements that write to an origin's definition.
pub(crate) fn define_writes(definition: &str, [upsert, upsert_many, delete]: [Option<&str>; 3]) -> String {
    Definition::of(definition)
        .with("upsert", upsert)
        .with("upsert_many", upsert_many)
        .with("delete", delete)
        .into_text()
}

/// Fails if an origin whose keys have parts, or whose values are lists, has one of the `other` statements. Those take
/// the key as `$1`, and use the next parameters for other things.
pub(crate) fn check_other_statements(
    pattern: &KeyPattern,
    format: SqlFormat,
    other: [(&'static str, bool); 3],
) -> Result<(), ConfigError> {
    let Some((setting, _)) = other.into_iter().find(|(_, is_set)| *is_set) else { return Ok(()) };
    let cause = match format {
        SqlFormat::Rows => "format = \"rows\"",
        _ if pattern.len() == 0 => "a select without a parameter",
        _ if !pattern.is_plain() => "a key that has parts",
        _ => return Ok(()),
    };
    Err(ConfigError::new(setting, format!("can't be used with {cause}, which allows only select: remove it")))
}

/// Says which parameters a statement must take for keys with `len` parts.
pub(crate) fn parameters_error(setting: &'static str, sql: &str, len: usize) -> ConfigError {
    let expected = match len {
        0 => "no parameter".to_owned(),
        1 => "one parameter, $1, unless key names several parts".to_owned(),
        _ => format!("the parameters $1 to ${len}, one for each part of key"),
    };
    ConfigError::new(setting, format!("must take {expected}: {sql:?}"))
}

/// Given the column names of both statements in the row format, returns whether `select_many` has an extra one. `sql` is
/// the text of `select`.
pub(crate) fn has_extra_key_column(sql: &str, select: &[&str], select_many: &[&str]) -> Result<bool, ConfigError> {
    match select_many.strip_suffix(select) {
        Some([]) => Ok(false),
        Some([_]) => Ok(true),
        _ => {
            let example = find_key_column(sql).map(|key| format!(", as in SELECT {key}, *")).unwrap_or_default();
            let message = format!("must return the key, and then the same columns as select{example}");
            Err(ConfigError::new("select_many", message))
        }
    }
}

pub(crate) fn no_upsert_error() -> ConfigError {
    ConfigError::new("upsert_many", "needs upsert for writes that can't be batched: set upsert too")
}

/// The error of a put that changed no row and left none. Another writer may yet insert the row.
pub(crate) fn no_row_error(database: &str) -> UpdateError {
    let message = format!("the {database} origin's upsert changed no row, and the key has none: insert the row first");
    UpdateError::premature(Error::origin(message).withdrawing_key())
}

/// The error of a write that the database has passed over without an error of its own.
pub(crate) fn skipped_error(database: &str, causes: &str) -> UpdateError {
    let message = format!("the {database} origin skipped the change, although the key has a row: check {causes}");
    UpdateError::Refused(Error::origin(message).withdrawing_key().into())
}

pub(crate) fn warn_of_unknown_spellings(statement: &str, reason: &str) {
    tracing::warn!(
        statement,
        reason,
        "several spellings of a key may match one row, so a group that writes or listens caches it only with one_spelling"
    );
}

/// Returns the column name in a simple `column = $1` or `$1 = column` comparison, if there is one.
pub(crate) fn find_key_column(select: &str) -> Option<String> {
    column_beside_key(&text::without_comments(select)).map(str::to_owned)
}

fn column_beside_key(select: &str) -> Option<&str> {
    let at = select.find("$1").or_else(|| select.find(['$', '?', ':', '@']))?;
    let (before, rest) = select.split_at(at);
    let after = rest[1..].trim_start_matches(|char: char| char.is_ascii_digit());
    if let Some(compared) = before.trim_end().strip_suffix('=') {
        return trailing_identifier(compared.strip_suffix('=').unwrap_or(compared).trim_end());
    }
    let compared = after.trim_start().strip_prefix('=')?;
    let compared = compared.strip_prefix('=').unwrap_or(compared).trim_start();
    // Find the end of the possibly qualified and quoted name.
    let end =
        compared.find(|char: char| !is_identifier_char(char) && !r#"."`[]"#.contains(char)).unwrap_or(compared.len());
    let is_call = compared[end..].trim_start().starts_with('(');
    if is_call { None } else { trailing_identifier(&compared[..end]) }
}

fn trailing_identifier(text: &str) -> Option<&str> {
    let quoted = |open| text[..text.len() - 1].rfind(open).map(|at| &text[at + 1..text.len() - 1]);
    let name = match text.chars().next_back()? {
        '"' => quoted('"')?,
        '`' => quoted('`')?,
        ']' => quoted('[')?,
        _ => &text[text.trim_end_matches(is_identifier_char).len()..],
    };
    (!name.is_empty()).then_some(name)
}

/// Returns whether `char` can be part of an unquoted name. SQLite allows every non-ASCII character there.
fn is_identifier_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || char == '_' || !char.is_ascii()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_for_a_batch_with_other_columns_names_the_column_of_the_key() {
        let error = has_extra_key_column("SELECT * FROM t WHERE owner = $1", &["id", "owner"], &["id"]).unwrap_err();
        assert!(error.message().ends_with("as in SELECT owner, *"), "{error}");
    }
}
