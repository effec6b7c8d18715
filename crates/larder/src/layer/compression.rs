//! Compresses the proxy's text pages with gzip, once for all clients.
//!
//! A page has one entry, whatever its clients accept. It is compressed as soon as one of them accepts gzip, and from
//! then on decompressed for the few that don't. The entry keeps the application's own headers, so that revalidation
//! need not know of this. The same holds for a page that the application has compressed with gzip itself.

use std::io::{self, Read};

use bytes::Bytes;
use flate2::{
    Compression,
    bufread::{GzEncoder, MultiGzDecoder},
};
use http::{HeaderMap, HeaderValue, header};
use larder_core::{Error, ErrorKind};
use larder_net::headers::list;
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::{
    CacheLayer,
    body::LARGE_BODY_LEN,
    entry::{BodyCoding, StoredResponse},
    variants::accepts,
};

/// A smaller body fits into one packet anyway.
const COMPRESSED_LEN_MIN: usize = 1_024;

/// How many threads compress or decompress at once, each with a whole body in memory.
const THREADS_MAX: usize = 4;

/// The endings of the media types that are worth compressing, apart from `text/*`.
const TEXT_TYPES: [&str; 8] = ["json", "/xml", "+xml", "javascript", "/wasm", "/ttf", "/otf", "icon"];

/// These describe the exact bytes of a body.
const DIGEST_HEADERS: [&str; 4] = ["content-digest", "repr-digest", "digest", "content-md5"];

/// Ends the strong entity tag of a compressed page. A weak tag would do for caches, but would fail every `If-Match`.
const GZIP_TAG_END: &[u8] = b"-larder-gzip\"";

#[derive(Debug)]
pub(super) struct CodingThreads(Semaphore);

impl Default for CodingThreads {
    fn default() -> Self {
        Self(Semaphore::new(THREADS_MAX))
    }
}

impl CodingThreads {
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let _thread = self.0.acquire().await.map_err(io::Error::other)?;
        spawn_blocking(work).await?
    }
}

fn read_all(mut coder: impl Read) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    coder.read_to_end(&mut bytes)?;
    Ok(bytes.into_boxed_slice().into())
}

impl CacheLayer {
    /// Returns whether a request gets compressed pages. A range always refers to the application's own bytes.
    pub(super) fn sends_gzip(&self, request: &HeaderMap) -> bool {
        self.policy.compresses
            && accepts(request, b"gzip")
            && !request.contains_key(header::RANGE)
            && !forbids_changes(request)
    }

    /// Gives the response to `request` the coding in which it should be stored.
    pub(super) async fn recode(&self, response: &mut StoredResponse, request: &HeaderMap) {
        let may_compress = self.policy.compresses && is_compressible(&response.headers);
        let plain_len = response.body.len();
        match response.coding {
            BodyCoding::Gzip { .. } if may_compress => {}
            // A revalidation has changed the headers.
            BodyCoding::Gzip { plain_len } => {
                if let Some(plain) = self.decompress(response.body.clone(), plain_len).await {
                    response.body = plain;
                    response.coding = BodyCoding::AsSent;
                }
            }
            BodyCoding::SentAsGzip { .. } if self.may_decompress(&response.headers) => {}
            BodyCoding::SentAsGzip { .. } if accepts(request, b"gzip") => response.coding = BodyCoding::AsSent,
            BodyCoding::SentAsGzip { plain_len } => {
                if let Some(plain) = self.decompress(response.body.clone(), plain_len).await {
                    describe_as_plain(&mut response.headers);
                    response.body = plain;
                    response.coding = BodyCoding::AsSent;
                }
            }
            // A client that has not asked for gzip says nothing about what others get.
            _ if self.may_decompress(&response.headers) && accepts(request, b"gzip") => {
                let plain_len = self.measure(response.body.clone()).await;
                response.coding =
                    plain_len.map_or(BodyCoding::AsSent, |plain_len| BodyCoding::SentAsGzip { plain_len });
            }
            _ if !may_compress || plain_len < COMPRESSED_LEN_MIN => response.coding = BodyCoding::AsSent,
            _ if !self.sends_gzip(request) => response.coding = BodyCoding::Compressible,
            _ => {
                let encoder = GzEncoder::new(io::Cursor::new(response.body.clone()), Compression::default());
                let result = self.shared.coders.run(|| read_all(encoder)).await.map_err(coding_error);
                response.coding = BodyCoding::AsSent;
                if let Some(compressed) = self.or_warn(result)
                    && compressed.len() < plain_len
                {
                    response.body = compressed;
                    response.coding = BodyCoding::Gzip { plain_len };
                    response.headers.remove(header::CONTENT_LENGTH);
                }
            }
        }
    }

