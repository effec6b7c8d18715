//! [`PostgresOrigin`]: stores each key as a row in a PostgreSQL database.

mod cancel;
pub(crate) mod changes;
mod column_type;
mod config;
mod connections;
mod follow;
mod key_type;
mod lock_wait;
mod pool;
mod pooler;
mod procedure;
mod quota;
mod rejection;
mod role;
mod row;
mod select;
mod servers;
mod spelling;
mod statement;
mod store;
mod tls;
mod url;
mod watch;

use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use larder_core::{
    Error, Found, Key, LoadError, LoadRequest, Loaded, Loader, LogLimit,
    internal::{KeySpelling, KeyTags, OriginScope, QueryFeed},
};
use tokio::time::Instant;
use tokio_postgres::error::DbError;

pub use self::{changes::PostgresChanges, config::PostgresConfig, follow::Explanation};
use self::{
    follow::{LoadTerms, QueryFollower, QueryTags},
    key_type::KeyType,
    lock_wait::WriteTurns,
    pool::{ConnectError, PooledConnection, PostgresPool},
    quota::Purpose,
    select::{refresh_types_for_keys, select_all, select_lifetime, select_one},
    servers::Endpoint,
    statement::{SqlStatements, is_stale_statement},
};
use crate::{
    ConfigError, SqlFormat,
    sql::{KeyPattern, KeyRows, Reads, define_reads, define_writes, warn_of_unknown_spellings},
    too_large,
};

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
    endpoint: Endpoint,
    /// Where the changes come from, if the query is followed.
    feed_endpoint: Option<Endpoint>,
    connections_max: usize,
    /// Set once the origin belongs to a node.
    attached: OnceLock<DatabaseAccess>,
    /// Serves the calls before that.
    standalone: OnceLock<DatabaseAccess>,
    write_turns: WriteTurns,
    sql: SqlStatements,
    pattern: Arc<KeyPattern>,
    batch_len_max: usize,
    reads_back: bool,
    address: Box<str>,
    definition: String,
    source: String,
    unknown_spellings: OnceLock<&'static str>,
    lifetime_warnings: LogLimit,
}

/// An origin's share of the connections and of the feed that one [`OriginScope`] has for its database.
struct DatabaseAccess {
    pool: PostgresPool,
    follower: Option<Arc<QueryFollower>>,
}

impl PostgresOrigin {
    /// Creates the origin without connecting. Use [`check`](Self::check) to test it.
    ///
    /// # Errors
    ///
    /// Fails as [`PostgresConfig::check`] does, or if `ca_file` is invalid.
    pub fn new(config: PostgresConfig) -> Result<Self, ConfigError> {
        let (target, pattern) = config.parse()?;
        let endpoint = Endpoint::new(target, config.ca_file.clone())?;
        let feed_url = config.follows.then(|| config.parse_listen_url()).transpose()?;
        let feed_endpoint = feed_url.map(|url| Endpoint::new(url, config.ca_file.clone())).transpose()?;
        let (sql, login) = (&config.sql, endpoint.url.hosts.first());
        let definition = define_reads("postgres", &sql.select, sql.select_many.as_deref(), sql.format)
            .with("database", login.and_then(|login| login.get_dbname()))
            .with("user", login.and_then(|login| login.get_user()))
            .with("options", login.and_then(|login| login.get_options()))
            .with("key", &config.key)
            .with("follow", config.follows.then_some(true));
        let PostgresConfig { sql, batch_len_max, connections_max, reads_back, .. } = config;
        Ok(Self {
            definition: definition.into_text(),
            source: servers::identify(&endpoint.url),
            reads_back,
            address: servers::describe(&endpoint.url),
            endpoint,
            feed_endpoint,
            connections_max,
            attached: OnceLock::new(),
            standalone: OnceLock::new(),
            pattern,
            write_turns: WriteTurns::new(connections_max),
            sql,
            batch_len_max,
            unknown_spellings: OnceLock::new(),
            lifetime_warnings: LogLimit::default(),
        })
    }

