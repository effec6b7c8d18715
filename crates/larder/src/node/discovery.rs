//! Turns a node's cluster settings into a listener and a membership, or into an error that names the missing builder
//! call.

use std::{net::SocketAddr, sync::Arc};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use larder_cluster::{Static, parse_member};
use larder_core::{Error, Member, Membership};
use tokio::net::TcpListener;

use super::{NodeBuilder, addresses::PeerAddress, invalid, shutdown::LeaveOnDrop};
#[cfg(feature = "gossip")]
use super::{addresses::SocketSource, gossip::CheckedGossip};

/// A source of members, as the builder was given it.
pub(super) enum Discovery {
    /// A membership that the program has created.
    Custom(Arc<dyn Membership>),
    Members(Vec<String>),
    #[cfg(feature = "gossip")]
    Gossip {
        socket: SocketSource<tokio::net::UdpSocket>,
        seeds: Vec<String>,
    },
    #[cfg(feature = "gossip")]
    CheckedGossip(CheckedGossip),
    #[cfg(feature = "etcd")]
    Etcd(larder_cluster::EtcdConfig),
    #[cfg(feature = "consul")]
    Consul(larder_cluster::ConsulConfig, larder_cluster::ConsulScope),
    #[cfg(feature = "dns")]
    Dns(Result<larder_cluster::dns::DnsConfig, Error>),
}

/// Whether a node's announcements change the member list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Registration {
    /// They do: the node registers itself.
    Own,
    /// An operator or DNS lists the members. With DNS, a node can still announce that it drains.
    External,
    /// They may: the program has supplied the membership.
    Unknown,
}

/// A started membership, and what the node needs to know about it.
#[derive(Clone)]
pub(super) struct MemberSource {
    pub(super) membership: Arc<dyn Membership>,
    pub(super) registration: Registration,
    /// Returns whether a peer is known to be starting although it is not listed yet.
    pub(super) has_starting_peers: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Completes once all clones are dropped and the membership's socket is closed.
    pub(super) closed: Shared<BoxFuture<'static, ()>>,
    pub(super) gossip_address: Option<SocketAddr>,
    /// Acts when the last clone is dropped, so no task of the node can announce it afterwards.
    pub(super) leave_on_drop: Arc<LeaveOnDrop>,
}

impl MemberSource {
    pub(super) fn new(membership: Arc<dyn Membership>, registration: Registration) -> Self {
        let (has_starting_peers, closed) = (Arc::new(|| false), async {}.boxed().shared());
        Self {
            membership,
            registration,
            has_starting_peers,
            closed,
            gossip_address: None,
            leave_on_drop: Arc::default(),
        }
    }

    pub(super) fn custom(membership: Arc<dyn Membership>) -> Self {
        let registration = if membership.is_fixed() { Registration::External } else { Registration::Unknown };
        Self::new(membership, registration)
    }
}

/// A node's listener and membership. The node is not announced yet.
pub(super) struct Discovered {
    pub(super) source: MemberSource,
    pub(super) listener: Option<TcpListener>,
    /// The address that the node tells its peers. `None` if it will never have any.
    pub(super) address: Option<String>,
}

