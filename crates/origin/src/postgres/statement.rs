//! Prepares and validates the configured statements on a connection.

use std::{
    future::pending,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use futures_util::{
    TryStreamExt,
    future::{join_all, try_join3},
};
use larder_core::{Excerpt, LogLimit, Version};
use tokio::time::Instant;
use tokio_postgres::{
    Client, Error, Row, RowStream, Statement,
    error::{Severity, SqlState},
    types::{Kind, ToSql, Type},
};

use super::{
    column_type::{BindParameter, ColumnType},
    key_type::{KeyPrecision, KeyType},
    lock_wait,
    procedure::is_stale_inside,
    row::{self, RowKey},
    spelling::{PartSpelling, SpelledStatements, find_spellings},
};
use crate::{
    ConfigError, SqlFormat,
    sql::{KeyParts, KeyPattern, Reads, WriteShape, is_call, parameters_error, uses_parameter},
};

/// The SQL text of the configured statements.
#[derive(Clone, Debug)]
pub(super) struct SqlStatements {
    pub(super) select: Box<str>,
    pub(super) select_many: Option<Box<str>>,
    pub(super) upsert: Option<Box<str>>,
    pub(super) delete: Option<Box<str>>,
    pub(super) upsert_many: Option<Box<str>>,
    pub(super) format: SqlFormat,
}

/// Why statements could not be prepared.
pub(super) enum PrepareError {
    /// A statement is invalid.
    Invalid(ConfigError),
    /// Behind a pooler, a statement name is already used by another client, or our statement is in a different session.
    NameConflict,
    /// The server or the network failed.
    Failed(Error),
}

/// The statements prepared for one connection.
pub(super) struct PreparedStatements {
    pub(super) select: PreparedSelect,
    pub(super) select_many: Option<PreparedSelect>,
    /// Why the configured `select_many` is left out, if it is.
    pub(super) batch_flaw: Option<&'static str>,
    pub(super) upsert: Option<PreparedWrite>,
    pub(super) delete: Option<PreparedWrite>,
    pub(super) upsert_many: Option<PreparedWrite>,
    /// One for each part of a key.
    pub(super) spellings: Arc<[PartSpelling]>,
    /// How long the session lets a write wait for a lock.
    pub(super) lock_timeout: Duration,
    /// The parameters have the types that the schema gave them at this time, or later.
    pub(super) prepared_at: Instant,
}

/// A prepared statement that loads values.
pub(super) struct PreparedSelect {
    statement: StatementHandle,
    /// One for each part of a key.
    pub(super) key_types: Vec<KeyType>,
    pub(super) format: SqlFormat,
    /// Set for `select_many` in the row format.
    pub(super) row_key: Option<RowKey>,
}

/// A prepared statement that writes or deletes values.
pub(super) struct PreparedWrite {
    statement: StatementHandle,
    pub(super) key_type: KeyType,
    key_precision: Option<KeyPrecision>,
    /// The type of `$2`. For a delete, this is an unused placeholder.
    pub(super) value_type: ColumnType,
    /// The type of `$3`, if the statement uses the version and therefore fences.
    pub(super) version_type: Option<ColumnType>,
    /// Whether the statement calls a procedure, which does not report how many rows it changes.
    pub(super) is_call: bool,
    /// Set once the procedure of `upsert_many` has tried to commit. This connection then sends it no more batches.
    pub(super) commits: AtomicBool,
    pub(super) shape: WriteShape,
}

/// How a statement is sent to the server. Both forms take one round trip.
enum StatementHandle {
    /// By name. The session has already parsed and planned it.
    Named(Statement),
    /// As SQL text with parameter types.
    Unnamed { sql: Box<str>, types: Vec<Type> },
}

impl StatementHandle {
    fn new(sql: &str, statement: Statement, use_names: bool) -> Self {
        if use_names {
            return Self::Named(statement);
        }
        Self::Unnamed { sql: sql.into(), types: statement.params().to_vec() }
    }

    /// Creates the handle for an upsert, letting the server infer `bytea` parameters on each run.
    ///
    /// Otherwise, if a column changed from `bytea` to `text`, PostgreSQL would silently store the value in hexadecimal,
    /// such as `\x416461`.
    fn for_upsert(sql: &str, statement: Statement, use_names: bool) -> Self {
        let is_bytea = |sql_type: &Type| *sql_type == Type::BYTEA;
        if !statement.params().iter().any(is_bytea) {
            return Self::new(sql, statement, use_names);
        }
        let types = statement
            .params()
            .iter()
            .map(|sql_type| if is_bytea(sql_type) { unspecified_type() } else { sql_type.clone() });
        Self::Unnamed { sql: sql.into(), types: types.collect() }
    }

    fn types(&self) -> &[Type] {
        match self {
            Self::Named(statement) => statement.params(),
            Self::Unnamed { types, .. } => types,
        }
    }

    async fn query(&self, client: &Client, parameters: &[&(dyn ToSql + Sync)]) -> Result<RowStream, Error> {
        match self {
            Self::Named(statement) => client.query_raw(statement, parameters.to_vec()).await,
            Self::Unnamed { sql, types } => client.query_typed_raw(sql, zip_with_types(parameters, types)).await,
        }
    }

    async fn execute(&self, client: &Client, parameters: &[&(dyn ToSql + Sync)]) -> Result<u64, Error> {
        match self {
            Self::Named(statement) => client.execute(statement, parameters).await,
            Self::Unnamed { sql, types } => client.execute_typed(sql, &zip_with_types(parameters, types)).await,
        }
    }
}

fn zip_with_types<'all>(
    parameters: &[&'all (dyn ToSql + Sync)],
    types: &[Type],
) -> Vec<(&'all (dyn ToSql + Sync), Type)> {
    parameters.iter().copied().zip(types.iter().cloned()).collect()
}

/// Returns true if the error may be caused by a schema change, a lost statement name or a switchover. The server has
/// rolled the statement back, so it is safe to retry.
pub(super) fn is_stale_statement(error: &Error) -> bool {
    match error.as_db_error() {
        // A pooler also reports 08P01 when it loses the server, and then the outcome is unknown.
        Some(db_error) if db_error.parsed_severity() != Some(Severity::Error) => false,
        // 0A: the result type changed; 26: unknown statement name; 42: type or name mismatch. The other cases mean that
        // a parameter no longer matches its column's type.
        Some(db_error) => {
            db_error.code().code().get(..2).is_some_and(|class| ["0A", "26", "42"].contains(&class))
                || ["08P01", "22P03"].contains(&db_error.code().code())
                || db_error.routine() == Some("jsonb_recv")
                || is_read_only(error)
        }
        None => error.to_string().starts_with("error deserializing column"),
    }
}

/// Like [`is_stale_statement`], for a write. Its value may also have been parsed as the column's former type.
pub(super) fn is_stale_write(error: &Error) -> bool {
    is_stale_statement(error) || is_unparsed(error)
}

/// Returns true if a stale write may run again. A procedure can fail in the same ways after it has committed.
pub(super) fn may_rewrite(write: Option<&PreparedWrite>, error: &Error) -> bool {
    if write.is_some_and(|write| write.is_call) {
        return is_stale_statement(error) && !is_stale_inside(error);
    }
    is_stale_write(error)
}

fn is_unparsed(error: &Error) -> bool {
    error.code() == Some(&SqlState::INVALID_TEXT_REPRESENTATION)
}

/// Returns true if the server takes no writes, as after a switchover.
pub(super) fn is_read_only(error: &Error) -> bool {
    error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION)
}

