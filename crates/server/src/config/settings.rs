//! [`Settings`]: everything that the configuration file, the variables and the flags say.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use etcetera::{BaseStrategy, choose_base_strategy};
use larder::{cluster::gossip::KEY_LEN, peer::security::SecuritySettings};
use larder_core::GROUPS_MAX;

use super::{
    DiscoveryKind, GossipKey, KeyDifference, LockBackendKind, Override, PeerProtocol, ValidationErrors, WriteMode,
    access::{AccessConfig, ConfiguredToken, TOKEN_LEN_ADVISED},
    difference::Differences,
    document::{Document, RawEntry, RawValue, Table},
    environment::{self, IgnoredVariables, Variable},
    error::Location,
    expand_home,
    keys::{ClusterSection, GroupSection, NodeSection},
    observability::{ConsoleConfig, TracingConfig},
    origin::{DEFAULT_GROUP, OriginConfig},
    proxy::{self, ProxyConfig},
    read_file,
    redis::{self, RedisPortConfig},
    rules,
    secret_watch::WrittenConfig,
    section::{Default, KeyDefinition, KeyPresence, Reader, Section, section},
    values::{
        containers::{NameMap, Nested},
        formats,
        kind::ValueKind,
    },
};

/// Where a node that has no data directory records its locks and its queries, relative to the working directory.
/// Version 0.2.0 also kept its journal there.
pub(crate) const LOCAL_DATA_DIR: &str = "larder-data";

/// The keys whose value is the path of a private key.
const KEY_FILES: [&str; 5] = ["key", "etcd_key", "consul_key", "redis_key", "key_file"];

/// The keys whose value is a secret.
const SECRETS: [&str; 6] = ["token", "tokens", "gossip_key", "etcd_password", "consul_token", "sentinel_password"];

/// The keys whose value is a URL that may hold a password.
const URLS: [&str; 3] = ["url", "listen_url", "redis"];

/// An origin's header, option or URL parameter is taken for a secret if its name contains one of these.
const SECRET_WORDS: [&str; 6] = ["auth", "cookie", "key", "password", "secret", "token"];

/// The table and the key that have an effect even with their defaults, because they decide how `OTEL_*` applies.
const EFFECTIVE_IF_GIVEN: [&str; 2] = ["tracing", "tracing.service_name"];

section! {
    /// The complete configuration of a node.
    pub struct Settings {
        /// This node's name, listeners and runtime settings.
        node: NodeSection = Nested::<NodeSection>::new(), Default("{}");
        /// Cluster membership, key placement and locks.
        cluster: ClusterSection = Nested::<ClusterSection>::new(), Default("{}");
        /// Access to the listeners.
        security: AccessConfig = Nested::<AccessConfig>::new(), Default("{}");
        /// The groups by name. If none is configured, the node creates a group `default` with default settings.
        groups: BTreeMap<String, GroupSection> = NameMap {
            suffix: ".NAME",
            names: formats::GROUP_NAME,
            values: Nested::<GroupSection>::new(),
            len_max: GROUPS_MAX,
        }, Default("{}");
        /// What the admin listener shows.
        console: ConsoleConfig = Nested::<ConsoleConfig>::new(), Default("{}");
        /// The export of traces.
        tracing: TracingConfig = Nested::<TracingConfig>::new(), Default("{}");
        /// The port for Redis clients.
        redis: RedisPortConfig = Nested::<RedisPortConfig>::new(), Default("{}");
        /// The caching proxy.
        proxy: ProxyConfig = Nested::<ProxyConfig>::new(), Default("{}");
    } and {
        pub(super) written: WrittenConfig,
        /// The configuration file, as the command names it.
        pub(crate) file: Option<PathBuf>,
        /// The user's place for state. Only a configuration that was loaded for this process has one.
        pub(crate) state_home: Option<PathBuf>,
        /// Whether the command allows the node to drop the saved values that it can't use.
        pub(crate) drops_unused_values: bool,
        /// The files that hold a secret, each with the key that names the file or stands in it.
        secret_files: Vec<(String, PathBuf)>,
        /// The warnings about the file and the environment themselves.
        source_warnings: Vec<String>,
        /// Advice on the ignored variables that may be meant for another program.
        pub(crate) variable_hints: Vec<String>,
    }
}

