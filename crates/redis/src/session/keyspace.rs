//! [`Keyspace`]: a client's database, with the commands that need more than one owner.

use std::time::Duration;

use futures_util::future::join_all;
use indexmap::IndexSet;
use larder_core::{
    Error, ErrorKind, Group, Key,
    group::{GET_MANY_MAX, INVALIDATE_MANY_MAX, TIMEOUT_DEFAULT, TIMEOUT_MAX},
    internal::{ScanReach, Section},
    peer::Condition,
};
use larder_peer::security::{Caller, Permission};
use tokio::{
    task::yield_now,
    time::{Instant, sleep},
};

use super::atomic::{AtomicCommands, have_one_owner};
use crate::{
    cluster::PortMode,
    commands::Command,
    database::{Database, EMPTY_KEY, storable},
    glob::{Glob, ScanArgs},
    key::type_name,
    script::KeptScript,
    server::Shared,
    wire::{Args, Protocol, Reply, ReplyError, Result},
};

/// The most keys that `KEYS` returns. They fit into one `DEL`.
const KEYS_MAX: usize = 1_000_000;

/// How many keys `KEYS` asks for at once.
const KEYS_PAGE_LEN: usize = 10_000;

/// The pause before a flush scans again. A scan without any owner fails at once.
const SCAN_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A longer value is checked against `max_value` before anything copies it.
pub(super) const HUGE_WORD_LEN: usize = 8 << 20;

pub(super) struct Keyspace<'a> {
    pub(super) server: &'a Shared,
    pub(super) db: usize,
    pub(super) mode: PortMode,
    pub(super) caller: &'a Caller,
}