/// Returns true if the error reports a missing or duplicate prepared statement name.
pub(super) fn is_statement_name_error(error: &Error) -> bool {
    error.as_db_error().is_some_and(|db_error| ["26000", "42P05"].contains(&db_error.code().code()))
}

/// Returns the placeholder that makes the server infer a parameter's type.
pub(super) fn unspecified_type() -> Type {
    Type::new(String::new(), 0, Kind::Simple, String::new())
}

impl SqlStatements {
    pub(super) fn reads(&self) -> Reads<'_> {
        Reads {
            database: "PostgreSQL",
            select: &self.select,
            select_many: self.select_many.as_deref(),
            format: self.format,
        }
    }

    /// Returns true if a write statement calls a procedure.
    pub(super) fn has_call(&self) -> bool {
        [&self.upsert, &self.delete, &self.upsert_many].into_iter().flatten().any(|sql| is_call(sql))
    }

    /// Returns true if there are write statements and all of them use the version.
    pub(super) fn fences(&self) -> bool {
        let mut writes = [&self.upsert, &self.delete, &self.upsert_many].into_iter().flatten().peekable();
        writes.peek().is_some() && writes.all(|sql| uses_parameter(sql, "$3"))
    }
}

impl PreparedStatements {
    /// Prepares and validates all statements. Takes only a few round trips unless they use custom types.
    async fn new(
        client: &Client,
        sql: &SqlStatements,
        pattern: &KeyPattern,
        use_names: bool,
        warnings: &LogLimit,
    ) -> Result<Self, PrepareError> {
        let prepared_at = Instant::now();
        let selects = async {
            let batches = row::check_columns(client, sql).await?;
            let select =
                PreparedSelect::new(client, "select", &sql.select, sql.format, pattern.len(), use_names).await?;
            let many = match &sql.select_many {
                Some(many) => {
                    let prepared = PreparedSelect::new(client, "select_many", many, sql.format, 1, use_names).await?;
                    batches.flaw.is_none().then_some(PreparedSelect { row_key: batches.row_key, ..prepared })
                }
                None => None,
            };
            Ok((select, many, batches.flaw))
        };
        let upserts = async {
            let upsert = PreparedWrite::new(client, sql, WriteSignature::KeyAndValue, use_names).await?;
            let many = PreparedWrite::new(client, sql, WriteSignature::Arrays, use_names).await?;
            let fences =
                |write: &Option<PreparedWrite>| write.as_ref().is_some_and(|write| write.version_type.is_some());
            if many.is_some() && fences(&many) != fences(&upsert) {
                let message = "must name $3, the version, if and only if upsert does";
                return Err(PrepareError::Invalid(ConfigError::new("upsert_many", message)));
            }
            Ok((upsert, many))
        };
        let delete = PreparedWrite::new(client, sql, WriteSignature::Key, use_names);
        let ((select, select_many, batch_flaw), (mut upsert, mut upsert_many), delete) =
            try_join3(selects, upserts, delete).await?;
        let lock_timeout = match (&upsert, &delete) {
            (None, None) => Duration::MAX,
            _ => lock_wait::configured_timeout(client).await.map_err(PrepareError::Failed)?,
        };
        // These come last, because a refused lookup aborts the transaction that a pooler needs.
        let statements = SpelledStatements { sql, upsert: upsert.as_ref(), delete: delete.as_ref() };
        let spellings =
            find_spellings(client, statements, pattern, &select.key_types).await.map_err(PrepareError::Failed)?;
        if let Some(upsert_sql) = &sql.upsert
            && select.key_types[0].may_have_precision()
        {
            let found = KeyPrecision::find(client, &sql.select, upsert_sql, warnings).await;
            let precision = found.map_err(PrepareError::Failed)?;
            for write in upsert.iter_mut().chain(&mut upsert_many) {
                write.key_precision = precision;
            }
        }
        Ok(Self {
            select,
            select_many,
            batch_flaw,
            upsert,
            delete,
            upsert_many,
            spellings: spellings.into(),
            lock_timeout,
            prepared_at,
        })
    }

