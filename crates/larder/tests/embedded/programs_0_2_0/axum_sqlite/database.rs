//! The prices in SQLite, with a loader and a writer for them.

use std::{collections::HashMap, sync::Arc};

use larder::{LoadError, UpdateError, encoding::Parts};
use rusqlite::{Connection, ErrorCode, params};
use tokio::{sync::Mutex, task::spawn_blocking};

/// A shop and one of its items.
pub(crate) type Id = Parts<(u32, i64)>;
type Database = Arc<Mutex<Connection>>;

#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Price {
    pub(crate) cents: i64,
    pub(crate) valid_seconds: u32,
}

pub(crate) fn open(path: &str) -> rusqlite::Result<Database> {
    let database = Connection::open(path)?;
    let columns = "shop, item, cents CHECK (cents >= 0), valid_seconds, UNIQUE (shop, item)";
    database.execute(&format!("CREATE TABLE IF NOT EXISTS prices ({columns})"), [])?;
    Ok(Arc::new(Mutex::new(database)))
}

pub(crate) async fn load(database: Database, ids: Vec<Id>) -> Result<HashMap<Id, Price>, LoadError> {
    let ids = serde_json::to_string(&ids.iter().map(|id| id.0).collect::<Vec<_>>())?;
    let sql = "SELECT * FROM prices WHERE (shop, item) IN (SELECT value ->> 0, value ->> 1 FROM json_each(?))";
    let price = |row: &rusqlite::Row<'_>| {
        Ok((Parts((row.get(0)?, row.get(1)?)), Price { cents: row.get(2)?, valid_seconds: row.get(3)? }))
    };
    let query = move || database.blocking_lock().prepare(sql)?.query_map([ids], price)?.collect::<Result<_, _>>();
    Ok(spawn_blocking(query).await??)
}

pub(crate) async fn save(database: Database, Parts((shop, item)): Id, price: Option<Price>) -> Result<(), LoadError> {
    let write = move || match (database.blocking_lock(), price) {
        (database, Some(Price { cents, valid_seconds })) => {
            database.execute("REPLACE INTO prices VALUES (?, ?, ?, ?)", params![shop, item, cents, valid_seconds])
        }
        (database, None) => database.execute("DELETE FROM prices WHERE shop = ? AND item = ?", params![shop, item]),
    };
    match spawn_blocking(write).await? {
        Ok(_) => Ok(()),
        // A refusal tells the cache that the row is unchanged. After any other error, it has to read the row again.
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
            Err(UpdateError::refused("a price can't be negative").into())
        }
        Err(error) => Err(error.into()),
    }
}