impl Keyspace<'_> {
    pub(super) async fn scan(&self, args: Args<'_>) -> Result {
        let (cursor, names) = self.page(&ScanArgs::parse(args)?).await?;
        Ok(Reply::Array(vec![
            Reply::bulk(cursor.to_string()),
            Reply::Array(names.into_iter().map(Reply::bulk).collect()),
        ]))
    }

    pub(super) async fn keys(&self, pattern: &[u8]) -> Result {
        let mut scan = ScanArgs { cursor: 0, glob: Glob::new(pattern)?, count: KEYS_PAGE_LEN, type_name: None };
        // A scan may return a key twice.
        let (mut all, start) = (IndexSet::new(), Instant::now());
        loop {
            let (cursor, names) = self.page(&scan).await?;
            all.extend(names);
            if all.len() > KEYS_MAX || start.elapsed() > TIMEOUT_MAX {
                return Err(format!("ERR KEYS is limited to {KEYS_MAX} keys and {TIMEOUT_MAX:?}: use SCAN").into());
            }
            if cursor == 0 {
                return Ok(Reply::Array(all.into_iter().map(Reply::bulk).collect()));
            }
            scan.cursor = cursor;
            yield_now().await;
        }
    }

    pub(super) async fn size(&self) -> Result {
        let database = self.server.databases.get(self.db)?;
        let group = self.group(&database.group, Permission::Read)?;
        let reach = self.reach().await?;
        let count = group.scanner().count_keys(reach, &database.prefix, group.default_timeout()).await?;
        Ok(Reply::count(count.saturating_sub(count_of_guests(&group, reach, database).await?)))
    }

    pub(super) async fn flush(&self, is_all: bool) -> Result {
        let database = self.server.databases.get(self.db)?;
        if self.mode == PortMode::Cluster {
            let group = self.group(&database.group, Permission::Write)?;
            return delete_keys(&group, self.reach().await?, database).await.map(|()| Reply::OK);
        }
        let names = self.server.served_groups().filter(|name| is_all || **name == database.group);
        let groups = names.map(|name| self.group(name, Permission::Write)).collect::<Result<Vec<_>>>()?;
        // The groups are flushed together, so that one that fails does not keep the others' values.
        let flushes = Vec::from_iter(groups.iter().map(|group| flush_group(group, (self.db, database), is_all)));
        join_all(flushes).await.into_iter().collect::<Result<()>>()?;
        Ok(Reply::OK)
    }

    /// Runs `LARDER.SYNC [GROUP]`.
    pub(super) async fn sync(&self, args: Args<'_>) -> Result {
        match args {
            [] => self.sync_all().await,
            [name] => self.sync_group(name).await,
            _ => Err(ReplyError::arity("larder.sync")),
        }
    }

    async fn sync_all(&self) -> Result {
        self.caller.require(Permission::Read)?;
        self.server.node.sync(|name| self.caller.covers(name.as_bytes()), TIMEOUT_DEFAULT).await?;
        Ok(Reply::OK)
    }

    /// Only the groups that the port serves can be named.
    async fn sync_group(&self, name: &[u8]) -> Result {
        let name = self.server.served_groups().find(|served| served.as_bytes() == name);
        let name = name.ok_or("ERR no such group: name one of redis.groups or redis.prefixes")?;
        let group = self.group(name, Permission::Read)?;
        group.sync(group.default_timeout()).await?;
        Ok(Reply::OK)
    }

    /// Runs `RENAME`, or `RENAMENX` unless it `may_replace`. It is atomic only if one edit can cover both keys.
    pub(super) async fn rename(&self, request: Args<'_>, may_replace: bool, protocol: Protocol) -> Result {
        let ((source, from), (target, to)) = (self.locate_for_edit(request[1])?, self.locate_for_edit(request[2])?);
        if have_one_owner((&source, &from), (&target, &to)) {
            return AtomicCommands::run_one(self, request, protocol).await;
        }
        [&source, &target]
            .iter()
            .try_for_each(|group| self.caller.require_in(Permission::Write, group.name().as_bytes()))?;
        let found = source.get(&from, source.default_timeout()).await?;
        let (value, version) = found.value.zip(found.version).ok_or(ReplyError::NO_SUCH_KEY)?;
        let condition = if may_replace { Condition::Always } else { Condition::IfAbsent };
        match target.put(&to, value, found.ttl_left, condition, target.default_timeout()).await {
            Err(error) if error.kind() == ErrorKind::VersionMismatch => return Ok(Reply::Integer(0)),
            put => put?,
        };
        match source.delete(&from, Condition::IfVersion(version), source.default_timeout()).await {
            // Another client has written the old key since, which is as if it had done so after the rename.
            Err(error) if error.kind() == ErrorKind::VersionMismatch => {}
            Err(error) => {
                return Err(
                    format!("ERR indeterminate: only the new key is known to be written: {}", error.message()).into()
                );
            }
            Ok(_) => {}
        }
        Ok(if may_replace { Reply::OK } else { Reply::Integer(1) })
    }

    /// Fails if a write has a huge word that is too large for the groups of all its keys.
    pub(super) fn check_value_lens(&self, command: &Command, request: Args<'_>) -> Result<()> {
        let len = request.iter().map(|word| word.len()).max().unwrap_or(0);
        // A fill checks its own value, because it has to give its ticket back.
        if len <= HUGE_WORD_LEN || !command.kind.writes() || command.name == "larder.fill" {
            return Ok(());
        }
        let mut len_max = 0;
        for name in command.keys(&request[1..])? {
            let group = self.group(self.server.databases.locate(self.db, name)?.0, Permission::Write)?;
            len_max = len_max.max(group.config().value_len_max);
        }
        check_value_len(len, len_max)
    }

    /// Returns the group of a name, if one edit can cover any of its keys.
    pub(super) fn group_with_one_owner(&self, name: &[u8]) -> Option<Group> {
        self.server
            .node
            .group(self.server.databases.locate(self.db, name).ok()?.0)
            .ok()
            .filter(|group| group.cache().has_one_owner())
    }

    /// Returns the group and the key of a name whose value the caller may read, and that can be edited.
    pub(super) fn locate_for_edit(&self, name: &[u8]) -> Result<(Group, Key)> {
        self.locate_with(name, Permission::Read)
    }

    pub(super) fn locate_with(&self, name: &[u8], permission: Permission) -> Result<(Group, Key)> {
        let (group, key) = self.server.databases.locate(self.db, name)?;
        let group = self.group(group, permission)?;
        if group.has_origin() {
            return Err(ReplyError::unsupported("scripts, WATCH and RENAME don't work in a group that has an origin"));
        }
        Ok((group, Key::copy_from(&storable(key))?))
    }

    /// Returns a script that is given by its source or digest. Only writers may run code on a node.
    pub(super) async fn script(&self, request: Args<'_>, is_digest: bool) -> Result<KeptScript> {
        let script = self.find_script(request[1], is_digest).await?;
        let is_read_only = matches!(request[0], [.., b'_', _, _]);
        Ok(if is_read_only { script.read_only() } else { script })
    }

    /// Lets the messages of a command without keys count as those of the database's group.
    pub(super) fn publish_in_database(&self, mut reply: Reply) -> Result {
        if matches!(reply, Reply::Publishing(_)) {
            let group = &self.server.databases.get(self.db)?.group;
            self.caller.require_in(Permission::Write, group.as_bytes())?;
            reply.publish_in(group);
        }
        Ok(reply)
    }

    async fn find_script(&self, script: &[u8], is_digest: bool) -> Result<KeptScript> {
        self.caller.require(Permission::Write)?;
        let scripts = &self.server.scripts;
        if let Some(kept) = if is_digest { scripts.by_digest(script) } else { scripts.by_source(script) } {
            return Ok(kept);
        }
        let group = self.server.messaging_group();
        if is_digest {
            return Ok(scripts
                .find(script, group.as_ref())
                .await
                .ok_or("NOSCRIPT No matching script. Please use EVAL.")?);
        }
        scripts.load(script, group.as_ref()).await
    }

    /// Returns the next cursor and the matching names. A pattern that begins with a group's prefix scans that group.
    async fn page(&self, scan: &ScanArgs<'_>) -> Result<(u64, Vec<Vec<u8>>)> {
        let prefix = scan.glob.prefix();
        let (group, key_prefix) = self.server.databases.locate(self.db, &prefix)?;
        let group = self.group(group, Permission::Read)?;
        let mut page = group
            .scanner()
            .scan(self.reach().await?, scan.cursor, &key_prefix, scan.count, group.default_timeout())
            .await?;
        let name_of = |key: &Key| match key.as_bytes() {
            EMPTY_KEY => prefix.clone(),
            key => [&prefix, &key[key_prefix.len()..]].concat(),
        };
        let is_listed =
            |name: Vec<u8>| scan.glob.matches(&name) && self.server.databases.locate(self.db, &name).is_ok();
        page.keys.retain(|key| is_listed(name_of(key)) && (key_prefix.is_empty() || key.as_bytes() != EMPTY_KEY));
        if let Some(wanted) = scan.type_name {
            page.keys = keys_of_type(&group, page.keys, wanted).await?;
        }
        Ok((page.cursor, page.keys.iter().map(name_of).collect()))
    }

    /// Returns the databases that the client can select.
    pub(super) fn databases(&self) -> &[Database] {
        let all = &self.server.databases.all;
        match self.mode {
            PortMode::Standalone => all,
            PortMode::Cluster => all.get(..1).unwrap_or_default(),
        }
    }

    /// Returns whose keys a scan, a count or a flush covers.
    ///
    /// A cluster client sends these to each node in its table, and would miss the keys of any other owner without
    /// noticing. So this fails while an owner is not listed.
    async fn reach(&self) -> Result<ScanReach> {
        if self.mode == PortMode::Standalone {
            return Ok(ScanReach::Cluster);
        }
        let routes = self.server.routes.routes(&self.server.first_database()?).await;
        let Some(owner) = routes.unlisted_owner() else { return Ok(ScanReach::ThisNode) };
        let message =
            format!("node {:?} has some of the keys, and doesn't serve cluster clients: try again", owner.name);
        Err(Error::new(ErrorKind::OwnerUnreachable, message).into())
    }

    pub(super) fn group(&self, name: &str, permission: Permission) -> Result<Group> {
        self.caller.require_in(permission, name.as_bytes())?;
        Ok(self.server.node.group(name)?)
    }
}

