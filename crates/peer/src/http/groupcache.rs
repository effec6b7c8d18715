//! Serves `/_groupcache/{group}/{key}` as golang/groupcache does, with extra [`headers`] for Larder peers.
//!
//! This module opens no socket. The HTTP server calls [`serve`] for every path that starts with [`PREFIX`], regardless
//! of the method.

use std::time::Duration;

use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use larder_core::{
    Clock, Error, ErrorKind, Key, PeerService,
    peer::{PeerMeta, PeerResponse, ReceivedGet},
};
use tokio::time::Instant;

pub use super::message::Body;
use super::{headers, message, path};

/// The path prefix of the groupcache protocol.
pub const PREFIX: &str = "/_groupcache/";

/// Handles one request from a peer.
///
/// `raw_path` is the percent-encoded request path without the query. It is decoded once and split at the first `/`
/// after [`PREFIX`], so keys may contain `/` but group names may not.
pub async fn serve(
    service: &dyn PeerService,
    clock: &dyn Clock,
    raw_path: &str,
    request: &HeaderMap,
) -> Response<Body> {
    let answer = match parse_request(raw_path, request) {
        Ok(peer_request) => service.serve_get(peer_request).await,
        Err(error) => Err(error),
    };
    match answer {
        // The requester would reject the oversized headers and consider this node broken.
        Ok(PeerResponse::Found { value: Some(value), .. })
            if value.shaped_content_type().is_some_and(|media_type| media_type.len() > headers::VALUE_TYPE_LEN_MAX) =>
        {
            let message = "the value's media type is too long to send to another node: use a shorter one";
            error_response(&Error::new(ErrorKind::TooLarge, message))
        }
        Ok(PeerResponse::Found { value: Some(value), meta, .. }) => {
            let expire = meta.and_then(|meta| meta.ttl_left).map(|time_left| expiry_unix_ns(clock, time_left));
            let mut response = Response::new(Body::value(value.to_bytes(), expire));
            let headers = response.headers_mut();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(message::MEDIA_TYPE));
            if let Some(media_type) =
                value.shaped_content_type().and_then(|it| HeaderValue::from_bytes(it.as_bytes()).ok())
            {
                headers.insert(headers::VALUE_TYPE, media_type);
            }
            headers::put_header_lines(headers, value.header_lines());
            if let Some(reuse) = headers::format_reuse(value.reuse()) {
                headers.insert(header::CACHE_CONTROL, reuse);
            }
            with_meta(response, meta.as_ref())
        }
        Ok(PeerResponse::Found { value: None, meta, .. }) => {
            with_meta(text_error(StatusCode::NOT_FOUND, headers::NOT_FOUND, "no such key"), meta.as_ref())
        }
        // The protocol cannot express these results. A service created for HTTP serves the key instead of returning
        // them.
        Ok(PeerResponse::NotOwner { .. } | PeerResponse::NotHeld) => error_response(&Error::new(
            ErrorKind::OwnerUnreachable,
            "the node that was asked is not the key's owner: check that all nodes have the same members",
        )),
        Err(error) => error_response(&error),
    }
}

/// Returns the group that [`serve`] would read from, or nothing if `raw_path` is malformed.
#[must_use]
pub fn group_of(raw_path: &str) -> Vec<u8> {
    let path = path::decode(raw_path).unwrap_or_default();
    split_path(&path).map(|(group, _)| group.to_vec()).unwrap_or_default()
}

/// Splits a decoded path into the group and the key.
fn split_path(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = path.strip_prefix(PREFIX.as_bytes())?;
    let slash = rest.iter().position(|&byte| byte == b'/')?;
    Some((&rest[..slash], &rest[slash + 1..]))
}

fn parse_request(raw_path: &str, request: &HeaderMap) -> Result<ReceivedGet, Error> {
    let invalid = |message: &str| Error::new(ErrorKind::Invalid, message);
    let path = path::decode(raw_path).ok_or_else(|| invalid("bad request: a % without two hexadecimal digits"))?;
    let (group, key) = split_path(&path).ok_or_else(|| invalid("bad request"))?;
    let group = str::from_utf8(group).map_err(|_| invalid("bad request: the group is not UTF-8"))?;
    Ok(ReceivedGet {
        asker: None,
        group: group.into(),
        key: Key::copy_from(key)?,
        asked_as: headers::parse_role(request).ok_or_else(|| invalid("the Larder-Asked-As header is unknown"))?,
        deadline: Instant::now() + headers::timeout(request)?,
    })
}