    /// Connects and validates the statements against the schema. Returns `false` if the database is unreachable.
    /// Validation then happens on the first connection, and invalid statements make loads fail. Logs a warning if
    /// `select` matches a key in spellings that Larder can't tell from other keys.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects the login in `url`, or if `select`, `select_many`, `upsert`, `delete` or
    /// `upsert_many` is invalid. With `follow`, it also fails if `select` can't be followed, or `url` leads to a standby.
    pub async fn check(&self) -> Result<bool, ConfigError> {
        let checked = self.check_settings().await;
        self.close_standalone_connections();
        checked
    }

    async fn check_settings(&self) -> Result<bool, ConfigError> {
        let DatabaseAccess { pool, follower } = self.access();
        match pool.acquire_verified().await {
            Ok(connection) => {
                // What holds for the empty value holds for all.
                if let Some(reason) = connection.prepared().spellings.iter().find_map(|part| part.why_unknown(b"")) {
                    self.report_unknown_spellings(reason);
                }
                connection.release();
            }
            Err(ConnectError::Unavailable(_) | ConnectError::NotReady(_)) => return Ok(false),
            Err(ConnectError::Misconfigured(error)) => return Err(error),
        }
        if let Some(follower) = follower {
            follower.check_settings().await?;
        }
        Ok(true)
    }

    /// Asks the database how `select` would be followed, and what must be set up for that. This changes nothing.
    ///
    /// # Errors
    ///
    /// Fails without [`follow`](PostgresConfig::follow), if `select` can't be followed, or if the server can't be reached.
    pub async fn explain(&self) -> Result<Explanation, LoadError> {
        let follower = self.access().follower.as_ref().ok_or("the origin does not follow its query: set follow")?;
        let explained = follower.explain().await;
        self.close_standalone_connections();
        explained
    }

    /// Returns the origin's definition together with the statements that write.
    #[doc(hidden)]
    #[must_use]
    pub fn all_statements(&self) -> String {
        let SqlStatements { upsert, upsert_many, delete, .. } = &self.sql;
        define_writes(&self.definition, [upsert, upsert_many, delete].map(Option::as_deref))
    }

    fn access(&self) -> &DatabaseAccess {
        if let Some(attached) = self.attached.get() {
            return attached;
        }
        match OriginScope::current() {
            Some(scope) => self.attach(&scope),
            None => self.standalone.get_or_init(|| self.access_in(&OriginScope::default())),
        }
    }

    fn attach(&self, scope: &OriginScope) -> &DatabaseAccess {
        self.attached.get_or_init(|| {
            let attached = self.access_in(scope);
            if let Some(standalone) = self.standalone.get() {
                attached.pool.succeed(&standalone.pool);
            }
            attached
        })
    }

    fn access_in(&self, scope: &OriginScope) -> DatabaseAccess {
        let Self { endpoint, feed_endpoint, sql, pattern, connections_max, .. } = self;
        let shared = endpoint.shared(scope);
        let pool = PostgresPool::new(shared, endpoint.servers(), sql.clone(), pattern.clone(), *connections_max);
        let follow = |feed| Arc::new(QueryFollower::new(scope, feed, &endpoint.url, &pool, &sql.select));
        let follower = feed_endpoint.as_ref().map(follow);
        DatabaseAccess { pool, follower }
    }

    /// A program may check all its origins before it opens a group, and they must not keep a connection each.
    fn close_standalone_connections(&self) {
        if let Some(standalone) = self.standalone.get() {
            standalone.pool.retire_connections_from_before(Instant::now());
        }
    }

    const fn is_followed(&self) -> bool {
        self.feed_endpoint.is_some()
    }

