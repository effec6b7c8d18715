//! [`PostgresOrigin`]: a row a key, in a PostgreSQL database.

mod cancel;
mod channel_binding;
mod column_type;
mod listen;
mod notification;
mod pool;
mod pooler;
mod servers;
mod statement;
mod store;
mod tls;
mod url;

use std::{borrow::Cow, collections::HashMap, path::PathBuf};

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use larder_core::{Error, Key, LoadError, LoadRequest, Loaded, Loader};
use tokio_postgres::{Client, Row};

pub use listen::PostgresChanges;

use self::{
    column_type::ColumnValue,
    pool::{ConnectError, PooledConnection, PostgresPool},
    servers::PostgresServers,
    statement::{PreparedSelect, SqlStatements, is_stale_statement},
    tls::PostgresTls,
    url::PostgresUrl,
};
use crate::{ConfigError, too_large};

/// Connections at once unless set otherwise. A database does the more the fewer ask it at a time; ten for each of ten nodes are what
/// PostgreSQL takes as it comes.
const CONNECTIONS_MAX: usize = 10;

/// Keys in one batch unless set otherwise; see [`SqliteConfig`](crate::SqliteConfig) for why.
const BATCH_LEN_MAX: usize = 100;

/// Where a [`PostgresOrigin`] looks, and how it asks.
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
}

impl PostgresConfig {
    /// `url` is that of a database as libpq takes it, `postgres://user:password@host:port/database?…` or words such as
    /// `host=/run/postgresql dbname=users`.
    ///
    /// With `sslmode=require` and `verify-full` the connection is by TLS, with `disable` it is not, and with `prefer` it is if the server has
    /// it; the server's certificate and its name are checked in any case, but for `verify-ca`, which leaves the name unchecked. Unless the
    /// URL says otherwise it is `disable` for sockets and for addresses of this machine, else `prefer`. `channel_binding=require` binds the
    /// password's exchange to the certificate.
    ///
    /// Of several hosts the first that can be reached is used; `target_session_attrs=read-write` finds the one that takes writes. A pooler
    /// that lends its connections for a transaction each, such as PgBouncer, is noticed, and nothing is left prepared there.
    ///
    /// `select` gets the key as `$1` and returns one column, the value; of several rows the first counts. Either may be text, bytes
    /// (`bytea`), JSON, an integer or a UUID: numbers as PostgreSQL writes them, UUIDs with hyphens, in any case. A key that can't be of
    /// the type of `$1` is nothing, such as `x` or `042` where an integer is asked for, or bytes that are not UTF-8 where text is.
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
            },
            batch_len_max: BATCH_LEN_MAX,
            connections_max: CONNECTIONS_MAX,
        }
    }

    /// Trusts the certificates in this PEM file, instead of the system's or those of the URL's `sslrootcert`.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// A statement for many keys at once: it gets them as `$1`, an array, and returns two columns, key and value, in any order of
    /// rows.
    ///
    /// A key that no row has is asked for by `select`, which has the last word: a column of `char(n)` returns `42` and blanks where
    /// `42` was asked for.
    #[must_use]
    pub fn select_many(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.select_many = Some(statement.into());
        self
    }

    /// A statement that writes a value: it gets the key as `$1`, the value as `$2` and, if it names it, the version as `$3`.
    ///
    /// The version is text of 24 hexadecimal digits, later ones greater. A statement that names it *fences*: it must write only
    /// what is not older than what is there, and if it changed no row that is taken for a conflict. Let it take the version that is
    /// there once more (`>=`), so that a write can be repeated; see the example above.
    #[must_use]
    pub fn upsert(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.upsert = Some(statement.into());
        self
    }

    /// A statement that deletes a value: it gets the key as `$1` and, if it names it, the version as `$3`. One that fences and changed
    /// no row is a conflict only if `select` then finds a value.
    ///
    /// A row that is deleted forgets its version. Where a write that was overtaken by a deletion must not bring the value back, keep
    /// the row, such as with `UPDATE users SET body = NULL, version = $3 WHERE id = $1 AND version <= $3`.
    #[must_use]
    pub fn delete(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.delete = Some(statement.into());
        self
    }

    /// A statement that writes many values: as [`upsert`](Self::upsert), with three arrays that belong together by their places, such
    /// as
    ///
    /// ```sql
    /// INSERT INTO users (id, body, version) SELECT * FROM unnest($1::text[], $2::text[], $3::text[]) ON CONFLICT (id) DO UPDATE
    /// SET body = excluded.body, version = excluded.version WHERE excluded.version >= users.version
    /// ```
    ///
    /// If one of the batch is refused or a conflict, nothing of it is kept and each is written alone, so that none holds up another.
    #[must_use]
    pub fn upsert_many(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.upsert_many = Some(statement.into());
        self
    }

    /// How many keys `select_many` and `upsert_many` get at once; 100 unless set, at least 1.
    #[must_use]
    pub const fn batch_len_max(mut self, len: usize) -> Self {
        self.batch_len_max = len;
        self
    }

    /// How many connections there are at most; 10 unless set, at least 1. What finds none free waits.
    #[must_use]
    pub const fn connections_max(mut self, connections: usize) -> Self {
        self.connections_max = connections;
        self
    }

    /// Whether an origin can be made of these settings, as far as they say it themselves: no file is read, and nobody is asked.
    ///
    /// # Errors
    ///
    /// Of the settings `url`, `upsert_many`, `batch_len_max` and `connections_max`.
    pub fn check(&self) -> Result<(), ConfigError> {
        self.parse_url().map(drop)
    }

    /// The servers, if the settings go together.
    fn parse_url(&self) -> Result<PostgresUrl, ConfigError> {
        if self.batch_len_max == 0 {
            return Err(ConfigError::new("batch_len_max", "is 0: give it at least 1"));
        }
        if self.connections_max == 0 {
            return Err(ConfigError::new("connections_max", "is 0: give it at least 1"));
        }
        if self.sql.upsert.is_none() && self.sql.upsert_many.is_some() {
            return Err(ConfigError::new(
                "upsert_many",
                "needs upsert beside it, for what it can't take: set that too",
            ));
        }
        PostgresUrl::parse(&self.url)
    }
}

