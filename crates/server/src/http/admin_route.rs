//! The routes of the admin listener.

use http::Method;
use larder::http_api::{
    PROBLEMS, Problem,
    route::{
        Endpoint, HEALTH, METRICS, MonitoringRoute, PROBLEM, READ_METHODS, READY, match_monitoring_route,
        require_get_or_head, require_post, unknown_path,
    },
};

use crate::console::{ConsoleRoute, PageFile};

const PAGE: Endpoint = Endpoint {
    path: "/",
    methods: READ_METHODS,
    description: "The console (`docs/operating/console.md`): a page that shows the whole cluster. Its other files are under `/console/`.",
};
const OVERVIEW: Endpoint = Endpoint {
    path: "/v1/overview",
    methods: READ_METHODS,
    description: "The problems, members, groups, hot keys, locks and dead letters of the whole cluster, as `larder top` shows them. \
            At most a second old.",
};
const EVENTS: Endpoint = Endpoint {
    path: "/v1/overview/events",
    methods: READ_METHODS,
    description: "The same as server-sent events, one a second, with the history and the slots' owners. A response carries \
            one event, and the client resumes with `Last-Event-ID`.",
};
const HOT_KEYS: Endpoint = Endpoint {
    path: "/v1/hotkeys",
    methods: READ_METHODS,
    description: "The hottest keys of each group over the whole cluster: \
            `{\"groups\":[{\"name\":…,\"keys\":[{\"key\":…,\"gets_per_second\":…}]}],\"is_masked\":false,\"missing\":[…]}`. Keys are \
            escaped, and `missing` names the members that did not report. `?n=` sets the keys per group (default 20, at most 100), \
            and `?group=` selects one group.",
};
const INSPECT: Endpoint = Endpoint {
    path: "/v1/inspect",
    methods: READ_METHODS,
    description: "With `?group=GROUP&key=KEY`: the key's `slot`, `owner` and `stand_in`, and its `copies` on all members, each with \
            `node`, `tier`, `version`, `age_ms`, `ttl_ms`, `is_stale` and `len`. A second copy has the `tier` `backup`, and \
            `now_ms` is the time of the inspection. Loads nothing and returns no value. In the proxy's \
            group, the key may be a URL, and `page` lists its `variants` and the members whose search was `incomplete`.",
};

const PROXY_READY: Endpoint = Endpoint {
    path: "/readyz/proxy",
    methods: READ_METHODS,
    description: "For the load balancer of the proxy (`docs/proxy.md`), which serves even without its cache: 200 until the node is told \
            to stop, then 503. It needs no token.",
};

const DRAIN: Endpoint = Endpoint {
    path: "/v1/drain",
    methods: "POST",
    description: "Drains the node, like SIGTERM. Returns 202 immediately; the process exits when the drain completes.",
};
const RELOAD: Endpoint = Endpoint {
    path: "/v1/reload",
    methods: "POST",
    description: "Reloads the configuration, like SIGHUP, and applies the settings that can change at runtime. Returns \
            `{\"changed\":[…],\"needs_restart\":[…]}`, each a list of keys; or 400 with all errors, in which case nothing is changed.",
};

const DEAD_LETTERS: Endpoint = Endpoint {
    path: "/v1/dead-letters",
    methods: READ_METHODS,
    description: "The writes that this node abandoned because the origin rejected them: `{\"dead_letters\":[…],\"next\":17}`, the oldest first, each \
            with `id`, `group`, `key` (or `key_b64`), `version`, `op`, `len`, `content_type`, `ttl_ms`, `idempotency_key`, `reason`, `written_ms`, \
            `buried_ms` and `may_be_outdated`. `?n=` sets the page size (default 100, at most 1,024). To continue, set `?after=` to the previous page's `next`, \
            until that is null.",
};
const DEAD_LETTER: Endpoint = Endpoint {
    path: "/v1/dead-letters/{id}",
    methods: "GET, HEAD, DELETE",
    description: "One dead letter, with its `value` in Base64, or null for a delete. DELETE discards it permanently: 204.",
};
const RETRY: Endpoint = Endpoint {
    path: "/v1/dead-letters/{id}/retry",
    methods: "POST",
    description: "Retries the dead letter as a normal write, and discards it once the write is acknowledged: 204 with the new `ETag`. 409 if this node \
            knows of a later write of the key.",
};
// Each node numbers its own dead letters. The member is part of the path, because an older node would ignore a query
// and drop its own letter.
const MEMBERS_DEAD_LETTERS: Endpoint = Endpoint {
    path: "/v1/members/{name}/dead-letters",
    methods: READ_METHODS,
    description: "Lists the dead letters of that member, like `/v1/dead-letters`.",
};
const MEMBERS_DEAD_LETTER: Endpoint = Endpoint {
    path: "/v1/members/{name}/dead-letters/{id}",
    methods: "DELETE",
    description: "Discards a dead letter of that member.",
};
const MEMBERS_RETRY: Endpoint = Endpoint {
    path: "/v1/members/{name}/dead-letters/{id}/retry",
    methods: "POST",
    description: "Retries a dead letter of that member.",
};

const TAKEOVER: Endpoint = Endpoint {
    path: "/v1/takeover",
    methods: "POST",
    description: "Forces the node to serve slots that are waiting for departed members which may hold acknowledged writes: \
            `{\"slots\":5461,\"without\":[\"c\"],\"told\":\"…\"}`. Writes held only by those members are lost.",
};

