//! What each reason for a miss means to an operator, and which settings would avoid it.

use larder::internal::MissReason;

/// Parts of the names of cookies that usually make a page personal.
const LOGIN_WORDS: [&str; 11] =
    ["sess", "logged", "login", "auth", "token", "jwt", ".sid", "remember", "postpass", "cart", "basket"];

/// Hotjar and Sourcebuster have "session" in the names of cookies that only their scripts read.
const ANALYTICS_PREFIXES: [&str; 2] = ["_hj", "sbjs_"];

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

/// Guesses from its name whether a cookie makes pages personal.
pub(super) fn is_login_cookie(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_analytics = ANALYTICS_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    // Drupal's `SSESS…` has lost its end together with its ID.
    !is_analytics && (name == "sses*" || LOGIN_WORDS.iter().any(|word| name.contains(word)))
}

/// Returns what a reason means, and what to do about it.
pub(crate) fn explain_miss(reason: MissReason) -> (&'static str, &'static str) {
    match reason {
        MissReason::NotCached => (
            "The page was not cached yet",
            "Each query makes a page of its own. List the parameters that don't change the page in `ignore_query`.",
        ),
        MissReason::Expired => {
            ("The page had expired", "Give pages a longer lifetime, or set the group's `stale_while_revalidate`.")
        }
        MissReason::Evicted => ("The page was evicted", "Raise the group's `capacity`."),
        MissReason::Purged => ("The page was purged", "If this is frequent, purge fewer pages at a time."),
        MissReason::Vary => {
            ("This variant was not cached", "Have the application name fewer headers in `Vary`, and never `*`.")
        }
        MissReason::Cookie => (
            "The request has a cookie",
            "Only you know whether a cookie is personal: this is a guess from the names. The application won't see an \
             ignored cookie, so move any that changes the page to `bypass_cookies`.",
        ),
        MissReason::Authorization => (
            "The request has credentials",
            "If the page is the same for everyone, have the application mark it `public`.",
        ),
        MissReason::SetCookie => (
            "The response sets a cookie",
            "Such a response is never stored. Have the application set cookies only on the pages that need them.",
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
            "It says `no-cache` or `max-age=0`, or has expired. `CDN-Cache-Control` can give it a lifetime here.",
        ),
        MissReason::NoLifetime => (
            "The response states no lifetime",
            "Have the application send `Cache-Control: max-age`, or set a default for requests without cookies. \
             Visitors may then get a page that is this old, unless you purge it.",
        ),
        MissReason::Status => (
            "The status is not cached",
            "A temporary redirect must state a lifetime. Most errors also need `cache_errors`.",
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
        MissReason::Method => ("The method is never cached", "The cache answers only `GET` and `HEAD`."),
        MissReason::Request => {
            ("The request can't be cached", "It has a body, an upgrade or a precondition, or is malformed.")
        }
        MissReason::UpstreamError => {
            ("The application failed", "The group's `stale_if_error` serves old pages instead of errors.")
        }
        MissReason::CacheError => ("The cache failed", "Check the members, and the log of the nodes."),
    }
}

/// Returns the lines for the table `[proxy]` that would avoid the misses that involve `names`.
pub(crate) fn suggest_settings(reason: MissReason, names: &[&str]) -> Vec<String> {
    let list = |setting: &str, mut names: Vec<&str>| {
        // The line should not change with the ranking while someone copies it.
        names.sort_unstable();
        (!names.is_empty()).then(|| format!("{setting} = {names:?}"))
    };
    match reason {
        MissReason::NoLifetime => vec![r#"default_ttl = "10m""#.to_owned()],
        MissReason::Cookie => {
            let (personal, others) = names.iter().partition(|name| is_login_cookie(name));
            list("bypass_cookies", personal).into_iter().chain(list("ignore_cookies", others)).collect()
        }
        MissReason::NotCached => {
            let is_used = |pattern: &&str| match pattern.strip_suffix('*') {
                Some(prefix) => names.iter().any(|name| name.starts_with(prefix)),
                None => names.contains(pattern),
            };
            Vec::from_iter(list("ignore_query", TRACKING_PARAMETERS.into_iter().filter(is_used).collect()))
        }
        _ => Vec::new(),
    }
}
