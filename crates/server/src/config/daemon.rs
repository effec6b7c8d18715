//! [`DaemonConfig`]: everything that a configuration file says.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use larder::peer::security::SecuritySettings;

use super::{
    Config, Difference, Discovery, OriginOptions, Override, ValidationErrors,
    access::{AccessConfig, ConfiguredToken, TOKEN_LEN_ADVISED},
    difference::Differences,
    document::{Document, Entry, Table, Value},
    environment::{self, Variable},
    error::Location,
    expand_home,
    node_options::{ClusterOptions, NodeOptions},
    observability::ObservabilityConfig,
    origin::DEFAULT_GROUP,
    read_file,
    redis::{self, ProtocolTables, RedisPortConfig},
    rules,
    secret_watch::WrittenConfig,
    section::{Key, Reader, Section},
    values::kind::{Nested, ValueKind},
};

/// The keys whose value is the path of a private key.
const KEY_FILES: [&str; 5] = ["key", "etcd_key", "consul_key", "redis_key", "key_file"];

/// The keys whose value is a secret.
const SECRETS: [&str; 6] = ["token", "tokens", "gossip_key", "etcd_password", "consul_token", "sentinel_password"];

/// The keys whose value is a URL that may hold a password.
const URLS: [&str; 3] = ["url", "listen_url", "redis"];

/// An origin's header, option or URL parameter is taken for a secret if its name contains one of these.
const SECRET_WORDS: [&str; 6] = ["auth", "cookie", "key", "password", "secret", "token"];

/// A [`Config`] together with the certificates and tokens of `[security]`, the tables `[console]`, `[tracing]` and
/// `[redis]`, and the keys of other tables that their structs lack.
///
/// They are not fields of `Config`, because programs construct that struct and a new field would break them.
///
/// ```
/// use larder_server::config::DaemonConfig;
///
/// let text = "[[security.tokens]]\nname = 'web'\ntoken = 'a-long-random-secret'\nmay = ['read']";
/// let daemon = DaemonConfig::parse(text, &[])?;
/// assert_eq!(daemon.security_settings().tokens.len(), 1);
/// assert_eq!(daemon.config().node.listen.port(), 5273);
/// # Ok::<(), larder_server::config::ValidationErrors>(())
/// ```
#[derive(Clone, PartialEq, Debug)]
pub struct DaemonConfig {
    pub(crate) config: Config,
    pub(crate) access: AccessConfig,
    pub(crate) observability: ObservabilityConfig,
    pub(crate) redis: RedisPortConfig,
    /// By the name of the group.
    pub(crate) origin_options: BTreeMap<String, OriginOptions>,
    /// The groups whose `negative_ttl` is written out with its default, which makes it a limit like any other value.
    pub(crate) restated_negative_ttls: BTreeSet<String>,
    node_options: NodeOptions,
    cluster_options: ClusterOptions,
    pub(super) written: WrittenConfig,
    /// The files that hold a secret, each with the key that names the file or stands in it.
    secret_files: Vec<(String, PathBuf)>,
    /// The warnings about the file and the environment themselves.
    source_warnings: Vec<String>,
}

impl From<Config> for DaemonConfig {
    fn from(config: Config) -> Self {
        let access = AccessConfig::open(config.security.insecure);
        Self {
            config,
            access,
            observability: ObservabilityConfig::default(),
            redis: RedisPortConfig::OFF,
            origin_options: BTreeMap::new(),
            restated_negative_ttls: BTreeSet::new(),
            node_options: NodeOptions::default(),
            cluster_options: ClusterOptions::default(),
            written: WrittenConfig::default(),
            secret_files: Vec::new(),
            source_warnings: Vec::new(),
        }
    }
}

impl DaemonConfig {
    /// Reads the file at `path`, if given, and applies `overrides`.
    ///
    /// # Errors
    ///
    /// Returns all errors, ordered by line.
    pub fn load(path: Option<&Path>, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        Self::parse_from(path, &path.map_or(Ok(String::new()), read_file)?, &[], overrides)
    }

    /// Like [`load`](Self::load), with the `LARDER_*` variables of this process between the file and `overrides`.
    pub(crate) fn load_with_environment(path: Option<&Path>, overrides: &[Override]) -> Result<Self, ValidationErrors> {
        Self::parse_from(path, &path.map_or(Ok(String::new()), read_file)?, &environment::of_process(), overrides)
    }

