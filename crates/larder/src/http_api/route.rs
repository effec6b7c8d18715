//! Routes requests by splitting the raw path.
//!
//! A key may contain any bytes, including `/`, `..` and `//`. The router therefore never normalises a path, decodes it
//! twice, or redirects.

use std::borrow::Cow;

use http::{Method, Uri};
use larder_core::Group;
use larder_peer::http::{groupcache, path};

use super::problem::{PROBLEMS, Problem, ProblemKind};

/// An endpoint's path pattern, methods and description, as listed in the API reference.
pub struct Endpoint {
    pub path: &'static str,
    pub methods: &'static str,
    pub description: &'static str,
}

/// The methods of a read-only endpoint.
pub const READ_METHODS: &str = "GET, HEAD";

const KEY: Endpoint = Endpoint {
    path: "/v1/groups/{group}/keys/{key}",
    methods: "GET, HEAD, PUT, DELETE",
    description: "The key's value. PUT stores the body and answers 204 with the new `ETag`; DELETE answers 204, whether or not \
            there was a value.",
};
const INCREMENT: Endpoint = Endpoint {
    path: "/v1/groups/{group}/increment/{key}",
    methods: "POST",
    description: "Adds to a counter atomically. Takes `{\"by\":1,\"ttl_ms\":60000}` or no body, and answers `{\"value\":1}`.",
};
const TTL: Endpoint = Endpoint {
    path: "/v1/groups/{group}/ttl/{key}",
    methods: "PUT",
    description: "Makes a value expire after `{\"ttl_ms\":60000}`, or with `null` never. 204, or 404 if there is no value.",
};
const GET_MANY: Endpoint =
    Endpoint { path: "/v1/groups/{group}/get-many", methods: "POST", description: "The values of up to 1,000 keys." };
const INVALIDATE: Endpoint = Endpoint {
    path: "/v1/groups/{group}/invalidate",
    methods: "POST",
    description: "Invalidates cached entries on every node without touching the origin: by key with `{\"keys\":[…]}` (or `keys_b64`), at most 1,000, by tag with `{\"tags\":[…]}`, pages of the proxy (`docs/proxy.md`) with `{\"urls\":[…]}` or `{\"prefixes\":[…]}`, at most 1,000 of each, or the whole group with `{\"all\":true}`. 204. URLs and prefixes get a 400 in any other group, and a 400 invalidates nothing.",
};
const SYNC: Endpoint = Endpoint {
    path: "/v1/groups/{group}/sync",
    methods: "POST",
    description: "Waits until every earlier commit of the database has been applied on all nodes. 204, 503 while the group is not followed, or 400 without `follow` (`docs/origins/sql.md`).",
};
const SYNC_ALL: Endpoint = Endpoint {
    path: "/v1/sync",
    methods: "POST",
    description: "The same for all groups that the token may read. A group that no node serves from its cache counts as synced. 204, or 503 if a feed is behind.",
};
const GROUPS: Endpoint = Endpoint {
    path: "/v1/groups",
    methods: READ_METHODS,
    description: "Each group's settings and counters at this node.",
};
const CLUSTER: Endpoint = Endpoint {
    path: "/v1/cluster",
    methods: READ_METHODS,
    description: "The members as this node sees them. `unreached_ms` is how long a member has been unreachable, or null. `http` is empty until the member reports its API address. \
     `journal_failure` holds the error if the journal's disk has failed. `may_lock` says whether the caller may use and list locks. With `?problems=true`, a daemon adds the whole cluster's `problems` (`docs/operating/console.md`).",
};
const OWNER: Endpoint = Endpoint {
    path: "/v1/cluster/owner/{group}/{key}",
    methods: READ_METHODS,
    description: "The key's slot, its owner, and the stand-in that serves it while the owner is unreachable.",
};
const LOCKS: Endpoint = Endpoint {
    path: "/v1/locks",
    methods: READ_METHODS,
    description: "Up to 1,000 locks that this node manages or that were acquired through it, and the number omitted: `{\"locks\":[{\"name\":\"…\",\"name_b64\":null,\"node\":\"a\",\"fence\":42,\"ttl_left_ms\":9000,\"waiters\":0}],\"more\":0}`; \
            a name that is not UTF-8 is in `name_b64`.",
};
const LOCK: Endpoint = Endpoint {
    path: "/v1/locks/{name}",
    methods: "POST, PUT, DELETE",
    description: "A lock. POST of `{\"ttl_ms\":10000,\"wait_ms\":5000}` (those are the defaults) acquires it: 200 and \
            `{\"token\":\"…\",\"fence\":42,\"ttl_ms\":10000}`, or 409 `lock-held`. PUT of `{\"token\":\"…\"}` renews it: 200 and `{\"ttl_ms\":10000}`, \
            and DELETE with `?token=…` releases it: 204; or 409 `lock-lost`.",
};
const PEER: Endpoint = Endpoint {
    path: "/_groupcache/{group}/{key}",
    methods: "any",
    description: "golang/groupcache's protocol, for other nodes.",
};
const OPENAPI: Endpoint = Endpoint {
    path: "/openapi.json",
    methods: READ_METHODS,
    description: "The paths for clients in OpenAPI 3.1. It needs no token. An embedded node's router leaves this path to its program.",
};

