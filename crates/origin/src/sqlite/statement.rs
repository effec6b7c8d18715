//! Validates the configured statements against the schema, and binds their parameters by name.

use std::collections::BTreeSet;

use rusqlite::{Connection, Statement, types::ValueRef};

use super::read_pool::error_message;
use crate::{
    ConfigError, SqlFormat, SqliteConfig,
    sql::{check_column_names, find_batch_flaw, has_extra_key_column, parameters_error, uses_parameter},
};

/// How several keys are loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchPlan {
    /// There is no `select_many`.
    OneByOne,
    /// `select_many` must not be used, for this reason.
    Flawed(&'static str),
    /// The value in a row of `select_many` starts at this column.
    Together { value_start: usize },
}

/// Checks `select` and `select_many`.
pub(super) fn check_reads(
    connection: &Connection,
    config: &SqliteConfig,
    parts: usize,
) -> Result<BatchPlan, ConfigError> {
    let is_row = config.format != SqlFormat::Value;
    let check = |setting, sql, columns| check_read(connection, setting, sql, parts, (!is_row).then_some(columns));
    let select = check("select", &config.select, &["the value"][..])?;
    check_column_names(select.column_names())?;
    let Some(many_sql) = &config.select_many else { return Ok(BatchPlan::OneByOne) };
    let many = check("select_many", many_sql, &["the key", "the value"][..])?;
    let [select, many] = [&select, &many].map(|statement| Vec::from_iter(statement.column_names()));
    let value_start = usize::from(!is_row || has_extra_key_column(&config.select, &select, &many)?);
    let flaw = find_batch_flaw(&config.select, many_sql, many.first().unwrap_or(&""));
    Ok(flaw.map_or(BatchPlan::Together { value_start }, BatchPlan::Flawed))
}

/// Checks that `sql` is a valid read-only statement that takes the key's `parts` and returns the expected number of columns.
fn check_read<'connection>(
    connection: &'connection Connection,
    setting: &'static str,
    sql: &str,
    parts: usize,
    columns: Option<&[&str]>,
) -> Result<Statement<'connection>, ConfigError> {
    let fail = |message: String| Err(ConfigError::new(setting, message));
    let statement = prepare(connection, setting, sql)?;
    if !statement.readonly() {
        return fail(format!("must only read: {sql:?}"));
    }
    // A bare `?` has no name, and stands for the next parameter.
    let number_at =
        |index| statement.parameter_name(index).map_or(Some(index), |_| parameter_number(&statement, index));
    let numbers: BTreeSet<_> = (1..=statement.parameter_count()).map(number_at).collect();
    if !numbers.into_iter().eq((1..=parts).map(Some)) {
        return Err(parameters_error(setting, sql, parts));
    }
    if let Some(columns) = columns
        && statement.column_count() != columns.len()
    {
        let columns = columns.join(" and ");
        return fail(format!(
            "returns {} columns, but should return only {columns}: {sql:?}",
            statement.column_count()
        ));
    }
    Ok(statement)
}

/// Checks `upsert`, `delete` and `upsert_many`.
pub(super) fn check_writes(connection: &Connection, config: &SqliteConfig) -> Result<(), ConfigError> {
    let SqliteConfig { upsert, delete, upsert_many, .. } = config;
    for (setting, sql) in [("upsert", upsert), ("delete", delete), ("upsert_many", upsert_many)] {
        if let Some(sql) = sql {
            check_write(connection, setting, sql)?;
        }
    }
    if let (Some(one), Some(many)) = (upsert, upsert_many)
        && uses_parameter(one, "$3") != uses_parameter(many, "$3")
    {
        return Err(ConfigError::new("upsert_many", "must name $3, the version, if and only if upsert does"));
    }
    Ok(())
}

/// Checks that `sql` is a valid write statement that takes the required parameters and returns no columns.
fn check_write(connection: &Connection, setting: &'static str, sql: &str) -> Result<(), ConfigError> {
    let fail = |message: String| Err(ConfigError::new(setting, message));
    let takes_value = setting != "delete";
    let statement = prepare(connection, setting, sql)?;
    if statement.readonly() {
        return fail(format!("must write: {sql:?}"));
    }
    let numbers: Vec<Option<usize>> = (1..=statement.parameter_count())
        .map(|index| parameter_number(&statement, index).filter(|number| (1..=3).contains(number)))
        .collect();
    let uses = |number| numbers.contains(&Some(number));
    if numbers.contains(&None) || !uses(1) || uses(2) != takes_value {
        let required = if takes_value { "$1, the key, and $2, the value" } else { "$1, the key" };
        return fail(format!("must take {required}, and may take $3, the version, and nothing else: {sql:?}"));
    }
    if statement.column_count() != 0 {
        return fail(format!("returns columns, and should return none: leave RETURNING out of {sql:?}"));
    }
    Ok(())
}

fn prepare<'connection>(
    connection: &'connection Connection,
    setting: &'static str,
    sql: &str,
) -> Result<Statement<'connection>, ConfigError> {
    connection.prepare(sql).map_err(|error| {
        let message = match &error {
            rusqlite::Error::SqlInputError { msg, offset: 0.., .. } if msg == "incomplete input" => {
                format!("ends too early: {sql:?}")
            }
            rusqlite::Error::SqlInputError { msg, offset: offset @ 0.., .. } => {
                format!("{msg}, at byte {offset} of {sql:?}")
            }
            error => format!("{}, in {sql:?}", error_message(error)),
        };
        ConfigError::new(setting, message)
    })
}

/// A statement that writes or deletes values.
pub(super) struct WriteStatement {
    pub(super) sql: Box<str>,
    /// Whether the statement uses the version. If so, changing no rows means that a newer version exists.
    pub(super) fences: bool,
}

/// The values to bind to a [`WriteStatement`].
pub(super) struct WriteParameters<'update> {
    pub(super) key: ValueRef<'update>,
    /// The value, for a statement that takes one.
    pub(super) value: ValueRef<'update>,
    pub(super) version: &'update str,
}

impl WriteStatement {
    pub(super) fn new(sql: &str) -> Self {
        Self { sql: sql.into(), fences: uses_parameter(sql, "$3") }
    }

    /// Runs the statement and returns the number of rows changed.
    pub(super) fn run(&self, connection: &Connection, parameters: &WriteParameters<'_>) -> rusqlite::Result<usize> {
        let mut statement = connection.prepare_cached(&self.sql)?;
        for index in 1..=statement.parameter_count() {
            let bound = match parameter_number(&statement, index) {
                Some(1) => parameters.key,
                Some(2) => parameters.value,
                _ => ValueRef::Text(parameters.version.as_bytes()),
            };
            statement.raw_bind_parameter(index, bound)?;
        }
        statement.raw_execute()
    }
}

/// Returns the number in a parameter's name. SQLite treats `$3` as a name, and assigns indices in order of appearance.
pub(super) fn parameter_number(statement: &Statement<'_>, index: usize) -> Option<usize> {
    statement.parameter_name(index)?.get(1..)?.parse().ok()
}
