//! [`LiveSettings`]: the part of the proxy that a reload replaces. A request keeps the settings that it began with.

use std::sync::{Arc, atomic::AtomicUsize};

use arc_swap::ArcSwap;
use larder::{
    CacheLayer,
    internal::{ProxyOptions, proxy_layer, with_new_options},
};
use larder_core::Group;

use crate::config::ProxyConfig;

pub(crate) struct LiveSettings(ArcSwap<ProxySettings>);

pub(crate) struct ProxySettings {
    pub(crate) config: ProxyConfig,
    pub(super) options: ProxyOptions,
    /// Has the same rules as `options`. It is `None` while the node starts.
    pub(crate) layer: Option<Arc<CacheLayer>>,
}

impl ProxySettings {
    fn new(config: &ProxyConfig, buffered_len: &Arc<AtomicUsize>, layer: Option<&CacheLayer>) -> Self {
        let options = ProxyOptions {
            rules: config.site_rules(),
            shares_authorized: config.share_authorized,
            s_maxage_allows_stale: config.s_maxage_allows_stale,
            caches_errors: config.cache_errors,
            compresses: config.compress,
            reads_cms_tags: config.accepts_purges(),
            upstream_timeout: Some(config.timeout),
            buffered_len: buffered_len.clone(),
        };
        let layer = layer.map(|layer| Arc::new(with_new_options(layer, &options)));
        Self { config: config.clone(), options, layer }
    }
}

impl LiveSettings {
    pub(super) fn new(config: &ProxyConfig, buffered_len: &Arc<AtomicUsize>) -> Self {
        Self(ArcSwap::from_pointee(ProxySettings::new(config, buffered_len, None)))
    }

    pub(crate) fn current(&self) -> Arc<ProxySettings> {
        self.0.load_full()
    }

    pub(super) fn begin_caching(&self, group: Group) {
        let layer = proxy_layer(group, &self.current().options);
        self.0.rcu(|old| ProxySettings::new(&old.config, &old.options.buffered_len, Some(&layer)));
    }

    pub(super) fn replace(&self, config: &ProxyConfig) {
        self.0.rcu(|old| ProxySettings::new(config, &old.options.buffered_len, old.layer.as_deref()));
    }
}
