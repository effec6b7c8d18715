//! [`PostgresOrigin`]: stores each key as a row in a PostgreSQL database.

mod cancel;
pub(crate) mod changes;
mod column_type;
mod connections;
mod key_precision;
mod key_type;
mod lock_wait;
mod pool;
mod pooler;
mod procedure;
mod quota;
mod rejection;
mod role;
mod row;
mod servers;
mod spelling;
mod statement;
mod store;
mod tls;
mod url;

use std::{path::PathBuf, sync::OnceLock};

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use larder_core::{Error, Key, LoadError, LoadRequest, Loaded, Loader, internal::KeySpelling};
use tokio_postgres::{Row, error::DbError};

pub use changes::PostgresChanges;

use self::{
    column_type::ColumnValue,
    connections::SharedConnections,
    key_type::KeyType,
    lock_wait::WriteTurns,
    pool::{ConnectError, PooledConnection, PostgresPool},
    quota::Purpose,
    servers::PostgresServers,
    spelling::find_unknown_spellings,
    statement::{PreparedSelect, SqlStatements, is_stale_statement},
    tls::PostgresTls,
    url::PostgresUrl,
};
use crate::{
    ConfigError, SqlFormat,
    sql::{BatchRows, KeyRows, KeyUse, define_reads, no_upsert_error, warn_of_unknown_spellings},
};

/// The default pool size. Databases perform better with few connections, and ten nodes with ten each fit PostgreSQL's
/// default limit.
const CONNECTIONS_MAX: usize = 10;

/// The default batch size, chosen for the same reasons as in [`SqliteConfig`](crate::SqliteConfig).
const BATCH_LEN_MAX: usize = 100;

/// The connection settings and SQL statements of a [`PostgresOrigin`].
///
/// # Examples
///
/// ```
/// use larder_origin::{PostgresConfig, PostgresOrigin};
///
/// let url = "postgres://larder:secret@db.internal/users";
/// let config = PostgresConfig::new(url, "SELECT body FROM users WHERE id = $1")
///     .select_many("SELECT id, body FROM users WHERE id = ANY($1)")
///     .upsert(
///         "INSERT INTO users (id, body, version) VALUES ($1, $2, $3) ON CONFLICT (id) DO UPDATE
///          SET body = excluded.body, version = excluded.version WHERE excluded.version >= users.version",
///     )
///     .delete("DELETE FROM users WHERE id = $1 AND version <= $3");
/// let origin = PostgresOrigin::new(config)?;
/// # Ok::<(), larder_origin::ConfigError>(())
/// ```
#[derive(Clone)]
pub struct PostgresConfig {
    url: String,
    ca_file: Option<PathBuf>,
    sql: SqlStatements,
    batch_len_max: usize,
    connections_max: usize,
    reads_back: bool,
}

impl PostgresConfig {
    /// Creates a configuration. `url` is a libpq connection string, such as
    /// `postgres://user:password@host:port/database?…` or `host=/run/postgresql dbname=users`.
    ///
    /// `sslmode=require` and `verify-full` always use TLS, `disable` never does, and `prefer` does if the server
    /// supports it. The server's certificate and host name are always verified, except that `verify-ca` skips the name.
    /// The default is `disable` for Unix sockets and loopback addresses, and `prefer` otherwise.
    /// `channel_binding=require` binds authentication to the certificate.
    ///
    /// With several hosts or addresses, only the primary is used, unless `target_session_attrs` says otherwise. If the
    /// URL has one name, and all its addresses answer as standbys, those are used.
    ///
    /// Transaction poolers such as PgBouncer are detected, and no prepared statements are left on them.
    ///
    /// `select` takes the key as `$1` and returns the value as its only column. If it finds several rows, the load
    /// fails.
    ///
    /// Keys and values may be text, `bytea`, JSON, integers in canonical form, or hyphenated UUIDs in either case. Keys
    /// may also be dates and timestamps in ISO 8601, decimal numbers, IP addresses or an enum's labels. A key that is
    /// invalid for the type of `$1` is not found: for example `x` or `042` for an integer, or invalid UTF-8 for text.
    pub fn new(url: impl Into<String>, select: impl Into<Box<str>>) -> Self {
        Self {
            url: url.into(),
            ca_file: None,
            sql: SqlStatements {
                select: select.into(),
                select_many: None,
                upsert: None,
                delete: None,
                upsert_many: None,
                format: SqlFormat::Value,
            },
            batch_len_max: BATCH_LEN_MAX,
            connections_max: CONNECTIONS_MAX,
            reads_back: true,
        }
    }

