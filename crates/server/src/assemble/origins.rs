//! Creates origins from their configuration.

use std::{fs::File, io, sync::Arc};

use larder::{
    core::{Store, changes::ChangeFeed},
    origin::{
        ConfigError, DirectoryOrigin, HttpOrigin, ObjectOrigin, PostgresOrigin, RedisChanges, RedisOrigin,
        SqliteOrigin,
        internal::{FeedSource, RenewedFeed},
    },
    untyped::Loader,
};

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
}

impl OriginParts {
    fn new(origin: impl Loader + Store, is_writable: bool) -> Self {
        let origin = Arc::new(origin);
        Self { store: is_writable.then(|| origin.clone() as Arc<dyn Store>), loader: Some(origin), changes: None }
    }

    pub(super) fn into_origin(self) -> OriginInterfaces {
        let Self { loader, store, changes } = self;
        OriginInterfaces { loader, store, changes: changes.map(|source| Arc::new(RenewedFeed(source)) as _) }
    }
}

/// Validates the statements of a PostgreSQL origin, if the database is reachable.
pub(super) async fn check_statements(origin: &OriginConfig) -> Result<(), ConfigError> {
    if let OriginConfig::Postgres(origin) = origin
        && !PostgresOrigin::new(origin.settings())?.check().await?
    {
        tracing::warn!("a PostgreSQL origin can't be reached or is not ready: loads will fail until it is available");
    }
    Ok(())
}

/// Creates an origin without contacting a server.
pub(super) fn create_origin(origin: &OriginConfig) -> Result<OriginParts, ConfigError> {
    Ok(match origin {
        OriginConfig::None => OriginParts::default(),
        OriginConfig::Http(origin) => OriginParts::new(HttpOrigin::new(origin.settings())?, true),
        OriginConfig::Sqlite(origin) => {
            let sqlite = SqliteOrigin::open(origin.settings())?;
            let is_writable = sqlite.takes_writes();
            OriginParts::new(sqlite, is_writable)
        }
        OriginConfig::Postgres(origin) => {
            let postgres = PostgresOrigin::new(origin.settings())?;

            let is_writable = postgres.takes_writes();
            let changes = origin.changes()?.map(|changes| Arc::new(changes) as Arc<dyn FeedSource>);
            OriginParts { changes, ..OriginParts::new(postgres, is_writable) }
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
        let origin = &config.groups["users"].origin;
        check_statements(origin).await?;
        create_origin(origin).map(OriginParts::into_origin)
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
