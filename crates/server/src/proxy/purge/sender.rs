//! Decides whether a purge comes from an address in `proxy.purge_from`.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;

use crate::config::ProxyConfig;

/// The headers in which a load balancer names its client. It may set one and pass on a client's claims in the others,
/// so all that are present must name a permitted address.
const ADDRESS_HEADERS: [&str; 3] = ["x-forwarded-for", "forwarded", "x-real-ip"];

/// Fails with the reason for the log. `request` has the headers as `peer` has sent them.
pub(super) fn check_sender(peer: IpAddr, request: &HeaderMap, config: &ProxyConfig) -> Result<(), String> {
    let check = |client| match config.may_purge(client) {
        true => Ok(()),
        false => Err(format!("{client} is not in proxy.purge_from")),
    };
    let is_forwarding = |name: &&str| name.starts_with("x-forwarded-") || ADDRESS_HEADERS.contains(name);
    let Some(header) = request.keys().map(|name| name.as_str()).find(is_forwarding) else { return check(peer) };
    if !config.trusts(peer) {
        return Err(format!("{peer} has sent {header}, but is not in proxy.trusted_proxies"));
    }
    let unknown = || format!("{peer} has forwarded it without its client's address");
    let present = Vec::from_iter(ADDRESS_HEADERS.into_iter().filter(|name| request.contains_key(*name)));
    if present.is_empty() {
        return Err(unknown());
    }
    present.into_iter().try_for_each(|name| check(forwarded_client(request, name, config).ok_or_else(unknown)?))
}

/// Each proxy appends its own client, so the list can be believed from its end up to the first untrusted address.
fn forwarded_client(request: &HeaderMap, name: &str, config: &ProxyConfig) -> Option<IpAddr> {
    let mut client = None;
    // Quotes are ignored, because a client's open quote would swallow what the balancer appends.
    for hop in request.get_all(name).iter().rev().flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')) {
        let hop = str::from_utf8(hop).ok()?.to_ascii_lowercase();
        let text = match name {
            "forwarded" => hop.split(';').find_map(|pair| pair.trim().strip_prefix("for="))?,
            _ => &hop,
        };
        let address = parse_address(text.trim().trim_matches('"'))?;
        client = Some(address);
        if !config.trusts(address) {
            break;
        }
    }
    client
}

fn parse_address(text: &str) -> Option<IpAddr> {
    let with_port = text.parse().map(|address: SocketAddr| address.ip());
    Some(with_port.or_else(|_| text.trim_matches(['[', ']']).parse()).ok()?.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    #[test]
    fn only_a_listed_address_purges_directly_or_through_a_trusted_proxy() {
        let table = "[proxy]\ntrusted_proxies = ['10.0.0.0/24']\npurge_from = ['10.0.3.0/28', '10.0.0.1']";
        let config = Settings::parse(table, &[]).unwrap().proxy;
        for (peer, lines, is_permitted) in [
            ("10.0.3.1", "", true),
            ("10.0.3.16", "", false),
            ("10.0.3.1", "x-forwarded-for: 10.0.3.2", false),
            ("10.0.0.2", "x-forwarded-for: 10.9.9.9, 10.0.3.1, 10.0.0.3", true),
            ("10.0.0.2", "forwarded: proto=https;For=\"[::ffff:10.0.3.1]:80\"", true),
            ("10.0.0.1", "x-forwarded-for: 10.0.3.1, 10.9.9.9", false),
            ("10.0.0.1", "x-forwarded-for: 10.0.3.1\nx-real-ip: 10.9.9.9", false),
            ("10.0.0.1", "forwarded: for=10.0.3.1;a=\", for=10.9.9.9", false),
            ("10.0.0.1", "x-forwarded-for: 10.0.3.1, unknown", false),
            ("10.0.0.1", "x-forwarded-proto: https", false),
        ] {
            let pairs = lines.lines().map(|line| line.split_once(": ").unwrap());
            let request = pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            assert_eq!(check_sender(peer.parse().unwrap(), &request, &config).is_ok(), is_permitted, "{peer} {lines}");
        }
    }
}
