//! Answers the purges that an application's plugins send to the proxy's port.
//!
//! Most plugins neither wait for the response nor repeat a purge that has failed. So a purge goes on without its client,
//! and is retried until a failed member has been removed.

mod scope;
mod sender;

use std::{sync::Arc, time::Duration};

use http::{Method, StatusCode, request::Parts};
use larder::internal::{tags_of_page, tags_of_prefix};
use larder_core::{Error, ErrorKind, Excerpt, group::MARKS_AT_ONCE_MAX};
use tokio::time::{Instant, sleep, timeout};

use self::{scope::PurgeScope, sender::check_sender};
use super::{Proxy, ProxyConnection, ProxyResponse, stats::PurgeResult, text};
use crate::http::Request;

/// The most purges under way on a node. An edit causes a few dozen, which normally take a millisecond each.
pub(super) const PURGES_MAX: usize = 4_096;

/// How long one attempt may take, and how long the client waits.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a purge is retried, and how often. A registry removes a dead member well within this time.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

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
        match timeout(ATTEMPT_TIME_MAX, tokio::spawn(proxy.clone().purge(request, scope))).await {
            Ok(Ok(true)) => text(StatusCode::OK, "Purged.\n"),
            Ok(_) => text(StatusCode::SERVICE_UNAVAILABLE, "The purge has failed. Send it again.\n"),
            Err(_) => text(StatusCode::GATEWAY_TIMEOUT, "The purge has not reached every node yet. Send it again.\n"),
        }
    }
}

impl Proxy {
    /// Returns whether the purge has reached every node.
    async fn purge(self: Arc<Self>, request: Parts, scope: PurgeScope) -> bool {
        let counters = self.upstream.counters();
        let Ok(_running) = self.purges.try_acquire() else {
            counters.count_purge(PurgeResult::Failed, "too many purges are under way".into());
            return false;
        };
        let started_at = Instant::now();
        while let Err(error) = self.try_purge(&request, &scope).await {
            if error.kind() == ErrorKind::Invalid || started_at.elapsed() >= RETRY_TIME_MAX {
                counters.count_purge(PurgeResult::Failed, error.message().into());
                return false;
            }
            sleep(RETRY_PAUSE).await;
        }
        counters.count_purge(PurgeResult::Ok, String::new());
        true
    }

    async fn try_purge(&self, request: &Parts, scope: &PurgeScope) -> Result<(), Error> {
        let node = self.node.get().ok_or_else(|| Error::new(ErrorKind::NoAuthority, "the node is still starting"))?;
        let tags = match scope {
            PurgeScope::Page(target) => tags_of_page(&node.layer, request, target),
            PurgeScope::Prefix(prefix) => tags_of_prefix(&node.layer, request, prefix)?,
            PurgeScope::Tags(tags) => tags.iter().map(|tag| tag.as_bytes().to_vec()).collect(),
            PurgeScope::Everything => return node.group.invalidate_all(ATTEMPT_TIME_MAX).await,
        };
        for tags in tags.chunks(MARKS_AT_ONCE_MAX) {
            node.group.invalidate_tags(tags, ATTEMPT_TIME_MAX).await?;
        }
        Ok(())
    }
}