impl Settings {
    /// Reads the file at `path`, if given, and applies the `LARDER_*` variables of this process and then `overrides`.
    /// Returns all errors, ordered by line.
    pub(crate) fn load(path: Option<&Path>, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        let text = path.map_or(Ok(String::new()), read_file)?;
        let settings = Self::parse_from(path, &text, &environment::of_process(), overrides)?;
        let state_home = choose_base_strategy().ok().and_then(|places| places.state_dir());
        let state_home = state_home.filter(|home| home.is_absolute());
        Ok(Self { file: path.map(Path::to_owned), state_home, ..settings })
    }

    /// Parses a configuration from `text` and applies `overrides`. Returns all errors, ordered by line.
    pub fn parse(text: &str, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        Self::parse_from(None, text, &[], overrides)
    }

    pub(super) fn parse_from(
        path: Option<&Path>,
        text: &str,
        variables: &[Variable],
        overrides: &[Override],
    ) -> Result<Self, ValidationErrors> {
        let mut errors = ValidationErrors::default();
        let mut document = Document::parse(text, &mut errors);
        let empty_file = path.filter(|_| document.root.value.as_table().is_some_and(Table::is_empty));
        let IgnoredVariables { mut warnings, hints } =
            environment::apply(variables, overrides, &mut document, &mut errors);
        warnings.extend(empty_file.map(|path| format!("{} is empty: check that it is the right file", path.display())));
        for flag in overrides {
            document.set(flag, &mut errors);
        }
        add_implied_groups(&mut document);
        let mut settings = Nested::<Self>::new().read("", &document.root, &mut errors);
        if let Some(settings) = &settings {
            rules::check_origins(settings, &document, &mut errors);
        }
        if let Some(settings) = &mut settings
            && !errors.has_syntax_errors()
        {
            let violations = rules::check(settings, &document, &errors);
            errors.append(violations);
            find_secret_files("", &document.root, path, &mut settings.secret_files);
            (settings.written, settings.source_warnings) = (WrittenConfig::new(&document), warnings);
            settings.variable_hints = hints;
        }
        errors.sort();
        settings.filter(|_| errors.is_empty()).ok_or(errors)
    }

    /// Returns the certificates and tokens.
    pub(crate) fn security_settings(&self) -> SecuritySettings {
        let (access, mut settings) = (&self.security, SecuritySettings::default());
        (settings.files, settings.tokens) = (access.files(), access.tokens());
        settings.node_names.clone_from(&access.node_names);
        (settings.has_open_metrics, settings.is_insecure) = (access.open_metrics, access.insecure);
        settings.is_standalone = self.cluster.discovery == DiscoveryKind::None;
        settings
    }

    /// Returns how long a request must take to be logged, or `None` if the access log is off.
    pub(crate) fn access_log_threshold(&self) -> Option<Duration> {
        self.node.access_log.then_some(self.node.access_log_threshold)
    }

    /// Returns whether a host beyond loopback could join by gossip although `security.insecure` is not set.
    pub(crate) fn exposes_gossip(&self) -> bool {
        let is_reachable =
            self.cluster.discovery == DiscoveryKind::Gossip && !self.cluster.gossip.ip().to_canonical().is_loopback();
        is_reachable && self.gossip_keys().contains(&None) && !self.security.insecure
    }

    /// Returns the keys of gossip, of which the first encrypts. `None` stands for no key.
    pub(crate) fn gossip_keys(&self) -> Vec<Option<[u8; KEY_LEN]>> {
        self.cluster.gossip_key.as_ref().map_or_else(|| vec![None], GossipKey::all)
    }

    /// Returns how long clients may cache the values of each group.
    pub(crate) fn max_ages(&self) -> HashMap<String, Duration> {
        self.groups.iter().map(|(name, group)| (name.clone(), group.downstream_max_age)).collect()
    }

    /// Returns the journal's directory, or `None` if this configuration uses no journal.
    pub(crate) fn journal_dir(&self) -> Option<PathBuf> {
        let writes = self.groups.values().any(|group| group.write != WriteMode::None);
        // Fencing tokens, like versions, must keep increasing across restarts.
        let keeps_locks = self.cluster.locks == LockBackendKind::Cluster;
        self.node.data_dir.clone().filter(|_| keeps_locks || writes)
    }

    /// Returns whether a clean stop saves the entries of the group `name`, if the node has a data directory.
    pub(crate) fn restarts_warm(&self, name: &str, group: &GroupSection) -> bool {
        let is_wanted = group.warm_restart.unwrap_or_else(|| self.has_only_copy(name, group));
        is_wanted && self.can_restart_warm(name, group).is_ok()
    }

