//! Answers the purges that an application's plugins send to the proxy's port.
//!
//! Most plugins neither wait for the response nor repeat a purge that has failed. So a purge goes on without its client,
//! and the node repeats it like any invalidation. A node that is still starting keeps it until it has joined.

mod hosts;
mod scope;
mod sender;

use std::{mem, sync::Arc, time::Duration};

use futures_util::future::join_all;
use http::{Method, StatusCode, request::Parts};
use larder::{
    CacheLayer,
    internal::{forwarded_hosts, tags_of_page, tags_of_prefix},
};
use larder_core::{Error, ErrorKind, Excerpt, group::MARKS_AT_ONCE_MAX};

pub(super) use self::hosts::{RequestHosts, VisitedHosts};
use self::{scope::PurgeScope, sender::check_sender};
use super::{
    CachingProxy, ProxyConnection, ProxyNode, ProxyResponse,
    stats::{FailureCause, PurgeResult},
    text,
};
use crate::http::Request;

/// The most purges that wait for their confirmation, with or without a client. Further ones go to the background at once.
pub(super) const PURGES_MAX: usize = 4_096;

/// The most purges that wait for the node to start. An edit causes a few dozen. Beyond this, everything is purged.
const EARLY_PURGES_MAX: usize = 4_096;

/// How long the client waits.
const PURGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The host in the purges that Drupal sends from its command line, unless that is told the site's URL.
const DRUPAL_DEFAULT_HOST: &[u8] = b"default";

pub(super) struct Purge {
    request: Parts,
    scope: PurgeScope,
}

pub(super) fn is_purge(method: &Method) -> bool {
    matches!(method.as_str(), "PURGE" | "BAN" | "URLPURGE" | "URIBAN")
}

impl ProxyConnection {
    pub(super) async fn purge(&self, mut request: Request) -> ProxyResponse {
        let (proxy, client, address) = &*self.0;
        let counters = proxy.upstream.counters();
        if let Err(reason) = check_sender(address.ip().to_canonical(), request.headers(), &proxy.settings().config) {
            counters.count_purge(PurgeResult::Forbidden, reason);
            return text(StatusCode::FORBIDDEN, "This client may not purge pages.\n");
        }
        if let Err((status, reason)) = client.prepare(&mut request) {
            counters.count_purge(PurgeResult::Unsupported, reason.trim_end().to_owned());
            return text(status, reason);
        }
        let (request, _) = request.into_parts();
        let scope = match PurgeScope::of(&request) {
            Ok(scope) => scope,
            Err(pattern) => {
                let cause =
                    FailureCause { subject: Some(Excerpt(pattern).to_string()), text: "is not supported".into() };
                counters.count_purge(PurgeResult::Unsupported, cause);
                let advice = "Nothing was purged. Name a URL, a directory as in /blog/.*, or a list of tags.\n";
                return text(StatusCode::BAD_REQUEST, advice);
            }
        };
        match tokio::spawn(proxy.clone().purge(Purge { request, scope })).await {
            Ok(PurgeResult::Ok) => text(StatusCode::OK, "Purged.\n"),
            Ok(PurgeResult::UnknownHost) => {
                text(StatusCode::OK, "Purged, but this node has served no cached page of this host.\n")
            }
            Ok(PurgeResult::Deferred) => {
                text(StatusCode::GATEWAY_TIMEOUT, "The purge has not reached every node yet, and is being repeated.\n")
            }
            Ok(_) | Err(_) => text(StatusCode::SERVICE_UNAVAILABLE, "The purge has failed. Send it again.\n"),
        }
    }
}

