//! The table `[redis]`, and the groups and defaults that it implies.

use std::net::SocketAddr;

use larder_core::GROUPS_MAX;

use super::{
    ValidationErrors,
    difference::Differences,
    document::Document,
    origin::{DEFAULT_GROUP, OriginConfig, OriginTable},
    section::{Default, KeyDefinition, KeyPresence, Optional, Reader, Section, section},
    values::{
        containers::List,
        formats,
        kind::{CheckedText, IntegerRange, ListenAddress, ValueKind},
    },
};

/// The groups that need no table of their own to be databases.
const IMPLIED_GROUPS: [&str; 3] = [DEFAULT_GROUP, "db0", "db1"];

/// The default `max_value` of a database. Redis takes values of 512 MB, and this is the most that nodes forward.
const DATABASE_MAX_VALUE: &str = "64MiB";

const GROUP_NAMES: List<CheckedText> = List { element: formats::GROUP_NAME, len_max: GROUPS_MAX };

section! {
    /// Serves [Redis clients](../redis.md). Give all nodes the same `groups` and `prefixes`.
    pub(crate) struct RedisPortConfig {
        /// The listen address for Redis clients. In a cluster, it requires `transport = "grpc"`.
        listen: Option<SocketAddr> = ListenAddress, Optional("no Redis port");
        /// The listen address for [cluster clients](../redis.md#cluster-clients). It changes how the keys of database 0
        /// map to slots, so set it on all nodes or on none.
        cluster_listen: Option<SocketAddr> = ListenAddress, Optional("no port for cluster clients");
        /// The `HOST:PORT` that cluster clients are told to use for this node.
        cluster_advertise: Option<String> = formats::CLIENT_ADDRESS, Optional("the host of `node.advertise` and the port of `cluster_listen`");
        /// The groups that are the databases 0, 1 and so on. The groups `default`, `db0` and `db1` need no table.
        groups: Option<Vec<String>> = GROUP_NAMES, Optional("with `listen` or `cluster_listen`, `[\"default\", \"db1\"]`, or `[\"db0\", \"db1\"]` if `default` has an origin");
        /// The number of databases. Those beyond `groups` keep their keys in the last of them, and so share its memory
        /// and settings.
        databases: Option<usize> = IntegerRange { min: 1_usize, max: 1_024 }, Optional("with `listen` or `cluster_listen`, 16 unless `groups` is set");
        /// The groups that a key's prefix selects in any database: with `["users"]`, `users:42` is the key `42` of the
        /// group `users`.
        prefixes: Vec<String> = GROUP_NAMES, Default("[]"), live;
    }
}

impl RedisPortConfig {
    /// Returns the key and the address of each port.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> + use<> {
        let addresses = [("redis.listen", self.listen), ("redis.cluster_listen", self.cluster_listen)];
        addresses.into_iter().filter_map(|(key, address)| Some((key, address?)))
    }

    pub(crate) fn has_port(&self) -> bool {
        self.listeners().next().is_some()
    }

    /// Returns the group that cluster clients use, which needs Redis's slots.
    pub(crate) fn routed_group(&self) -> Option<&String> {
        self.cluster_listen.and(self.databases().first())
    }

    pub(crate) fn databases(&self) -> &[String] {
        self.groups.as_deref().unwrap_or_default()
    }

    /// Returns whether `group` exists even if the file has no table for it.
    pub(crate) fn implies(&self, group: &str) -> bool {
        IMPLIED_GROUPS.contains(&group) && self.databases().iter().any(|name| name == group)
    }

    /// Returns whether this node's Redis clients can reach `group`.
    pub(crate) fn serves(&self, group: &str) -> bool {
        self.has_port() && self.databases().iter().chain(&self.prefixes).any(|name| name == group)
    }
}

/// Writes the databases and their defaults into `document`, so that they are checked and printed like any other key.
pub(super) fn add_databases(document: &mut Document) {
    if document.get("redis.listen").is_some() || document.get("redis.cluster_listen").is_some() {
        let origin = peek(document, "groups.default.origin", &OriginTable);
        let has_origin = origin.is_some_and(|origin| origin != OriginConfig::None);
        if document.get("redis.groups").is_none() {
            document.set_default("redis.databases", "16");
        }
        document.set_default("redis.groups", if has_origin { "db0, db1" } else { "default, db1" });
    }
    for name in peek(document, "redis.groups", &GROUP_NAMES).unwrap_or_default() {
        if IMPLIED_GROUPS.contains(&name.as_str()) || document.get(&format!("groups.{name}")).is_some() {
            document.set_default(&format!("groups.{name}.max_value"), DATABASE_MAX_VALUE);
        }
    }
}

/// Reads one key early. Its errors are reported when the whole document is read.
pub(super) fn peek<K: ValueKind>(document: &Document, key: &str, kind: &K) -> Option<K::Output> {
    kind.read(key, document.get(key)?, &mut ValidationErrors::default())
}
