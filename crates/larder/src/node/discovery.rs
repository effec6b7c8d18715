//! Turns a node's cluster settings into a listener and a membership, or into an error that names the missing builder
//! call.

use std::{net::SocketAddr, sync::Arc};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use larder_cluster::{Static, parse_member};
use larder_core::{Clock, Error, Member, Membership};
use tokio::net::TcpListener;

use super::{addresses::PeerAddress, invalid, settings::ClusterSettings, shutdown::LeaveOnDrop};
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

/// What a node is before it has an address.
pub(super) struct Candidate {
    /// `None` if the program has not named the node.
    pub(super) name: Option<Arc<str>>,
    pub(super) incarnation: u32,
    pub(super) http: Arc<str>,
    pub(super) has_tls: bool,
    #[cfg(feature = "gossip")]
    pub(super) cluster: Arc<str>,
    #[cfg_attr(
        not(any(feature = "gossip", feature = "etcd", feature = "consul")),
        expect(dead_code, reason = "only these features need a clock and a seed")
    )]
    pub(super) clock_and_seed: (Arc<dyn Clock>, u64),
}

/// A node's name, listener and membership. The node is not announced yet.
pub(super) struct Discovered {
    pub(super) name: Arc<str>,
    pub(super) source: MemberSource,
    pub(super) listener: Option<TcpListener>,
    pub(super) listen_address: Option<SocketAddr>,
    /// The address that the node tells its peers.
    pub(super) address: String,
}

/// Checks `settings`, binds the sockets and starts the membership. Binds nothing unless the settings are valid.
pub(super) async fn discover(settings: ClusterSettings, candidate: Candidate) -> Result<Discovered, Error> {
    let ClusterSettings { discovery, listen, advertise, zone, is_insecure, gossip_keys, .. } = settings;
    let Some(discovery) = discovery else {
        return Err(invalid(
            "this node has no way to find its peers: call .gossip(...), .members(...), .etcd(...), .consul(...) or \
             .dns(...)",
        ));
    };
    if gossip_keys.is_some() && !discovery.is_gossip() {
        return Err(invalid(".gossip_key(...) has no effect without .gossip(bind, seeds): remove it, or call both"));
    }
    let Candidate { name, incarnation, http, has_tls, .. } = &candidate;
    discovery.check_name(name.as_deref())?;
    let address =
        PeerAddress::check(listen, advertise, is_insecure || *has_tls, discovery.publishes_address(name.is_some()))
            .await?;
    let bind = async |address: PeerAddress| {
        let bound = address.bind()?;
        let name = name.clone().unwrap_or_else(|| bound.published.as_str().into());
        let me = Member {
            incarnation: *incarnation,
            http: http.clone(),
            zone: zone.as_str().into(),
            ..Member::new(name, bound.published.as_str())
        };
        Ok::<_, Error>((bound, me))
    };
    let ((bound, me), source) = match discovery {
        Discovery::Custom(membership) => (bind(address).await?, MemberSource::custom(membership)),
        Discovery::Members(entries) => {
            let list = parse_members(&entries, name.as_deref().unwrap_or_default())?;
            (bind(address).await?, MemberSource::new(Arc::new(list), Registration::External))
        }
        #[cfg(feature = "gossip")]
        Discovery::Gossip { socket, seeds } => {
            super::gossip::check_timeout(settings.gossip_timeout)?;
            let gossip = CheckedGossip::check(socket, seeds, gossip_keys, is_insecure, &address).await?;
            let ((bound, me), (clock, seed)) = (bind(address).await?, candidate.clock_and_seed.clone());
            let (gossip, local) = gossip.start(me.clone(), &candidate.cluster, clock, seed).await?;
            gossip.set_timeout(settings.gossip_timeout);
            let (closed, gossip) = (gossip.thread_ended().boxed().shared(), Arc::new(gossip));
            let source = MemberSource::new(gossip.clone(), Registration::Own);
            let has_starting_peers = Arc::new(move || gossip.has_starting_peers());
            ((bound, me), MemberSource { has_starting_peers, closed, gossip_address: Some(local), ..source })
        }
        #[cfg(feature = "etcd")]
        Discovery::Etcd(config) => {
            let ((bound, me), (clock, seed)) = (bind(address).await?, candidate.clock_and_seed.clone());
            let etcd = larder_cluster::Etcd::new(config, me.clone(), clock, seed)?;
            ((bound, me), MemberSource::new(Arc::new(etcd), Registration::Own))
        }
        #[cfg(feature = "consul")]
        Discovery::Consul(config, scope) => {
            let ((bound, me), (clock, seed)) = (bind(address).await?, candidate.clock_and_seed.clone());
            let consul = larder_cluster::Consul::in_scope(config, &scope, me.clone(), clock, seed)?;
            ((bound, me), MemberSource::new(Arc::new(consul), Registration::Own))
        }
        #[cfg(feature = "dns")]
        Discovery::Dns(config) => {
            let (config, (bound, me)) = (config?, bind(address).await?);
            let dns = larder_cluster::dns::Dns::start_as(config, &*me.name).await?;
            ((bound, me), MemberSource::new(Arc::new(dns), Registration::External))
        }
    };
    Ok(Discovered {
        name: me.name,
        source,
        listener: bound.listener,
        listen_address: bound.local,
        address: bound.published,
    })
}

impl Discovery {
    fn is_gossip(&self) -> bool {
        match self {
            #[cfg(feature = "gossip")]
            Self::Gossip { .. } => true,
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
