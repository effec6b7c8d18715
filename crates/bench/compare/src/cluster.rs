//! A cluster of processes with changing membership: either Larder daemons that gossip, or golang/groupcache nodes with
//! explicit peer lists.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
};

use larder_bench::Scaled;
use larder_core::placement::GroupcacheRing;
use larder_testkit::{
    daemon::{Daemon, command_for},
    http::{
        client::{self, GROUP, get},
        moves::owners,
        traffic::Traffic,
    },
    servers::go,
};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::{
    clock::{WAIT_MAX, wait_until},
    origin::page_path,
    process::{BenchResult, Process},
};

/// The default path of the daemon binary.
pub(crate) const DAEMON: Scaled<&str> = Scaled::new("target/release/larder", "target/debug/larder");

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClusterKind {
    Larder {
        /// Whether entries are handed off to a slot's new owner.
        warms: bool,
    },
    /// Larder daemons whose clients use the proxy's port.
    LarderProxy {
        /// Whether a node keeps copies of other nodes' pages that it serves often.
        has_hot_copies: bool,
    },
    Groupcache,
}

/// The threads and memory of each node.
#[derive(Clone, Copy)]
pub(crate) enum NodeSize {
    Default,
    OneWorker { capacity_bytes: u64 },
}

pub(crate) struct Cluster<'a> {
    kind: ClusterKind,
    larder: &'a Path,
    size: NodeSize,
    runtime: &'a Runtime,
    /// The origin's base URL, to which a key is appended.
    origin: String,
    nodes: Vec<Node>,
}

struct Node {
    name: String,
    client_address: SocketAddr,
    /// A daemon's gossip address, or a Go node's URL.
    address: String,
    process: NodeProcess,
}

enum NodeProcess {
    Daemon(Daemon),
    Go(Process),
}

impl Node {
    fn daemon(&self) -> Option<&Daemon> {
        match &self.process {
            NodeProcess::Daemon(daemon) => Some(daemon),
            NodeProcess::Go(_) => None,
        }
    }

    fn process_id(&self) -> u32 {
        match &self.process {
            NodeProcess::Daemon(daemon) => daemon.pid().as_raw_nonzero().get().cast_unsigned(),
            NodeProcess::Go(process) => process.id(),
        }
    }
}

/// Dropping a node kills it. A [`Daemon`] does so by itself.
impl Drop for Node {
    fn drop(&mut self) {
        if let NodeProcess::Go(process) = &mut self.process {
            // If the kill fails, the process has exited already or will when its stdin closes.
            let _killed = process.kill();
        }
    }
}

impl<'a> Cluster<'a> {
    /// Starts `len` nodes and waits until they know each other.
    pub(crate) fn start(
        kind: ClusterKind,
        larder: &'a Path,
        size: NodeSize,
        runtime: &'a Runtime,
        origin: String,
        len: usize,
    ) -> BenchResult<Self> {
        let mut cluster = Self { kind, larder, size, runtime, origin, nodes: Vec::new() };
        for number in 1..=len {
            let node = cluster.start_node(&name(number), "127.0.0.1:0")?;
            cluster.nodes.push(node);
        }
        cluster.sync_members()?;
        Ok(cluster)
    }

