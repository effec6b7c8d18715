//! [`SqliteOrigin`]: stores each key as a row in an SQLite database.

mod file;
mod key;
mod process;
mod read_pool;
mod row;
mod select;
mod statement;
mod store;
mod writer;

use std::{collections::HashSet, sync::Arc};

use futures_util::future::BoxFuture;
use larder_core::{
    Error, Key, LoadError, LoadRequest, Loaded, Loader,
    internal::{KeySpelling, KeyTags},
};
use rusqlite::Connection;
use tokio::time::{Instant, timeout};

use self::{
    key::KeyComparison,
    read_pool::{QueryError, SqliteReadPool, error_message},
    row::{column_bytes, read_value},
    select::SelectStatement,
    statement::{BatchPlan, check_writes},
    store::SqliteWriteContext,
};
use crate::{
    ConfigError, SqlFormat,
    sql::{
        BatchRows, KeyPattern, LEARN_PAUSE_FACTOR, LEARN_TIME_MAX, SPELLINGS_AGE_MAX, check_other_statements,
        define_reads, define_writes, focus_on_part, has_parameter, is_compared_with_expression, with_line_feeds,
    },
};

/// The default batch size. Larger batches barely reduce the per-key cost, and hold more values in memory at once.
const BATCH_LEN_MAX: usize = 100;

/// The database path and SQL statements of an [`SqliteOrigin`].
///
/// # Examples
///
/// ```no_run
/// use larder_origin::{SqliteConfig, SqliteOrigin};
///
/// let config = SqliteConfig::new("users.db", "SELECT body FROM users WHERE id = $1").select_many(
///     "SELECT asked.value, users.body FROM json_each($1) AS asked JOIN users ON users.id = asked.value",
/// );
/// let origin = SqliteOrigin::open(config)?;
/// # Ok::<(), larder_origin::ConfigError>(())
/// ```
#[derive(Clone, Debug)]
pub struct SqliteConfig {
    url: String,
    key: Option<String>,
    select: String,
    select_many: Option<String>,
    upsert: Option<String>,
    delete: Option<String>,
    upsert_many: Option<String>,
    batch_len_max: usize,
    format: SqlFormat,
    reads_back: bool,
}

