//! Gives a client's request the headers that the upstream will see.
//!
//! This runs before the cache lookup, so that the cache key and `Vary` use the same header values as the application.

use std::net::SocketAddr;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, Version, header};
use larder_net::headers::{is_hop_by_hop, list, remove_hop_by_hop};

use crate::config::ProxyConfig;

static X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The longest DNS name, with a final dot and a port.
const HOST_LEN_MAX: usize = 260;

const WEBSOCKET: &str = "websocket";

/// The other end of a connection to the proxy.
pub(super) struct ProxyClient {
    address: HeaderValue,
    scheme: HeaderValue,
    /// Whether it is a proxy whose word about its own client counts.
    pub(super) is_trusted: bool,
    adds_via: bool,
}

impl ProxyClient {
    pub(super) fn new(address: SocketAddr, config: &ProxyConfig) -> Self {
        let ip = address.ip().to_canonical();
        Self {
            address: ip.to_string().try_into().unwrap_or(HeaderValue::from_static("unknown")),
            scheme: HeaderValue::from_static(if config.cert.is_some() { "https" } else { "http" }),
            is_trusted: config.trusts(ip),
            adds_via: config.via,
        }
    }

    /// Returns whether the client says that it has ended TLS, and the application won't be told.
    pub(super) fn is_distrusted_about_tls(&self, request: &HeaderMap) -> bool {
        !self.is_trusted && self.scheme == "http" && request.get(&X_FORWARDED_PROTO).is_some_and(|it| it == "https")
    }

    /// Rewrites the request for the next hop and returns its host, or else the status and the text of a refusal.
    pub(super) fn prepare<B>(
        &self,
        request: &mut Request<B>,
    ) -> Result<Option<HeaderValue>, (StatusCode, &'static str)> {
        if request.method() == Method::CONNECT {
            return Err((StatusCode::NOT_IMPLEMENTED, "This server opens no tunnels.\n"));
        }
        let mut host_lines = request.headers().get_all(header::HOST).iter();
        let mut host = host_lines.next().cloned();
        let mut must_set_host = host_lines.next().is_some();
        // The host in a request's target overrides the header (RFC 9112, section 3.2.2).
        if let Some(authority) = request.uri().authority() {
            host = Some(authority.as_str()).filter(|it| !it.contains('@')).and_then(|it| it.try_into().ok());
            let (Some(_), Some(path)) = (&host, request.uri().path_and_query()) else {
                return Err((StatusCode::BAD_REQUEST, "The URL needs a host and a path, and no user.\n"));
            };
            *request.uri_mut() = Uri::from(path.clone());
            must_set_host = true;
        }
        let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || b".-_:[]%".contains(byte);
        if host.as_ref().is_some_and(|host| host.len() > HOST_LEN_MAX || !host.as_bytes().iter().all(is_in_name)) {
            return Err((StatusCode::BAD_REQUEST, "The Host is not a host name.\n"));
        }
        let (version, may_upgrade) = (request.version(), request.method() == Method::GET);
        let headers = request.headers_mut();
        if headers.keys().any(|name| is_hop_by_hop(name.as_str()) || self.is_forged(name.as_str())) {
            self.remove_foreign_headers(headers, may_upgrade && version == Version::HTTP_11);
            // `Connection` may have named it.
            must_set_host = true;
        }
        if version == Version::HTTP_2 {
            join_lines(headers, &header::COOKIE, b"; ", None);
        }
        if self.is_trusted {
            join_lines(headers, &X_FORWARDED_FOR, b", ", Some(&self.address));
        } else {
            headers.insert(&X_FORWARDED_FOR, self.address.clone());
        }
        headers.entry(&X_FORWARDED_PROTO).or_insert_with(|| self.scheme.clone());
        if let Some(host) = &host {
            headers.entry(&X_FORWARDED_HOST).or_insert_with(|| host.clone());
            if must_set_host {
                headers.insert(header::HOST, host.clone());
            }
        }
        if self.adds_via {
            headers.append(header::VIA, via(version));
        }
        Ok(host)
    }

    fn remove_foreign_headers(&self, headers: &mut HeaderMap, may_upgrade: bool) {
        // After an upgrade to any other protocol, such as h2c, requests would pass unseen.
        let is_websocket =
            may_upgrade && list(headers, &header::UPGRADE).any(|name| name.eq_ignore_ascii_case(WEBSOCKET.as_bytes()));
        remove_hop_by_hop(headers);
        for name in Vec::from_iter(headers.keys().filter(|name| self.is_forged(name.as_str())).cloned()) {
            headers.remove(name);
        }
        if is_websocket {
            headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            headers.insert(header::UPGRADE, HeaderValue::from_static(WEBSOCKET));
        }
    }

