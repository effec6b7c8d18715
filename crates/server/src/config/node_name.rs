//! Defaults for a node's name and advertised address.

use std::net::SocketAddr;

use super::keys::NodeSection;

impl NodeSection {
    /// Returns the configured node name, or else the host name followed by `peer_port`, the port of the peer listener.
    pub(crate) fn name(&self, peer_port: u16) -> String {
        self.name.clone().unwrap_or_else(|| format!("{}-{peer_port}", host_name()))
    }

    /// Returns the `host:port` to advertise for a listener bound to `bound`.
    pub(crate) fn advertised(&self, bound: SocketAddr) -> String {
        let port = bound.port();
        match &self.advertise {
            Some(host) if host.contains(':') => format!("[{host}]:{port}"),
            Some(host) => format!("{host}:{port}"),
            None if bound.ip().is_unspecified() => format!("{}:{port}", host_name()),
            None => bound.to_string(),
        }
    }
}

/// Returns the host name, with characters that are invalid in a node name replaced by `-`.
fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let is_allowed = |ch: char| ch.is_ascii_alphanumeric() || matches!(ch, '.' | '-' | '_');
    let name: String = name.chars().map(|ch| if is_allowed(ch) { ch } else { '-' }).collect();
    if name.is_empty() { "localhost".to_owned() } else { name }
}
