//! [`SourceReader`] lists and reads the keys of one database, in steps that don't block the server for long.

use redis::{FromRedisValue, Pipeline, Value, pipe};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};

use super::{
    connection::{ErrorReply, ImportConnection},
    entry::{CollectionType, ImportedEntry, MemberPage, NotCopied, RedisType},
    survey::SourceDatabase,
};
use crate::commands::Failure;

/// The most keys or members that a scan asks for. Redis needs about a millisecond for them.
const PAGE_LEN_MAX: usize = 1024;

/// The members in a collection's first page. Their size is unknown, so pages start small and double.
const FIRST_PAGE_LEN: usize = 16;

/// Values over this size are copied one at a time, which bounds our memory and spares the node's buffers.
const CONCURRENT_BYTES_MAX: usize = 256 << 10;

/// Strings up to this size are copied a page of keys at a time.
const SHORT_LEN_MAX: usize = 4 << 10;

/// The size at which reading a value is given up. Nodes forward no larger one.
const VALUE_BYTES_MAX: usize = 64 << 20;

/// The most members of a collection. They are all in memory at once.
const MEMBERS_MAX: usize = 1_000_000;

pub(super) struct SourceReader {
    /// The number of the database.
    pub(super) number: i64,
    connection: ImportConnection,
    large_values: Mutex<()>,
    /// Whether the server lets single fields of a hash expire.
    has_field_expiry: bool,
}

impl SourceReader {
    pub(super) async fn open(database: &SourceDatabase) -> Result<Self, Failure> {
        let connection = ImportConnection::open(&database.server, database.number).await?;
        // A server checks the number of arguments before permissions and slots.
        let probe = connection.try_send::<()>(pipe().cmd("HPTTL")).await?;
        let has_field_expiry = probe.is_err_and(|reply| reply.detail.starts_with("wrong number of arguments"));
        Ok(Self { number: database.number, connection, large_values: Mutex::new(()), has_field_expiry })
    }

    /// Returns the next cursor, which is 0 at the end, and a page of keys.
    pub(super) async fn scan(&self, cursor: u64, pattern: Option<&[u8]>) -> Result<(u64, Vec<Vec<u8>>), Failure> {
        let mut scan = pipe();
        scan.cmd("SCAN").arg(cursor).arg("COUNT").arg(PAGE_LEN_MAX).arg(pattern.map(|pattern| ("MATCH", pattern)));
        let (page,) = self.connection.send(&scan).await?;
        Ok(page)
    }

    pub(super) async fn pttl_of(&self, key: &[u8]) -> Result<i64, Failure> {
        self.connection.send(pipe().cmd("PTTL").arg(key)).await.map(|(pttl,)| pttl)
    }

    pub(super) async fn which_exist(&self, keys: &[&Vec<u8>]) -> Result<Vec<bool>, Failure> {
        let mut commands = pipe();
        for key in keys {
            commands.cmd("EXISTS").arg(key);
        }
        self.connection.send(&commands).await
    }

    pub(super) async fn kinds_of(&self, keys: &[Vec<u8>]) -> Result<Vec<Result<RedisType, NotCopied>>, Failure> {
        let mut commands = pipe();
        for key in keys {
            commands.cmd("TYPE").arg(key);
        }
        let kind_of = |reply| {
            let name: String = self.connection.parse(reply)?.map_err(|reply| self.refused(&reply))?;
            match name.as_str() {
                "string" => Ok(RedisType::String),
                "hash" => Ok(RedisType::Collection(CollectionType::Hash)),
                "set" => Ok(RedisType::Collection(CollectionType::Set)),
                "zset" => Ok(RedisType::Collection(CollectionType::SortedSet)),
                "none" => Err(NotCopied::Gone),
                _ => Err(NotCopied::Skipped(format!("unsupported type: {name}"))),
            }
        };
        Ok(self.connection.replies_to(&commands).await?.into_iter().map(kind_of).collect())
    }

    /// Returns `None` for a key that is left to [`read_string`](Self::read_string).
    pub(super) async fn read_short_strings(
        &self,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<ImportedEntry<'_, Vec<u8>>>>, Failure> {
        let mut commands = pipe();
        for key in keys {
            commands.cmd("GETRANGE").arg(key).arg(0).arg(SHORT_LEN_MAX).cmd("PTTL").arg(key);
        }
        let asked_at = Instant::now();
        let mut replies = self.connection.replies_to(&commands).await?.into_iter();
        let next_entry = |_| match (replies.next()?, replies.next()?) {
            // The range has one byte more than the limit. A missing key reads as empty.
            (Value::BulkString(value), Value::Int(pttl)) if (1..=SHORT_LEN_MAX).contains(&value.len()) => {
                Some(ImportedEntry { value, pttl, asked_at, _turn: None })
            }
            _ => None,
        };
        Ok(keys.iter().map(next_entry).collect())
    }