    /// Prepares named statements on a direct connection.
    pub(super) async fn in_session(
        client: &Client,
        sql: &SqlStatements,
        pattern: &KeyPattern,
        warnings: &LogLimit,
    ) -> Result<Self, PrepareError> {
        Self::new(client, sql, pattern, true, warnings).await
    }

    /// Validates the statements through a pooler and learns their parameter types. Uses a single transaction to stay in
    /// one session, and leaves no named statements behind.
    pub(super) async fn in_transaction(
        client: &Client,
        sql: &SqlStatements,
        pattern: &KeyPattern,
        warnings: &LogLimit,
    ) -> Result<Self, PrepareError> {
        for skip_count in NAMES_TO_SKIP {
            client.batch_execute("BEGIN").await.map_err(PrepareError::Failed)?;
            let prepared = Self::new(client, sql, pattern, false, warnings).await;
            if !matches!(prepared, Err(PrepareError::NameConflict)) {
                let end = if prepared.is_ok() { "COMMIT" } else { "ROLLBACK" };
                client.batch_execute(end).await.map_err(PrepareError::Failed)?;
                return prepared;
            }
            // Skip some names. These prepares fail in the aborted transaction, but still advance the name counter.
            let _refused = join_all((0..skip_count).map(|_| client.prepare("SELECT"))).await;
            client.batch_execute("ROLLBACK").await.map_err(PrepareError::Failed)?;
        }
        Err(PrepareError::NameConflict)
    }
}

