//! The builder calls that make a node part of a cluster. They only record their arguments, which `start` validates.

use std::{fmt::Display, time::Duration};

#[cfg(feature = "etcd")]
use larder_cluster::EtcdConfig;
#[cfg(feature = "dns")]
use larder_cluster::dns::DnsConfig;
#[cfg(feature = "consul")]
use larder_cluster::{ConsulConfig, ConsulScope};
use tokio::net::TcpListener;
#[cfg(feature = "gossip")]
use tokio::net::UdpSocket;

use super::{NodeBuilder, addresses::SocketSource, discovery::Discovery, drain::COPY_OVERTIME_MAX};

/// The default of [`NodeBuilder::join_timeout`]. Joining takes up to 8 s by gossip, and a registry frees the name of a
/// crashed node after its lease, 5 s by default.
const JOIN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// The default of [`NodeBuilder::drain_timeout`], which is also the daemon's.
const DRAIN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// The longest drain timeout, as for the daemon. It keeps deadlines from overflowing.
const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

/// How a node finds its peers, and how they find it.
pub(super) struct ClusterSettings {
    pub(super) discovery: Option<Discovery>,
    pub(super) listen: Option<SocketSource<TcpListener>>,
    pub(super) advertise: Option<String>,
    pub(super) zone: String,
    pub(super) is_insecure: bool,
    pub(super) gossip_keys: Option<Vec<Vec<u8>>>,
    #[cfg(feature = "gossip")]
    pub(super) gossip_timeout: Duration,
    pub(super) failover_wait: Duration,
    pub(super) join_timeout: Duration,
    pub(super) drain_timeout: Duration,
    pub(super) copy_overtime: Duration,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            discovery: None,
            listen: None,
            advertise: None,
            zone: String::new(),
            is_insecure: false,
            gossip_keys: None,
            #[cfg(feature = "gossip")]
            gossip_timeout: larder_cluster::gossip::TIMEOUT_DEFAULT,
            failover_wait: larder_core::internal::FAILOVER_WAIT_DEFAULT,
            join_timeout: JOIN_TIMEOUT_DEFAULT,
            drain_timeout: DRAIN_TIMEOUT_DEFAULT,
            copy_overtime: COPY_OVERTIME_MAX,
        }
    }
}

