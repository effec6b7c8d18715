//! Starts and controls a cluster of daemon processes.
//!
//! A test under load changes the [`Cluster`], while clients from [`larder_testkit::pool`] find its nodes through its
//! [`Balancer`] and report to a [`Checker`](crate::support::checker::Checker).

use std::{
    mem,
    net::SocketAddr,
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::{Daemon, command_for, larder},
    http::client::{GROUP, get},
    loopback::ReservedPort,
};

use crate::{
    gossip::{CONVERGENCE_TIMEOUT, gossip_config, wait_for_members_within, wait_until_settled},
    support::{balancer::Balancer, gossip_relays::GossipRelays},
};

/// The transport between the daemons of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TransportKind {
    /// The default.
    Grpc,
    Http,
}

/// Generates a gRPC test and an HTTP test from each listed function, which takes the transport as its argument.
macro_rules! over_each_transport {
    (@ $module:ident $over:ident $($(#[$attribute:meta])? $test:ident)+) => {
        mod $module {
            $(
                #[tokio::test]
                $(#[$attribute])?
                async fn $test() {
                    super::$test($crate::cluster::TransportKind::$over).await;
                }
            )+
        }
    };
    ($($(#[$attribute:meta])? $test:ident),+ $(,)?) => {
        over_each_transport!(@ over_grpc Grpc $($(#[$attribute])? $test)+);
        over_each_transport!(@ over_http Http $($(#[$attribute])? $test)+);
    };
}
pub(crate) use over_each_transport;

/// Daemons named `a`, `b`, `c` and so on. A stopped node keeps its index and its configuration.
#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Daemon>,
    pub(crate) configs: Vec<String>,
    /// Gets each node once it is ready.
    pub(crate) balancer: Balancer,
    /// The build of the nodes that start from now on, if it is not the one under test.
    pub(crate) binary: Option<PathBuf>,
    /// The ports of static nodes, which tests still call after a node has stopped.
    ports: Vec<NodePorts>,
    /// The gossip relays, if the cluster uses gossip.
    pub(crate) relays: Option<GossipRelays>,
}

struct NodePorts {
    member: ReservedPort,
    client: ReservedPort,
    admin: ReservedPort,
}

impl Cluster {
    /// Starts `len` nodes with the same static member list and groups.
    pub(crate) async fn start(transport: TransportKind, len: usize, groups: &str) -> Self {
        let list = &"abcdefgh"[..len];
        Self::with_member_lists(transport, &vec![list; len], groups).await
    }

    /// Starts `len` nodes, each with its own data directory under `data`.
    pub(crate) async fn with_data(transport: TransportKind, len: usize, groups: &str, data: &Path) -> Self {
        let list = &"abcdefgh"[..len];
        Self::configure_static(transport, &vec![list; len], "", groups, Some(data)).launch(&[]).await
    }

    /// Starts one node per entry of `lists`. Each entry is that node's member list, one letter per member.
    pub(crate) async fn with_member_lists(transport: TransportKind, lists: &[&str], groups: &str) -> Self {
        Self::with_flags(transport, lists, groups, &[]).await
    }

    /// Like `with_member_lists`, and passes `flags` on the first start.
    pub(crate) async fn with_flags(transport: TransportKind, lists: &[&str], groups: &str, flags: &[&str]) -> Self {
        Self::configure_static(transport, lists, "", groups, None).launch(flags).await
    }

    /// Starts `len` gossip nodes, each with its own data directory under `data`, and waits until their views agree.
    pub(crate) async fn with_gossip(len: usize, groups: &str, data: &Path) -> Self {
        let cluster = Self::configure_gossip(len, groups, data).await.launch(&[]).await;
        cluster.settle().await;
        cluster
    }

    /// Takes over nodes that are ready.
    pub(crate) fn of(nodes: impl IntoIterator<Item = Daemon>) -> Self {
        let mut cluster = Self::default();
        for (index, node) in nodes.into_iter().enumerate() {
            cluster.adopt(index, node);
        }
        cluster
    }

    /// Configures static nodes without starting them. `node` holds extra lines for the `[node]` section.
    pub(crate) fn configure_static(
        transport: TransportKind,
        lists: &[&str],
        node: &str,
        groups: &str,
        data: Option<&Path>,
    ) -> Self {
        let reserve = ReservedPort::reserve;
        let ports =
            Vec::from_iter(lists.iter().map(|_| NodePorts { member: reserve(), client: reserve(), admin: reserve() }));
        let config = |(index, list): (usize, &&str)| {
            let NodePorts { member, client, admin } = &ports[index];
            let (name, member, admin, members) =
                (name(index), member.address(), admin.address(), members_line(&ports, list));
            let listeners = match transport {
                TransportKind::Grpc => format!("listen = \"{}\"\npeer = \"{member}\"", client.address()),
                TransportKind::Http => format!("listen = \"{member}\"\npeer = \"127.0.0.1:0\"\ntransport = \"http\""),
            };
            let data = data.map(|data| format!("data_dir = {:?}\n", data.join(name.to_string()))).unwrap_or_default();
            format!(
                "[node]\nname = \"{name}\"\nadmin = \"{admin}\"\n{data}{node}{listeners}\n\
                 [cluster]\ndiscovery = \"static\"\n{members}\n{groups}"
            )
        };
        Self { configs: lists.iter().enumerate().map(config).collect(), ports, ..Self::default() }
    }

    /// Configures gossip nodes without starting them.
    pub(crate) async fn configure_gossip(len: usize, groups: &str, data: &Path) -> Self {
        let relays = GossipRelays::start(u8::try_from(len).unwrap()).await;
        let seeds: Vec<SocketAddr> = (0..len).map(|index| relays.advertised(index)).collect();
        let config = |index| {
            let name = name(index).to_string();
            let node = format!("{}\ndata_dir = {:?}", relays.listeners(index), data.join(&name));
            gossip_config(&name, &node, &relays.bind_address(index).to_string(), &seeds, groups)
        };
        Self { configs: (0..len).map(config).collect(), relays: Some(relays), ..Self::default() }
    }

    /// Starts all nodes together with `flags`, and waits until they are ready.
    pub(crate) async fn launch(mut self, flags: &[&str]) -> Self {
        self.start_nodes(&Vec::from_iter(0..self.configs.len()), flags).await;
        self
    }

    /// Sets the configuration for a node's next start. A new node takes the first unused index.
    pub(crate) fn configure(&mut self, index: usize, config: String) {
        replace_or_push(&mut self.configs, index, config);
    }

    /// Starts nodes together, and waits until they are ready. Returns the daemons that they replace.
    pub(crate) async fn start_nodes(&mut self, indices: &[usize], flags: &[&str]) -> Vec<Daemon> {
        let starts = indices.iter().map(async |&index| {
            let node = self.spawn(index, flags).ready().await;
            self.balancer.add(index, &node);
            (index, node)
        });
        let started = join_all(starts).await;
        let mut replaced = Vec::new();
        for (index, node) in started {
            replaced.extend(replace_or_push(&mut self.nodes, index, node));
        }
        replaced
    }

    /// Spawns a node's process, which is not part of the cluster until it is [adopted](Self::adopt).
    pub(crate) fn spawn(&self, index: usize, flags: &[&str]) -> Daemon {
        let mut command = self.binary.as_deref().map_or_else(larder, command_for);
        Daemon::serve(&mut command, &self.configs[index], flags)
    }

    /// Takes over a node that is ready, in place of any earlier node at `index`.
    pub(crate) fn adopt(&mut self, index: usize, node: Daemon) {
        self.configure(index, node.config());
        self.balancer.add(index, &node);
        replace_or_push(&mut self.nodes, index, node);
    }

    /// Stops a node, which must exit successfully within `time`. It gets requests until then, unless it was withdrawn.
    pub(crate) async fn stop(&self, index: usize, time: Duration) {
        self.nodes[index].stop_within(time).await;
        self.balancer.remove(index);
    }

    /// Kills a node, and sends it no more requests.
    pub(crate) fn kill(&mut self, index: usize) {
        self.nodes[index].kill();
        self.balancer.remove(index);
    }

    /// Waits until all nodes are in each other's views, and have claimed their slots.
    pub(crate) async fn settle(&self) {
        self.wait_for_view(&Vec::from_iter(0..self.nodes.len())).await;
        wait_until_settled(&Vec::from_iter(&self.nodes)).await;
    }

    /// Waits until the view of each given node contains exactly the given nodes.
    pub(crate) async fn wait_for_view(&self, indices: &[usize]) {
        self.wait_for_view_within(CONVERGENCE_TIMEOUT, indices).await;
    }

    pub(crate) async fn wait_for_view_within(&self, timeout: Duration, indices: &[usize]) {
        let mut indices = indices.to_vec();
        indices.sort_unstable();
        let names: Vec<String> = indices.iter().map(|index| name(*index).to_string()).collect();
        let nodes: Vec<&Daemon> = indices.iter().map(|index| &self.nodes[*index]).collect();
        wait_for_members_within(timeout, &nodes, &names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    }

    /// Restarts a stopped node with the same configuration and an empty cache.
    pub(crate) async fn restart(&mut self, index: usize) {
        self.start_nodes(&[index], &[]).await;
    }

    /// Kills all nodes, then restarts one after the other.
    pub(crate) async fn kill_and_restart_all(&mut self) {
        self.nodes.iter_mut().for_each(Daemon::kill);
        for index in 0..self.nodes.len() {
            self.restart(index).await;
        }
    }

    /// Like `restart`, but doesn't wait for readiness, which may depend on other nodes. The balancer is not told.
    pub(crate) async fn restart_unready(&mut self, index: usize) {
        self.nodes[index] = self.spawn(index, &[]).listening().await;
    }

    /// Returns the address at which a static node's peers call it.
    pub(crate) fn address(&self, index: usize) -> SocketAddr {
        self.ports[index].member.address()
    }

    /// Rewrites the member list in a node's configuration file. It takes effect on the next reload.
    pub(crate) fn set_member_list(&mut self, index: usize, list: &str) {
        let members = members_line(&self.ports, list);
        let lines = self.configs[index].lines().map(|line| if line.starts_with("members") { &*members } else { line });
        self.configs[index] = lines.collect::<Vec<_>>().join("\n");
        self.nodes[index].rewrite_config(&self.configs[index]);
    }

    /// Returns the index of the key's owner in the first node's view.
    pub(crate) async fn owner(&self, key: &str) -> usize {
        self.owner_and_stand_in(key).await.0
    }

    /// Returns the indices of the key's owner and stand-in. In a single-node view, both are the owner.
    pub(crate) async fn owner_and_stand_in(&self, key: &str) -> (usize, usize) {
        let response = self.nodes[0].send(get(&format!("/v1/cluster/owner/{GROUP}/{key}"))).await.json();
        let index = |part: &str| Some(usize::from(response[part].as_str()?.as_bytes()[0] - b'a'));
        let owner = index("owner").unwrap();
        (owner, index("stand_in").unwrap_or(owner))
    }

    /// Returns `len` keys that start with `prefix` and belong to `owner`.
    pub(crate) async fn keys_owned_by(&self, owner: usize, prefix: &str, len: usize) -> Vec<String> {
        let mut keys = Vec::new();
        for number in 0.. {
            let key = format!("{prefix}{number}");
            if self.owner(&key).await == owner {
                keys.push(key);
            }
            if keys.len() == len {
                break;
            }
        }
        keys
    }

    /// Returns a key that starts with `prefix` and belongs to `owner`.
    pub(crate) async fn key_owned_by(&self, owner: usize, prefix: &str) -> String {
        self.keys_owned_by(owner, prefix, 1).await.remove(0)
    }

    /// The sum of a metric over all nodes.
    pub(crate) async fn metric(&self, name: &str) -> u64 {
        join_all(self.nodes.iter().map(|node| node.metric(name))).await.into_iter().sum()
    }
}

impl Deref for Cluster {
    type Target = [Daemon];

    fn deref(&self) -> &[Daemon] {
        &self.nodes
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut [Daemon] {
        &mut self.nodes
    }
}

/// Returns whether a node's `/v1/cluster` shows `len` serving members, and that the node has claimed its slots.
pub(crate) fn is_settled(status: &serde_json::Value, len: usize) -> bool {
    let members = status["members"].as_array().unwrap();
    let serving = members.iter().filter(|member| member["state"] == "serving");
    serving.count() == len && status["view"]["settled"] == true
}

fn replace_or_push<T>(items: &mut Vec<T>, index: usize, item: T) -> Option<T> {
    if index == items.len() {
        items.push(item);
        return None;
    }
    Some(mem::replace(&mut items[index], item))
}

/// Formats the `members` line of a configuration file.
fn members_line(ports: &[NodePorts], list: &str) -> String {
    let members = list.bytes().map(|letter| {
        let address = ports[usize::from(letter - b'a')].member.address();
        format!("{}={address}", char::from(letter))
    });
    format!("members = {:?}", members.collect::<Vec<_>>())
}

pub(crate) fn name(index: usize) -> char {
    char::from(b"abcdefgh"[index])
}
