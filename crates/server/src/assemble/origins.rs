//! Origins of a configuration's making.

use std::{fs::File, io, sync::Arc};

use larder::{
    Loader,
    core::{Store, changes::ChangeFeed},
    origin::{
        ConfigError, DirectoryOrigin, HttpOrigin, ObjectOrigin, PostgresOrigin, RedisChanges, RedisOrigin, SqliteOrigin,
    },
};

use crate::config::OriginConfig;

/// What a group's values come from, and where its writes go.
#[derive(Clone, Default)]
pub struct Origin {
    /// None where the group is a plain cache.
    pub loader: Option<Arc<dyn Loader>>,
    /// The same origin, where it takes writes; those that have statements do only if one of them writes.
    pub store: Option<Arc<dyn Store>>,
    /// What tells of changes that others make there, if the configuration has it listened to.
    pub changes: Option<Arc<dyn ChangeFeed>>,
}

impl Origin {
    fn new(origin: impl Loader + Store, is_writable: bool) -> Self {
        let origin = Arc::new(origin);
        Self { store: is_writable.then(|| origin.clone() as Arc<dyn Store>), loader: Some(origin), changes: None }
    }
}

/// Makes an origin, with its statements checked as far as it can be reached.
///
/// # Errors
///
/// What is wrong with which of its settings.
pub async fn origin(origin: &OriginConfig) -> Result<Origin, ConfigError> {
    Ok(match origin {
        OriginConfig::None => Origin::default(),
        OriginConfig::Http(origin) => Origin::new(HttpOrigin::new(origin.settings())?, true),
        OriginConfig::Sqlite(origin) => {
            let sqlite = SqliteOrigin::open(origin.settings())?;
            let is_writable = sqlite.takes_writes();
            Origin::new(sqlite, is_writable)
        }
        OriginConfig::Postgres(origin) => {
            let postgres = PostgresOrigin::new(origin.settings())?;
            if !postgres.check().await? {
                tracing::warn!("a PostgreSQL origin can't be reached: keys are loaded from it once it is there");
            }
            let is_writable = postgres.takes_writes();
            let changes = origin.changes()?.map(|changes| Arc::new(changes) as Arc<dyn ChangeFeed>);
            Origin { changes, ..Origin::new(postgres, is_writable) }
        }
        OriginConfig::Directory(origin) => Origin::new(DirectoryOrigin::open(&origin.path)?, true),
        OriginConfig::Object(origin) => Origin::new(ObjectOrigin::open(origin.settings())?, true),
        OriginConfig::Redis(origin) => {
            let changes = origin.listen.then(|| RedisChanges::new(&origin.settings())).transpose()?;
            let changes = changes.map(|changes| Arc::new(changes) as Arc<dyn ChangeFeed>);
            Origin { changes, ..Origin::new(RedisOrigin::new(origin.settings())?, true) }
        }
    })
}

/// What an origin lacks on this machine: a file, a folder, certificates. No server is asked, and no database opened: SQLite would leave files
/// beside it that belong to the user who ran the check.
pub(crate) fn missing_resource(origin: &OriginConfig) -> Option<String> {
    let result = match origin {
        OriginConfig::None => Ok(()),
        OriginConfig::Redis(origin) => RedisOrigin::new(origin.settings()).map(drop),
        OriginConfig::Http(origin) => HttpOrigin::new(origin.settings()).map(drop),
        OriginConfig::Sqlite(origin) => {
            let file = origin.database();
            // SQLite's own URLs and names are for it to understand.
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
    use crate::config::Config;

    async fn open_origin(table: &str) -> Result<Origin, ConfigError> {
        let text = format!("[groups.users.origin]\n{table}");
        let config = Config::parse(&text, &[]).unwrap_or_else(|mistakes| panic!("{mistakes}"));
        origin(&config.groups["users"].origin).await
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
            let Origin { loader, store, .. } =
                open_origin(&table).await.unwrap_or_else(|error| panic!("{table}: {error}"));
            assert_eq!((loader.is_some(), store.is_some()), (loads, is_writable), "{table}");
        }
        let invalid = open_origin(&sqlite("upsert = 'INSERT INTO usrs VALUES ($1, $2)'")).await;
        let error = invalid.map(drop).unwrap_err();
        assert_eq!(error.to_string(), r#"upsert: no such table: usrs, in "INSERT INTO usrs VALUES ($1, $2)""#);
    }
}
