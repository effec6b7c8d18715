//! Takes one request through the cache and, if necessary, the handler.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header, request::Parts,
};
use http_body::Body;
use larder_core::Error;

use super::{
    CacheBody, CacheLayer,
    entry::{EntryKey, StoredResponse},
    lookup::{EntryLookup, EntryWriter},
    rules::{self, RequestRules},
};

/// Request headers that only the handler can act on.
const BYPASS_HEADERS: [HeaderName; 4] = [header::RANGE, header::IF_MATCH, header::IF_UNMODIFIED_SINCE, header::UPGRADE];

/// The headers that describe a body, which a 304 does not have.
const BODY_HEADERS: [HeaderName; 4] =
    [header::CONTENT_LENGTH, header::CONTENT_TYPE, header::CONTENT_ENCODING, header::CONTENT_LANGUAGE];

/// Answers `request` from the cache, or by calling `handler`.
pub(super) async fn respond<In, Out, E, F>(
    cache: Arc<CacheLayer>,
    request: Request<In>,
    handler: impl FnOnce(Request<In>) -> F,
) -> Result<Response<CacheBody<Out>>, E>
where
    In: Body,
    Out: Body<Data = Bytes>,
    F: Future<Output = Result<Response<Out>, E>>,
{
    let (mut parts, body) = request.into_parts();
    let key = cache.uri_key(host(&parts), path_and_query(target(&parts)));
    // The body is not part of the key, so a response that may depend on it cannot be cached.
    let has_body = may_have_body(&parts, &body);
    let call = |parts| {
        let response = handler(Request::from_parts(parts, body));
        async { Ok(response.await?.map(CacheBody::unread)) }
    };
    if !parts.method.is_safe() {
        let host = host(&parts).to_vec();
        let mut invalidation = PendingInvalidation { cache: cache.clone(), keys: vec![key] };
        let response = call(parts).await?;
        invalidation.finish(&host, response.status(), response.headers()).await;
        return Ok(with_status(response, "fwd=method"));
    }
    if !matches!(parts.method, Method::GET | Method::HEAD) {
        return Ok(with_status(call(parts).await?, "fwd=method"));
    }
    if has_body
        || has_two_hosts(&parts)
        || is_rewritten(&parts)
        || BYPASS_HEADERS.iter().any(|name| parts.headers.contains_key(name))
    {
        return Ok(with_status(call(parts).await?, "fwd=bypass"));
    }

    let rules = RequestRules::new(&cache, &parts.headers);
    let may_fill = parts.method == Method::GET && !rules.directives.no_store && !rules.directives.only_if_cached;
    let (stored, writer) = match log_failure(&cache, cache.in_time(cache.lookup(key, &parts.headers, may_fill)).await) {
        Some(EntryLookup { response, writer }) => (response, Some(writer)),
        None => (None, None),
    };
    let now_ms = cache.now_ms();
    let reason = match (stored, &writer) {
        (Some(stored), _) if stored.freshness.ttl(now_ms).is_zero() => "fwd=stale",
        (Some(stored), _) if rules.may_share(&stored.freshness) && rules.accepts(&stored.freshness, now_ms) => {
            return Ok(hit(stored, &parts, now_ms));
        }
        (Some(_), _) => "fwd=request",
        (None, Some(writer)) if writer.is_variant() => "fwd=vary-miss",
        (None, Some(_)) => "fwd=uri-miss",
        (None, None) => "fwd=miss; detail=error",
    };
    if rules.directives.only_if_cached {
        let mut response = Response::new(CacheBody::whole(Bytes::new()));
        *response.status_mut() = StatusCode::GATEWAY_TIMEOUT;
        return Ok(with_status(response, "detail=only-if-cached"));
    }
    let Some(mut writer) = writer.filter(EntryWriter::can_write) else {
        return Ok(with_status(call(parts).await?, reason));
    };

    let (request, has_ticket) = (parts.headers.clone(), writer.has_ticket());
    if has_ticket {
        // The waiters need a whole response, so the layer evaluates this client's conditions itself.
        parts.headers.remove(header::IF_NONE_MATCH);
        parts.headers.remove(header::IF_MODIFIED_SINCE);
    }
    let mut result = call(parts).await;
    let is_stored = match &mut result {
        Ok(response) => store(&cache, &mut writer, &rules, &request, response, now_ms).await.is_some(),
        Err(_) => false,
    };
    log_failure(&cache, cache.in_time(writer.release_waiters(&cache)).await);
    let response = if has_ticket { apply_conditions(result?, &request) } else { result? };
    Ok(with_status(response, &format!("{reason}{}", if is_stored { "; stored" } else { "" })))
}

/// Stores the handler's response. Returns `None` if the rules, its body or a failure prevent that.
async fn store<B: Body<Data = Bytes>>(
    cache: &CacheLayer,
    writer: &mut EntryWriter,
    rules: &RequestRules,
    request: &HeaderMap,
    response: &mut Response<CacheBody<B>>,
    called_ms: u64,
) -> Option<()> {
    let (status, now_ms) = (response.status(), cache.now_ms());
    let freshness = rules::freshness(status, response.headers(), cache.default_ttl, called_ms..now_ms)?;
    let vary = rules::vary(response.headers())?;
    let declared_len = response.headers().get(header::CONTENT_LENGTH).and_then(|len| len.to_str().ok()?.parse().ok());
    // A body of unknown length may be a stream of events, which must not be held back.
    let len = response.body().size_hint().upper().or(declared_len)?;
    let len_max = cache.body_len_max.min(cache.group.config().value_len_max);
    if !rules.may_share(&freshness) || len > len_max as u64 {
        return None;
    }
    let body = response.body_mut().buffer(len_max, cache.fill_time).await?;
    // A body that ended early must not be served as a whole one (RFC 9111, section 3.3).
    if declared_len.is_some_and(|len| len != body.len() as u64) {
        return None;
    }
    let stored = StoredResponse { freshness, status, headers: rules::stored_headers(response.headers(), now_ms), body };
    log_failure(cache, cache.in_time(writer.store(cache, stored, &vary, request)).await)?.then_some(())
}

