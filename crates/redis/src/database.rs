//! [`Databases`] maps a client's database number and key name to a group and a key.
//!
//! Each of the first databases is a group of its own. Any further databases share the last of those groups, including
//! its memory and settings, so their keys get a prefix such as `~db~5:`.

use std::borrow::Cow;

use aws_lc_rs::digest::{SHA256, digest};
use larder_core::{KEY_LEN_MAX, internal::Section};

use crate::{RedisConfig, prefixes::PrefixedGroups, wire::Result};

/// The number of a connection's database after a failed `SELECT`.
pub(crate) const NO_DATABASE: usize = usize::MAX;

/// Stands for the empty key, which the store can't have.
pub(crate) const EMPTY_KEY: &[u8] = b"~empty~key~";

/// How much of a long key's start and end its short form keeps, so that the usual patterns still match it.
const HEAD_LEN: usize = 700;
const TAIL_LEN: usize = 250;

/// Returns the form of `key` that a group without an origin stores. In a key that is too long, a digest replaces the
/// middle. The result is a name for the same key, so a client can use what a scan returns.
pub(crate) fn storable(key: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    match key.len() {
        0 => EMPTY_KEY.into(),
        1..=KEY_LEN_MAX => key,
        len => {
            let boundary = |at: usize| {
                str::from_utf8(&key).map_or(at, |text| (0..=at).rfind(|at| text.is_char_boundary(*at)).unwrap_or(at))
            };
            let middle = format!("~{}~", data_encoding::HEXLOWER.encode(digest(&SHA256, &key).as_ref()));
            [&key[..boundary(HEAD_LEN)], middle.as_bytes(), &key[boundary(len - TAIL_LEN)..]].concat().into()
        }
    }
}

pub(crate) struct Databases {
    pub(crate) all: Vec<Database>,
    pub(crate) prefixed_groups: PrefixedGroups,
}

pub(crate) struct Database {
    pub(crate) group: String,
    /// What precedes a name in its key. It is empty for a group's own database.
    pub(crate) prefix: Vec<u8>,
    /// Whether the group has other databases too.
    pub(crate) is_shared: bool,
}

impl Database {
    /// Returns whether a key of the group belongs to this database.
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        if self.prefix.is_empty() {
            !self.is_shared || !key.starts_with(Section::MARK)
        } else {
            key.starts_with(&self.prefix)
        }
    }
}

impl Databases {
    pub(crate) fn new(RedisConfig { groups, prefixes, databases, .. }: &RedisConfig) -> Self {
        let database = |db: usize| {
            let prefix =
                if db < groups.len() { Vec::new() } else { [Section::MARK, format!("{db}:").as_bytes()].concat() };
            let is_shared = *databases > groups.len() && db + 1 >= groups.len();
            Some(Database { group: groups.get(db).or(groups.last())?.clone(), prefix, is_shared })
        };
        let prefixed_groups = PrefixedGroups::default();
        prefixed_groups.replace(prefixes);
        Self { all: (0..groups.len().max(*databases)).filter_map(database).collect(), prefixed_groups }
    }

    #[inline]
    pub(crate) fn get(&self, db: usize) -> Result<&Database> {
        Ok(self.all.get(db).ok_or(match db {
            NO_DATABASE => "ERR no database is selected, because the last SELECT has failed",
            _ => "ERR DB index is out of range",
        })?)
    }

    /// Returns the group and the key that `name` stands for.
    #[inline]
    pub(crate) fn locate<'a>(&self, db: usize, name: &'a [u8]) -> Result<(&str, Cow<'a, [u8]>)> {
        let database = self.get(db)?;
        for group in self.prefixed_groups.names() {
            if let Some([b':', key @ ..]) = name.strip_prefix(group.as_bytes()) {
                return Ok((group, key.into()));
            }
        }
        if !database.prefix.is_empty() {
            return Ok((&database.group, [&database.prefix, name].concat().into()));
        }
        if !database.has(name) {
            return Err("ERR keys that begin with ~db~ are reserved for the databases after this one".into());
        }
        Ok((&database.group, name.into()))
    }
}
