//! Checks, as far as is possible locally, that peers can reach this node at its advertised address.
//!
//! Configuration validation covers IP addresses. This module covers host names, which must be resolved. Many machines
//! map their own name to a loopback address, such as 127.0.1.1 on Debian and Ubuntu.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use crate::{
    commands::Failure,
    config::{DiscoveryKind, Settings},
};

/// Rejects a `node.advertise` host name at which peers could not reach this node. May block on DNS.
///
/// # Errors
///
/// The error gives the name, the address it resolves to, and the setting to change.
pub(crate) fn check(config: &Settings) -> Result<(), Failure> {
    // Accept a name that does not resolve here, since peers may still be able to resolve it.
    let resolve = |host: &str| (host, 0).to_socket_addrs().map(|found| found.map(|it| it.ip()).collect());
    check_with_resolver(|host| resolve(host).unwrap_or_default(), config)
}

fn check_with_resolver(resolve: impl Fn(&str) -> Vec<IpAddr>, config: &Settings) -> Result<(), Failure> {
    let Settings { node, cluster, .. } = config;
    let is_advertised = match cluster.discovery {
        DiscoveryKind::None | DiscoveryKind::Static => false,
        DiscoveryKind::Dns | DiscoveryKind::Gossip | DiscoveryKind::Etcd | DiscoveryKind::Consul => true,
    };
    let Some(host) = node.advertise.as_deref().filter(|host| is_advertised && host.parse::<IpAddr>().is_err()) else {
        return Ok(());
    };
    let found = resolve(host);
    let Some(first) = found.first() else { return Ok(()) };
    let gossip = (cluster.discovery == DiscoveryKind::Gossip).then_some(("cluster.gossip", cluster.gossip));
    let external = found.iter().find(|ip| !ip.is_loopback());
    for (key, bound) in [("node.peer", node.peer)].into_iter().chain(gossip) {
        let (ip, is_loopback) = (bound.ip(), bound.ip().is_loopback());
        let advice = match external {
            _ if is_loopback && found.contains(&ip) => continue,
            Some(external) if is_loopback => {
                format!("set {key} = \"{}\", where others reach it", SocketAddr::new(*external, bound.port()))
            }
            None if is_loopback => format!("set node.advertise = \"{ip}\""),
            // Gossip advertises the locally resolved address. Other backends advertise the name, which peers resolve
            // themselves.
            None if key == "cluster.gossip" && host != "localhost" => {
                let example = if ip.is_unspecified() { String::new() } else { format!(", \"{ip}\"") };
                format!(
                    "no other machine reaches this one there; set node.advertise to the IP address at which others reach it{example}"
                )
            }
            _ => continue,
        };
        let message =
            format!("node.advertise: {host:?} is {first} on this machine, but {key} listens on {bound}: {advice}");
        return Err(Failure::failed(message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error, if any, for a node whose advertised name `web1` resolves to `ips`.
    fn check_error(ips: &[&str], lines: &str) -> Option<String> {
        let config = format!("[security]\ninsecure = true\n[node]\nadvertise = 'web1'\n{lines}");
        let config = Settings::parse(&config, &[]).unwrap_or_else(|mistakes| panic!("{mistakes}"));
        let resolve = |_: &str| ips.iter().map(|ip| ip.parse().unwrap()).collect();
        check_with_resolver(resolve, &config).err().map(|failure| failure.to_string())
    }

    #[test]
    fn unreachable_name_is_rejected_with_advice() {
        let gossip = |peer: &str, gossip: &str| {
            format!(
                "peer = '{peer}'\n[cluster]\nname = 'c'\ndiscovery = 'gossip'\nmin_members = 1\ngossip = '{gossip}'"
            )
        };
        let all = gossip("0.0.0.0:5274", "0.0.0.0:5275");
        let cases: [(&[&str], &str, &str); 4] = [
            (&["127.0.1.1"], &all, "set node.advertise to the IP address at which others reach it"),
            (&["127.0.1.1"], &gossip("10.0.0.1:5274", "10.0.0.1:5275"), "others reach it, \"10.0.0.1\""),
            (&["127.0.1.1"], &gossip("127.0.0.1:5274", "127.0.0.1:5275"), "set node.advertise = \"127.0.0.1\""),
            (
                &["10.0.0.1"],
                "[cluster]\ndiscovery = 'etcd'\nmin_members = 1\nname = 'c'",
                "set node.peer = \"10.0.0.1:5274\", where others reach it",
            ),
        ];
        for (ips, lines, advice) in cases {
            let message = check_error(ips, lines).unwrap_or_else(|| panic!("should be rejected: {lines}"));
            assert!(message.starts_with("node.advertise: \"web1\" is ") && message.ends_with(advice), "{message}");
        }
    }

    #[test]
    fn possibly_reachable_name_is_accepted() {
        let all = "peer = '0.0.0.0:5274'\n[cluster]\ndiscovery = 'gossip'\nmin_members = 1\nname = 'c'\n\
                   gossip = '0.0.0.0:5275'";
        let cases: [(&[&str], &str); 6] = [
            (&["10.0.0.1"], all),
            (&["127.0.1.1", "10.0.0.1"], all),
            // The name does not resolve locally.
            (&[], all),
            // Peers resolve the name themselves.
            (&["127.0.1.1"], "peer = '0.0.0.0:5274'\n[cluster]\ndiscovery = 'etcd'\nmin_members = 1\nname = 'c'"),
            // All nodes are on this machine.
            (&["127.0.0.1"], "[cluster]\ndiscovery = 'gossip'\nmin_members = 1"),
            // The name is never advertised.
            (&["10.0.0.1"], "[cluster]\ndiscovery = 'none'"),
        ];
        for (ips, lines) in cases {
            assert_eq!(check_error(ips, lines), None, "{lines}");
        }
    }
}