fn hit<B: Body<Data = Bytes>>(stored: StoredResponse, request: &Parts, now_ms: u64) -> Response<CacheBody<B>> {
    let StoredResponse { freshness, status, mut headers, body } = stored;
    headers.insert(header::AGE, freshness.age(now_ms).as_secs().into());
    if status != StatusCode::NO_CONTENT {
        headers.insert(header::CONTENT_LENGTH, body.len().into());
    }
    let mut response =
        Response::new(CacheBody::whole(if request.method == Method::HEAD { Bytes::new() } else { body }));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    with_status(apply_conditions(response, &request.headers), &format!("hit; ttl={}", freshness.ttl(now_ms).as_secs()))
}

/// Turns a response into a 304 if the client already has it.
fn apply_conditions<B: Body<Data = Bytes>>(
    mut response: Response<CacheBody<B>>,
    request: &HeaderMap,
) -> Response<CacheBody<B>> {
    if rules::is_not_modified(request, response.status(), response.headers()) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = CacheBody::whole(Bytes::new());
        for name in BODY_HEADERS {
            response.headers_mut().remove(name);
        }
    }
    response
}

/// Appends this cache's member to `Cache-Status` (RFC 9211).
fn with_status<B>(mut response: Response<B>, parameters: &str) -> Response<B> {
    if let Ok(status) = HeaderValue::try_from(format!("larder; {parameters}")) {
        response.headers_mut().append(header::CACHE_STATUS, status);
    }
    response
}

fn log_failure<T>(cache: &CacheLayer, result: Result<T, Error>) -> Option<T> {
    result.inspect_err(|error| cache.warn(error, "the response cache failed, so the handler answers")).ok()
}

/// Returns the URI that the client sent. A nested axum router removes its prefix from the request's own.
fn target(request: &Parts) -> &Uri {
    #[cfg(feature = "axum")]
    if let Some(axum::extract::OriginalUri(uri)) = request.extensions.get() {
        return uri;
    }
    &request.uri
}

/// Returns whether a middleware changed more of the URI than its prefix. The key then does not say what the handler sees:
/// `/me` may stand for another user in each request.
fn is_rewritten(request: &Parts) -> bool {
    let (sent, own) = (target(request), &request.uri);
    sent.query() != own.query() || !(sent.path().ends_with(own.path()) || own.path() == "/")
}

fn host(request: &Parts) -> &[u8] {
    let authority = target(request).authority().map(|authority| authority.as_str().as_bytes());
    authority.or_else(|| request.headers.get(header::HOST).map(HeaderValue::as_bytes)).unwrap_or_default()
}

/// A middleware that wraps a body may hide that it is empty. In HTTP/1, the headers still tell.
fn may_have_body(request: &Parts, body: &impl Body) -> bool {
    let is_announced = request.headers.contains_key(header::TRANSFER_ENCODING)
        || request.headers.get(header::CONTENT_LENGTH).is_some_and(|len| len != "0");
    let size = body.size_hint();
    let is_empty = body.is_end_stream() || size.upper() == Some(0);
    !is_empty && (is_announced || size.lower() > 0 || request.version >= Version::HTTP_2)
}

/// Returns whether `Host` differs from the host in the key. A handler that read it would poison the other host's entry.
fn has_two_hosts(request: &Parts) -> bool {
    request.headers.get_all(header::HOST).iter().any(|other| !other.as_bytes().eq_ignore_ascii_case(host(request)))
}

fn path_and_query(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", |path| path.as_str())
}

/// The keys that an unsafe request may have made stale (RFC 9111, section 4.4). If the request is cancelled or the
/// handler fails, the change may still have happened, so dropping this invalidates them in the background.
struct PendingInvalidation {
    cache: Arc<CacheLayer>,
    keys: Vec<EntryKey>,
}

impl PendingInvalidation {
    /// Invalidates the target and the URIs on the same host that the response names, unless it reports an error.
    async fn finish(&mut self, host: &[u8], status: StatusCode, response: &HeaderMap) {
        if status.is_success() || status.is_redirection() {
            let named = [header::LOCATION, header::CONTENT_LOCATION].into_iter();
            let named = named.filter_map(|name| Uri::try_from(response.get(name)?.as_bytes()).ok());
            let local = named
                .filter(|uri| uri.authority().is_none_or(|other| other.as_str().as_bytes().eq_ignore_ascii_case(host)));
            self.keys.extend(local.map(|uri| self.cache.uri_key(host, path_and_query(&uri))));
            invalidate(&self.cache, &self.keys).await;
        }
        self.keys.clear();
    }
}

impl Drop for PendingInvalidation {
    fn drop(&mut self) {
        if !self.keys.is_empty() {
            let (cache, keys) = (self.cache.clone(), std::mem::take(&mut self.keys));
            larder_core::internal::runtime_of(self.cache.group.node())
                .spawn(async move { invalidate(&cache, &keys).await });
        }
    }
}

async fn invalidate(cache: &CacheLayer, keys: &[EntryKey]) {
    for result in join_all(keys.iter().map(|key| cache.group.invalidate(key, cache.timeout))).await {
        if let Err(error) = result {
            cache.warn(&error, "an invalidation failed, so a cached response may be stale until it expires");
        }
    }
}