    /// Parses a configuration from `text` and applies `overrides`.
    ///
    /// # Errors
    ///
    /// Returns all errors, ordered by line.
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
        let mut warnings = environment::apply(variables, overrides, &mut document, &mut errors);
        warnings.extend(empty_file.map(|path| format!("{} is empty: check that it is the right file", path.display())));
        for flag in overrides {
            document.set(flag, &mut errors);
        }
        document.add_group_if_none(DEFAULT_GROUP);
        redis::add_databases(&mut document);
        let mut daemon = read(&document, &mut errors);
        if let Some(daemon) = &mut daemon
            && !errors.has_syntax_errors()
        {
            let violations = rules::check(daemon, &document, &errors);
            errors.append(violations);
            find_secret_files("", &document.root, path, &mut daemon.secret_files);
            daemon.source_warnings = warnings;
        }
        errors.sort();
        daemon.filter(|_| errors.is_empty()).ok_or(errors)
    }

    /// Returns everything but the certificates and tokens.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the certificates and tokens.
    #[must_use]
    pub fn security_settings(&self) -> SecuritySettings {
        let (access, mut settings) = (&self.access, SecuritySettings::default());
        (settings.files, settings.tokens) = (access.files(), access.tokens());
        settings.node_names.clone_from(&access.node_names);
        (settings.has_open_metrics, settings.is_insecure) = (access.open_metrics, access.insecure);
        settings.is_standalone = self.config.cluster.discovery == Discovery::None;
        settings
    }

    pub(crate) fn shutdown_delay(&self) -> Duration {
        self.node_options.shutdown_delay
    }

    /// Returns how long a request must take to be logged, or `None` if the access log is off.
    pub(crate) fn access_log_threshold(&self) -> Option<Duration> {
        self.node_options.access_log.then_some(self.node_options.access_log_threshold)
    }

    pub(crate) fn dns_server(&self) -> Option<SocketAddr> {
        self.cluster_options.dns_server.as_ref()?.parse().ok()
    }

    pub(crate) fn min_members(&self) -> usize {
        self.cluster_options.min_members
    }

    /// Returns the [`Config`]. Fails instead of dropping certificates or tokens, which would leave the node open.
    pub(crate) fn into_config(self) -> Result<Config, ValidationErrors> {
        let message = if self.access.cert.is_some() || !self.access.tokens.is_empty() {
            "a Config can't hold certificates and tokens: parse a DaemonConfig instead"
        } else if self.observability != ObservabilityConfig::default() {
            "a Config can't hold [console] and [tracing]: parse a DaemonConfig instead"
        } else if self.redis != RedisPortConfig::OFF {
            "a Config can't hold [redis]: parse a DaemonConfig instead"
        } else if self.node_options != NodeOptions::default() || self.cluster_options != ClusterOptions::default() {
            "a Config can't hold shutdown_delay, the access log, dns_server and min_members: parse a DaemonConfig instead"
        } else if !self.origin_options.is_empty() {
            "a Config can't hold all of these origins' keys: parse a DaemonConfig instead"
        } else {
            return Ok(self.config);
        };
        Err(ValidationErrors::single(Location::Unwritten, message))
    }

    /// Like [`Config::take_live`].
    pub(crate) fn take_live(&mut self, new: &Self) -> Vec<Difference> {
        let mut differences = self.config.take_live(&new.config);
        for name in self.config.groups.keys().filter(|name| new.config.groups.contains_key(*name)) {
            let difference = Difference { key: format!("groups.{name}.origin"), live: false };
            if self.origin_options.get(name) != new.origin_options.get(name) && !differences.contains(&difference) {
                differences.push(difference);
            }
            let difference = Difference { key: format!("groups.{name}.negative_ttl"), live: true };
            let restates = |whole: &Self| whole.restated_negative_ttls.contains(name);
            if restates(self) != restates(new) && !differences.contains(&difference) {
                differences.push(difference);
            }
        }
        self.restated_negative_ttls.clone_from(&new.restated_negative_ttls);
        let mut found = Differences::new(&mut differences);
        self.node_options.take_live(&new.node_options, &mut found.at("node", false));
        self.cluster_options.take_live(&new.cluster_options, &mut found.at("cluster", false));
        self.redis.take_live(&new.redis, &mut found.at("redis", false));
        let observability = &new.observability;
        // The config has already reported this key.
        let new = AccessConfig { insecure: self.access.insecure, ..new.access.clone() };
        self.access.take_live(&new, &mut Differences::new(&mut differences).at("security", false));
        self.observability.take_live(observability, &mut Differences::new(&mut differences));
        differences
    }

    /// Returns a warning for each setting that is valid but has no effect, and so is probably a mistake.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let exists = |pattern: &str| match pattern.strip_suffix('*') {
            Some(start) => self.config.groups.keys().any(|name| name.starts_with(start)),
            None => self.config.groups.contains_key(pattern),
        };
        let mut warnings = self.source_warnings.clone();
        for ConfiguredToken { name, groups, .. } in &self.access.tokens {
            warnings.extend(groups.iter().filter(|group| !exists(group)).map(|group| {
                format!(
                    "the token {name:?} is for {group:?}, but there is no such group: correct the name or add the group"
                )
            }));
        }
        // With any other discovery, only the running node knows the cluster's size.
        let (min_members, listed) = (self.min_members(), self.config.cluster.members.len());
        if self.config.cluster.discovery == Discovery::Static && (2..=listed / 2).contains(&min_members) {
            warnings.push(format!(
                "cluster.min_members: both sides of a partition can have {min_members} of {listed} members: set it to {}",
                listed / 2 + 1
            ));
        }
        warnings
    }

    /// Returns what protects the node less than its operator may think. Looks at the modes of files.
    pub(crate) fn security_warnings(&self) -> Vec<String> {
        let Self { config, access, secret_files, .. } = self;
        let is_public = |path: &Path| fs::metadata(path).is_ok_and(|file| file.permissions().mode() & 0o004 != 0);
        let public = secret_files.iter().filter(|(_, path)| is_public(path)).map(|(key, path)| {
            format!("{key}: every user of this machine may read {0}: run chmod o-r {0}", path.display())
        });
        let short = access.tokens.iter().filter(|token| token.is_short).map(|ConfiguredToken { name, .. }| {
            format!(
                "the token {name:?} has fewer than {TOKEN_LEN_ADVISED} characters: make one with `larder cert token`"
            )
        });
        let (has_tls, has_peers) = (access.cert.is_some(), config.cluster.discovery != Discovery::None);
        let gap = if has_tls && access.insecure {
            Some("security.insecure lets everybody in without TLS or a token: remove it once all have changed over")
        } else if !has_tls && has_peers && !access.tokens.is_empty() {
            Some("tokens don't protect the calls between nodes on node.peer: set security.cert, key and ca")
        } else {
            None
        };
        public.chain(short).chain(gap.map(str::to_owned)).collect()
    }
}