    /// Returns whether one entry serves all clients, even if the response to `request` varies by their encodings.
    pub(super) fn suits_all_encodings(&self, response: &StoredResponse, request: &HeaderMap) -> bool {
        let headers = &response.headers;
        let is_plain = !headers.contains_key(header::CONTENT_ENCODING);
        // The handler might compress other types for other clients, which the proxy would not do in its place.
        let loses_nothing = is_text(headers) || accepts(request, b"gzip");
        response.coding != BodyCoding::AsSent
            || (self.policy.compresses && is_plain && may_change(headers) && loses_nothing)
    }

    /// A strong entity tag names the compressed bytes. The plain ones would need a weak tag, which fails every
    /// `If-Match`, so only the application can serve them.
    fn may_decompress(&self, response: &HeaderMap) -> bool {
        let has_strong_tag = response.get(header::ETAG).is_some_and(|etag| !etag.as_bytes().starts_with(b"W/"));
        let mut encodings = list(response, &header::CONTENT_ENCODING);
        let is_gzip = encodings.next().is_some_and(|it| it.eq_ignore_ascii_case(b"gzip")) && encodings.next().is_none();
        self.policy.compresses && is_gzip && !has_strong_tag && is_text(response) && may_change(response)
    }

    /// Returns the plain length of a body, unless it is no valid gzip or would be too large for a page.
    async fn measure(&self, body: Bytes) -> Option<usize> {
        let len_max = u64::from(u32::try_from(self.stored_len_max()).unwrap_or(u32::MAX));
        let mut decoder = MultiGzDecoder::new(io::Cursor::new(body)).take(len_max + 1);
        let len = self.shared.coders.run(move || io::copy(&mut decoder, &mut io::sink())).await.ok()?;
        (len <= len_max).then_some(len as usize)
    }

    /// Returns `None` if the entry is damaged, which any writer of the group could cause.
    pub(super) async fn decompress(&self, body: Bytes, plain_len: usize) -> Option<Bytes> {
        let decoder = MultiGzDecoder::new(io::Cursor::new(body)).take(plain_len as u64);
        let plain = if plain_len < LARGE_BODY_LEN {
            read_all(decoder)
        } else {
            // The lookup has found room. Taking it now keeps a burst of requests from counting on the same room.
            let _space = self.reserve().beyond_limit(plain_len);
            self.shared.coders.run(|| read_all(decoder)).await
        };
        let plain = self.or_warn(plain.map_err(coding_error))?;
        (plain.len() == plain_len).then_some(plain)
    }
}

/// An extension of a request that resumes a download by its date. The client may have the start of a page that the
/// proxy has compressed, and the application would then continue it with plain bytes.
#[derive(Clone, Copy)]
pub struct ResumedByDate {
    /// A longer body was never cached, and so never compressed.
    len_max: usize,
}

impl ResumedByDate {
    pub(super) fn of(cache: &CacheLayer, request: &HeaderMap) -> Option<Self> {
        let is_date = !request.get(header::IF_RANGE)?.as_bytes().starts_with(b"\"");
        (is_date && cache.policy.compresses).then(|| Self { len_max: cache.stored_len_max() })
    }

    /// Returns whether `response` is a part of such a page. The client then needs the whole page instead.
    #[must_use]
    pub fn may_not_fit(self, response: &HeaderMap) -> bool {
        let range = response.get(header::CONTENT_RANGE).and_then(|range| range.to_str().ok());
        let len = range.and_then(|range| range.rsplit('/').next()?.parse().ok());
        // A 206 may leave out the type.
        let may_be_text = is_compressible(response) || !response.contains_key(header::CONTENT_TYPE);
        may_be_text && len.is_some_and(|len| (COMPRESSED_LEN_MIN..=self.len_max).contains(&len))
    }
}

