//! Checks the gossip settings of a node and starts gossiping.

use std::{net::SocketAddr, sync::Arc};

use base64::prelude::{BASE64_STANDARD, Engine};
use larder_cluster::gossip::{Gossip, GossipConfig, KEY_LEN, best_address};
use larder_core::{Clock, Error, Member};
use tokio::net::{UdpSocket, lookup_host};

use super::{
    addresses::{HostPort, PeerAddress, SocketSource, bind_error, is_loopback, no_address},
    invalid,
};

/// The checked arguments of `gossip` and `gossip_key`. Nothing is bound yet.
pub(super) struct CheckedGossip {
    socket: SocketSource<UdpSocket>,
    bind: SocketAddr,
    advertise: SocketAddr,
    seeds: Vec<String>,
    key: Option<[u8; KEY_LEN]>,
}

impl CheckedGossip {
    pub(super) async fn check(
        socket: SocketSource<UdpSocket>,
        seeds: Vec<String>,
        key: Option<Vec<u8>>,
        peer_address: &PeerAddress,
    ) -> Result<Self, Error> {
        let key = key.as_deref().map(parse_key).transpose()?;
        let bind = socket.resolve("gossip", UdpSocket::local_addr).await?;
        if !is_loopback(bind.ip()) && key.is_none() {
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
        Ok(Self { socket, bind, advertise, seeds, key })
    }

    /// Binds the socket and starts gossiping on a thread. Also returns the socket's address.
    pub(super) async fn start(
        self,
        me: Member,
        clock: Arc<dyn Clock>,
        seed: u64,
    ) -> Result<(Gossip, SocketAddr), Error> {
        let Self { socket, bind, advertise, seeds, key } = self;
        let socket = match socket {
            SocketSource::Bound(socket) => socket,
            SocketSource::Address(_) => {
                UdpSocket::bind(bind).await.map_err(|error| bind_error("gossip", bind, &error))?
            }
        };
        let local = socket.local_addr().map_err(|error| no_address(&error))?;
        let config = GossipConfig { advertise, seeds, key, seed, ..GossipConfig::new(me, clock) };
        Ok((Gossip::start_on_own_thread(config, socket).await?, local))
    }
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