    pub(crate) fn client_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.client_address).collect()
    }

    pub(crate) fn process_ids(&self) -> Vec<u32> {
        self.nodes.iter().map(Node::process_id).collect()
    }

    /// Waits until every daemon has claimed its slots.
    pub(crate) fn wait_until_ready(&self) {
        self.nodes.iter().filter_map(Node::daemon).for_each(|daemon| self.runtime.block_on(daemon.wait_until_ready()));
    }

    /// Returns the sum of a metric over its labels, on the oldest node.
    pub(crate) fn metric(&self, name: &str) -> BenchResult<f64> {
        Ok(self.runtime.block_on(self.nodes[0].daemon().ok_or("only daemons have metrics")?.metric(name)) as f64)
    }

    /// Returns the function that maps a key to its request path.
    pub(crate) fn path(&self) -> fn(&str) -> String {
        match self.kind {
            ClusterKind::Larder { .. } => |key| client::key_path(key),
            ClusterKind::LarderProxy { .. } => page_path,
            ClusterKind::Groupcache => |key| format!("/get?key={key}"),
        }
    }

    /// Adds a new node.
    pub(crate) fn join(&mut self, traffic: &Traffic) -> BenchResult<()> {
        let node = self.start_node(&name(self.nodes.len() + 1), "127.0.0.1:0")?;
        traffic.add_node(self.add_node(node)?);
        Ok(())
    }

    /// Removes the last node gracefully.
    pub(crate) fn drain(&mut self, traffic: &Traffic) -> BenchResult<()> {
        let node = self.nodes.pop().ok_or("no node is left")?;
        self.remove_node(node, turn_away(self.runtime, traffic))
    }

    /// Kills the last node.
    pub(crate) fn crash(&mut self, traffic: &Traffic) -> BenchResult<()> {
        let address = self.nodes.pop().ok_or("no node is left")?.client_address;
        traffic.remove_node(address);
        self.sync_members()
    }

    /// Restarts the nodes one at a time, each with an empty cache.
    pub(crate) fn rolling_restart(&mut self, traffic: &Traffic) -> BenchResult<()> {
        for _ in 0..self.nodes.len() {
            traffic.add_node(self.restart_oldest(turn_away(self.runtime, traffic))?);
        }
        Ok(())
    }

    /// Restarts a node and returns its unchanged client address. See [`Self::remove_node`] for `turn_away`.
    pub(crate) fn restart_oldest(
        &mut self,
        turn_away: impl FnOnce(SocketAddr) -> BenchResult<()>,
    ) -> BenchResult<SocketAddr> {
        let node = self.nodes.remove(0);
        let (name, client_address) = (node.name.clone(), node.client_address);
        self.remove_node(node, turn_away)?;
        let node = self.start_node(&name, &client_address.to_string())?;
        self.add_node(node)
    }

    /// The owner of each key.
    pub(crate) fn owners(&self, keys: &[String]) -> Vec<String> {
        let each = |field: fn(&Node) -> &str| self.nodes.iter().map(field).collect::<Vec<_>>();
        match self.kind {
            ClusterKind::Larder { .. } => owners(keys, &each(|node| &node.name)),
            ClusterKind::LarderProxy { .. } => unreachable!("only a daemon knows the key of a page"),
            ClusterKind::Groupcache => {
                let urls = each(|node| &node.address);
                let ring = GroupcacheRing::new(&urls);
                keys.iter().map(|key| ring.owner(key.as_bytes()).map_or("", |index| urls[index]).to_owned()).collect()
            }
        }
    }

    fn add_node(&mut self, node: Node) -> BenchResult<SocketAddr> {
        let client_address = node.client_address;
        self.nodes.push(node);
        self.sync_members()?;
        Ok(client_address)
    }

    /// Stops a node gracefully. `turn_away` takes its address from the clients and waits for their gets in flight.
    fn remove_node(
        &mut self,
        mut node: Node,
        turn_away: impl FnOnce(SocketAddr) -> BenchResult<()>,
    ) -> BenchResult<()> {
        match &mut node.process {
            NodeProcess::Daemon(daemon) => {
                self.runtime.block_on(daemon.stop_within(WAIT_MAX));
                turn_away(node.client_address)?;
                self.sync_members()
            }
            // A Go node can't announce its departure. Update its peers, then the clients, and kill it once its requests
            // have finished.
            NodeProcess::Go(process) => {
                self.sync_members()?;
                turn_away(node.client_address)?;
                process.kill()
            }
        }
    }

    fn start_node(&self, name: &str, listen: &str) -> BenchResult<Node> {
        match self.kind {
            ClusterKind::Larder { warms } => self.start_daemon(name, listen, warms),
            ClusterKind::LarderProxy { .. } => self.start_daemon(name, listen, true),
            ClusterKind::Groupcache => {
                let mut command = Command::new(go::program());
                if let NodeSize::OneWorker { capacity_bytes } = self.size {
                    command.args(["-capacity", &capacity_bytes.to_string()]).env("GOMAXPROCS", "1");
                }
                let mut process = Process::start(command.args(["-origin", &self.origin, "-listen", listen]))?;
                let address = process.read_line()?;
                let client_address = address.trim_start_matches("http://").parse()?;
                Ok(Node { name: name.to_owned(), client_address, address, process: NodeProcess::Go(process) })
            }
        }
    }

    fn start_daemon(&self, name: &str, listen: &str, warms: bool) -> BenchResult<Node> {
        let any = "127.0.0.1:0";
        // The daemon runs in a directory of its own.
        let larder = fs::canonicalize(self.larder).map_err(|error| format!("{}: {error}", self.larder.display()))?;
        let mut command = command_for(&larder);
        command.args(["serve", "--peer", any, "--admin", any]).env("LARDER_LOG", "error");
        let own = if let ClusterKind::LarderProxy { has_hot_copies } = self.kind {
            command.args(["--listen", any, "--proxy", listen, "--upstream", &self.origin]);
            if !has_hot_copies {
                command.arg(format!("--set=groups.{GROUP}.hot_lease=0s"));
            }
            [format!("proxy.group={GROUP}"), "proxy.default_ttl=1h".to_owned()]
        } else {
            command.args(["--listen", listen]);
            [format!("groups.{GROUP}.origin.kind=http"), format!("groups.{GROUP}.origin.url={}{{key}}", self.origin)]
        };
        command.args(own.map(|setting| format!("--set={setting}")));
        for (key, value) in [
            ("node.name", name),
            ("cluster.discovery", "gossip"),
            ("cluster.gossip", any),
            ("cluster.min_members", "1"),
            ("node.handoff", if warms { "1GiB" } else { "0B" }),
        ] {
            command.args(["--set", &format!("{key}={value}")]);
        }
        if let NodeSize::OneWorker { capacity_bytes } = self.size {
            command.args(["--set", "node.workers=1", "--set", &format!("groups.{GROUP}.capacity={capacity_bytes}B")]);
        }
        for other in &self.nodes {
            command.args(["--join", &other.address]);
        }
        let daemon = self.runtime.block_on(Daemon::spawn(&mut command, Some(Stdio::inherit())).listening());
        let client_address = daemon.proxy_address.unwrap_or(daemon.client_address);
        let address = daemon.gossip_address.ok_or("no gossip")?.to_string();
        Ok(Node { name: name.to_owned(), client_address, address, process: NodeProcess::Daemon(daemon) })
    }

    /// Brings every node's member list up to date: waits for daemons to converge, or sends Go nodes the list.
    fn sync_members(&mut self) -> BenchResult<()> {
        match self.kind {
            ClusterKind::Larder { .. } | ClusterKind::LarderProxy { .. } => {
                wait_until("the nodes' views to converge", || self.has_converged())?
            }
            ClusterKind::Groupcache => {
                let list = self.nodes.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(" ");
                // Update the newest node first, because it only serves once it has a list.
                for node in self.nodes.iter_mut().rev() {
                    if let NodeProcess::Go(process) = &mut node.process {
                        process.request(&list)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn has_converged(&self) -> bool {
        let mut names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        names.sort_unstable();
        self.nodes.iter().filter_map(Node::daemon).all(|daemon| {
            let Ok(response) = self.runtime.block_on(daemon.try_send(get("/v1/cluster"))) else { return false };
            let response = response.json();
            let Some(members) = response["members"].as_array() else { return false };
            let is_serving = |member: &Value| member["state"] == "serving" && member["slots"] != 0;
            members.iter().all(is_serving)
                && members.iter().map(|member| member["name"].as_str().unwrap_or("")).eq(names.iter().copied())
        })
    }
}

fn turn_away(runtime: &Runtime, traffic: &Traffic) -> impl FnOnce(SocketAddr) -> BenchResult<()> {
    move |address| {
        traffic.remove_node(address);
        runtime.block_on(traffic.wait_for_in_flight());
        Ok(())
    }
}

/// The name of a daemon. The first has the number 1.
pub(crate) fn name(number: usize) -> String {
    format!("n{number}")
}
