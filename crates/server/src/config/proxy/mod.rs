//! The table `[proxy]`, and the group that it implies.

mod mistakes;
mod page_rules;
pub(super) mod patterns;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use ipnet::IpNet;

use self::{
    page_rules::{PageRuleConfig, PageRuleTable},
    patterns::{HEADER_CONDITIONS, HIDDEN_HEADERS, LANGUAGES, NAMES, PATHS, SET_HEADERS, UPSTREAM_HOST},
};
use super::{
    TracingConfig,
    difference::Differences,
    document::Document,
    error::nearest,
    keys::{GroupSection, HOUR, PEM_FILE, YEAR, from_1ms_to},
    redis::peek,
    section::{Default, KeyDefinition, KeyPresence, Optional, Reader, Section, defaults, section},
    values::{
        containers::List,
        formats,
        kind::{Boolean, CheckedText, ListenAddress, SizeRange},
    },
};

/// The group that needs no table to hold the pages.
const PAGES_GROUP: &str = "pages";

/// The most trusted networks. The largest CDNs publish a few hundred.
const NETWORKS_MAX: usize = 1_024;

const UPSTREAM: CheckedText = CheckedText {
    expected: r#"an http or https URL without a path, such as "http://127.0.0.1:8000", or a socket such as "unix:/run/app.sock""#,
    is_valid: |text| match socket_path(text) {
        Some(path) => path.is_absolute() && std::os::unix::net::SocketAddr::from_pathname(path).is_ok(),
        None => TracingConfig::is_endpoint(text) && text.parse::<http::Uri>().is_ok_and(|url| url.path() == "/"),
    },
};

const NETWORK: CheckedText = CheckedText {
    expected: r#"an IP address or a network such as "10.0.0.0/8""#,
    is_valid: |text| network(text).is_some(),
};

/// The most rules. Each request is compared with all of them.
const RULES_MAX: usize = 1_024;

section! {
    /// A [caching proxy](../proxy.md) in front of one web application. Give all nodes the same table.
    pub(crate) struct ProxyConfig {
        /// The listen address for the application's clients. It needs no token, even beyond loopback. In a cluster, it
        /// requires `transport = "grpc"`.
        listen: Option<SocketAddr> = ListenAddress, Optional("no proxy");
        /// The application, as a URL without a path or as a socket such as `unix:/run/app.sock`. It is the only server
        /// that the proxy connects to.
        upstream: Option<String> = UPSTREAM, Optional("needed with `listen`");
        /// The group that holds the pages, which must have no origin. `pages` needs no table. Of a group's settings,
        /// `max_value` limits the size of a page, and the stale windows apply to responses that state none.
        group: String = formats::GROUP_NAME, Default("pages");
        /// The lifetime of responses that state none, for requests without `Cookie` and `Authorization`.
        default_ttl: Option<Duration> = from_1ms_to(YEAR), Optional("they are not cached"), live;
        /// The cookies that make a page personal. A request with one of them is neither served from the cache nor
        /// stored. In this list and the next three, `*` stands for any text.
        bypass_cookies: Vec<String> = NAMES, Default("[]"), live;
        /// The cookies that are removed from a cacheable request, so that neither the cache nor the application sees
        /// them.
        ignore_cookies: Vec<String> = NAMES, Default("[]"), live;
        /// The query parameters that are removed from a cacheable request.
        ignore_query: Vec<String> = NAMES, Default("[]"), live;
        /// The paths that are neither served from the cache nor stored.
        bypass_paths: Vec<String> = PATHS, Default("[]"), live;
        /// The request headers that make a page personal, such as `X-API-Key` or `User-Agent: *bot*`. They work like
        /// `bypass_cookies`.
        bypass_headers: Vec<String> = HEADER_CONDITIONS, Default("[]"), live;
        /// Whether `public` or `must-revalidate` is enough to store the response to a request with `Authorization`, as
        /// in RFC 9111. Clients without credentials then get that response too. It does not extend to cookies.
        share_authorized: bool = Boolean, Default("false"), live;
        /// The site's languages, such as `en` or `pt-BR`, the default first. In a cacheable request, `Accept-Language`
        /// is replaced by the one that suits the client best.
        languages: Vec<String> = LANGUAGES, Default("[]"), live;
        /// The `Host` that the application gets. `X-Forwarded-Host` still has the client's.
        upstream_host: Option<String> = UPSTREAM_HOST, Optional("the client's"), live;
        /// The IP addresses or networks that may send [purge requests](proxy.md#purge-requests). Others get 403. If the
        /// list is empty, such requests go to the application. Never list a load balancer that hides its clients'
        /// addresses.
        purge_from: Vec<String> = List { element: NETWORK, len_max: NETWORKS_MAX }, Default("[]"), live;
        /// The response headers that clients don't get, such as those with tags.
        hide_headers: Vec<String> = HIDDEN_HEADERS, Default("[]"), live;
        /// The [response headers](proxy.md#response-headers) that clients get, in place of the application's.
        set_headers: BTreeMap<String, String> = SET_HEADERS, Default("{}"), live;
        /// Whether the access log shows the `Referer`, without its query.
        log_referrer: bool = Boolean, Default("false"), live;
        /// Whether the access log shows the `User-Agent`.
        log_user_agent: bool = Boolean, Default("false"), live;
        /// Whether cached text is compressed with gzip, for the clients that accept it.
        compress: bool = Boolean, Default("true"), live;
        /// Whether requests and responses get a `Via` header. By default, nginx compresses nothing for such a request.
        via: bool = Boolean, Default("true");
        /// Whether the group's stale windows also apply to responses with `s-maxage`.
        s_maxage_allows_stale: bool = Boolean, Default("false"), live;
        /// Whether errors and unknown statuses are cached if they state a lifetime. 401, 403, 407, 412, 416 and 429 never
        /// are.
        cache_errors: bool = Boolean, Default("false"), live;
        /// The disk space for the bodies of [slow clients](proxy.md#slow-clients), in the directory that `TMPDIR` names.
        /// With 0, uploads and downloads pass at their clients' speed.
        buffer_files: usize = SizeRange { min: 0_usize, max: 1 << 44 }, Default("1GiB");
        /// How long the upstream may be silent, before or within a response, and a client within a request's body.
        timeout: Duration = from_1ms_to(HOUR), Default("60s");
        /// The IP addresses or networks of the load balancers whose `Forwarded` and `X-Forwarded-*` headers are passed
        /// on. Those of other clients are removed.
        trusted_proxies: Vec<String> = List { element: NETWORK, len_max: NETWORKS_MAX }, Default("[]");
        /// A PEM file with the site's certificate and its chain. New connections use a renewed one within seconds.
        cert: Option<PathBuf> = PEM_FILE, Optional("plain HTTP");
        /// A PEM file with the private key for `cert`.
        key: Option<PathBuf> = PEM_FILE, Optional("plain HTTP");
        /// A PEM file with the CA certificates for verifying an `https` upstream.
        upstream_ca: Option<PathBuf> = PEM_FILE, Optional("the system's trust store");
        /// The rules for parts of the site.
        rules: Vec<PageRuleConfig> = List { element: PageRuleTable, len_max: RULES_MAX }, Default("[]"), live;
    }
}