fn coding_error(error: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Invalid, format!("gzip has failed on a page: {error}"))
}

fn is_compressible(response: &HeaderMap) -> bool {
    is_text(response) && may_change(response) && !response.contains_key(header::CONTENT_ENCODING)
}

fn is_text(response: &HeaderMap) -> bool {
    let content_type = response.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    media_type.starts_with("text/") || TEXT_TYPES.iter().any(|end| media_type.ends_with(end))
}

fn may_change(response: &HeaderMap) -> bool {
    !forbids_changes(response) && !DIGEST_HEADERS.iter().any(|name| response.contains_key(*name))
}

fn forbids_changes(headers: &HeaderMap) -> bool {
    list(headers, &header::CACHE_CONTROL).any(|directive| directive.eq_ignore_ascii_case(b"no-transform"))
}

/// Tells caches that the response depends on `Accept-Encoding`.
pub(super) fn vary_by_encoding(response: &mut HeaderMap) {
    if !list(response, &header::VARY).any(|name| name.eq_ignore_ascii_case(b"accept-encoding")) {
        response.append(header::VARY, const { HeaderValue::from_static("Accept-Encoding") });
    }
}

/// Adds the `Vary` that a server has left out of a compressed response, as nginx does by default. The response would
/// otherwise reach clients that can't read it.
pub(super) fn add_missing_vary(response: &mut HeaderMap, request: &HeaderMap) {
    if response.contains_key(header::CONTENT_ENCODING) && request.contains_key(header::ACCEPT_ENCODING) {
        vary_by_encoding(response);
    }
}

/// Makes the application's headers describe the compressed body.
pub(super) fn describe_as_gzip(response: &mut HeaderMap) {
    response.insert(header::CONTENT_ENCODING, const { HeaderValue::from_static("gzip") });
    response.remove(header::ACCEPT_RANGES);
    tag_as_gzip(response);
}

/// Makes the headers of the application's gzip describe the plain body. A strong entity tag names the exact bytes, so it
/// becomes a weak one.
pub(super) fn describe_as_plain(response: &mut HeaderMap) {
    response.remove(header::CONTENT_ENCODING);
    if let Some(etag) = response.get_mut(header::ETAG)
        && !etag.as_bytes().starts_with(b"W/")
        && let Ok(weak) = HeaderValue::try_from([b"W/", etag.as_bytes()].concat())
    {
        *etag = weak;
    }
}

/// Marks a strong entity tag as that of the compressed body. A weak tag stays as it is.
pub(super) fn tag_as_gzip(response: &mut HeaderMap) {
    if let Some(etag) = response.get_mut(header::ETAG)
        && let Some(start @ [b'"', ..]) = etag.as_bytes().strip_suffix(b"\"")
        && let Ok(marked) = HeaderValue::try_from([start, GZIP_TAG_END].concat())
    {
        *etag = marked;
    }
}

/// Returns whether a client asks about the compressed form of a page.
pub(super) fn has_gzip_tag(request: &HeaderMap) -> bool {
    list(request, &header::IF_NONE_MATCH).any(|tag| tag.ends_with(GZIP_TAG_END))
}

/// Returns the application's own entity tag, if `tag` is that of a page that the proxy has compressed.
pub(super) fn plain_tag(tag: &[u8]) -> Option<Vec<u8>> {
    Some([tag.strip_suffix(GZIP_TAG_END)?, b"\""].concat())
}

/// Gives the conditions of a request the entity tags that the application knows.
pub fn restore_entity_tags(request: &mut HeaderMap) {
    for name in [header::IF_MATCH, header::IF_NONE_MATCH] {
        if list(request, &name).any(|tag| tag.ends_with(GZIP_TAG_END)) {
            let tags = Vec::from_iter(list(request, &name).map(|tag| plain_tag(tag).unwrap_or_else(|| tag.to_vec())));
            if let Ok(tags) = HeaderValue::try_from(tags.join(&b", "[..])) {
                request.insert(name, tags);
            }
        }
    }
}
