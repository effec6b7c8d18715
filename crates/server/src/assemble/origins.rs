//! Creates origins from their configuration.

use std::{fs::File, io, sync::Arc};

use futures_util::future::BoxFuture;
use larder::{
    core::{Store, changes::ChangeFeed, internal::OriginScope},
    origin::{
        ConfigError, DirectoryOrigin, HttpOrigin, ObjectOrigin, PostgresOrigin, RedisChanges, RedisOrigin,
        SqliteOrigin,
        internal::{FeedSource, RenewedFeed},
    },
    untyped::Loader,
};
use tokio::task::spawn_blocking;

use crate::config::OriginConfig;

/// The interfaces through which a group reads, writes and watches its origin.
pub(super) struct OriginInterfaces {
    /// Loads values. `None` for a group without an origin.
    pub(super) loader: Option<Arc<dyn Loader>>,
    /// Writes values, if the origin supports it. SQL origins need a configured write statement.
    pub(super) store: Option<Arc<dyn Store>>,
    /// Reports external changes to the origin, if listening is configured.
    pub(super) changes: Option<Arc<dyn ChangeFeed>>,
}

/// An [`OriginInterfaces`] whose feed is still its bare source, so that the daemon can exchange that under a running feed.
#[derive(Default)]
pub(super) struct OriginParts {
    pub(super) loader: Option<Arc<dyn Loader>>,
    pub(super) store: Option<Arc<dyn Store>>,
    pub(super) changes: Option<Arc<dyn FeedSource>>,
    pub(super) sql: Option<Arc<dyn SqlOrigin>>,
}

impl OriginParts {
    fn new(origin: impl Loader + Store, is_writable: bool) -> Self {
        Self::of_shared(Arc::new(origin), is_writable)
    }

    fn of_shared(origin: Arc<impl Loader + Store>, is_writable: bool) -> Self {
        Self { store: is_writable.then(|| origin.clone() as Arc<dyn Store>), loader: Some(origin), ..Self::default() }
    }

    fn of_sql(origin: impl Loader + Store + SqlOrigin, is_writable: bool) -> Self {
        let origin = Arc::new(origin);
        Self { sql: Some(origin.clone()), ..Self::of_shared(origin, is_writable) }
    }

    pub(super) fn into_origin(self) -> OriginInterfaces {
        let Self { loader, store, changes, .. } = self;
        OriginInterfaces { loader, store, changes: changes.map(|source| Arc::new(RenewedFeed(source)) as _) }
    }
}

/// An origin whose database may reject its statements.
pub(super) trait SqlOrigin: Send + Sync {
    /// Returns a text that differs if any statement does.
    fn statements(&self) -> String;

    /// Validates the statements. Returns `false` if the database can't be asked.
    fn check_statements(self: Arc<Self>) -> BoxFuture<'static, Result<bool, ConfigError>>;
}

impl SqlOrigin for PostgresOrigin {
    fn statements(&self) -> String {
        self.all_statements()
    }

    fn check_statements(self: Arc<Self>) -> BoxFuture<'static, Result<bool, ConfigError>> {
        Box::pin(async move { self.check().await })
    }
}

impl SqlOrigin for SqliteOrigin {
    fn statements(&self) -> String {
        self.all_statements()
    }

    fn check_statements(self: Arc<Self>) -> BoxFuture<'static, Result<bool, ConfigError>> {
        Box::pin(async move { spawn_blocking(move || self.check().map(|()| true)).await.unwrap_or(Ok(false)) })
    }
}

/// Creates an origin without contacting a server, or checking its statements.
pub(super) fn create_origin(origin: &OriginConfig, scope: &OriginScope) -> Result<OriginParts, ConfigError> {
    Ok(match origin {
        OriginConfig::None => OriginParts::default(),
        OriginConfig::Http(origin) => OriginParts::new(HttpOrigin::new(origin.settings())?, true),
        OriginConfig::Sqlite(origin) => {
            let sqlite = SqliteOrigin::open_unchecked(origin.settings())?;
            let is_writable = sqlite.takes_writes();
            OriginParts::of_sql(sqlite, is_writable)
        }
        OriginConfig::Postgres(origin) => {
            let postgres = PostgresOrigin::new(origin.settings())?;
            postgres.attach_loader(scope);
            let is_writable = postgres.takes_writes();
            let changes = origin.changes()?.map(|changes| Arc::new(changes) as Arc<dyn FeedSource>);
            OriginParts { changes, ..OriginParts::of_sql(postgres, is_writable) }
        }
        OriginConfig::Directory(origin) => OriginParts::new(DirectoryOrigin::open(&origin.path)?, true),
        OriginConfig::Object(origin) => OriginParts::new(ObjectOrigin::open(origin.settings())?, true),
        OriginConfig::Redis(origin) => {
            let changes = origin.listen.then(|| RedisChanges::new(&origin.settings())).transpose()?;
            let changes = changes.map(|changes| Arc::new(changes) as Arc<dyn FeedSource>);
            OriginParts { changes, ..OriginParts::new(RedisOrigin::new(origin.settings())?, true) }
        }
    })
}

