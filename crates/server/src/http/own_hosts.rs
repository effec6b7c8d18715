//! [`OwnHosts`] keeps web pages away from the ports of a node without tokens.
//!
//! Such a node is safe only because it listens on loopback. A site can point its own name at 127.0.0.1 (DNS
//! rebinding), and its visitor's browser then lets the site's scripts use those ports. The browser still sends the
//! site's name as the host, so the node refuses every name but its own.

use std::net::{Ipv4Addr, Ipv6Addr};

use http::header;
use larder::peer::security::Security;
use larder_core::{ErrorKind, Node};

use super::{Problem, Request};

/// The hosts for which the client and admin listeners answer.
pub(super) struct OwnHosts {
    node: Node,
    security: Security,
    machine_name: String,
}

impl OwnHosts {
    pub(super) fn new(node: Node, security: Security) -> Self {
        let machine_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Self { node, security, machine_name }
    }

    /// Returns whether a request is for a foreign host. A request that names no host does not come from a browser.
    pub(super) fn refuses(&self, request: &Request) -> bool {
        // HTTP/2 has the host in its URI, and HTTP/1.1 may have it there too.
        if let Some(authority) = request.uri().authority()
            && !self.accepts(authority.as_str())
        {
            return true;
        }
        let Some(host) = request.headers().get(header::HOST) else { return false };
        !host.to_str().is_ok_and(|host| host.is_empty() || self.accepts(host))
    }

    fn accepts(&self, authority: &str) -> bool {
        let host = without_port(authority);
        // A reload may have added the first token.
        is_ip_address(host) || is_same_name(host, "localhost") || self.security.has_tokens() || self.is_own_name(host)
    }

    fn is_own_name(&self, host: &str) -> bool {
        let (name, view) = (self.node.name(), self.node.view());
        // With the HTTP transport, peers call the address that the member list has for this node.
        let listed = view.members().iter().find(|member| member.name == *name).map(|member| &*member.address);
        let advertised = self.node.identity().http();
        let mut own = [&**name, &*self.machine_name, &**advertised].into_iter().chain(listed).map(host_of_address);
        own.any(|own| is_same_name(host, own)) || self.security.has_certificate_for(host)
    }
}

/// Returns the error for a request that [`OwnHosts`] refuses. It does not tell the web page the node's names.
pub(super) fn foreign_host() -> Problem {
    let detail = "A node without tokens answers only for localhost, IP addresses and its own names: use one of those \
                  as the host, set node.advertise to this name, or add security.tokens.";
    Problem::new(ErrorKind::Forbidden, detail)
}

/// Returns the host of a member's address, which is a `host:port` or a URL.
fn host_of_address(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    without_port(rest.split_once('/').map_or(rest, |(authority, _)| authority))
}

fn without_port(authority: &str) -> &str {
    authority.trim_end_matches(|ch: char| ch.is_ascii_digit()).strip_suffix(':').unwrap_or(authority)
}

fn is_ip_address(host: &str) -> bool {
    let Some(ipv6) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) else {
        return host.parse::<Ipv4Addr>().is_ok();
    };
    let without_zone = ipv6.split_once('%').map_or(ipv6, |(address, _)| address);
    without_zone.parse::<Ipv6Addr>().is_ok()
}

fn is_same_name(one: &str, other: &str) -> bool {
    let one = one.trim_end_matches('.');
    !one.is_empty() && one.eq_ignore_ascii_case(other.trim_end_matches('.'))
}
