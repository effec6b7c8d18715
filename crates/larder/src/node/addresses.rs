//! Validates and binds the address on which a node serves its peers, and derives the address that it advertises.

use std::{
    fmt::Display,
    io,
    net::{IpAddr, SocketAddr},
};

use larder_core::Error;
use larder_peer::accept::listen;
use tokio::net::{TcpListener, lookup_host};

use super::invalid;

/// An address to bind, or a socket that the program has bound.
pub(super) enum SocketSource<S> {
    Address(String),
    Bound(S),
}

impl<S> SocketSource<S> {
    /// Returns the address that the socket has or will have. `call` names the builder call in errors.
    pub(super) async fn resolve(
        &self,
        call: &str,
        local_addr: impl FnOnce(&S) -> io::Result<SocketAddr>,
    ) -> Result<SocketAddr, Error> {
        match self {
            Self::Bound(socket) => local_addr(socket).map_err(|error| no_address(&error)),
            Self::Address(text) => {
                let bad_address = |reason: &dyn Display| {
                    invalid(format!(".{call}({text:?}): {reason}; expected host:port, such as \"127.0.0.1:5274\""))
                };
                let mut found = lookup_host(text).await.map_err(|error| bad_address(&error))?;
                found.next().ok_or_else(|| bad_address(&"the host has no address"))
            }
        }
    }
}

pub(super) fn no_address(error: &io::Error) -> Error {
    invalid(format!("the socket has no address: {error}"))
}

pub(super) fn bind_error(call: &str, address: impl Display, error: &io::Error) -> Error {
    invalid(format!("can't listen on {address}: {error}; give .{call}(...) another address, or port 0"))
}

/// Returns whether `ip` is a loopback address, including an IPv4-mapped one.
pub(super) fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// A host name or IP address, with or without a port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct HostPort {
    pub(super) host: String,
    pub(super) port: Option<u16>,
}

impl HostPort {
    /// Parses `host`, `host:port` or `[IPv6]:port`. Rejects what no peer could connect to: `0.0.0.0` and port 0.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let is_name = |host: &str| {
            !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        let (host, port) = if let Ok(address) = text.parse::<SocketAddr>() {
            (address.ip().to_string(), Some(address.port()))
        } else if let Ok(ip) = text.parse::<IpAddr>() {
            (ip.to_string(), None)
        } else if let Some((host, port)) = text.split_once(':') {
            (is_name(host).then(|| host.to_owned())?, Some(port.parse().ok()?))
        } else {
            (is_name(text).then(|| text.to_owned())?, None)
        };
        let parsed = Self { host, port };
        (port != Some(0) && !parsed.ip().is_some_and(|ip| ip.is_unspecified())).then_some(parsed)
    }

    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    fn with_port(&self, port: u16) -> String {
        self.ip().map_or_else(|| format!("{}:{port}", self.host), |ip| SocketAddr::new(ip, port).to_string())
    }
}

/// The checked arguments of `listen` and `advertise`. Nothing is bound yet.
pub(super) struct PeerAddress {
    listen: Option<(SocketSource<TcpListener>, SocketAddr)>,
    pub(super) advertised: Option<HostPort>,
}

