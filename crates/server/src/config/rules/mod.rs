//! Checks constraints that involve more than one key.
//!
//! A rule is skipped if one of its keys failed to parse, so that each problem is reported only once.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use larder::cluster::locks::RedisConfig;
use larder_core::{
    Ring,
    group::{Consistency, LoadLock},
};

use super::{
    Settings,
    document::{Document, RawValue, without_credentials},
    error::ValidationErrors,
    keys::{DiscoveryKind, LockBackendKind, PeerProtocol, WriteMode},
    origin::OriginConfig,
    values::formats,
};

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
    rules.check_warm_restarts();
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

    fn check_warm_restarts(&mut self) {
        let Settings { node, cluster, groups, .. } = self.config;
        let lacks_dir = cluster.discovery == DiscoveryKind::None && node.data_dir.is_none();
        if lacks_dir && self.all_parsed(&["cluster.discovery", "node.data_dir"]) {
            for (name, _) in groups.iter().filter(|(_, group)| group.warm_restart) {
                let message = "the entries need a directory to be saved in: set node.data_dir too";
                self.report(&format!("groups.{name}.warm_restart"), message);
            }
        }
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

    fn check_members(&mut self) {
        let cluster = &self.config.cluster;
        if !self.all_parsed(&["cluster.discovery", "cluster.members", "node.name"]) {
            return;
        }
        let key = "cluster.members";
        match cluster.discovery {
            DiscoveryKind::None if !cluster.members.is_empty() && self.document.get("cluster.discovery").is_none() => {
                self.report(key, "members are only used with discovery = \"static\": set it too");
            }
            DiscoveryKind::None
            | DiscoveryKind::Dns
            | DiscoveryKind::Gossip
            | DiscoveryKind::Etcd
            | DiscoveryKind::Consul => {}
            DiscoveryKind::Static if cluster.members.is_empty() => {
                let message = "this key is missing: discovery = \"static\" needs every member, such as [\"a=10.0.0.1:5274\", \"b=10.0.0.2:5274\"]";
                self.report(key, message);
            }
            DiscoveryKind::Static => {
                self.check_duplicate_members();
                self.check_own_entry();
                if self.config.node.weight != 1 {
                    self.report("node.weight", "expected 1: the list of static members carries no weights");
                }
            }
        }
    }

    fn check_min_members(&mut self) {
        let Settings { node, cluster, .. } = self.config;
        let count = cluster.min_members;
        if count == 1 || !self.all_parsed(&["cluster.discovery", "cluster.members", "node.transport"]) {
            return;
        }
        let (key, listed) = ("cluster.min_members", cluster.members.len());
        if cluster.discovery == DiscoveryKind::None {
            self.report(key, "a node without peers would never serve: set cluster.discovery, or leave this key out");
        } else if node.transport == PeerProtocol::Http {
            self.report(key, "nodes that speak HTTP can't form a quorum: set node.transport to \"grpc\"");
        } else if cluster.discovery == DiscoveryKind::Static && (1..count).contains(&listed) {
            let majority = listed / 2 + 1;
            self.report(key, format!("cluster.members lists only {listed}: set this to {majority}, or add members"));
        }
    }

    fn check_transport(&mut self) {
        let discovery = match self.config.cluster.discovery {
            DiscoveryKind::None | DiscoveryKind::Static => return,
            DiscoveryKind::Dns => "dns",
            DiscoveryKind::Gossip => "gossip",
            DiscoveryKind::Etcd => "etcd",
            DiscoveryKind::Consul => "consul",
        };
        if self.config.node.transport == PeerProtocol::Http && self.all_parsed(&["cluster.discovery", "node.transport"])
        {
            let message = format!(
                "{discovery:?} needs node.transport = \"grpc\": nodes that speak HTTP need a list of static members"
            );
            self.report("cluster.discovery", message);
        }
    }

    fn check_dns(&mut self) {
        let Settings { node, cluster, .. } = self.config;
        if !self.all_parsed(&["cluster.discovery", "cluster.dns_name", "node.weight"]) {
            return;
        }
        match (cluster.discovery, &cluster.dns_name) {
            (DiscoveryKind::Dns, None) => {
                let message = "this key is missing: discovery = \"dns\" needs a name to look members up under, such as \"larder.default.svc:5274\"";
                self.report("cluster.dns_name", message);
            }
            (DiscoveryKind::Dns, Some(_)) if node.weight != 1 => {
                self.report("node.weight", "expected 1: DNS discovery does not support weights");
            }
            (_, Some(_)) if self.document.get("cluster.discovery").is_none() => {
                self.report("cluster.dns_name", "the name is only used with discovery = \"dns\": set it too");
            }
            _ => {}
        }
    }

    fn check_gossip(&mut self) {
        let Settings { node, cluster, .. } = self.config;
        if !self.all_parsed(&[
            "cluster.discovery",
            "cluster.gossip",
            "cluster.seeds",
            "cluster.gossip_key",
            "node.advertise",
        ]) {
            return;
        }
        if cluster.discovery != DiscoveryKind::Gossip {
            if !cluster.seeds.is_empty() && self.document.get("cluster.discovery").is_none() {
                self.report("cluster.seeds", "seeds are only used with discovery = \"gossip\": set it too");
            }
            return;
        }
        let address = cluster.gossip;
        if self.config.exposes_gossip() {
            let without = if cluster.gossip_key.is_some() { " without \"none\"" } else { "" };
            self.report(
                "cluster.gossip",
                format!("{address} is not a loopback address, so other machines can reach it: set cluster.gossip_key{without}, or security.insecure = true if the network is trusted"),
            );
        }
        if address.ip().is_unspecified() && node.advertise.is_none() {
            let message = format!(
                "{address} is a wildcard address: set node.advertise to the address that other nodes connect to"
            );
            self.report("cluster.gossip", message);
        }
        // Without `advertise`, this node publishes `node.peer` as it is.
        let is_elsewhere = |seed: SocketAddr| !is_loopback(&seed) && seed.ip() != address.ip();
        if node.advertise.is_none()
            && self.all_parsed(&["node.peer"])
            && is_loopback(&node.peer)
            && !is_loopback(&address)
            && !address.ip().is_unspecified()
            && let Some(seed) = cluster.seeds.iter().find(|seed| seed.parse().is_ok_and(is_elsewhere))
        {
            let (peer, suggested) = (node.peer, SocketAddr::new(address.ip(), node.peer.port()));
            let message = format!(
                "this node gossips with {seed}, but node.peer listens on {peer}, which only this machine reaches: set node.peer = \"{suggested}\" too"
            );
            self.report("cluster.gossip", message);
        }
    }

    /// Checks that peers can reach the advertised IP address. Host names are resolved and checked separately at
    /// startup.
    fn check_advertised_ip(&mut self) {
        let Settings { node, cluster, .. } = self.config;
        if !self.all_parsed(&["cluster", "node"]) {
            return;
        }
        let gossips = cluster.discovery == DiscoveryKind::Gossip;
        match cluster.discovery {
            DiscoveryKind::None | DiscoveryKind::Static => return,
            DiscoveryKind::Dns | DiscoveryKind::Gossip | DiscoveryKind::Etcd | DiscoveryKind::Consul => {}
        }
        let Some(advertised) = node.advertise.as_ref().and_then(|host| host.parse::<IpAddr>().ok()) else { return };
        if advertised.to_canonical().is_loopback() {
            let is_remote = |seed: &String| seed.parse().is_ok_and(|seed| !is_loopback(&seed));
            if let Some(seed) = cluster.seeds.iter().find(|seed| gossips && is_remote(seed)) {
                let message = format!(
                    "{advertised} is a loopback address, but {seed}, one of cluster.seeds, is elsewhere: set the address at which others reach this node"
                );
                self.report("node.advertise", message);
            }
            return;
        }
        let gossip = gossips.then_some(("cluster.gossip", cluster.gossip));
        for (key, bound) in [("node.peer", node.peer)].into_iter().chain(gossip) {
            if is_loopback(&bound) {
                let suggested = SocketAddr::new(advertised, bound.port());
                let message = format!(
                    "this node advertises {advertised}, but {key} listens on {bound}, which only this machine reaches: set {key} = \"{suggested}\" too"
                );
                self.report("node.advertise", message);
            }
        }
    }

    /// Checks the etcd and Consul settings.
    fn check_registries(&mut self) {
        let cluster = &self.config.cluster;
        if !self.all_parsed(&["cluster"]) {
            return;
        }
        for (key, word) in [("cluster.etcd", "etcd"), ("cluster.consul", "consul")] {
            let is_named = ["cluster.discovery", "cluster.locks"].iter().any(|key| self.document.get(key).is_some());
            if self.document.get(key).is_some() && !is_named {
                let message = format!(
                    "{word} is only used with discovery = \"{word}\" or locks = \"{word}\": set one of them too"
                );
                self.report(key, message);
            }
        }
        if cluster.etcd_cert.is_some() != cluster.etcd_key.is_some() {
            let key = if cluster.etcd_cert.is_some() { "cluster.etcd_cert" } else { "cluster.etcd_key" };
            self.report(key, "a certificate and its key are both required: set etcd_cert and etcd_key");
        }
        if cluster.consul_cert.is_some() != cluster.consul_key.is_some() {
            let key = if cluster.consul_cert.is_some() { "cluster.consul_cert" } else { "cluster.consul_key" };
            self.report(key, "a certificate and its key are both required: set consul_cert and consul_key");
        }
        if cluster.etcd_user.is_empty() != cluster.etcd_password.reveal().is_empty() {
            let key = if cluster.etcd_user.is_empty() { "cluster.etcd_password" } else { "cluster.etcd_user" };
            self.report(key, "a user and a password are both required: set etcd_user and etcd_password");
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
            let (listens, has_url) = match &group.origin {
                OriginConfig::Postgres(origin) => (origin.listen.is_some(), origin.listen_url.is_some()),
                OriginConfig::Redis(origin) => (origin.listen, false),
                _ => continue,
            };
            let key = format!("groups.{name}.origin.listen");
            if has_url && !listens {
                self.report(&format!("{key}_url"), "listen_url needs a channel in listen: set that too");
            } else if listens && self.config.node.transport == PeerProtocol::Http {
                let message = "nodes that speak HTTP can't invalidate whole groups, as is needed after a lost connection: set node.transport to \"grpc\"";
                self.report(&key, message);
            }
        }
    }

    fn check_duplicate_members(&mut self) {
        let (mut names, mut addresses) = (BTreeMap::new(), BTreeMap::new());
        for (index, member) in self.config.cluster.members.iter().enumerate() {
            if let Some(first) = names.insert(member.name.as_str(), index) {
                let message =
                    format!("the name {:?} is taken by cluster.members[{first}]: names must be unique", member.name);
                self.report_member(index, message);
            }
            if let Some(first) = addresses.insert(member.address.as_str(), index) {
                let message = format!("the address {:?} is already used by cluster.members[{first}]", member.address);
                self.report_member(index, message);
            }
        }
    }

    fn check_own_entry(&mut self) {
        let node = &self.config.node;
        let own = node.name(node.peer.port());
        let members = &self.config.cluster.members;
        if members.iter().any(|member| member.name == own) {
            return;
        }
        let is_default = if node.name.is_none() { ", its default" } else { "" };
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        let names = names.join(", ");
        self.report(
            "cluster.members",
            format!("this node's name is {own:?}{is_default}, and no entry has it: set node.name to one of {names}, or add an entry"),
        );
    }

    fn check_ring(&mut self) {
        let cluster = &self.config.cluster;
        if !self.all_parsed(&["cluster.ring", "cluster.members", "cluster.discovery", "node.transport"]) {
            return;
        }
        if cluster.ring == Ring::Groupcache {
            if cluster.discovery != DiscoveryKind::Static {
                self.report("cluster.ring", "\"groupcache\" needs discovery = \"static\" and members");
            }
            if self.config.node.transport != PeerProtocol::Http {
                self.report(
                    "cluster.ring",
                    "\"groupcache\" needs node.transport = \"http\", which Go nodes speak: set that too",
                );
            }
        }
        if cluster.discovery != DiscoveryKind::Static {
            return;
        }
        for (index, member) in cluster.members.iter().enumerate() {
            let address = &member.address;
            let (is_valid, expected) = match cluster.ring {
                Ring::Slots => (formats::is_host_and_port(address), "a host and a port such as \"a=10.0.0.1:5274\""),
                Ring::Groupcache => (
                    is_peer_url(address),
                    "the URL exactly as the Go peers write it, such as \"a=http://10.0.0.1:8080\"",
                ),
            };
            if !is_valid {
                let address = without_credentials(address);
                self.report_member(index, format!("expected {expected}, but found \"{}={address}\"", member.name));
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

    /// Reports an error in one element of `cluster.members`.
    fn report_member(&mut self, index: usize, message: String) {
        let key = "cluster.members";
        let location = match self.document.get(key).map(|entry| &entry.value) {
            Some(RawValue::Array(elements)) => elements[index].location,
            _ => self.document.location_of(key),
        };
        self.violations.add(location, format!("{key}[{index}]"), message);
    }
}

/// Returns whether `address` is a loopback address, including an IPv4-mapped one.
fn is_loopback(address: &SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// golang/groupcache appends its path directly to a peer's URL, so the URL must have no path or trailing slash.
fn is_peer_url(text: &str) -> bool {
    let authority = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    authority.is_some_and(|authority| {
        authority.parse::<http::uri::Authority>().is_ok_and(|parsed| {
            parsed.as_str() == authority && !authority.contains('@') && formats::is_valid_authority(&parsed)
        })
    })
}