pub const PROBLEM: Endpoint = Endpoint {
    path: "/problems/{type}",
    methods: READ_METHODS,
    description: "Explains a problem `type`. Served on both listeners.",
};

/// The endpoints of the client listener.
pub const CLIENT_ENDPOINTS: [&Endpoint; 15] = [
    &KEY,
    &INCREMENT,
    &TTL,
    &GET_MANY,
    &INVALIDATE,
    &SYNC,
    &SYNC_ALL,
    &GROUPS,
    &CLUSTER,
    &OWNER,
    &LOCKS,
    &LOCK,
    &PEER,
    &OPENAPI,
    &PROBLEM,
];

pub const HEALTH: Endpoint =
    Endpoint { path: "/healthz", methods: READ_METHODS, description: "200 while the process works." };
pub const READY: Endpoint = Endpoint {
    path: "/readyz",
    methods: READ_METHODS,
    description: "200 once the node is a serving member of its view and has received its entries, else 503; 503 also while it drains or lacks its quorum and, with write-behind, once the disk of its journal has failed.",
};
pub const METRICS: Endpoint = Endpoint { path: "/metrics", methods: READ_METHODS, description: "The metrics below." };

/// The group and key segments of a path, still percent-encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct KeyPath<'a> {
    pub(super) group: &'a str,
    pub(super) key: &'a str,
}