impl SqliteConfig {
    /// Creates a configuration. `url` is a file path, optionally prefixed with `sqlite:` or `sqlite://`, or a `file:`
    /// URI such as `file:users.db?immutable=1`.
    ///
    /// `select` takes the key as `$1` and returns the value as its only column. If it finds several rows, the load
    /// fails.
    ///
    /// The key is bound as text if it is UTF-8, and as a blob otherwise. SQLite's comparison rules apply, so both `42`
    /// and `042` match the integer 42. A key compared by `=` with a `BLOB` column is tried as a blob first, then as
    /// text.
    pub fn new(url: impl Into<String>, select: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            key: None,
            select: with_line_feeds(&select.into()),
            select_many: None,
            upsert: None,
            delete: None,
            upsert_many: None,
            batch_len_max: BATCH_LEN_MAX,
            format: SqlFormat::Value,
            reads_back: true,
        }
    }

    /// Sets the form of the keys, such as `{category}:{page}`. `select` takes their parts as `$1`, `$2` and so on, and a
    /// key of another form is not found. In each part but the last, a backslash must precede a backslash and the
    /// separator's first character. Such an origin is read-only, and has no `select_many`.
    #[must_use]
    pub fn key(mut self, pattern: impl Into<String>) -> Self {
        self.key = Some(pattern.into());
        self
    }

    /// Sets the statement for batch loads. It takes the keys as a JSON array of strings in `$1` and returns key and
    /// value columns, in any row order.
    ///
    /// Keys missing from the result are looked up with `select`, because the database may return a key in a different
    /// form, such as `42` for `042`. Keys that are not UTF-8 always use `select`. To match a blob column, use
    /// `CAST(asked.value AS BLOB)`.
    ///
    /// The statement is used only if its text shows that its first column is the key, and that it has all conditions of
    /// `select`. Otherwise the origin logs a warning, and loads each key with `select`.
    #[must_use]
    pub fn select_many(mut self, statement: impl Into<String>) -> Self {
        self.select_many = Some(with_line_feeds(&statement.into()));
        self
    }

    /// Sets the statement that writes a value. It takes the key as `$1`, the value as `$2` and optionally the version
    /// as `$3`.
    ///
    /// The key is bound as for `select`. The value is bound as text if it is UTF-8 without NUL, and as a blob
    /// otherwise; use `CAST($2 AS BLOB)` to force a type. SQLite converts numeric-looking text stored in a numeric
    /// column.
    ///
    /// The version is a string of 24 hexadecimal digits that sorts in version order. A statement that uses it *fences*:
    /// it must not overwrite a newer version, and changing no rows counts as a conflict. Compare with `>=` so that
    /// writes can be retried:
    ///
    /// ```sql
    /// INSERT INTO users (id, body, version) VALUES ($1, $2, $3)
    /// ON CONFLICT (id) DO UPDATE SET body = excluded.body, version = excluded.version WHERE excluded.version >= users.version
    /// ```
    #[must_use]
    pub fn upsert(mut self, statement: impl Into<String>) -> Self {
        self.upsert = Some(with_line_feeds(&statement.into()));
        self
    }

    /// Sets the statement that deletes a value. It takes the key as `$1` and optionally the version as `$3`. A fenced
    /// delete that changes no rows is a conflict only if `select` still finds a value.
    ///
    /// Deleting a row loses its version, so a delayed older write could restore the value. To prevent that, keep the
    /// row: `UPDATE users SET body = NULL, version = $3 WHERE id = $1 AND version <= $3`.
    #[must_use]
    pub fn delete(mut self, statement: impl Into<String>) -> Self {
        self.delete = Some(with_line_feeds(&statement.into()));
        self
    }

    /// Sets the statement for batch writes. Like [`upsert`](Self::upsert), but its parameters are parallel JSON arrays
    /// of strings:
    ///
    /// ```sql
    /// INSERT INTO users (id, body, version) SELECT value, $2 ->> key, $3 ->> key FROM json_each($1) WHERE true
    /// ON CONFLICT (id) DO UPDATE SET body = excluded.body, version = excluded.version WHERE excluded.version >= users.version
    /// ```
    ///
    /// Blob keys, and keys or values that are not UTF-8 or contain NUL, are written with `upsert` in the same
    /// transaction. If any write is refused or conflicts, the batch is rolled back and split up, so that the other
    /// writes still succeed.
    #[must_use]
    pub fn upsert_many(mut self, statement: impl Into<String>) -> Self {
        self.upsert_many = Some(with_line_feeds(&statement.into()));
        self
    }

    /// Sets how a row becomes a value. By default, its only column is the value.
    #[must_use]
    pub const fn format(mut self, format: SqlFormat) -> Self {
        self.format = format;
        self
    }

    /// Sets whether a write-through put caches what `select` returns afterwards, instead of the bytes that were put.
    /// Defaults to `true`.
    #[must_use]
    pub const fn read_back(mut self, is_on: bool) -> Self {
        self.reads_back = is_on;
        self
    }

    /// Sets the maximum batch size for `select_many` and `upsert_many`. Defaults to 100; must be at least 1.
    #[must_use]
    pub const fn batch_len_max(mut self, len: usize) -> Self {
        self.batch_len_max = len;
        self
    }

    /// Validates the settings without opening the database.
    ///
    /// # Errors
    ///
    /// Fails if `key` or `batch_len_max` is invalid, or if `key` or `format` rules out a statement.
    pub fn check(&self) -> Result<(), ConfigError> {
        self.parse_key().map(drop)
    }

    /// Validates the settings and parses the form of the keys.
    fn parse_key(&self) -> Result<Arc<KeyPattern>, ConfigError> {
        if self.batch_len_max == 0 {
            return Err(ConfigError::new("batch_len_max", "must be at least 1"));
        }
        let pattern = KeyPattern::parse(self.key.as_deref(), has_parameter(&self.select, &['$', '?', ':', '@']))?;
        let other = [("select_many", &self.select_many), ("upsert", &self.upsert), ("delete", &self.delete)];
        check_other_statements(&pattern, self.format, other.map(|(setting, sql)| (setting, sql.is_some())))?;
        let is_untyped = |place: &usize| is_compared_with_expression(&focus_on_part(&self.select, *place));
        if let Some(number) = (0..pattern.len()).filter(|_| self.key.is_some()).find(is_untyped).map(|place| place + 1)
        {
            let message = format!(
                "compares ${number} with no column, so it has no type: write CAST(${number} AS INTEGER), or AS TEXT"
            );
            return Err(ConfigError::new("select", message));
        }
        Ok(pattern)
    }

    fn open_error(&self, purpose: &str, error: &rusqlite::Error) -> ConfigError {
        ConfigError::new("url", format!("{} can't be opened for {purpose}: {}", self.database(), error_message(error)))
    }

    /// Returns the path or URI to pass to SQLite.
    fn database(&self) -> &str {
        let url = self.url.as_str();
        url.strip_prefix("sqlite://").or_else(|| url.strip_prefix("sqlite:")).unwrap_or(url)
    }
}

