//! Turns the rows that a statement finds for a key into its value.
//!
//! Unless that is a list, a key has one row. Which of several rows comes first depends on the query's plan, so serving it could show one
//! user's row to another. The load fails instead.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use larder_core::{Error, Loaded, Value};

use super::{SqlFormat, column_names::check_member_names};
use crate::too_large;

/// What a statement has found for one key.
#[derive(Clone, Default)]
pub(crate) struct KeyRows {
    /// The first row's value, or the list of all rows. `None` stands for NULL or no row.
    pub(crate) first: Option<Bytes>,
    /// Whether the value's column has a JSON type.
    is_json: bool,
    /// The statement that has found a further row, if any.
    surplus_in: Option<ReadStatement>,
}

#[derive(Clone, Copy)]
enum ReadStatement {
    Select,
    SelectMany,
}

/// What the result of a load depends on, apart from its rows.
#[derive(Clone, Copy)]
pub(crate) struct Reads<'sql> {
    pub(crate) database: &'static str,
    pub(crate) select: &'sql str,
    pub(crate) select_many: Option<&'sql str>,
    pub(crate) format: SqlFormat,
}

/// Gathers the rows of `select`.
pub(crate) enum RowCollector {
    Single(Option<KeyRows>),
    List { json: Vec<u8>, len_max: usize },
}

impl RowCollector {
    pub(crate) fn new(format: SqlFormat, len_max: usize) -> Self {
        if format == SqlFormat::Rows { Self::List { json: Vec::new(), len_max } } else { Self::Single(None) }
    }

    /// Returns `false` if further rows can't change the result of the load.
    pub(crate) fn add(&mut self, row: Option<Bytes>) -> bool {
        match self {
            Self::Single(rows @ None) => *rows = Some(KeyRows { first: row, ..KeyRows::default() }),
            Self::Single(Some(rows)) => {
                rows.surplus_in = Some(ReadStatement::Select);
                return false;
            }
            Self::List { json, len_max } => {
                json.push(if json.is_empty() { b'[' } else { b',' });
                json.extend_from_slice(&row.unwrap_or_default());
                return json.len() < *len_max;
            }
        }
        true
    }

    pub(crate) fn finish(self) -> KeyRows {
        match self {
            Self::Single(rows) => rows.unwrap_or_default(),
            Self::List { mut json, .. } => {
                json.extend_from_slice(if json.is_empty() { b"[]" } else { b"]" });
                KeyRows { first: Some(json.into_boxed_slice().into()), ..KeyRows::default() }
            }
        }
    }
}

impl KeyRows {
    #[cfg(feature = "postgres")]
    pub(crate) fn of_json_column(self, is_json: bool) -> Self {
        Self { is_json, ..self }
    }

    /// Returns the result of the key's load. Clients see an error's message, so only the log gets the statement's text.
    pub(crate) fn into_loaded(self, reads: Reads<'_>, len_max: usize) -> Result<Loaded, Error> {
        let (setting, sql) = match (self.surplus_in, self.first) {
            (None, None) => return Ok(Loaded::nothing()),
            (None, Some(bytes)) if bytes.len() > len_max => return Err(too_large(len_max)),
            (None, Some(bytes)) if self.is_json || reads.format != SqlFormat::Value => {
                if reads.format != SqlFormat::Value {
                    check_member_names(reads.database, &bytes)?;
                }
                return Ok(Loaded::value(Value::new(bytes).with_content_type("application/json")));
            }
            (None, Some(bytes)) => return Ok(Loaded::value(bytes)),
            (Some(ReadStatement::Select), _) => ("select", reads.select),
            (Some(ReadStatement::SelectMany), _) => ("select_many", reads.select_many.unwrap_or_default()),
        };
        let database = reads.database;
        let message =
            format!("the {database} origin's {setting} found several rows for the key: make it return at most one");
        Err(Error::origin(message).with_reason(sql).about_one_key())
    }
}

/// Assigns the rows of `select_many` to the requested keys.
pub(crate) struct BatchRows<'keys> {
    found: HashMap<&'keys [u8], Option<KeyRows>>,
    /// The [loose forms](loose_form) of the keys whose rows only `select` can count.
    doubtful: HashSet<Vec<u8>>,
}

impl<'keys> BatchRows<'keys> {
    pub(crate) fn new(keys: impl IntoIterator<Item = &'keys [u8]>) -> Self {
        Self { found: keys.into_iter().map(|key| (key, None)).collect(), doubtful: HashSet::new() }
    }

    /// Returns each requested key once.
    #[cfg(feature = "postgres")]
    pub(crate) fn keys(&self) -> Vec<&'keys [u8]> {
        self.found.keys().copied().collect()
    }

    pub(crate) fn add(&mut self, key: &[u8], value: Option<Bytes>) {
        match self.found.get_mut(key) {
            Some(found @ None) => *found = Some(KeyRows { first: value, ..KeyRows::default() }),
            Some(Some(rows)) if rows.first != value => rows.surplus_in = Some(ReadStatement::SelectMany),
            // A join returns one row twice if two spellings of its key were requested. A row under a key that was not
            // requested has the database's spelling of one that was.
            Some(Some(_)) | None => {
                self.doubtful.insert(loose_form(key));
            }
        }
    }

    /// Returns the rows of `key`, or `None` if it has to be looked up with `select`.
    pub(crate) fn get(&self, key: &[u8]) -> Option<KeyRows> {
        let is_doubtful = !self.doubtful.is_empty() && self.doubtful.contains(&loose_form(key));
        if is_doubtful { None } else { self.found.get(key)?.clone() }
    }
}

/// Returns a key without the case and the padding that a comparison may ignore.
fn loose_form(key: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(key).trim().to_lowercase().into_bytes()
}