/// The URL may hold secrets: it is not shown.
impl std::fmt::Debug for PostgresConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresConfig").field("sql", &self.sql).finish_non_exhaustive()
    }
}

/// A PostgreSQL database that is asked for each key with a statement of its own.
///
/// NULL, or no row, is nothing. Connections are made when they are first needed, with the statements prepared, and kept. Where tables have
/// changed since, the statements are prepared anew and run again. A query whose load is given up is cancelled at the server, and its
/// connection ended. A value over the limit is refused once it has come. Needs a tokio runtime with time and I/O.
///
/// With `upsert` or `delete` it is a [`Store`](larder_core::Store) too ([`takes_writes`](Self::takes_writes)). Each change is a transaction
/// of its own. An error that the server tells of a statement, such as a constraint's, is a refusal: the statement is undone. What
/// became of a change is unknown if the connection breaks, or if the server itself fails or stops.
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
///     println!("PostgreSQL is away: mistakes in the statements will show later");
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
    sql: SqlStatements,
    batch_len_max: usize,
}

impl PostgresOrigin {
    /// Sets the origin up, without asking it anything yet: see [`check`](Self::check).
    ///
    /// # Errors
    ///
    /// Of the settings `url`, `ca_file`, `upsert_many`, `batch_len_max` and `connections_max`.
    pub fn new(config: PostgresConfig) -> Result<Self, ConfigError> {
        let target = config.parse_url()?;
        let tls = PostgresTls::new(&target.security, config.ca_file.as_deref())?;
        let PostgresConfig { sql, batch_len_max, connections_max, .. } = config;
        Ok(Self {
            pool: PostgresPool::new(PostgresServers::new(target, tls), sql.clone(), connections_max),
            sql,
            batch_len_max,
        })
    }

    /// Connects to the database and checks the statements against its tables; `false` if it can't be reached now. Then they are checked
    /// with the first connection, and what is wrong with them fails loads.
    ///
    /// # Errors
    ///
    /// Of the settings `url`, if the server doesn't let us in, `select`, `select_many`, `upsert`, `delete` and `upsert_many`.
    pub async fn check(&self) -> Result<bool, ConfigError> {
        match self.pool.acquire_verified().await {
            Ok(connection) => connection.release(),
            Err(ConnectError::Unavailable(_)) => return Ok(false),
            Err(ConnectError::Misconfigured(error)) => return Err(error),
        }
        Ok(true)
    }

    /// Whether it has a statement that writes. Without one, every change is refused.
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
            let mut connection = self.pool.acquire().await.map_err(Error::from)?;
            refresh_types_for_keys(&mut connection, &[&request.key]).await?;
            let mut found = select_one(&connection, &request.key).await;
            if let Err(error) = &found
                && is_stale_statement(error)
                && connection.reprepare(Some(error)).await
            {
                found = select_one(&connection, &request.key).await;
            }
            match found {
                Ok(value) => {
                    connection.release();
                    Ok(into_loaded(value, request.value_len_max)?)
                }
                Err(error) => {
                    connection.release_after_error(&error);
                    Err(load_error(&error).into())
                }
            }
        })
    }

    fn batch_len_max(&self) -> usize {
        if self.sql.select_many.is_some() { self.batch_len_max } else { 1 }
    }

    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async move {
            let mut connection = self.pool.acquire().await.map_err(Error::from)?;
            let keys: Vec<&Key> = requests.iter().map(|request| &request.key).collect();
            refresh_types_for_keys(&mut connection, &keys).await?;
            let mut found = select_all(&connection, &keys).await;
            if let Err(error) = &found
                && is_stale_statement(error)
                && connection.reprepare(Some(error)).await
            {
                found = select_all(&connection, &keys).await;
            }
            match found {
                Ok(found) => {
                    connection.release();
                    let results = requests.iter().zip(found);
                    Ok(results.map(|(request, value)| Ok(into_loaded(value, request.value_len_max)?)).collect())
                }
                Err(error) => {
                    connection.release_after_error(&error);
                    Err(load_error(&error).into())
                }
            }
        })
    }
}

