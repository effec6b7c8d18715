//! Invalidates the pages that an unsafe request may have changed (RFC 9111, section 4.4).

use std::{mem, sync::Arc};

use futures_util::future::join_all;
use http::{Response, Uri, header, request::Parts};
use tokio::sync::oneshot;

use super::{CacheLayer, entry::EntryKey, target};

/// The keys that are still to be invalidated. If the request is cancelled or the handler fails, the change may still
/// have happened, so dropping this invalidates them in the background.
pub(super) struct PendingInvalidation {
    cache: Arc<CacheLayer>,
    request: Parts,
    keys: Vec<EntryKey>,
}

impl PendingInvalidation {
    pub(super) fn new(cache: Arc<CacheLayer>, request: &Parts) -> Self {
        Self { keys: vec![cache.plain_key(request, target::uri(request))], cache, request: request.clone() }
    }

    /// Invalidates the target and the URIs on the same host that the response names, unless it reports an error.
    pub(super) fn finish<B>(mut self, response: &Response<B>) -> Option<oneshot::Receiver<()>> {
        if !response.status().is_success() && !response.status().is_redirection() {
            self.keys.clear();
            return None;
        }
        let mut hosts = self.cache.hosts(&self.request);
        hosts.push(target::host(&self.request));
        let is_local = |uri: &Uri| {
            uri.authority().is_none_or(|it| hosts.iter().any(|host| it.as_str().as_bytes().eq_ignore_ascii_case(host)))
        };
        let named = [header::LOCATION, header::CONTENT_LOCATION].into_iter();
        let named = named.filter_map(|name| Uri::try_from(response.headers().get(name)?.as_bytes()).ok());
        self.keys.extend(named.filter(is_local).map(|uri| self.cache.plain_key(&self.request, &uri)));
        Some(self.start())
    }

    fn start(&mut self) -> oneshot::Receiver<()> {
        let (cache, keys) = (self.cache.clone(), mem::take(&mut self.keys));
        keys.iter().for_each(|key| cache.shared.seen.note_purged(*key));
        self.cache.spawn(async move {
            for result in join_all(keys.iter().map(|key| cache.group.invalidate(key, cache.timeout))).await {
                if let Err(error) = result {
                    cache.warn(&error, "an invalidation failed, so a cached response may be stale until it expires");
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