/// A matched route on the client listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClientRoute<'a> {
    Get(KeyPath<'a>),
    Put(KeyPath<'a>),
    Delete(KeyPath<'a>),
    Increment(KeyPath<'a>),
    SetTtl(KeyPath<'a>),
    GetMany(&'a str),
    Invalidate(&'a str),
    Sync(&'a str),
    SyncAll,
    Groups,
    Cluster,
    Owner(KeyPath<'a>),
    Locks,
    /// Holds the lock name, still percent-encoded, as do the other lock routes.
    AcquireLock(&'a str),
    RenewLock(&'a str),
    /// Holds the lock name and the query string.
    ReleaseLock(&'a str, &'a str),
    /// The help page for a problem type.
    Problem(&'a str),
    OpenApi,
    Peer,
}

impl ClientRoute<'_> {
    /// Returns whether the route reads the request body.
    pub(super) fn has_body(&self) -> bool {
        matches!(
            self,
            Self::Put(_)
                | Self::Increment(_)
                | Self::SetTtl(_)
                | Self::GetMany(_)
                | Self::Invalidate(_)
                | Self::AcquireLock(_)
                | Self::RenewLock(_)
        )
    }
}

/// A path that monitoring reads. The daemon serves these on its admin listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MonitoringRoute {
    Health,
    Ready,
    Metrics,
}

/// Matches a request against the monitoring routes.
pub fn match_monitoring_route(method: &Method, path: &str) -> Result<MonitoringRoute, Problem> {
    match path {
        "/healthz" => require_get_or_head(method, &HEALTH).map(|()| MonitoringRoute::Health),
        "/readyz" => require_get_or_head(method, &READY).map(|()| MonitoringRoute::Ready),
        "/metrics" => require_get_or_head(method, &METRICS).map(|()| MonitoringRoute::Metrics),
        _ => Err(unknown_path()),
    }
}

/// Matches a request against the client routes.
pub(super) fn match_client_route<'a>(method: &Method, uri: &'a Uri) -> Result<ClientRoute<'a>, Problem> {
    let path = uri.path();
    if let Some(rest) = path.strip_prefix("/v1/groups/") {
        // A group name cannot contain `/`. Everything after `keys/` is the key.
        let (group, rest) = rest.split_once('/').ok_or_else(unknown_path)?;
        if let Some(key) = rest.strip_prefix("keys/") {
            return match_key_route(method, KeyPath { group, key });
        }
        if let Some(key) = rest.strip_prefix("increment/") {
            return require_post(method, &INCREMENT).map(|()| ClientRoute::Increment(KeyPath { group, key }));
        }
        if let Some(key) = rest.strip_prefix("ttl/") {
            let route = (method == Method::PUT).then_some(ClientRoute::SetTtl(KeyPath { group, key }));
            return route.ok_or_else(|| Problem::method_not_allowed(TTL.methods));
        }
        return match rest {
            "get-many" => require_post(method, &GET_MANY).map(|()| ClientRoute::GetMany(group)),
            "invalidate" => require_post(method, &INVALIDATE).map(|()| ClientRoute::Invalidate(group)),
            "sync" => require_post(method, &SYNC).map(|()| ClientRoute::Sync(group)),
            _ => Err(unknown_path()),
        };
    }
    if let Some(rest) = path.strip_prefix("/v1/cluster/owner/") {
        let (group, key) = rest.split_once('/').ok_or_else(unknown_path)?;
        require_get_or_head(method, &OWNER)?;
        return Ok(ClientRoute::Owner(KeyPath { group, key }));
    }
    if let Some(name) = path.strip_prefix("/v1/locks/") {
        return match *method {
            Method::POST => reject_query(name, uri).map(ClientRoute::AcquireLock),
            Method::PUT => reject_query(name, uri).map(ClientRoute::RenewLock),
            Method::DELETE => Ok(ClientRoute::ReleaseLock(name, uri.query().unwrap_or_default())),
            _ => Err(Problem::method_not_allowed(LOCK.methods)),
        };
    }
    if let Some(slug) = path.strip_prefix(PROBLEMS) {
        return require_get_or_head(method, &PROBLEM).map(|()| ClientRoute::Problem(slug));
    }
    match path {
        "/v1/sync" => require_post(method, &SYNC_ALL).map(|()| ClientRoute::SyncAll),
        "/v1/groups" => require_get_or_head(method, &GROUPS).map(|()| ClientRoute::Groups),
        "/v1/locks" => require_get_or_head(method, &LOCKS).map(|()| ClientRoute::Locks),
        "/v1/cluster" => require_get_or_head(method, &CLUSTER).map(|()| ClientRoute::Cluster),
        "/openapi.json" => require_get_or_head(method, &OPENAPI).map(|()| ClientRoute::OpenApi),
        _ if path.starts_with(groupcache::PREFIX) => Ok(ClientRoute::Peer),
        _ => Err(unknown_path()),
    }
}

fn match_key_route<'a>(method: &Method, key_path: KeyPath<'a>) -> Result<ClientRoute<'a>, Problem> {
    match *method {
        Method::GET | Method::HEAD => Ok(ClientRoute::Get(key_path)),
        Method::PUT => Ok(ClientRoute::Put(key_path)),
        Method::DELETE => Ok(ClientRoute::Delete(key_path)),
        _ => Err(Problem::method_not_allowed(KEY.methods)),
    }
}

pub fn require_get_or_head(method: &Method, endpoint: &Endpoint) -> Result<(), Problem> {
    if matches!(*method, Method::GET | Method::HEAD) {
        Ok(())
    } else {
        Err(Problem::method_not_allowed(endpoint.methods))
    }
}

pub fn require_post(method: &Method, endpoint: &Endpoint) -> Result<(), Problem> {
    if method == Method::POST { Ok(()) } else { Err(Problem::method_not_allowed(endpoint.methods)) }
}

/// Returns `key` unless the URI has a query, which means that an unencoded `?` truncated the key.
fn reject_query<'a>(key: &'a str, uri: &Uri) -> Result<&'a str, Problem> {
    match uri.query() {
        None => Ok(key),
        Some(_) => Err(Problem::bad_request(
            "This path takes no query: write a ? that belongs to the key, or to the lock's name, as %3F.",
        )),
    }
}

pub fn unknown_path() -> Problem {
    Problem::new(
        ProblemKind::UnknownPath,
        "See docs/reference/http.md for the valid paths. Metrics and health are on node.admin.",
    )
}

/// Returns the key of a request: the rest of its path, decoded once, and its raw query if the group's keys have one.
#[inline]
pub(super) fn key<'a>(group: &Group, target: KeyPath<'a>, uri: &Uri) -> Result<Cow<'a, [u8]>, Problem> {
    match uri.query() {
        Some(query) if group.origin().has_queries_in_keys() => {
            Ok([&decode(target.key)?, &b"?"[..], query.as_bytes()].concat().into())
        }
        _ => decode(reject_query(target.key, uri)?),
    }
}

/// Percent-decodes part of a path, exactly once.
pub(super) fn decode(part: &str) -> Result<Cow<'_, [u8]>, Problem> {
    if !part.contains('%') {
        return Ok(Cow::Borrowed(part.as_bytes()));
    }
    let decoded = path::decode(part);
    decoded.map(Cow::Owned).ok_or_else(|| {
        Problem::bad_request("A % in the path is not followed by two hexadecimal digits: write the % itself as %25.")
    })
}

