//! Starts and controls a cluster of daemon processes.

use std::{
    net::SocketAddr,
    ops::{Deref, DerefMut},
    path::Path,
};

use futures_util::future::join_all;
use larder_testkit::{
    daemon::Daemon,
    http::client::{GROUP, get},
    loopback::ReservedPort,
};

use crate::{
    gossip::{gossip_config, wait_for_members, wait_until_settled},
    support::gossip_relays::GossipRelays,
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

/// Daemons named `a`, `b`, `c` and so on, which keep their addresses across restarts.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Daemon>,
    pub(crate) configs: Vec<String>,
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
        cluster.wait_for_view(&Vec::from_iter(0..len)).await;
        wait_until_settled(&Vec::from_iter(&cluster.nodes)).await;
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
        Self { nodes: Vec::new(), configs: lists.iter().enumerate().map(config).collect(), ports, relays: None }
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
        Self { nodes: Vec::new(), configs: (0..len).map(config).collect(), ports: Vec::new(), relays: Some(relays) }
    }

    /// Starts all nodes together with `flags`, and waits until they are ready.
    pub(crate) async fn launch(mut self, flags: &[&str]) -> Self {
        self.nodes = join_all(self.configs.iter().map(|config| Daemon::start_with_flags(config, flags))).await;
        self
    }

    /// Waits until the view of each given node contains exactly the given nodes.
    pub(crate) async fn wait_for_view(&self, indices: &[usize]) {
        let mut indices = indices.to_vec();
        indices.sort_unstable();
        let names: Vec<String> = indices.iter().map(|index| name(*index).to_string()).collect();
        let nodes: Vec<&Daemon> = indices.iter().map(|index| &self.nodes[*index]).collect();
        wait_for_members(&nodes, &names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    }

    /// Restarts a killed node with the same name and address and an empty cache.
    pub(crate) async fn restart(&mut self, index: usize) {
        self.nodes[index] = Daemon::start(&self.configs[index]).await;
    }

    /// Kills all nodes, then restarts one after the other.
    pub(crate) async fn kill_and_restart_all(&mut self) {
        self.nodes.iter_mut().for_each(Daemon::kill);
        for index in 0..self.nodes.len() {
            self.restart(index).await;
        }
    }

    /// Like `restart`, but doesn't wait for readiness, which may depend on other nodes.
    pub(crate) async fn restart_unready(&mut self, index: usize) {
        self.nodes[index] = Daemon::start_unready(&self.configs[index]).await;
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

/// Formats the `members` line of a configuration file.
fn members_line(ports: &[NodePorts], list: &str) -> String {
    let members = list.bytes().map(|letter| {
        let address = ports[usize::from(letter - b'a')].member.address();
        format!("{}={address}", char::from(letter))
    });
    format!("members = {:?}", members.collect::<Vec<_>>())
}

fn name(index: usize) -> char {
    char::from(b"abcdefgh"[index])
}
