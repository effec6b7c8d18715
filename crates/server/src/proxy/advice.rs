//! What each reason for a miss means to an operator, and which settings would avoid it.

use std::collections::BTreeSet;

use larder::internal::{MissReason, matches_pattern};
use serde::{Deserialize, Serialize};

use crate::config::ProxyConfig;

/// Parts of the names of request headers that usually say who is asking.
const CREDENTIAL_WORDS: [&str; 10] =
    ["key", "token", "auth", "sess", "secret", "jwt", "sign", "user", "account", "tenant"];

/// Parts of the names of cookies that usually make a page personal.
const LOGIN_WORDS: [&str; 11] =
    ["sess", "logged", "login", "auth", "token", "jwt", ".sid", "remember", "postpass", "cart", "basket"];

/// The cookies of analytics and consent tools, which usually only their scripts read. Any other may identify a user.
const SCRIPT_COOKIES: &[&str] = &[
    "_ga",
    "_ga_*",
    "_gid",
    "_gat",
    "_gat_*",
    "_gac_*",
    "_gcl_*",
    "__utm*",
    "__gads",
    "_fbp",
    "_fbc",
    "_hj*",
    "_pk_*",
    "_clck",
    "_clsk",
    "_uet*",
    "_ttp",
    "_ym_*",
    "__hs*",
    "hubspotutk",
    "sbjs_*",
    "tk_ai",
    "AMCV_*",
    "AMCVS_*",
    "consent",
    "CookieConsent",
    "cookieconsent_*",
    "cookielawinfo-*",
    "cookieyes-consent",
    "cmplz_*",
    "euconsent*",
    "Optanon*",
];

/// Query parameters that only say where a visitor came from. Any other may select the content, so it is not suggested.
const TRACKING_PARAMETERS: [&str; 12] = [
    "utm_*",
    "gclid",
    "gbraid",
    "wbraid",
    "gad_source",
    "srsltid",
    "fbclid",
    "msclkid",
    "ttclid",
    "mc_cid",
    "mc_eid",
    "_gl",
];

/// What the proxy's lists have already. A suggested line replaces such a list, so it must repeat them.
#[derive(Serialize, Deserialize, Default, Debug)]
#[serde(default)]
pub(crate) struct ListedNames {
    bypass_cookies: BTreeSet<String>,
    bypass_headers: BTreeSet<String>,
    ignore_cookies: BTreeSet<String>,
    ignore_query: BTreeSet<String>,
}

impl ListedNames {
    pub(crate) fn of(config: &ProxyConfig) -> Self {
        Self {
            bypass_cookies: config.bypass_cookies.iter().cloned().collect(),
            bypass_headers: config.bypass_headers.iter().cloned().collect(),
            ignore_cookies: config.ignore_cookies.iter().cloned().collect(),
            ignore_query: config.ignore_query.iter().cloned().collect(),
        }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.bypass_cookies.extend(other.bypass_cookies.iter().cloned());
        self.bypass_headers.extend(other.bypass_headers.iter().cloned());
        self.ignore_cookies.extend(other.ignore_cookies.iter().cloned());
        self.ignore_query.extend(other.ignore_query.iter().cloned());
    }
}

fn is_credential(header: &str) -> bool {
    CREDENTIAL_WORDS.iter().any(|word| header.contains(word))
}

/// Guesses from its name whether a cookie makes pages personal.
pub(super) fn is_login_cookie(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    // Drupal's `SSESS…` has lost its end together with its ID.
    (lower == "sses*" || LOGIN_WORDS.iter().any(|word| lower.contains(word))) && !is_script_cookie(name)
}

fn is_script_cookie(name: &str) -> bool {
    SCRIPT_COOKIES.iter().any(|pattern| matches_pattern(pattern, name))
}