/// An origin that loads values from SQLite with configurable SQL statements.
///
/// Text and blobs are returned unchanged, and numbers as by `CAST(… AS TEXT)`. NULL or no row means not found.
///
/// The file must exist. In WAL mode up to 8 loads run concurrently, and otherwise one for each file. Dropping a
/// load interrupts its query. Loads wait up to 5 s for a writer's lock. Requires a tokio runtime.
///
/// Rows may change at any time. If the file is replaced by a copy, a rename or a symlink change, the next request
/// opens the new file. In WAL mode, stop other users of the database first. If the old `-wal` file is not empty after a
/// rename, requests fail with an explanation until you delete it and the `-shm` file.
///
/// With `upsert` or `delete` set, it also works as a [`Store`](larder_core::Store) (see
/// [`takes_writes`](Self::takes_writes)). Writes run one transaction at a time on an additional connection. A dropped
/// write is rolled back unless it is already committing. An error before the commit changes nothing. A failed commit
/// or any I/O error leaves the outcome unknown.
///
/// # Examples
///
/// ```
/// use larder_core::{Found, Key, LoadRequest, Loader};
/// use larder_origin::{SqliteConfig, SqliteOrigin};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let folder = tempfile::tempdir()?;
/// # let file = folder.path().join("users.db");
/// # let database = rusqlite::Connection::open(&file)?;
/// # let url = file.to_str().ok_or("the temporary folder's name is not UTF-8")?;
/// database.execute_batch("CREATE TABLE users (id TEXT PRIMARY KEY, body TEXT); INSERT INTO users VALUES ('42', 'Ada')")?;
///
/// let origin = SqliteOrigin::open(SqliteConfig::new(url, "SELECT body FROM users WHERE id = $1"))?;
/// let request = LoadRequest {
///     key: Key::new("42")?,
///     previous: None,
///     value_len_max: 1024,
///     deadline: tokio::time::Instant::now() + std::time::Duration::from_secs(10),
/// };
/// assert_eq!(origin.load(request).await?.found, Found::Value("Ada".into()));
///
/// let invalid = SqliteOrigin::open(SqliteConfig::new(url, "SELECT bdy FROM users WHERE id = $1"));
/// assert_eq!(
///     invalid.unwrap_err().to_string(),
///     r#"select: no such column: bdy, at byte 7 of "SELECT bdy FROM users WHERE id = $1""#,
/// );
/// # Ok(())
/// # }
/// ```
pub struct SqliteOrigin {
    connections: SqliteReadPool,
    select: Arc<SelectStatement>,
    /// Held while a request inspects `select` again. It has the earliest time of the next inspection.
    next_inspection: tokio::sync::Mutex<Instant>,
    batch_len_max: usize,
    writes: Option<SqliteWriteContext>,
    reads_back: bool,
    path: Box<str>,
    definition: String,
}

impl SqliteOrigin {
    /// Opens the database and validates the statements against its schema. This call blocks.
    ///
    /// # Errors
    ///
    /// Fails if `url`, `key`, `select`, `select_many`, `upsert`, `delete`, `upsert_many` or `batch_len_max` is invalid.
    pub fn open(config: SqliteConfig) -> Result<Self, ConfigError> {
        let origin = Self::open_unchecked(config)?;
        origin.check()?;
        Ok(origin)
    }

    /// Opens the database without validating the statements. Requests fail until [`check`](Self::check) has accepted
    /// those that read.
    #[doc(hidden)]
    pub fn open_unchecked(config: SqliteConfig) -> Result<Self, ConfigError> {
        let pattern = config.parse_key()?;
        let select = Arc::new(SelectStatement::new(config, pattern));
        let config = &select.config;
        let connections =
            SqliteReadPool::open(config.database()).map_err(|error| config.open_error("reading", &error))?;
        let writes = SqliteWriteContext::open(config, &select)?;
        let definition = define_reads("sqlite", &config.select, config.select_many.as_deref(), config.format);
        Ok(Self {
            definition: definition.with("database", [config.database()]).with("key", &config.key).into_text(),
            connections,
            reads_back: config.reads_back,
            path: config.database().split('?').next().unwrap_or_default().into(),
            writes,
            next_inspection: Instant::now().into(),
            batch_len_max: config.batch_len_max,
            select,
        })
    }

    /// Validates the statements against the present schema. This call blocks.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), ConfigError> {
        let config = &self.select.config;
        let open_error = |error| config.open_error("reading", &error);
        let checked = self.connections.database.run_blocking(|connection| {
            // The handler of the connection's last load would interrupt the check.
            connection.progress_handler(0, None::<fn() -> bool>).map_err(open_error)?;
            self.select.inspect(connection)?;
            check_writes(connection, config)
        });
        checked.map_err(open_error)?
    }

    /// Returns the origin's definition together with the statements that write.
    #[doc(hidden)]
    #[must_use]
    pub fn all_statements(&self) -> String {
        let SqliteConfig { upsert, upsert_many, delete, .. } = &self.select.config;
        define_writes(&self.definition, [upsert, upsert_many, delete].map(Option::as_deref))
    }

    /// Returns true if `upsert` or `delete` is set. Otherwise all writes are refused.
    #[must_use]
    pub const fn takes_writes(&self) -> bool {
        self.writes.is_some()
    }
}