    /// Trusts the certificates in this PEM file, instead of the system's or those of the URL's `sslrootcert`.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Sets the statement for batch loads. It takes an array of keys as `$1` and returns key and value columns, in any
    /// row order.
    ///
    /// Keys missing from the result are looked up with `select`, because the database may return a key in a different
    /// form. For example, a `char(n)` column pads `42` with spaces.
    #[must_use]
    pub fn select_many(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.select_many = Some(statement.into());
        self
    }

    /// Sets the statement that writes a value. It takes the key as `$1`, the value as `$2` and optionally the version
    /// as `$3`.
    ///
    /// The version is a string of 24 hexadecimal digits that sorts in version order. A statement that uses it *fences*:
    /// it must not overwrite a newer version, and changing no rows counts as a conflict. Compare with `>=` so that
    /// writes can be retried, as in the [`PostgresConfig`] example.
    #[must_use]
    pub fn upsert(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.upsert = Some(statement.into());
        self
    }

    /// Sets the statement that deletes a value. It takes the key as `$1` and optionally the version as `$3`. A fenced
    /// delete that changes no rows is a conflict only if `select` still finds a value.
    ///
    /// Deleting a row loses its version, so a delayed older write could restore the value. To prevent that, keep the
    /// row: `UPDATE users SET body = NULL, version = $3 WHERE id = $1 AND version <= $3`.
    #[must_use]
    pub fn delete(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.delete = Some(statement.into());
        self
    }

    /// Sets the statement for batch writes. Like [`upsert`](Self::upsert), but its parameters are parallel arrays:
    ///
    /// ```sql
    /// INSERT INTO users (id, body, version) SELECT * FROM unnest($1::text[], $2::text[], $3::text[]) ON CONFLICT (id) DO UPDATE
    /// SET body = excluded.body, version = excluded.version WHERE excluded.version >= users.version
    /// ```
    ///
    /// If any write is refused or conflicts, the batch is rolled back and split up, so that the other writes still
    /// succeed. A procedure that commits by itself could not be rolled back, so its batches are written with `upsert`.
    #[must_use]
    pub fn upsert_many(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.upsert_many = Some(statement.into());
        self
    }

    /// Sets how a row becomes a value. By default, its only column is the value.
    #[must_use]
    pub const fn format(mut self, format: SqlFormat) -> Self {
        self.sql.format = format;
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

    /// Sets the maximum number of connections. Defaults to 10; must be at least 1. Requests wait when all are in use.
    /// Writes leave a quarter of them to loads.
    ///
    /// The origins of a process that have the same `url` and `ca_file` share one pool, whose size is the largest of
    /// their limits. Up to half of it is held back for those that use no connection at the moment.
    #[must_use]
    pub const fn connections_max(mut self, connections: usize) -> Self {
        self.connections_max = connections;
        self
    }

    /// Validates the settings without accessing files or the network.
    ///
    /// # Errors
    ///
    /// Fails if `url`, `upsert_many`, `batch_len_max` or `connections_max` is invalid.
    pub fn check(&self) -> Result<(), ConfigError> {
        self.parse_url().map(drop)
    }

    /// Validates the settings and parses the URL.
    fn parse_url(&self) -> Result<PostgresUrl, ConfigError> {
        if self.batch_len_max == 0 {
            return Err(ConfigError::new("batch_len_max", "must be at least 1"));
        }
        if self.connections_max == 0 {
            return Err(ConfigError::new("connections_max", "must be at least 1"));
        }
        if self.sql.upsert.is_none() && self.sql.upsert_many.is_some() {
            return Err(no_upsert_error());
        }
        PostgresUrl::parse(&self.url)
    }
}

/// Omits the URL, which may contain secrets.
impl std::fmt::Debug for PostgresConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresConfig").field("sql", &self.sql).finish_non_exhaustive()
    }
}