pub(super) fn check_value_len(len: usize, len_max: usize) -> Result<()> {
    if len > len_max {
        let message = format!("the value has {len} bytes, and the group's max_value is {len_max}");
        return Err(Error::new(ErrorKind::TooLarge, message).into());
    }
    Ok(())
}

/// Counts the keys that other databases keep in the group of `database`, if that is the group's own.
async fn count_of_guests(group: &Group, reach: ScanReach, database: &Database) -> Result<u64> {
    if !database.is_shared || !database.prefix.is_empty() {
        return Ok(0);
    }
    wait_for_owners(group, || group.scanner().count_keys(reach, Section::MARK, group.default_timeout())).await
}

async fn flush_group(group: &Group, (db, database): (usize, &Database), is_all: bool) -> Result<()> {
    let flush_all = || async { group.invalidate_all(group.default_timeout()).await.map_err(ReplyError::from) };
    if is_all || !database.is_shared {
        return flush_all().await;
    }
    // Even if the group's other databases are empty now, one may get its first key during the flush.
    let section = Section::new(if database.prefix.is_empty() { 0 } else { db });
    if let Some(section) = section.filter(|_| group.invalidations().can_invalidate_sections()) {
        return Ok(group.invalidations().invalidate_section(section, group.default_timeout()).await?);
    }
    match delete_keys(group, ScanReach::Cluster, database).await {
        // The node can't repeat a scan in the background, but with an origin it does no harm to drop too much.
        Err(_) if group.has_origin() => flush_all().await,
        deleted => deleted,
    }
}

