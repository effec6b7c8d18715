//! A cluster of daemons with dynamic membership.

use std::net::SocketAddr;

use crate::{
    gossip::{join_with, wait_for_members, wait_until_settled},
    process::Daemon,
    registries,
};

/// The nodes of a cluster, sorted by name.
pub(crate) struct Fleet {
    /// The `[cluster]` settings for a registry, or `None` to use gossip.
    registry: Option<String>,
    groups: String,
    nodes: Vec<(String, Daemon)>,
}

impl Fleet {
    /// Starts gossip nodes and waits until their views agree and their slots are claimed.
    pub(crate) async fn start(names: &[&str], groups: &str) -> Self {
        Self::start_nodes(None, names, groups).await
    }

    /// Like `start`, but discovers members through the registry configured by `registry`.
    pub(crate) async fn start_with_registry(registry: String, names: &[&str], groups: &str) -> Self {
        Self::start_nodes(Some(registry), names, groups).await
    }

    async fn start_nodes(registry: Option<String>, names: &[&str], groups: &str) -> Self {
        let mut fleet = Self { registry, groups: groups.to_owned(), nodes: Vec::new() };
        for name in names {
            fleet.nodes.push((name.to_string(), fleet.join(name).await));
        }
        fleet.wait_for_view().await;
        wait_until_settled(&fleet.iter().collect::<Vec<_>>()).await;
        fleet
    }

    async fn join(&self, name: &str) -> Daemon {
        if let Some(registry) = &self.registry {
            return registries::start(name, registry, &self.groups).await;
        }
        let others: Vec<&Daemon> = self.nodes.iter().map(|(_, node)| node).collect();
        join_with(name, &others, &self.groups).await
    }

    /// Starts another node and waits until it is ready and in every view.
    pub(crate) async fn add(&mut self, name: &str) -> &Daemon {
        let node = self.join(name).await;
        self.insert(name, node);
        self.wait_for_view().await;
        self.get(name)
    }

    /// Adds an existing daemon to the fleet.
    pub(crate) fn insert(&mut self, name: &str, node: Daemon) {
        self.nodes.push((name.to_owned(), node));
        self.nodes.sort_by(|one, other| one.0.cmp(&other.0));
    }

    /// Removes a node from the fleet without stopping it.
    pub(crate) fn remove(&mut self, name: &str) -> Daemon {
        let index = self.nodes.iter().position(|(node_name, _)| node_name == name).unwrap();
        self.nodes.remove(index).1
    }

    pub(crate) fn get(&self, name: &str) -> &Daemon {
        let (_, node) = self.nodes.iter().find(|(node_name, _)| node_name == name).unwrap();
        node
    }

    /// Returns the name and client address of each node.
    pub(crate) fn addresses(&self) -> Vec<(String, SocketAddr)> {
        self.nodes.iter().map(|(name, node)| (name.clone(), node.client_address)).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Daemon> + Clone {
        self.nodes.iter().map(|(_, node)| node)
    }

    /// Waits until every node's view contains exactly the fleet's nodes.
    pub(crate) async fn wait_for_view(&self) {
        let nodes: Vec<&Daemon> = self.iter().collect();
        let names: Vec<&str> = self.nodes.iter().map(|(name, _)| name.as_str()).collect();
        wait_for_members(&nodes, &names).await;
    }
}