/// An origin that loads values from PostgreSQL with configurable SQL statements.
///
/// NULL or no row means not found. Connections are opened on demand and pooled with their prepared statements. After a
/// schema change, statements are prepared again and retried. Dropping a load cancels its query on the server and closes
/// the connection. Oversized values are rejected after they are received. Requires a tokio runtime with time and I/O
/// enabled.
///
/// With `upsert` or `delete` set, it also works as a [`Store`](larder_core::Store) (see
/// [`takes_writes`](Self::takes_writes)). Each write is its own transaction. A statement error, such as a constraint
/// violation, rolls the write back. The outcome is unknown if the connection breaks or the server fails
/// or stops.
///
/// # Examples
///
/// ```no_run
/// use larder_core::{Found, Key, LoadRequest, Loader};
/// use larder_origin::{PostgresConfig, PostgresOrigin};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// let config = PostgresConfig::new("postgres://larder@127.0.0.1/users", "SELECT body FROM users WHERE id = $1");
/// let origin = PostgresOrigin::new(config)?;
/// if !origin.check().await? {
///     println!("PostgreSQL is unreachable: the statements will be checked later");
/// }
/// let request = LoadRequest {
///     key: Key::new("42")?,
///     previous: None,
///     value_len_max: 8 << 20,
///     deadline: tokio::time::Instant::now() + std::time::Duration::from_secs(10),
/// };
/// if let Found::Value(value) = origin.load(request).await?.found {
///     println!("{} bytes", value.len());
/// }
/// # Ok(())
/// # }
/// ```
pub struct PostgresOrigin {
    pool: PostgresPool,
    write_turns: WriteTurns,
    sql: SqlStatements,
    batch_len_max: usize,
    reads_back: bool,
    address: Box<str>,
    definition: String,
    source: String,
    unknown_spellings: OnceLock<&'static str>,
}

impl PostgresOrigin {
    /// Creates the origin without connecting. Use [`check`](Self::check) to test it.
    ///
    /// # Errors
    ///
    /// Fails if `url`, `ca_file`, `upsert_many`, `batch_len_max` or `connections_max` is invalid.
    pub fn new(config: PostgresConfig) -> Result<Self, ConfigError> {
        let target = config.parse_url()?;
        let tls = PostgresTls::new(&target.security, config.ca_file.as_deref())?;
        let shared = SharedConnections::of(&target, config.ca_file.as_deref());
        let PostgresConfig { sql, batch_len_max, connections_max, reads_back, .. } = config;
        let login = target.hosts.first();
        let definition = define_reads("postgres", &sql.select, sql.select_many.as_deref(), sql.format)
            .with("database", login.and_then(|login| login.get_dbname()))
            .with("user", login.and_then(|login| login.get_user()))
            .with("options", login.and_then(|login| login.get_options()));
        Ok(Self {
            definition: definition.into_text(),
            source: servers::identify(&target),
            reads_back,
            address: servers::describe(&target),
            pool: PostgresPool::new(shared, PostgresServers::new(target, tls), sql.clone(), connections_max),
            write_turns: WriteTurns::new(connections_max),
            sql,
            batch_len_max,
            unknown_spellings: OnceLock::new(),
        })
    }

    /// Connects and validates the statements against the schema. Returns `false` if the database is unreachable.
    /// Validation then happens on the first connection, and invalid statements make loads fail. Logs a warning if
    /// `select` matches a key in spellings that Larder can't tell from other keys.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects the login in `url`, or if `select`, `select_many`, `upsert`, `delete` or
    /// `upsert_many` is invalid.
    pub async fn check(&self) -> Result<bool, ConfigError> {
        if KeyUse::of(&self.sql.select) == KeyUse::Converted {
            self.report_unknown_spellings("the statement converts the key or its column");
        }
        match self.pool.acquire_verified().await {
            Ok(connection) => {
                if let Some(reason) = find_unknown_spellings(&connection, &self.sql.select).await {
                    self.report_unknown_spellings(reason);
                }
                connection.release();
            }
            Err(ConnectError::Unavailable(_) | ConnectError::NotReady(_)) => return Ok(false),
            Err(ConnectError::Misconfigured(error)) => return Err(error),
        }
        Ok(true)
    }

