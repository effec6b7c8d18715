//! Starts and controls a cluster of daemon processes.

use std::{
    net::SocketAddr,
    ops::{Index, IndexMut},
    path::Path,
};

use futures_util::future::join_all;
use larder_testkit::{
    http::client::{GROUP, get},
    loopback::ReservedPort,
};

use crate::{
    gossip::{gossip_config, wait_for_members},
    process::Daemon,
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

/// Daemons named `a`, `b`, `c` and so on.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Daemon>,
    configs: Vec<String>,
    ports: Vec<ReservedPort>,
    /// The client ports of static gRPC nodes, which tests still call after a node has stopped.
    _client_ports: Vec<ReservedPort>,
    /// The gossip relays, if the cluster uses gossip.
    pub(crate) relays: Option<GossipRelays>,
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
        Self::start_static(transport, &vec![list; len], groups, Some(data), &[]).await
    }

    /// Starts one node per entry of `lists`. Each entry is that node's member list, one letter per member.
    pub(crate) async fn with_member_lists(transport: TransportKind, lists: &[&str], groups: &str) -> Self {
        Self::with_flags(transport, lists, groups, &[]).await
    }

    /// Like `with_member_lists`, and passes `flags` on the first start.
    pub(crate) async fn with_flags(transport: TransportKind, lists: &[&str], groups: &str, flags: &[&str]) -> Self {
        Self::start_static(transport, lists, groups, None, flags).await
    }

    /// Like `with_flags`, and gives each node its own data directory under `data`.
    pub(crate) async fn start_static(
        transport: TransportKind,
        lists: &[&str],
        groups: &str,
        data: Option<&Path>,
        flags: &[&str],
    ) -> Self {
        let ports: Vec<ReservedPort> = lists.iter().map(|_| ReservedPort::reserve()).collect();
        let client_ports: Vec<ReservedPort> = lists.iter().map(|_| ReservedPort::reserve()).collect();
        let config = |(index, list): (usize, &&str)| {
            let (name, address, members) = (name(index), ports[index].address(), members_line(&ports, list));
            let listeners = match transport {
                TransportKind::Grpc => format!("listen = \"{}\"\npeer = \"{address}\"", client_ports[index].address()),
                TransportKind::Http => format!("listen = \"{address}\"\npeer = \"127.0.0.1:0\"\ntransport = \"http\""),
            };
            let data = data.map(|data| format!("data_dir = {:?}\n", data.join(name.to_string()))).unwrap_or_default();
            format!(
                "[node]\nname = \"{name}\"\nadmin = \"127.0.0.1:0\"\n{data}{listeners}\n\
                 [cluster]\ndiscovery = \"static\"\n{members}\n{groups}"
            )
        };
        let configs: Vec<String> = lists.iter().enumerate().map(config).collect();
        let nodes = join_all(configs.iter().map(|config| Daemon::start_with_flags(config, flags))).await;
        Self { nodes, configs, ports, _client_ports: client_ports, relays: None }
    }

    /// Starts `len` gossip nodes, each with its own data directory under `data`, and waits until their views agree. A
    /// node keeps its gossip address across restarts.
    pub(crate) async fn with_gossip(len: usize, groups: &str, data: &Path) -> Self {
        let relays = GossipRelays::start(u8::try_from(len).unwrap()).await;
        let seeds: Vec<SocketAddr> = (0..len).map(|index| relays.advertised(index)).collect();
        let config = |index| {
            let (name, host) = (name(index).to_string(), relays.advertised(index).ip());
            let listeners = format!("advertise = \"{host}\"\nlisten = \"{host}:0\"\npeer = \"{host}:0\"");
            let node = format!("{listeners}\ndata_dir = {:?}", data.join(&name));
            gossip_config(&name, &node, &relays.bind_address(index).to_string(), &seeds, groups)
        };
        let configs: Vec<String> = (0..len).map(config).collect();
        let nodes = join_all(configs.iter().map(|config| Daemon::start(config))).await;
        let cluster = Self { nodes, configs, ports: Vec::new(), _client_ports: Vec::new(), relays: Some(relays) };
        cluster.wait_for_view(&(0..len).collect::<Vec<_>>()).await;
        crate::gossip::wait_until_settled(&cluster.nodes.iter().collect::<Vec<_>>()).await;
        cluster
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

impl Index<usize> for Cluster {
    type Output = Daemon;

    fn index(&self, index: usize) -> &Daemon {
        &self.nodes[index]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, index: usize) -> &mut Daemon {
        &mut self.nodes[index]
    }
}

/// Formats the `members_line` line of a configuration file.
fn members_line(ports: &[ReservedPort], list: &str) -> String {
    let members = list.bytes().map(|letter| {
        let address = ports[usize::from(letter - b'a')].address();
        format!("{}={address}", char::from(letter))
    });
    format!("members = {:?}", members.collect::<Vec<_>>())
}

fn name(index: usize) -> char {
    char::from(b"abcdefgh"[index])
}
