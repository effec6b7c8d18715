//! Checks the gossip settings of a node and starts gossiping.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::FutureExt;
use larder_cluster::gossip::{Gossip, GossipConfig, GossipKeys, KEY_LEN, TIMEOUT_MAX, TIMEOUT_MIN, best_address};
use larder_core::{Error, Member};
use tokio::net::{UdpSocket, lookup_host};

use super::{
    NodeBuilder,
    addresses::{HostPort, PeerAddress, SocketSource, bind_error, is_loopback, no_address},
    discovery::{MemberSource, Registration},
    invalid,
};

/// The checked arguments of `gossip` and `gossip_key`. Nothing is bound yet.
pub(super) struct CheckedGossip {
    pub(super) socket: SocketSource<UdpSocket>,
    pub(super) advertise: SocketAddr,
    pub(super) seeds: Vec<String>,
    pub(super) keys: GossipKeys,
}

impl CheckedGossip {
    pub(super) async fn check(
        socket: SocketSource<UdpSocket>,
        seeds: Vec<String>,
        keys: Option<Vec<Vec<u8>>>,
        is_insecure: bool,
        cluster: &str,
        peer_address: &PeerAddress,
    ) -> Result<Self, Error> {
        let has_keys = keys.is_some();
        // A cluster that had no key may keep accepting none while it changes over.
        let may_be_open = is_insecure && has_keys;
        let parse = |key: &Vec<u8>| (key != b"none").then(|| parse_key(key)).transpose();
        let keys = keys.map_or(Ok(vec![None]), |keys| keys.iter().map(parse).collect::<Result<Vec<_>, _>>())?;
        let bind = socket.resolve("gossip", UdpSocket::local_addr).await?;
        if !is_loopback(bind.ip()) && keys.contains(&None) && !may_be_open {
            return Err(invalid(format!(
                "the gossip address {bind} is beyond loopback, where anyone who reaches it can join: call \
                 .gossip_key(key) with {KEY_LEN} secret bytes that all nodes share"
            )));
        }
        let advertise = match &peer_address.advertised {
            Some(advertised) => resolve_advertised(advertised, bind).await?,
            None if bind.ip().is_unspecified() => {
                return Err(invalid(format!(
                    "the gossip address {bind} is every address of this host: call .advertise(host) with the one that \
                     peers reach it at"
                )));
            }
            None => bind,
        };
        let is_local = is_loopback(advertise.ip());
        if !is_local && peer_address.published_ip().is_some_and(is_loopback) {
            return Err(invalid(format!(
                "this node gossips on {advertise}, but serves its peers on loopback: give .listen(...) an address that \
                 other machines reach"
            )));
        }
        for text in &seeds {
            let Some(seed) = HostPort::parse(text).filter(|seed| seed.port.is_some()) else {
                return Err(invalid(format!("the seed {text:?} in .gossip(...) is not a member's host:port")));
            };
            if is_local && seed.ip().is_some_and(|ip| !is_loopback(ip)) {
                return Err(invalid(format!(
                    "the seed {text} is on another machine, which can't reach this node at {advertise}: give \
                     .gossip(...) and .listen(...) addresses that it reaches"
                )));
            }
        }
        // An address beyond loopback has passed the check above only with keys.
        if has_keys && cluster.is_empty() {
            return Err(invalid(
                "this cluster would merge with another whose node gets a former member's address: call .cluster(name) \
                 on all its nodes, with a name such as \"shop-production\". A running cluster can add it node by node",
            ));
        }
        // A second lookup of a host name could find an address that was not checked.
        let socket = match socket {
            SocketSource::Address(_) => SocketSource::Address(bind.to_string()),
            bound @ SocketSource::Bound(_) => bound,
        };
        Ok(Self { socket, advertise, seeds, keys: GossipKeys::new(keys)? })
    }

    /// Binds the socket and starts gossiping on a thread.
    pub(super) async fn start(self, node: &NodeBuilder, me: Member, seed: u64) -> Result<MemberSource, Error> {
        let Self { socket, advertise, seeds, keys } = self;
        let socket = match socket {
            SocketSource::Bound(socket) => socket,
            SocketSource::Address(bind) => {
                UdpSocket::bind(&bind).await.map_err(|error| bind_error("gossip", &bind, &error))?
            }
        };
        let gossip_address = Some(socket.local_addr().map_err(|error| no_address(&error))?);
        let config = GossipConfig { advertise, seeds, seed, ..GossipConfig::new(me, node.clock.clone()) };
        let keys = keys.for_cluster(&node.cluster);
        let gossip = Arc::new(Gossip::start_with_keys(config, socket, keys, node.data_dir.clone()).await?);
        gossip.set_timeout(node.settings.gossip_timeout);
        let closed = gossip.thread_ended().boxed().shared();
        let source = MemberSource::new(gossip.clone(), Registration::Own);
        let has_starting_peers = Arc::new(move || gossip.has_starting_peers());
        Ok(MemberSource { has_starting_peers, closed, gossip_address, ..source })
    }
}

pub(super) fn check_timeout(timeout: Duration) -> Result<(), Error> {
    if (TIMEOUT_MIN..=TIMEOUT_MAX).contains(&timeout) {
        return Ok(());
    }
    Err(invalid(format!(".gossip_timeout({timeout:?}) is out of range: give it {TIMEOUT_MIN:?} to {TIMEOUT_MAX:?}")))
}

/// Parses a raw or base64 key. The error does not quote the key, which may be almost right.
fn parse_key(key: &[u8]) -> Result<[u8; KEY_LEN], Error> {
    let decoded = || BASE64_STANDARD.decode(key.trim_ascii()).ok()?.try_into().ok();
    key.try_into().ok().or_else(decoded).ok_or_else(|| {
        invalid(format!(
            ".gossip_key(...) takes {KEY_LEN} bytes, raw or in base64: generate them with `head -c {KEY_LEN} \
             /dev/urandom | base64`"
        ))
    })
}

/// Returns the address at which peers reach the socket at `bind`. Gossip carries IP addresses, so a name is resolved
/// here.
async fn resolve_advertised(advertised: &HostPort, bind: SocketAddr) -> Result<SocketAddr, Error> {
    let host = advertised.host.as_str();
    let not_found =
        |reason: &str| invalid(format!("can't look up {host}: {reason}; give .advertise(...) an IP address"));
    let found = lookup_host((host, bind.port())).await.map_err(|error| not_found(&error.to_string()))?;
    let address = best_address(bind, found).ok_or_else(|| not_found("it has no address"))?;
    match (is_loopback(address.ip()), is_loopback(bind.ip())) {
        (false, true) => Err(invalid(format!(
            "this node advertises {host}, but only this machine reaches its gossip address {bind}: call \
             .gossip(\"{address}\", seeds)"
        ))),
        // Many machines map their own name to a loopback address.
        (true, false) if advertised.ip().is_none() && host != "localhost" => Err(invalid(format!(
            "{host} is {} on this machine, which no other machine reaches: give .advertise(...) an IP address",
            address.ip()
        ))),
        _ => Ok(address),
    }
}