    /// Returns whether a header speaks about the client without the right to. CGI and WSGI servers read an underscore
    /// as a hyphen, and a trusted proxy may not know that.
    fn is_forged(&self, name: &str) -> bool {
        match name.as_bytes() {
            b"forwarded" => !self.is_trusted,
            [b'x', b'-' | b'_', b'f', b'o', b'r', b'w', b'a', b'r', b'd', b'e', b'd', b'-' | b'_', ..] => {
                !self.is_trusted || name.contains('_')
            }
            _ => false,
        }
    }
}

/// Returns this proxy's member of `Via`, for a message that it has received in `version`.
pub(super) fn via(version: Version) -> HeaderValue {
    match version {
        Version::HTTP_10 => const { HeaderValue::from_static("1.0 larder") },
        Version::HTTP_2 => const { HeaderValue::from_static("2 larder") },
        _ => const { HeaderValue::from_static("1.1 larder") },
    }
}

/// Makes one line of those of a header and `last`, since many servers read only the first.
fn join_lines(headers: &mut HeaderMap, name: &HeaderName, separator: &[u8], last: Option<&HeaderValue>) {
    let lines = Vec::from_iter(headers.get_all(name).iter().chain(last).map(HeaderValue::as_bytes));
    if !lines.is_empty()
        && let Ok(joined) = HeaderValue::try_from(lines.join(separator))
    {
        headers.insert(name, joined);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the target and the sorted headers that the upstream gets.
    fn prepared(is_trusted: bool, version: Version, head: &str) -> Result<String, u16> {
        let mut lines = head.lines();
        let (method, uri) = lines.next().unwrap().split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(uri).version(version);
        let request = lines.map(|line| line.split_once(": ").unwrap()).fold(request, |to, it| to.header(it.0, it.1));
        let mut request = request.body(()).unwrap();
        let client = ProxyClient {
            address: "::1".parse().unwrap(),
            scheme: "http".parse().unwrap(),
            is_trusted,
            adds_via: true,
        };
        client.prepare(&mut request).map_err(|(status, _)| status.as_u16())?;
        let mut headers = Vec::from_iter(request.headers().iter().map(|(name, value)| format!("{name}={value:?}")));
        headers.sort();
        Ok(format!("{} {}", request.uri(), headers.join(" ").replace("x-forwarded-", "xf-").replace('"', "")))
    }

    #[test]
    fn only_a_trusted_client_speaks_for_another() {
        let head = "GET /a\nhost: h\nforwarded: host=x\nx-forwarded-for: 1\nx-forwarded-for: 2\nx-forwarded-host: x\n\
                    x-forwarded-proto: https\nx-forwarded-user: u\nx_forwarded_host: y\nx-forwarded-port_: 1";
        let own = "/a host=h via=1.1 larder xf-for=::1 xf-host=h xf-proto=http";
        let trusted = "/a forwarded=host=x host=h via=1.1 larder xf-for=1, 2, ::1 xf-host=x xf-proto=https xf-user=u";
        assert_eq!([false, true].map(|it| prepared(it, Version::HTTP_11, head).unwrap()), [own, trusted]);
    }

    #[test]
    fn connection_removes_neither_the_host_nor_the_proxys_headers_and_upgrades_only_to_websocket() {
        let head =
            "GET /a\nhost: h\nconnection: host, x-forwarded-for, x-hop, upgrade\nx-hop: 1\nte: trailers\nupgrade: ";
        let [other, websocket] =
            ["h2c", "h2c, WebSocket"].map(|to| prepared(false, Version::HTTP_11, &format!("{head}{to}")));
        assert_eq!(other.unwrap(), "/a host=h via=1.1 larder xf-for=::1 xf-host=h xf-proto=http");
        assert!(websocket.unwrap().starts_with("/a connection=upgrade host=h upgrade=websocket via="));
    }

    #[test]
    fn absolute_target_becomes_the_host_and_cookies_one_line() {
        let prepared = |head| prepared(false, Version::HTTP_2, head);
        let expected = "/a?b cookie=c=1; d=2 host=h:1 via=2 larder xf-for=::1 xf-host=h:1 xf-proto=http";
        assert_eq!(prepared("GET https://h:1/a?b\nhost: other\ncookie: c=1\ncookie: d=2").unwrap(), expected);
        assert_eq!(["GET http://u@h/", "GET h:1", "CONNECT h:1"].map(prepared), [Err(400), Err(400), Err(501)]);
        assert_eq!(["GET /\nhost: a,b", "GET /\nhost: a/b"].map(prepared), [Err(400), Err(400)]);
    }
}