/// How many statement names to skip after each name collision. tokio-postgres numbers statements from `s0` in every
/// process, so other processes may have left the same names in the pooler's sessions. If all attempts fail, the next
/// connection continues from the current counter.
const NAMES_TO_SKIP: [usize; 4] = [16, 128, 1_024, 4_096];

/// Prepares a statement whose parameters have these types.
pub(super) async fn prepare(
    client: &Client,
    setting: &'static str,
    sql: &str,
    types: &[Type],
) -> Result<Statement, PrepareError> {
    let error = match client.prepare_typed(sql, types).await {
        Ok(statement) => return Ok(statement),
        Err(error) => error,
    };
    let Some(db_error) = error.as_db_error() else { return Err(PrepareError::Failed(error)) };
    match db_error.code().code() {
        // An earlier statement aborted the transaction. Wait, so that the join reports that statement's error instead.
        "25P02" => pending().await,
        "26000" | "42P05" => Err(PrepareError::NameConflict),
        // Invalid statements yield class 42 (syntax, names), 0A (unsupported feature) or 22 (bad constant).
        code if ["0A", "22", "42"].contains(&&code[..2]) => {
            invalid_statement(setting, format!("{}, in {sql:?}", Excerpt(db_error.message())))
        }
        _ => Err(PrepareError::Failed(error)),
    }
}

fn invalid_statement<T>(setting: &'static str, message: String) -> Result<T, PrepareError> {
    Err(PrepareError::Invalid(ConfigError::new(setting, message)))
}

/// Classifies the type of a parameter or column, and fails if it is unsupported.
fn check_type(setting: &'static str, label: &str, sql_type: &Type, is_array: bool) -> Result<ColumnType, PrepareError> {
    let column_type = element_type(sql_type, is_array).and_then(ColumnType::from_type);
    if let Some(column_type) = column_type {
        return Ok(column_type);
    }
    let expected = format!("{}{}", if is_array { "an array of " } else { "" }, ColumnType::EXPECTED);
    invalid_statement(setting, format!("{label} has unsupported type {}: cast it to {expected}", sql_type.name()))
}

/// Like [`check_type`], for the part of a key that is the parameter `number`.
fn check_key_type(
    setting: &'static str,
    number: usize,
    sql_type: &Type,
    is_array: bool,
) -> Result<KeyType, PrepareError> {
    let name = sql_type.name();
    match element_type(sql_type, is_array) {
        None => invalid_statement(setting, format!("its $1 has unsupported type {name}: cast it to an array of text")),
        Some(element) => KeyType::from_type(element).map_or_else(
            || {
                let (array, element) = (if is_array { "[]" } else { "" }, element.name());
                let message = format!(
                    "its ${number} has unsupported type {name}: write it as ${number}::text{array}::{element}{array}"
                );
                invalid_statement(setting, message)
            },
            Ok,
        ),
    }
}

/// Returns the type of a parameter's elements if it has to be an array, and otherwise its own.
fn element_type(sql_type: &Type, is_array: bool) -> Option<&Type> {
    match sql_type.kind() {
        _ if !is_array => Some(sql_type),
        Kind::Array(element) => Some(element),
        _ => None,
    }
}