#[cfg(test)]
mod tests {
    use larder_core::ErrorKind;

    use super::*;

    fn route(method: &Method, path: &str) -> Result<String, ProblemKind> {
        let uri: Uri = path.parse().unwrap();
        match_client_route(method, &uri).map(|route| format!("{route:?}")).map_err(|problem| problem.kind())
    }

    fn key(path: &str) -> Vec<u8> {
        let uri: Uri = path.parse().unwrap();
        match match_client_route(&Method::GET, &uri) {
            Ok(ClientRoute::Get(key_path)) => decode(key_path.key).unwrap().into_owned(),
            other => panic!("{path}: {other:?}"),
        }
    }

    #[test]
    fn key_is_the_rest_of_the_path_decoded_once() {
        for (path, expected) in [
            ("/v1/groups/g/keys/k", &b"k"[..]),
            ("/v1/groups/g/keys/", b""),
            ("/v1/groups/g/keys//", b"/"),
            ("/v1/groups/g/keys/a//b/../c/./", b"a//b/../c/./"),
            ("/v1/groups/g/keys/a%2Fb%252F+%20", b"a/b%2F+ "),
            ("/v1/groups/g/keys/%00%ff%0d%0A", b"\0\xff\r\n"),
            ("/v1/groups/g/keys/keys/get-many", b"keys/get-many"),
            ("/v1/groups/g/keys/%3F%23", b"?#"),
            ("http://elsewhere:1/v1/groups/g/keys/k", b"k"),
        ] {
            assert_eq!(key(path), expected, "{path}");
        }
    }

    #[test]
    fn key_with_invalid_escape_or_query_is_rejected() {
        for part in ["%", "a%4", "%zz", "%%41"] {
            assert_eq!(decode(part).unwrap_err().kind(), ErrorKind::Invalid.into(), "{part}");
        }
        for path in ["/v1/locks/k?x=1", "/v1/locks/k?"] {
            assert_eq!(route(&Method::POST, path), Err(ErrorKind::Invalid.into()), "{path}");
        }
    }

    #[test]
    fn paths_are_matched_without_normalisation() {
        for path in [
            "/",
            "/v1",
            "/v1/groups/",
            "/v1/groups/g",
            "/v1/groups/g/",
            "/v1/groups/g/keys",
            "/v1/groups//g/keys/k",
            "//v1/groups/g/keys/k",
            "/v1/./groups/g/keys/k",
            "/V1/groups/g/keys/k",
            "/v1/%67roups/g/keys/k",
            "/v1/groups/g/get-many/",
            "/v1/cluster/",
            "/v1/cluster/owner/g",
            "/v1/lock",
            "/healthz",
            "/_groupcache",
            "*",
        ] {
            assert_eq!(route(&Method::GET, path), Err(ProblemKind::UnknownPath), "{path}");
        }
    }

    #[test]
    fn each_endpoint_accepts_only_its_documented_methods() {
        let all = ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "CONNECT", "BREW"];
        for endpoint in CLIENT_ENDPOINTS {
            let path = endpoint
                .path
                .replace("{group}", "g")
                .replace("{key}", "k")
                .replace("{name}", "n/m")
                .replace("{type}", "t");
            for method in all.map(|name| Method::from_bytes(name.as_bytes()).unwrap()) {
                let allowed =
                    endpoint.methods == "any" || endpoint.methods.split(", ").any(|name| name == method.as_str());
                let expected = if allowed { Ok(()) } else { Err(ProblemKind::MethodNotAllowed) };
                assert_eq!(route(&method, &path).map(drop), expected, "{method} {path}");
            }
        }
    }
}