impl CachingProxy {
    /// Carries out a client's purge, and counts its result.
    async fn purge(self: Arc<Self>, purge: Purge) -> PurgeResult {
        let unknown_host = self.check_host(&purge).err();
        let (mut result, mut cause) = if let Some((node, layer)) = self.cache() {
            let waiting = self.purges.try_acquire();
            purge.run(node, &layer, if waiting.is_ok() { PURGE_TIMEOUT } else { Duration::ZERO }).await
        } else {
            self.purge_once_started(purge);
            (PurgeResult::Deferred, String::new())
        };
        if let (PurgeResult::Ok, Some(mistake)) = (result, unknown_host) {
            result = PurgeResult::UnknownHost;
            cause = mistake;
        }
        self.upstream.counters().count_purge(result, cause);
        result
    }

    fn cache(&self) -> Option<(&ProxyNode, Arc<CacheLayer>)> {
        Some((self.node.get()?, self.settings().layer.clone()?))
    }

    /// Fails if a purge names a host that probably has no pages.
    fn check_host(&self, purge: &Purge) -> Result<(), String> {
        let hosts = forwarded_hosts(&purge.request);
        let is_nameless = hosts == [DRUPAL_DEFAULT_HOST];
        match &purge.scope {
            PurgeScope::Tags(_) | PurgeScope::Everything => {}
            _ if self.visited_hosts.has_any(&hosts) => {}
            _ if !is_nameless && !self.visited_hosts.lacks_all(&hosts) => {}
            _ => {
                return Err(format!(
                    "it names the host \"{}\", of which this node has served no cached page",
                    hosts[0].escape_ascii()
                ));
            }
        }
        Ok(())
    }

    /// Purges the page of an unsafe request that went past the cache, because the node had not started.
    pub(super) fn purge_changed_page(self: &Arc<Self>, request: Parts) {
        let target = request.uri.path_and_query().map_or("/", |target| target.as_str()).to_owned();
        self.purge_once_started(Purge { request, scope: PurgeScope::Page(target) });
    }

    fn purge_once_started(self: &Arc<Self>, mut purge: Purge) {
        let mut early = self.early_purges.lock();
        if early.len() == EARLY_PURGES_MAX {
            early.clear();
            purge.scope = PurgeScope::Everything;
        }
        early.push(purge);
        drop(early);
        // The node may have started meanwhile.
        tokio::spawn(self.clone().run_early_purges());
    }

    /// Carries out the purges that have waited for the node, if it has started.
    pub(super) async fn run_early_purges(self: Arc<Self>) {
        let Some((node, layer)) = self.cache() else { return };
        let early = mem::take(&mut *self.early_purges.lock());
        for (result, cause) in
            join_all(Vec::from_iter(early.iter().map(|purge| purge.run(node, &layer, PURGE_TIMEOUT)))).await
        {
            if matches!(result, PurgeResult::Failed) {
                self.upstream.counters().count_purge(result, cause);
            }
        }
    }
}

impl Purge {
    /// Returns the result, and the cause of a failure.
    async fn run(&self, node: &ProxyNode, layer: &CacheLayer, timeout: Duration) -> (PurgeResult, String) {
        let Err(error) = self.invalidate(node, layer, timeout).await else { return (PurgeResult::Ok, String::new()) };
        let is_repeated = matches!(error.kind(), ErrorKind::Indeterminate | ErrorKind::NoAuthority);
        let result = if is_repeated { PurgeResult::Deferred } else { PurgeResult::Failed };
        (result, error.message().into())
    }

    async fn invalidate(&self, node: &ProxyNode, layer: &CacheLayer, timeout: Duration) -> Result<(), Error> {
        let tags = match &self.scope {
            PurgeScope::Page(target) => tags_of_page(layer, &self.request, target),
            PurgeScope::Prefix(prefix) => tags_of_prefix(layer, &self.request, prefix)?,
            PurgeScope::Tags(tags) => tags.iter().map(|tag| tag.as_bytes().to_vec()).collect(),
            PurgeScope::Everything => return node.group.invalidate_all(timeout).await,
        };
        let parts = tags.chunks(MARKS_AT_ONCE_MAX).map(|tags| node.group.invalidate_tags(tags, timeout));
        join_all(Vec::from_iter(parts)).await.into_iter().collect()
    }
}