impl NodeBuilder {
    /// Checks the settings, binds the sockets and starts the membership. Binds nothing unless the settings are valid.
    #[cfg_attr(
        not(any(feature = "gossip", feature = "etcd", feature = "consul")),
        expect(unused_variables, reason = "only these features need a seed")
    )]
    pub(super) async fn start_discovery(&mut self, seed: u64) -> Result<Discovered, Error> {
        let address = match self.server {
            Some(_) => PeerAddress::of_server(self.settings.listen.take()).await?,
            None => self.check_cluster_settings().await?,
        };
        let Some(discovery) = self.settings.discovery.take() else {
            // A single node has no peers that need to tell its incarnations apart.
            let (listener, me) = self.bind(address)?;
            let alone = Static::new([Member { incarnation: 0, ..me }])?;
            return Ok(Discovered { source: MemberSource::custom(Arc::new(alone)), listener, address: None });
        };
        let (listener, me);
        let source = match discovery {
            Discovery::Custom(membership) => {
                (listener, me) = self.bind(address)?;
                if self.server.is_some() && !membership.is_fixed() {
                    MemberSource::new(membership, Registration::Own)
                } else {
                    MemberSource::custom(membership)
                }
            }
            Discovery::Members(entries) => {
                let list = parse_members(&entries, self.name.as_deref().unwrap_or_default())?;
                (listener, me) = self.bind(address)?;
                MemberSource::new(Arc::new(list), Registration::External)
            }
            #[cfg(feature = "gossip")]
            Discovery::Gossip { socket, seeds } => {
                super::gossip::check_timeout(self.settings.gossip_timeout)?;
                let keys = self.settings.gossip_keys.take();
                let is_insecure = self.settings.is_insecure;
                let gossip = CheckedGossip::check(socket, seeds, keys, is_insecure, &self.cluster, &address).await?;
                (listener, me) = self.bind(address)?;
                gossip.start(self, me.clone(), seed).await?
            }
            #[cfg(feature = "gossip")]
            Discovery::CheckedGossip(gossip) => {
                (listener, me) = self.bind(address)?;
                gossip.start(self, me.clone(), seed).await?
            }
            #[cfg(feature = "etcd")]
            Discovery::Etcd(config) => {
                (listener, me) = self.bind(address)?;
                let etcd =
                    larder_cluster::Etcd::in_cluster(config, &self.cluster, me.clone(), self.clock.clone(), seed)?;
                MemberSource::new(self.registry.attach(etcd), Registration::Own)
            }
            #[cfg(feature = "consul")]
            Discovery::Consul(config, scope) => {
                (listener, me) = self.bind(address)?;
                let consul = larder_cluster::Consul::in_cluster(
                    config,
                    &scope,
                    &self.cluster,
                    me.clone(),
                    self.clock.clone(),
                    seed,
                )?;
                MemberSource::new(self.registry.attach(consul), Registration::Own)
            }
            #[cfg(feature = "dns")]
            Discovery::Dns(config) => {
                let config = config?;
                (listener, me) = self.bind(address)?;
                let dns = larder_cluster::dns::Dns::start_as(config, &*me.name).await?;
                MemberSource::new(Arc::new(dns), Registration::External)
            }
        };
        Ok(Discovered { source, listener, address: Some(me.address.to_string()) })
    }

    /// Checks the calls that every way of finding members depends on.
    async fn check_cluster_settings(&mut self) -> Result<PeerAddress, Error> {
        let settings = &mut self.settings;
        let Some(discovery) = &settings.discovery else {
            return Err(invalid(
                "this node has no way to find its peers: call .gossip(...), .members(...), .etcd(...), .consul(...) or \
                 .dns(...)",
            ));
        };
        if settings.gossip_keys.is_some() && !discovery.is_gossip() {
            return Err(invalid(
                ".gossip_key(...) has no effect without .gossip(bind, seeds): remove it, or call both",
            ));
        }
        discovery.check_name(self.name.as_deref())?;
        if self.cluster.is_empty() && discovery.registers_in_default_place() {
            return Err(invalid(
                "another deployment in the same registry would join this cluster: call .cluster(name) with a name \
                 such as \"shop-production\". A new cluster may have its own prefix or service instead",
            ));
        }
        let may_leave_loopback = settings.is_insecure || self.security.has_tls();
        let is_published = discovery.publishes_address(self.name.is_some());
        PeerAddress::check(settings.listen.take(), settings.advertise.take(), may_leave_loopback, is_published).await
    }

    /// Binds the listener, and returns the node's entry for the member list. An unnamed node is named after its address.
    fn bind(&mut self, address: PeerAddress) -> Result<(Option<TcpListener>, Member), Error> {
        let bound = address.bind()?;
        let published = self.server.as_ref().map_or(&*bound.published, |server| &server.address);
        let name = self.name.get_or_insert_with(|| published.into());
        let mut me = Member::new(name.clone(), published);
        me.incarnation = self.incarnation.unwrap_or_default();
        me.http = self.http.clone();
        me.zone = self.settings.zone.as_str().into();
        if let Some(server) = &self.server {
            me.weight = server.weight;
        }
        Ok((bound.listener, me))
    }
}

impl Discovery {
    fn is_gossip(&self) -> bool {
        match self {
            #[cfg(feature = "gossip")]
            Self::Gossip { .. } => true,
            _ => false,
        }
    }

    fn registers_in_default_place(&self) -> bool {
        match self {
            #[cfg(feature = "etcd")]
            Self::Etcd(config) => config.prefix == larder_cluster::EtcdConfig::new(None::<String>).prefix,
            #[cfg(feature = "consul")]
            Self::Consul(config, _) => config.service == larder_cluster::ConsulConfig::new("").service,
            _ => false,
        }
    }

    /// Returns whether the node's address comes from the node itself, and not from a list.
    fn publishes_address(&self, has_name: bool) -> bool {
        match self {
            Self::Custom(_) | Self::Members(_) => false,
            // Without a name, the node's address has to match a record.
            #[cfg(feature = "dns")]
            Self::Dns(_) => !has_name,
            #[allow(unreachable_patterns, clippy::allow_attributes, reason = "the other variants depend on features")]
            _ => has_name,
        }
    }

    fn check_name(&self, name: Option<&str>) -> Result<(), Error> {
        match (self, name) {
            #[cfg(feature = "dns")]
            (Self::Dns(_), Some(name)) if !name.contains(':') => Err(invalid(format!(
                "DNS names each member after its host:port, so none is named {name:?}: leave out .name(...), or give it \
                 this node's host:port in the zone"
            ))),
            #[cfg(feature = "dns")]
            (Self::Dns(_), _) => Ok(()),
            (_, Some(name)) if !name.is_empty() => Ok(()),
            _ => Err(invalid(
                "a member of a cluster needs a name that no other member has: call .name(...), for example with the \
                 host name",
            )),
        }
    }
}

fn parse_members(entries: &[String], name: &str) -> Result<Static, Error> {
    let members = entries.iter().map(|entry| parse_member(entry)).collect::<Result<Vec<_>, _>>()?;
    if !members.iter().any(|member| *member.name == *name) {
        let names: Vec<&str> = members.iter().map(|member| &*member.name).collect();
        return Err(invalid(format!(
            "this node's name {name:?} is not among the members {names:?}: change .name(...), or add \
             \"{name}=host:port\" to .members(...)"
        )));
    }
    Static::new(members)
}
