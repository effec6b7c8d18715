//! Loads a key from an HTTP origin with GET.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{
    HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Uri,
    header::{CONTENT_ENCODING, CONTENT_TYPE},
    response::Parts,
};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper_util::client::legacy;
use larder_core::{
    Error, Excerpt, Found, GroupConfig, LoadError, LoadRequest, Loaded, Loader, Reuse, Value, store::TagList,
};
use larder_net::freshness::is_failure;

use super::{
    HttpOrigin,
    cache_policy::{CacheControlUse, CachePolicy},
    default_headers, drain, gzip, older_snapshots, redirect, requested_pause, validator, with_body,
};
use crate::{certificate_advice, describe_unreached, root_cause, too_large};

impl Loader for HttpOrigin {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move { Ok(self.get(&request).await?) })
    }

    fn definition(&self) -> Option<String> {
        Some(self.definition.clone())
    }

    fn source_id(&self, salt: u64) -> Option<Vec<u8>> {
        Some(self.source.id(salt))
    }

    fn accepts_from_older_snapshot(&self, value: &Value, age: Duration, was_put: bool) -> bool {
        older_snapshots::accepts(self, value, age, was_put)
    }

    fn blocking_cookies(&self) -> Option<String> {
        self.privacy.blocking_cookies()
    }

    fn address(&self) -> Option<&str> {
        Some(self.url.authority())
    }

    fn sets_stale_windows(&self) -> bool {
        self.cache_control == CacheControlUse::Decides
    }

    fn yields_to_zero_negative_ttl(&self) -> bool {
        true
    }

    fn has_queries_in_keys(&self) -> bool {
        self.url.is_reserved
    }

    fn only_shortens_lifetimes(&self) -> bool {
        self.cache_control == CacheControlUse::Shortens
    }
}

impl HttpOrigin {
    async fn get(&self, request: &LoadRequest) -> Result<Loaded, Error> {
        let url = self.url.for_key(&request.key)?;
        let validator = request.previous.as_ref().and_then(Value::validator);
        let condition = validator.and_then(validator::conditional_header);
        let cached = request.previous.as_ref().filter(|_| condition.is_some());
        let mut response = self.send_get(&url, &url, condition).await?;
        if response.status() == StatusCode::NOT_MODIFIED
            && let Some((cached, validator)) = cached.zip(validator)
        {
            let (head, body) = response.into_parts();
            drain(body).await;
            if validator::is_confirmed(validator, &head.headers) {
                return self.renew(cached, &head.headers);
            }
            response = self.send_get(&url, &url, None).await?;
        }
        if self.is_redirect(response.status()) {
            return Box::pin(self.follow(&url, response, request.value_len_max)).await;
        }
        self.interpret(response, request.value_len_max).await
    }

    /// Sends a GET of `url`, to which a load of `first` has led.
    async fn send_get(
        &self,
        first: &Uri,
        url: &Uri,
        condition: Option<(HeaderName, HeaderValue)>,
    ) -> Result<Response<Incoming>, Error> {
        let (client, mut headers) = match &self.anonymous_client {
            Some(anonymous) if !redirect::is_same_host(first, url) => (anonymous, default_headers()),
            _ => (&self.client, self.request_headers()),
        };
        headers.extend(condition);
        let mut request = Request::new(Full::default());
        (*request.uri_mut(), *request.headers_mut()) = (url.clone(), headers);
        client.request(request).await.map_err(|error| self.request_error(&error))
    }

    fn is_redirect(&self, status: StatusCode) -> bool {
        redirect::is_redirect(status) && !self.is_not_found(status)
    }

