//! Checks constraints that involve more than one key.
//!
//! A rule is skipped if one of its keys failed to parse, so that each problem is reported only once.

use std::{net::SocketAddr, path::Path};

use larder::cluster::locks::RedisConfig;
use larder_core::group::{Consistency, LoadLock};

use super::{
    LOCAL_DATA_DIR, Settings, data_dir_line,
    document::Document,
    error::ValidationErrors,
    keys::{DiscoveryKind, LockBackendKind, PeerProtocol, WriteMode},
    origin::OriginConfig,
};

mod cluster;
mod copies;
mod proxy;
mod redis;
mod security;

/// Checks a configuration against the rules and collects the violations.
struct RuleChecker<'a> {
    config: &'a Settings,
    document: &'a Document,
    /// Errors found while parsing individual keys.
    parse_errors: &'a ValidationErrors,
    violations: ValidationErrors,
}

/// Lets each origin check its own keys. This comes before [`check`], whose rules skip an origin that has an error.
pub(super) fn check_origins(config: &Settings, document: &Document, errors: &mut ValidationErrors) {
    for (name, group) in &config.groups {
        let path = format!("groups.{name}.origin");
        if !errors.affects(&path)
            && let Err(error) = group.origin.check()
        {
            let key = format!("{path}.{}", error.setting());
            errors.add(document.location_of(&key), key, error.message());
        }
    }
}

/// Returns all rule violations among the keys that parsed successfully.
pub(super) fn check(config: &Settings, document: &Document, parse_errors: &ValidationErrors) -> ValidationErrors {
    let mut rules = RuleChecker { config, document, parse_errors, violations: ValidationErrors::default() };
    rules.check_listeners();
    rules.check_security();
    rules.check_redis_port();
    rules.check_proxy();
    rules.check_members();
    rules.check_min_members();
    rules.check_transport();
    rules.check_dns();
    rules.check_gossip();
    rules.check_registries();
    rules.check_cluster_name();
    rules.check_advertised_ip();
    rules.check_locks();
    rules.check_redis_tls();
    rules.check_load_locks();
    rules.check_change_feeds();
    rules.check_ring();
    rules.check_timeouts();
    rules.check_consistency();
    rules.check_copies();
    rules.check_when_full();
    rules.check_sharding();
    rules.check_write_modes();
    rules.check_statements();
    rules.check_journal_dir();
    rules.violations
}

