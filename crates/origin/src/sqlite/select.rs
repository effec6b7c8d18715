//! [`SelectStatement`]: loads the value of one key.

use std::sync::Arc;

use larder_core::{Key, internal::KeySpelling};
use rusqlite::{Connection, types::ValueRef};

use super::{
    key::{KeyColumn, KeyComparison},
    read_pool::QueryError,
    row::read_value,
    statement::parameter_number,
};
use crate::{
    SqlFormat, SqliteConfig,
    sql::{KeyPattern, KeyRows, Reads, RowCollector, counts_rows, focus_on_part, is_cast_to_integer},
};

pub(super) struct SelectStatement {
    pub(super) sql: Box<str>,
    pub(super) pattern: Arc<KeyPattern>,
    pub(super) format: SqlFormat,
    /// Whether the value in a row of `select_many` starts at the second column.
    pub(super) has_extra_key_column: bool,
    parts: Vec<PartUse>,
}

/// What the statement does with a part of the key.
#[derive(Default)]
struct PartUse {
    column: KeyColumn,
    comparison: KeyComparison,
    /// Set to the least value if it must be an integer. SQLite would take `x` for 0, and a negative `OFFSET` too.
    integer_min: Option<i64>,
}

impl PartUse {
    /// `select` has the part as its only parameter.
    fn detect(connection: &mut Connection, select: &str, delete: Option<&str>) -> rusqlite::Result<Self> {
        let column = KeyColumn::detect(connection, select)?;
        let comparison = KeyComparison::detect(connection, select, delete)?;
        // The collation of a column does not apply to its blobs.
        let comparison = if column == KeyColumn::Blob { KeyComparison::default() } else { comparison };
        Ok(Self { column, comparison, integer_min: None })
    }

    /// Returns the first and the last representation to try, or `None` if the value is invalid.
    fn representations<'part>(&self, value: &'part [u8]) -> Option<[ValueRef<'part>; 2]> {
        if let Some(min) = self.integer_min {
            let number: i64 = str::from_utf8(value).ok()?.parse().ok()?;
            return (number >= min && number.to_string().as_bytes() == value).then_some([ValueRef::Integer(number); 2]);
        }
        Some([self.column.representations(value).next()?, self.column.representations(value).last()?])
    }
}

impl SelectStatement {
    pub(super) fn new(
        connection: &mut Connection,
        config: &SqliteConfig,
        pattern: Arc<KeyPattern>,
        has_extra_key_column: bool,
    ) -> rusqlite::Result<Self> {
        let detect = |place| {
            if pattern.is_plain() {
                return PartUse::detect(connection, &config.select, config.delete.as_deref());
            }
            let select = focus_on_part(&config.select, place);
            match counts_rows(&select).then_some(0).or_else(|| is_cast_to_integer(&select).then_some(i64::MIN)) {
                None => PartUse::detect(connection, &select, None),
                integer_min => Ok(PartUse { integer_min, ..PartUse::default() }),
            }
        };
        let parts = (0..pattern.len()).map(detect).collect::<rusqlite::Result<_>>()?;
        Ok(Self { sql: config.select.as_str().into(), pattern, format: config.format, has_extra_key_column, parts })
    }

    /// Returns the column of a key that has no parts.
    pub(super) fn key_column(&self) -> KeyColumn {
        self.parts[0].column
    }

    pub(super) fn reads<'sql>(&'sql self, select_many: Option<&'sql str>) -> Reads<'sql> {
        Reads { database: "SQLite", select: &self.sql, select_many, format: self.format }
    }

    pub(super) fn spelling(&self, key: &Key) -> KeySpelling {
        let canonical = self.pattern.respell(key, |place, value| self.parts[place].comparison.canonical(value));
        let is_stored = self.parts[0].comparison.is_stored_as_spelled(key.as_bytes());
        canonical.map_or(KeySpelling::Canonical, |canonical| KeySpelling::Alias { canonical, is_stored })
    }

    pub(super) fn unknown_spellings(&self) -> Option<&'static str> {
        self.parts.iter().find_map(|part| part.comparison.unknown_rule)
    }

    /// Reads no further rows once the value is longer than `len_max`.
    pub(super) fn run(&self, connection: &Connection, key: &Key, len_max: usize) -> Result<KeyRows, QueryError> {
        let Some(values) = self.pattern.split(key.as_bytes()) else { return Ok(KeyRows::default()) };
        let parameters = self.parts.iter().zip(&values).map(|(part, value)| part.representations(value));
        let Some(parameters) = parameters.collect::<Option<Vec<_>>>() else { return Ok(KeyRows::default()) };
        let failed = |error| QueryError::while_running(connection, &self.sql, error);
        let mut statement = connection.prepare_cached(&self.sql)?;
        let mut found = RowCollector::new(self.format, len_max);
        let mut attempts = Vec::from([0, 1].map(|attempt| Vec::from_iter(parameters.iter().map(|it| it[attempt]))));
        attempts.dedup();
        for parameters in attempts {
            for index in 1..=statement.parameter_count() {
                let place = parameter_number(&statement, index).unwrap_or(index) - 1;
                statement.raw_bind_parameter(index, parameters[place])?;
            }
            let (mut rows, mut has_rows) = (statement.raw_query(), false);
            while let Some(row) = rows.next().map_err(failed)? {
                has_rows = true;
                if !found.add(read_value(connection, self.format, row, 0)?) {
                    break;
                }
            }
            if has_rows {
                break;
            }
        }
        Ok(found.finish())
    }
}