/// Returns an error message if a file, directory or certificate that the origin needs is missing on this machine.
///
/// Contacts no server and opens no database, because SQLite would leave files owned by the user who ran the check.
pub(crate) fn missing_resource(origin: &OriginConfig) -> Option<String> {
    let result = match origin {
        OriginConfig::None => Ok(()),
        OriginConfig::Redis(origin) => RedisOrigin::new(origin.settings()).map(drop),
        OriginConfig::Http(origin) => HttpOrigin::new(origin.settings()).map(drop),
        OriginConfig::Sqlite(origin) => {
            let file = origin.database();
            // Skip SQLite URIs and special names such as `:memory:`.
            let is_path = !file.starts_with("file:") && !file.starts_with(':');
            let read_error = |error: io::Error| format!("url: {file} can't be read: {error}");
            return is_path.then(|| File::open(&file).map_err(read_error).err()).flatten();
        }
        OriginConfig::Postgres(origin) => {
            PostgresOrigin::new(origin.settings()).and_then(|_| origin.changes()).map(drop)
        }
        OriginConfig::Directory(origin) => DirectoryOrigin::open(&origin.path).map(drop),
        OriginConfig::Object(origin) => ObjectOrigin::open(origin.settings()).map(drop),
    };
    result.err().map(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    async fn open_origin(table: &str) -> Result<OriginInterfaces, ConfigError> {
        let text = format!("[groups.users.origin]\n{table}");
        let config = Settings::parse(&text, &[]).unwrap_or_else(|mistakes| panic!("{mistakes}"));
        let origin = create_origin(&config.groups["users"].origin, &OriginScope::default())?;
        if let Some(sql) = origin.sql.clone() {
            sql.check_statements().await?;
        }
        Ok(origin.into_origin())
    }

    #[tokio::test]
    async fn origin_is_writable_unless_write_statements_are_missing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("users.db");
        let database = rusqlite::Connection::open(&file).unwrap();
        database.execute_batch("CREATE TABLE users (id TEXT PRIMARY KEY, body TEXT)").unwrap();
        let sqlite = |more: &str| {
            let select = "SELECT body FROM users WHERE id = $1";
            format!("kind = 'sqlite'\nurl = '{}'\nselect = '{select}'\n{more}", file.display())
        };
        let upsert = "upsert = 'INSERT OR REPLACE INTO users VALUES ($1, $2)'";
        let postgres = "kind = 'postgres'\nurl = 'host=/no/such/folder'\nselect = 'SELECT $1'";
        let origins = [
            ("kind = 'none'".to_owned(), false, false),
            ("kind = 'http'\nurl = 'http://127.0.0.1:1/{key}'".to_owned(), true, true),
            (format!("kind = 'directory'\npath = '{}'", dir.path().display()), true, true),
            (sqlite(""), true, false),
            (sqlite(upsert), true, true),
            (sqlite("delete = 'DELETE FROM users WHERE id = $1'"), true, true),
            (postgres.to_owned(), true, false),
            (format!("{postgres}\n{upsert}"), true, true),
            ("kind = 'redis'\nurl = 'redis://127.0.0.1:1'".to_owned(), true, true),
            (format!("kind = 'object'\nurl = 'file://{}'", dir.path().display()), true, true),
            (
                "kind = 'object'\nurl = 's3://bucket/path'\noptions = { aws_endpoint = 'http://127.0.0.1:1' }"
                    .to_owned(),
                true,
                true,
            ),
        ];
        for (table, loads, is_writable) in origins {
            let OriginInterfaces { loader, store, .. } =
                open_origin(&table).await.unwrap_or_else(|error| panic!("{table}: {error}"));
            assert_eq!((loader.is_some(), store.is_some()), (loads, is_writable), "{table}");
        }
        let invalid = open_origin(&sqlite("upsert = 'INSERT INTO usrs VALUES ($1, $2)'")).await;
        let error = invalid.map(drop).unwrap_err();
        assert_eq!(error.to_string(), r#"upsert: no such table: usrs, in "INSERT INTO usrs VALUES ($1, $2)""#);
    }
}
