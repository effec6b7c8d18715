//! The rules of `[security]`: a listener on a non-loopback address needs TLS and tokens unless `insecure` is set, and
//! some keys must be set together.

use std::net::SocketAddr;

use super::{RuleChecker, is_loopback};
use crate::config::{DiscoveryKind, PeerProtocol, Settings};

impl RuleChecker<'_> {
    pub(super) fn check_security(&mut self) {
        if !self.all_parsed(&["security"]) {
            return;
        }
        let Settings { node, cluster, security: access, .. } = self.config;
        let files = [("security.cert", &access.cert), ("security.key", &access.key), ("security.ca", &access.ca)];
        let has_tls = files.iter().any(|(_, path)| path.is_some());
        for (key, _) in files.iter().filter(|(_, path)| has_tls && path.is_none()) {
            self.report(key, "this key is missing: TLS needs security.cert, security.key and security.ca");
        }
        if !has_tls && !access.node_names.is_empty() {
            self.report("security.node_names", "names are only used with TLS: set security.cert, key and ca too");
        }
        let has_http_peers = node.transport == PeerProtocol::Http && cluster.discovery != DiscoveryKind::None;
        if !has_tls && has_http_peers && !access.tokens.is_empty() {
            let message = "with transport = \"http\", nodes need certificates to authenticate to each other when tokens are set: set \
                           security.cert, key and ca too";
            self.report("security.tokens", message);
        }
        if access.insecure || has_tls && !access.tokens.is_empty() {
            return;
        }
        let mut commands = Some(self.commands_to_close(has_tls));
        for (key, address) in self.listeners() {
            if self.all_parsed(&[key]) && !is_loopback(&address) {
                let advice = commands.take().unwrap_or_default();
                self.report(key, format!("{}{advice}", beyond_loopback(address)));
            }
        }
    }

    /// Returns the end of a sentence with the commands that create what is missing.
    fn commands_to_close(&self, has_tls: bool) -> String {
        let node = &self.config.node;
        let name = node.name.as_deref().filter(|name| !name.contains(':')).unwrap_or("node");
        let bound = [node.peer, node.listen]
            .into_iter()
            .chain(self.config.redis.listeners().map(|(_, address)| address))
            .find(|it| !is_loopback(it) && !it.ip().is_unspecified());
        let host = node.advertise.clone().or(bound.map(|it| it.ip().to_string())).unwrap_or_else(|| "HOST".into());
        let mut text = ", or run this and add the output to the configuration:".to_owned();
        if !has_tls {
            text += &format!("\n    larder cert ca\n    larder cert node {name} --host {host},127.0.0.1");
        }
        if self.config.security.tokens.is_empty() {
            text += "\n    larder cert token web --may read,write,lock";
        }
        text
    }
}

fn beyond_loopback(address: SocketAddr) -> String {
    format!(
        "{address} is not a loopback address, so other machines can reach it: set security.insecure = true if the network is trusted"
    )
}