impl RuleChecker<'_> {
    /// Returns whether all of `keys` parsed without errors.
    fn all_parsed(&self, keys: &[&str]) -> bool {
        !keys.iter().any(|key| self.parse_errors.affects(key))
    }

    fn report(&mut self, key: &str, message: impl Into<String>) {
        self.violations.add(self.document.location_of(key), key, message);
    }

    /// Returns the key and the address of each TCP listener that serves Larder's own protocols.
    fn listeners(&self) -> Vec<(&'static str, SocketAddr)> {
        let node = &self.config.node;
        let listeners = [("node.listen", node.listen), ("node.peer", node.peer), ("node.admin", node.admin)];
        listeners.into_iter().chain(self.config.redis.listeners()).collect()
    }

    fn check_listeners(&mut self) {
        let mut listeners = self.listeners();
        listeners.extend(self.config.proxy.listen.map(|address| ("proxy.listen", address)));
        for (index, (key, address)) in listeners.iter().enumerate() {
            if !self.all_parsed(&[key]) {
                continue;
            }
            let same = listeners[..index].iter().find(|(_, other)| other == address && address.port() != 0);
            if let Some((other, _)) = same {
                self.report(key, format!("expected a separate address, but {address} is also used by {other}"));
            }
        }
    }

    fn check_consistency(&mut self) {
        let can_prove_ownership = matches!(self.config.cluster.discovery, DiscoveryKind::Etcd | DiscoveryKind::Consul);
        for (name, group) in &self.config.groups {
            let key = format!("groups.{name}.consistency");
            if group.consistency == Consistency::Strong
                && !can_prove_ownership
                && self.all_parsed(&["cluster.discovery", &key])
            {
                let message = "\"strong\" needs cluster.discovery = \"etcd\" or \"consul\": only they can guarantee that a key has one owner";
                self.report(&key, message);
            }
        }
    }

    fn check_write_modes(&mut self) {
        for (name, group) in &self.config.groups {
            let (key, origin) = (format!("groups.{name}.write"), format!("groups.{name}.origin"));
            let word = match group.write {
                WriteMode::None => continue,
                WriteMode::Through => "through",
                WriteMode::Behind => "behind",
            };
            if !self.all_parsed(&[&key, &origin]) {
                continue;
            }
            if group.write == WriteMode::Behind {
                self.check_write_behind(name, &key, group.consistency);
            }
            let statement = match &group.origin {
                OriginConfig::None => {
                    self.report(&key, format!("{word:?} needs an origin to write to: set groups.NAME.origin too"));
                    continue;
                }
                OriginConfig::Sqlite(origin) => &origin.upsert,
                OriginConfig::Postgres(origin) => &origin.upsert,
                OriginConfig::Http(_)
                | OriginConfig::Directory(_)
                | OriginConfig::Object(_)
                | OriginConfig::Redis(_) => continue,
            };
            if statement.is_none() {
                self.report(&key, format!("{word:?} needs a statement that writes: set {origin}.upsert too"));
            }
        }
    }

    fn check_write_behind(&mut self, name: &str, key: &str, consistency: Consistency) {
        let Settings { node, cluster, .. } = self.config;
        if consistency == Consistency::Strong && self.all_parsed(&[&format!("groups.{name}.consistency")]) {
            self.report(key, "\"behind\" requires eventual consistency: set \"through\", or leave consistency out");
        }
        let is_standalone = cluster.discovery == DiscoveryKind::None;
        if node.transport == PeerProtocol::Http
            && !is_standalone
            && self.all_parsed(&["cluster.discovery", "node.transport"])
        {
            self.report(
                key,
                "\"behind\" needs node.transport = \"grpc\", which nodes use to replicate unflushed writes",
            );
        }
    }

    /// A node that looked for its journal elsewhere would forget acknowledged writes, and later flush them over newer
    /// ones.
    fn check_journal_dir(&mut self) {
        let Settings { node, groups, .. } = self.config;
        let Some((name, _)) = groups.iter().find(|(_, group)| group.write == WriteMode::Behind) else { return };
        if node.data_dir.as_deref().is_some_and(Path::is_absolute) || !self.all_parsed(&["node.data_dir"]) {
            return;
        }
        let (key, in_use) = match &node.data_dir {
            Some(dir) => ("node.data_dir".to_owned(), dir.as_path()),
            None => (format!("groups.{name}.write"), Path::new(LOCAL_DATA_DIR)),
        };
        let advice = match in_use.canonicalize() {
            Ok(dir) => {
                format!("to keep what is in {}, write this under [node]: {}", in_use.display(), data_dir_line(&dir))
            }
            Err(_) => "set node.data_dir to an absolute path".to_owned(),
        };
        self.report(
            &key,
            format!("\"behind\" needs a data_dir that doesn't depend on the working directory: {advice}"),
        );
    }

    fn check_statements(&mut self) {
        for (name, group) in &self.config.groups {
            let (upsert, upsert_many) = match &group.origin {
                OriginConfig::Sqlite(origin) => (&origin.upsert, &origin.upsert_many),
                OriginConfig::Postgres(origin) => (&origin.upsert, &origin.upsert_many),
                OriginConfig::None
                | OriginConfig::Http(_)
                | OriginConfig::Directory(_)
                | OriginConfig::Object(_)
                | OriginConfig::Redis(_) => {
                    continue;
                }
            };
            let key = |key: &str| format!("groups.{name}.origin.{key}");
            if upsert.is_none() && upsert_many.is_some() && self.all_parsed(&[&key("upsert"), &key("upsert_many")]) {
                self.report(&key("upsert_many"), "upsert_many needs upsert as a fallback: set it too");
            }
        }
    }

    fn check_locks(&mut self) {
        if !self.all_parsed(&["cluster.locks", "cluster.redis", "cluster.discovery", "node.transport"]) {
            return;
        }
        let is_set = |key: &str| self.document.get(key).is_some();
        if is_set("cluster.redis") && !is_set("cluster.locks") {
            self.report("cluster.redis", "redis is only used with locks = \"redis\": set it too");
        }
        let redis = &self.config.cluster.redis;
        if self.config.cluster.locks == LockBackendKind::Redis && RedisConfig::new(redis.reveal()).check().is_err() {
            // Omit the parse error, because it might quote a password.
            self.report("cluster.redis", "invalid Redis URL: expected one such as \"redis://127.0.0.1:6379/0\"");
        }
        if is_set("cluster.locks") && self.are_locks_unsupported() {
            let message = "\"cluster\" needs node.transport = \"grpc\": the HTTP transport does not support locks; use \"etcd\", \"consul\" or \"redis\"";
            self.report("cluster.locks", message);
        }
    }

    /// Returns whether cluster locks are selected but the transport does not support them.
    fn are_locks_unsupported(&self) -> bool {
        let Settings { node, cluster, .. } = self.config;
        let is_standalone = cluster.discovery == DiscoveryKind::None;
        cluster.locks == LockBackendKind::Cluster && node.transport == PeerProtocol::Http && !is_standalone
    }

    fn check_load_locks(&mut self) {
        for (name, group) in &self.config.groups {
            let (key, origin) = (format!("groups.{name}.load_lock"), format!("groups.{name}.origin"));
            if group.load_lock == LoadLock::Off || !self.all_parsed(&[&key, &origin, "cluster", "node.transport"]) {
                continue;
            }
            if group.origin == OriginConfig::None {
                self.report(&key, "a lock around loads needs an origin to load from: set groups.NAME.origin too");
            } else if self.are_locks_unsupported() {
                let message = "a lock around loads needs a lock backend: the HTTP transport does not support locks, so set cluster.locks to \"etcd\", \"consul\" or \"redis\"";
                self.report(&key, message);
            }
        }
    }

    fn check_redis_tls(&mut self) {
        if !self.all_parsed(&["cluster.redis", "cluster.redis_ca", "cluster.redis_cert", "cluster.redis_key"]) {
            return;
        }
        let cluster = &self.config.cluster;
        let key = match (&cluster.redis_cert, &cluster.redis_key, &cluster.redis_ca) {
            (Some(_), ..) => "cluster.redis_cert",
            (_, Some(_), _) => "cluster.redis_key",
            (.., Some(_)) => "cluster.redis_ca",
            _ => return,
        };
        if cluster.redis_cert.is_some() != cluster.redis_key.is_some() {
            self.report(key, "a certificate and its key are both required: set redis_cert and redis_key");
        } else if !cluster.redis.reveal().starts_with("rediss://") {
            self.report(key, "certificates are only used with TLS: begin cluster.redis with rediss://");
        }
    }

    fn check_change_feeds(&mut self) {
        for (name, group) in &self.config.groups {
            let (follows, listens, has_url) = match &group.origin {
                OriginConfig::Postgres(it) => (it.follow, it.listen.is_some(), it.listen_url.is_some()),
                OriginConfig::Redis(origin) => (false, origin.listen, false),
                _ => continue,
            };
            let key = format!("groups.{name}.origin.{}", if follows { "follow" } else { "listen" });
            if follows && listens {
                self.report(&key, "follow replaces listen and its trigger: remove listen");
            } else if has_url && !follows && !listens {
                self.report(
                    &format!("{key}_url"),
                    "listen_url needs a channel in listen, or follow: set one of them too",
                );
            } else if (follows || listens) && self.config.node.transport == PeerProtocol::Http {
                let message = "nodes that speak HTTP can't invalidate whole groups, as is needed after a lost connection: set node.transport to \"grpc\"";
                self.report(&key, message);
            }
        }
    }

    fn check_timeouts(&mut self) {
        for (name, group) in &self.config.groups {
            let (soft, hard) = (format!("groups.{name}.soft_timeout"), format!("groups.{name}.hard_timeout"));
            if group.soft_timeout >= group.hard_timeout && self.all_parsed(&[&soft, &hard]) {
                let limit = humantime::format_duration(group.hard_timeout);
                self.report(&soft, format!("expected less than hard_timeout, which is {limit}"));
            }
        }
    }
}

/// Returns whether `address` is a loopback address, including an IPv4-mapped one.
fn is_loopback(address: &SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}