    /// Returns whether a group's values can be neither loaded nor rendered again.
    fn has_only_copy(&self, name: &str, group: &GroupSection) -> bool {
        let holds_pages = self.proxy.listen.is_some() && self.proxy.group == name;
        group.origin == OriginConfig::None && !holds_pages
    }

    fn can_restart_warm(&self, name: &str, group: &GroupSection) -> Result<(), &'static str> {
        match self.cluster.discovery {
            DiscoveryKind::None if group.origin.has_change_feed() => {
                Err("with a change feed, because the changes during a stop would be missed")
            }
            DiscoveryKind::None => Ok(()),
            _ if self.node.transport == PeerProtocol::Http => {
                Err("in a cluster whose nodes speak HTTP, because they can't tell who has owned a key")
            }
            _ if !self.has_only_copy(name, group) => {
                Err("in a cluster, whose members save only the values that can't be loaded again")
            }
            _ => Ok(()),
        }
    }

    /// Copies the reloadable settings from `new`. Returns all keys that differ, including those that need a restart.
    pub(crate) fn take_live(&mut self, new: &Self) -> Vec<KeyDifference> {
        let mut differences = Differences::collect(|found| Section::take_live(self, new, found));
        for key in EFFECTIVE_IF_GIVEN {
            let is_reported = differences.iter().any(|it| it.key.starts_with(key) || key.starts_with(&it.key));
            if self.is_given(key) != new.is_given(key) && !is_reported {
                differences.push(KeyDifference { key: key.to_owned(), live: false });
            }
        }
        differences
    }

    /// Returns a warning for each setting that is valid but is probably a mistake.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let exists = |pattern: &str| match pattern.strip_suffix('*') {
            Some(start) => self.groups.keys().any(|name| name.starts_with(start)),
            None => self.groups.contains_key(pattern),
        };
        let mut warnings = self.source_warnings.clone();
        for ConfiguredToken { name, groups, .. } in &self.security.tokens {
            warnings.extend(groups.iter().filter(|group| !exists(group)).map(|group| {
                format!(
                    "the token {name:?} is for {group:?}, but there is no such group: correct the name or add the group"
                )
            }));
        }
        for (name, group) in self.groups.iter().filter(|(_, group)| group.warm_restart == Some(true)) {
            if let Err(reason) = self.can_restart_warm(name, group) {
                warnings.push(format!("groups.{name}.warm_restart has no effect {reason}"));
            }
        }
        for (name, group) in self.groups.iter().filter(|(name, _)| self.redis.serves(name)) {
            if group.write != WriteMode::None && group.redis_del.is_none() {
                warnings.push(format!(
                    "DEL returns an error in the group {name:?}, which writes to its origin: set groups.{name}.redis_del \
                     to \"delete\" to delete there, or to \"invalidate\" to remove only the cached value"
                ));
            }
        }
        let has_copies = |name: &String| self.groups.get(name).is_some_and(|group| group.copies > 1);
        let is_missed = |name: &&String| has_copies(name) && !self.redis.serves(name);
        if let (Some(database), Some(name)) = (self.redis.databases().first(), self.groups.keys().find(is_missed))
            && self.redis.has_port()
            && !self.redis.databases().iter().chain(&self.redis.prefixes).any(has_copies)
        {
            warnings.push(format!(
                "groups.{name}.copies has no effect for Redis clients, whose database 0 is the group {database:?}: set \
                 copies there too if it holds sessions"
            ));
        }
        warnings.extend(self.proxy.warnings(&self.groups));
        let (silence, wait) = (self.cluster.gossip_timeout, self.cluster.failover_wait);
        if self.cluster.discovery == DiscoveryKind::Gossip && !wait.is_zero() && wait <= silence {
            warnings.push(
                "cluster.failover_wait ends before a silent member is removed: set it 3s above gossip_timeout".into(),
            );
        }
        // With any other discovery, only the running node knows the cluster's size.
        let (min_members, listed) = (self.cluster.min_members, self.cluster.members.len());
        if self.cluster.discovery == DiscoveryKind::Static && (2..=listed / 2).contains(&min_members) {
            warnings.push(format!(
                "cluster.min_members: both sides of a partition can have {min_members} of {listed} members: set it to {}",
                listed / 2 + 1
            ));
        }
        warnings
    }

    /// Returns what protects the node less than its operator may think. Looks at the modes of files.
    pub(crate) fn security_warnings(&self) -> Vec<String> {
        let Self { cluster, security: access, secret_files, .. } = self;
        let is_public = |path: &Path| fs::metadata(path).is_ok_and(|file| file.permissions().mode() & 0o004 != 0);
        let public = secret_files.iter().filter(|(_, path)| is_public(path)).map(|(key, path)| {
            format!("{key}: every user of this machine may read {0}: run chmod o-r {0}", path.display())
        });
        let short = access.tokens.iter().filter(|token| token.is_short).map(|ConfiguredToken { name, .. }| {
            format!(
                "the token {name:?} has fewer than {TOKEN_LEN_ADVISED} characters: make one with `larder cert token`"
            )
        });
        let (has_tls, has_peers) = (access.cert.is_some(), cluster.discovery != DiscoveryKind::None);
        let gap = if has_tls && access.insecure {
            Some(
                "security.insecure allows access without TLS or a token: remove it once all clients and nodes have switched",
            )
        } else if !has_tls && has_peers && !access.tokens.is_empty() {
            Some("tokens don't protect the calls between nodes on node.peer: set security.cert, key and ca")
        } else {
            None
        };
        public.chain(short).chain(gap.map(str::to_owned)).collect()
    }
}

