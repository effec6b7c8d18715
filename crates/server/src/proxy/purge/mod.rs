//! Answers the purges that an application's plugins send to the proxy's port.
//!
//! Most plugins neither wait for the response nor repeat a purge that has failed. So a purge goes on without its client,
//! and the node repeats it like any invalidation. A node that is still starting keeps it until it has joined.

mod scope;
mod sender;

use std::{mem, sync::Arc, time::Duration};

use futures_util::future::join_all;
use http::{Method, StatusCode, request::Parts};
use larder::internal::{tags_of_page, tags_of_prefix};
use larder_core::{Error, ErrorKind, Excerpt, group::MARKS_AT_ONCE_MAX};

use self::{scope::PurgeScope, sender::check_sender};
use super::{Proxy, ProxyConnection, ProxyNode, ProxyResponse, stats::PurgeResult, text};
use crate::http::Request;

/// The most purges that wait for their confirmation, with or without a client. Further ones go to the background at once.
pub(super) const PURGES_MAX: usize = 4_096;

/// The most purges that wait for the node to start. An edit causes a few dozen. Beyond this, everything is purged.
const EARLY_PURGES_MAX: usize = 4_096;

/// How long the client waits.
const PURGE_TIMEOUT: Duration = Duration::from_secs(5);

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
        if let Err(reason) = check_sender(address.ip().to_canonical(), request.headers(), &proxy.config) {
            counters.count_purge(PurgeResult::Forbidden, reason);
            return text(StatusCode::FORBIDDEN, "This client may not purge pages.\n");
        }
        if let Err((status, reason)) = client.prepare(&mut request) {
            counters.count_purge(PurgeResult::Unsupported, reason.trim_end().into());
            return text(status, reason);
        }
        let (request, _) = request.into_parts();
        let scope = match PurgeScope::of(&request) {
            Ok(scope) => scope,
            Err(pattern) => {
                counters.count_purge(PurgeResult::Unsupported, format!("{} is not supported", Excerpt(pattern)));
                let advice = "Nothing was purged. Name a URL, a directory as in /blog/.*, or a list of tags.\n";
                return text(StatusCode::BAD_REQUEST, advice);
            }
        };
        match tokio::spawn(proxy.clone().purge(Purge { request, scope })).await {
            Ok(PurgeResult::Ok) => text(StatusCode::OK, "Purged.\n"),
            Ok(PurgeResult::Deferred) => {
                text(StatusCode::GATEWAY_TIMEOUT, "The purge has not reached every node yet, and is being repeated.\n")
            }
            Ok(_) | Err(_) => text(StatusCode::SERVICE_UNAVAILABLE, "The purge has failed. Send it again.\n"),
        }
    }
}

impl Proxy {
    /// Carries out a client's purge, and counts its result.
    async fn purge(self: Arc<Self>, purge: Purge) -> PurgeResult {
        let (result, cause) = if let Some(node) = self.node.get() {
            let waiting = self.purges.try_acquire();
            purge.run(node, if waiting.is_ok() { PURGE_TIMEOUT } else { Duration::ZERO }).await
        } else {
            self.purge_once_started(purge);
            (PurgeResult::Deferred, String::new())
        };
        self.upstream.counters().count_purge(result, cause);
        result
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
        let Some(node) = self.node.get() else { return };
        let early = mem::take(&mut *self.early_purges.lock());
        for (result, cause) in join_all(Vec::from_iter(early.iter().map(|purge| purge.run(node, PURGE_TIMEOUT)))).await
        {
            if matches!(result, PurgeResult::Failed) {
                self.upstream.counters().count_purge(result, cause);
            }
        }
    }
}

impl Purge {
    /// Returns the result, and the cause of a failure.
    async fn run(&self, node: &ProxyNode, timeout: Duration) -> (PurgeResult, String) {
        let Err(error) = self.invalidate(node, timeout).await else { return (PurgeResult::Ok, String::new()) };
        let is_repeated = matches!(error.kind(), ErrorKind::Indeterminate | ErrorKind::NoAuthority);
        let result = if is_repeated { PurgeResult::Deferred } else { PurgeResult::Failed };
        (result, error.message().into())
    }

    async fn invalidate(&self, node: &ProxyNode, timeout: Duration) -> Result<(), Error> {
        let tags = match &self.scope {
            PurgeScope::Page(target) => tags_of_page(&node.layer, &self.request, target),
            PurgeScope::Prefix(prefix) => tags_of_prefix(&node.layer, &self.request, prefix)?,
            PurgeScope::Tags(tags) => tags.iter().map(|tag| tag.as_bytes().to_vec()).collect(),
            PurgeScope::Everything => return node.group.invalidate_all(timeout).await,
        };
        let parts = tags.chunks(MARKS_AT_ONCE_MAX).map(|tags| node.group.invalidate_tags(tags, timeout));
        join_all(Vec::from_iter(parts)).await.into_iter().collect()
    }
}