    fn report_unknown_spellings(&self, reason: &'static str) {
        if self.unknown_spellings.set(reason).is_ok() {
            warn_of_unknown_spellings(&self.sql.select, reason);
        }
    }

    /// Returns true if `upsert` or `delete` is set. Otherwise all writes are refused.
    #[must_use]
    pub const fn takes_writes(&self) -> bool {
        self.sql.upsert.is_some() || self.sql.delete.is_some()
    }
}

impl std::fmt::Debug for PostgresOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresOrigin").field("sql", &self.sql).finish_non_exhaustive()
    }
}

impl Loader for PostgresOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move {
            let mut connection = self.pool.acquire(Purpose::Load).await.map_err(Error::from)?;
            refresh_types_for_keys(&mut connection, &[&request.key]).await?;
            let mut found = select_one(&connection, &request.key).await;
            if let Err(error) = &found
                && is_stale_statement(error)
                && connection.reprepare(Some(error)).await
            {
                found = select_one(&connection, &request.key).await;
            }
            connection.release_after(found.as_ref().err());
            let rows = found.map_err(|error| load_error(&error))?;
            Ok(rows.into_loaded(self.sql.reads(), request.value_len_max)?)
        })
    }

    fn definition(&self) -> Option<String> {
        Some(self.definition.clone())
    }

    fn source_id(&self, _salt: u64) -> Option<Vec<u8>> {
        Some(self.source.clone().into_bytes())
    }

    fn address(&self) -> Option<&str> {
        Some(&self.address)
    }

    fn key_spelling(&self, key: &Key) -> KeySpelling {
        let Some(key_type) = self.pool.key_type() else { return KeyType::guess_spelling(key) };
        let has_other_case = |char: char| !char.is_ascii() && (char.is_lowercase() || char.is_uppercase());
        if key_type == KeyType::Citext && str::from_utf8(key.as_bytes()).is_ok_and(|key| key.contains(has_other_case)) {
            self.report_unknown_spellings("the database also ignores the case of letters outside ASCII");
        }
        key_type.spelling(key)
    }

    fn unknown_spellings(&self) -> Option<&'static str> {
        self.unknown_spellings.get().copied()
    }

    fn learn_key_spellings(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.pool.learn_key_type())
    }

    fn batch_len_max(&self) -> usize {
        if self.sql.select_many.is_some() { self.batch_len_max } else { 1 }
    }

    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async move {
            let mut connection = self.pool.acquire(Purpose::Load).await.map_err(Error::from)?;
            let keys: Vec<&Key> = requests.iter().map(|request| &request.key).collect();
            refresh_types_for_keys(&mut connection, &keys).await?;
            let mut found = select_all(&connection, &keys).await;
            if let Err(error) = &found
                && is_stale_statement(error)
                && connection.reprepare(Some(error)).await
            {
                found = select_all(&connection, &keys).await;
            }
            connection.release_after(found.as_ref().err());
            let results = requests.iter().zip(found.map_err(|error| load_error(&error))?);
            Ok(results.map(|(request, rows)| Ok(rows.into_loaded(self.sql.reads(), request.value_len_max)?)).collect())
        })
    }
}

type QueryResult<T> = Result<T, tokio_postgres::Error>;

/// Returns whether the server has rejected a key as no label of its enum.
fn is_unknown_label(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_some_and(|error| error.routine() == Some("enum_recv"))
}

/// Prepares the statements again if a key doesn't fit its column. This is the only way to notice that an `int` was
/// widened to `bigint`.
async fn refresh_types_for_keys(connection: &mut PooledConnection, keys: &[&Key]) -> Result<(), Error> {
    if !keys.iter().all(|key| connection.prepared().select.key_type.can_hold(key.as_bytes())) {
        // If this fails, the keys that don't fit are still treated as not found.
        let _reprepared = connection.reprepare(None).await;
    }
    if connection.is_poisoned() {
        return Err(Error::origin("the PostgreSQL origin can't be reached: check that it is running"));
    }
    Ok(())
}