impl PeerAddress {
    /// Checks the arguments. `is_published` means that peers learn the address from this node and not from a list.
    pub(super) async fn check(
        listen: Option<SocketSource<TcpListener>>,
        advertise: Option<String>,
        may_leave_loopback: bool,
        is_published: bool,
    ) -> Result<Self, Error> {
        let parse = |text: String| {
            HostPort::parse(&text).ok_or_else(|| {
                invalid(format!(".advertise({text:?}): expected the host or host:port at which peers reach this node"))
            })
        };
        let advertised = advertise.map(parse).transpose()?;
        let Some(source) = listen else {
            return match &advertised {
                Some(HostPort { port: Some(_), .. }) => Ok(Self { listen: None, advertised }),
                Some(HostPort { host, .. }) => Err(invalid(format!(
                    ".advertise({host:?}) has no port: add the port of the server that mounts node.peer_service(), or \
                     call .listen(address)"
                ))),
                None => Err(invalid(
                    "peers can't call this node: call .listen(address), or mount node.peer_service() in your own \
                     server and call .advertise(\"host:port\") with its address",
                )),
            };
        };
        let address = source.resolve("listen", TcpListener::local_addr).await?;
        if !is_loopback(address.ip()) && !may_leave_loopback {
            return Err(invalid(format!(
                "{address} is beyond loopback, where anyone who reaches it can read and change the cache: enable the \
                 feature tls and call .tls(cert, key, ca), or call .insecure() if the network is trusted"
            )));
        }
        if is_published && address.ip().is_unspecified() && advertised.is_none() {
            return Err(invalid(format!(
                "{address} is every address of this host: call .advertise(host) with the one that peers reach it at"
            )));
        }
        if !is_published && address.port() == 0 {
            return Err(invalid(
                "a member list can't know the port that the system picks: give .listen(...) the listed port, or bind \
                 first and call .listen_on(listener)",
            ));
        }
        // With a port of its own, the advertised address may belong to a proxy on this machine.
        let external = advertised.as_ref().filter(|it| it.port.is_none()).and_then(HostPort::ip);
        if let Some(external) = external.filter(|ip| !is_loopback(*ip) && is_loopback(address.ip())) {
            let suggested = SocketAddr::new(external, address.port());
            return Err(invalid(format!(
                "this node advertises {external}, but only this machine reaches {address}: call \
                 .listen(\"{suggested}\")"
            )));
        }
        Ok(Self { listen: Some((source, address)), advertised })
    }

    /// Returns the IP address that peers are told, unless they are told a host name.
    #[cfg(feature = "gossip")]
    pub(super) fn published_ip(&self) -> Option<IpAddr> {
        match &self.advertised {
            Some(advertised) => advertised.ip(),
            None => self.listen.as_ref().map(|(_, address)| address.ip()),
        }
    }

    /// Takes the listener of a server, which has checked its addresses and publishes one of its own.
    pub(super) async fn of_server(listen: Option<SocketSource<TcpListener>>) -> Result<Self, Error> {
        let Some(source) = listen else { return Ok(Self { listen: None, advertised: None }) };
        let address = source.resolve("listen", TcpListener::local_addr).await?;
        Ok(Self { listen: Some((source, address)), advertised: None })
    }

    /// Binds the listener, if there is one.
    pub(super) fn bind(self) -> Result<BoundPeerAddress, Error> {
        let listener = match self.listen {
            Some((SocketSource::Bound(listener), _)) => Some(listener),
            Some((SocketSource::Address(_), address)) => {
                Some(listen(address).map_err(|error| bind_error("listen", address, &error))?)
            }
            None => None,
        };
        let local = listener.as_ref().map(TcpListener::local_addr).transpose().map_err(|error| no_address(&error))?;
        // The check has made sure that there is a listener or an advertised port.
        let published = match self.advertised {
            Some(advertised) => advertised.port.or(local.map(|it| it.port())).map(|port| advertised.with_port(port)),
            None => local.map(|local| local.to_string()),
        };
        Ok(BoundPeerAddress { listener, published: published.unwrap_or_default() })
    }
}

/// A node's listener and address.
pub(super) struct BoundPeerAddress {
    pub(super) listener: Option<TcpListener>,
    /// The `host:port` to tell peers.
    pub(super) published: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_are_parsed_in_every_form() {
        let joined = |text| HostPort::parse(text).map(|parsed| parsed.with_port(parsed.port.unwrap_or(1)));
        for (text, expected) in [
            ("web1", "web1:1"),
            ("web1.example:80", "web1.example:80"),
            ("127.0.0.1", "127.0.0.1:1"),
            ("::1", "[::1]:1"),
            ("[::1]:80", "[::1]:80"),
        ] {
            assert_eq!(joined(text).as_deref(), Some(expected));
        }
        for text in ["", ":80", "web1:", "web1:0", "web1:65536", "http://web1:80", "web 1", "0.0.0.0", "[::]:80"] {
            assert_eq!(joined(text), None, "{text}");
        }
    }
}