    fn report_unknown_spellings(&self, reason: &'static str) {
        // A change of a followed row invalidates all spellings of its key.
        if !self.is_followed() && self.unknown_spellings.set(reason).is_ok() {
            warn_of_unknown_spellings(&self.sql.select, reason);
        }
    }

    async fn acquire_for_load(&self) -> Result<(PooledConnection, Option<LoadTerms>), ConnectError> {
        let DatabaseAccess { pool, follower } = self.access();
        match follower {
            Some(follower) => follower.acquire().await.map(|(connection, terms)| (connection, Some(terms))),
            None => Ok((pool.acquire(Purpose::Load).await?, None)),
        }
    }

    /// Runs `select` for these keys, and also returns how long each value holds by the clock.
    async fn with_lifetimes<T>(
        &self,
        (connection, terms): (&PooledConnection, Option<&LoadTerms>),
        keys: &[&Key],
        select: impl Future<Output = T>,
    ) -> (Vec<Option<Duration>>, T) {
        let Some(sql) = terms.and_then(LoadTerms::lifetime_sql) else { return (Vec::new(), select.await) };
        let lifetimes = keys.iter().map(async |key| {
            select_lifetime(connection, sql, key).await.unwrap_or_else(|error| {
                if let Some(skipped) = self.lifetime_warnings.admit(()) {
                    tracing::warn!(
                        error = crate::root_cause(&error),
                        skipped,
                        "a value is not cached, because its lifetime is unknown"
                    );
                }
                Some(Duration::ZERO)
            })
        });
        if let [_] = keys {
            // Both statements are sent at once, in this order.
            return tokio::join!(biased; join_all(lifetimes), select);
        }
        (join_all(lifetimes).await, select.await)
    }

    /// Returns a connection that has run a query, and what is needed to turn the query's rows into results.
    async fn finish_load(
        &self,
        (connection, terms): (PooledConnection, Option<LoadTerms>),
        lifetimes: Vec<Option<Duration>>,
        error: Option<&tokio_postgres::Error>,
    ) -> LoadEnd<'_> {
        let is_cacheable = match (&self.access().follower, terms) {
            (Some(follower), Some(terms)) if error.is_none() => follower.allows_caching(&connection, &terms).await,
            _ => true,
        };
        connection.release_after(error);
        LoadEnd { reads: self.sql.reads(), is_cacheable, lifetimes }
    }

    /// Returns true if `upsert` or `delete` is set. Otherwise all writes are refused.
    #[must_use]
    pub const fn takes_writes(&self) -> bool {
        self.sql.upsert.is_some() || self.sql.delete.is_some()
    }
}

struct LoadEnd<'sql> {
    reads: Reads<'sql>,
    is_cacheable: bool,
    /// One for each request, if the query reads the clock.
    lifetimes: Vec<Option<Duration>>,
}