impl std::fmt::Debug for SqliteOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SqliteOrigin").field("select", &self.select.config.select).finish_non_exhaustive()
    }
}

impl Loader for SqliteOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        let LoadRequest { key, value_len_max, .. } = request;
        let select = Arc::clone(&self.select);
        Box::pin(async move {
            let work = move |connection: &mut Connection| select.run(connection, &key, value_len_max);
            let rows = self.connections.run(value_len_max, work).await?;
            Ok(rows.into_loaded(self.select.reads(), value_len_max)?)
        })
    }

    fn definition(&self) -> Option<String> {
        Some(self.definition.clone())
    }

    fn source_id(&self, _salt: u64) -> Option<Vec<u8>> {
        let path = std::path::absolute(self.path.strip_prefix("file:").unwrap_or(&self.path)).ok()?;
        Some(path.into_os_string().into_encoded_bytes())
    }

    fn address(&self) -> Option<&str> {
        Some(&self.path)
    }

    fn key_spelling(&self, key: &Key) -> KeySpelling {
        self.select.spelling(key)
    }

    fn learn_key_spellings(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let mut next_inspection = self.next_inspection.lock().await;
            let started = Instant::now();
            if started < *next_inspection {
                return;
            }
            let select = Arc::clone(&self.select);
            // If this fails, the former rule stays, and loads report the error.
            let inspect = self.connections.run(0, move |connection| Ok(select.inspect(connection)));
            let is_in_time = timeout(LEARN_TIME_MAX, inspect).await.is_ok();
            let pause = if is_in_time { SPELLINGS_AGE_MAX } else { LEARN_TIME_MAX * LEARN_PAUSE_FACTOR };
            *next_inspection = Instant::now() + pause;
        })
    }

    fn unknown_spellings(&self) -> Option<&'static str> {
        self.select.unknown_spellings()
    }

    fn has_unknown_spellings(&self, _: &Key) -> bool {
        self.select.unknown_spellings().is_some()
    }

    fn tag_spellings(&self, tag: &[u8]) -> Vec<Vec<u8>> {
        self.select.pattern.respell_tag(tag, KeyComparison::possible_spellings)
    }

    fn key_tags(&self) -> Option<Arc<dyn KeyTags>> {
        let pattern = &self.select.pattern;
        (!pattern.is_plain()).then(|| pattern.clone() as _)
    }

    fn batch_len_max(&self) -> usize {
        if self.select.config.select_many.is_some() { self.batch_len_max } else { 1 }
    }

    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        let select = Arc::clone(&self.select);
        Box::pin(async move {
            let value_len_max = requests.iter().map(|request| request.value_len_max).max().unwrap_or(0);
            let work = move |connection: &mut Connection| {
                let found = select_batch(connection, &select, &requests)?;
                let resolve = |request: &LoadRequest| {
                    let rows = match found.get(request.key.as_bytes()) {
                        Some(rows) => rows,
                        None => select.run(connection, &request.key, request.value_len_max)?,
                    };
                    Ok(rows.into_loaded(select.reads(), request.value_len_max))
                };
                // An error of SQLite fails the whole batch, and any other error only its key.
                requests.iter().map(resolve).collect::<Result<Vec<Result<Loaded, Error>>, QueryError>>()
            };
            let results = self.connections.run(value_len_max, work).await?;
            Ok(results.into_iter().map(|result| result.map_err(LoadError::from)).collect())
        })
    }
}

/// Runs `select_many`, if it is usable, for the UTF-8 keys and returns the rows found.
fn select_batch<'requests>(
    connection: &Connection,
    select: &SelectStatement,
    requests: &'requests [LoadRequest],
) -> Result<BatchRows<'requests>, QueryError> {
    let (Some(select_many), BatchPlan::Together { value_start }) =
        (&select.config.select_many, select.inspection()?.batches)
    else {
        return Ok(BatchRows::new([]));
    };
    let texts = requests.iter().filter_map(|request| str::from_utf8(request.key.as_bytes()).ok());
    let requested: HashSet<&str> = texts.collect();
    let mut found = BatchRows::new(requested.iter().map(|key| key.as_bytes()));
    if requested.is_empty() {
        return Ok(found);
    }
    let keys: serde_json::Value = requested.into_iter().collect();
    let mut statement = connection.prepare_cached(select_many)?;
    let mut rows = statement.query([keys.to_string()])?;
    while let Some(row) = rows.next().map_err(|error| QueryError::while_running(connection, select_many, error))? {
        if let Some(key) = column_bytes(connection, row.get_ref(0)?)? {
            found.add(&key, read_value(connection, select.config.format, row, value_start)?);
        }
    }
    Ok(found)
}