/// Repeats a scan while an owner is unreachable, for as long as an invalidation would be repeated.
async fn wait_for_owners<T, F>(group: &Group, scan: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = std::result::Result<T, Error>>,
{
    let deadline = Instant::now() + group.default_timeout();
    loop {
        match scan().await {
            Err(error) if error.kind() == ErrorKind::OwnerUnreachable && Instant::now() < deadline => {
                sleep(SCAN_RETRY_PAUSE).await;
            }
            result => return Ok(result?),
        }
    }
}

/// Deletes the keys of a database one by one, for a flush that must leave other keys of its group.
async fn delete_keys(group: &Group, reach: ScanReach, database: &Database) -> Result<()> {
    let (mut cursor, start, timeout) = (0, Instant::now(), group.default_timeout());
    let mut not_found = group.cache().cancel_fills(|key| database.has(key)).await;
    while start.elapsed() < TIMEOUT_MAX {
        let mut page = wait_for_owners(group, || {
            group.scanner().scan(reach, cursor, &database.prefix, KEYS_PAGE_LEN, group.default_timeout())
        })
        .await?;
        page.keys.retain(|key| database.has(key.as_bytes()));
        page.keys.append(&mut not_found);
        for keys in page.keys.chunks(INVALIDATE_MANY_MAX) {
            // The node repeats only these keys, and not those that the scan has yet to find.
            let unfinished = |error: Error| Error::new(error.kind(), "some keys may be left: send the command again");
            group.invalidate_many(keys, timeout).await.map_err(unfinished)?;
        }
        if page.cursor == 0 {
            return Ok(());
        }
        cursor = page.cursor;
        yield_now().await;
    }
    Err(format!("ERR timed-out: some keys are left after {TIMEOUT_MAX:?}: send the command again").into())
}

async fn keys_of_type(group: &Group, keys: Vec<Key>, wanted: &[u8]) -> Result<Vec<Key>> {
    let is_wanted = |name: &str| wanted.eq_ignore_ascii_case(name.as_bytes());
    // Such a group has no collections, and a get could load.
    if group.has_origin() {
        return Ok(if is_wanted("string") { keys } else { Vec::new() });
    }
    let mut matching = Vec::new();
    for keys in keys.chunks(GET_MANY_MAX) {
        for (key, answer) in keys.iter().zip(group.get_many(keys, group.default_timeout()).await?) {
            if answer?.value.is_some_and(|value| is_wanted(type_name(&value))) {
                matching.push(key.clone());
            }
        }
    }
    Ok(matching)
}
