//! A cluster of processes with changing membership: either Larder daemons that gossip, or golang/groupcache nodes with
//! explicit peer lists.

use std::{net::SocketAddr, path::Path, process::Command};

use larder_bench::Scaled;
use larder_core::placement::GroupcacheRing;
use larder_testkit::{
    http::{
        client::{self, GROUP, get},
        moves::owners,
        traffic::Traffic,
    },
    servers::go,
};
use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::{
    clock::wait_until,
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
    /// Go nodes have none.
    admin_address: Option<SocketAddr>,
    process: Process,
}

impl Drop for Node {
    fn drop(&mut self) {
        // If the kill fails, the process has exited already or will when its stdin closes.
        let _killed = self.process.kill();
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
        self.nodes.iter().map(|node| node.process.id()).collect()
    }

    /// Waits until every daemon has claimed its slots.
    pub(crate) fn wait_until_ready(&self) -> BenchResult<()> {
        let is_ready = |admin: SocketAddr| {
            self.runtime.block_on(client::send_request(admin, get("/readyz"))).is_ok_and(|it| it.status == 200)
        };
        wait_until("the nodes to be ready", || self.nodes.iter().filter_map(|node| node.admin_address).all(is_ready))
    }

    /// Returns the sum of a metric over its labels, on the oldest node.
    pub(crate) fn metric(&self, name: &str) -> BenchResult<f64> {
        let admin = self.nodes[0].admin_address.ok_or("only daemons have metrics")?;
        let page = self.runtime.block_on(client::send_request(admin, get("/metrics"))).map_err(|it| it.to_string())?;
        let samples =
            page.text().lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once(' '));
        Ok(samples.map(|(_, value)| value.parse::<f64>()).sum::<Result<f64, _>>()?)
    }

    /// Returns the function that maps a key to its request path.
    pub(crate) fn path(&self) -> fn(&str) -> String {
        match self.kind {
            ClusterKind::Larder { .. } => |key| client::key_path(key),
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
        let mut node = self.nodes.pop().ok_or("no node is left")?;
        node.process.kill()?;
        traffic.remove_node(node.client_address);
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
        match self.kind {
            ClusterKind::Larder { .. } => {
                node.process.stop(Signal::TERM)?;
                turn_away(node.client_address)?;
                self.sync_members()
            }
            // A Go node can't announce its departure. Update its peers, then the clients, and kill it once its requests
            // have finished.
            ClusterKind::Groupcache => {
                self.sync_members()?;
                turn_away(node.client_address)?;
                node.process.kill()
            }
        }
    }

    fn start_node(&self, name: &str, listen: &str) -> BenchResult<Node> {
        match self.kind {
            ClusterKind::Larder { warms } => self.start_daemon(name, listen, warms),
            ClusterKind::Groupcache => {
                let mut command = Command::new(go::program());
                if let NodeSize::OneWorker { capacity_bytes } = self.size {
                    command.args(["-capacity", &capacity_bytes.to_string()]).env("GOMAXPROCS", "1");
                }
                let mut process = Process::start(command.args(["-origin", &self.origin, "-listen", listen]))?;
                let address = process.read_line()?;
                let client_address = address.trim_start_matches("http://").parse()?;
                Ok(Node { name: name.to_owned(), client_address, address, admin_address: None, process })
            }
        }
    }

    fn start_daemon(&self, name: &str, listen: &str, warms: bool) -> BenchResult<Node> {
        let any = "127.0.0.1:0";
        let mut command = Command::new(self.larder);
        command.args(["serve", "--listen", listen, "--peer", any, "--admin", any]).env("LARDER_LOG", "error");
        let url = format!("{}{{key}}", self.origin);
        for (key, value) in [
            ("node.name", name),
            ("cluster.discovery", "gossip"),
            ("cluster.gossip", any),
            ("node.handoff", if warms { "1GiB" } else { "0B" }),
            (&format!("groups.{GROUP}.origin.kind"), "http"),
            (&format!("groups.{GROUP}.origin.url"), &url),
        ] {
            command.args(["--set", &format!("{key}={value}")]);
        }
        if let NodeSize::OneWorker { capacity_bytes } = self.size {
            command.args(["--set", "node.workers=1", "--set", &format!("groups.{GROUP}.capacity={capacity_bytes}B")]);
        }
        for other in &self.nodes {
            command.args(["--join", &other.address]);
        }
        let mut process = Process::start(&mut command)?;
        let (mut client_address, mut address) = (None, None);
        let admin_address = loop {
            let line = process.read_line()?;
            let Some((listener, at)) = line.trim().split_once(' ') else { continue };
            let at = at.trim().trim_start_matches("http://");
            match listener {
                "clients" => client_address = Some(at.parse()?),
                "gossip" => address = Some(at.to_owned()),
                // The admin address is printed last.
                "admin" => break Some(at.parse()?),
                _ => {}
            }
        };
        let (client_address, address) = (client_address.ok_or("no clients")?, address.ok_or("no gossip")?);
        Ok(Node { name: name.to_owned(), client_address, address, admin_address, process })
    }

    /// Brings every node's member list up to date: waits for daemons to converge, or sends Go nodes the list.
    fn sync_members(&mut self) -> BenchResult<()> {
        match self.kind {
            ClusterKind::Larder { .. } => wait_until("the nodes' views to converge", || self.has_converged())?,
            ClusterKind::Groupcache => {
                let list = self.nodes.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(" ");
                // Update the newest node first, because it only serves once it has a list.
                for node in self.nodes.iter_mut().rev() {
                    node.process.request(&list)?;
                }
            }
        }
        Ok(())
    }

    fn has_converged(&self) -> bool {
        let mut names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        names.sort_unstable();
        self.nodes.iter().all(|node| {
            let Ok(response) = self.runtime.block_on(client::send_request(node.client_address, get("/v1/cluster")))
            else {
                return false;
            };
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
