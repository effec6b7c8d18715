//! Several daemons that know each other.

use std::{
    net::SocketAddr,
    ops::{Index, IndexMut},
    path::Path,
};

use futures_util::future::join_all;
use tokio::net::TcpSocket;

use crate::{
    client::{GROUP, get},
    gossip::{gossip_config, wait_for_members},
    gossip_relays::GossipRelays,
    process::Daemon,
};

/// A port that nobody else is given as long as this lives, and that a daemon can listen on: the socket is bound but
/// does not listen.
pub(crate) struct ReservedPort(TcpSocket);

impl ReservedPort {
    pub(crate) fn reserve() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        // As the daemon's own socket has it: then both may be bound.
        socket.set_reuseaddr(true).unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        Self(socket)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}

/// How the daemons of a cluster talk to each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TransportKind {
    /// As they do unless told otherwise.
    Grpc,
    Http,
}

/// Makes two tests of each of these functions, which take the transport.
macro_rules! over_each_transport {
    (@ $module:ident $over:ident $($test:ident)+) => {
        mod $module {
            $(
                #[tokio::test]
                async fn $test() {
                    super::$test($crate::cluster::TransportKind::$over).await;
                }
            )+
        }
    };
    ($($test:ident),+ $(,)?) => {
        over_each_transport!(@ over_grpc Grpc $($test)+);
        over_each_transport!(@ over_http Http $($test)+);
    };
}
pub(crate) use over_each_transport;

/// Daemons named `a`, `b`, `c` and so on.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Daemon>,
    configs: Vec<String>,
    ports: Vec<ReservedPort>,
    /// The ways of their gossip, if they do.
    _relays: Option<GossipRelays>,
}

impl Cluster {
    /// So many nodes, all with the same list of members and these groups.
    pub(crate) async fn start(transport: TransportKind, len: usize, groups: &str) -> Self {
        let list = &"abcdefgh"[..len];
        Self::with_member_lists(transport, &vec![list; len], groups).await
    }

    /// So many nodes, each of which keeps what must survive in a folder of its own below `data`.
    pub(crate) async fn with_data(transport: TransportKind, len: usize, groups: &str, data: &Path) -> Self {
        Self::with_data_and_flags(transport, len, groups, data, &[]).await
    }

    /// The same, with these flags at the first start.
    pub(crate) async fn with_data_and_flags(
        transport: TransportKind,
        len: usize,
        groups: &str,
        data: &Path,
        flags: &[&str],
    ) -> Self {
        let list = &"abcdefgh"[..len];
        Self::start_static(transport, &vec![list; len], groups, Some(data), flags).await
    }

    /// A node for each list, which names the members that it knows, in their order.
    pub(crate) async fn with_member_lists(transport: TransportKind, lists: &[&str], groups: &str) -> Self {
        Self::with_flags(transport, lists, groups, &[]).await
    }

    /// The same, with these flags at the first start.
    pub(crate) async fn with_flags(transport: TransportKind, lists: &[&str], groups: &str, flags: &[&str]) -> Self {
        Self::start_static(transport, lists, groups, None, flags).await
    }

    async fn start_static(
        transport: TransportKind,
        lists: &[&str],
        groups: &str,
        data: Option<&Path>,
        flags: &[&str],
    ) -> Self {
        let ports: Vec<ReservedPort> = lists.iter().map(|_| ReservedPort::reserve()).collect();
        let config = |(index, list): (usize, &&str)| {
            let (name, address, members) = (name(index), ports[index].address(), members_line(&ports, list));
            let listeners = match transport {
                TransportKind::Grpc => format!("listen = \"127.0.0.1:0\"\npeer = \"{address}\""),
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
        Self { nodes, configs, ports, _relays: None }
    }

    /// So many nodes that find each other by gossip, each with a folder of its own below `data`, once they agree. Each gossips at the same
    /// place in all its runs.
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
        let cluster = Self { nodes, configs, ports: Vec::new(), _relays: Some(relays) };
        cluster.wait_for_view(&(0..len).collect::<Vec<_>>()).await;
        crate::gossip::wait_until_settled(&cluster.nodes.iter().collect::<Vec<_>>()).await;
        cluster
    }

    /// Waits until each of these nodes sees just them.
    pub(crate) async fn wait_for_view(&self, indices: &[usize]) {
        let mut indices = indices.to_vec();
        indices.sort_unstable();
        let names: Vec<String> = indices.iter().map(|index| name(*index).to_string()).collect();
        let nodes: Vec<&Daemon> = indices.iter().map(|index| &self.nodes[*index]).collect();
        wait_for_members(&nodes, &names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    }

    /// Starts a node again that was killed: the same name, the same place, and nothing in it.
    pub(crate) async fn restart(&mut self, index: usize) {
        self.nodes[index] = Daemon::start(&self.configs[index]).await;
    }

    /// The same, and doesn't wait until it is ready: others may have to be there for that.
    pub(crate) async fn restart_unready(&mut self, index: usize) {
        self.nodes[index] = Daemon::start_unready(&self.configs[index]).await;
    }

    /// Puts another list into a node's configuration, which it reads when it is told to.
    pub(crate) fn set_member_list(&mut self, index: usize, list: &str) {
        let members = members_line(&self.ports, list);
        let lines = self.configs[index].lines().map(|line| if line.starts_with("members") { &*members } else { line });
        self.configs[index] = lines.collect::<Vec<_>>().join("\n");
        self.nodes[index].rewrite_config(&self.configs[index]);
    }

    /// Who owns a key, as the first node sees it.
    pub(crate) async fn owner(&self, key: &str) -> usize {
        self.owner_and_stand_in(key).await.0
    }

    /// The same, and who stands in for it: the owner itself where there is nobody else.
    pub(crate) async fn owner_and_stand_in(&self, key: &str) -> (usize, usize) {
        let response = self.nodes[0].send(get(&format!("/v1/cluster/owner/{GROUP}/{key}"))).await.json();
        let index = |part: &str| Some(usize::from(response[part].as_str()?.as_bytes()[0] - b'a'));
        let owner = index("owner").unwrap();
        (owner, index("stand_in").unwrap_or(owner))
    }

    /// So many keys that begin with `prefix` and belong to a node.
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

    /// A key that begins with `prefix` and belongs to a node.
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

/// The line of a configuration that lists these members.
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