/// Adds the groups that need no table: `default`, the Redis databases and the proxy's pages.
pub(super) fn add_implied_groups(document: &mut Document) {
    document.add_group_if_none(DEFAULT_GROUP);
    redis::add_databases(document);
    proxy::add_group(document);
}

pub(super) fn child<'a>(entry: &'a RawEntry, name: &str) -> Option<&'a RawEntry> {
    entry.value.as_table()?.get(name)
}

/// Collects the files with secrets that `entry`, the value of `key`, names. `source` is the configuration file.
fn find_secret_files(key: &str, entry: &RawEntry, source: Option<&Path>, found: &mut Vec<(String, PathBuf)>) {
    let name = key.rsplit('.').next().unwrap_or(key);
    let path = match &entry.value {
        // Its `file:` URL names the database itself.
        RawValue::Table(table)
            if table.get("kind").is_some_and(
                |kind| matches!(&kind.value, RawValue::Text(kind) | RawValue::Plain(kind) if kind == "sqlite"),
            ) =>
        {
            None
        }
        RawValue::Table(table) => {
            for (name, entry) in table {
                find_secret_files(format!("{key}.{name}").trim_start_matches('.'), entry, source, found);
            }
            None
        }
        RawValue::Array(elements) => {
            elements.iter().for_each(|element| find_secret_files(key, element, source, found));
            None
        }
        RawValue::Text(text) | RawValue::Plain(text) if !text.is_empty() && !text.starts_with("env:") => {
            let to_path = |text: &str| expand_home(text.into()).ok().map(PathBuf::from);
            match text.strip_prefix("file:") {
                None if KEY_FILES.contains(&name) => to_path(text),
                _ if !is_secret(key, text) => None,
                Some(path) => to_path(path),
                None => source.filter(|_| matches!(entry.location, Location::Line(_))).map(Path::to_owned),
            }
        }
        _ => None,
    };
    if let Some(path) = path.filter(|path| found.iter().all(|(_, known)| known != path)) {
        found.push((key.to_owned(), path));
    }
}

/// Returns whether `text`, as written for `key`, is a secret or names a file with one.
fn is_secret(key: &str, text: &str) -> bool {
    let (table, name) = key.rsplit_once('.').unwrap_or(("", key));
    let is_in_file = text.starts_with("file:");
    let is_secret_name = |name: &str| SECRET_WORDS.iter().any(|word| name.to_ascii_lowercase().contains(word));
    if table.ends_with(".origin.headers") || table.ends_with(".origin.options") {
        is_in_file || is_secret_name(name)
    } else if URLS.contains(&name) {
        let has_password = |(user, _): (&str, _)| user.rsplit("://").next().is_some_and(|user| user.contains(':'));
        let mut parameters = text.split(['?', '&', ' ', '\t', '\n']).filter_map(|parameter| parameter.split_once('='));
        let has_secret_parameter = parameters.any(|(name, value)| is_secret_name(name) && !value.contains("key}"));
        // `file:///…` is the URL of an object store.
        is_in_file && !text.starts_with("file://")
            || has_secret_parameter
            || text.rsplit_once('@').is_some_and(has_password)
    } else {
        SECRETS.contains(&name) || table == "tracing.headers"
    }
}