/// Returns what a reason means, and what to do about the misses that involve `names`.
pub(crate) fn explain_miss(reason: MissReason, names: &[&str]) -> (&'static str, &'static str) {
    match reason {
        MissReason::NotCached if names.is_empty() => (
            "The page was not cached yet",
            "The first request for a page always misses. If the group is full, this also counts pages that were evicted long ago.",
        ),
        MissReason::RulesChanged => (
            "The page was stored under other settings",
            "This passes after a change. If it doesn't, give all nodes the same `[proxy]` table.",
        ),
        MissReason::Vary if names.contains(&"accept-language") => (
            "This variant was not cached",
            "Browsers spell `Accept-Language` in many ways. If `languages` lists the site's own, a page misses only once for each.",
        ),
        MissReason::NoLifetime if !names.is_empty() && !names.iter().copied().any(is_credential) => (
            "The response states no lifetime",
            "Some requests have unfamiliar headers. List those that change a page in `bypass_headers`, and pages that \
             depend on the client's address in `bypass_paths`. Only then set `default_ttl`, or personal pages are \
             shown to everyone.",
        ),
        MissReason::NoLifetime if !names.is_empty() => (
            "The response states no lifetime",
            "Some requests have headers that may identify their clients, and a lifetime would show their pages to \
             everyone. List those headers in `bypass_headers` first, and then look here again.",
        ),
        MissReason::NotCached => (
            "The page was not cached yet",
            "Each query makes a page of its own. List the parameters that don't change the page in `ignore_query`.",
        ),
        MissReason::Expired => (
            "The page had expired",
            "Raise `default_ttl` or the application's `max-age`, or set the group's `stale_while_revalidate`.",
        ),
        MissReason::Evicted => ("The page was evicted", "Raise the group's `capacity`."),
        MissReason::Purged => ("The page was purged", "If this is frequent, purge fewer pages at a time."),
        MissReason::Vary => (
            "This variant was not cached",
            "Have the application drop from `Vary` only headers that don't change the page. If one that does is missing, personal pages may be shown to everyone.",
        ),
        MissReason::Cookie => (
            "The request has a cookie",
            "A cookie that no setting mentions may make a page personal, so its requests miss. These settings are a \
             guess from the most frequent names. Put every other cookie that changes a page in `bypass_cookies`, and then set \
             `ignore_cookies = [\"*\"]`, which hides all others from the application. Or have it send `s-maxage` with \
             the pages that are the same for everyone.",
        ),
        MissReason::Authorization => (
            "The request has credentials",
            "A cached page also reaches clients without credentials. If that is right for it, have the application send \
             `s-maxage`. With `share_authorized = true`, `public` is enough, but many servers say that of protected files too.",
        ),
        MissReason::SetCookie => (
            "The response sets a cookie",
            "Such a response is never stored. Have the application set cookies only on the pages that need them. For static files, add a rule with `drop_set_cookie`.",
        ),
        MissReason::Private => (
            "The response is private",
            "If the page is the same for everyone, remove `private` from its `Cache-Control`.",
        ),
        MissReason::NoStore => {
            ("The response forbids storing", "Its `Cache-Control` says `no-store`, or is malformed.")
        }
        MissReason::NoCache => (
            "The response is stale at once",
            "It says `no-cache` or `max-age=0`, or has expired. Give the public pages a `max-age`, or a rule with \
             `ttl`. Neither stores the page of a request with a cookie.",
        ),
        MissReason::NoLifetime => (
            "The response states no lifetime",
            "Set `default_ttl`, which covers only requests without cookies. Pages may then be this old, and one that \
             depends on the client's address or on a header outside its `Vary` reaches the wrong visitors: list those \
             in `bypass_paths` or `bypass_headers`.",
        ),
        MissReason::Status => (
            "The status is not cached",
            "A temporary redirect must state a lifetime, and most errors also need `cache_errors`. A rule's `status_ttl` overrides both.",
        ),
        MissReason::TooLarge => {
            ("The response is too large", "Raise the group's `max_value`. A page may have about a thousand tags.")
        }
        MissReason::Stream => ("The response is a stream", "Its body did not end in time, or has trailers."),
        MissReason::Partial => {
            ("The request is not for a whole page", "A `HEAD`, a range or a conditional request needs a cached page.")
        }
        MissReason::BypassCookie => ("A cookie bypasses the cache", "It matches `bypass_cookies`."),
        MissReason::BypassPath => ("The path bypasses the cache", "It matches `bypass_paths`."),
        MissReason::BypassHeader => ("A header bypasses the cache", "It matches `bypass_headers`."),
        MissReason::BypassRule => ("A rule bypasses the cache", "The response's `Cache-Status` has the rule's number."),
        MissReason::Method => ("The method is never cached", "The cache answers only `GET` and `HEAD`."),
        MissReason::Request => {
            ("The request can't be cached", "It has a body, an upgrade or a precondition, or is malformed.")
        }
        MissReason::UpstreamError => (
            "The application failed",
            "Check its log. Set the group's `stale_if_error` to serve old pages instead of errors.",
        ),
        MissReason::CacheError => ("The cache failed", "Check the members, and the log of the nodes."),
        MissReason::Abandoned => {
            ("The client gave up waiting", "If this is frequent, the application is slow or hangs.")
        }
    }
}

/// Returns the lines for the table `[proxy]` that would avoid the misses that involve `names`.
pub(crate) fn suggest_settings(reason: MissReason, names: &[&str], listed: &ListedNames) -> Vec<String> {
    let lines = match reason {
        MissReason::NoLifetime => {
            let (personal, undecided): (Vec<&str>, _) = names.iter().partition(|name| is_credential(name));
            vec![
                longer_list("bypass_headers", &listed.bypass_headers, &personal),
                longer_list("# undecided", &BTreeSet::new(), &undecided),
                names.is_empty().then(|| r#"default_ttl = "10m""#.to_owned()),
            ]
        }
        MissReason::Cookie => {
            let (personal, others): (Vec<&str>, _) = names.iter().partition(|name| is_login_cookie(name));
            let (ignored, undecided): (Vec<&str>, _) = others.iter().partition(|name| is_script_cookie(name));
            vec![
                longer_list("bypass_cookies", &listed.bypass_cookies, &personal),
                longer_list("ignore_cookies", &listed.ignore_cookies, &ignored),
                longer_list("# undecided", &BTreeSet::new(), &undecided),
            ]
        }
        MissReason::NotCached => {
            let is_used = |pattern: &&str| names.iter().any(|name| matches_pattern(pattern, name));
            let used = Vec::from_iter(TRACKING_PARAMETERS.into_iter().filter(is_used));
            vec![longer_list("ignore_query", &listed.ignore_query, &used)]
        }
        _ => Vec::new(),
    };
    lines.into_iter().flatten().collect()
}

/// Returns the line that adds `names` to a setting. It is sorted, so that it does not change with the ranking while
/// someone copies it.
fn longer_list(setting: &str, listed: &BTreeSet<String>, names: &[&str]) -> Option<String> {
    let is_covered = |name: &str| names.iter().any(|other| *other != name && matches_pattern(other, name));
    let mut all = BTreeSet::from_iter(listed.iter().map(String::as_str));
    all.extend(names.iter().filter(|name| !is_covered(name)));
    (!names.is_empty()).then(|| format!("{setting} = {:?}", Vec::from_iter(all)))
}