impl LoadEnd<'_> {
    fn result(&self, place: usize, rows: KeyRows, request: &LoadRequest) -> Result<Loaded, LoadError> {
        let loaded = rows.into_loaded(self.reads, request.value_len_max)?;
        let lifetime = self.lifetimes.get(place).copied().flatten();
        Ok(match loaded.found {
            _ if !self.is_cacheable => loaded.with_ttl(Duration::ZERO),
            Found::Value(value) => Loaded::value(value.with_expiry(lifetime)),
            found => Loaded { found, ttl: lifetime },
        })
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
            let (mut connection, terms) = self.acquire_for_load().await.map_err(Error::from)?;
            refresh_types_for_keys(&mut connection, &[&request.key]).await?;
            let select = select_one(&connection, &request.key, request.value_len_max);
            let (lifetimes, mut found) =
                self.with_lifetimes((&connection, terms.as_ref()), &[&request.key], select).await;
            if let Err(error) = &found
                && is_stale_statement(error)
                && connection.reprepare(Some(error)).await
            {
                found = select_one(&connection, &request.key, request.value_len_max).await;
            }
            let len = found.as_ref().ok().and_then(|rows| rows.first.as_ref()).map_or(0, Bytes::len);
            if self.sql.format == SqlFormat::Rows && len > request.value_len_max {
                // Dropping the connection cancels the rest of the list.
                return Err(too_large(request.value_len_max).into());
            }
            let end = self.finish_load((connection, terms), lifetimes, found.as_ref().err()).await;
            end.result(0, found.map_err(|error| load_error(&error))?, &request)
        })
    }

    fn attach_loader(&self, scope: &OriginScope) {
        self.attach(scope);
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
        // A change of a followed row invalidates all spellings of its key. Without writes, they need not share an
        // entry, and a migration that tells them apart then shows as soon as any other change.
        if self.is_followed() && !self.takes_writes() {
            return KeySpelling::Canonical;
        }
        let Some(spellings) = self.access().pool.spellings() else {
            return KeyType::guess_spelling(&self.pattern, key);
        };
        let canonical =
            self.pattern.respell(key, |place, part| spellings[place].key_type.canonical(part).map(Cow::into_owned));
        let is_stored = spellings.first().is_some_and(|part| part.key_type == KeyType::Citext);
        if let Some(canonical) = canonical {
            return KeySpelling::Alias { canonical, is_stored };
        }
        let twin = self.pattern.respell(key, |place, part| spellings[place].ascii_twin(part));
        twin.map_or(KeySpelling::Canonical, |twin| KeySpelling::Unknown(vec![twin]))
    }

    fn has_unknown_spellings(&self, key: &Key) -> bool {
        let Some(spellings) = self.access().pool.spellings().filter(|_| !self.is_followed()) else { return false };
        let parts = self.pattern.split(key.as_bytes()).unwrap_or_default();
        let reason = spellings.iter().zip(parts).find_map(|(spelling, part)| spelling.why_unknown(&part));
        reason.inspect(|reason| self.report_unknown_spellings(reason)).is_some()
    }

    fn tag_spellings(&self, tag: &[u8]) -> Vec<Vec<u8>> {
        self.pattern.respell_tag(tag, KeyType::possible_spellings)
    }

    fn key_tags(&self) -> Option<Arc<dyn KeyTags>> {
        if self.is_followed() {
            return Some(Arc::new(QueryTags(self.pattern.clone())));
        }
        (!self.pattern.is_plain()).then(|| self.pattern.clone() as _)
    }

    fn only_shortens_lifetimes(&self) -> bool {
        self.is_followed()
    }

    fn query_feed(&self) -> Option<Arc<dyn QueryFeed>> {
        self.access().follower.clone().map(|follower| follower as _)
    }

    fn unknown_spellings(&self) -> Option<&'static str> {
        self.unknown_spellings.get().copied()
    }

    fn learn_key_spellings(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.access().pool.learn_key_type())
    }

    fn batch_len_max(&self) -> usize {
        if self.sql.select_many.is_some() { self.batch_len_max } else { 1 }
    }

    fn load_many(
        &self,
        requests: Vec<LoadRequest>,
    ) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async move {
            let (mut connection, terms) = self.acquire_for_load().await.map_err(Error::from)?;
            let keys: Vec<&Key> = requests.iter().map(|request| &request.key).collect();
            refresh_types_for_keys(&mut connection, &keys).await?;
            let select = select_all(&connection, &keys);
            let (lifetimes, mut found) = self.with_lifetimes((&connection, terms.as_ref()), &keys, select).await;
            if let Err(error) = &found
                && is_stale_statement(error)
                && connection.reprepare(Some(error)).await
            {
                found = select_all(&connection, &keys).await;
            }
            let end = self.finish_load((connection, terms), lifetimes, found.as_ref().err()).await;
            let results = requests.iter().zip(found.map_err(|error| load_error(&error))?);
            Ok(results.enumerate().map(|(place, (request, rows))| end.result(place, rows, request)).collect())
        })
    }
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
