//! [`TargetWriter`] writes keys to a node's Redis port, each in one atomic step together with its expiry.

use parking_lot::Mutex;
use redis::{FromRedisValue, InfoDict, Pipeline, Value, pipe};
use tokio::sync::Semaphore;

use super::{
    connection::{ErrorReply, ImportConnection},
    endpoint::Endpoint,
    entry::{CollectionType, ImportedEntry, MemberPage, NotCopied},
};
use crate::commands::Failure;

/// How many collections are written at once. Each needs a connection to itself, because `WATCH` covers a connection.
const TRANSACTIONS_MAX: usize = 32;

pub(super) struct TargetWriter {
    connection: ImportConnection,
    database: i64,
    replaces: bool,
    transactions: Semaphore,
    /// The connections of finished transactions in `database`.
    idle: Mutex<Vec<ImportConnection>>,
}

impl TargetWriter {
    pub(super) async fn open(target: Endpoint, replaces: bool) -> Result<Self, Failure> {
        let connection = ImportConnection::open(&target, 0).await?;
        // This also protects the source if the arguments are swapped, or both name it.
        if !connection.is_larder().await? {
            return Err(Failure::usage(format!("{target} is not a Larder node: pass a node's redis.listen as --to")));
        }
        let transactions = Semaphore::new(TRANSACTIONS_MAX);
        Ok(Self { connection, database: 0, replaces, transactions, idle: Mutex::default() })
    }

    /// Selects the database that receives the keys of `source_database`.
    pub(super) async fn select_for(&mut self, source_database: i64) -> Result<(), Failure> {
        let target = &self.connection.endpoint;
        let database = target.database.unwrap_or(source_database);
        self.database = database;
        self.idle.get_mut().clear();
        self.connection.try_send(pipe().cmd("SELECT").arg(database)).await?.map_err(|reply| {
            let advice = "raise redis.databases, or name a database in both URLs";
            Failure::usage(format!("{target} has no database {database} ({}): {advice}", reply.detail))
        })
    }

    /// Returns how many keys this one node has evicted since it started.
    pub(super) async fn evicted_keys(&self) -> Result<u64, Failure> {
        let (stats,): (InfoDict,) = self.connection.send(pipe().cmd("INFO").arg("stats")).await?;
        Ok(stats.get("evicted_keys").unwrap_or(0))
    }

    /// Checks that the key should be written, before its value is read.
    ///
    /// This asks `HLEN` because a group with an origin refuses it. In such a group, `EXISTS` would load the key, and
    /// `SET` would overwrite the origin's data with a cached value.
    pub(super) async fn check_wanted(&self, key: &[u8]) -> Result<(), NotCopied> {
        let exists = match self.connection.try_send::<(u64,)>(pipe().cmd("HLEN").arg(key)).await? {
            Ok((fields,)) => fields > 0,
            Err(reply) if reply.code == "WRONGTYPE" => true,
            Err(reply) => return Err(refused(&self.connection, reply)),
        };
        if exists && !self.replaces { Err(NotCopied::Kept) } else { Ok(()) }
    }

    pub(super) async fn write_string(&self, key: &[u8], entry: &ImportedEntry<'_, Vec<u8>>) -> Result<(), NotCopied> {
        let mut set = pipe();
        set.cmd("SET").arg(key).arg(&entry.value);
        if let Some(ttl_ms) = entry.ttl_ms()? {
            set.arg("PX").arg(ttl_ms);
        }
        if !self.replaces {
            set.arg("NX");
        }
        commit(&self.connection, &set).await
    }

    pub(super) async fn write_collection(
        &self,
        key: &[u8],
        kind: CollectionType,
        entry: &ImportedEntry<'_, Vec<MemberPage>>,
    ) -> Result<(), NotCopied> {
        let _permit = self.transactions.acquire().await;
        let idle = self.idle.lock().pop();
        let connection = match idle {
            Some(connection) => connection,
            None => Box::pin(ImportConnection::open(&self.connection.endpoint, self.database)).await?,
        };
        if !self.replaces {
            // The application may have created the key since `check_wanted`, or may do so before `EXEC`.
            let ((), exists): ((), bool) =
                send(&connection, pipe().cmd("WATCH").arg(key).cmd("EXISTS").arg(key)).await?;
            if exists {
                return Err(NotCopied::Kept);
            }
        }
        let add = match kind {
            CollectionType::Hash => "HSET",
            CollectionType::Set => "SADD",
            CollectionType::SortedSet => "ZADD",
        };
        let mut transaction = pipe();
        transaction.cmd("MULTI").cmd("DEL").arg(key);
        for page in &entry.value {
            transaction.cmd(add).arg(key).arg(page);
        }
        if let Some(ttl_ms) = entry.ttl_ms()? {
            transaction.cmd("PEXPIRE").arg(key).arg(ttl_ms);
        }
        let outcome = commit(&connection, transaction.cmd("EXEC")).await;
        // `EXEC` has ended the watch. An earlier return closes the connection instead.
        self.idle.lock().push(connection);
        outcome
    }
}

/// Sends a write whose last reply is null if another client has written the key first.
async fn commit(connection: &ImportConnection, commands: &Pipeline) -> Result<(), NotCopied> {
    let replies: Vec<Value> = send(connection, commands).await?;
    if replies.last() == Some(&Value::Nil) { Err(NotCopied::Kept) } else { Ok(()) }
}

async fn send<T: FromRedisValue>(connection: &ImportConnection, commands: &Pipeline) -> Result<T, NotCopied> {
    connection.try_send(commands).await?.map_err(|reply| refused(connection, reply))
}

/// A missing permission ends the import, because the other keys would fail too.
fn refused(connection: &ImportConnection, reply: ErrorReply) -> NotCopied {
    if reply.denies_access() { connection.failure(&reply).into() } else { NotCopied::Skipped(reply.detail) }
}
