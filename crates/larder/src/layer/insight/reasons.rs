//! [`MissReason`]: why the cache did not answer a request.

use http::{Response, header};
use larder_net::sharing;

use super::names::{cookie_names, parameter_names, unknown_header_names};
use crate::layer::{CacheLayer, entry::LayerEntry, exchange::PageRequest, lookup::EntryLookup, site::filter::cookies};

/// Why the cache did not answer a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the proxy's reference explains each label")]
pub enum MissReason {
    NotCached,
    Expired,
    Evicted,
    Purged,
    RulesChanged,
    Vary,
    Cookie,
    Authorization,
    SetCookie,
    Private,
    NoStore,
    NoCache,
    NoLifetime,
    Status,
    TooLarge,
    Stream,
    Partial,
    BypassCookie,
    BypassPath,
    BypassHeader,
    BypassRule,
    Method,
    Request,
    UpstreamError,
    CacheError,
    Abandoned,
}

impl MissReason {
    /// Every reason with its label, in the order of the variants.
    pub const ALL: [(Self, &'static str); 26] = [
        (Self::NotCached, "not-cached"),
        (Self::Expired, "expired"),
        (Self::Evicted, "evicted"),
        (Self::Purged, "purged"),
        (Self::RulesChanged, "rules-changed"),
        (Self::Vary, "vary"),
        (Self::Cookie, "cookie"),
        (Self::Authorization, "authorization"),
        (Self::SetCookie, "set-cookie"),
        (Self::Private, "private"),
        (Self::NoStore, "no-store"),
        (Self::NoCache, "no-cache"),
        (Self::NoLifetime, "no-lifetime"),
        (Self::Status, "status"),
        (Self::TooLarge, "too-large"),
        (Self::Stream, "stream"),
        (Self::Partial, "partial"),
        (Self::BypassCookie, "bypass-cookie"),
        (Self::BypassPath, "bypass-path"),
        (Self::BypassHeader, "bypass-header"),
        (Self::BypassRule, "bypass-rule"),
        (Self::Method, "method"),
        (Self::Request, "request"),
        (Self::UpstreamError, "upstream-error"),
        (Self::CacheError, "error"),
        (Self::Abandoned, "abandoned"),
    ];

    /// Returns the word in `Cache-Status` and in the metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// Combines the lookup's reason with why the response was not stored. The latter will cause the next miss too, so
    /// it counts, unless the cache has failed or has a page that it could not give to this client.
    pub(in crate::layer) fn or_refusal(self, refusal: Self) -> Self {
        match self {
            Self::CacheError | Self::Cookie | Self::Authorization => self,
            _ => refusal,
        }
    }
}

/// An extension of each response that the proxy's layer has got from its handler.
#[derive(Clone, Debug)]
pub struct MissCause {
    /// Why the handler ran.
    pub reason: MissReason,
    /// The names of the cookies, query parameters or headers that are involved.
    pub names: Vec<String>,
}

impl CacheLayer {
    pub(in crate::layer) fn attach_cause<B>(
        &self,
        response: &mut Response<B>,
        reason: MissReason,
        mut names: Vec<String>,
    ) {
        if self.policy.is_proxy {
            names.sort();
            names.dedup();
            response.extensions_mut().insert(MissCause { reason, names });
        }
    }
}

impl PageRequest {
    /// Returns why the result of a lookup is no hit.
    pub(in crate::layer) fn lookup_reason(&self, found: Option<&EntryLookup>, now_ms: u64) -> MissReason {
        let Some(EntryLookup { entry, writer }) = found else { return MissReason::CacheError };
        if let Some(LayerEntry::Response(stored)) = entry {
            return match self.rules.check_sharing(&stored.freshness) {
                Err(reason) => reason,
                Ok(()) if stored.freshness.has_outlived_a_lifetime(now_ms) => MissReason::Expired,
                Ok(()) => MissReason::NoCache,
            };
        }
        match self.cache.shared.seen.why_gone(&self.cache.group, writer.key(), now_ms) {
            Some(reason) => reason,
            None if writer.is_variant() => MissReason::Vary,
            None => MissReason::NotCached,
        }
    }

    /// Attaches `reason` to the response, with the names that an operator needs to act on it.
    pub(in crate::layer) fn explain<B>(&self, response: &mut Response<B>, mut reason: MissReason) {
        if !self.cache.policy.is_proxy {
            return;
        }
        let stated = sharing::vary(response.headers());
        // A header that the request lacks is not what sets it apart from the others.
        let varied = stated.iter().flatten().chain(&self.rule().actions.vary);
        let varied = Vec::from_iter(varied.filter(|name| self.request.headers.contains_key(*name)));
        if reason == MissReason::Vary && varied.contains(&&header::COOKIE) {
            reason = MissReason::Cookie;
        } else if reason == MissReason::Vary && varied.is_empty() && stated.is_some() {
            reason = MissReason::NotCached;
        }
        let names = match reason {
            MissReason::NotCached => parameter_names(self.request.uri.query().unwrap_or_default()),
            MissReason::Vary => varied.iter().map(ToString::to_string).collect(),
            MissReason::NoLifetime => unknown_header_names(&self.request.headers),
            MissReason::Cookie => cookie_names(cookies(&self.request.headers)),
            MissReason::SetCookie => {
                let lines = response.headers().get_all(header::SET_COOKIE).into_iter();
                cookie_names(lines.filter_map(|line| line.as_bytes().split(|byte| *byte == b';').next()))
            }
            _ => Vec::new(),
        };
        self.cache.attach_cause(response, reason, names);
    }
}
