//! The rules of `[proxy]`.

use super::RuleChecker;
use crate::config::{DiscoveryKind, OriginConfig, PeerProtocol, Settings, document::RawValue, error::Location};

impl RuleChecker<'_> {
    pub(super) fn check_proxy(&mut self) {
        let Settings { node, cluster, groups, proxy, redis, .. } = self.config;
        if !self.all_parsed(&["proxy"]) {
            return;
        }
        let (listen, upstream) = match (proxy.listen, &proxy.upstream) {
            (None, None) => return,
            (None, _) => {
                return self.report("proxy.upstream", "the proxy needs an address: set proxy.listen, or --proxy");
            }
            (_, None) => {
                return self
                    .report("proxy.listen", "the proxy needs an application: set proxy.upstream, or --upstream");
            }
            (Some(listen), Some(upstream)) => (listen, upstream),
        };
        if upstream.trim_end_matches('/').ends_with(&format!("//{listen}")) {
            self.report("proxy.upstream", "this is the proxy's own address: name the application's");
        }
        if node.transport == PeerProtocol::Http && cluster.discovery != DiscoveryKind::None {
            self.report("proxy.listen", "nodes that speak HTTP can't share pages: set node.transport to \"grpc\"");
        }
        if proxy.cert.is_some() != proxy.key.is_some() {
            let key = if proxy.cert.is_some() { "proxy.cert" } else { "proxy.key" };
            self.report(key, "a certificate and its key are both required: set proxy.cert and proxy.key");
        }
        if proxy.upstream_ca.is_some() && !upstream.starts_with("https") {
            self.report("proxy.upstream_ca", "certificates are only used with TLS: begin proxy.upstream with https://");
        }
        self.check_group_list("proxy.group", std::slice::from_ref(&proxy.group));
        let has_origin = groups.get(&proxy.group).is_some_and(|group| group.origin != OriginConfig::None);
        if has_origin || redis.serves(&proxy.group) {
            let (group, other_use) = (&proxy.group, if has_origin { "has an origin" } else { "serves Redis clients" });
            self.report("proxy.group", format!("the group {group:?} {other_use}: give the proxy a group of its own"));
        }
        for mistake in proxy.rule_mistakes().into_iter().filter(|mistake| mistake.is_error) {
            let of_rule = mistake.rule.and_then(|index| self.location_of_rule(index));
            let location = of_rule.unwrap_or_else(|| self.document.location_of(&mistake.key));
            self.violations.add(location, mistake.key, mistake.advice);
        }
    }

    fn location_of_rule(&self, index: usize) -> Option<Location> {
        match &self.document.get("proxy.rules")?.value {
            RawValue::Array(tables) => Some(tables.get(index)?.location),
            _ => None,
        }
    }
}