/// The endpoints of the admin listener.
pub(super) const ADMIN_ENDPOINTS: [&Endpoint; 18] = [
    &PAGE,
    &HEALTH,
    &READY,
    &PROXY_READY,
    &METRICS,
    &OVERVIEW,
    &EVENTS,
    &HOT_KEYS,
    &INSPECT,
    &DRAIN,
    &RELOAD,
    &DEAD_LETTERS,
    &DEAD_LETTER,
    &RETRY,
    &MEMBERS_DEAD_LETTERS,
    &MEMBERS_DEAD_LETTER,
    &MEMBERS_RETRY,
    &TAKEOVER,
];

/// A matched route on the admin listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AdminRoute<'a> {
    Monitoring(MonitoringRoute),
    ProxyReady,
    Page(PageFile),
    Console(ConsoleRoute),
    Drain,
    Reload,
    DeadLetter(u64),
    /// This and the next two name a member, unless the dead letters are this node's.
    DeadLetters(Option<&'a str>),
    DropDeadLetter(Option<&'a str>, u64),
    RetryDeadLetter(Option<&'a str>, u64),
    Takeover,
    Problem(&'a str),
}

/// Matches a request against the admin routes.
pub(super) fn match_admin_route<'a>(method: &Method, path: &'a str) -> Result<AdminRoute<'a>, Problem> {
    if let Some(slug) = path.strip_prefix(PROBLEMS) {
        return require_get_or_head(method, &PROBLEM).map(|()| AdminRoute::Problem(slug));
    }
    if let Some(file) = PageFile::at(path) {
        return require_get_or_head(method, &PAGE).map(|()| AdminRoute::Page(file));
    }
    if let Some(member) = path.strip_prefix("/v1/members/").and_then(|rest| rest.strip_suffix("/dead-letters")) {
        return require_get_or_head(method, &MEMBERS_DEAD_LETTERS).map(|()| AdminRoute::DeadLetters(Some(member)));
    }
    let console = |endpoint, route| require_get_or_head(method, endpoint).map(|()| AdminRoute::Console(route));
    let of_member = path.strip_prefix("/v1/members/").and_then(|rest| rest.split_once("/dead-letters/"));
    match path {
        "/readyz/proxy" => require_get_or_head(method, &PROXY_READY).map(|()| AdminRoute::ProxyReady),
        "/v1/overview" => console(&OVERVIEW, ConsoleRoute::Overview),
        "/v1/overview/events" => console(&EVENTS, ConsoleRoute::Events),
        "/v1/hotkeys" => console(&HOT_KEYS, ConsoleRoute::HotKeys),
        "/v1/inspect" => console(&INSPECT, ConsoleRoute::Inspect),
        "/v1/drain" => require_post(method, &DRAIN).map(|()| AdminRoute::Drain),
        "/v1/reload" => require_post(method, &RELOAD).map(|()| AdminRoute::Reload),
        "/v1/takeover" => require_post(method, &TAKEOVER).map(|()| AdminRoute::Takeover),
        "/v1/dead-letters" => require_get_or_head(method, &DEAD_LETTERS).map(|()| AdminRoute::DeadLetters(None)),
        _ => match (path.strip_prefix("/v1/dead-letters/"), of_member) {
            (Some(rest), _) => match_dead_letter_route(method, None, rest),
            (_, Some((member, rest))) => match_dead_letter_route(method, Some(member), rest),
            (None, None) => match_monitoring_route(method, path).map(AdminRoute::Monitoring),
        },
    }
}

fn match_dead_letter_route<'a>(
    method: &Method,
    member: Option<&'a str>,
    rest: &str,
) -> Result<AdminRoute<'a>, Problem> {
    let number = |id: &str| {
        let id = id.parse().ok().filter(|_| id.bytes().all(|byte| byte.is_ascii_digit()));
        id.ok_or_else(|| {
            Problem::bad_request("The id of a dead letter is a number, as listed by GET /v1/dead-letters.")
        })
    };
    match rest.split_once('/') {
        None => match *method {
            Method::DELETE => number(rest).map(|id| AdminRoute::DropDeadLetter(member, id)),
            _ if member.is_some() => Err(Problem::method_not_allowed(MEMBERS_DEAD_LETTER.methods)),
            Method::GET | Method::HEAD => number(rest).map(AdminRoute::DeadLetter),
            _ => Err(Problem::method_not_allowed(DEAD_LETTER.methods)),
        },
        Some((id, "retry")) => {
            require_post(method, &RETRY).and_then(|()| number(id)).map(|id| AdminRoute::RetryDeadLetter(member, id))
        }
        Some(_) => Err(unknown_path()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::ProblemKind;

    #[test]
    fn each_endpoint_accepts_only_its_documented_methods() {
        let all = ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "CONNECT", "BREW"];
        for endpoint in ADMIN_ENDPOINTS {
            for method in all.map(|name| Method::from_bytes(name.as_bytes()).unwrap()) {
                let allowed = endpoint.methods.split(", ").any(|name| name == method.as_str());
                let refused =
                    match_admin_route(&method, &endpoint.path.replace("{id}", "7")).err().map(|problem| problem.kind());
                assert_eq!(refused, (!allowed).then_some(ProblemKind::MethodNotAllowed), "{method} {}", endpoint.path);
            }
        }
    }
}