/// Maps an error to the statuses that Go nodes use: 400, 404 for an unknown group, and otherwise 500. Larder nodes read
/// the exact kind from a header.
fn error_response(error: &Error) -> Response<Body> {
    let status = match error.kind() {
        ErrorKind::Invalid | ErrorKind::TooLarge => StatusCode::BAD_REQUEST,
        ErrorKind::UnknownGroup => StatusCode::NOT_FOUND,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    let mut response = text_error(status, error.kind().slug(), error.message());
    if let Some(after) = error.retry_after() {
        response.headers_mut().insert(header::RETRY_AFTER, headers::retry_after(after));
    }
    response
}

/// Builds a plain-text error response in the format of Go's `http.Error`.
fn text_error(status: StatusCode, slug: &'static str, message: &str) -> Response<Body> {
    let mut response = Response::new(Body::text(format!("{message}\n")));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(headers::ERROR, HeaderValue::from_static(slug));
    response
}

fn with_meta(mut response: Response<Body>, meta: Option<&PeerMeta>) -> Response<Body> {
    if let Some(meta) = meta {
        headers::put_meta(response.headers_mut(), meta);
    }
    response
}

/// Returns the expiry time in Unix nanoseconds. Forks of groupcache cache the value until then.
fn expiry_unix_ns(clock: &dyn Clock, time_left: Duration) -> i64 {
    let now = Duration::from_millis(clock.wall_ms());
    i64::try_from(now.saturating_add(time_left).as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use http_body_util::BodyExt;
    use larder_core::{
        Value, Version,
        peer::{PeerWrite, ReceiverRole},
        testing::peer::{EchoNode, found},
    };
    use larder_testkit::clock::FrozenClock;

    use super::*;

    /// A clock fixed at 2001-09-09T01:46:40Z.
    const CLOCK: FrozenClock = FrozenClock(1_000_000_000_000);

    /// A service that returns a fixed response and records the last request.
    struct StubService(Result<PeerResponse, Error>, parking_lot::Mutex<Option<ReceivedGet>>);

    impl PeerService for StubService {
        fn serve_get(&self, peer_request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
            self.1.lock().replace(peer_request);
            Box::pin(async { self.0.clone() })
        }

        fn write(&self, _: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
            unreachable!("this protocol has no writes")
        }
    }

    fn stub(answer: Result<PeerResponse, Error>) -> StubService {
        StubService(answer, parking_lot::Mutex::default())
    }

    async fn send_get(service: &dyn PeerService, path: &str) -> (StatusCode, HeaderMap, Bytes) {
        let (head, body) = serve(service, &CLOCK, path, &HeaderMap::new()).await.into_parts();
        (head.status, head.headers, body.collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn a_path_is_decoded_once_and_split_at_its_first_slash() {
        for (path, key) in [
            ("/_groupcache/g/k", &b"k"[..]),
            ("/_groupcache/g/a/b//c/..", b"a/b//c/.."),
            ("/_groupcache/g//", b"/"),
            ("/_groupcache/g%2Fa%2Fb/c", b"a/b/c"),
            ("/%5Fgroupcache/%67/a+b%2B%252B", b"a+b+%2B"),
            ("/_groupcache/g/%FF%00%0A", b"\xff\0\n"),
        ] {
            let (status, headers, body) = send_get(&EchoNode, path).await;
            assert_eq!(
                (status, &headers[header::CONTENT_TYPE]),
                (StatusCode::OK, &HeaderValue::from_static(message::MEDIA_TYPE))
            );
            assert_eq!(message::decode(body).unwrap(), key, "{path}");
        }
    }

    #[tokio::test]
    async fn path_without_a_valid_key_is_a_bad_request() {
        let too_long = format!("/_groupcache/g/{}", "k".repeat(1025));
        let paths =
            ["/_groupcache/", "/_groupcache/g", "/_groupcache/g/", "/_groupcache/g/%", "/_groupcache/%FF/k", &too_long];
        for path in paths {
            let (status, headers, body) = send_get(&EchoNode, path).await;
            assert_eq!(status, StatusCode::BAD_REQUEST, "{path}");
            assert_eq!(headers[header::CONTENT_TYPE], "text/plain; charset=utf-8");
            assert_eq!(body.last(), Some(&b'\n'));
        }
        assert_eq!(send_get(&EchoNode, "/_groupcache/g").await.2, "bad request\n");
    }

    #[tokio::test]
    async fn request_without_larder_headers_uses_the_defaults() {
        let node = stub(Err(Error::origin("down")));
        send_get(&node, "/_groupcache/users/k").await;
        let peer_request = node.1.into_inner().unwrap();
        assert_eq!((&*peer_request.group, peer_request.asked_as), ("users", ReceiverRole::Owner));
        let time_left = peer_request.deadline - Instant::now();
        assert!(time_left <= headers::TIMEOUT_DEFAULT && time_left > headers::TIMEOUT_DEFAULT / 2);
    }

    #[tokio::test]
    async fn malformed_headers_are_a_bad_request() {
        for (name, value) in [(headers::ASKED_AS, "cook"), (headers::TIMEOUT_MS, "soon")] {
            let request = HeaderMap::from_iter([(name, HeaderValue::from_static(value))]);
            let response = serve(&EchoNode, &CLOCK, "/_groupcache/g/k", &request).await;
            assert_eq!(response.status(), StatusCode::BAD_REQUEST);
        }
    }

    #[tokio::test]
    async fn a_go_node_sees_400_404_and_500() {
        for kind in ErrorKind::ALL {
            let (status, headers, body) = send_get(&stub(Err(Error::new(kind, "it failed"))), "/_groupcache/g/k").await;
            let expected = match kind {
                ErrorKind::Invalid | ErrorKind::TooLarge => 400,
                ErrorKind::UnknownGroup => 404,
                _ => 500,
            };
            assert_eq!((status.as_u16(), &body[..]), (expected, &b"it failed\n"[..]), "{kind:?}");
            assert_eq!(headers[headers::ERROR], kind.slug());
        }
        let nothing = PeerResponse::Found { value: None, meta: None, lease: None };
        let (status, headers, _) = send_get(&stub(Ok(nothing)), "/_groupcache/g/k").await;
        assert_eq!((status.as_u16(), headers[headers::ERROR].as_bytes()), (404, &b"not-found"[..]));
        let members = larder_core::Members::default();
        let (status, ..) = send_get(&stub(Ok(PeerResponse::NotOwner { members, to: None })), "/_groupcache/g/k").await;
        assert_eq!(status.as_u16(), 500);
    }

    #[tokio::test]
    async fn oversized_media_type_is_an_error() {
        let typed = |len: usize| Ok(found(Value::from("v").with_content_type("t".repeat(len))));
        let (status, headers, _) = send_get(&stub(typed(headers::VALUE_TYPE_LEN_MAX)), "/_groupcache/g/k").await;
        assert_eq!((status.as_u16(), headers[headers::VALUE_TYPE].len()), (200, headers::VALUE_TYPE_LEN_MAX));
        let (_, headers, _) = send_get(&stub(typed(headers::VALUE_TYPE_LEN_MAX + 1)), "/_groupcache/g/k").await;
        assert_eq!(headers[headers::ERROR], ErrorKind::TooLarge.slug());
    }

    #[tokio::test]
    async fn response_includes_the_expiry_time_for_forks() {
        let meta = PeerMeta {
            version: Version::ZERO,
            age: Duration::ZERO,
            ttl_left: Some(Duration::from_secs(1)),
            load_start: Default::default(),
        };
        let value = Some(Value::from("v"));
        let (_, headers, body) =
            send_get(&stub(Ok(PeerResponse::Found { value, meta: Some(meta), lease: None })), "/_groupcache/g/k").await;
        // Field 3 as a varint: 1,000,000,001 s in nanoseconds.
        assert_eq!(body, &b"\x18\x80\x94\xfb\x97\xbe\xd6\xad\xf0\x0d\x0a\x01v"[..]);
        assert_eq!(headers[headers::TTL_MS], "1000");
    }
}