impl ProxyConfig {
    /// Returns whether this node's proxy keeps its pages in `group`.
    pub(crate) fn serves(&self, group: &str) -> bool {
        self.listen.is_some() && self.group == group
    }

    /// Returns whether `group` exists even if the file has no table for it.
    pub(crate) fn implies(&self, group: &str) -> bool {
        group == PAGES_GROUP && self.serves(group)
    }

    /// Returns a warning for each setting that was probably meant for the pages, but has no effect on them.
    pub(super) fn warnings(&self, groups: &BTreeMap<String, GroupSection>) -> Vec<String> {
        let (name, Some(group)) = (&self.group, self.listen.and(groups.get(&self.group))) else { return Vec::new() };
        let others = groups.keys().map(String::as_str).filter(|other| other != name);
        let near = nearest(name, others).filter(|_| *group == defaults());
        let warnings = [
            near.map(|near| {
                format!("groups.{near} has no effect on pages, which are in the group {name:?}: rename it")
            }),
            group
                .settings()
                .ttl
                .map(|_| format!("groups.{name}.ttl has no effect on pages: set proxy.default_ttl instead")),
            (!group.soft_timeout.is_zero() || group.refresh_ahead > 0.0).then(|| {
                format!(
                    "groups.{name}: soft_timeout and refresh_ahead have no effect on pages: set stale_while_revalidate"
                )
            }),
        ];
        let doubtful = self.rule_mistakes().into_iter().filter(|mistake| !mistake.is_error);
        let of_rules = doubtful.map(|mistake| format!("{}: {}", mistake.key, mistake.advice));
        warnings.into_iter().flatten().chain(of_rules).collect()
    }

    /// Returns the application's Unix socket, unless it has a URL.
    pub(crate) fn upstream_socket(&self) -> Option<&Path> {
        socket_path(self.upstream.as_deref()?)
    }

    pub(crate) fn trusts(&self, client: IpAddr) -> bool {
        is_listed(client, &self.trusted_proxies)
    }

    pub(crate) fn accepts_purges(&self) -> bool {
        !self.purge_from.is_empty()
    }

    pub(crate) fn may_purge(&self, client: IpAddr) -> bool {
        is_listed(client, &self.purge_from)
    }
}

fn socket_path(upstream: &str) -> Option<&Path> {
    upstream.strip_prefix("unix://").or_else(|| upstream.strip_prefix("unix:")).map(Path::new)
}

fn is_listed(address: IpAddr, networks: &[String]) -> bool {
    networks.iter().filter_map(|text| network(text)).any(|network| network.contains(&address))
}

fn network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Writes the default group into `document`, so that it is checked and printed like any other.
pub(super) fn add_group(document: &mut Document) {
    let group = peek(document, "proxy.group", &formats::GROUP_NAME);
    if document.get("proxy.listen").is_some() && group.is_none_or(|group| group == PAGES_GROUP) {
        document.set_default(&format!("groups.{PAGES_GROUP}"), "{}");
    }
}
