//! Chooses the gossip address to advertise among those of a host name.

use std::net::SocketAddr;

/// Picks the address to advertise from `found`, preferring one that matches `bound` in address family and in being
/// loopback.
pub fn best_address(bound: SocketAddr, found: impl IntoIterator<Item = SocketAddr>) -> Option<SocketAddr> {
    let rank = |it: &SocketAddr| {
        let fits = bound.is_ipv6() || it.is_ipv4();
        (fits, it.ip().is_loopback() == bound.ip().is_loopback())
    };
    // On a tie keep the first, since the resolver sorts addresses by preference.
    found.into_iter().reduce(|one, other| if rank(&other) > rank(&one) { other } else { one })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_address_is_one_that_peers_can_reach() {
        let best = |bound: &str, found: &[&str]| {
            best_address(bound.parse().unwrap(), found.iter().map(|it| it.parse().unwrap())).map(|it| it.to_string())
        };
        assert_eq!(
            best("0.0.0.0:1", &["127.0.1.1:1", "[fe80::1]:1", "10.0.0.1:1", "10.0.0.2:1"]).unwrap(),
            "10.0.0.1:1"
        );
        assert_eq!(best("127.0.0.1:1", &["[::1]:1", "127.0.0.1:1"]).unwrap(), "127.0.0.1:1");
        assert_eq!(best("[::]:1", &["[fe80::1]:1", "10.0.0.1:1"]).unwrap(), "[fe80::1]:1");
        assert_eq!(best("0.0.0.0:1", &[]), None);
    }
}