/// What a query found, or why it failed.
type QueryResult<T> = Result<T, tokio_postgres::Error>;

/// Where a column can't have one of the keys, sees whether it can by now: nothing else would tell that an `int` has become a `bigint`.
async fn refresh_types_for_keys(connection: &mut PooledConnection, keys: &[&Key]) -> Result<(), Error> {
    if !keys.iter().all(|key| connection.prepared().select.key_type.can_hold(key.as_bytes())) {
        // If the server refuses to say it, they are nothing, as before.
        let _reprepared = connection.reprepare(None).await;
    }
    if connection.is_poisoned() {
        return Err(Error::origin("the PostgreSQL origin can't be reached: see that it runs"));
    }
    Ok(())
}

/// The value of `key`, `None` if there is none.
async fn select_one(connection: &PooledConnection, key: &Key) -> QueryResult<Option<Bytes>> {
    let select = &connection.prepared().select;
    if !select.key_type.can_hold(key.as_bytes()) {
        return Ok(None);
    }
    let rows = select.run(connection.client(), key.as_bytes()).await?;
    rows.first().map_or(Ok(None), |row| copy_column(row, 0))
}

/// A row's value. What the connection has read is part of a larger buffer.
fn copy_column(row: &Row, index: usize) -> QueryResult<Option<Bytes>> {
    Ok(row.try_get::<_, Option<ColumnValue<'_>>>(index)?.map(|ColumnValue(value)| Bytes::copy_from_slice(&value)))
}

/// The values of all keys, in their order.
async fn select_all(connection: &PooledConnection, keys: &[&Key]) -> QueryResult<Vec<Option<Bytes>>> {
    let mut found = match &connection.prepared().select_many {
        Some(select_many) => select_batch(connection.client(), select_many, keys).await?,
        None => vec![None; keys.len()],
    };
    // All of those that no row has are on their way at once.
    let missing = keys.iter().zip(&mut found).filter(|(_, found)| found.is_none());
    let lookups = missing.map(async |(key, found)| {
        *found = Some(select_one(connection, key).await?);
        Ok::<_, tokio_postgres::Error>(())
    });
    try_join_all(lookups).await?;
    Ok(found.into_iter().map(Option::flatten).collect())
}

/// What `select_many` has rows for, in the order of the keys.
async fn select_batch(
    client: &Client,
    select_many: &PreparedSelect,
    keys: &[&Key],
) -> QueryResult<Vec<Option<Option<Bytes>>>> {
    let key_type = select_many.key_type;
    let valid_keys = keys.iter().map(|key| key.as_bytes()).filter(|key| key_type.can_hold(key));
    // A row's value, once there is one. A key that nobody asked for is the database's own spelling of one that was.
    let mut found: HashMap<_, Option<Option<Bytes>>> =
        valid_keys.map(|key| (key_type.canonicalize(key), None)).collect();
    if !found.is_empty() {
        let requested: Vec<&[u8]> = found.keys().map(|key| &**key).collect();
        for row in select_many.run_many(client, &requested).await? {
            let key = row.try_get::<_, Option<ColumnValue<'_>>>(0)?.map_or(Cow::default(), |ColumnValue(key)| key);
            if let Some(first @ None) = found.get_mut(&*key) {
                *first = Some(copy_column(&row, 1)?);
            }
        }
    }
    Ok(keys.iter().map(|key| found.get(&key_type.canonicalize(key.as_bytes())).cloned().flatten()).collect())
}

fn into_loaded(value: Option<Bytes>, len_max: usize) -> Result<Loaded, Error> {
    match value {
        None => Ok(Loaded::nothing()),
        Some(value) if value.len() > len_max => Err(too_large(len_max)),
        Some(value) => Ok(Loaded::value(value)),
    }
}

/// The server's words may hold anything: its log has them.
fn load_error(error: &tokio_postgres::Error) -> Error {
    match error.as_db_error() {
        Some(db_error) => {
            let code = db_error.code().code();
            let error = Error::origin(format_args!(
                "the PostgreSQL origin's query failed (SQLSTATE {code}): see its statements and its log"
            ));
            // 22: a value that can't be; 23: a constraint. Other rows are well.
            if ["22", "23"].contains(&&code[..2]) { error.about_one_key() } else { error }
        }
        None => Error::origin(format_args!(
            "the PostgreSQL origin broke off its answer ({}): see its log",
            crate::root_cause(error)
        )),
    }
}