impl PreparedSelect {
    async fn new(
        client: &Client,
        setting: &'static str,
        written: &str,
        format: SqlFormat,
        parts: usize,
        use_names: bool,
    ) -> Result<Self, PrepareError> {
        let (is_many, is_row) = (setting == "select_many", format != SqlFormat::Value);
        let mut sql = if is_row { row::as_json(written) } else { written.to_owned() };
        let mut statement = prepare(client, setting, &sql, &[]).await?;
        if is_many
            && let [key, _] = statement.columns()
            && ColumnType::from_type(key.type_()).is_none()
        {
            sql = row::with_key_as_text(&sql);
            statement = prepare(client, setting, &sql, &[]).await?;
        }
        if statement.params().len() != parts {
            return Err(PrepareError::Invalid(parameters_error(setting, written, parts)));
        }
        let key_types = (1..).zip(statement.params()).map(|(number, it)| check_key_type(setting, number, it, is_many));
        let key_types = key_types.collect::<Result<_, _>>()?;
        let expected = if is_many { "the key and the value" } else { "the value" };
        if !is_row && statement.columns().len() != if is_many { 2 } else { 1 } {
            let message =
                format!("returns {} columns, but should return only {expected}: {sql:?}", statement.columns().len());
            return invalid_statement(setting, message);
        }
        for column in statement.columns() {
            check_type(setting, &format!("its column {}", column.name()), column.type_(), false)?;
        }
        let statement = StatementHandle::new(&sql, statement, use_names);
        Ok(Self { statement, key_types, format, row_key: None })
    }

    /// Returns whether each part of a key is valid for its parameter.
    pub(super) fn can_take(&self, parts: &KeyParts<'_>) -> bool {
        self.key_types.iter().zip(parts).all(|(key_type, part)| key_type.can_hold(part))
    }

    pub(super) fn drops_spaces_of(&self, parts: &KeyParts<'_>) -> bool {
        self.key_types.iter().zip(parts).any(|(key_type, part)| *key_type == KeyType::Padded && part.ends_with(b" "))
    }

    /// Runs the statement for one key.
    pub(super) async fn run(&self, client: &Client, parts: &KeyParts<'_>) -> Result<RowStream, Error> {
        let bound = Vec::from_iter(self.key_types.iter().zip(parts).map(|(key_type, part)| key_type.bind(part)));
        let parameters = Vec::from_iter(bound.iter().map(|parameter| &**parameter as _));
        self.statement.query(client, &parameters).await
    }

    /// Runs another statement with the same parameters, which returns one row.
    pub(super) async fn run_other(&self, client: &Client, sql: &str, parts: &KeyParts<'_>) -> Result<Row, Error> {
        let bound = Vec::from_iter(self.key_types.iter().zip(parts).map(|(key_type, part)| key_type.bind(part)));
        let parameters = Vec::from_iter(bound.iter().map(|parameter| &**parameter as _));
        client.query_typed_one(sql, &zip_with_types(&parameters, self.statement.types())).await
    }

    /// Returns whether row security hides the key's row from updates. A query that locks its rows is subject to the
    /// policies for `UPDATE`, and this lock is the weakest. `sql` is the statement's text.
    pub(super) async fn is_hidden_from_updates(&self, client: &Client, sql: &str, key: &[u8]) -> Result<bool, Error> {
        let sql = format!("SELECT FROM ({}) AS larder_row FOR KEY SHARE NOWAIT", row::unterminated(sql));
        let key = self.key_types[0].bind(key);
        Ok(client.query_typed(&sql, &zip_with_types(&[&*key], self.statement.types())).await?.is_empty())
    }

    /// Runs the statement with an array of keys.
    pub(super) async fn run_many(&self, client: &Client, keys: &[&[u8]]) -> Result<Vec<Row>, Error> {
        self.statement.query(client, &[&*self.key_types[0].bind_array(keys)]).await?.try_collect().await
    }
}

/// The parameters that a write statement takes in addition to the version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteSignature {
    Key,
    KeyAndValue,
    Arrays,
}