    pub(super) async fn read_string(&self, key: &[u8]) -> Result<ImportedEntry<'_, Vec<u8>>, NotCopied> {
        let (bytes,) = self.read(pipe().cmd("STRLEN").arg(key)).await?;
        let turn = self.admit(bytes, None).await?;
        let asked_at = Instant::now();
        let (value, pttl): (Option<_>, _) = self.read(pipe().cmd("GET").arg(key).cmd("PTTL").arg(key)).await?;
        Ok(ImportedEntry { value: value.ok_or(NotCopied::Gone)?, pttl, asked_at, _turn: turn })
    }

    pub(super) async fn read_collection(
        &self,
        key: &[u8],
        kind: CollectionType,
    ) -> Result<ImportedEntry<'_, Vec<MemberPage>>, NotCopied> {
        let (scan, words_per_member) = match kind {
            CollectionType::Hash => ("HSCAN", 2),
            CollectionType::Set => ("SSCAN", 1),
            CollectionType::SortedSet => ("ZSCAN", 2),
        };
        let mut pages = Vec::new();
        let mut turn = None;
        let mut page_len = FIRST_PAGE_LEN;
        let (mut cursor, mut members, mut bytes) = (0, 0, 0);
        loop {
            // The scan of a key that has vanished ends like a complete one. Only the `PTTL` behind it tells them apart.
            let mut commands = pipe();
            commands.cmd(scan).arg(key).arg(cursor).arg("COUNT").arg(page_len).cmd("PTTL").arg(key);
            let asked_at = Instant::now();
            let ((next, mut page), pttl): ((u64, MemberPage), _) = self.read(&commands).await?;

            members += page.len() / words_per_member;
            if members > MEMBERS_MAX {
                return Err(NotCopied::Skipped(format!("too large: over {MEMBERS_MAX} members")));
            }
            bytes += page.iter().map(Vec::len).sum::<usize>();
            turn = self.admit(bytes, turn).await?;

            if kind == CollectionType::Hash && self.has_field_expiry && !page.is_empty() {
                page = self.lasting_fields(key, page).await?;
            }
            if kind == CollectionType::SortedSet {
                // `ZADD` takes the score first.
                page.as_chunks_mut::<2>().0.iter_mut().for_each(|pair| pair.reverse());
            }
            if !page.is_empty() {
                pages.push(page);
            }
            match next {
                0 if pages.is_empty() => return Err(NotCopied::Gone),
                0 => return Ok(ImportedEntry { value: pages, pttl, asked_at, _turn: turn }),
                _ => cursor = next,
            }
            page_len = PAGE_LEN_MAX.min(page_len * 2);
        }
    }

    /// Leaves out the fields that have just gone. Fails if one expires later, because Larder would keep it.
    async fn lasting_fields(&self, key: &[u8], page: MemberPage) -> Result<MemberPage, NotCopied> {
        let fields = Vec::from_iter(page.iter().step_by(2));
        let (pttls,): (Vec<i64>,) =
            self.read(pipe().cmd("HPTTL").arg(key).arg("FIELDS").arg(fields.len()).arg(fields)).await?;
        if pttls.iter().any(|pttl| *pttl >= 0) {
            return Err(NotCopied::Skipped("unsupported: some of its fields expire".into()));
        }
        Ok(page
            .into_iter()
            .enumerate()
            .filter(|(index, _)| pttls.get(index / 2) == Some(&-1))
            .map(|(_, word)| word)
            .collect())
    }

    /// Checks a value's size so far. A large value waits for its turn, unless it already has it.
    async fn admit<'a>(
        &'a self,
        bytes: usize,
        turn: Option<MutexGuard<'a, ()>>,
    ) -> Result<Option<MutexGuard<'a, ()>>, NotCopied> {
        if bytes > VALUE_BYTES_MAX {
            return Err(NotCopied::Skipped(format!("too large: over {} MiB", VALUE_BYTES_MAX >> 20)));
        }
        if bytes > CONCURRENT_BYTES_MAX && turn.is_none() {
            return Ok(Some(self.large_values.lock().await));
        }
        Ok(turn)
    }

    async fn read<T: FromRedisValue>(&self, commands: &Pipeline) -> Result<T, NotCopied> {
        self.connection.try_send(commands).await?.map_err(|reply| self.refused(&reply))
    }

    fn refused(&self, reply: &ErrorReply) -> NotCopied {
        match &*reply.code {
            "WRONGTYPE" => NotCopied::Skipped("its type changed while it was read".into()),
            "MOVED" | "ASK" => NotCopied::Skipped("it moved to another node while it was read".into()),
            _ => self.connection.failure(reply).into(),
        }
    }
}