/// Runs `select` for `key`.
async fn select_one(connection: &PooledConnection, key: &Key) -> QueryResult<KeyRows> {
    let select = &connection.prepared().select;
    if !select.key_type.can_hold(key.as_bytes()) {
        return Ok(KeyRows::default());
    }
    let rows = match select.run(connection.client(), key.as_bytes()).await {
        Err(error) if is_unknown_label(&error) => return Ok(KeyRows::default()),
        rows => rows?,
    };
    let first = rows.first().map_or(Ok(None), |row| copy_column(row, 0))?;
    Ok(KeyRows::selected(first, rows.len() > 1))
}

/// Copies a column out of the connection's larger read buffer.
fn copy_column(row: &Row, index: usize) -> QueryResult<Option<Bytes>> {
    Ok(row.try_get::<_, Option<ColumnValue<'_>>>(index)?.map(|ColumnValue(value)| Bytes::copy_from_slice(&value)))
}

/// Returns the rows of `keys`, in order.
async fn select_all(connection: &PooledConnection, keys: &[&Key]) -> QueryResult<Vec<KeyRows>> {
    let mut found = match &connection.prepared().select_many {
        Some(select_many) => match select_batch(connection, select_many, keys).await {
            Err(error) if is_unknown_label(&error) => vec![None; keys.len()],
            found => found?,
        },
        None => vec![None; keys.len()],
    };
    // Look up the keys that the batch missed, pipelining the queries.
    let missing = keys.iter().zip(&mut found).filter(|(_, found)| found.is_none());
    let lookups = missing.map(async |(key, found)| {
        *found = Some(select_one(connection, key).await?);
        Ok::<_, tokio_postgres::Error>(())
    });
    try_join_all(lookups).await?;
    Ok(found.into_iter().map(Option::unwrap_or_default).collect())
}

/// Runs `select_many` and returns one result per key, which is `None` if the key has to be looked up with `select`.
async fn select_batch(
    connection: &PooledConnection,
    select_many: &PreparedSelect,
    keys: &[&Key],
) -> QueryResult<Vec<Option<KeyRows>>> {
    let key_type = select_many.key_type;
    let parsed: Vec<_> = keys.iter().map(|key| key_type.parse(key.as_bytes())).collect();
    let mut found = BatchRows::new(parsed.iter().flatten().map(|key| &**key));
    let requested = found.keys();
    if !requested.is_empty() {
        for row in select_many.run_many(connection.client(), &requested).await? {
            let first = copy_column(&row, 0)?.unwrap_or_default();
            let keyed = match select_many.row_key {
                None => Some((first, copy_column(&row, 1)?)),
                Some(row_key) => row_key.split(&first).map(|(key, value)| (key, Some(value))),
            };
            let Some((key, value)) = keyed else { continue };
            if let Some(key) = key_type.parse(&key) {
                found.add(&key, value);
            }
        }
    }
    Ok(parsed.iter().map(|key| found.get(key.as_deref()?)).collect())
}

/// Returns an error's SQLSTATE as five ASCII characters. A server or a proxy can send any text in its place.
fn sqlstate(error: &DbError) -> &str {
    let code = error.code().code();
    if code.len() == 5 && code.bytes().all(|byte| byte.is_ascii_alphanumeric()) { code } else { "?????" }
}

/// Converts a query error. The server's message may contain sensitive data, so only the log gets it.
fn load_error(error: &tokio_postgres::Error) -> Error {
    match error.as_db_error() {
        Some(db_error) => {
            let code = sqlstate(db_error);
            let error = Error::origin(format_args!(
                "the PostgreSQL origin's query failed (SQLSTATE {code}): see its statements and its log"
            ));
            let error = error.with_reason(db_error.message());
            // Too many rows in a subquery, bad data, a constraint, an oversized result or a function's own exception.
            let is_about_key =
                ["21", "22", "23", "54", "P0"].contains(&&code[..2]) || rejection::is_raised_by_function(code);
            if is_about_key { error.about_one_key() } else { error }
        }
        None => Error::origin(format_args!(
            "the PostgreSQL origin sent an incomplete response ({}): see its log",
            crate::root_cause(error)
        )),
    }
}