    fn is_not_found(&self, status: StatusCode) -> bool {
        matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE) || self.not_found_statuses.contains(&status.as_u16())
    }

    /// Follows the redirect in `response`, and further ones. The result lives no longer than any of them.
    async fn follow(&self, first: &Uri, mut response: Response<Incoming>, len_max: usize) -> Result<Loaded, Error> {
        let (mut url, mut count, mut ttls) = (first.clone(), 0, Vec::new());
        let mut redirected = Redirected::default();
        // Another host's failure says nothing about the origin.
        let blame = |url: &Uri, error: Error| match url.authority() {
            Some(host) if !error.is_about_one_key() && !redirect::is_same_host(first, url) => {
                Error::new(error.kind(), format!("after a redirect to {host}: {error}")).about_one_key()
            }
            _ => error,
        };
        while self.is_redirect(response.status()) {
            let (head, body) = response.into_parts();
            drain(body).await;
            count += 1;
            let policy = self.policy(&head.headers);
            redirected.is_private |= self.is_private(&head.headers);
            redirected.no_store |= policy.reuse.no_store;
            let (ttl, is_permanent) = (policy.ttl, matches!(head.status.as_u16(), 301 | 308));
            if ttl.is_some() || !is_permanent {
                ttls.push(ttl);
            }
            let target = self.redirects.target(first, &url, count, &head.headers);
            url = target
                .map_err(|hint| self.origin_error(format_args!("answered {}; {hint}", head.status)).about_one_key())?;
            response = self.send_get(first, &url, None).await.map_err(|error| blame(&url, error))?;
        }
        response.extensions_mut().insert(redirected);
        let Loaded { found, ttl } = self.interpret(response, len_max).await.map_err(|error| blame(&url, error))?;
        let redirects_last = ttls.iter().flatten().min().copied();
        ttls.push(ttl);
        let shortest = ttls.iter().flatten().min().copied();
        Ok(match found {
            // An expiry would cancel the group's stale windows, so a step without a lifetime counts as the default ttl.
            Found::Value(value) if ttls.contains(&None) && self.only_shortens_lifetimes() => {
                let ttl = shortest.min(GroupConfig::default().loaded_ttl());
                Loaded { found: Found::Value(value.with_expiry(redirects_last)), ttl }
            }
            // A step without a lifetime has the group's ttl.
            Found::Value(value) if ttls.contains(&None) => Loaded::value(value.with_expiry(shortest)),
            // The stale windows end with the redirects too.
            Found::Value(value) => Loaded { found: Found::Value(value.with_expiry(redirects_last)), ttl: shortest },
            // Either this lifetime or `negative_ttl` may be the shorter one.
            Found::Nothing if ttls.contains(&None) => Loaded { found, ttl: shortest.map(|_| Duration::ZERO) },
            found => Loaded { found, ttl: shortest },
        })
    }

    /// Turns a final response into the result of the load.
    async fn interpret(&self, response: Response<Incoming>, len_max: usize) -> Result<Loaded, Error> {
        let (head, body) = response.into_parts();
        let status = head.status;
        let redirected = head.extensions.get().copied().unwrap_or_default();
        let policy = || self.apply_privacy(self.policy(&head.headers), &head.headers, redirected);
        if matches!(status.as_u16(), 200 | 203 | 204) && !self.is_not_found(status) {
            let value = self.read_value(&head, body, len_max).await?;
            return self.describe(value, &head.headers, policy());
        }
        let text = drain(body).await;
        if self.is_not_found(status) {
            return Ok(Loaded { found: Found::Nothing, ttl: policy().ttl });
        }
        let error = with_body(self.origin_error(format_args!("answered {status}: see its log")), &text);
        if let Some(after) = requested_pause(status, &head.headers) {
            return Err(error.leave_origin_alone(after));
        }
        Err(if is_failure(status) { error } else { error.withdrawing_key() })
    }

    /// Updates a cached value from the headers of a 304.
    fn renew(&self, cached: &Value, headers: &HeaderMap) -> Result<Loaded, Error> {
        let policy = self.filter_directives(CachePolicy::after_revalidation(cached, headers, self.cache_control));
        let policy = self.apply_privacy(policy, headers, Redirected::default());
        let Loaded { found, ttl } = self.describe(cached.clone(), headers, policy)?;
        let rules = |value: &Value| (value.reuse(), value.max_age_seconds());
        let is_same = matches!(&found, Found::Value(value) if rules(value) == rules(cached) && value == cached);
        Ok(Loaded { found: if is_same { Found::Unchanged } else { found }, ttl })
    }

    /// Gives a value the metadata that a 304 can change too.
    fn describe(&self, value: Value, headers: &HeaderMap, policy: CachePolicy) -> Result<Loaded, Error> {
        let value = self.metadata.keep(value, headers)?;
        let Some(tags) = self.metadata.tags(&value, headers) else {
            if let Some(skipped) = self.log_limit.admit(()) {
                tracing::warn!(origin = %self.url, skipped, "a response has more than {} tags and is not cached: send fewer tags", TagList::LEN_MAX);
            }
            // With a validator it would be kept for revalidation, and a 304 need not repeat the tags.
            let mut bare = Value::new(Bytes::copy_from_slice(&value)).with_header_lines(value.header_lines());
            if let Some(content_type) = value.content_type() {
                bare = bare.with_content_type(content_type);
            }
            let reuse = Reuse { no_store: policy.reuse.no_store, ..CachePolicy::PRIVATE.reuse };
            return Ok(Loaded::value(bare.with_reuse(reuse)).with_ttl(Duration::ZERO));
        };
        let max_age = policy.max_age_seconds.filter(|_| value.validator().is_some());
        let value = value.with_tag_list(tags).with_reuse(policy.reuse).with_max_age_seconds(max_age);
        Ok(Loaded { found: Found::Value(value), ttl: policy.ttl })
    }

    fn policy(&self, headers: &HeaderMap) -> CachePolicy {
        self.filter_directives(CachePolicy::from_headers(headers, self.cache_control).unwrap_or_default())
    }

    /// Keeps a value from being shared if its response, or a redirect to it, is meant for one client.
    fn apply_privacy(&self, policy: CachePolicy, headers: &HeaderMap, redirected: Redirected) -> CachePolicy {
        // A 304 need not repeat the `no-store` that `policy` has from the cached value.
        let was_private = policy.reuse.no_store && self.cache_control != CacheControlUse::Ignored;
        if redirected.is_private || was_private || self.is_private(headers) {
            return CachePolicy::PRIVATE;
        }
        CachePolicy {
            reuse: Reuse { no_store: policy.reuse.no_store || redirected.no_store, ..policy.reuse },
            ..policy
        }
    }

    fn is_private(&self, headers: &HeaderMap) -> bool {
        self.cache_control != CacheControlUse::Ignored && self.privacy.is_private(headers)
    }

    /// Reduces the response's caching directives to those that the configuration honours.
    fn filter_directives(&self, CachePolicy { ttl, reuse, max_age_seconds }: CachePolicy) -> CachePolicy {
        if self.cache_control == CacheControlUse::Ignored {
            let Reuse { no_store, clients_keep, .. } = reuse;
            return CachePolicy {
                ttl: None,
                max_age_seconds: None,
                reuse: Reuse { no_store, clients_keep, ..Reuse::default() },
            };
        }
        // A client limit equal to the TTL is redundant, because clients never cache past the TTL. Keep a zero limit,
        // though: such a value is cached only for revalidation.
        let is_implied = reuse.clients_keep == ttl && ttl != Some(Duration::ZERO);
        CachePolicy {
            ttl,
            max_age_seconds,
            reuse: Reuse { clients_keep: reuse.clients_keep.filter(|_| !is_implied), ..reuse },
        }
    }

    /// Builds a value from the body and headers of a 200 response.
    async fn read_value(&self, parts: &Parts, body: Incoming, len_max: usize) -> Result<Value, Error> {
        let mut value = Value::new(self.read_decoded(&parts.headers, body, len_max).await?);
        let text = |name| parts.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        if let Some(content_type) = text(CONTENT_TYPE) {
            value = value.with_content_type(content_type);
        }
        if let Some(validator) = validator::from_headers(&parts.headers)
            && parts.extensions.get::<Redirected>().is_none()
        {
            value = value.with_validator(validator);
        }
        Ok(value)
    }

    /// Reads a body and undoes its `Content-Encoding`.
    async fn read_decoded(&self, headers: &HeaderMap, body: Incoming, len_max: usize) -> Result<Bytes, Error> {
        let lines: Vec<&[u8]> = headers.get_all(CONTENT_ENCODING).iter().map(HeaderValue::as_bytes).collect();
        let encoding = lines.join(&b',').to_ascii_lowercase();
        let decoded = match &*encoding {
            _ if body.is_end_stream() => Some(Bytes::new()),
            b"" | b"identity" => Some(self.read_body(body, len_max).await?),
            b"gzip" | b"x-gzip" => match self.read_body(body, gzip::packed_len_max(len_max)).await {
                Err(error) if error.is_too_large() => return Err(too_large(len_max)),
                packed => gzip::unpack(packed?, len_max).await?,
            },
            _ => None,
        };
        decoded.ok_or_else(|| {
            let name = Excerpt(encoding.escape_ascii());
            self.origin_error(format_args!("answered in the encoding \"{name}\": make it send valid gzip or none"))
                .about_one_key()
        })
    }

    /// Reads a body of at most `len_max` bytes. Copies the data, because hyper's chunks would keep a larger buffer
    /// alive.
    async fn read_body(&self, mut body: Incoming, len_max: usize) -> Result<Bytes, Error> {
        let len_min = body.size_hint().lower();
        if len_min > len_max as u64 {
            return Err(too_large(len_max));
        }
        let mut bytes = Vec::with_capacity(usize::try_from(len_min).unwrap_or(len_max));
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| self.incomplete_response_error(&error))?;
            let Ok(data) = frame.into_data() else { continue };
            if data.len() > len_max - bytes.len() {
                return Err(too_large(len_max));
            }
            bytes.extend_from_slice(&data);
        }
        Ok(bytes.into_boxed_slice().into())
    }

    fn request_error(&self, error: &legacy::Error) -> Error {
        // In TLS 1.3, a server refuses a client's certificate only after the handshake.
        if error.is_connect() || certificate_advice(error).is_some() {
            return self.origin_error(format_args!("{}", describe_unreached(error)));
        }
        self.incomplete_response_error(error)
    }

    fn incomplete_response_error(&self, error: &dyn std::error::Error) -> Error {
        self.origin_error(format_args!("did not complete its response ({}): see its log", root_cause(error)))
    }

    pub(super) fn origin_error(&self, detail: std::fmt::Arguments<'_>) -> Error {
        Error::origin(format_args!("the origin {} {detail}", self.url))
    }
}

/// Marks the response at the end of redirects. Its validator means nothing at the key's own URL.
#[derive(Clone, Copy, Default)]
struct Redirected {
    /// Whether any of the redirects was meant for one client.
    is_private: bool,
    /// Whether any of them forbade clients to store it.
    no_store: bool,
}
