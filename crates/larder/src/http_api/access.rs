//! Decides which permission each client route needs. docs/reference/security.md lists the result.

use http::{Method, header, request::Parts, uri::Authority};
use larder_core::{Error, ErrorKind};
use larder_peer::{
    http::{groupcache, headers},
    security::{Caller, Permission, RemoteEnd, Security},
};

use super::{
    endpoints::fill,
    problem::Problem,
    route::{self, ClientRoute},
};

/// Identifies the sender of a request. A node needs no token for the two requests of the HTTP transport.
pub(super) async fn identify(
    security: &Security,
    remote: &RemoteEnd,
    route: ClientRoute<'_>,
    parts: &Parts,
) -> Result<Caller, Error> {
    let is_write = matches!(route, ClientRoute::Put(_) | ClientRoute::Delete(_));
    let is_forwarded = is_write && parts.headers.contains_key(headers::PASSED_ON);
    // Documentation is the same for every client.
    if matches!(route, ClientRoute::Problem(_) | ClientRoute::OpenApi)
        || (is_forwarded || route == ClientRoute::Peer) && security.is_node(remote)
    {
        return Ok(Caller::unrestricted());
    }
    let caller = security.authenticate(remote, &parts.headers).await?;
    // A forwarded write skips the routing to the owner, so no token permits it.
    if is_forwarded {
        caller.require_no_token()?;
        security.require_node(remote).await?;
    }
    if parts.method == Method::POST {
        refuse_other_sites(&caller, parts)?;
    }
    Ok(caller)
}

/// Refuses a request without a token that another site's page has made a browser send.
///
/// Any page can POST to loopback, but it can't remove `Sec-Fetch-Site` or `Origin`. To add a token or a JSON media
/// type, it needs the consent of a CORS preflight, which only a proxy in front of the node can give.
pub fn refuse_other_sites(caller: &Caller, parts: &Parts) -> Result<(), Error> {
    let is_json =
        parts.headers.get(header::CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"application/json"));
    if !is_json && caller.is_unrestricted() && is_cross_site(parts) {
        return Err(Error::new(
            ErrorKind::Forbidden,
            "another site's page sent this request: send it as application/json",
        ));
    }
    Ok(())
}

fn is_cross_site(parts: &Parts) -> bool {
    if let Some(site) = parts.headers.get("sec-fetch-site") {
        return site == "cross-site" || site == "same-site";
    }
    // Browsers send only `Origin` to an address that they don't take for secure. 0.0.0.0 is one, and reaches loopback.
    let text = |name| parts.headers.get(name).and_then(|value| value.to_str().ok());
    let Some(origin) = text(header::ORIGIN) else { return false };
    let host = text(header::HOST).or_else(|| parts.uri.authority().map(Authority::as_str));
    origin.split_once("://").map(|(_, authority)| authority) != host
}

/// Checks that `caller` may send this request.
#[inline]
pub(super) fn authorize(caller: &Caller, route: ClientRoute<'_>, parts: &Parts) -> Result<(), Problem> {
    if caller.is_unrestricted() { Ok(()) } else { authorize_token(caller, route, parts) }
}

fn authorize_token(caller: &Caller, route: ClientRoute<'_>, parts: &Parts) -> Result<(), Problem> {
    let require = |permission, group| Ok::<_, Problem>(caller.require_in(permission, &route::decode(group)?)?);
    match route {
        ClientRoute::Get(target) => {
            // A ticket makes other callers wait for its holder's write.
            if parts.headers.contains_key(fill::FILL) {
                require(Permission::Write, target.group)?;
            }
            require(Permission::Read, target.group)
        }
        ClientRoute::Owner(target) => require(Permission::Read, target.group),
        ClientRoute::GetMany(group) | ClientRoute::Sync(group) => require(Permission::Read, group),
        ClientRoute::SyncAll => Ok(caller.require(Permission::Read)?),
        ClientRoute::Peer => Ok(caller.require_in(Permission::Read, &groupcache::group_of(parts.uri.path()))?),
        ClientRoute::Put(target) | ClientRoute::Delete(target) | ClientRoute::SetTtl(target) => {
            require(Permission::Write, target.group)
        }
        // The response reveals the value.
        ClientRoute::Increment(target) => {
            require(Permission::Write, target.group)?;
            require(Permission::Read, target.group)
        }
        ClientRoute::Invalidate(group) => require(Permission::Write, group),
        ClientRoute::Locks => Ok(caller.require(Permission::Lock)?),
        ClientRoute::AcquireLock(name) | ClientRoute::RenewLock(name) | ClientRoute::ReleaseLock(name, _) => {
            Ok(caller.require_lock(&route::decode(name)?)?)
        }
        // Any token will do. The list of groups shows only those that the token covers.
        ClientRoute::Groups | ClientRoute::Cluster | ClientRoute::Problem(_) | ClientRoute::OpenApi => Ok(()),
    }
}
