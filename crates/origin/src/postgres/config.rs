//! [`PostgresConfig`]: the settings of a PostgreSQL origin.

use std::{path::PathBuf, sync::Arc};

use super::{statement::SqlStatements, url::PostgresUrl};
use crate::{
    ConfigError, SqlFormat,
    sql::{KeyPattern, check_other_statements, has_parameter, no_upsert_error, with_line_feeds},
};

/// The default pool size. Databases perform better with few connections, and ten nodes with ten each fit PostgreSQL's
/// default limit.
const CONNECTIONS_MAX: usize = 10;

/// The default batch size, chosen for the same reasons as in [`SqliteConfig`](crate::SqliteConfig).
const BATCH_LEN_MAX: usize = 100;

/// The connection settings and SQL statements of a [`PostgresOrigin`](super::PostgresOrigin).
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
    pub(super) url: String,
    listen_url: Option<String>,
    pub(super) ca_file: Option<PathBuf>,
    pub(super) key: Option<String>,
    pub(super) sql: SqlStatements,
    pub(super) follows: bool,
    pub(super) batch_len_max: usize,
    pub(super) connections_max: usize,
    pub(super) reads_back: bool,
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
            listen_url: None,
            ca_file: None,
            key: None,
            follows: false,
            sql: SqlStatements {
                select: with_line_feeds(&select.into()).into(),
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

    /// Sets the form of the keys, such as `{category}:{page}`. `select` takes their parts as `$1`, `$2` and so on, and a
    /// key of another form is not found. In each part but the last, a backslash must precede a backslash and the
    /// separator's first character. Such an origin is read-only, and has no `select_many`. A part may be an array such
    /// as `{1,2}`. A `select` without parameters needs no form, and has the only key `all`.
    #[must_use]
    pub fn key(mut self, pattern: impl Into<String>) -> Self {
        self.key = Some(pattern.into());
        self
    }

    /// Keeps the group's values current by following the server's logical replication. The owner of the tables first runs the
    /// statements of [`PostgresOrigin::explain`](super::PostgresOrigin::explain). While the query is not followed, every
    /// get goes to the database.
    #[must_use]
    pub const fn follow(mut self, is_on: bool) -> Self {
        self.follows = is_on;
        self
    }

    /// Sets the URL at which changes are followed. That needs the server itself, so set this if `url` is a pooler.
    #[must_use]
    pub fn listen_url(mut self, url: impl Into<String>) -> Self {
        self.listen_url = Some(url.into());
        self
    }

    /// Sets the statement for batch loads. It takes an array of keys as `$1` and returns key and value columns, in any
    /// row order.
    ///
    /// Keys missing from the result are looked up with `select`, because the database may return a key in a different
    /// form. For example, a `char(n)` column pads `42` with spaces.
    ///
    /// The statement is used only if its text shows that its first column is the key, and that it has all conditions of
    /// `select`. Otherwise the origin logs a warning, and loads each key with `select`.
    #[must_use]
    pub fn select_many(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.select_many = Some(with_line_feeds(&statement.into()).into());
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
        self.sql.upsert = Some(with_line_feeds(&statement.into()).into());
        self
    }

    /// Sets the statement that deletes a value. It takes the key as `$1` and optionally the version as `$3`. A fenced
    /// delete that changes no rows is a conflict only if `select` still finds a value.
    ///
    /// Deleting a row loses its version, so a delayed older write could restore the value. To prevent that, keep the
    /// row: `UPDATE users SET body = NULL, version = $3 WHERE id = $1 AND version <= $3`.
    #[must_use]
    pub fn delete(mut self, statement: impl Into<Box<str>>) -> Self {
        self.sql.delete = Some(with_line_feeds(&statement.into()).into());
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
        self.sql.upsert_many = Some(with_line_feeds(&statement.into()).into());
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
    /// The origins of a node that have the same `url` and `ca_file` share one pool, whose size is the largest of their
    /// limits. Up to half of it is held back for those that use no connection at the moment. An origin belongs to the
    /// first node that uses it in a group, directly or in the task of your loader or store. Until then it has its own pool.
    #[must_use]
    pub const fn connections_max(mut self, connections: usize) -> Self {
        self.connections_max = connections;
        self
    }

    /// Validates the settings without accessing files or the network.
    ///
    /// # Errors
    ///
    /// Fails if `url`, `listen_url`, `key`, `upsert_many`, `batch_len_max` or `connections_max` is invalid, or if `key`
    /// or `format` rules out a statement.
    pub fn check(&self) -> Result<(), ConfigError> {
        self.parse()?;
        self.parse_listen_url().map(drop)
    }

    /// Returns where changes are followed.
    pub(super) fn parse_listen_url(&self) -> Result<PostgresUrl, ConfigError> {
        let Some(url) = &self.listen_url else { return PostgresUrl::parse(&self.url) };
        PostgresUrl::parse(url).map_err(|error| ConfigError::new("listen_url", error.message()))
    }

    /// Validates the settings, and parses the URL and the form of the keys.
    pub(super) fn parse(&self) -> Result<(PostgresUrl, Arc<KeyPattern>), ConfigError> {
        if self.batch_len_max == 0 {
            return Err(ConfigError::new("batch_len_max", "must be at least 1"));
        }
        if self.connections_max == 0 {
            return Err(ConfigError::new("connections_max", "must be at least 1"));
        }
        if self.sql.upsert.is_none() && self.sql.upsert_many.is_some() {
            return Err(no_upsert_error());
        }
        let pattern = self.parse_key()?;
        let SqlStatements { select_many, upsert, delete, format, .. } = &self.sql;
        let other = [("select_many", select_many), ("upsert", upsert), ("delete", delete)];
        check_other_statements(&pattern, *format, other.map(|(setting, sql)| (setting, sql.is_some())))?;
        Ok((PostgresUrl::parse(&self.url)?, pattern))
    }

    pub(super) fn parse_key(&self) -> Result<Arc<KeyPattern>, ConfigError> {
        KeyPattern::parse(self.key.as_deref(), has_parameter(&self.sql.select, &['$']))
    }
}

/// Omits the URL, which may contain secrets.
impl std::fmt::Debug for PostgresConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresConfig").field("sql", &self.sql).finish_non_exhaustive()
    }
}