fn to_strings(items: impl IntoIterator<Item = impl Display>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

/// Forming a cluster. A node needs a [name](Self::name), one source of members, and either [`listen`](Self::listen) or
/// [`advertise`](Self::advertise). A later source of members replaces an earlier one.
impl NodeBuilder {
    /// Serves peers at `address`, a `host:port`. With port 0 the system picks one, which
    /// [`Node::listen_address`](super::Node::listen_address) returns.
    ///
    /// An address beyond loopback needs `tls` (feature `tls`) or [`insecure`](Self::insecure).
    pub fn listen(mut self, address: impl Display) -> Self {
        self.settings.listen = Some(SocketSource::Address(address.to_string()));
        self
    }

    /// Like [`listen`](Self::listen), with a listener that is already bound.
    pub fn listen_on(mut self, listener: TcpListener) -> Self {
        self.settings.listen = Some(SocketSource::Bound(listener));
        self
    }

    /// Sets the `host` or `host:port` at which peers reach this node. The port defaults to the listener's.
    ///
    /// A node that listens on `0.0.0.0` needs this. So does a node without a listener, whose program mounts
    /// [`Node::peer_service`](super::Node::peer_service): give the `host:port` of that server.
    ///
    /// A node that joins a cluster takes no keys until a peer has reached it at this address, unless a fixed list of
    /// [`members`](Self::members) assigns them. [`ready`](super::Node::ready) and the log say what it is waiting for.
    pub fn advertise(mut self, address: impl Display) -> Self {
        self.settings.advertise = Some(address.to_string());
        self
    }

    /// Labels this node's location, such as its availability zone. A group with two
    /// [copies](crate::untyped::GroupBuilder::copies) keeps them in different zones if it can. A fixed list of
    /// [`members`](Self::members) carries no zones, and a membership of your own sets them itself.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.settings.zone = zone.into();
        self
    }

    /// Allows [listening](Self::listen) beyond loopback. Traffic between nodes is neither encrypted nor authenticated,
    /// so anyone who can reach the port can read and change every group.
    ///
    /// Together with `tls`, the node accepts both TLS and plain connections, its calls try TLS first, and tokens are
    /// optional. This lets a running cluster change over node by node.
    pub fn insecure(mut self) -> Self {
        self.settings.is_insecure = true;
        self
    }

    /// Uses a fixed list of members, each as `name=host:port`. Every node needs the same list, with itself in it.
    ///
    /// A listed node keeps its keys while it is down, so it hands nothing over when it shuts down.
    pub fn members(self, members: impl IntoIterator<Item = impl Display>) -> Self {
        self.discover(Discovery::Members(to_strings(members)))
    }

    /// Finds the members by gossip on the UDP address `bind`. `seeds` are the gossip addresses of some members, and may
    /// include this node's. For no seeds, pass `None::<&str>`.
    ///
    /// An address beyond loopback needs a [`gossip_key`](Self::gossip_key) and a [`cluster`](Self::cluster) name.
    #[cfg(feature = "gossip")]
    pub fn gossip(self, bind: impl Display, seeds: impl IntoIterator<Item = impl Display>) -> Self {
        self.discover(Discovery::Gossip { socket: SocketSource::Address(bind.to_string()), seeds: to_strings(seeds) })
    }

    /// Sets how long a member may be silent before gossip removes it: 3 s by default, and from 2 s to 60 s. A member
    /// whose port refuses connections gets a tenth of that time.
    ///
    /// Raise it on all nodes if long pauses or a lossy network remove healthy members, and raise
    /// [`failover_wait`](Self::failover_wait) and [`join_timeout`](Self::join_timeout) by as much.
    #[cfg(feature = "gossip")]
    pub fn gossip_timeout(mut self, timeout: Duration) -> Self {
        self.settings.gossip_timeout = timeout;
        self
    }

    /// Sets how long after an owner's failure its requests wait for another owner, within their own timeouts. The
    /// default is 6 s. With zero they fail instead.
    ///
    /// A write that was already sent to the owner is never repeated.
    pub fn failover_wait(mut self, wait: Duration) -> Self {
        self.settings.failover_wait = wait;
        self
    }

    /// Like [`gossip`](Self::gossip), with a socket that is already bound.
    #[cfg(feature = "gossip")]
    pub fn gossip_on(self, socket: UdpSocket, seeds: impl IntoIterator<Item = impl Display>) -> Self {
        self.discover(Discovery::Gossip { socket: SocketSource::Bound(socket), seeds: to_strings(seeds) })
    }

    /// Sets the secret that encrypts and authenticates gossip: 32 bytes, either raw or in base64 as the daemon takes
    /// them. All nodes need the same key, and the same [`cluster`](Self::cluster) name.
    #[cfg(feature = "gossip")]
    pub fn gossip_key(self, key: impl AsRef<[u8]>) -> Self {
        self.gossip_keys([key])
    }

    /// Like [`gossip_key`](Self::gossip_key), for changing the key of a running cluster: the first key encrypts, and
    /// all are accepted. `"none"` stands for gossip without a key.
    #[cfg(feature = "gossip")]
    pub fn gossip_keys(mut self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        self.settings.gossip_keys = Some(keys.into_iter().map(|key| key.as_ref().to_vec()).collect());
        self
    }

    /// Registers the node in etcd, given the URLs of its servers.
    #[cfg(feature = "etcd")]
    pub fn etcd(self, endpoints: impl IntoIterator<Item = impl Display>) -> Self {
        self.etcd_with(EtcdConfig::new(to_strings(endpoints)))
    }

    /// Like [`etcd`](Self::etcd), with a key prefix, credentials, TLS or another lease.
    #[cfg(feature = "etcd")]
    pub fn etcd_with(self, config: EtcdConfig) -> Self {
        self.discover(Discovery::Etcd(config))
    }

    /// Registers the node in Consul, given the URL of an agent.
    #[cfg(feature = "consul")]
    pub fn consul(self, url: impl Display) -> Self {
        self.consul_with(ConsulConfig::new(url.to_string()), ConsulScope::default())
    }

    /// Like [`consul`](Self::consul), with a service name, a token, TLS, another lease or a namespace.
    #[cfg(feature = "consul")]
    pub fn consul_with(self, config: ConsulConfig, scope: ConsulScope) -> Self {
        self.discover(Discovery::Consul(config, scope))
    }

    /// Takes the members from the A or AAAA records of `host:port`, or from the SRV records of a name such as
    /// `_larder._tcp.example.com`.
    ///
    /// DNS names each member after its `host:port`, so the node's [name](Self::name) defaults to its address.
    #[cfg(feature = "dns")]
    pub fn dns(self, name: impl Display) -> Self {
        self.discover(Discovery::Dns(name.to_string().parse().map(DnsConfig::new)))
    }

    /// Like [`dns`](Self::dns), with another name server or interval.
    #[cfg(feature = "dns")]
    pub fn dns_with(self, config: DnsConfig) -> Self {
        self.discover(Discovery::Dns(Ok(config)))
    }

    /// Sets how long [`start`](Self::start) waits for the cluster to accept the node, for example while etcd is
    /// unreachable. It also limits each call of [`Node::ready`](super::Node::ready). The default is 30 s.
    pub fn join_timeout(mut self, timeout: Duration) -> Self {
        self.settings.join_timeout = timeout;
        self
    }

    /// Sets how long [`Node::shutdown`](super::Node::shutdown) may take. The default is 10 s, and the maximum is an
    /// hour. If the time runs out, leaving and closing the sockets still get 200 ms.
    ///
    /// By default, a node stays for up to five more minutes while its peers copy the values of its groups with
    /// [copies](crate::untyped::GroupBuilder::copies). A timeout that is set here limits that wait too.
    pub fn drain_timeout(mut self, timeout: Duration) -> Self {
        self.settings.drain_timeout = timeout.min(DRAIN_TIMEOUT_MAX);
        self.settings.copy_overtime = Duration::ZERO;
        self
    }

    pub(super) fn discover(mut self, discovery: Discovery) -> Self {
        self.settings.discovery = Some(discovery);
        self
    }
}
