//! What the daemon's proxy needs of the layer beyond its public options.

use std::{
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use http::request::Parts;
use larder_core::{Error, Group, group::FILL_TIME_MAX};

pub use super::{
    BUFFERS_LEN_MAX,
    body::{BufferSpace, LARGE_BODY_LEN, take_whole_body},
    compression::{ResumedByDate, restore_entity_tags},
    entry::is_page_key,
    exchange::{WholeFileRequest, respond as respond_from_cache},
    fetch::is_event_stream,
    insight::{
        names::{page_name, url_name},
        own_gets::key_api_counts,
        reasons::{MissCause, MissReason},
        search::{find_pages, stored_page_name},
    },
    rules::is_shareable_status,
    site::{
        RuleChoice, SiteRules,
        actions::RuleActions,
        conditions::RuleConditions,
        filter::RequestFilter,
        patterns::{NamePatterns, matches_pattern},
    },
    target::forwarded_hosts,
};
use super::{
    CacheLayer, FILL_TIME_DEFAULT, LayerState, TIMEOUT_DEFAULT,
    insight::{own_gets::OwnGets, seen::SeenEntries},
    partial::SliceReader,
    rules::StoragePolicy,
};
use crate::page_tags;

/// The settings that only the proxy has.
#[derive(Default)]
pub struct ProxyOptions {
    /// The operator's rules.
    pub rules: SiteRules,
    /// As for [`CacheLayer::share_authorized`].
    pub shares_authorized: bool,
    /// Whether the group's stale windows apply to responses with `s-maxage`.
    pub s_maxage_allows_stale: bool,
    /// Whether errors and unknown statuses are stored if they state a lifetime.
    pub caches_errors: bool,
    /// Whether text is compressed for the clients that accept gzip.
    pub compresses: bool,
    /// Whether the tag headers of WordPress, Drupal and Magento count.
    pub reads_cms_tags: bool,
    /// The time after which a request to a silent application fails.
    pub upstream_timeout: Option<Duration>,
    /// The memory that bodies take outside the cache. The proxy adds those that wait for its clients.
    pub buffered_len: Arc<AtomicUsize>,
}

impl ProxyOptions {
    fn policy(&self) -> StoragePolicy {
        StoragePolicy {
            shares_authorized: self.shares_authorized,
            serves_stale: true,
            s_maxage_allows_stale: self.s_maxage_allows_stale,
            caches_errors: self.caches_errors,
            compresses: self.compresses,
            reads_cdn_headers: true,
            reads_cms_tags: self.reads_cms_tags,
            is_proxy: true,
        }
    }

    fn stamped_rules(&self) -> SiteRules {
        self.rules.clone().with_stamps(&self.policy())
    }
}

/// Creates the layer of the daemon's proxy. Beyond the public options, its key covers the `X-Forwarded-*` headers, it
/// does not wait for an unreachable owner, and it protects a failing handler.
pub fn proxy_layer(group: Group, options: &ProxyOptions) -> CacheLayer {
    let own_gets = Arc::new(OwnGets::default());
    group.node().add_editor(Arc::new(SliceReader(own_gets.clone())));
    let site = options.stamped_rules();
    let policy = options.policy();
    let seen = SeenEntries::with_slots();
    let shared = Arc::new(LayerState {
        buffered_len: options.buffered_len.clone(),
        handler_timeout: options.upstream_timeout,
        seen,
        own_gets: Some(own_gets),
        stamp_of_earlier_pages: site.stamp_of_earlier_pages(),
        ..LayerState::default()
    });
    let layer = CacheLayer { site, policy, shared, body_len_max: usize::MAX, ..CacheLayer::with_defaults(group) };
    // As with the defaults, a waiting request has time left to take over from a handler that hangs.
    let takeover_time = TIMEOUT_DEFAULT - FILL_TIME_DEFAULT;
    layer
        .fill_time(FILL_TIME_MAX - takeover_time)
        .timeout(FILL_TIME_MAX)
        .buffer_streams()
        .ignore_request_cache_control()
}

/// Returns a layer with other rules and switches, which shares its timeout, buffers and running requests with `layer`.
pub fn with_new_options(layer: &CacheLayer, options: &ProxyOptions) -> CacheLayer {
    CacheLayer { site: options.stamped_rules(), policy: options.policy(), ..layer.clone() }
}

/// Returns the tags that purge a page on the hosts of `request`.
pub fn tags_of_page(cache: &CacheLayer, request: &Parts, path_and_query: &str) -> Vec<Vec<u8>> {
    let targets = cache.site.plain_targets(path_and_query);
    let on_host = |host| targets.iter().map(move |target| page_tags::of_url(host, target));
    cache.hosts(request).into_iter().flat_map(on_host).collect()
}

/// Returns the tags that purge all pages below `prefix` on the hosts of `request`. Fails unless that is a directory.
pub fn tags_of_prefix(cache: &CacheLayer, request: &Parts, prefix: &str) -> Result<Vec<Vec<u8>>, Error> {
    cache.hosts(request).into_iter().map(|host| page_tags::of_prefix(host, prefix)).collect()
}
