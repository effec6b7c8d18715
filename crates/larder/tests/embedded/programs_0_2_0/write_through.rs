//! Writes through the cache to SQLite. A put is acknowledged once the database has it, and a put that the database
//! refuses leaves the cached value alone.
//!
//! `cargo run -p larder --example write_through`

use std::sync::Arc;

use larder::{LoadError, Node, UpdateError};
use rusqlite::{Connection, ErrorCode, OptionalExtension};
use tokio::{sync::Mutex, task::spawn_blocking};

type Database = Arc<Mutex<Connection>>;

async fn read_stock(database: Database, item: String) -> Result<Option<i64>, LoadError> {
    println!("  loading {item}");
    let select = "SELECT count FROM stock WHERE item = ?1";
    let read = move || database.blocking_lock().query_row(select, [item], |row| row.get(0)).optional();
    Ok(spawn_blocking(read).await??)
}

async fn write_stock(database: Database, item: String, count: Option<i64>) -> Result<(), LoadError> {
    let write = move || match count {
        Some(count) => database.blocking_lock().execute("REPLACE INTO stock VALUES (?1, ?2)", (item, count)),
        None => database.blocking_lock().execute("DELETE FROM stock WHERE item = ?1", [item]),
    };
    match spawn_blocking(write).await? {
        Ok(_) => Ok(()),
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
            Err(UpdateError::refused_by(error).into())
        }
        // The cache takes any other error for an unknown outcome, and reads the key from the database for a while.
        Err(error) => Err(error.into()),
    }
}

#[tokio::main]
pub(super) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let connection = Connection::open_in_memory()?;
    connection.execute("CREATE TABLE stock (item TEXT PRIMARY KEY, count INTEGER CHECK (count >= 0))", [])?;
    let reader = Database::new(Mutex::new(connection));
    let writer = reader.clone();

    let node = Node::builder().start().await?;
    let stock = node
        .typed_group::<String, i64>("stock")
        .load(move |item| read_stock(reader.clone(), item))
        .write_through(move |item, count| write_stock(writer.clone(), item, count))
        .open()?;

    stock.put("flour", &12).await?;
    println!("after a put: {:?}", stock.get("flour").await?);
    if let Err(error) = stock.put("flour", &-1).await {
        println!("refused: {error}");
    }
    stock.invalidate("flour").await?;
    println!("from the database: {:?}", stock.get("flour").await?);
    stock.delete("flour").await?;
    println!("after a delete: {:?}", stock.get("flour").await?);
    Ok(())
}
