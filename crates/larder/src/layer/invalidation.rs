//! Invalidates the pages that an unsafe request may have changed (RFC 9111, section 4.4).

use std::{mem, sync::Arc};

use futures_util::future::join_all;
use http::{HeaderValue, Response, Uri, header, request::Parts};
use larder_core::{group::INVALIDATE_MANY_MAX, internal::FAILOVER_WAIT_DEFAULT};
use tokio::sync::oneshot;

use super::{CacheLayer, entry::EntryKey, site::RuleChoice, target};

/// The keys that are still to be invalidated. If the request is cancelled or the handler fails, the change may still
/// have happened, so dropping this invalidates them in the background.
pub(super) struct PendingInvalidation {
    cache: Arc<CacheLayer>,
    choice: RuleChoice,
    request: Parts,
    keys: Vec<EntryKey>,
}

impl PendingInvalidation {
    pub(super) fn new(cache: Arc<CacheLayer>, choice: RuleChoice, request: &Parts) -> Self {
        let keys = cache.plain_keys(request, target::uri(request));
        Self { cache, choice, request: request.clone(), keys }
    }

    /// Invalidates the target and the URIs on the same host that the response names, unless it reports an error.
    pub(super) fn finish<B>(mut self, response: &Response<B>) -> Option<oneshot::Receiver<()>> {
        if !response.status().is_success() && !response.status().is_redirection() {
            self.keys.clear();
            return None;
        }
        let mut hosts = self.cache.hosts(&self.request);
        hosts.push(target::host(&self.request));
        hosts.extend(self.cache.site.upstream_host(self.choice).map(HeaderValue::as_bytes));
        for name in [header::LOCATION, header::CONTENT_LOCATION] {
            let Some(value) = response.headers().get(name) else { continue };
            let Ok(uri) = Uri::try_from(value.as_bytes()) else { continue };
            let is_same_host = match uri.authority() {
                Some(authority) => hosts.iter().any(|host| host.eq_ignore_ascii_case(authority.as_str().as_bytes())),
                None => true,
            };
            if is_same_host {
                self.keys.extend(self.cache.plain_keys(&self.request, &uri));
            }
        }
        Some(self.start())
    }

    fn start(&mut self) -> oneshot::Receiver<()> {
        let cache = self.cache.clone();
        let keys = mem::take(&mut self.keys);
        for key in &keys {
            cache.shared.seen.note_purged(*key);
        }
        self.cache.spawn(async move {
            // The response waits for this, and the node goes on in the background if the owner stays away for longer.
            let timeout = cache.timeout.min(FAILOVER_WAIT_DEFAULT);
            let invalidate = |keys| cache.group.invalidate_many(keys, timeout);
            let results = join_all(keys.chunks(INVALIDATE_MANY_MAX).map(invalidate)).await;
            for result in results {
                if let Err(error) = result {
                    cache.warn(&error, "an invalidation is not confirmed, so a cached response may be stale");
                }
            }
        })
    }
}

impl Drop for PendingInvalidation {
    fn drop(&mut self) {
        if !self.keys.is_empty() {
            self.start();
        }
    }
}
