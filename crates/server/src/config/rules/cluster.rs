//! The rules of how a node finds the other members, and how they reach it.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use larder_core::Ring;

use super::{RuleChecker, is_loopback};
use crate::config::{
    Settings,
    document::{RawValue, without_credentials},
    keys::{ClusterSection, DiscoveryKind, PeerProtocol},
    section::defaults,
    values::formats,
};

impl RuleChecker<'_> {
    pub(super) fn check_members(&mut self) {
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

    pub(super) fn check_min_members(&mut self) {
        let Settings { node, cluster, .. } = self.config;
        let count = cluster.min_members;
        if !self.all_parsed(&["cluster.discovery", "cluster.members", "node.transport"]) {
            return;
        }
        let (key, listed) = ("cluster.min_members", cluster.members.len());
        let removes_members = !matches!(cluster.discovery, DiscoveryKind::None | DiscoveryKind::Static);
        if removes_members && self.document.get(key).is_none() {
            let message = "this key is missing: set it to a majority of the nodes, which is min_members = 2 for three and \
                           min_members = 3 for five. With min_members = 1, both sides of a network partition serve, so \
                           acknowledged writes can be lost and a lock can have two holders";
            self.report(key, message);
        }
        if count == 1 {
            return;
        }
        if cluster.discovery == DiscoveryKind::None {
            self.report(key, "a node without peers would never serve: set cluster.discovery, or leave this key out");
        } else if node.transport == PeerProtocol::Http {
            self.report(key, "nodes that speak HTTP can't form a quorum: set node.transport to \"grpc\"");
        } else if cluster.discovery == DiscoveryKind::Static && (1..count).contains(&listed) {
            let majority = listed / 2 + 1;
            self.report(key, format!("cluster.members lists only {listed}: set this to {majority}, or add members"));
        }
    }

    pub(super) fn check_transport(&mut self) {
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

    pub(super) fn check_dns(&mut self) {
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

    pub(super) fn check_gossip(&mut self) {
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
    pub(super) fn check_advertised_ip(&mut self) {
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
    pub(super) fn check_registries(&mut self) {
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

    /// Requires a name wherever two clusters without one could become one.
    pub(super) fn check_cluster_name(&mut self) {
        let cluster = &self.config.cluster;
        let default: ClusterSection = defaults();
        let in_registry = |registry: &str, key: &str| {
            format!(
                "another deployment in the same {registry} would join this cluster, unless a new one gets its own {key}"
            )
        };
        let (key, danger) = match cluster.discovery {
            DiscoveryKind::Etcd if cluster.etcd_prefix == default.etcd_prefix => {
                ("cluster.etcd_prefix", in_registry("etcd", "cluster.etcd_prefix"))
            }
            DiscoveryKind::Consul if cluster.consul_service == default.consul_service => {
                ("cluster.consul_service", in_registry("Consul", "cluster.consul_service"))
            }
            // Only a trial on one machine has neither a key nor an address that others reach.
            DiscoveryKind::Gossip if cluster.gossip_key.is_some() || !is_loopback(&cluster.gossip) => {
                let danger = "this cluster would merge with another whose node gets a former member's address";
                ("cluster.gossip", danger.to_owned())
            }
            _ => return,
        };
        if cluster.name.is_empty() && self.all_parsed(&["cluster.discovery", "cluster.name", key]) {
            let message = format!(
                "{danger}: give all its nodes one name, such as name = \"shop-production\" under [cluster], \
                 --set cluster.name=shop-production or LARDER_CLUSTER_NAME=shop-production. A running cluster can add \
                 it node by node"
            );
            self.report("cluster.name", message);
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

    pub(super) fn check_ring(&mut self) {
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

/// golang/groupcache appends its path directly to a peer's URL, so the URL must have no path or trailing slash.
fn is_peer_url(text: &str) -> bool {
    let authority = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    authority.is_some_and(|authority| {
        authority.parse::<http::uri::Authority>().is_ok_and(|parsed| {
            parsed.as_str() == authority && !authority.contains('@') && formats::is_valid_authority(&parsed)
        })
    })
}
