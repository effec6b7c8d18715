//! [`SelectStatement`]: loads the value of one key.

use std::sync::Arc;

use larder_core::{Key, internal::KeySpelling};
use parking_lot::Mutex;
use rusqlite::{Connection, ffi, types::ValueRef};

use super::{
    key::{KeyColumn, KeyComparison},
    read_pool::QueryError,
    row::read_value,
    statement::{BatchPlan, check_reads, parameter_number},
};
use crate::{
    ConfigError, SqliteConfig,
    sql::{
        KeyPattern, KeyRows, Reads, RowCollector, counts_rows, focus_on_part, is_cast_to_integer,
        warn_of_unknown_spellings, warn_of_unused_batch,
    },
};

pub(super) struct SelectStatement {
    pub(super) config: SqliteConfig,
    pub(super) pattern: Arc<KeyPattern>,
    /// `None` until the statement has fit the schema.
    inspection: Mutex<Option<Arc<Inspection>>>,
}

/// What depends on the schema.
pub(super) struct Inspection {
    pub(super) batches: BatchPlan,
    parts: Vec<PartUse>,
}

impl Inspection {
    /// Returns the column of a key that has no parts.
    pub(super) fn key_column(&self) -> KeyColumn {
        self.parts[0].column
    }

    fn unknown_spellings(&self) -> Option<&'static str> {
        self.parts.iter().find_map(|part| part.comparison.unknown_rule)
    }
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
    pub(super) fn new(config: SqliteConfig, pattern: Arc<KeyPattern>) -> Self {
        Self { config, pattern, inspection: Mutex::default() }
    }

    /// Checks the statements that read against the present schema, and learns how they compare the key.
    pub(super) fn inspect(&self, connection: &mut Connection) -> Result<(), ConfigError> {
        let Self { config, pattern, .. } = self;
        let failed = |error| config.open_error("reading", &error);
        // Only running a statement makes SQLite notice that another connection has changed the schema.
        connection.execute_batch("SELECT 1 FROM sqlite_schema WHERE false").map_err(failed)?;
        let batches = check_reads(connection, config, pattern.len())?;
        // A delete that the database rejects must not keep the loads from working.
        let delete = config.delete.as_deref().filter(|delete| connection.prepare(delete).is_ok());
        let detect = |place| {
            if pattern.is_plain() {
                return PartUse::detect(connection, &config.select, delete);
            }
            let select = focus_on_part(&config.select, place);
            match counts_rows(&select).then_some(0).or_else(|| is_cast_to_integer(&select).then_some(i64::MIN)) {
                None => PartUse::detect(connection, &select, None),
                integer_min => Ok(PartUse { integer_min, ..PartUse::default() }),
            }
        };
        let parts = (0..pattern.len()).map(detect).collect::<rusqlite::Result<_>>().map_err(failed)?;
        let inspection = Inspection { batches, parts };
        if let (BatchPlan::Flawed(reason), Some(select_many)) = (batches, &config.select_many)
            && !self.inspection().is_ok_and(|former| former.batches == batches)
        {
            warn_of_unused_batch(select_many, reason);
        }
        if let Some(reason) = inspection.unknown_spellings()
            && self.unknown_spellings() != Some(reason)
        {
            warn_of_unknown_spellings(&config.select, reason);
        }
        *self.inspection.lock() = Some(Arc::new(inspection));
        Ok(())
    }

    /// Returns the latest inspection that has succeeded.
    pub(super) fn inspection(&self) -> rusqlite::Result<Arc<Inspection>> {
        let message = "the database has rejected a statement, which `larder status` names";
        let rejected = || rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_SCHEMA), Some(message.to_owned()));
        self.inspection.lock().clone().ok_or_else(rejected)
    }

    pub(super) fn reads(&self) -> Reads<'_> {
        let SqliteConfig { select, select_many, format, .. } = &self.config;
        Reads { database: "SQLite", select, select_many: select_many.as_deref(), format: *format }
    }

    pub(super) fn spelling(&self, key: &Key) -> KeySpelling {
        let Some(inspection) = self.inspection.lock().clone() else {
            return KeyComparison::guess_spelling(&self.pattern, key);
        };
        let parts = &inspection.parts;
        let canonical = self.pattern.respell(key, |place, value| parts[place].comparison.canonical(value));
        let is_stored = parts.first().is_some_and(|part| part.comparison.is_stored_as_spelled(key.as_bytes()));
        canonical.map_or(KeySpelling::Canonical, |canonical| KeySpelling::Alias { canonical, is_stored })
    }

    pub(super) fn unknown_spellings(&self) -> Option<&'static str> {
        self.inspection.lock().as_ref()?.unknown_spellings()
    }

    /// Reads no further rows once the value is longer than `len_max`.
    pub(super) fn run(&self, connection: &Connection, key: &Key, len_max: usize) -> Result<KeyRows, QueryError> {
        let Some(values) = self.pattern.split(key.as_bytes()) else { return Ok(KeyRows::default()) };
        let inspection = self.inspection()?;
        let parameters = inspection.parts.iter().zip(&values).map(|(part, value)| part.representations(value));
        let Some(parameters) = parameters.collect::<Option<Vec<_>>>() else { return Ok(KeyRows::default()) };
        let failed = |error| QueryError::while_running(connection, &self.config.select, error);
        let mut statement = connection.prepare_cached(&self.config.select)?;
        let mut found = RowCollector::new(self.config.format, len_max);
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
                if !found.add(read_value(connection, self.config.format, row, 0)?) {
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
