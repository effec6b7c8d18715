//! The commands that cover a database on all nodes.

use indexmap::IndexSet;
use larder_core::{
    Group, Key,
    group::{GET_MANY_MAX, TIMEOUT_MAX},
};
use larder_peer::security::{Caller, Permission};
use tokio::{task::yield_now, time::Instant};

use crate::{
    glob::{Glob, ScanArgs},
    key::type_name,
    server::Shared,
    wire::{Args, Reply, Result},
};

/// The most keys that `KEYS` returns. They fit into one `DEL`.
const KEYS_MAX: usize = 1_000_000;

/// How many keys `KEYS` asks for at once.
const KEYS_PAGE_LEN: usize = 10_000;

pub(super) struct Keyspace<'a> {
    pub(super) server: &'a Shared,
    pub(super) db: usize,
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
        let group = self.group(self.server.database(self.db)?, Permission::Read)?;
        Ok(Reply::count(group.count_keys(group.default_timeout()).await?))
    }

    pub(super) async fn flush(&self, is_all: bool) -> Result {
        let (config, selected) = (&self.server.config, self.server.database(self.db)?);
        let names = config.groups.iter().chain(&config.prefixes).filter(|name| is_all || *name == selected);
        let groups = names.map(|name| self.group(name, Permission::Write)).collect::<Result<Vec<_>>>()?;
        for group in groups {
            group.invalidate_all(group.default_timeout()).await?;
        }
        Ok(Reply::OK)
    }

    /// Returns the next cursor and the matching names. A pattern that begins with a group's prefix scans that group.
    async fn page(&self, scan: &ScanArgs<'_>) -> Result<(u64, Vec<Vec<u8>>)> {
        let prefix = scan.glob.prefix();
        let (group, key_prefix) = self.server.locate(self.db, &prefix)?;
        let (group, group_prefix) = (self.group(group, Permission::Read)?, &prefix[..prefix.len() - key_prefix.len()]);
        let mut page = group.scan(scan.cursor, key_prefix, scan.count, group.default_timeout()).await?;
        let name_of = |key: &Key| [group_prefix, key.as_bytes()].concat();
        page.keys.retain(|key| scan.glob.matches(&name_of(key)));
        if let Some(wanted) = scan.type_name {
            page.keys = keys_of_type(&group, page.keys, wanted).await?;
        }
        Ok((page.cursor, page.keys.iter().map(name_of).collect()))
    }

    fn group(&self, name: &str, permission: Permission) -> Result<Group> {
        self.caller.require_in(permission, name.as_bytes())?;
        Ok(self.server.node.group(name)?)
    }
}

async fn keys_of_type(group: &Group, keys: Vec<Key>, wanted: &[u8]) -> Result<Vec<Key>> {
    let is_wanted = |name: &str| wanted.eq_ignore_ascii_case(name.as_bytes());
    // Such a group has no hashes, and a get could load.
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