impl PreparedWrite {
    async fn new(
        client: &Client,
        statements: &SqlStatements,
        signature: WriteSignature,
        use_names: bool,
    ) -> Result<Option<Self>, PrepareError> {
        let (setting, sql) = match signature {
            WriteSignature::Key => ("delete", &statements.delete),
            WriteSignature::KeyAndValue => ("upsert", &statements.upsert),
            WriteSignature::Arrays => ("upsert_many", &statements.upsert_many),
        };
        let Some(sql) = sql.as_deref() else { return Ok(None) };
        // A delete doesn't use $2, so PostgreSQL can't infer its type.
        let types: &[Type] = if signature == WriteSignature::Key { &[unspecified_type(), Type::TEXT] } else { &[] };
        let statement = prepare(client, setting, sql, types).await?;
        let uses_value = uses_parameter(sql, "$2");
        let (key_type, value_type, version) = match statement.params() {
            [key_type, value_type] => (key_type, value_type, None),
            [key_type, value_type, version] => (key_type, value_type, Some(version)),
            [] | [_, ..] => return invalid_statement(setting, signature.mismatch_message(sql)),
        };
        if !uses_parameter(sql, "$1") || uses_value != (signature != WriteSignature::Key) {
            return invalid_statement(setting, signature.mismatch_message(sql));
        }
        if !statement.columns().is_empty() {
            return invalid_statement(setting, format!("returns columns, and should return none: {sql:?}"));
        }
        let are_arrays = signature == WriteSignature::Arrays;
        let key_type = check_key_type(setting, 1, key_type, are_arrays)?;
        let value_type = check_type(setting, "its $2", value_type, are_arrays)?;
        let version = version.map(|version| check_type(setting, "its $3", version, are_arrays)).transpose()?;
        if version.is_some_and(|version| version != ColumnType::Text) {
            let expected = if are_arrays { "an array of text" } else { "text" };
            return invalid_statement(setting, format!("gets the version as text: cast its $3 to {expected}"));
        }
        let new_handle =
            if signature == WriteSignature::KeyAndValue { StatementHandle::for_upsert } else { StatementHandle::new };
        let statement = new_handle(sql, statement, use_names);
        let shape = WriteShape::new(&statements.select, sql);
        let shape = if statements.format == SqlFormat::Row && uses_value { shape.for_rows() } else { shape };
        let is_call = is_call(sql);
        Ok(Some(Self {
            statement,
            key_type,
            key_precision: None,
            value_type,
            version_type: version,
            is_call,
            commits: AtomicBool::new(false),
            shape,
        }))
    }

    /// Returns whether the statement would write the row of another key.
    pub(super) fn would_round(&self, key: &[u8]) -> bool {
        let Some(precision) = self.key_precision else { return false };
        self.key_type.parse(key).is_some_and(|key| precision.would_change(&String::from_utf8_lossy(&key)))
    }

    /// Returns whether changing no row means that the row has a newer version.
    pub(super) const fn reports_conflicts(&self) -> bool {
        self.version_type.is_some() && !self.is_call
    }

    /// Runs the statement and returns the number of rows changed.
    pub(super) async fn run(&self, client: &Client, key: &[u8], value: &[u8], version: Version) -> Result<u64, Error> {
        let version = version.to_string();
        let key = self.key_type.bind(key);
        let value = BindParameter { column_type: self.value_type, bytes: value };
        let version = BindParameter { column_type: ColumnType::Text, bytes: version.as_bytes() };
        self.run_with(client, [&*key, &value, &version]).await
    }

    /// Runs a batch statement with parallel arrays and returns the number of rows changed.
    pub(super) async fn run_many(
        &self,
        client: &Client,
        keys: &[&[u8]],
        values: &[&[u8]],
        versions: &[String],
    ) -> Result<u64, Error> {
        let (keys, values) = (self.key_type.bind_array(keys), BindParameter::array(self.value_type, values));
        let versions: Vec<&[u8]> = versions.iter().map(String::as_bytes).collect();
        self.run_with(client, [&*keys, &values, &BindParameter::array(ColumnType::Text, &versions)]).await
    }

    /// Binds the key, the value and, if the statement takes it, the version.
    async fn run_with(&self, client: &Client, parameters: [&(dyn ToSql + Sync); 3]) -> Result<u64, Error> {
        self.statement.execute(client, &parameters[..self.statement.types().len()]).await
    }
}

impl WriteSignature {
    fn mismatch_message(self, sql: &str) -> String {
        let required = match self {
            Self::Key => "$1, the key",
            Self::KeyAndValue => "$1, the key, and $2, the value",
            Self::Arrays => "$1, the keys, and $2, the values",
        };
        format!("must take {required}, and may take $3, the version, and nothing else: {sql:?}")
    }
}
