//! [`TargetWriter`] writes keys to a node's Redis port, each in one atomic step together with its expiry.

use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;
use redis::{FromRedisValue, InfoDict, Pipeline, Value, pipe};
use tokio::sync::Semaphore;

use super::{
    connection::{ErrorReply, ImportConnection},
    endpoint::RedisEndpoint,
    entry::{CollectionType, CopyOutcome, ImportedEntry, MemberPage, NotCopied},
};
use crate::commands::Failure;

/// How many collections are written at once. Each needs a connection to itself, because `WATCH` covers a connection.
const TRANSACTIONS_MAX: usize = 32;

/// A collection with more pages than this is built under another name. One transaction would stall its owner.
const TRANSACTION_PAGES_MAX: usize = 32;

/// How long such a collection outlasts an interrupted import.
const UNFINISHED_TTL_MS: i64 = 600_000;

pub(super) struct TargetWriter {
    connection: ImportConnection,
    database: i64,
    replaces: bool,
    transactions: Semaphore,
    /// The connections of finished transactions in `database`.
    idle: Mutex<Vec<ImportConnection>>,
}

impl TargetWriter {
    pub(super) async fn open(target: RedisEndpoint, replaces: bool) -> Result<Self, Failure> {
        let connection = ImportConnection::open(&target, 0).await?;
        // This also protects the source if the arguments are swapped, or both name it.
        if !connection.is_larder().await? {
            return Err(Failure::usage(format!("{target} is not a Larder node: pass a node's redis.listen as --to")));
        }
        let transactions = Semaphore::new(TRANSACTIONS_MAX);
        Ok(Self { connection, database: 0, replaces, transactions, idle: Mutex::default() })
    }

    pub(super) fn connection(&self) -> &ImportConnection {
        &self.connection
    }

    /// Returns the number of the selected database.
    pub(super) fn database(&self) -> i64 {
        self.database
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
        commit(&self.connection, self.add_set(&mut pipe(), key, entry)?).await
    }

    /// Returns `None` for a key that has no entry or is refused, and is left to [`write_string`](Self::write_string).
    pub(super) async fn write_short_strings(
        &self,
        keys: &[&[u8]],
        entries: &[Option<ImportedEntry<'_, Vec<u8>>>],
    ) -> Result<Vec<Option<CopyOutcome>>, Failure> {
        let mut commands = pipe();
        let mut outcomes = Vec::new();
        for (key, entry) in keys.iter().zip(entries) {
            outcomes.push(entry.as_ref().map(|entry| {
                // A group with an origin refuses the option `GET`, so no key needs a check of its own.
                self.add_set(&mut commands, key, entry)?.arg("GET");
                Ok(entry.expires_at())
            }));
        }
        let sent = outcomes.iter_mut().filter(|outcome| matches!(outcome, Some(Ok(_))));
        for (outcome, old_value) in sent.zip(self.connection.replies_to(&commands).await?) {
            match old_value {
                Value::BulkString(_) if !self.replaces => *outcome = Some(Err(NotCopied::Kept)),
                Value::BulkString(_) | Value::Nil => {}
                _ => *outcome = None,
            }
        }
        Ok(outcomes)
    }

    fn add_set<'p>(
        &self,
        commands: &'p mut Pipeline,
        key: &[u8],
        entry: &ImportedEntry<'_, Vec<u8>>,
    ) -> Result<&'p mut Pipeline, NotCopied> {
        let expiry = entry.ttl_ms()?.map(|ttl_ms| ("PX", ttl_ms));
        Ok(commands.cmd("SET").arg(key).arg(&entry.value).arg(expiry).arg((!self.replaces).then_some("NX")))
    }

    pub(super) async fn which_exist(&self, keys: impl Iterator<Item = &[u8]>) -> Result<Vec<bool>, Failure> {
        self.ask_about("EXISTS", keys).await
    }

    pub(super) async fn pttls_of(&self, keys: &[Vec<u8>]) -> Result<Vec<i64>, Failure> {
        self.ask_about("PTTL", keys.iter().map(Vec::as_slice)).await
    }

    async fn ask_about<T: FromRedisValue>(
        &self,
        command: &str,
        keys: impl Iterator<Item = &[u8]>,
    ) -> Result<Vec<T>, Failure> {
        let mut commands = pipe();
        for key in keys {
            commands.cmd(command).arg(key);
        }
        self.connection.send(&commands).await
    }

    pub(super) async fn write_collection(
        &self,
        key: &[u8],
        kind: CollectionType,
        entry: &ImportedEntry<'_, Vec<MemberPage>>,
    ) -> Result<(), NotCopied> {
        if entry.value.len() > TRANSACTION_PAGES_MAX {
            // The name keeps the key's group and hash tag.
            let spare = [key, format!("~import~{:016x}", RandomState::new().hash_one(key)).as_bytes()].concat();
            let written = self.write_under_name(&spare, key, kind, entry).await;
            if matches!(written, Err(NotCopied::Skipped(_) | NotCopied::Gone)) {
                send::<()>(&self.connection, pipe().cmd("DEL").arg(&spare)).await?;
            }
            return written;
        }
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
        let [add, _] = kind.commands();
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

    /// Builds a collection page by page as `spare`, and then renames it to `key`.
    async fn write_under_name(
        &self,
        spare: &[u8],
        key: &[u8],
        kind: CollectionType,
        entry: &ImportedEntry<'_, Vec<MemberPage>>,
    ) -> Result<(), NotCopied> {
        let [add, count] = kind.commands();
        let (mut members, mut default_pttl) = (0, None);
        for page in &entry.value {
            let mut commands = pipe();
            commands.cmd(add).arg(spare).arg(page).cmd(count).arg(spare);
            commands.cmd("PTTL").arg(spare).cmd("PEXPIRE").arg(spare).arg(UNFINISHED_TTL_MS);
            let (added, stored, pttl, ()): (u64, u64, i64, ()) = send(&self.connection, &commands).await?;
            default_pttl.get_or_insert(pttl);
            members += added;
            if stored != members {
                return Err(NotCopied::Skipped(
                    "it was evicted while it was written: raise the group's capacity".into(),
                ));
            }
        }
        let mut commands = pipe();
        match entry.ttl_ms()?.or(default_pttl.filter(|pttl| *pttl >= 0)) {
            Some(ttl_ms) => commands.cmd("PEXPIRE").arg(spare).arg(ttl_ms),
            None => commands.cmd("PERSIST").arg(spare),
        };
        // The key must not get the expiry of an unfinished one, so this has to succeed first.
        send::<()>(&self.connection, &commands).await?;
        let mut commands = pipe();
        commands.cmd(if self.replaces { "RENAME" } else { "RENAMENX" }).arg(spare).arg(key).cmd("DEL").arg(spare);
        let (reply, ()): (Value, ()) = send(&self.connection, &commands).await?;
        if reply == Value::Int(0) { Err(NotCopied::Kept) } else { Ok(()) }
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