/// Returns the keys at the top of the file.
pub(super) fn root_keys() -> Vec<Key> {
    [Config::KEYS, ObservabilityConfig::KEYS, ProtocolTables::KEYS].concat()
}

fn read(document: &Document, errors: &mut ValidationErrors) -> Option<DaemonConfig> {
    let Value::Table(table) = &document.root.value else { return None };
    let access = table.get("security").and_then(|entry| Nested::<AccessConfig>::new().read("security", entry, errors));
    let observability = Reader::unless_default("", table, errors).unwrap_or_default();
    let redis =
        Reader::unless_default("", table, errors).map_or(RedisPortConfig::OFF, |ProtocolTables { redis }| redis);
    let mut config: Config = Reader::section_beside(&root_keys(), "", document.root.location, table, errors)?;
    let access = access.unwrap_or_else(|| AccessConfig::open(false));
    config.security.insecure = access.insecure;
    let origin_options = config.groups.iter().filter_map(|(name, group)| {
        let entry = child(child(table.get("groups")?, name)?, "origin")?;
        Some((name.clone(), OriginOptions::read(&group.origin, &format!("groups.{name}.origin"), entry, errors)?))
    });
    let origin_options = origin_options.collect();
    let restated_negative_ttls = config.groups.iter().filter_map(|(name, group)| {
        child(child(table.get("groups")?, name)?, "negative_ttl")?;
        (group.negative_ttl == larder_core::GroupConfig::default().negative_ttl).then(|| name.clone())
    });
    let restated_negative_ttls = restated_negative_ttls.collect();
    let table_of = |name: &str| table.get(name)?.value.as_table();
    let node_options = table_of("node").and_then(|table| Reader::unless_default("node", table, errors));
    let cluster_options = table_of("cluster").and_then(|table| Reader::unless_default("cluster", table, errors));
    Some(DaemonConfig {
        config,
        access,
        observability,
        redis,
        origin_options,
        restated_negative_ttls,
        node_options: node_options.unwrap_or_default(),
        cluster_options: cluster_options.unwrap_or_default(),
        written: WrittenConfig::new(document),
        secret_files: Vec::new(),
        source_warnings: Vec::new(),
    })
}

pub(super) fn child<'a>(entry: &'a Entry, name: &str) -> Option<&'a Entry> {
    entry.value.as_table()?.get(name)
}

/// Collects the files with secrets that `entry`, the value of `key`, names. `source` is the configuration file.
fn find_secret_files(key: &str, entry: &Entry, source: Option<&Path>, found: &mut Vec<(String, PathBuf)>) {
    let name = key.rsplit('.').next().unwrap_or(key);
    let path = match &entry.value {
        // Its `file:` URL names the database itself.
        Value::Table(table)
            if table.get("kind").is_some_and(
                |kind| matches!(&kind.value, Value::Text(kind) | Value::Plain(kind) if kind == "sqlite"),
            ) =>
        {
            None
        }
        Value::Table(table) => {
            for (name, entry) in table {
                find_secret_files(format!("{key}.{name}").trim_start_matches('.'), entry, source, found);
            }
            None
        }
        Value::Array(elements) => {
            elements.iter().for_each(|element| find_secret_files(key, element, source, found));
            None
        }
        Value::Text(text) | Value::Plain(text) if !text.is_empty() && !text.starts_with("env:") => {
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
